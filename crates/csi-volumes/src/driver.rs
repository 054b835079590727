//! What a driver has to say about its volumes and snapshots, and what it may add.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::Topology;
use serde::de::DeserializeOwned;
use tonic::Status;

use crate::{Access, Call, NewSnapshot, NewVolume, Snapshot, Space, Volume};

/// The volumes of a driver. Methods may block, and only one at a time changes a volume.
///
/// # Interrupted calls
///
/// A driver can be killed at any line, and the call is then repeated. If
/// [`find_volume`](Self::find_volume) shows a [finished](Volume::finished) volume, a pod gets it as
/// it is. So whatever takes more than one step, above all a copy, needs one of these:
///
/// - Work under a name that `find_volume` does not look at, and rename the volume when it is complete
///   and synced. The next attempt starts by removing the rest of the last.
/// - Let `find_volume` answer [`Volume::unfinished`] until a last step marks it as complete. The
///   service then calls the creating method again, and hides the volume from all other calls except
///   DeleteVolume.
///
/// The same holds for snapshots.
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
    /// Answer `None` only if you are sure: DeleteVolume then succeeds. An ID can be any text.
    async fn find_volume(&self, id: &str, call: &Call) -> Result<Option<Volume>, Status>;

    /// Creates an empty volume that [`find_volume`](Self::find_volume) does not show as finished.
    ///
    /// If the storage is still at work, return an unfinished volume, and the call is repeated. After
    /// an error for which Kubernetes gives up, the service deletes an unfinished volume.
    async fn create_volume(
        &self,
        new: &NewVolume<Self::Parameters>,
        call: &Call,
    ) -> Result<Volume, Status>;

    /// Deletes a volume, finished or not. The service does not know whether it is in use; answer
    /// FAILED_PRECONDITION then.
    ///
    /// Called unless [`find_volume`](Self::find_volume) answers `None`, so remove last what that looks
    /// at.
    async fn delete_volume(&self, id: &str, call: &Call) -> Result<(), Status>;

    /// The ID that the volume with this name has, or will have. By default it is the name.
    ///
    /// If the storage chooses IDs, store the name with the volume and look it up here. `None` means
    /// that the volume does not exist yet.
    async fn volume_id(&self, name: &str, _call: &Call) -> Result<Option<String>, Status> {
        Ok(Some(name.to_owned()))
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
    /// `size` is never less than `volume.size`. It is the same if the call is repeated, so that you can
    /// finish what was interrupted.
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

    /// Takes a snapshot of a volume. If it cannot outlive the volume, refuse to delete that with
    /// FAILED_PRECONDITION.
    async fn create_snapshot(
        &self,
        new: &NewSnapshot<Self::SnapshotParameters>,
        of: &Volume,
        call: &Call,
    ) -> Result<Snapshot, Status>;

    /// Deletes a snapshot, finished or not.
    async fn delete_snapshot(&self, id: &str, call: &Call) -> Result<(), Status>;

    /// Creates a volume with the content of a snapshot, and `new.size` bytes. The volume must not
    /// count as finished before all is copied.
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
    /// Attaches a volume to the node with this ID, unless it is attached there. Returns the publish
    /// context, which the node gets.
    ///
    /// Answer NOT_FOUND for an unknown node, and RESOURCE_EXHAUSTED for one that takes no more volumes.
    async fn attach_volume(
        &self,
        volume: &Volume,
        node: &str,
        access: &Access,
        call: &Call,
    ) -> Result<HashMap<String, String>, Status>;

    /// Detaches a volume from a node. Succeed if it is not attached there, or if the node is gone.
    async fn detach_volume(&self, volume: &Volume, node: &str, call: &Call) -> Result<(), Status>;

    /// The IDs of the nodes that a volume is attached to. With them, the service keeps a volume for a
    /// single node from being attached to a second.
    async fn attached_nodes(&self, volume: &Volume, call: &Call) -> Result<Vec<String>, Status>;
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
