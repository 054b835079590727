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
    /// The volume ID, which all later gRPC calls use. CSI allows up to 128 bytes.
    pub id: String,
    /// The size in bytes, or 0 if it is unknown.
    pub size: u64,
    /// Whether the content is complete, so that a pod may use the volume.
    pub is_finished: bool,
    /// The source of the volume's content (nothing, a volume or a snapshot), or `None` if the
    /// driver has not stored the source.
    pub origin: Option<Origin>,
    /// The CSI volume context, which the Node service gets in NodeStageVolume and
    /// NodePublishVolume. The values are visible in the PV, so they must not be secret.
    pub context: HashMap<String, String>,
    /// The topologies in which the volume is accessible. An empty list means everywhere. With a
    /// driver for node-local volumes, an empty list means only the driver's own node.
    pub topologies: Vec<Topology>,
    /// The IDs of the nodes that the volume is attached to, or `None` if the driver has not
    /// reported them.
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

    /// Describes a half-created volume that the driver still has to complete, for example after an
    /// [interrupted call](crate::Volumes#interrupted-calls). The service then calls `create_volume`
    /// (or the method that clones or restores) again, with this volume in
    /// [`NewVolume::unfinished`](crate::NewVolume::unfinished).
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
    /// If the driver has declared [remote storage](crate::Remote), such as a cloud, the service
    /// deletes the volume only if this process has requested its creation or has seen it
    /// half-created. Otherwise the error asks the administrator to delete the volume.
    pub fn failed(id: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { failure: Some(reason.into()), ..Self::unfinished(id) }
    }

    /// Sets whether the backend is attaching, detaching or resizing the volume. The service waits
    /// until that work has ended. A volume from [`Volume::pending`] stays busy even if `is_busy` is
    /// false.
    #[must_use]
    pub fn busy(mut self, is_busy: bool) -> Self {
        self.is_busy |= is_busy;
        self
    }

    /// Sets the nodes that the volume is attached to. The service then does not call
    /// [`Attachment::attached_nodes`](crate::Attachment::attached_nodes).
    ///
    /// Call this method for every volume that you return, even with an empty list. If the backend
    /// shows attaches and detaches in progress, list a node from the start of its attach to the end
    /// of its detach, and set [`busy`](Self::busy) during both changes.
    #[must_use]
    pub fn nodes(mut self, nodes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.nodes = Some(nodes.into_iter().map(Into::into).collect());
        self
    }

    /// Stores a value of any type in the volume, such as the response of the backend's API. Driver
    /// methods that get the volume can read the value instead of calling the backend again.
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

    /// Sets the source of the volume's content. The service can then refuse a CreateVolume request
    /// that has this volume's name but another source.
    #[must_use]
    pub fn origin(mut self, origin: Origin) -> Self {
        self.origin = Some(origin);
        self
    }

    /// Adds an entry to the CSI volume context, which the Node service gets. An example is the
    /// address of a server.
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

    /// Converts the volume to its CSI message. If the volume has no topologies, the message gets
    /// `local_topology`. That is the topology of the driver's own node, and is set only for a
    /// driver with node-local volumes.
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

/// The source of a volume's initial content: nothing, another volume, or a snapshot.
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
    /// The snapshot ID, which all later gRPC calls use.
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
    /// Whether the snapshot's point in time is fixed, but the backend is still copying (uploading)
    /// its data, so that the snapshot cannot be restored yet.
    pub(crate) is_uploading: bool,
    /// Whether the backend has not yet fixed the snapshot's point in time, or is deleting the
    /// snapshot.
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

    /// Describes a snapshot whose point in time is fixed, but whose data the backend is still
    /// copying, for example to object storage. The snapshot cannot be restored yet. CreateSnapshot
    /// returns it with `ready_to_use: false`, and the application may then write to the volume
    /// again.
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

    /// Describes a half-created snapshot that the driver still has to complete; see
    /// [`Volume::unfinished`].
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

    /// Describes a snapshot whose point in time the backend has not fixed yet, or that the backend
    /// is deleting. The service waits for the result.
    pub fn pending(id: impl Into<String>) -> Self {
        Self { is_pending: true, ..Self::unfinished(id) }
    }

    /// Describes a snapshot that is in an error state. The result of CreateSnapshot then depends on
    /// whether Kubernetes has already received the snapshot's ID:
    ///
    /// - Certainly not: the call deletes the snapshot and returns INTERNAL with `reason`.
    /// - Yes: the call returns INTERNAL with `reason`. It does not replace the snapshot, because a
    ///   replacement would have the data of a later time.
    /// - Unknown, as after a restart: the call returns the ID with `ready_to_use: false`, so that
    ///   Kubernetes can delete the snapshot. Retries return INTERNAL.
    pub fn failed(id: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { failure: Some(reason.into()), ..Self::unfinished(id) }
    }

    /// Returns whether the snapshot's point in time is fixed. CSI calls such a snapshot *cut*. The
    /// backend may still be copying its data, so the snapshot is not necessarily ready to use.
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
    /// The size in bytes of the largest single volume that can be created, or `None` if only the
    /// total free space limits the size. The scheduler compares PVCs with this size.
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

/// Converts a size in bytes to CSI's signed type. A size above `i64::MAX` becomes `i64::MAX`,
/// because storage without a quota can report `u64::MAX` as its free space.
pub(crate) fn to_csi_size(size: u64) -> i64 {
    size.try_into().unwrap_or(i64::MAX)
}
