//! Creates an image: an empty volume, a clone, a restore or a snapshot.
//!
//! If a reflink does not fit in the free space, the image becomes a full copy of its source, which
//! can need less space.
//!
//! Before Linux 5.14, ext4 is always copied fully. Overwriting a shared block fails on a full disk,
//! and ext4 then loses synced files.

use std::fs::File;

use csi_node::{At, kernel_can_discard_journal};
use tonic::Status;

use super::copy::{CopyTarget, FullCopyReason, copy_image, data_bytes};
use super::{FoundImage, OpenPool, check_thin_size};
use crate::filesystem::FsType;
use crate::host_mounts::PinnedPath;
use crate::image_id::DEFAULT_POOL;
use crate::images::metadata::ImageMetadata;
use crate::images::{Image, ImageKind, check_name, extend_file};
use crate::space::Reservation;

/// The description of a volume or snapshot that is to be created.
pub(crate) struct NewImage<'a> {
    pub(crate) kind: ImageKind,
    pub(crate) name: &'a str,
    pub(crate) size: u64,
    pub(crate) metadata: ImageMetadata,
    /// The volume or snapshot to copy, or `None` for an empty volume.
    pub(crate) source: Option<&'a FoundImage>,
}

impl OpenPool {
    /// Reserves disk space for a new volume or snapshot, creates its image, and adds the image to
    /// the node's saved list of the disk's images.
    ///
    /// `precheck` runs after the space is reserved and before the image is written. An error from
    /// `precheck` cancels the creation.
    pub(crate) fn create(
        &self,
        mut new: NewImage,
        precheck: impl FnOnce(&mut Reservation) -> Result<(), Status>,
    ) -> Result<Image, Status> {
        let NewImage { kind, name, .. } = new;
        check_name(name)?;
        // After RESOURCE_EXHAUSTED, the snapshotter would not let the VolumeSnapshot be deleted.
        self.check_filesystem_is_allowed().map_err(Status::failed_precondition)?;
        check_thin_size(new.size, new.metadata.thin && kind == ImageKind::Volume)?;
        // IDs in the default pool contain no disk ID, like the handles of its existing PVs.
        if self.name != DEFAULT_POOL {
            let Some(disk_id) = self.identity.disk_id() else {
                let reason = format!("cannot write to pool {}", self.name);
                return Err(Status::resource_exhausted(reason));
            };
            new.metadata.disk = Some(disk_id.to_owned());
        }
        if self.images(kind).get(name)?.is_some() {
            return Err(Status::aborted(format!("{name} has just appeared in pool {}", self.name)));
        }
        new.metadata.min_size = Some(new.size);
        // This call notes whether the new image is the pool's first thin volume.
        self.update_spare_file();
        let (mut reservation, full_copy_reason) = self.reserve_for(&new)?;
        precheck(&mut reservation)?;
        let result = self.write_image(new, &mut reservation, full_copy_reason);
        drop(reservation);
        self.update_spare_file();
        self.commit()?;
        result
    }

    /// Syncs an existing image if its creation may not have reached the disk. Fails with
    /// UNAVAILABLE if the sync fails, so that Kubernetes repeats the creation.
    pub(crate) fn finish_creation(&self, kind: ImageKind, name: &str) -> Result<(), Status> {
        if !self.index.is_unsynced(kind, name) {
            return Ok(());
        }
        self.check_still_valid()?;
        self.images(kind).try_sync().map_err(|error| Status::unavailable(error.message()))?;
        self.index.mark_synced(kind, name);
        self.commit()
    }

    /// Reserves the disk space for a new image. Returns the reservation, and the reason why the
    /// image has to be a full copy of its source, if there is such a reason.
    fn reserve_for(
        &self,
        new: &NewImage,
    ) -> Result<(Reservation<'_>, Option<FullCopyReason>), Status> {
        let NewImage { size, ref metadata, .. } = *new;
        let Some(source) = new.source else {
            let format_overhead = metadata.fs.map_or(0, |fs_type| fs_type.format_overhead(size));
            let bytes = if metadata.thin { format_overhead } else { size };
            return Ok((self.space.reserve(bytes)?, None));
        };
        let reason = if !self.space.may_share_blocks_with(&source.pool.space) {
            FullCopyReason::Unsupported
        } else if kernel_can_discard_journal() && is_ext4_copy(source, metadata)? {
            FullCopyReason::OldKernel
        } else {
            let source_index = &source.pool.index;
            source_index.refresh(source.kind, &source.image.name);
            let footprint =
                source_index.footprint(source.kind, &source.image.name).unwrap_or_default();
            let bytes = if metadata.thin {
                0
            } else {
                // A thick reflink needs its size for later overwrites, and also allocates the
                // blocks that it does not share.
                let unshared_bytes = size.saturating_sub(data_bytes(&source.image)?);
                size.saturating_add(unshared_bytes)
            };
            match self.space.reserve_reflink(bytes, footprint.family) {
                Ok(reservation) => return Ok((reservation, None)),
                // A full copy is no alternative, because a raw block volume cannot be frozen.
                Err(error) if source.is_raw_and_attached()? => return Err(error),
                Err(error) => FullCopyReason::NoSpace(error),
            }
        };
        let bytes = if metadata.thin { data_bytes(&source.image)? } else { size };
        Ok((self.space.reserve(bytes)?, Some(reason)))
    }

    /// Adds a new image to the node's saved list of the disk's images, and then writes the image
    /// file and its metadata file.
    fn write_image(
        &self,
        new: NewImage,
        reservation: &mut Reservation,
        full_copy_reason: Option<FullCopyReason>,
    ) -> Result<Image, Status> {
        let NewImage { kind, name, size, metadata, source } = new;
        // The record lists the image before the image exists. If the node reboots now and the disk
        // is mounted late, the retry must not get a final error.
        let _announcement = self.index.announce(kind, name, metadata.disk.is_none());
        self.commit()?;
        let fill = |file: &File, path: &PinnedPath, metadata: &mut ImageMetadata| {
            let thick_size = (!metadata.thin).then_some(size);
            if let Some(source) = source {
                let target = CopyTarget { file, thick_size, full_copy_reason, reservation };
                let is_reflink = copy_image(source, target)?;
                if is_reflink {
                    metadata.mark_as_reflink_of(&source.image);
                }
            }
            extend_file(file, size, metadata.thin).at(path.display_path())?;
            if source.is_none() {
                reservation.mark_allocated(thick_size.unwrap_or(0));
                if let Some(fs_type) = metadata.fs {
                    fs_type.format(path, size, metadata.thin)?;
                }
            }
            Ok(())
        };
        let result = self.images(kind).create(name, metadata, fill);
        self.index.refresh(kind, name);
        if result.is_ok() {
            self.index.mark_synced(kind, name);
        }
        result
    }
}

/// Returns whether `source` or its new copy is an ext4 volume, or can be mounted as one later.
fn is_ext4_copy(source: &FoundImage, copy: &ImageMetadata) -> Result<bool, Status> {
    // A raw block volume in use can be copied only with a reflink.
    if copy.fs.is_none() && source.is_raw_and_attached()? {
        return Ok(false);
    }
    // The metadata does not say what a user has written to a raw block volume.
    let content = FsType::detect(&source.image.path).ok();
    Ok([source.image.metadata.fs, copy.fs, content].contains(&Some(FsType::Ext4)))
}
