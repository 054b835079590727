//! Implements the `Storage` trait of csi-node, which provides the CSI Node service. Each volume
//! becomes a disk through a loop device, and csi-node mounts that disk.

use csi_identity::Fault;
use csi_identity::proto::csi::v1::CapacityRange;
use csi_node::{Disk, Source, Storage, Volume, sector_size};
use tonic::Status;

use crate::Driver;
use crate::filesystem::FsType;
use crate::host_mounts::PinnedPath;
use crate::images::{Image, ImageKind};
use crate::loop_device::{
    AttachedDevices, Attachment, LoopDevice, LoopSettings, backing_file_name,
};
use crate::open_pool::{FoundImage, OpenPool};

#[tonic::async_trait]
impl Storage for Driver {
    async fn find(&self, id: &str) -> Result<Option<Source>, Status> {
        let unreachable = |attachment: Attachment| Source::from(Disk::at(attachment.device.path()));
        let (store, name) = match self.pools.locate_for_unstage(id) {
            Ok(Some(located)) => located,
            // Pods must be able to terminate even if the image or its disk is gone.
            Ok(None) => {
                return last_device(id)
                    .map(|attachment| Some(unreachable(attachment)))
                    .ok_or(not_found(id));
            }
            Err(_) => return Ok(last_device(id).map(unreachable)),
        };
        let image = store.images(ImageKind::Volume).path(name);
        match (LoopDevice::of(&image)?, store.previous_device(name)) {
            (Some(device), _) => Ok(Some(Disk::at(device.path()).serial(serial(&image)?).into())),
            (None, previous) => Ok(previous.map(unreachable)),
        }
    }

    async fn attach(&self, volume: &Volume) -> Result<Source, Status> {
        let FoundImage { store, mut image, .. } = self.volume(&volume.id)?;
        if !volume.is_read_only && store.space.is_read_only()? {
            return Err(Status::unavailable(format!("pool {} is read-only", store.pool)));
        }
        if volume.is_block != image.metadata.fs.is_none() {
            change_access_type(&store, &mut image)?;
        }
        let serial = serial(&image.path)?;
        let disk = if volume.is_block {
            // The data that users write to raw block volumes expects sectors of 512 bytes.
            let is_read_only = volume.is_read_only;
            let settings = LoopSettings { sector_size: 512, is_read_only, is_autoclear: false };
            Disk::at(store.attach(&image, settings)?.0.path())
        } else {
            // The filesystems that the driver creates have sectors of 4096 bytes, with which direct
            // I/O always works. A filesystem from a backup may have smaller sectors.
            let sector_size =
                sector_size(&image.path).map_err(|error| image.path.rewrite_error(&error))?;
            let settings = LoopSettings { sector_size, is_read_only: false, is_autoclear: true };
            store.attach(&image, settings)?.1.into()
        };
        let source = Source::from(disk.serial(serial).local());
        if !image.metadata.thin {
            return Ok(source);
        }
        Ok(store
            .advice_for_full_disk()
            .into_iter()
            .fold(source.options(["discard"]), Source::advice))
    }

    async fn release(&self, id: &str) -> Result<(), Status> {
        match self.pools.locate_for_unstage(id) {
            Ok(Some((store, name))) => store.release(name),
            _ => last_device(id).map_or(Ok(()), Attachment::release),
        }
    }

    async fn fault(&self, id: &str) -> Option<Fault> {
        self.pools.volume_fault(id)
    }

    async fn expand(&self, id: &str, range: CapacityRange) -> Result<u64, Status> {
        self.pools.wait_for_ledgers();
        let FoundImage { store, image, .. } = self.volume(id)?;
        let size = self.kind().grown_size(image.size, range)?;
        // After any other code, the kubelet would not mount the volume again until it has grown.
        grow(&store, image, size).map_err(|error| match store.check_still_valid() {
            Err(gone) => Status::unavailable(gone.message()),
            Ok(()) => Status::failed_precondition(format!(
                "{}; the kubelet retries when the next pod starts",
                error.message()
            )),
        })?;
        Ok(size)
    }
}

impl Driver {
    fn volume(&self, id: &str) -> Result<FoundImage, Status> {
        self.pools.find(ImageKind::Volume, id)?.ok_or_else(|| not_found(id))?.complete()
    }
}

/// Backup tools fill a raw block volume, and then use it as a file system.
fn change_access_type(store: &OpenPool, image: &mut Image) -> Result<(), Status> {
    let refuse = |reason| Err(Status::failed_precondition(format!("{} {reason}", image.id)));
    if image.metadata.fs.is_some() && !image.metadata.was_raw {
        return refuse("was created for another access type");
    }
    if LoopDevice::of(&image.path)?.is_some() {
        return refuse("is still in use with another access type");
    }
    image.metadata.was_raw = image.metadata.fs.is_none();
    image.metadata.fs =
        image.metadata.was_raw.then(|| FsType::of_image(&image.path)).transpose()?;
    tracing::info!(volume = image.id, is_raw = image.metadata.fs.is_none(), "access type changed");
    store.images(ImageKind::Volume).update(image)
}

fn grow(store: &OpenPool, mut image: Image, size: u64) -> Result<(), Status> {
    if size > image.size {
        store.grow(&mut image, size)?;
    } else {
        image.fill_last_sector()?;
    }
    LoopDevice::of(&image.path)?.map_or(Ok(()), |device| device.update_size())
}

/// The number of a device can go to another image before the device is used.
fn serial(image: &PinnedPath) -> Result<String, Status> {
    Ok(backing_file_name(image)?.to_string_lossy().into_owned())
}

fn last_device(id: &str) -> Option<Attachment> {
    AttachedDevices::read().named(id.rsplit('/').next()?).next()
}

fn not_found(id: &str) -> Status {
    Status::not_found(format!("volume {id} not found"))
}
