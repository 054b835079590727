//! The plugin capabilities that GetPluginCapabilities reports.

use std::collections::BTreeSet;

pub use csi_proto::csi::v1::plugin_capability::volume_expansion::Type as VolumeExpansion;
use csi_proto::csi::v1::plugin_capability::{self, Type, service};
use csi_proto::csi::v1::{GetPluginCapabilitiesResponse, PluginCapability};

/// An optional CSI service that a driver reports in GetPluginCapabilities.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    /// The service `csi.v1.Controller`, which creates, deletes and attaches volumes.
    Controller,
    /// The service `csi.v1.GroupController`, which manages snapshots of groups of volumes.
    GroupController,
    /// The service `csi.v1.SnapshotMetadata`, which lists the allocated or changed blocks of
    /// snapshots.
    SnapshotMetadata,
}

/// The plugin capabilities of a driver. They describe all instances of the driver together, so each
/// instance must report the same capabilities.
#[derive(Debug, Default)]
pub(crate) struct Capabilities {
    /// The optional CSI services of the driver, including the services that run in another process,
    /// such as the controller Deployment.
    pub(crate) services: BTreeSet<Service>,
    /// Whether some volumes are accessible only from some nodes.
    pub(crate) accessibility_constraints: bool,
    /// Whether volumes can be expanded online or only offline. `None` means that they cannot be
    /// expanded.
    pub(crate) expansion: Option<VolumeExpansion>,
}

impl Capabilities {
    /// Returns the response to GetPluginCapabilities.
    pub(crate) fn to_response(&self) -> GetPluginCapabilitiesResponse {
        let mut capabilities = Vec::new();
        for service in &self.services {
            let service_type = match service {
                Service::Controller => service::Type::ControllerService,
                Service::GroupController => service::Type::GroupControllerService,
                Service::SnapshotMetadata => service::Type::SnapshotMetadataService,
            };
            capabilities.push(service_capability(service_type));
        }
        if self.accessibility_constraints {
            capabilities.push(service_capability(service::Type::VolumeAccessibilityConstraints));
        }
        if let Some(expansion) = self.expansion {
            capabilities.push(expansion_capability(expansion));
        }
        GetPluginCapabilitiesResponse { capabilities }
    }
}

fn service_capability(service_type: service::Type) -> PluginCapability {
    let service = plugin_capability::Service { r#type: service_type.into() };
    PluginCapability { r#type: Some(Type::Service(service)) }
}

fn expansion_capability(expansion: VolumeExpansion) -> PluginCapability {
    let expansion = plugin_capability::VolumeExpansion { r#type: expansion.into() };
    PluginCapability { r#type: Some(Type::VolumeExpansion(expansion)) }
}
