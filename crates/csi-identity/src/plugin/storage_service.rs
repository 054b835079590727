//! How a library adds a whole service to a driver.

use csi_proto::csi::v1::Topology;

use crate::storage::locks::Locks;
use crate::{NodeCapability, Plugin, VolumeExpansion};

/// A Controller or Node service that knows its capabilities, for [`Plugin::with`].
///
/// The crates `csi-volumes` and `csi-node` implement this trait. Drivers do not need to implement
/// it.
pub trait StorageService: Send + Sync + 'static {
    /// When this service can expand volumes. The driver's own declaration takes precedence.
    #[doc(hidden)]
    fn volume_expansion(&self) -> Option<VolumeExpansion> {
        None
    }

    /// The filesystem that this service promises for volumes that name none.
    #[doc(hidden)]
    fn default_fs_type(&self) -> Option<&str> {
        None
    }

    /// Adds the service to the [`Plugin`]. This happens at the start, so the order of the builder's
    /// methods does not matter.
    #[doc(hidden)]
    fn add_to(self: Box<Self>, plugin: Plugin, declared: &Declared) -> Plugin;
}

/// What a [`StorageService`] has to know about the rest of its driver.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Declared {
    /// When volumes can be expanded, if they can.
    pub expansion: Option<VolumeExpansion>,
    /// The filesystem for volumes that name none, if the Controller service has one.
    pub default_fs_type: Option<String>,
    /// The topology of this node, if volumes are [local](Plugin::local_volumes).
    pub local_topology: Option<Topology>,
    /// What the driver has given to [`Plugin::node_with`], if it has called that.
    pub node_capabilities: Option<Vec<NodeCapability>>,
    /// The locks of all calls.
    pub locks: Locks,
    /// False after [`Plugin::without_health_calls`].
    pub has_health_calls: bool,
}
