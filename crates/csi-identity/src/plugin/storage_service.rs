//! The interface through which `csi-volumes` and `csi-node` add their services to a driver.

use csi_proto::csi::v1::Topology;

use crate::storage::locks::Locks;
use crate::{NodeCapability, Plugin, VolumeExpansion};

/// A Controller or Node service that knows its capabilities, for [`Plugin::with`].
///
/// The crates `csi-volumes` and `csi-node` implement this trait. Drivers do not need to implement
/// it.
pub trait StorageService: Send + Sync + 'static {
    /// Returns whether this service expands volumes online or offline, or `None` if the service
    /// cannot expand volumes. [`Plugin::volume_expansion`] overrides this value.
    #[doc(hidden)]
    fn volume_expansion(&self) -> Option<VolumeExpansion> {
        None
    }

    /// Returns the filesystem type with which a volume should be formatted if its request has no
    /// `fs_type`, or `None` if this service has no default.
    #[doc(hidden)]
    fn default_fs_type(&self) -> Option<&str> {
        None
    }

    /// Adds the service to the [`Plugin`]. The plugin calls this method when the driver starts, so
    /// the order of the builder's methods does not matter.
    #[doc(hidden)]
    fn add_to(self: Box<Self>, plugin: Plugin, declared: &Declared) -> Plugin;
}

/// The driver's settings that a [`StorageService`] receives when the driver starts.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Declared {
    /// Whether volumes can be expanded online or only offline. `None` means that they cannot be
    /// expanded.
    pub expansion: Option<VolumeExpansion>,
    /// The Controller service's filesystem type for volumes whose request has no `fs_type`.
    pub default_fs_type: Option<String>,
    /// The topology of this node, if volumes are [local](Plugin::local_volumes).
    pub local_topology: Option<Topology>,
    /// The capabilities that the driver has passed to [`Plugin::node_with`], or `None` if the
    /// driver has not called that method.
    pub node_capabilities: Option<Vec<NodeCapability>>,
    /// The volume locks that all storage calls of the driver share.
    pub locks: Locks,
    /// Whether the Node service offers NodeGetVolumeHealth and NodeGetStorageHealth.
    /// [`Plugin::without_health_calls`] turns them off.
    pub has_health_calls: bool,
}
