//! Collects the facts about the directory of a pool. It writes nothing and decides nothing.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use csi_node::At;
use tonic::Status;

use super::generation::{Generation, read_disk_id};
use super::notes::{Confirmation, Noted, Notes, Stamps};
use crate::host::{Host, Pinned, Place};
use crate::id::{DEFAULT, is_disk};
use crate::images::{Entry, ImageKind, Images, Stamp, VOLUMES};
use crate::loop_device::{Attachment, Devices};
use crate::setting::PoolSetting;

/// All that [`decide`](super::verdict::decide) needs.
#[derive(Clone, Default)]
pub(crate) struct Evidence {
    pub(crate) pool: String,
    pub(crate) dir: PathBuf,
    /// The default pool, a mount point, or a directory with `volumes`. Any other directory may be the
    /// mount point of a late disk, and the fields below `late_mount` are empty for it.
    pub(crate) is_prepared: bool,
    /// The notes of all disks.
    pub(crate) notes: Vec<Noted>,
    /// A mount point above the directory that `/etc/fstab` lists, and that has no disk.
    pub(crate) late_mount: Option<PathBuf>,
    /// False if the driver knows only the mounts of its own container or machine.
    pub(crate) sees_host: bool,
    /// The mount points in the directory's notes that have no disk.
    pub(crate) unmounted: Vec<PathBuf>,
    /// Where the directory is on its disk.
    pub(crate) place: PathBuf,
    pub(crate) file_system: Option<u64>,
    /// Whether the directory has no image, not even an unfinished image.
    pub(crate) is_empty: bool,
    pub(crate) disk: Option<String>,
    pub(crate) generation: Option<Generation>,
    pub(crate) images: Stamps,
    /// The volumes that are still attached to an image outside this directory, by name.
    pub(crate) previous: BTreeMap<String, Previous>,
    pub(crate) is_confirmed: bool,
}

/// The loop device of a volume on the disk that the pool had before.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Previous {
    /// Its disk returns errors.
    Dead,
    /// Nothing has written to it since it was attached.
    Unwritten,
    Written,
}

/// The evidence, and what a pool needs to open the directory that the evidence is about.
pub(crate) struct Inspection {
    pub(crate) evidence: Evidence,
    /// None if it does not exist.
    pub(crate) dir: Option<Pinned>,
    /// None if the directory is not prepared.
    pub(crate) place: Option<Place>,
    pub(crate) previous: BTreeMap<String, Attachment>,
}

impl Evidence {
    /// The note of the disk that is in the directory.
    pub(crate) fn own_note(&self) -> Option<&Noted> {
        self.notes.iter().find(|(disk, _)| self.disk.as_ref() == Some(disk))
    }

    pub(crate) fn notes_of_dir(&self) -> impl Iterator<Item = &Noted> + Clone {
        self.notes.iter().filter(|(_, note)| note.dir == self.dir)
    }

    pub(crate) fn confirmation(&self) -> Confirmation {
        let generation = self.generation.as_ref().map(|it| (it.number, it.birth));
        Confirmation { place: self.place.clone(), disk: self.disk.clone(), generation }
    }
}

/// None if the directory does not exist.
pub(crate) fn open_dir(host: &Host, dir: &Path) -> Result<Option<Pinned>, Status> {
    match host.open_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some).at(dir),
    }
}

/// `dir` is the result of [`open_dir`]. A driver may be using the directory: the notes are read
/// first, so the disk is never behind them.
pub(crate) fn inspect(
    host: &Arc<Host>,
    notes: &Notes,
    pool: &PoolSetting,
    dir: Option<Pinned>,
) -> Result<Inspection, Status> {
    notes.reload();
    let has_pool = |dir: &Pinned| Ok(dir.join(VOLUMES).try_exists()? || dir.is_mount_point()?);
    let has_pool: std::io::Result<bool> = dir.as_ref().map_or(Ok(false), has_pool);
    let evidence = Evidence {
        pool: pool.name.clone(),
        dir: pool.dir.clone(),
        is_prepared: has_pool.at(&pool.dir)? || pool.name == DEFAULT,
        notes: notes.all(),
        late_mount: host.late_mount(&pool.dir),
        sees_host: host.is_outside,
        is_empty: true,
        ..Evidence::default()
    };
    let mut found = Inspection { evidence, dir, place: None, previous: BTreeMap::new() };
    if !found.evidence.is_prepared {
        return Ok(found);
    }
    let points = found.evidence.notes_of_dir().filter_map(|(_, note)| note.mount_point.clone());
    found.evidence.unmounted = points.filter(|point| !host.is_mounted(point)).collect();
    let place = host.place(&pool.dir)?;
    found.evidence.place = place.on_disk.clone();
    found.evidence.file_system = Some(place.file_system);
    found.place = Some(place);
    if let Some(dir) = found.dir.clone() {
        found.read_contents(host, &dir)?;
    }
    let is_same = match (&found.dir, open_dir(host, &pool.dir)?) {
        (Some(before), Some(after)) => before.is_same_dir(&after).at(&pool.dir)?,
        (before, after) => before.is_none() && after.is_none(),
    };
    if !is_same {
        let dir = pool.dir.display();
        return Err(Status::unavailable(format!("{dir} has just been mounted or unmounted")));
    }
    let confirmed = notes.confirmation(&pool.name);
    found.evidence.is_confirmed = confirmed == Some(found.evidence.confirmation());
    Ok(found)
}

impl Inspection {
    fn read_contents(&mut self, host: &Arc<Host>, dir: &Pinned) -> Result<(), Status> {
        let evidence = &mut self.evidence;
        evidence.generation = Generation::read(dir)?;
        let mut disk_of_images = None;
        for kind in ImageKind::ALL {
            let Some(images) = Images::open(host, dir, kind, "")? else { continue };
            evidence.is_empty &= images.is_empty()?;
            for name in images.names()? {
                let Some(entry) = images.entry_or_damaged(&name) else { continue };
                evidence.images.insert(kind.key(&name), entry.stamp());
                let Entry { facts, .. } = entry;
                disk_of_images = disk_of_images.or(facts.and_then(|facts| facts.disk));
            }
        }
        // If the file was lost, something else still knows the ID.
        let of_generation = evidence.generation.as_ref().map(|it| it.disk.clone());
        let plain =
            evidence.notes_of_dir().find(|(disk, note)| note.has_plain_ids && is_disk(disk));
        let noted = plain.filter(|_| !evidence.images.is_empty()).map(|(disk, _)| disk.clone());
        let candidates = [read_disk_id(dir)?, of_generation, disk_of_images, noted];
        evidence.disk = candidates.into_iter().flatten().find(|id| is_disk(id));
        self.find_previous(host, dir)
    }

    fn find_previous(&mut self, host: &Arc<Host>, dir: &Pinned) -> Result<(), Status> {
        let Some((_, note)) = self.evidence.own_note().cloned() else { return Ok(()) };
        let Some(volumes) = Images::open(host, dir, ImageKind::Volume, "")? else { return Ok(()) };
        let stamps = note.images.iter().flatten();
        let attached = stamps.filter(|(_, it)| matches!(it, Stamp::Attached | Stamp::Elsewhere));
        let mut devices = None;
        for (_, name) in attached.filter_map(|(key, _)| ImageKind::of_key(key)) {
            let devices = devices.get_or_insert_with(Devices::read);
            let own = devices.of(&volumes.path(name)).unwrap_or(None);
            let is_other = |it: &Attachment| Some(*it) != own && !it.is_foreign_reader();
            let Some(other) = devices.named(name).find(is_other) else { continue };
            let state = match () {
                () if !other.device.is_readable() => Previous::Dead,
                // The volume is in use here, so somebody has attached a backup of it.
                () if own.is_some() => continue,
                () if other.is_unwritten() => Previous::Unwritten,
                () => Previous::Written,
            };
            self.evidence.previous.insert(name.to_owned(), state);
            self.previous.insert(name.to_owned(), other);
        }
        Ok(())
    }
}
