//! What a driver has to say about its volumes and snapshots, and what it may add.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::Topology;
use serde::de::DeserializeOwned;
use tonic::Status;

use crate::{Access, Call, NewSnapshot, NewVolume, Snapshot, Space, Volume};

/// The volumes of a driver. Methods may block, and only one at a time changes a volume.
///
/// The service cancels a lookup that is still waiting at the [deadline](Call::deadline) of its call.
/// It cancels a method that changes something only for [`Remote`](crate::Remote) storage.
///
/// # Interrupted calls
///
/// A driver can be killed at any line, and the call is then retried. If
/// [`find_volume`](Self::find_volume) shows a [finished](Volume::finished) volume, a pod gets it as
/// it is. So if the driver creates a volume in several steps, it has to do one of these:
///
/// - Work under a name that `find_volume` does not look at, and rename the volume when it is complete
///   and synced. The next attempt starts by removing the rest of the last.
/// - Let `find_volume` return [`Volume::unfinished`] until a last step marks it as complete. The
///   service then calls the creating method again with [`NewVolume::unfinished`], and hides the volume
///   from all other calls except DeleteVolume.
///
/// If the backend does the work by itself, return [`Volume::pending`] until it is done. The same rules
/// hold for snapshots.
#[tonic::async_trait]
pub trait Volumes: Send + Sync + 'static {
    /// The parameters of a StorageClass: a struct, or `()` if there are none.
    ///
    /// Texts become numbers, booleans and enums as the fields need them. A key that is not a field is
    /// refused, except `fstype` and those that begin with `csi.storage.k8s.io/`. A map, or a struct with
    /// `#[serde(flatten)]`, gets all keys unchecked; flattened fields have to be texts.
    type Parameters: DeserializeOwned + Send + Sync;

    /// Returns the volume with this ID, or `None` if it does not exist. Changes nothing.
    ///
    /// Return `None` only if you are sure: DeleteVolume then succeeds. An ID can be any text.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the backend cannot tell now. Return a damaged volume as
    /// [finished](Volume::finished), so that users can still detach and delete it.
    async fn find_volume(&self, id: &str, call: &Call) -> Result<Option<Volume>, Status>;

    /// Creates an empty volume, or continues with [`NewVolume::unfinished`].
    ///
    /// Do not wait for a backend that creates in the background; return [`Volume::pending`].
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the outcome is unknown, RESOURCE_EXHAUSTED without free space or quota, and
    /// ALREADY_EXISTS if the backend refuses a used [token](NewVolume::idempotency_token). After a final
    /// error, the service deletes an unfinished volume.
    async fn create_volume(
        &self,
        new: &NewVolume<Self::Parameters>,
        call: &Call,
    ) -> Result<Volume, Status>;

    /// Deletes a volume, finished or not.
    ///
    /// Called unless [`find_volume`](Self::find_volume) returns `None`, so remove last what that method
    /// looks at.
    ///
    /// # Errors
    ///
    /// FAILED_PRECONDITION if the volume is in use. The service checks that only with [`Attachment`].
    async fn delete_volume(&self, id: &str, call: &Call) -> Result<(), Status>;

    /// The ID that the volume with this name has, or will have. By default it is the name.
    ///
    /// If the backend chooses IDs, store the name with the volume and search for it here. `None` means
    /// that the volume does not exist yet.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the search fails. The service then creates nothing.
    async fn volume_id(&self, name: &str, _call: &Call) -> Result<Option<String>, Status> {
        Ok(Some(name.to_owned()))
    }

    /// Replaces [`volume_id`](Self::volume_id) if the ID or the search depends on the parameters or the
    /// topology. The size of a clone or restore is not final yet.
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

    /// Adds to the [context](Volume::context) of a new volume what the backend does not store, such as
    /// a parameter for the attach. Kubernetes keeps the context in the PV.
    fn volume_context(&self, _new: &NewVolume<Self::Parameters>) -> HashMap<String, String> {
        HashMap::new()
    }

    /// Refuses, with INVALID_ARGUMENT, a use that the [`Kind`](crate::Kind) allows but that does not
    /// work, such as a wrong mount option. `volume` is `None` before it is created.
    async fn check_access(
        &self,
        _access: &Access,
        _volume: Option<&Volume>,
        _call: &Call,
    ) -> Result<(), Status> {
        Ok(())
    }
}

/// Volumes that can grow.
#[tonic::async_trait]
pub trait Expansion: Volumes {
    /// Grows a volume, also one in use, and returns its size in bytes. For a disk, the Node service
    /// then grows its file system.
    ///
    /// `size` is never less than `volume.size`. If the call is repeated, the two are equal, so that you
    /// can finish what was interrupted. [`Remote`](crate::Remote) storage does not get that call.
    ///
    /// # Errors
    ///
    /// OUT_OF_RANGE for a size that the backend cannot give, and RESOURCE_EXHAUSTED without free space.
    async fn expand_volume(&self, volume: &Volume, size: u64, call: &Call) -> Result<u64, Status>;
}

/// Snapshots of volumes. The methods are like those of [`Volumes`], also for
/// [interrupted calls](Volumes#interrupted-calls).
#[tonic::async_trait]
pub trait Snapshots: Volumes {
    /// The parameters of a VolumeSnapshotClass: a struct, or `()` if there are none.
    type SnapshotParameters: DeserializeOwned + Send + Sync;

    /// Returns the snapshot with this ID, or `None` if it does not exist. Changes nothing.
    async fn find_snapshot(&self, id: &str, call: &Call) -> Result<Option<Snapshot>, Status>;

    /// Takes a snapshot of a volume. Do not wait for the backend; return [`Snapshot::pending`] or
    /// [`Snapshot::uploading`].
    ///
    /// If a snapshot cannot outlive its volume, refuse to delete the volume with FAILED_PRECONDITION.
    async fn create_snapshot(
        &self,
        new: &NewSnapshot<Self::SnapshotParameters>,
        of: &Volume,
        call: &Call,
    ) -> Result<Snapshot, Status>;

    /// Deletes a snapshot, finished or not.
    async fn delete_snapshot(&self, id: &str, call: &Call) -> Result<(), Status>;

    /// Creates a volume with the content of a snapshot, and `new.size` bytes. The volume must not
    /// count as finished before all is copied. With [`Expansion`], the service grows a volume that the
    /// backend has made too small.
    async fn restore_snapshot(
        &self,
        new: &NewVolume<Self::Parameters>,
        from: &Snapshot,
        call: &Call,
    ) -> Result<Volume, Status>;

    /// The ID that the snapshot with this name has, or will have as one of this volume. By default it is
    /// the name.
    async fn snapshot_id(
        &self,
        name: &str,
        _volume_id: &str,
        _call: &Call,
    ) -> Result<Option<String>, Status> {
        Ok(Some(name.to_owned()))
    }

    /// Replaces [`snapshot_id`](Self::snapshot_id) if the ID or the search depends on the parameters.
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

/// Volumes that are copies of other volumes.
#[tonic::async_trait]
pub trait Clones: Volumes {
    /// Creates a volume with the content of another, and `new.size` bytes. The volume must not
    /// [count as finished](Volumes#interrupted-calls) before all is copied.
    async fn clone_volume(
        &self,
        new: &NewVolume<Self::Parameters>,
        from: &Volume,
        call: &Call,
    ) -> Result<Volume, Status>;
}

/// Volumes that have to be attached to a node before it can use them.
#[tonic::async_trait]
pub trait Attachment: Volumes {
    /// Attaches a volume to the node with this ID. Returns the publish context, which the node gets.
    ///
    /// The context of `volume` includes the `volumeAttributes` of the PV. A repeated call reaches this
    /// method too, unless the storage is [`Remote`](crate::Remote). For such storage, return an empty
    /// map here, and implement [`publish_context`](Self::publish_context) if the node needs one.
    ///
    /// # Errors
    ///
    /// NOT_FOUND for an unknown node, and RESOURCE_EXHAUSTED for a node that takes no more volumes.
    async fn attach_volume(
        &self,
        volume: &Volume,
        node: &str,
        access: &Access,
        call: &Call,
    ) -> Result<HashMap<String, String>, Status>;

    /// Detaches a volume from a node. Never called if only other nodes have the volume.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the outcome is unknown. Succeed if the node is gone, or if the volume is not
    /// attached at all; [`Remote`](crate::Remote) storage does not get the latter call.
    async fn detach_volume(&self, volume: &Volume, node: &str, call: &Call) -> Result<(), Status>;

    /// The IDs of the nodes that a volume is attached to. Only called for a volume without
    /// [`nodes`](Volume::nodes), which save a request for each volume of a list.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the backend cannot tell now. The service then changes nothing.
    async fn attached_nodes(&self, volume: &Volume, _call: &Call) -> Result<Vec<String>, Status> {
        match &volume.nodes {
            Some(nodes) => Ok(nodes.clone()),
            None if !volume.is_finished && volume.failure.is_none() => Ok(Vec::new()),
            None => Err(Status::internal(format!(
                "the driver does not say where {} is attached; call Volume::nodes in find_volume \
                 and list_volumes",
                volume.id
            ))),
        }
    }

    /// The publish context of a [`Remote`](crate::Remote) volume that is attached to the node, such as
    /// its device path. Called at the end of every attach, also of a repeated one.
    ///
    /// # Errors
    ///
    /// ALREADY_EXISTS if the volume is attached in a way that does not fit `access`.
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

/// Volumes with attributes that can change, such as their speed.
#[tonic::async_trait]
pub trait Modification: Volumes {
    /// The parameters of a VolumeAttributesClass, read like [`Volumes::Parameters`].
    type Attributes: DeserializeOwned + Send + Sync;

    /// Gives a volume these attributes. Also called for a new volume whose claim has a class.
    async fn modify_volume(
        &self,
        volume: &Volume,
        attributes: &Self::Attributes,
        call: &Call,
    ) -> Result<(), Status>;
}

/// Storage that knows how much room it has.
#[tonic::async_trait]
pub trait Capacity: Volumes {
    /// The room for new volumes of a StorageClass, in a place or anywhere.
    ///
    /// `parameters` is `None` if they are wrong. Report room all the same: only a claim that gets a node
    /// can show the mistake.
    ///
    /// Answer NOT_FOUND if the class can have no volumes in this place, such as without its disk. That
    /// counts as no room, and a claim that no node has room for gets the message in an event.
    async fn capacity(
        &self,
        parameters: Option<&Self::Parameters>,
        topology: Option<&Topology>,
        call: &Call,
    ) -> Result<Space, Status>;
}

/// Volumes that can be listed.
#[tonic::async_trait]
pub trait VolumeList: Volumes {
    /// All volumes, in any order. CSI gives this call no secrets.
    async fn list_volumes(&self, call: &Call) -> Result<Vec<Volume>, Status>;
}

/// Snapshots that can be listed.
#[tonic::async_trait]
pub trait SnapshotList: Snapshots {
    /// All snapshots, in any order. If the caller wants only those of one volume, the others may be left
    /// out.
    async fn list_snapshots(
        &self,
        volume_id: Option<&str>,
        call: &Call,
    ) -> Result<Vec<Snapshot>, Status>;
}
