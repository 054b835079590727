//! What a driver is asked for.

use std::collections::HashMap;
use std::fmt;

use csi_identity::proto::csi::v1::Topology;

use crate::{Access, Origin};

/// What comes with each call. `Call::default()` is one for a unit test.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Call {
    /// The secret that the class names for this kind of call. Do not log it.
    pub secrets: HashMap<String, String>,
}

impl fmt::Debug for Call {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Call").finish_non_exhaustive()
    }
}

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
}

impl<P> NewVolume<P> {
    /// An empty volume without a file system, for a unit test. Set the other fields as needed.
    pub fn new(name: impl Into<String>, size: u64, parameters: P) -> Self {
        let (fs_type, access, topologies) = Default::default();
        let origin = Origin::Empty;
        Self { name: name.into(), size, parameters, fs_type, access, origin, topologies }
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
}

impl<P> NewSnapshot<P> {
    /// A snapshot with this name.
    pub fn new(name: impl Into<String>, parameters: P) -> Self {
        Self { name: name.into(), parameters }
    }
}
