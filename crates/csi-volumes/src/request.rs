//! What a driver is asked for.

use csi_identity::proto::csi::v1::Topology;

use crate::{Access, Origin, Snapshot, Volume};

/// A volume that is to be created. All of it has been checked.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NewVolume<P = ()> {
    /// Unique among the volumes of the driver, and the same when the call is repeated. Kubernetes
    /// sends `pvc-` and a UID, but CSI allows any text.
    pub name: String,
    /// Its size in bytes, within the claim's range and the limits of the [`Kind`](crate::Kind).
    pub size: u64,
    /// The parameters of its StorageClass.
    pub parameters: P,
    /// The file system of a disk, in lower case. `None` for a raw block volume or a directory.
    pub fs_type: Option<String>,
    /// Each way in which it will be used.
    pub access: Vec<Access>,
    /// What it is made from.
    pub origin: Origin,
    /// Where it may be created, the best place first. Empty if the caller does not mind.
    pub topologies: Vec<Topology>,
    /// The [unfinished](Volume::unfinished) volume that an earlier attempt has left. Continue with
    /// this volume instead of creating another.
    pub unfinished: Option<Volume>,
    /// A UUID for a backend that recognizes a repeated request by a token. It is the same in every
    /// process, and changes only after a volume with this name has been deleted.
    pub idempotency_token: String,
}

impl<P> NewVolume<P> {
    /// An empty volume without a file system, for a unit test. Set the other fields as needed.
    pub fn new(name: impl Into<String>, size: u64, parameters: P) -> Self {
        Self {
            name: name.into(),
            size,
            parameters,
            fs_type: None,
            access: Vec::new(),
            origin: Origin::Empty,
            topologies: Vec::new(),
            unfinished: None,
            idempotency_token: String::new(),
        }
    }
}

/// A snapshot that is to be taken.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NewSnapshot<P = ()> {
    /// Unique among the snapshots of the driver, and the same when the call is repeated.
    pub name: String,
    /// The parameters of its VolumeSnapshotClass.
    pub parameters: P,
    /// The [unfinished](Snapshot::unfinished) snapshot that an earlier attempt has left.
    pub unfinished: Option<Snapshot>,
    /// See [`NewVolume::idempotency_token`].
    pub idempotency_token: String,
}

impl<P> NewSnapshot<P> {
    /// A snapshot with this name.
    pub fn new(name: impl Into<String>, parameters: P) -> Self {
        Self { name: name.into(), parameters, unfinished: None, idempotency_token: String::new() }
    }
}
