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
    /// The optional services that this instance or another instance serves.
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
        let services = self.services.iter().map(|service| match service {
            Service::Controller => service::Type::ControllerService,
            Service::GroupController => service::Type::GroupControllerService,
            Service::SnapshotMetadata => service::Type::SnapshotMetadataService,
        });
        let constraints =
            self.accessibility_constraints.then_some(service::Type::VolumeAccessibilityConstraints);
        let services = services
            .chain(constraints)
            .map(|service| Type::Service(plugin_capability::Service { r#type: service.into() }));
        let expansion = self.expansion.map(|expansion| {
            Type::VolumeExpansion(plugin_capability::VolumeExpansion { r#type: expansion.into() })
        });
        let capabilities = services.chain(expansion);
        let capabilities = capabilities.map(|it| PluginCapability { r#type: Some(it) }).collect();
        GetPluginCapabilitiesResponse { capabilities }
    }
}
