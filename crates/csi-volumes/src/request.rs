//! Describes the volumes and snapshots that the service requests from a driver.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::Topology;
use serde::de::DeserializeOwned;
use tonic::Status;

use crate::parameters::parse;
use crate::{Access, Origin, Snapshot, Volume};

/// A volume that the driver has to create. The service has validated all fields.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NewVolume<P = ()> {
    /// The name of the volume, which is unique among the volumes of the driver and stays the same
    /// when CreateVolume is retried. Kubernetes sends `pvc-` and a UID, but CSI allows any string.
    pub name: String,
    /// The size of the new volume in bytes. It is within the requested range, and within the size
    /// limits that the driver has set in its [`Kind`](crate::Kind).
    pub size: u64,
    /// The parameters of the StorageClass.
    pub parameters: P,
    /// The parameters of the PVC's VolumeAttributesClass, which [`attributes`](Self::attributes)
    /// parses.
    pub mutable_parameters: HashMap<String, String>,
    /// The filesystem of a disk, in lower case. `None` for a raw block volume or a directory.
    pub fs_type: Option<String>,
    /// The access mode, filesystem and mount options for each volume capability of the request.
    pub access: Vec<Access>,
    /// The source of the new volume's content: nothing, another volume, or a snapshot.
    pub origin: Origin,
    /// The topologies in which the volume may be created, with the preferred topology first. An
    /// empty list allows any topology.
    pub topologies: Vec<Topology>,
    /// The [half-created](Volume::unfinished) volume that an earlier CreateVolume has left, if any.
    /// The driver should complete this volume instead of creating another.
    pub unfinished: Option<Volume>,
    /// A UUID to send to a backend that recognizes a retried create request by a token.
    ///
    /// The token is derived from the volume name, so it stays the same after a restart of the
    /// driver. But a token cannot be reused after the backend has refused its request, or after its
    /// volume was deleted. The service then uses a random token, which it forgets in a restart.
    pub idempotency_token: String,
}

impl<P> NewVolume<P> {
    /// Creates a request for an empty volume without a filesystem, for a unit test. Set the other
    /// fields as needed.
    pub fn new(name: impl Into<String>, size: u64, parameters: P) -> Self {
        Self {
            name: name.into(),
            size,
            parameters,
            mutable_parameters: HashMap::new(),
            fs_type: None,
            access: Vec::new(),
            origin: Origin::Empty,
            topologies: Vec::new(),
            unfinished: None,
            idempotency_token: String::new(),
        }
    }

    /// Parses the parameters of the PVC's VolumeAttributesClass into `A`. Returns `None` if the PVC
    /// has no such parameters.
    ///
    /// If the backend accepts attributes in its create request, pass them there. Invalid attributes
    /// then fail before a volume exists. The service still calls
    /// [`modify_volume`](crate::Modification::modify_volume) afterwards.
    ///
    /// # Errors
    ///
    /// INVALID_ARGUMENT if the attributes do not fit `A`. The service has checked that they fit
    /// [`Modification::Attributes`](crate::Modification::Attributes).
    pub fn attributes<A: DeserializeOwned>(&self) -> Result<Option<A>, Status> {
        if self.mutable_parameters.is_empty() {
            return Ok(None);
        }
        parse(&self.mutable_parameters, &[]).map(Some)
    }
}

/// A snapshot that the driver has to take.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NewSnapshot<P = ()> {
    /// The name of the snapshot, which is unique among the snapshots of the driver and stays the
    /// same when CreateSnapshot is retried.
    pub name: String,
    /// The parameters of the VolumeSnapshotClass.
    pub parameters: P,
    /// The [half-created](Snapshot::unfinished) snapshot that an earlier CreateSnapshot has left,
    /// if any.
    pub unfinished: Option<Snapshot>,
    /// A UUID for a backend that recognizes a retried request by a token. It works like
    /// [`NewVolume::idempotency_token`].
    pub idempotency_token: String,
}

impl<P> NewSnapshot<P> {
    /// Creates a request for a snapshot with this name, for a unit test.
    pub fn new(name: impl Into<String>, parameters: P) -> Self {
        Self { name: name.into(), parameters, unfinished: None, idempotency_token: String::new() }
    }
}
