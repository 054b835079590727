//! Defines the traits that a driver implements: [`Volumes`], and one trait for each optional
//! capability.
//!
//! *The service* is the [`ControllerService`](crate::ControllerService) that calls these methods,
//! and *the backend* is the storage system. A *lookup* is a method that only reads. The *creating
//! method* is `create_volume`, `clone_volume`, `restore_snapshot` or `create_snapshot`. Storage is
//! *remote* if the driver has declared, with [`Remote`](crate::Remote), that it is managed through
//! a slow network API, as in a cloud.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::Topology;
use serde::de::DeserializeOwned;
use tonic::Status;

use crate::{Access, Call, NewSnapshot, NewVolume, Snapshot, Space, Volume};

/// The methods with which a driver finds, creates and deletes its volumes.
///
/// The methods may block their thread. The Controller service never runs two methods that change
/// the same volume at the same time.
///
/// The service cancels a read-only method (a *lookup*) at the [deadline](Call::deadline) of its
/// gRPC call. The service cancels a method that changes something only if the driver has declared
/// [remote storage](crate::Remote), such as a cloud.
///
/// # Interrupted calls
///
/// A driver can be killed at any line, and Kubernetes then retries the call. If
/// [`find_volume`](Self::find_volume) returns a [finished](Volume::finished) volume, a pod gets
/// that volume as it is. So a driver that creates a volume in several steps must use one of these
/// techniques:
///
/// - Work under a temporary name that `find_volume` does not report as finished, and rename the
///   volume when it is complete and synced. Each attempt first removes what the previous attempt
///   has left.
/// - Let `find_volume` return [`Volume::unfinished`] until a last step marks the volume as
///   complete. The service then calls the creating method again with [`NewVolume::unfinished`], and
///   hides the volume from all other calls except DeleteVolume.
///
/// If the backend does the work by itself, return [`Volume::pending`] until the work is done. The
/// same rules apply to snapshots.
///
/// If the creating method creates a second volume instead of continuing, the service logs a warning
/// and [cleans up](Volumes#cleanup) one of the two volumes. It waits for the remaining volume, and
/// replaces it if it is still unfinished after 5 minutes. Each replacement gets twice as long.
///
/// Outside a container, child processes survive a killed driver and may still run during the retry.
/// Start them with `csi_node::run` or `setpriv --pdeathsig KILL` to prevent that.
///
/// # Errors
///
/// The gRPC code tells Kubernetes whether a volume may have been created:
///
/// | code | use it for | what Kubernetes does |
/// |---|---|---|
/// | UNAVAILABLE, ABORTED, DEADLINE_EXCEEDED, CANCELLED | a transient error, or an unknown outcome | retries, even if the PVC is deleted |
/// | RESOURCE_EXHAUSTED | lack of free space or quota | lets the scheduler choose another node |
/// | any other code | a final error | retries, but assumes that nothing was created |
///
/// If a creating method returns a code of the last two rows, the service looks the volume or
/// snapshot up again, and deletes it if it is unfinished. If something is left, or if a lookup
/// fails, the service returns UNAVAILABLE instead of your code. Until the process has begun to
/// create a name, lookups can also return INVALID_ARGUMENT, FAILED_PRECONDITION, UNAUTHENTICATED
/// and PERMISSION_DENIED. A panic becomes UNAVAILABLE.
///
/// The `?` operator turns a missing file into NOT_FOUND, without the file's name. `csi_node::At`
/// adds the name, and returns RESOURCE_EXHAUSTED for a full disk.
///
/// # Cleanup
///
/// CreateVolume deletes a volume only if `find_volume` has shown it as unfinished, pending or
/// [failed](Volume::failed) **in the same call**. Unless the storage is remote, it is also enough
/// that the ID was missing. So never report a volume that may have data in one of these states. A
/// volume also stays if it is attached, or if the service remembers it as finished.
///
/// If a finished volume stays because `modify_volume` or `expand_volume` fails, the error and a
/// warning in the log name its ID. INVALID_ARGUMENT and OUT_OF_RANGE remain final, and other final
/// codes become UNAVAILABLE.
#[tonic::async_trait]
pub trait Volumes: Send + Sync + 'static {
    /// The type into which the parameters of a StorageClass are parsed: a struct, or `()` if the
    /// driver has no parameters.
    ///
    /// The service converts strings to the numbers, booleans and enums of the fields. It refuses a
    /// key that is not a field, except `fstype` for disks and keys that begin with
    /// `csi.storage.k8s.io/`. A map, or a struct with `#[serde(flatten)]`, gets all keys unchecked.
    /// Flattened fields must be strings.
    type Parameters: DeserializeOwned + Send + Sync;

    /// Returns the volume with this ID, or `None` if it does not exist. Must not change anything.
    ///
    /// Return `None` only if you are sure, because DeleteVolume then succeeds without deleting
    /// anything. An ID can be any string. Return the same values that `create_volume` has returned
    /// for the volume, also after a restart. The service needs the size and the
    /// [origin](Volume::origin) to refuse a conflicting request for an existing name.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the backend cannot tell at the moment. Return a damaged volume as
    /// [finished](Volume::finished), so that users can still detach and delete it.
    async fn find_volume(&self, id: &str, call: &Call) -> Result<Option<Volume>, Status>;

    /// Creates an empty volume. If an earlier attempt has left a half-created volume, that volume
    /// is in [`NewVolume::unfinished`], and this method completes it instead.
    ///
    /// If the backend creates volumes in the background, do not wait. Return [`Volume::pending`].
    ///
    /// # Errors
    ///
    /// - UNAVAILABLE if the outcome is unknown.
    /// - RESOURCE_EXHAUSTED if free space or quota is lacking.
    /// - INVALID_ARGUMENT if the backend refuses a parameter.
    /// - ALREADY_EXISTS if the backend refuses a used [token](NewVolume::idempotency_token).
    ///
    /// After a [final error](Volumes#errors), the service deletes an unfinished volume.
    async fn create_volume(
        &self,
        new: &NewVolume<Self::Parameters>,
        call: &Call,
    ) -> Result<Volume, Status>;

    /// Deletes a volume, even if its creation has not finished.
    ///
    /// The service skips this method if [`find_volume`](Self::find_volume) returns `None`. So
    /// `find_volume` must keep returning the volume until the last step of the deletion is done.
    ///
    /// # Errors
    ///
    /// FAILED_PRECONDITION if the volume is in use. Kubernetes may delete the volume of a killed
    /// pod before the volume is unmounted, and the service detects that only with [`Attachment`].
    ///
    /// UNAVAILABLE if the outcome is unknown.
    async fn delete_volume(&self, id: &str, call: &Call) -> Result<(), Status>;

    /// Returns the ID that the volume with this name has, or will have after its creation. By
    /// default, the ID is the name.
    ///
    /// If the backend chooses IDs, store the name with the volume and search for the name here.
    /// Return `None` if the volume does not exist yet.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the search fails. The service then creates nothing.
    async fn volume_id(&self, name: &str, _call: &Call) -> Result<Option<String>, Status> {
        Ok(Some(name.to_owned()))
    }

    /// Returns the ID that the requested volume has, or will have. The default calls
    /// [`volume_id`](Self::volume_id). Implement this method instead only if the ID or the search
    /// depends on the StorageClass parameters or on the topology.
    ///
    /// A retried CreateVolume can have other [`topologies`](NewVolume::topologies), so search all
    /// zones if names are unique only within a zone. Do not rely on `new.size` for a clone or
    /// restore, because the service may still raise it to the size of the source.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the search fails. The service then creates nothing.
    async fn volume_id_for(
        &self,
        new: &NewVolume<Self::Parameters>,
        call: &Call,
    ) -> Result<Option<String>, Status> {
        self.volume_id(&new.name, call).await
    }

    /// Returns extra entries for the [volume context](Volume::context) of a new volume, which
    /// Kubernetes stores in the `volumeAttributes` of the PV. Use it for values that the backend
    /// does not store, such as a StorageClass parameter that is needed for attaching.
    fn volume_context(&self, _new: &NewVolume<Self::Parameters>) -> HashMap<String, String> {
        HashMap::new()
    }

    /// Checks whether the driver supports a requested volume capability, for example its mount
    /// options. The service has already checked the access mode and the filesystem against the
    /// driver's [`Kind`](crate::Kind). The volume is `None` if it has not been created yet.
    ///
    /// # Errors
    ///
    /// INVALID_ARGUMENT to refuse this use. ValidateVolumeCapabilities then does not confirm the
    /// use, and CreateVolume returns ALREADY_EXISTS if the volume exists. UNAVAILABLE if the check
    /// cannot run.
    async fn check_access(
        &self,
        _access: &Access,
        _volume: Option<&Volume>,
        _call: &Call,
    ) -> Result<(), Status> {
        Ok(())
    }
}

/// The optional capability of a driver to grow volumes.
#[tonic::async_trait]
pub trait Expansion: Volumes {
    /// Grows a volume to `size` bytes, even if it is in use, and returns its new size in bytes. For
    /// a disk, the Node service then grows the filesystem.
    ///
    /// `size` is never less than `volume.size`. The two sizes can be equal in a retry, so that you
    /// can finish an interrupted expansion. If the driver has declared [remote
    /// storage](crate::Remote), such as a cloud, the service does not call this method with equal
    /// sizes.
    ///
    /// # Errors
    ///
    /// OUT_OF_RANGE for a size that the backend does not support, RESOURCE_EXHAUSTED if free space
    /// is lacking, and UNAVAILABLE if the outcome is unknown.
    async fn expand_volume(&self, volume: &Volume, size: u64, call: &Call) -> Result<u64, Status>;
}

/// The optional capability of a driver to take, restore and delete snapshots.
///
/// The rules of [`Volumes`] for [interrupted calls](Volumes#interrupted-calls) and
/// [errors](Volumes#errors) apply here too.
#[tonic::async_trait]
pub trait Snapshots: Volumes {
    /// The type into which the parameters of a VolumeSnapshotClass are parsed: a struct, or `()` if
    /// the driver has no parameters.
    type SnapshotParameters: DeserializeOwned + Send + Sync;

    /// Returns the snapshot with this ID, or `None` if it does not exist. Must not change anything.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the backend cannot tell at the moment. Never return `None` in that case,
    /// because DeleteSnapshot would succeed.
    async fn find_snapshot(&self, id: &str, call: &Call) -> Result<Option<Snapshot>, Status>;

    /// Takes a snapshot of the volume `source`. If the backend works in the background, do not
    /// wait. Return [`Snapshot::pending`] until the snapshot's point in time is fixed, and then
    /// [`Snapshot::uploading`] until the snapshot is ready to use.
    ///
    /// If a snapshot cannot outlive its volume, let [`Volumes::delete_volume`] return
    /// FAILED_PRECONDITION while the volume has snapshots.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the outcome is unknown, RESOURCE_EXHAUSTED if free space or quota is lacking,
    /// and ALREADY_EXISTS if the backend refuses a used [token](NewSnapshot::idempotency_token).
    /// After a final error, the service deletes an unfinished snapshot.
    async fn create_snapshot(
        &self,
        new: &NewSnapshot<Self::SnapshotParameters>,
        source: &Volume,
        call: &Call,
    ) -> Result<Snapshot, Status>;

    /// Deletes a snapshot, even if its creation has not finished.
    ///
    /// # Errors
    ///
    /// FAILED_PRECONDITION if the snapshot is in use, and UNAVAILABLE if the outcome is unknown.
    async fn delete_snapshot(&self, id: &str, call: &Call) -> Result<(), Status>;

    /// Creates a volume of `new.size` bytes with the content of a snapshot.
    ///
    /// Do not report the volume as finished before all data is copied. If the new volume is smaller
    /// than requested and the driver supports [`Expansion`], the service grows the volume.
    ///
    /// # Errors
    ///
    /// The errors of [`Volumes::create_volume`], and NOT_FOUND if the snapshot has just been
    /// deleted.
    async fn restore_snapshot(
        &self,
        new: &NewVolume<Self::Parameters>,
        source: &Snapshot,
        call: &Call,
    ) -> Result<Volume, Status>;

    /// Returns the ID that the snapshot with this name has, or will have after it is taken of the
    /// given volume. By default, the ID is the name.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the search fails. The service then creates nothing.
    async fn snapshot_id(
        &self,
        name: &str,
        _volume_id: &str,
        _call: &Call,
    ) -> Result<Option<String>, Status> {
        Ok(Some(name.to_owned()))
    }

    /// Returns the ID that the requested snapshot has, or will have. The default calls
    /// [`snapshot_id`](Self::snapshot_id). Implement this method instead only if the ID or the
    /// search depends on the VolumeSnapshotClass parameters.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the search fails. The service then creates nothing.
    async fn snapshot_id_for(
        &self,
        new: &NewSnapshot<Self::SnapshotParameters>,
        volume_id: &str,
        call: &Call,
    ) -> Result<Option<String>, Status> {
        self.snapshot_id(&new.name, volume_id, call).await
    }
}

/// The optional capability of a driver to clone volumes.
#[tonic::async_trait]
pub trait Clones: Volumes {
    /// Creates a volume of `new.size` bytes with the content of another volume.
    ///
    /// Do not [report the volume as finished](Volumes#interrupted-calls) before all data is copied.
    /// If the new volume is smaller than requested and the driver supports [`Expansion`], the
    /// service grows the volume.
    ///
    /// # Errors
    ///
    /// The errors of [`Volumes::create_volume`], and NOT_FOUND if the source has just been
    /// deleted.
    async fn clone_volume(
        &self,
        new: &NewVolume<Self::Parameters>,
        source: &Volume,
        call: &Call,
    ) -> Result<Volume, Status>;
}

/// The optional capability of a driver to attach volumes to nodes. Implement it if a node can use a
/// volume only after the volume is attached.
#[tonic::async_trait]
pub trait Attachment: Volumes {
    /// Attaches a volume to the node with this ID. Returns the publish context, which the Node
    /// service gets.
    ///
    /// `volume.context` includes the `volumeAttributes` of the PV. By default, the service calls
    /// this method even if the volume is already attached to the node.
    ///
    /// If the driver has declared [remote storage](crate::Remote), such as a cloud, the service
    /// skips this method for an existing attachment. Such a driver must always return an empty map
    /// here, and return any publish context from [`publish_context`](Self::publish_context).
    ///
    /// # Errors
    ///
    /// NOT_FOUND for an unknown node, RESOURCE_EXHAUSTED for a node that has reached its volume
    /// limit, and UNAVAILABLE if the outcome is unknown.
    async fn attach_volume(
        &self,
        volume: &Volume,
        node: &str,
        access: &Access,
        call: &Call,
    ) -> Result<HashMap<String, String>, Status>;

    /// Detaches a volume from a node. The service skips this method if the volume is attached only
    /// to other nodes. If the driver has declared [remote storage](crate::Remote), such as a cloud,
    /// the service also skips the method if the volume is not attached at all.
    ///
    /// Normally the service first waits until the backend has stopped changing the volume. But if
    /// the volume stays [busy](Volume::busy) for half of the gRPC timeout and is reported as
    /// attached to the node, the service calls this method anyway, because a detach can end a stuck
    /// attach. If the backend refuses that detach, return the backend's error.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the outcome is unknown. Return `Ok` if the volume is not attached, for
    /// example because the node has been deleted.
    ///
    /// With remote storage, pass on the backend's NOT_FOUND. The call then succeeds, unless the
    /// volume's [nodes](Volume::nodes) still include the node.
    async fn detach_volume(&self, volume: &Volume, node: &str, call: &Call) -> Result<(), Status>;

    /// Returns the IDs of the nodes that a volume is attached to.
    ///
    /// The service calls this method only if the driver has not set [`nodes`](Volume::nodes) on the
    /// volume. Prefer to set `nodes`, which saves one backend request for each volume in
    /// ListVolumes.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the backend cannot tell at the moment. The service then changes nothing.
    /// NOT_FOUND if the volume has just been deleted.
    async fn attached_nodes(&self, volume: &Volume, _call: &Call) -> Result<Vec<String>, Status> {
        match &volume.nodes {
            Some(nodes) => Ok(nodes.clone()),
            None if !volume.is_finished && volume.failure.is_none() => Ok(Vec::new()),
            None => Err(Status::internal(format!(
                "the driver does not report where {} is attached; call Volume::nodes in find_volume \
                 and list_volumes",
                volume.id
            ))),
        }
    }

    /// Returns the publish context, such as the device path, of a volume that is attached to the
    /// node.
    ///
    /// The service calls this method only if the driver has declared [remote
    /// storage](crate::Remote), such as a cloud. It then calls the method at the end of every
    /// ControllerPublishVolume, including retries.
    ///
    /// # Errors
    ///
    /// ALREADY_EXISTS if the existing attachment does not fit `access`, and UNAVAILABLE if the
    /// backend cannot tell at the moment.
    async fn publish_context(
        &self,
        _volume: &Volume,
        _node: &str,
        _access: &Access,
        _call: &Call,
    ) -> Result<HashMap<String, String>, Status> {
        Ok(HashMap::new())
    }
}

/// The optional capability of a driver to change the attributes of a volume, such as its speed.
#[tonic::async_trait]
pub trait Modification: Volumes {
    /// The type into which the parameters of a VolumeAttributesClass are parsed, with the same
    /// rules as for [`Volumes::Parameters`].
    type Attributes: DeserializeOwned + Send + Sync;

    /// Sets the attributes of a volume. The service also calls this method for a new volume whose
    /// PVC has a VolumeAttributesClass, even if `create_volume` has already applied
    /// [`NewVolume::attributes`].
    ///
    /// The service cannot read the current attributes of a volume, so it calls this method again in
    /// every retry. Wait until the backend has applied the attributes, and succeed if the volume
    /// already has these attributes.
    ///
    /// # Errors
    ///
    /// INVALID_ARGUMENT for attributes that the backend refuses, and UNAVAILABLE if the outcome is
    /// unknown or the change is still running. After a final error in CreateVolume, the service
    /// [deletes or reports](Volumes#cleanup) the new volume.
    async fn modify_volume(
        &self,
        volume: &Volume,
        attributes: &Self::Attributes,
        call: &Call,
    ) -> Result<(), Status>;
}

/// The optional capability of a driver to report the free space for new volumes.
#[tonic::async_trait]
pub trait Capacity: Volumes {
    /// Returns the free space for new volumes of a StorageClass in `topology`, or in the whole
    /// backend if `topology` is `None`.
    ///
    /// `parameters` is `None` if the parameters are invalid. Report the free space anyway. The
    /// scheduler then chooses a node for the PVC, and CreateVolume shows the parameter error to the
    /// user.
    ///
    /// # Errors
    ///
    /// NOT_FOUND if the StorageClass can have no volumes in this topology, for example on a node
    /// without its disk. The service then reports no free space. If no node has space for a PVC,
    /// the PVC gets your message in an event.
    ///
    /// UNAVAILABLE if the backend cannot tell at the moment.
    async fn capacity(
        &self,
        parameters: Option<&Self::Parameters>,
        topology: Option<&Topology>,
        call: &Call,
    ) -> Result<Space, Status>;
}

/// The optional capability of a driver to list all its volumes.
#[tonic::async_trait]
pub trait VolumeList: Volumes {
    /// Returns all volumes, in any order. CSI passes no secrets to ListVolumes.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the list would be incomplete. The attacher takes a missing volume as
    /// detached.
    async fn list_volumes(&self, call: &Call) -> Result<Vec<Volume>, Status>;
}

/// The optional capability of a driver to list all its snapshots.
#[tonic::async_trait]
pub trait SnapshotList: Snapshots {
    /// Returns all snapshots, in any order. If `volume_id` is set, you may leave out the snapshots
    /// of other volumes.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the list would be incomplete.
    async fn list_snapshots(
        &self,
        volume_id: Option<&str>,
        call: &Call,
    ) -> Result<Vec<Snapshot>, Status>;
}
