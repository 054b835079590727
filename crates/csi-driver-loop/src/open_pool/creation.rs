//! Creates an image: an empty volume, a clone, a restore or a snapshot.
//!
//! If a reflink does not fit in the free space, the image becomes a full copy of its source, which
//! can need less space.

use std::fs::File;

use csi_node::At;
use tonic::Status;

use super::copy::{CopyTarget, copy, data_bytes};
use super::{FoundImage, OpenPool, check_size};
use crate::host_mounts::PinnedPath;
use crate::image_id::DEFAULT_POOL;
use crate::images::metadata::ImageMetadata;
use crate::images::{Image, ImageKind, check_name, extend};
use crate::space::Reservation;

/// The description of a volume or snapshot that is to be created.
pub(crate) struct NewImage<'a> {
    pub(crate) kind: ImageKind,
    pub(crate) name: &'a str,
    pub(crate) size: u64,
    pub(crate) metadata: ImageMetadata,
    pub(crate) from: Option<&'a FoundImage>,
}

impl OpenPool {
    /// Reserves disk space for a new volume or snapshot, creates the image, and commits the change.
    ///
    /// `precheck` runs after the space is reserved and before the image is written. An error from
    /// `precheck` cancels the creation.
    pub(crate) fn create(
        &self,
        mut new: NewImage,
        check: impl FnOnce(&mut Reservation) -> Result<(), Status>,
    ) -> Result<Image, Status> {
        let NewImage { kind, name, .. } = new;
        check_name(name)?;
        check_size(new.size, new.metadata.thin && kind == ImageKind::Volume)?;
        // IDs in the default pool stay as earlier versions expect them.
        if self.pool != DEFAULT_POOL {
            let failed =
                || Status::resource_exhausted(format!("cannot write to pool {}", self.pool));
            new.metadata.disk = Some(self.identity.disk_id().ok_or_else(failed)?.to_owned());
        }
        if self.images(kind).get(name)?.is_some() {
            return Err(Status::aborted(format!("{name} has just appeared in pool {}", self.pool)));
        }
        new.metadata.min_size = Some(new.size);
        let (mut reservation, may_share) = self.reserve_for(&new)?;
        check(&mut reservation)?;
        let created = self.write_image(new, &mut reservation, may_share);
        drop(reservation);
        self.update_spare_file();
        self.commit().and(created)
    }

    /// Reserves the disk space for a new image. Returns the reservation, and whether the
    /// reservation allows a reflink of the source instead of a full copy.
    fn reserve_for(&self, new: &NewImage) -> Result<(Reservation<'_>, bool), Status> {
        let NewImage { size, ref metadata, .. } = *new;
        let Some(from) = new.from else {
            let when_thin = metadata.fs.map_or(0, |fs| fs.overhead(size));
            return Ok((self.space.reserve(if metadata.thin { when_thin } else { size })?, false));
        };
        if self.space.may_share_with(&from.store.space) {
            from.store.index.refresh(from.kind, &from.image.name);
            let source =
                from.store.index.footprint(from.kind, &from.image.name).unwrap_or_default();
            // A thick copy reserves its size, and allocates the blocks that it does not share.
            let bytes = match metadata.thin {
                true => 0,
                false => size.saturating_add(size.saturating_sub(data_bytes(&from.image)?)),
            };
            match self.space.reserve_in_family(bytes, Some(source.family)) {
                Ok(reservation) => return Ok((reservation, true)),
                // It cannot be frozen for a full copy.
                Err(error) if from.is_raw_and_attached()? => return Err(error),
                Err(_) => {}
            }
        }
        let bytes = if metadata.thin { data_bytes(&from.image)? } else { size };
        Ok((self.space.reserve(bytes)?, false))
    }

    /// Adds a new image to the node's disk record, and then writes the image's files.
    fn write_image(
        &self,
        new: NewImage,
        reservation: &mut Reservation,
        may_share: bool,
    ) -> Result<Image, Status> {
        let NewImage { kind, name, size, metadata, from } = new;
        // If the node reboots now and the disk is late, the retry must not get a final error.
        let _announced = self.index.announce(kind, name, metadata.disk.is_none());
        self.commit()?;
        let fill = |file: &File, path: &PinnedPath, metadata: &mut ImageMetadata| {
            let thick_size = (!metadata.thin).then_some(size);
            if let Some(from) = from
                && copy(from, CopyTarget { file, thick_size, may_share, reservation })?
            {
                metadata.share_blocks_of(&from.image);
            }
            extend(file, size, metadata.thin).at(path.display_path())?;
            if from.is_none() {
                reservation.spend(thick_size.unwrap_or(0));
                metadata.fs.map_or(Ok(()), |fs| fs.make(path, size, metadata.thin))?;
            }
            Ok(())
        };
        let created = self.images(kind).create(name, metadata, fill);
        self.index.refresh(kind, name);
        created.inspect(|_| self.index.count_change())
    }
}
