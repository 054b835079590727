//! Attaches and releases the volumes of a pool, and records which volumes pods can write to.

use std::fs::File;
use std::thread;

use csi_node::At;
use tonic::Status;

use super::Store;
use super::index::Use;
use crate::disk::evidence::{Evidence, Previous};
use crate::host::Pinned;
use crate::images::{Entry, Image, ImageKind, Stamp};
use crate::loop_device::{Attachment, Device, Devices, Settings, discard};

/// How many free loop devices are tried for a thin volume.
const ATTEMPTS: usize = 8;

impl Store {
    /// The file keeps a temporary device from being detached.
    pub(crate) fn attach(
        &self,
        image: &Image,
        settings: Settings,
    ) -> Result<(Device, File), Status> {
        if let Err(error) = image.take_space(self.space.spare()?) {
            tracing::warn!(volume = image.id, error = error.message(), "preallocation failed");
        }
        self.index.refresh(ImageKind::Volume, &image.name);
        // The note has to say so before the first write.
        self.index.set_used(&image.name, Use::Attaching);
        let attached = self.commit().and_then(|()| self.attach_image(image, settings));
        match &attached {
            Ok(_) => self.track(&image.name)?,
            Err(_) => _ = self.track(&image.name),
        }
        attached
    }

    /// The loop device of a volume, also on the disk that the pool had before.
    pub(crate) fn device(&self, volume: &str) -> Result<Option<Device>, Status> {
        let own = Device::of(&self.images(ImageKind::Volume).path(volume))?;
        Ok(own.or_else(|| Some(self.previous_device(volume)?.device)))
    }

    /// Detaches a volume after its last use.
    pub(crate) fn release(&self, volume: &str) -> Result<(), Status> {
        self.thick.forget(volume);
        if let Some(previous) = self.previous_device(volume) {
            if self.index.used(volume) == Use::Elsewhere && previous.is_unwritten() {
                self.index.set_used(volume, Use::Idle);
            }
            previous.release()?;
        }
        let device = Device::release(&self.images(ImageKind::Volume).path(volume))?;
        device.into_iter().for_each(discard::restore);
        // Pods have to terminate in any case. The pool's thread or the next start repeats this.
        if let Err(error) = self.track(volume).and_then(|()| self.commit()) {
            tracing::debug!(volume, error = error.message(), "cannot record the release");
        }
        Ok(())
    }

    /// Fails for a volume whose newest data may be on the disk that this pool's copy has replaced.
    pub(crate) fn check_current(&self, volume: &str) -> Result<(), Status> {
        if self.index.used(volume) != Use::Elsewhere {
            return Ok(());
        }
        let pool = &self.pool;
        Err(Status::unavailable(match self.previous_device(volume) {
            Some(_) => format!("{volume} is still in use on the previous disk of pool {pool}"),
            None => format!(
                "{volume} was used on the previous disk of pool {pool} after that disk was copied; \
                copy the image again if you need those writes, and run \
                `csi-driver-loop confirm-disk {pool}`"
            ),
        }))
    }

    /// Ends the freezes of copies that still run.
    pub(crate) fn end_freezes(&self) {
        self.freezes.stop(self.images(ImageKind::Volume));
    }

    /// Whether the crash of an earlier version may have left a volume frozen, without a note.
    pub(super) fn was_copying(&self) -> Result<bool, Status> {
        let is_first = self.freezes.create_dir();
        let [volumes, snapshots] =
            ImageKind::ALL.map(|kind| self.images(kind).was_copying(is_first));
        Ok(volumes? || snapshots?)
    }

    /// Ends what was interrupted on the loop devices, and takes over those that stay attached.
    pub(super) fn recover_devices(
        &self,
        evidence: &Evidence,
        was_copying: bool,
    ) -> Result<(), Status> {
        let devices = Devices::read();
        let describe = |kind, Entry { name, facts, .. }: &Entry, _| {
            let facts = facts.as_ref().map(|facts| (facts.thin, facts.fs.is_some()));
            (kind == ImageKind::Volume).then(|| (name.clone(), facts))
        };
        let noted = evidence.own_note().and_then(|(_, note)| note.images.as_ref());
        for (name, facts) in self.index.map(describe).into_iter().flatten() {
            let stamp = noted.and_then(|stamps| stamps.get(&ImageKind::Volume.key(&name)));
            if evidence.previous.get(&name).is_some_and(|it| *it != Previous::Dead)
                || (stamp == Some(&Stamp::Elsewhere) && !evidence.is_confirmed)
            {
                self.index.set_used(&name, Use::Elsewhere);
                continue;
            }
            let image = self.images(ImageKind::Volume).path(&name);
            let Ok(Some(attachment @ Attachment { device, .. })) = devices.of(&image) else {
                continue;
            };
            self.index.set_used(&name, Use::Attached(attachment));
            let (is_thin, has_fs) = facts.unwrap_or((true, false));
            if !is_thin {
                self.thick.keep(&name, &image, device);
            }
            // An earlier version has attached it and not yet mounted it. Raw block volumes stay until
            // they are unstaged.
            if has_fs
                && !device.is_temporary()
                && let Err(error) = device.detach()
            {
                // The other volumes of the node are worth more than this one.
                tracing::warn!(volume = name, error = error.message(), "cannot detach volume");
            }
            if was_copying && let Err(error) = self.freezes.thaw_without_note(&image) {
                tracing::warn!(%image, error = error.message(), "cannot thaw the filesystem");
            }
        }
        self.freezes
            .images(self.images(ImageKind::Volume))
            .into_iter()
            .try_for_each(|it| self.thaw(it))
    }

    /// A freeze that is still under way must not delay the other volumes.
    fn thaw(&self, image: Pinned) -> Result<(), Status> {
        let freezes = self.freezes.clone();
        let recover = move || match freezes.recover(&image) {
            Ok(()) => tracing::info!(%image, "cleaned up after an interrupted freeze"),
            Err(error) => {
                tracing::warn!(%image, error = error.message(), "cannot thaw the filesystem");
            }
        };
        thread::Builder::new().name("thaw".into()).spawn(recover).map(drop).at("thread")
    }

    fn previous_device(&self, volume: &str) -> Option<Attachment> {
        self.previous.lock().get(volume).copied().filter(|previous| previous.is_current())
    }

    /// Lets the index know whether a volume is attached now.
    fn track(&self, volume: &str) -> Result<(), Status> {
        match Attachment::of(&self.images(ImageKind::Volume).path(volume))? {
            Some(attachment) => self.index.set_used(volume, Use::Attached(attachment)),
            None => {
                self.index.refresh(ImageKind::Volume, volume);
                self.space.mark_change();
                if self.index.used(volume) != Use::Elsewhere {
                    self.index.set_used(volume, Use::Idle);
                }
            }
        }
        Ok(())
    }

    /// Only the device of a thin volume takes discards.
    fn attach_image(&self, image: &Image, settings: Settings) -> Result<(Device, File), Status> {
        let attach = || Device::attach(&image.path, settings);
        if !image.facts.thin {
            return attach()
                .inspect(|(device, _)| self.thick.keep(&image.name, &image.path, *device));
        }
        // A thick volume may have had the device a moment ago.
        for _ in 0..ATTEMPTS {
            let is_new = Device::of(&image.path)?.is_none();
            let (device, file) = attach()?;
            if !is_new || !discard::is_turned_off(device) {
                return Ok((device, file));
            }
            drop(file);
            Device::release(&image.path)?;
            discard::restore(device);
        }
        tracing::warn!(
            volume = image.id,
            "no loop device supports discards; the thin volume cannot release space"
        );
        attach()
    }
}
