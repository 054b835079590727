//! Defines the volumes, snapshots and free space that a driver returns to the service.

use std::any::Any;
use std::collections::HashMap;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::SystemTime;

use csi_identity::proto::csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use csi_identity::proto::csi::v1::{self as csi, Topology, VolumeContentSource};

/// A volume that exists in the backend. The Node service has its own type, `csi_node::NodeVolume`.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Volume {
    /// The ID that all later calls use. CSI allows 128 bytes.
    pub id: String,
    /// The size in bytes, or 0 if it is unknown.
    pub size: u64,
    /// Whether the content is complete, so that a pod may use the volume.
    pub is_finished: bool,
    /// The source of the content, if the driver has stored it.
    pub origin: Option<Origin>,
    /// Values that the Node service gets in each stage and publish call. They are visible in the
    /// PV, so they must not be secret.
    pub context: HashMap<String, String>,
    /// The topologies in which the volume is accessible. An empty list means everywhere or, for a
    /// local volume, on its node.
    pub topologies: Vec<Topology>,
    /// The IDs of the nodes that the volume is attached to, if the driver has set them.
    pub nodes: Option<Vec<String>>,
    /// Whether the backend is creating, deleting, attaching, detaching or resizing the volume.
    pub(crate) is_busy: bool,
    /// The reason why the volume's creation has failed, if it has failed.
    pub(crate) failure: Option<String>,
    details: DriverDetails,
}

impl Volume {
    /// Describes a volume whose content is complete. Nothing is left to format or copy, even after
    /// a power cut.
    pub fn finished(id: impl Into<String>, size: u64) -> Self {
        Self { is_finished: true, size, ..Self::unfinished(id) }
    }

    /// Describes a volume that the driver still has to work on, for example after an [interrupted
    /// call](crate::Volumes#interrupted-calls). The service calls the creating method again, with
    /// this volume in [`NewVolume::unfinished`](crate::NewVolume::unfinished).
    pub fn unfinished(id: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            size: 0,
            is_finished: false,
            origin: None,
            context: HashMap::new(),
            topologies: Vec::new(),
            nodes: None,
            is_busy: false,
            failure: None,
            details: DriverDetails::default(),
        }
    }

    /// Describes a volume that the backend is creating or deleting. The service waits for the
    /// result.
    ///
    /// If the volume disappears during its creation, CreateVolume returns ABORTED, and the retry
    /// creates another volume.
    pub fn pending(id: impl Into<String>) -> Self {
        Self::unfinished(id).busy(true)
    }

    /// Describes a volume whose creation has failed. CreateVolume **deletes it** and returns the
    /// reason, and the next attempt creates another volume. Never use it for a volume that may have
    /// data.
    ///
    /// With remote storage, the service deletes only a volume that this process has requested or
    /// has seen unfinished. Otherwise the error asks the operator to delete the volume.
    pub fn failed(id: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { failure: Some(reason.into()), ..Self::unfinished(id) }
    }

    /// Sets whether the backend is attaching, detaching or resizing the volume. The service waits
    /// until that work has ended. `false` does not change a [pending](Self::pending) volume.
    #[must_use]
    pub fn busy(mut self, is_busy: bool) -> Self {
        self.is_busy |= is_busy;
        self
    }

    /// Sets the nodes that the volume is attached to. This replaces
    /// [`Attachment::attached_nodes`](crate::Attachment::attached_nodes).
    ///
    /// Call it in every state of the volume, even with an empty list. If attachments have their own
    /// states in the backend, list a node from the start of its attach to the end of its detach,
    /// and set [`busy`](Self::busy) during both changes.
    #[must_use]
    pub fn nodes(mut self, nodes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.nodes = Some(nodes.into_iter().map(Into::into).collect());
        self
    }

    /// Keeps a value with the volume, such as the backend's own object. This saves a second lookup
    /// in the methods that get the volume.
    ///
    /// ```
    /// struct Disk { lun: u8 }
    /// let volume = csi_volumes::Volume::finished("vol-1", 1 << 30).with_details(Disk { lun: 3 });
    /// assert_eq!(volume.details::<Disk>().map(|disk| disk.lun), Some(3));
    /// ```
    #[must_use]
    pub fn with_details(mut self, details: impl Any + Send + Sync) -> Self {
        self.details = DriverDetails(Some(Arc::new(AssertUnwindSafe(Box::new(details)))));
        self
    }

    /// Returns the value that was stored with [`with_details`](Self::with_details), if it has the
    /// type `T`.
    pub fn details<T: Any>(&self) -> Option<&T> {
        self.details.0.as_ref()?.0.downcast_ref()
    }

    /// Sets the source of the content, so that the service can refuse the same name with another
    /// source.
    #[must_use]
    pub fn origin(mut self, origin: Origin) -> Self {
        self.origin = Some(origin);
        self
    }

    /// Adds a value for the Node service, such as the address of a server.
    #[must_use]
    pub fn context(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.context.insert(key.into(), value.into());
        self
    }

    /// Sets where the volume is accessible, usually to one of
    /// [`NewVolume::topologies`](crate::NewVolume::topologies).
    #[must_use]
    pub fn topologies(mut self, topologies: impl IntoIterator<Item = Topology>) -> Self {
        self.topologies.extend(topologies);
        self
    }

    /// Converts the volume to its CSI message. A volume without topologies gets `local_topology`,
    /// which is the node of a driver for local volumes.
    pub(crate) fn into_message(self, local_topology: Option<&Topology>) -> csi::Volume {
        let mut accessible_topology = self.topologies;
        if accessible_topology.is_empty() {
            accessible_topology.extend(local_topology.cloned());
        }
        csi::Volume {
            volume_id: self.id,
            capacity_bytes: to_csi_size(self.size),
            volume_context: self.context,
            content_source: self.origin.and_then(Origin::into_message),
            accessible_topology,
        }
    }
}

/// A value of any type that the driver keeps with a volume. The service neither prints nor compares
/// it.
#[derive(Clone, Default)]
struct DriverDetails(Option<Arc<AssertUnwindSafe<Box<dyn Any + Send + Sync>>>>);

impl PartialEq for DriverDetails {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl fmt::Debug for DriverDetails {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("..")
    }
}

/// The source of a volume's content.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// The volume was created empty.
    Empty,
    /// The volume is a clone of the volume with this ID.
    Volume(String),
    /// The volume was restored from the snapshot with this ID.
    Snapshot(String),
}

impl Origin {
    /// Converts the content source of a CreateVolume request. Returns `None` if the source is set,
    /// but names neither a volume nor a snapshot.
    pub(crate) fn from_message(source: Option<VolumeContentSource>) -> Option<Self> {
        let Some(source) = source else { return Some(Self::Empty) };
        Some(match source.r#type? {
            Type::Volume(source) => Self::Volume(source.volume_id),
            Type::Snapshot(source) => Self::Snapshot(source.snapshot_id),
        })
    }

    /// Returns the ID of the source volume or snapshot, or `None` for a volume that was created
    /// empty.
    pub fn id(&self) -> Option<&str> {
        match self {
            Self::Empty => None,
            Self::Volume(id) | Self::Snapshot(id) => Some(id),
        }
    }

    fn into_message(self) -> Option<VolumeContentSource> {
        let source = match self {
            Self::Empty => return None,
            Self::Volume(volume_id) => Type::Volume(VolumeSource { volume_id }),
            Self::Snapshot(snapshot_id) => Type::Snapshot(SnapshotSource { snapshot_id }),
        };
        Some(VolumeContentSource { r#type: Some(source) })
    }
}

/// A snapshot that exists in the backend.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Snapshot {
    /// The ID that all later calls use.
    pub id: String,
    /// The ID of the source volume.
    pub volume_id: String,
    /// The minimum size in bytes of a volume that is restored from the snapshot, or 0 if it is
    /// unknown.
    pub size: u64,
    /// The time at which the snapshot was taken.
    pub created: SystemTime,
    /// Whether the content is complete, so that the snapshot may be restored.
    pub is_finished: bool,
    /// Whether the snapshot's point in time is fixed, but the snapshot cannot be restored yet.
    pub(crate) is_uploading: bool,
    /// Whether the backend has not cut the snapshot yet, or is deleting it.
    pub(crate) is_pending: bool,
    /// The reason why the snapshot is in an error state, if it is.
    pub(crate) failure: Option<String>,
}

impl Snapshot {
    /// Describes a snapshot whose content is complete, even after a power cut.
    pub fn finished(
        id: impl Into<String>,
        volume_id: impl Into<String>,
        size: u64,
        created: SystemTime,
    ) -> Self {
        Self {
            volume_id: volume_id.into(),
            size,
            created,
            is_finished: true,
            ..Self::unfinished(id)
        }
    }

    /// Describes a snapshot whose point in time is fixed, but that cannot be restored yet. Callers
    /// get it with `ready_to_use` false, and may let the application write again.
    pub fn uploading(
        id: impl Into<String>,
        volume_id: impl Into<String>,
        size: u64,
        created: SystemTime,
    ) -> Self {
        Self {
            is_finished: false,
            is_uploading: true,
            ..Self::finished(id, volume_id, size, created)
        }
    }

    /// Describes a snapshot that the driver still has to work on; see [`Volume::unfinished`].
    pub fn unfinished(id: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            volume_id: String::new(),
            size: 0,
            created: SystemTime::UNIX_EPOCH,
            is_finished: false,
            is_uploading: false,
            is_pending: false,
            failure: None,
        }
    }

    /// Describes a snapshot that the backend has not cut yet, or is deleting. The service waits for
    /// the result.
    pub fn pending(id: impl Into<String>) -> Self {
        Self { is_pending: true, ..Self::unfinished(id) }
    }

    /// Describes a snapshot that is in an error state. CreateSnapshot returns INTERNAL with the
    /// reason.
    ///
    /// The service deletes the snapshot only if it knows that no caller has the ID, because another
    /// attempt would capture another point in time. If the service cannot tell, its first response
    /// has the ID and `ready_to_use: false`.
    pub fn failed(id: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { failure: Some(reason.into()), ..Self::unfinished(id) }
    }

    /// Returns whether the snapshot's point in time is fixed. Only such a snapshot is shown to
    /// callers.
    pub(crate) fn is_cut(&self) -> bool {
        self.is_finished || self.is_uploading
    }

    pub(crate) fn into_message(self) -> csi::Snapshot {
        csi::Snapshot {
            snapshot_id: self.id,
            source_volume_id: self.volume_id,
            size_bytes: to_csi_size(self.size),
            creation_time: Some(self.created.into()),
            ready_to_use: self.is_finished,
            ..csi::Snapshot::default()
        }
    }
}

/// The free space that a driver has for new volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Space {
    /// The free bytes for all new volumes together.
    pub available: u64,
    /// The size in bytes of the largest volume that can be created, if it differs from `available`.
    /// The scheduler compares PVCs with this size.
    pub largest_volume: Option<u64>,
}

impl Space {
    /// Creates a report of `available` free bytes.
    pub fn new(available: u64) -> Self {
        Self { available, largest_volume: None }
    }

    /// Sets the size of the largest volume that can be created.
    #[must_use]
    pub fn largest_volume(mut self, size: u64) -> Self {
        self.largest_volume = Some(size);
        self
    }
}

/// Converts a size to CSI's signed type. A larger size becomes `i64::MAX`, because storage without
/// a quota reports the largest possible number.
pub(crate) fn to_csi_size(size: u64) -> i64 {
    size.try_into().unwrap_or(i64::MAX)
}
