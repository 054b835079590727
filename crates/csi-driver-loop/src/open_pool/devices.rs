//! Attaches and detaches the volumes of a pool, and records which volumes pods can write to.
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
use super::index::AttachState;
use crate::disk_check::observation::DiskObservation;
use crate::host_mounts::PinnedPath;
use crate::images::{Image, ImageEntry, ImageKind, ImageState};
use crate::loop_device::{AttachedDevices, Attachment, LoopDevice, LoopSettings, discard};
use crate::os_util::is_present;

/// How many free loop devices are tried for a thin volume.
const ATTEMPTS: usize = 8;

impl OpenPool {
    /// Attaches a volume to a loop device, and returns the device and an open file for the device.
    ///
    /// The kernel does not detach an autoclear device while that file is open.
    pub(crate) fn attach(
        &self,
        image: &Image,
        settings: LoopSettings,
    ) -> Result<(LoopDevice, File), Status> {
        if let Err(error) = image.reallocate_holes(self.space.spare()?) {
            tracing::warn!(volume = image.id, error = error.message(), "preallocation failed");
        }
        self.images(ImageKind::Volume).record_size(&image.name);
        self.index.refresh(ImageKind::Volume, &image.name);
        // The record has to say so before the first write.
        if self.index.used(&image.name) == AttachState::Idle {
            self.index.set_used(&image.name, AttachState::Attaching);
        }
        let attached = self.commit().and_then(|()| self.attach_image(image, settings));
        match &attached {
            Ok(_) => self.track(&image.name)?,
            Err(_) => _ = self.track(&image.name),
        }
        attached
    }

    /// The loop device of a volume, also if its image file was moved or replaced.
    pub(crate) fn device(&self, volume: &str) -> Result<Option<LoopDevice>, Status> {
        let own = LoopDevice::of(&self.images(ImageKind::Volume).path(volume))?;
        Ok(own.or_else(|| Some(self.previous_device(volume)?.device)))
    }

    /// Detaches a volume from its loop device after the volume's last use.
    pub(crate) fn release(&self, volume: &str) -> Result<(), Status> {
        self.thick.forget(volume);
        self.previous_device(volume).map_or(Ok(()), Attachment::release)?;
        let device = LoopDevice::release(&self.images(ImageKind::Volume).path(volume))?;
        device.into_iter().for_each(discard::restore);
        // Pods have to terminate in any case. The pool's thread or the next start repeats this.
        if let Err(error) = self.track(volume).and_then(|()| self.commit()) {
            tracing::debug!(volume, error = error.message(), "cannot record the release");
        }
        Ok(())
    }

    /// Fails with UNAVAILABLE if the image file of a volume was moved or replaced while a pod could
    /// write to it.
    pub(crate) fn check_not_replaced(&self, volume: &str) -> Result<(), Status> {
        let previous = self.previous_device(volume);
        if self.index.used(volume) != AttachState::Unconfirmed {
            return Ok(());
        }
        let first =
            if previous.is_some() { "save the data from its pod, stop the pod, and " } else { "" };
        Err(Status::unavailable(format!(
            "the image of {volume} was moved or replaced while in use, so the driver cannot tell \
             whether it is up to date; {first}run `csi-driver-loop confirm-disk {}` to use it",
            self.pool
        )))
    }

    /// The loop device that still shows an earlier image file of a volume.
    pub(crate) fn previous_device(&self, volume: &str) -> Option<Attachment> {
        self.index.refresh(ImageKind::Volume, volume);
        let previous = self.index.previous(volume).filter(|previous| previous.is_current())?;
        // The same file may have been renamed back.
        if Attachment::of(&self.images(ImageKind::Volume).path(volume)).ok() == Some(Some(previous))
        {
            self.index.set_used(volume, AttachState::Attached(previous));
            return None;
        }
        Some(previous)
    }

    /// Thaws the volumes that are frozen for a running copy, because the driver is stopping.
    pub(crate) fn end_freezes(&self) {
        self.freezes.stop(self.images(ImageKind::Volume));
    }

    /// Whether the crash of an earlier version may have left a volume frozen, without a marker file.
    pub(super) fn was_copying(&self) -> Result<bool, Status> {
        let is_first = self.freezes.create_dir();
        let [volumes, snapshots] =
            ImageKind::ALL.map(|kind| self.images(kind).was_copying(is_first));
        Ok(volumes? || snapshots?)
    }

    /// Adopts the loop devices that are still attached when the pool is opened, and thaws the
    /// volumes that a crashed driver has left frozen.
    pub(super) fn recover_devices(
        &self,
        observed: &DiskObservation,
        was_copying: bool,
    ) -> Result<(), Status> {
        let devices = AttachedDevices::read();
        let describe = |kind, ImageEntry { name, metadata, .. }: &ImageEntry, _| {
            let metadata = metadata.as_ref().map(|metadata| (metadata.thin, metadata.fs.is_some()));
            (kind == ImageKind::Volume).then(|| (name.clone(), metadata))
        };
        for (name, metadata) in self.index.map(describe).into_iter().flatten() {
            let image = self.images(ImageKind::Volume).path(&name);
            let Ok(Some(attachment @ Attachment { device, .. })) = devices.of(&image) else {
                continue;
            };
            self.index.set_used(&name, AttachState::Attached(attachment));
            self.images(ImageKind::Volume).record_size(&name);
            let (is_thin, has_fs) = metadata.unwrap_or((true, false));
            if !is_thin {
                self.thick.keep(&name, &image, device);
            }
            // An earlier version has attached it and not yet mounted it. Raw block volumes stay until
            // they are unstaged.
            if has_fs
                && !device.is_autoclear()
                && let Err(error) = device.detach()
            {
                // The other volumes of the node are worth more than this one.
                tracing::warn!(volume = name, error = error.message(), "cannot detach volume");
            }
            if was_copying && let Err(error) = self.freezes.thaw_without_note(&image, device) {
                tracing::warn!(%image, error = error.message(), "cannot thaw the filesystem");
            }
        }
        self.find_replaced_images(observed, &devices);
        self.freezes
            .images(self.images(ImageKind::Volume))
            .into_iter()
            .try_for_each(|volume| self.thaw(volume))
    }

    /// A freeze that is still under way must not delay the other volumes.
    fn thaw(&self, image: PinnedPath) -> Result<(), Status> {
        let freezes = self.freezes.clone();
        let recover = move || match freezes.recover(&image) {
            Ok(()) => tracing::info!(%image, "cleaned up after an interrupted freeze"),
            Err(error) => {
                tracing::warn!(%image, error = error.message(), "cannot thaw the filesystem");
            }
        };
        thread::Builder::new().name("thaw".into()).spawn(recover).map(drop).at("thread")
    }

    /// Marks the volumes that were in use, and whose image file is gone or is another file now.
    fn find_replaced_images(&self, observed: &DiskObservation, devices: &AttachedDevices) {
        for (key, state) in observed.own_record().iter().flat_map(|record| record.all_images()) {
            let Some((kind, name)) =
                ImageKind::parse_record_key(key).filter(|_| state.may_lack_writes())
            else {
                continue;
            };
            if self.index.used(name) != AttachState::Idle {
                continue;
            }
            let previous = devices.named(name).find(|other| !other.is_unrelated_read_only());
            let was_replaced =
                *state == ImageState::Unconfirmed || !is_present(&self.images(kind).path(name));
            // A device that returns errors is from before the same disk was reconnected.
            if previous.is_some_and(Attachment::is_readable)
                || (was_replaced && !observed.is_confirmed)
            {
                self.index.set_used(name, AttachState::Unconfirmed);
            }
            self.index.set_previous(name, previous);
        }
    }

    /// Lets the index know whether a volume is attached now.
    fn track(&self, volume: &str) -> Result<(), Status> {
        let attachment = Attachment::of(&self.images(ImageKind::Volume).path(volume))?;
        self.index.refresh(ImageKind::Volume, volume);
        if self.index.used(volume) != AttachState::Unconfirmed {
            self.index
                .set_used(volume, attachment.map_or(AttachState::Idle, AttachState::Attached));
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
        let attach = || LoopDevice::attach(&image.path, settings);
        if !image.metadata.thin {
            return attach()
                .inspect(|(device, _)| self.thick.keep(&image.name, &image.path, *device));
        }
        // A thick volume may have had the device a moment ago.
        for _ in 0..ATTEMPTS {
            let is_new = LoopDevice::of(&image.path)?.is_none();
            let (device, file) = attach()?;
            if !is_new || !discard::is_turned_off(device) {
                return Ok((device, file));
            }
            drop(file);
            LoopDevice::release(&image.path)?;
            discard::restore(device);
        }
        tracing::warn!(
            volume = image.id,
            "no loop device supports discards; the thin volume cannot release space"
        );
        attach()
    }
}
