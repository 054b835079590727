//! What the Node service has to know about images: each one is a disk through a loop device.

use std::fs::File;
use std::path::Path;

use csi_identity::Fault;
use csi_identity::proto::csi::v1::CapacityRange;
use csi_node::{At, Disk, Source, Storage, Volume, sector_size};
use tonic::Status;

use crate::file_system::FileSystem;
use crate::images::Image;
use crate::loop_device::Device;
use crate::pools::Found;
use crate::store::{Sort, Store};
use crate::{Driver, discard};

/// How many free loop devices are tried for a thin volume.
const ATTEMPTS: usize = 8;

#[tonic::async_trait]
impl Storage for Driver {
    async fn find(&self, id: &str) -> Result<Option<Source>, Status> {
        let image = match self.pools.locate_for_unstage(id) {
            Ok(Some((store, name))) => store.volumes.path(name),
            Ok(None) => return Err(not_found(id)),
            // Pods have to end without the disk too.
            Err(_) => return Ok(last_device(id).map(|device| Disk::at(device.path()).into())),
        };
        if !image.try_exists().at(&image)? {
            return Err(not_found(id));
        }
        let Some(device) = Device::of(&image)? else { return Ok(None) };
        Ok(Some(Disk::at(device.path()).serial(serial(&image)?).into()))
    }

    async fn attach(&self, volume: &Volume) -> Result<Source, Status> {
        let Found { store, mut image } = self.volume(&volume.id)?;
        if !volume.is_read_only && store.disk.is_read_only()? {
            return Err(Status::unavailable(format!("pool {} is read-only", store.pool)));
        }
        if volume.is_block != image.facts.fs.is_none() {
            store.change_access_type(&mut image)?;
        }
        if let Err(error) = image.take_space(store.disk.available()?) {
            tracing::warn!(volume = image.id, error = error.message(), "cannot take all space");
        }
        let serial = serial(&image.path)?;
        let disk = if volume.is_block {
            // What users write to raw volumes expects sectors of this size.
            Disk::at(store.attach_image(&image, 512, volume.is_read_only)?.path())
        } else {
            // Ours have 4096 bytes, with which direct I/O always works. Others come from backups.
            until_unmounted(store.attach_image(&image, sector_size(&image.path)?, false)?)?
        };
        Ok(Source::from(disk.serial(serial).local()).options(image.facts.thin.then_some("discard")))
    }

    async fn release(&self, id: &str) -> Result<(), Status> {
        let device = match self.pools.locate_for_unstage(id) {
            Ok(Some((store, name))) => {
                store.thick.forget(&store.volumes.path(name));
                Device::release(&store.volumes.path(name))?
            }
            Ok(None) => None,
            Err(_) => {
                let device = last_device(id);
                device.filter(|it| !it.is_temporary()).map(Device::detach).transpose()?;
                device
            }
        };
        device.into_iter().for_each(discard::restore);
        Ok(())
    }

    async fn fault(&self, id: &str) -> Option<Fault> {
        self.pools.fault_of(id)
    }

    async fn expand(&self, id: &str, range: CapacityRange) -> Result<u64, Status> {
        let Found { store, image } = self.volume(id)?;
        let size = self.kind().grown_size(image.size, range)?;
        // After any other code, the kubelet would not mount the volume again until it has grown.
        store.grow(image, size).map_err(|error| {
            let reason = format!("{}; the kubelet tries again for the next pod", error.message());
            Status::failed_precondition(reason)
        })?;
        Ok(size)
    }
}

impl Driver {
    fn volume(&self, id: &str) -> Result<Found, Status> {
        self.pools.find(Sort::Volume, id)?.ok_or_else(|| not_found(id))
    }
}

impl Store {
    /// Backup tools fill a raw block volume, and then use it as a file system.
    fn change_access_type(&self, image: &mut Image) -> Result<(), Status> {
        let refuse = |reason| Err(Status::failed_precondition(format!("{} {reason}", image.id)));
        if image.facts.fs.is_some() && !image.facts.was_raw {
            return refuse("was created for another access type");
        }
        if Device::of(&image.path)?.is_some() {
            return refuse("is still in use with another access type");
        }
        image.facts.was_raw = image.facts.fs.is_none();
        image.facts.fs =
            image.facts.was_raw.then(|| FileSystem::of_image(&image.path)).transpose()?;
        tracing::info!(volume = image.id, is_raw = image.facts.fs.is_none(), "access type changed");
        self.volumes.update(image)
    }

    /// Only the device of a thin volume takes discards.
    fn attach_image(
        &self,
        image: &Image,
        sector: u32,
        is_read_only: bool,
    ) -> Result<Device, Status> {
        let attach = || Device::attach(&image.path, sector, is_read_only);
        if !image.facts.thin {
            return attach().inspect(|device| self.thick.keep(&image.path, *device));
        }
        // A thick volume may have had the device a moment ago.
        for _ in 0..ATTEMPTS {
            let is_new = Device::of(&image.path)?.is_none();
            let device = attach()?;
            if !is_new || !discard::is_turned_off(device) {
                return Ok(device);
            }
            Device::release(&image.path)?;
            discard::restore(device);
        }
        tracing::warn!(volume = image.id, "no loop device takes discards; it gives no space back");
        attach()
    }

    fn grow(&self, mut image: Image, size: u64) -> Result<(), Status> {
        if size > image.size {
            self.check_space(size - image.size, image.facts.thin)?;
            image.grow(size)?;
        } else {
            image.fill_last_sector()?;
        }
        Device::of(&image.path)?.map_or(Ok(()), |device| device.update_size())
    }
}

/// The kernel detaches such a device itself, also when the node is a container that is deleted.
fn until_unmounted(device: Device) -> Result<Disk, Status> {
    let file = File::open(device.path()).at(device.path());
    let disk = file.and_then(|file| device.detach().map(|()| file.into()));
    // After any other code, the kubelet would not unstage the volume, and the device would stay.
    disk.map_err(|error| Status::unavailable(error.message()))
}

/// The number of a device can go to another image between `losetup` and its use.
fn serial(image: &Path) -> Result<String, Status> {
    let file = image.canonicalize().at(image)?;
    Ok(file.file_name().unwrap_or_default().to_string_lossy().into_owned())
}

fn last_device(id: &str) -> Option<Device> {
    Device::last_with(&format!("{}.img", id.rsplit('/').next()?))
}

fn not_found(id: &str) -> Status {
    Status::not_found(format!("volume {id} not found"))
}
