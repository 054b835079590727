//! The name and capabilities that a running driver declares.

use std::fmt::Debug;

use csi_proto::csi::v1::controller_service_capability::rpc::Type as ControllerRpc;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;

/// The name and capabilities that a running driver has returned over CSI.
///
/// Each method returns `None` if the corresponding CSI call was not made, or has failed.
pub trait RunningDriver: Debug {
    /// Returns the driver name from GetPluginInfo, or `None` if that call was not made or has
    /// failed.
    fn name(&self) -> Option<&str>;
    /// Whether the driver's Controller service declares this capability, or `None` if the
    /// capabilities could not be read.
    fn has_controller_capability(&self, rpc: ControllerRpc) -> Option<bool>;
    /// Whether the driver's Node service declares this capability, or `None` if the capabilities
    /// could not be read.
    fn has_node_capability(&self, rpc: NodeRpc) -> Option<bool>;
    /// Whether the driver declares VOLUME_ACCESSIBILITY_CONSTRAINTS (topology support), or `None`
    /// if the plugin capabilities could not be read.
    fn has_topology(&self) -> Option<bool>;
    /// Whether NodeGetInfo returns a topology, or `None` if that call was not made or has failed.
    fn node_has_topology(&self) -> Option<bool>;
}

/// An optional [`RunningDriver`], with methods that query its name and capabilities.
///
/// Each method returns `None` if no driver is running, or if the driver's response is missing.
#[derive(Clone, Copy, Debug, Default)]
pub struct DriverCapabilities<'a>(pub Option<&'a dyn RunningDriver>);

impl<'a> DriverCapabilities<'a> {
    /// Returns the driver name from GetPluginInfo, or `None` if there is no response from a running
    /// driver.
    pub fn name(self) -> Option<&'a str> {
        self.0?.name()
    }

    /// Whether the driver's Controller service declares this capability, or `None` if there is no
    /// response from a running driver.
    pub fn has_controller_capability(self, rpc: ControllerRpc) -> Option<bool> {
        self.0?.has_controller_capability(rpc)
    }

    /// Whether the driver's Node service declares this capability, or `None` if there is no
    /// response from a running driver.
    pub fn has_node_capability(self, rpc: NodeRpc) -> Option<bool> {
        self.0?.has_node_capability(rpc)
    }

    /// Whether the driver declares VOLUME_ACCESSIBILITY_CONSTRAINTS (topology support), or `None`
    /// if there is no response from a running driver.
    pub fn has_topology(self) -> Option<bool> {
        self.0?.has_topology()
    }

    /// Whether NodeGetInfo returns a topology, or `None` if there is no response from a running
    /// driver.
    pub fn node_has_topology(self) -> Option<bool> {
        self.0?.node_has_topology()
    }

    /// Whether the driver's Controller service or Node service declares EXPAND_VOLUME. Returns
    /// `None` if a missing response leaves that open.
    pub fn expands_volumes(self) -> Option<bool> {
        match (
            self.has_controller_capability(ControllerRpc::ExpandVolume),
            self.has_node_capability(NodeRpc::ExpandVolume),
        ) {
            (Some(true), _) | (_, Some(true)) => Some(true),
            (Some(false), Some(false)) => Some(false),
            _ => None,
        }
    }
}
