//! The name and capabilities that a running driver declares.

use csi_proto::csi::v1::controller_service_capability::rpc::Type as ControllerRpc;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;
use csi_proto::csi::v1::plugin_capability::service::Type as Service;

use crate::Observation;

/// Each method returns `None` if no driver runs, or if the service is on a socket that was not given.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Declared<'a>(pub(super) Option<&'a Observation>);

impl<'a> Declared<'a> {
    pub(super) fn name(self) -> Option<&'a str> {
        let info = self.0?.plugin.info.first().ok()?;
        Some(info.name.as_str()).filter(|name| !name.is_empty())
    }

    pub(super) fn controller(self, rpc: ControllerRpc) -> Option<bool> {
        let seen = self.0?;
        let answers = &seen.controller.as_ref().unwrap_or(&seen.plugin).controller;
        let has_none = seen.complete && answers.is_served() == Some(false);
        answers.declares(rpc).ok().or(has_none.then_some(false))
    }

    pub(super) fn node(self, rpc: NodeRpc) -> Option<bool> {
        self.0?.plugin.node.declares(rpc).ok()
    }

    pub(super) fn topology(self) -> Option<bool> {
        let seen = self.0?;
        let socket = seen.controller.as_ref().unwrap_or(&seen.plugin);
        socket.capabilities.declares(Service::VolumeAccessibilityConstraints).ok()
    }

    /// Whether NodeGetInfo returns a topology.
    pub(super) fn node_has_topology(self) -> Option<bool> {
        let topology = &self.0?.plugin.node_info.first().ok()?.accessible_topology;
        Some(topology.as_ref().is_some_and(|topology| !topology.segments.is_empty()))
    }

    /// Whether the Controller service or the Node service expands volumes.
    pub(super) fn expansion(self) -> Option<bool> {
        match (self.controller(ControllerRpc::ExpandVolume), self.node(NodeRpc::ExpandVolume)) {
            (Some(true), _) | (_, Some(true)) => Some(true),
            (Some(false), Some(false)) => Some(false),
            _ => None,
        }
    }
}
