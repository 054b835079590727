//! Creates an image: an empty volume, a clone, a restore or a snapshot.
//!
//! If a clone or restore does not fit with reflinks, it becomes a full copy, which can need less space.

use std::fs::File;

use csi_node::At;
use tonic::Status;

use super::copy::{Target, copy, data_bytes};
use super::{Found, Store, check_size};
use crate::host::Pinned;
use crate::id::DEFAULT;
use crate::images::facts::Facts;
use crate::images::{Image, ImageKind, check_name, resize};
use crate::space::Reservation;
use crate::space::needs::Footprint;

pub(crate) struct NewImage<'a> {
    pub(crate) kind: ImageKind,
    pub(crate) name: &'a str,
    pub(crate) size: u64,
    pub(crate) facts: Facts,
    pub(crate) from: Option<&'a Found>,
}

impl Store {
    /// `check` runs when the space is reserved, and before anything is copied.
    pub(crate) fn create(
        &self,
        mut new: NewImage,
        check: impl FnOnce(&mut Reservation) -> Result<(), Status>,
    ) -> Result<Image, Status> {
        let (kind, name, from) = (new.kind, new.name, new.from);
        check_name(name)?;
        check_size(new.size, new.facts.thin && kind == ImageKind::Volume)?;
        // IDs in the default pool stay as earlier versions expect them.
        if self.pool != DEFAULT {
            let failed =
                || Status::resource_exhausted(format!("cannot write to pool {}", self.pool));
            new.facts.disk = Some(self.record.disk_id().ok_or_else(failed)?.to_owned());
        }
        if self.images(kind).get(name)?.is_some() {
            return Err(Status::aborted(format!("{name} has just appeared in pool {}", self.pool)));
        }
        let hold = from.map(|from| from.store.index.hold(from.kind, &from.image.name));
        let mut reserved = self.reserve_for(&new);
        let created = match &mut reserved {
            Ok((reservation, may_share)) => {
                check(reservation).and_then(|()| self.write_image(new, reservation, *may_share))
            }
            Err(error) => Err(error.clone()),
        };
        // The index has to account for the shared blocks before the reservation ends.
        drop(hold);
        let family = from.and_then(|from| from.store.index.footprint(from.kind, &from.image.name));
        let own = self.index.footprint(kind, name);
        let is_related =
            |it: &Footprint| [family, own].iter().flatten().any(|of| of.family == it.family);
        self.measure_sharing(is_related);
        if let Some(from) = from.filter(|from| from.store.pool != self.pool) {
            from.store.measure_sharing(is_related);
        }
        drop(reserved);
        self.commit().and(created)
    }

    /// Also returns whether the reservation allows sharing the blocks of the source.
    fn reserve_for(&self, new: &NewImage) -> Result<(Reservation<'_>, bool), Status> {
        let NewImage { kind, size, ref facts, .. } = *new;
        let Some(from) = new.from else {
            let when_thin = facts.fs.map_or(0, |fs| fs.overhead(size));
            return Ok((self.space.reserve(if facts.thin { when_thin } else { size })?, false));
        };
        if self.space.may_share_with(&from.store.space) {
            from.store.index.refresh(from.kind, &from.image.name);
            let source =
                from.store.index.footprint(from.kind, &from.image.name).unwrap_or_default();
            match self.space.reserve(source.cost_of_sharing((!facts.thin).then_some(size))) {
                Ok(reservation) => return Ok((reservation, true)),
                // A full copy can need less, but nobody expects a snapshot to stop a pod for long.
                Err(error) if kind == ImageKind::Snapshot || from.is_raw_and_attached()? => {
                    return Err(error);
                }
                Err(_) => {}
            }
        }
        let bytes = if facts.thin { data_bytes(&from.image)? } else { size };
        Ok((self.space.reserve(bytes)?, false))
    }

    fn write_image(
        &self,
        new: NewImage,
        reservation: &mut Reservation,
        may_share: bool,
    ) -> Result<Image, Status> {
        let NewImage { kind, name, size, facts, from } = new;
        // If the node reboots now and the disk is late, the retry must not get a final error.
        let _announced = self.index.announce(kind, name, facts.disk.is_none());
        self.commit()?;
        let fill = |file: &File, path: &Pinned, facts: &mut Facts| {
            let thick_size = (!facts.thin).then_some(size);
            if let Some(from) = from
                && copy(from, Target { file, thick_size, may_share, reservation })?
            {
                facts.share_blocks_of(&from.image);
            }
            resize(file, size, facts.thin).at(path.shown())?;
            if from.is_none() {
                reservation.spend(thick_size.unwrap_or(0));
                facts.fs.map_or(Ok(()), |fs| fs.make(path, size, facts.thin))?;
            }
            Ok(())
        };
        let created = self.images(kind).create(name, facts, fill);
        self.index.refresh(kind, name);
        created
    }
}
