//! What the driver can do, derived from the services it serves.

use std::collections::BTreeSet;

pub use csi_proto::csi::v1::plugin_capability::volume_expansion::Type as VolumeExpansion;
use csi_proto::csi::v1::plugin_capability::{self, Type, service};
use csi_proto::csi::v1::{GetPluginCapabilitiesResponse, PluginCapability};

/// A CSI service besides Identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    /// `csi.v1.Controller`
    Controller,
    /// `csi.v1.GroupController`
    GroupController,
    /// `csi.v1.SnapshotMetadata`
    SnapshotMetadata,
}

/// What all instances of the driver do together. Each instance has to report the same.
#[derive(Debug, Default)]
pub(crate) struct Capabilities {
    pub(crate) services: BTreeSet<Service>,
    pub(crate) accessibility_constraints: bool,
    pub(crate) expansion: Option<VolumeExpansion>,
}

impl Capabilities {
    /// The answer to GetPluginCapabilities.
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
