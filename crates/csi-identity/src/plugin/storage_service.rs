//! How a library adds a whole service to a plugin.

use csi_proto::csi::v1::Topology;

use crate::locks::Locks;
use crate::{NodeCapability, Plugin, VolumeExpansion};

/// A Controller or Node service that knows its capabilities, for [`Plugin::with`].
///
/// The crates `csi-volumes` and `csi-node` implement it. A driver has no need to.
pub trait StorageService: Send + Sync + 'static {
    /// When this service can expand volumes. The driver's own declaration takes precedence.
    fn volume_expansion(&self) -> Option<VolumeExpansion> {
        None
    }

    /// The file system that this service promises for volumes that name none.
    fn default_fs_type(&self) -> Option<&str> {
        None
    }

    /// Serves itself on the plugin. Called at the start, so the order of the driver's calls does not
    /// matter.
    fn add_to(self: Box<Self>, plugin: Plugin, declared: &Declared) -> Plugin;
}

/// What a [`StorageService`] has to know about the rest of its plugin.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Declared {
    /// When volumes can be expanded, if they can.
    pub expansion: Option<VolumeExpansion>,
    /// The file system for volumes that name none, if the Controller service has one.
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
