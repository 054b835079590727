//! What a driver answers: volumes, snapshots and room.

use std::collections::HashMap;
use std::time::SystemTime;

use csi_identity::proto::csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use csi_identity::proto::csi::v1::{self as csi, Topology, VolumeContentSource};

/// A volume that exists.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Volume {
    /// What all later calls name it by. CSI allows 128 bytes.
    pub id: String,
    /// Its size in bytes, or 0 if it is not known.
    pub size: u64,
    /// Whether it has all its content, so that a pod may get it.
    pub is_finished: bool,
    /// What it was made from, if the driver has stored that.
    pub origin: Option<Origin>,
    /// What the Node service gets with each stage and publish. Everyone can read it.
    pub context: HashMap<String, String>,
    /// Where it can be used. Empty for everywhere, or for the node of a local volume.
    pub topologies: Vec<Topology>,
}

impl Volume {
    /// A volume with all its content: nothing is left to format or copy, even after a power cut.
    pub fn finished(id: impl Into<String>, size: u64) -> Self {
        Self { is_finished: true, size, ..Self::unfinished(id) }
    }

    /// A volume that is still being made, or the rest of an
    /// [interrupted call](crate::Volumes#interrupted-calls).
    pub fn unfinished(id: impl Into<String>) -> Self {
        let (context, topologies) = Default::default();
        Self { id: id.into(), size: 0, is_finished: false, origin: None, context, topologies }
    }

    /// Says what it was made from, so that the same name with another source is refused.
    #[must_use]
    pub fn origin(mut self, origin: Origin) -> Self {
        self.origin = Some(origin);
        self
    }

    /// Adds to what the Node service gets, such as the address of a server.
    #[must_use]
    pub fn context(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.context.insert(key.into(), value.into());
        self
    }

    /// Says where it can be used, such as one of [`NewVolume::topologies`](crate::NewVolume::topologies).
    #[must_use]
    pub fn topologies(mut self, topologies: impl IntoIterator<Item = Topology>) -> Self {
        self.topologies.extend(topologies);
        self
    }

    pub(crate) fn into_message(self, local: Option<&Topology>) -> csi::Volume {
        let is_local = self.topologies.is_empty();
        let local = local.filter(|_| is_local).cloned();
        csi::Volume {
            volume_id: self.id,
            capacity_bytes: bytes(self.size),
            volume_context: self.context,
            content_source: self.origin.and_then(Origin::into_message),
            accessible_topology: self.topologies.into_iter().chain(local).collect(),
        }
    }
}

/// What a volume was made from.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// Nothing.
    Empty,
    /// The volume with this ID.
    Volume(String),
    /// The snapshot with this ID.
    Snapshot(String),
}

impl Origin {
    pub(crate) fn from_message(source: Option<VolumeContentSource>) -> Option<Self> {
        let Some(source) = source else { return Some(Self::Empty) };
        Some(match source.r#type? {
            Type::Volume(source) => Self::Volume(source.volume_id),
            Type::Snapshot(source) => Self::Snapshot(source.snapshot_id),
        })
    }

    pub(crate) fn id(&self) -> Option<&str> {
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

/// A snapshot that exists.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Snapshot {
    /// What all later calls name it by.
    pub id: String,
    /// The ID of the volume that it was taken of.
    pub volume_id: String,
    /// The smallest volume that it can be restored to, in bytes, or 0 if it is not known.
    pub size: u64,
    /// When it was taken.
    pub created: SystemTime,
    /// Whether it has all its content, so that it may be restored.
    pub is_finished: bool,
}

impl Snapshot {
    /// A snapshot with all its content, even after a power cut.
    pub fn finished(
        id: impl Into<String>,
        volume_id: impl Into<String>,
        size: u64,
        created: SystemTime,
    ) -> Self {
        Self { id: id.into(), volume_id: volume_id.into(), size, created, is_finished: true }
    }

    /// A snapshot that is still being made, or the rest of an
    /// [interrupted call](crate::Volumes#interrupted-calls).
    pub fn unfinished(id: impl Into<String>) -> Self {
        Self { is_finished: false, ..Self::finished(id, "", 0, SystemTime::UNIX_EPOCH) }
    }

    pub(crate) fn into_message(self) -> csi::Snapshot {
        csi::Snapshot {
            snapshot_id: self.id,
            source_volume_id: self.volume_id,
            size_bytes: bytes(self.size),
            creation_time: Some(self.created.into()),
            ready_to_use: true,
            ..csi::Snapshot::default()
        }
    }
}

/// Room for new volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Space {
    /// Bytes for all of them together.
    pub available: u64,
    /// The largest one in bytes, if that is something else. The scheduler compares claims with it.
    pub largest_volume: Option<u64>,
}

impl Space {
    /// So many bytes for new volumes.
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

/// Storage without a limit reports the largest number that it has.
pub(crate) fn bytes(size: u64) -> i64 {
    size.try_into().unwrap_or(i64::MAX)
}
