//! Implements the `Storage` trait of csi-node, which provides the CSI Node service. Each volume
//! becomes a disk through a loop device, and csi-node mounts that disk.

use csi_identity::Fault;
use csi_identity::proto::csi::v1::CapacityRange;
use csi_node::{Disk, NodeVolume, Source, Storage, kernel_can_discard_journal, sector_size};
use tonic::Status;

use crate::Driver;
use crate::filesystem::FsType;
use crate::host_mounts::PinnedPath;
use crate::images::{Image, ImageKind};
use crate::loop_device::{
    AttachedDevices, Attachment, LoopDevice, LoopSettings, backing_file_name,
};
use crate::open_pool::{FoundImage, OpenPool};
use crate::pool_set::ImageLocation;

#[tonic::async_trait]
impl Storage for Driver {
    async fn find(&self, id: &str) -> Result<Option<Source>, Status> {
        let source_without_image =
            |attachment: Attachment| Source::from(Disk::at(attachment.device.path()));
        let ImageLocation { pool, name } = match self.pools.locate_for_unstage(id) {
            Ok(Some(location)) => location,
            // Pods must be able to terminate even if the image or its disk is gone.
            Ok(None) => {
                let attachment = find_attachment_by_name(id).ok_or(not_found(id))?;
                return Ok(Some(source_without_image(attachment)));
            }
            Err(_) => return Ok(find_attachment_by_name(id).map(source_without_image)),
        };
        let image = pool.volume_path(name);
        let device = LoopDevice::for_image(&image)?;
        let replaced_file_attachment = pool.replaced_file_attachment(name);
        match device {
            Some(device) => Ok(Some(Disk::at(device.path()).serial(disk_serial(&image)?).into())),
            None => Ok(replaced_file_attachment.map(source_without_image)),
        }
    }

    async fn attach(&self, volume: &NodeVolume) -> Result<Source, Status> {
        let FoundImage { pool, mut image, .. } = self.complete_volume(&volume.id)?;
        if !volume.is_read_only && pool.space.is_read_only()? {
            return Err(Status::unavailable(format!("pool {} is read-only", pool.name)));
        }
        let is_raw_image = image.metadata.fs.is_none();
        if volume.is_block != is_raw_image {
            change_access_type(&pool, &mut image)?;
        }
        let serial = disk_serial(&image.path)?;
        let disk = if volume.is_block {
            // The data that users write to raw block volumes expects sectors of 512 bytes.
            let is_read_only = volume.is_read_only;
            let settings = LoopSettings { sector_size: 512, is_read_only, is_autoclear: false };
            let (device, _) = pool.attach(&image, settings)?;
            Disk::at(device.path())
        } else {
            // The filesystems that the driver creates have sectors of 4096 bytes, with which direct
            // I/O always works. A filesystem from a backup may have smaller sectors.
            let sector_size =
                sector_size(&image.path).map_err(|error| image.path.rewrite_error(&error))?;
            let settings = LoopSettings { sector_size, is_read_only: false, is_autoclear: true };
            let (_, device_file) = pool.attach(&image, settings)?;
            device_file.into()
        };
        if image.metadata.fs == Some(FsType::Ext4)
            && kernel_can_discard_journal()
            && !pool.is_fully_allocated(&image.name)
        {
            tracing::warn!(
                volume = volume.id,
                "before Linux 5.14, ext4 can lose synced files when writes fail, as on a full disk \
                 if the volume is thin or shares blocks with a snapshot or clone; use XFS volumes \
                 or a newer kernel"
            );
        }
        let source = Source::from(disk.serial(serial).local());
        if !image.metadata.thin {
            return Ok(source);
        }
        let source = source.options(["discard"]);
        match pool.advice_for_full_disk() {
            Some(advice) => Ok(source.advice(advice)),
            None => Ok(source),
        }
    }

    async fn release(&self, id: &str) -> Result<(), Status> {
        if let Ok(Some(ImageLocation { pool, name })) = self.pools.locate_for_unstage(id) {
            return pool.release(name);
        }
        match find_attachment_by_name(id) {
            Some(attachment) => attachment.release(),
            None => Ok(()),
        }
    }

    async fn fault(&self, id: &str) -> Option<Fault> {
        self.pools.volume_fault(id)
    }

    async fn expand(&self, id: &str, range: CapacityRange) -> Result<u64, Status> {
        self.pools.wait_for_ledgers();
        let FoundImage { pool, image, .. } = self.complete_volume(id)?;
        let size = self.volume_kind().grown_size(image.size, range)?;
        let Err(error) = grow_image_and_device(&pool, image, size) else { return Ok(size) };
        if let Err(disk_error) = pool.check_still_valid() {
            return Err(Status::unavailable(disk_error.message()));
        }
        // After any other code, the kubelet would not mount the volume again until it has grown.
        Err(Status::failed_precondition(format!(
            "{}; the kubelet retries when the next pod starts",
            error.message()
        )))
    }
}

impl Driver {
    /// Finds a volume by its CSI ID. Fails if the image does not exist, is damaged or truncated, or
    /// is being written by another process.
    fn complete_volume(&self, id: &str) -> Result<FoundImage, Status> {
        self.pools.find(ImageKind::Volume, id)?.ok_or_else(|| not_found(id))?.ensure_complete()
    }
}

/// Switches a volume that was created as a raw block volume between raw block access and filesystem
/// access. Backup tools need this: they fill a raw block volume, and then mount it as a filesystem.
fn change_access_type(pool: &OpenPool, image: &mut Image) -> Result<(), Status> {
    let refuse = |reason| Err(Status::failed_precondition(format!("{} {reason}", image.id)));
    if image.metadata.fs.is_some() && !image.metadata.was_raw {
        return refuse("was created for another access type");
    }
    if LoopDevice::for_image(&image.path)?.is_some() {
        return refuse("is still in use with another access type");
    }
    let was_raw = image.metadata.fs.is_none();
    image.metadata.was_raw = was_raw;
    image.metadata.fs = if was_raw { Some(FsType::detect(&image.path)?) } else { None };
    tracing::info!(volume = image.id, is_raw = image.metadata.fs.is_none(), "access type changed");
    pool.images(ImageKind::Volume).save_metadata(image)
}

/// Enlarges a volume's image file to `size` bytes, and updates its loop device if it is attached.
fn grow_image_and_device(pool: &OpenPool, mut image: Image, size: u64) -> Result<(), Status> {
    if size > image.size {
        pool.grow(&mut image, size)?;
    } else {
        image.confirm_size()?;
    }
    match LoopDevice::for_image(&image.path)? {
        Some(device) => device.update_size(),
        None => Ok(()),
    }
}

/// Returns the name of an image file. The crate csi-node uses this name as the serial number of the
/// image's loop device.
///
/// csi-node checks the serial number before it uses the device, because the kernel may have given
/// the device to another image in the meantime.
fn disk_serial(image: &PinnedPath) -> Result<String, Status> {
    Ok(backing_file_name(image)?.to_string_lossy().into_owned())
}

/// Finds the loop device of a volume only by the name in the volume's ID, without accessing any
/// pool.
fn find_attachment_by_name(id: &str) -> Option<Attachment> {
    let devices = AttachedDevices::read();
    let name = id.rsplit('/').next()?;
    devices.find_by_volume_name(name).next()
}

fn not_found(id: &str) -> Status {
    Status::not_found(format!("volume {id} not found"))
}
