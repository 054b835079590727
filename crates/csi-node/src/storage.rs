//! What a driver has to say about its volumes.

use std::path::Path;

use csi_identity::Fault;
use csi_identity::proto::csi::v1::CapacityRange;
use tonic::Status;

use crate::source::Source;
use crate::volume::Volume;

/// The storage of a driver, as one node sees it.
///
/// Only [`find`](Self::find) is required. All methods may block, and have to be idempotent.
#[tonic::async_trait]
pub trait Storage: Send + Sync + 'static {
    /// Says where a volume is on this node, or `None` if it is not attached. Changes nothing.
    ///
    /// It gets only the ID, because NodeUnstageVolume has nothing else. It has to work after a
    /// restart of the driver.
    async fn find(&self, volume_id: &str) -> Result<Option<Source>, Status>;

    /// Brings a volume to this node, for example with a login to an array. By default, it is where
    /// [`find`](Self::find) says.
    ///
    /// Called to stage a volume, and again when a pod needs one whose mount is gone or broken. After
    /// a failure, leave nothing behind, or answer UNAVAILABLE so that the kubelet unstages it.
    async fn attach(&self, volume: &Volume) -> Result<Source, Status> {
        let source = self.find(&volume.id).await?;
        source.ok_or_else(|| Status::unavailable(format!("{} is not on this node", volume.id)))
    }

    /// Undoes [`attach`](Self::attach). Called after the disk is unmounted in all containers.
    async fn release(&self, _volume_id: &str) -> Result<(), Status> {
        Ok(())
    }

    /// Like [`release`](Self::release), which it calls by default, for a driver that needs the device.
    ///
    /// `device` is the disk that [`find`](Self::find) names, or else the one whose file system was
    /// staged. It is `None` without such a disk, as for a raw block volume or after a stage that
    /// has failed, and if the disk is dead or its name may belong to another one by now.
    async fn release_device(&self, volume_id: &str, _device: Option<&Path>) -> Result<(), Status> {
        self.release(volume_id).await
    }

    /// Makes a volume larger, or lets the node see that it is, and returns its new size in bytes.
    ///
    /// The service then waits until the disk has that size, and grows its file system. By default,
    /// the Controller service has done the rest.
    async fn expand(&self, volume_id: &str, range: CapacityRange) -> Result<u64, Status> {
        match self.find(volume_id).await? {
            Some(_) => Ok(range.required_bytes.max(0).cast_unsigned()),
            None => Err(Status::not_found(format!("{volume_id} is not on this node"))),
        }
    }

    /// What the driver knows to be wrong with the storage of a volume, for NodeGetVolumeHealth. Answer
    /// from memory. The service looks at the mounts and the disk itself.
    async fn fault(&self, _volume_id: &str) -> Option<Fault> {
        None
    }

    /// Reads whether a disk ever had data, not from a cache. By default all had.
    async fn record(&self, _volume: &Volume) -> Result<Record, Status> {
        Ok(Record::Used)
    }

    /// Stores the record of a disk. When this returns, all nodes have to read the new value, also
    /// after a power cut. Nothing may replace [`Record::Used`]: if a write can arrive late, make it
    /// conditional.
    async fn set_record(&self, _volume: &Volume, _record: Record) -> Result<(), Status> {
        Err(Status::unimplemented("the driver has Storage::record, but not Storage::set_record"))
    }

    /// Further arguments of `mkfs` for a blank disk, such as `-i` and `4096`. They come after the
    /// service's own, and before the device.
    async fn mkfs_options(&self, _volume: &Volume) -> Result<Vec<String>, Status> {
        Ok(Vec::new())
    }
}

/// Whether a disk ever had data. The driver stores this outside the disk, such as in a label.
///
/// Reading a disk cannot prove that it is new: a full one reads as zeros while its backend is half up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Record {
    /// CreateVolume has made it, without a source. It is formatted if it starts and ends with zeros.
    Blank,
    /// It was blank, and may have the rest of an interrupted `mkfs`. No pod has had it.
    Formatting,
    /// It may have data, and is never formatted. Right for copies, and for disks without a record.
    Used,
    /// The driver has no place for a record. The disk is formatted if its serial number matches, all
    /// samples of it read as zeros, and it has no signature. `set_record` is not called.
    ///
    /// This erases a full disk whose backend answers with zeros for a while. Answer `Used` where you
    /// know better, such as for copies.
    Unknown,
}
