//! The name and capabilities that a running driver declares.

use std::fmt::Debug;

use csi_proto::csi::v1::controller_service_capability::rpc::Type as ControllerRpc;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;

/// The responses of a driver. Each method returns `None` if the driver was not asked, or has failed.
pub trait RunningDriver: Debug {
    fn name(&self) -> Option<&str>;
    /// Whether the Controller service declares this capability.
    fn controller(&self, rpc: ControllerRpc) -> Option<bool>;
    /// Whether the Node service declares this capability.
    fn node(&self, rpc: NodeRpc) -> Option<bool>;
    /// Whether the driver declares VOLUME_ACCESSIBILITY_CONSTRAINTS.
    fn topology(&self) -> Option<bool>;
    /// Whether NodeGetInfo returns a topology.
    fn node_has_topology(&self) -> Option<bool>;
}

/// The responses of a [`RunningDriver`], if there is one. Without a driver, each method returns `None`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Declared<'a>(pub Option<&'a dyn RunningDriver>);

impl<'a> Declared<'a> {
    pub fn name(self) -> Option<&'a str> {
        self.0?.name()
    }

    pub fn controller(self, rpc: ControllerRpc) -> Option<bool> {
        self.0?.controller(rpc)
    }

    pub fn node(self, rpc: NodeRpc) -> Option<bool> {
        self.0?.node(rpc)
    }

    pub fn topology(self) -> Option<bool> {
        self.0?.topology()
    }

    pub fn node_has_topology(self) -> Option<bool> {
        self.0?.node_has_topology()
    }

    /// Whether the Controller service or the Node service expands volumes.
    pub fn expansion(self) -> Option<bool> {
        match (self.controller(ControllerRpc::ExpandVolume), self.node(NodeRpc::ExpandVolume)) {
            (Some(true), _) | (_, Some(true)) => Some(true),
            (Some(false), Some(false)) => Some(false),
            _ => None,
        }
    }
}
