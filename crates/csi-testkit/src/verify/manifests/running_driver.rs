//! Gives the rules for manifests access to the name and capabilities of a running driver.

use csi_manifests::running_driver::RunningDriver;
use csi_proto::csi::v1::controller_service_capability::rpc::Type as ControllerRpc;
use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeRpc;
use csi_proto::csi::v1::plugin_capability::service::Type as Service;

use crate::Observation;

impl RunningDriver for Observation {
    fn name(&self) -> Option<&str> {
        let info = self.plugin.info.first().ok()?;
        Some(info.name.as_str()).filter(|name| !name.is_empty())
    }

    fn has_controller_capability(&self, rpc: ControllerRpc) -> Option<bool> {
        let record = &self.controller_socket().controller;
        let has_no_controller =
            self.is_controller_socket_known() && record.is_served() == Some(false);
        record.declares(rpc).ok().or(has_no_controller.then_some(false))
    }

    fn has_node_capability(&self, rpc: NodeRpc) -> Option<bool> {
        self.plugin.node.declares(rpc).ok()
    }

    fn has_topology(&self) -> Option<bool> {
        let socket = self.controller_socket();
        socket.capabilities.declares(Service::VolumeAccessibilityConstraints).ok()
    }

    fn node_has_topology(&self) -> Option<bool> {
        let topology = &self.plugin.node_info.first().ok()?.accessible_topology;
        Some(topology.as_ref().is_some_and(|topology| !topology.segments.is_empty()))
    }
}
