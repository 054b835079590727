//! Attaches and detaches the volumes of a pool, and records which volumes pods can write to.
//!
//! A *disk record* is the description of a disk that the node saves next to the driver's socket,
//! including the list of the disk's images. The *index* is the pool's in-memory list of images.
//!
//! The index has one [`AttachState`] for each volume:
//!
//! | from | to | cause |
//! |---|---|---|
//! | `Idle` | `Attaching` | NodeStageVolume begins |
//! | `Attaching` | `Attached` or `Idle` | attaching the loop device succeeds or fails |
//! | `Attached` | `Idle` | the driver or the kernel detaches the loop device |
//! | `Attached` | `Unconfirmed` | somebody moves or replaces the image file |
//!
//! A volume stays `Unconfirmed` until the operator runs `confirm-disk`, until the volume is
//! deleted, or until the same file is back in place while its loop device is still attached.
//!
//! # Safety rules
//!
//! - The node's disk record shows a volume as attached before a pod can write to it. A copy of the
//!   disk that lacks these writes is then not accepted as current.
//! - An `Unconfirmed` volume is not attached again or copied, because its pod may have written to
//!   another file than the one that is in the pool now.

use std::fs::File;
use std::thread;

use csi_node::At;
use tonic::Status;

use super::OpenPool;
use super::copy::data_bytes;
use super::index::{AttachState, LastWriter};
use crate::SCALING_WARNING;
use crate::disk_check::observation::DiskObservation;
use crate::host_mounts::PinnedPath;
use crate::images::{Image, ImageKind, ImageState};
use crate::loop_device::{AttachedDevices, Attachment, LoopDevice, LoopSettings, discard};
use crate::os_util::is_present;

/// How many free loop devices the driver tries when it looks for a device that supports the
/// discards of a thin volume.
const THIN_ATTACH_ATTEMPTS: usize = 8;

/// The properties of a volume that a restarted driver needs to take over the volume's loop device
/// from the previous driver process.
struct VolumeSummary {
    name: String,
    is_thick: bool,
}

impl OpenPool {
    /// Attaches a volume to a loop device, and returns the device and an open handle to
    /// `/dev/loopN`.
    ///
    /// The kernel does not detach the device automatically while that handle is open.
    pub(crate) fn attach(
        &self,
        image: &Image,
        settings: LoopSettings,
    ) -> Result<(LoopDevice, File), Status> {
        if let Err(error) = image.reallocate_holes(self.space.available_for_holes()?) {
            tracing::warn!(volume = image.id, error = error.message(), "preallocation failed");
        }
        self.images(ImageKind::Volume).record_size(&image.name);
        self.index.refresh(ImageKind::Volume, &image.name);
        // The disk record must show the volume as attached before the first write.
        if self.index.attach_state(&image.name) == AttachState::Idle {
            self.index.set_attach_state(&image.name, AttachState::Attaching);
        }
        let attach_result = self.commit().and_then(|()| self.attach_image(image, settings));
        let update_result = self.update_attach_state(&image.name);
        let attached = attach_result?;
        update_result?;
        Ok(attached)
    }

    /// Returns the loop device of a volume, even if its image file was moved or replaced.
    pub(crate) fn loop_device(&self, volume: &str) -> Result<Option<LoopDevice>, Status> {
        if let Some(device) = LoopDevice::for_image(&self.volume_path(volume))? {
            return Ok(Some(device));
        }
        Ok(self.replaced_file_attachment(volume).map(|attachment| attachment.device))
    }

    /// Detaches a volume from its loop device after the volume's last use.
    pub(crate) fn release(&self, volume: &str) -> Result<(), Status> {
        self.thick_volumes.remove(volume);
        if let Some(attachment) = self.replaced_file_attachment(volume) {
            attachment.release()?;
        }
        let device = LoopDevice::release(&self.volume_path(volume))?;
        if let Some(device) = device {
            discard::restore(device);
        }
        // An error is only logged, because pods must be able to terminate in any case. The pool's
        // thread or the next start of the driver records the release later.
        if let Err(error) = self.update_attach_state(volume).and_then(|()| self.commit()) {
            tracing::debug!(volume, error = error.message(), "cannot record the release");
        }
        // The kubelet also unstages a volume whose mount was refused during a restore.
        if self.index.last_writer(ImageKind::Volume, volume) == LastWriter::DriverOrPod
            && let Ok(Some(image)) = self.images(ImageKind::Volume).get(volume)
        {
            self.index.set_released_data_bytes(volume, data_bytes(&image).unwrap_or(0));
        }
        Ok(())
    }

    /// Fails with UNAVAILABLE if the image file of a volume was moved or replaced while a pod could
    /// write to it.
    pub(crate) fn check_not_replaced(&self, volume: &str) -> Result<(), Status> {
        let is_still_attached = self.replaced_file_attachment(volume).is_some();
        if self.index.attach_state(volume) != AttachState::Unconfirmed {
            return Ok(());
        }
        let mut advice = format!("run `csi-driver-loop confirm-disk {}` to use it", self.name);
        if is_still_attached {
            advice = format!(
                "save the data from its pod, stop the pod, and {advice}; {SCALING_WARNING}"
            );
        }
        Err(Status::unavailable(format!(
            "the image of {volume} was moved or replaced while in use, so the driver cannot tell \
             whether it is up to date; {advice}"
        )))
    }

    /// Returns the loop device that is still attached to a volume's old image file, if that file
    /// was moved or replaced while in use.
    pub(crate) fn replaced_file_attachment(&self, volume: &str) -> Option<Attachment> {
        self.index.refresh(ImageKind::Volume, volume);
        let attachment = self.index.replaced_file_attachment(volume)?;
        if !attachment.is_current() {
            return None;
        }
        // Somebody may have renamed the same file back.
        if let Ok(Some(current)) = Attachment::for_image(&self.volume_path(volume))
            && current == attachment
        {
            self.index.set_attach_state(volume, AttachState::Attached(attachment));
            return None;
        }
        Some(attachment)
    }

    /// Unfreezes the filesystems that the driver has frozen for a snapshot or clone that is still
    /// in progress. The driver calls this when it shuts down.
    pub(crate) fn end_freezes(&self) {
        self.freezer.thaw_all_for_shutdown(self.images(ImageKind::Volume));
    }

    /// Takes over the loop devices that a previous driver process has attached for this pool, and
    /// unfreezes the filesystems that a crashed driver has left frozen.
    pub(super) fn recover_devices(&self, observed: &DiskObservation) -> Result<(), Status> {
        let devices = AttachedDevices::read();
        for volume in self.volume_summaries() {
            let image = self.volume_path(&volume.name);
            let Ok(Some(attachment)) = devices.find_by_image(&image) else { continue };
            let device = attachment.device;
            self.index.set_attach_state(&volume.name, AttachState::Attached(attachment));
            self.images(ImageKind::Volume).record_size(&volume.name);
            if volume.is_thick {
                self.thick_volumes.add(&volume.name, &image, device);
            }
        }
        self.mark_replaced_volumes(observed, &devices);
        for image in self.freezer.images_with_notes(self.images(ImageKind::Volume)) {
            self.thaw_in_background(image)?;
        }
        Ok(())
    }

    /// Returns the name of each volume in the pool, and whether the volume is thick. A volume with
    /// a damaged metadata file counts as thin.
    fn volume_summaries(&self) -> Vec<VolumeSummary> {
        let summaries = self.index.map_images(|kind, entry, _| {
            let metadata = entry.metadata.as_ref();
            (kind == ImageKind::Volume).then(|| VolumeSummary {
                name: entry.name.clone(),
                is_thick: metadata.is_some_and(|metadata| !metadata.thin),
            })
        });
        summaries.into_iter().flatten().collect()
    }

    /// Starts a thread that thaws a volume which a crashed driver may have left frozen.
    ///
    /// The kernel may still be busy with the freeze, and that must not delay the other volumes.
    fn thaw_in_background(&self, image: PinnedPath) -> Result<(), Status> {
        let freezer = self.freezer.clone();
        let thaw = move || match freezer.thaw_after_crash(&image) {
            Ok(()) => tracing::info!(%image, "cleaned up after an interrupted freeze"),
            Err(error) => {
                tracing::warn!(%image, error = error.message(), "cannot thaw the filesystem");
            }
        };
        thread::Builder::new().name("thaw".into()).spawn(thaw).map(drop).at("thread")
    }

    /// Finds the volumes that were in use when the driver last ran, and whose image file has since
    /// been removed or replaced. Their files may lack the last writes of a pod, so they get the
    /// state `Unconfirmed`, which blocks their use.
    fn mark_replaced_volumes(&self, observed: &DiskObservation, devices: &AttachedDevices) {
        let Some(record) = observed.disk_record() else { return };
        for (key, state) in record.all_images() {
            let Some((kind, name)) = ImageKind::parse_record_key(key) else { continue };
            if !state.may_lack_writes() || self.index.attach_state(name) != AttachState::Idle {
                continue;
            }
            let old_attachment = devices
                .find_by_volume_name(name)
                .find(|attachment| !attachment.is_unrelated_read_only());
            let was_replaced = *state == ImageState::Unconfirmed
                || !is_present(&self.images(kind).image_path(name));
            // A device that returns errors dates from before the same disk was reconnected, so it
            // does not show that the file was replaced.
            if old_attachment.is_some_and(Attachment::is_readable)
                || (was_replaced && !observed.is_confirmed)
            {
                self.index.set_attach_state(name, AttachState::Unconfirmed);
            }
            self.index.set_replaced_file_attachment(name, old_attachment);
        }
    }

    /// Asks the kernel whether a volume is attached to a loop device now, and stores the result in
    /// the pool's in-memory list of images.
    fn update_attach_state(&self, volume: &str) -> Result<(), Status> {
        let attachment = Attachment::for_image(&self.volume_path(volume))?;
        self.index.refresh(ImageKind::Volume, volume);
        if self.index.attach_state(volume) != AttachState::Unconfirmed {
            let state = attachment.map_or(AttachState::Idle, AttachState::Attached);
            self.index.set_attach_state(volume, state);
        }
        Ok(())
    }

    /// Attaches an image to a loop device that accepts discards for a thin volume, and rejects
    /// discards for a thick volume.
    fn attach_image(
        &self,
        image: &Image,
        settings: LoopSettings,
    ) -> Result<(LoopDevice, File), Status> {
        if !image.metadata.thin {
            let (device, device_file) = LoopDevice::attach(&image.path, settings)?;
            self.thick_volumes.add(&image.name, &image.path, device);
            return Ok((device, device_file));
        }
        // A thick volume may have had the device a moment ago, and have left discards turned off.
        for _ in 0..THIN_ATTACH_ATTEMPTS {
            let was_attached = LoopDevice::for_image(&image.path)?.is_some();
            let (device, device_file) = LoopDevice::attach(&image.path, settings)?;
            if was_attached || !discard::is_turned_off(device) {
                return Ok((device, device_file));
            }
            drop(device_file);
            LoopDevice::release(&image.path)?;
            discard::restore(device);
        }
        tracing::warn!(
            volume = image.id,
            "no loop device supports discards; the thin volume cannot release space"
        );
        LoopDevice::attach(&image.path, settings)
    }

    /// Returns the path of a volume's image file. The file may not exist.
    pub(crate) fn volume_path(&self, volume: &str) -> PinnedPath {
        self.images(ImageKind::Volume).image_path(volume)
    }
}
