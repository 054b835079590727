//! Defines the trait through which a driver tells the Node service about its volumes.

use std::path::Path;

use csi_identity::Fault;
use csi_identity::proto::csi::v1::CapacityRange;
use tonic::Status;

use crate::source::Source;
use crate::volume::NodeVolume;

/// The operations that a driver implements to find, attach and detach its volumes on a node.
///
/// Only [`find`](Self::find) is required. All methods may block, and must be idempotent. The
/// service has no timeout for these methods, so give your network requests a timeout.
#[tonic::async_trait]
pub trait Storage: Send + Sync + 'static {
    /// Returns where a volume is on this node, or `None` if the volume is not attached. Must not
    /// change anything.
    ///
    /// The method gets only the ID, because NodeUnstageVolume has nothing else, and it must work
    /// after a restart of the driver. If the ID is not enough, let [`attach`](Self::attach) store
    /// the rest in a file. The method may return the path at which a disk will appear.
    ///
    /// # Errors
    ///
    /// NOT_FOUND if the volume does not exist. Unstaging treats this like `None`, and succeeds.
    ///
    /// UNAVAILABLE if the storage cannot tell at the moment. After any error other than NOT_FOUND,
    /// unstaging fails and does not call [`release`](Self::release).
    async fn find(&self, volume_id: &str) -> Result<Option<Source>, Status>;

    /// Makes a volume available on this node, for example by logging in to an array. The default
    /// returns the result of [`find`](Self::find).
    ///
    /// The service calls this method to stage a volume, and again if a pod needs a volume whose
    /// mount is missing or broken.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the error is transient, or if the attempt may have left something on the
    /// node. The kubelet then unstages the volume when no pod needs it any more.
    ///
    /// Return a final code, such as NOT_FOUND or INVALID_ARGUMENT, only if nothing is left. The
    /// kubelet does not clean up after such a code.
    async fn attach(&self, volume: &NodeVolume) -> Result<Source, Status> {
        let source = self.find(&volume.id).await?;
        source.ok_or_else(|| Status::unavailable(format!("{} is not on this node", volume.id)))
    }

    /// Detaches a volume from this node, which undoes [`attach`](Self::attach). The service calls
    /// it after the disk is unmounted in all containers.
    ///
    /// # Errors
    ///
    /// UNAVAILABLE if the volume may still be attached. Any error fails NodeUnstageVolume, and the
    /// kubelet retries. Return `Ok` if the volume is already released or does not exist.
    async fn release(&self, _volume_id: &str) -> Result<(), Status> {
        Ok(())
    }

    /// Detaches a volume from this node like [`release`](Self::release), but also gets the path of
    /// its device. Implement this method only if the driver needs that path. The default calls
    /// `release`.
    ///
    /// `device` is the disk that [`find`](Self::find) returns, or else the disk that was mounted at
    /// the staging path. It is `None` if neither disk exists, for example for a detached raw block
    /// volume or after staging has failed. It is also `None` if the disk is dead, or if its name
    /// may now belong to another disk.
    ///
    /// # Errors
    ///
    /// The same codes apply as for [`release`](Self::release).
    async fn release_device(&self, volume_id: &str, _device: Option<&Path>) -> Result<(), Status> {
        self.release(volume_id).await
    }

    /// Grows a volume, or makes its new size visible on the node, and returns that size in bytes.
    ///
    /// The service then waits until the disk has this size, and grows the filesystem. The default
    /// assumes that the Controller service has grown the volume.
    ///
    /// # Errors
    ///
    /// NOT_FOUND if the volume is not on this node, OUT_OF_RANGE for a size that the storage does
    /// not support, and RESOURCE_EXHAUSTED if free space is lacking.
    ///
    /// The kubelet starts no pod with the volume until the expansion succeeds. To let pods start
    /// with the old size, return FAILED_PRECONDITION.
    async fn expand(&self, volume_id: &str, range: CapacityRange) -> Result<u64, Status> {
        match self.find(volume_id).await? {
            Some(_) => Ok(range.required_bytes.max(0).cast_unsigned()),
            None => Err(Status::not_found(format!("{volume_id} is not on this node"))),
        }
    }

    /// Returns a known problem with the storage of a volume, for NodeGetVolumeHealth.
    ///
    /// Return a value from memory. The service checks the mounts and the disk itself.
    async fn fault(&self, _volume_id: &str) -> Option<Fault> {
        None
    }

    /// Reads the [`Record`] that says whether a disk ever had data. Do not use a cache. The default
    /// is [`Record::Used`], so no disk is formatted.
    ///
    /// # Errors
    ///
    /// Any error if the record cannot be read; never guess. The service then formats nothing.
    ///
    /// If the superblock of the disk shows an earlier mount, the service logs a warning and mounts
    /// the disk. For such a disk, it waits at most 5 s for this method, which then continues in the
    /// background. For all other disks, the service returns UNAVAILABLE. These disks include:
    ///
    /// - raw block volumes,
    /// - filesystems that were never mounted for writing, and
    /// - XFS after a crash or snapshot shortly after its first mount, because XFS updates its
    ///   superblock with a delay.
    async fn record(&self, _volume: &NodeVolume) -> Result<Record, Status> {
        Ok(Record::Used)
    }

    /// Stores the [`Record`] that says whether a disk ever had data, and so whether it may be
    /// formatted. After this method returns, all nodes must read the new value, even after a power
    /// cut.
    ///
    /// Once a disk has the value [`Record::Used`], no other value may ever replace it. If an
    /// earlier write can reach your backend late, use a conditional write (compare-and-swap).
    ///
    /// # Errors
    ///
    /// Any error unless the value is surely stored. The service stops staging, and returns
    /// UNAVAILABLE.
    async fn set_record(&self, _volume: &NodeVolume, _record: Record) -> Result<(), Status> {
        Err(Status::unimplemented(
            "the driver implements Storage::record, but not Storage::set_record",
        ))
    }

    /// Returns extra arguments of `mkfs` for a blank disk, such as `-i` and `4096`.
    ///
    /// They come after the service's own arguments, and before the device. The kernels of all nodes
    /// must support the features that `mkfs` enables, including the defaults of the driver's image.
    ///
    /// # Errors
    ///
    /// INVALID_ARGUMENT if a parameter of the volume is wrong. The service formats nothing, and
    /// returns the error.
    async fn mkfs_options(&self, _volume: &NodeVolume) -> Result<Vec<String>, Status> {
        Ok(Vec::new())
    }
}

/// Whether a disk ever had data. The driver stores this record outside the disk, for example in a
/// label.
///
/// Reading a disk cannot prove that it is new: a disk with data can read as zeros while its backend
/// is only partly available.
///
/// The service formats a disk only if it is [identified](crate::Disk::is_identified), nothing on
/// the node uses it, and every read succeeds.
///
/// If an event says `is recorded as blank, but DEVICE has ...`, inspect the disk. Set the record to
/// `Used` to mount the existing content, or erase the disk to have it formatted. A filesystem that
/// was in use may have a pod's data, because it mounts whenever its record cannot be read.
///
/// If an event says `got zeros; not formatting it`, the disk counts as `Used`. Set the record to
/// `Blank` only if you are sure that the disk never had data, as for a new disk in a static PV. For
/// a new encrypted disk, the event says `got unknown data`, and the value to set is `Formatting`.
///
/// # Clones and restores
///
/// A clone or restore is `Blank` only if its source was still `Blank` when the data was copied.
/// Store that fact with a snapshot, because its source can be used or deleted later. If the backend
/// cannot copy the record together with the data, read the source's record *after* the snapshot is
/// cut. A pod can start between an earlier read and the cut. If that read can return an outdated
/// value, store `Used`.
///
/// Every other clone or restore is `Used`. Do not pass on `Formatting`, which skips the check for
/// zeros, so that an outdated value could erase data. If such a source had no complete filesystem
/// yet, its clone or restore does not mount until an administrator sets `Formatting`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Record {
    /// The disk is new and empty: CreateVolume has created it without a source, or from a source
    /// that was `Blank`.
    ///
    /// The service formats the disk if its first and last MiB are zeros, and `wipefs` finds no
    /// signature.
    Blank,
    /// The disk was blank, and may have the remains of an interrupted `mkfs`. No pod has used it.
    ///
    /// The service stores this value before it runs `mkfs`. It formats a disk with this value
    /// again, unless `wipefs` finds the signature of something else, or the disk has a filesystem
    /// that was mounted. Use this value instead of `Blank` for new disks that do not read as zeros,
    /// such as encrypted disks. Return it only if it is stored, and never as a constant.
    Formatting,
    /// The disk may have data, and is never formatted. The service stores this value before the
    /// first mount or raw use. Also return this value for disks for which no value is stored.
    Used,
    /// The driver has no place to store whether a disk ever had data, so the service formats a disk
    /// that looks blank. The service does not call `set_record`.
    ///
    /// A disk looks blank if it has no signature, and only zeros in its first and last MiB and in
    /// samples between them. Only NodeStageVolume formats the disk. NodePublishVolume never does,
    /// even if it stages the volume again.
    ///
    /// - **This can destroy data.** A disk with data is erased if its backend temporarily returns
    ///   zeros, as a partly available thin pool can. Return `Used` whenever you know better, for
    ///   example for a clone or restore.
    /// - After an interrupted or failed `mkfs`, the disk is not blank and does not mount. Erase the
    ///   disk, or replace its PVC.
    /// - A new disk that does not read as zeros, such as an encrypted disk, is never formatted.
    /// - If two nodes stage one blank disk at the same time, both format it.
    Unknown,
}
