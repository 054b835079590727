//! The directory of a pool while its disk is there: locked, recovered, and with an ID.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::thread;

use csi_node::At;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, open};
use rustix::io::{Errno, read};
use tonic::Status;

use crate::freeze::Freezes;
use crate::id::{DEFAULT, is_disk, new_disk};
use crate::images::{Facts, Image, Images};
use crate::loop_device::Devices;
use crate::notes::{Note, Notes};
use crate::space::{Disk, keep_blocks};
use crate::system::replace_file;
use crate::thick::Thick;
use crate::usage::Usage;

pub(crate) const VOLUMES: &str = "volumes";
pub(crate) const SNAPSHOTS: &str = "snapshots";
const DISK_ID: &str = "disk-id";

#[derive(Clone, Copy)]
pub(crate) enum Sort {
    Volume,
    Snapshot,
}

/// What all pools have in common.
pub(crate) struct Setup {
    pub(crate) node: String,
    pub(crate) socket_dir: PathBuf,
    pub(crate) notes: Notes,
    pub(crate) keep_free: u8,
}

/// Each call keeps it while it works, so the directory is not recovered under a running call.
pub(crate) struct Store {
    pub(crate) pool: String,
    pub(crate) dir: PathBuf,
    pub(crate) volumes: Images,
    pub(crate) snapshots: Images,
    pub(crate) freezes: Freezes,
    pub(crate) thick: Thick,
    pub(crate) disk: Disk,
    /// Empty while a full or read-only disk cannot get one.
    disk_id: OnceLock<String>,
    /// Device and inode of the directory of the volumes.
    identity: (u64, u64),
    notes: Notes,
    note: Mutex<Note>,
    _lock: File,
}

impl Store {
    /// `lock` is the directory, locked.
    pub(crate) fn open(note: Note, lock: File, setup: &Setup) -> Result<Self, Status> {
        let (pool, dir) = (note.pool.clone(), note.dir.clone());
        let [volumes, snapshots] = [VOLUMES, SNAPSHOTS].map(|it| Images::at(&dir, it, &setup.node));
        for images in [&volumes, &snapshots] {
            fs::create_dir_all(&images.dir).at(&images.dir)?;
        }
        keep_blocks([&volumes, &snapshots])?;
        let store = Self {
            identity: identity(&volumes.dir).at(&volumes.dir)?,
            freezes: Freezes::new(dir.join("freezes")),
            thick: Thick::default(),
            disk: Disk::new(&dir, &setup.socket_dir, setup.keep_free)?,
            disk_id: OnceLock::new(),
            notes: setup.notes.clone(),
            note: Mutex::new(note),
            _lock: lock,
            pool,
            dir,
            volumes,
            snapshots,
        };
        store.recover_devices()?;
        store.volumes.recover()?;
        store.snapshots.recover()?;
        let file = store.dir.join(DISK_ID);
        let text = match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            text => text.at(&file)?,
        };
        match String::from_utf8_lossy(&text).trim() {
            id if is_disk(id) => _ = store.disk_id.set(id.to_owned()),
            _ => store.write_disk_id(),
        }
        Ok(store)
    }

    pub(crate) fn disk_id(&self) -> Option<&str> {
        self.disk_id.get().map(String::as_str)
    }

    /// False if the disk was unmounted, or another one is in its place.
    pub(crate) fn is_there(&self) -> Result<bool, Status> {
        match identity(&self.volumes.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            found => Ok(found.at(&self.volumes.dir)? == self.identity),
        }
    }

    /// Writes nothing, so that an idle disk can sleep. After an error, newer kernels refuse writes
    /// without a flag on the mount.
    pub(crate) fn is_writable(&self) -> Result<bool, Status> {
        let file = self.dir.join(DISK_ID);
        match File::options().write(true).open(&file) {
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(false),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error).at(&file),
            Ok(_) if self.disk_id().is_some() => Ok(true),
            _ => {
                let is_writable = !self.disk.is_read_only()?;
                if is_writable && self.is_there()? {
                    self.write_disk_id();
                }
                Ok(is_writable)
            }
        }
    }

    /// Counts the images, and notes whether there are any.
    pub(crate) fn survey(&self) -> Result<Usage, Status> {
        read_from_disk(&self.dir)?;
        let usage = Usage::of(&self.volumes, &self.snapshots)?;
        // The empty directory under the disk must not make the node forget its volumes.
        if self.is_there()? {
            self.change_note(|note| {
                note.has_images = usage.volumes.len() + usage.snapshots > 0;
                note.has_plain_ids = usage.has_plain_ids;
            });
        }
        Ok(usage)
    }

    /// Creates an image with an ID of this pool. The directory under the disk may look like a pool too.
    pub(crate) fn create(
        &self,
        mut facts: Facts,
        create: impl FnOnce(Facts) -> Result<Image, Status>,
    ) -> Result<Image, Status> {
        // IDs in the default pool stay as earlier versions expect them.
        if self.pool != DEFAULT {
            let failed =
                || Status::resource_exhausted(format!("cannot write to pool {}", self.pool));
            facts.disk = Some(self.disk_id.get().ok_or_else(failed)?.clone());
        }
        self.check_there()?;
        let image = create(facts)?;
        self.check_there()?;
        self.change_note(|note| {
            note.has_images = true;
            note.has_plain_ids |= image.facts.disk.is_none();
        });
        Ok(image)
    }

    pub(crate) fn has_plain_ids(&self) -> bool {
        self.note.lock().has_plain_ids
    }

    /// Whether this is the disk of a note.
    pub(crate) fn is_noted(&self, (disk, note): &(String, Note)) -> bool {
        if is_disk(disk) { self.disk_id() == Some(disk) } else { note.dir == self.dir }
    }

    pub(crate) fn images(&self, sort: Sort) -> &Images {
        match sort {
            Sort::Volume => &self.volumes,
            Sort::Snapshot => &self.snapshots,
        }
    }

    /// Deletes an image. Finding no files proves nothing if the disk has just been unmounted.
    pub(crate) fn delete(&self, sort: Sort, name: &str) -> Result<(), Status> {
        self.images(sort).delete(name)?;
        let is_empty = is_empty(&self.dir).at(&self.dir)?;
        self.check_there()?;
        // The driver may be uninstalled before the next survey.
        if is_empty {
            self.change_note(|note| (note.has_images, note.has_plain_ids) = (false, false));
        }
        Ok(())
    }

    pub(crate) fn check_there(&self) -> Result<(), Status> {
        if self.is_there()? {
            return Ok(());
        }
        Err(Status::unavailable(format!("pool {}: its disk has just gone", self.pool)))
    }

    /// Bytes for new volumes. What existing ones may still need is not among them.
    pub(crate) fn free_space(&self) -> Result<u64, Status> {
        self.disk.free_space(&self.volumes, &self.snapshots)
    }

    /// Fails before anything is written, if the disk has no room for so many more bytes.
    pub(crate) fn check_space(&self, size: u64, thin: bool) -> Result<(), Status> {
        let (free, needed) = (self.free_space()?, if thin { 1 } else { size });
        if needed <= free {
            return Ok(());
        }
        let pool = &self.pool;
        let reason = format!("{size} bytes are needed, but only {free} are free in pool {pool}");
        Err(Status::resource_exhausted(reason))
    }

    fn change_note(&self, change: impl FnOnce(&mut Note)) {
        let mut note = self.note.lock();
        change(&mut note);
        // The kubelet's own disk cannot be late or missing.
        self.notes.write(self.disk_id(), &note, note.has_images || !self.disk.is_shared);
    }

    /// If the file was lost, the images or the node still know the ID. A failure is tried again later.
    fn write_disk_id(&self) {
        let images =
            || [&self.volumes, &self.snapshots].into_iter().flat_map(Images::list).flatten();
        let of_images = || images().find_map(|it| it.facts.disk.filter(|it| is_disk(it)));
        let noted = || {
            let mut notes = self.notes.of(&self.dir).into_iter();
            let (disk, _) = notes.find(|(disk, note)| note.has_plain_ids && is_disk(disk))?;
            images().next().map(|_| disk)
        };
        let known = self.disk_id.get().cloned().or_else(of_images).or_else(noted);
        let id = known.unwrap_or_else(|| new_disk(&self.pool));
        match replace_file(&self.dir.join(DISK_ID), format!("{id}\n").as_bytes()) {
            Ok(()) => _ = self.disk_id.set(id),
            Err(error) => tracing::debug!(pool = self.pool, %error, "cannot give the disk an ID"),
        }
    }

    /// Ends what was interrupted on the loop devices, and takes over those that stay attached.
    fn recover_devices(&self) -> Result<(), Status> {
        let (devices, mut attached) = (Devices::read(), Vec::new());
        for name in self.volumes.names()? {
            let image = self.volumes.path(&name);
            let Ok(Some(device)) = devices.of(&image) else { continue };
            let facts = self.volumes.get(&name).ok().flatten().map(|volume| volume.facts);
            if facts.as_ref().is_some_and(|facts| !facts.thin) {
                self.thick.keep(&image, device);
            }
            // It was attached and not yet mounted. Raw block volumes stay until they are unstaged.
            if !device.is_temporary()
                && facts.is_some_and(|facts| facts.fs.is_some())
                && let Err(error) = device.detach()
            {
                // The other volumes of the node are worth more than this one.
                tracing::warn!(volume = name, error = error.message(), "cannot detach volume");
            }
            attached.push(image);
        }
        self.recover_freezes(&attached)
    }

    fn recover_freezes(&self, attached: &[PathBuf]) -> Result<(), Status> {
        let is_first = self.freezes.create_dir();
        if self.volumes.was_copying(is_first)? || self.snapshots.was_copying(is_first)? {
            for image in attached {
                if let Err(error) = self.freezes.thaw_without_note(image) {
                    tracing::warn!(image = %image.display(), error = error.message(), "cannot thaw");
                }
            }
        }
        for image in self.freezes.images(&self.volumes.dir) {
            let freezes = self.freezes.clone();
            // A freeze that is still under way must not delay the other volumes.
            let recover = move || match freezes.recover(&image) {
                Ok(()) => tracing::info!(image = %image.display(), "interrupted freeze ended"),
                Err(error) => {
                    tracing::warn!(image = %image.display(), error = error.message(), "cannot thaw");
                }
            };
            thread::Builder::new().name("thaw".into()).spawn(recover).at("thread")?;
        }
        Ok(())
    }
}

/// Whether the directory of a pool has no image, not even an unfinished one.
pub(crate) fn is_empty(dir: &Path) -> io::Result<bool> {
    for images in [VOLUMES, SNAPSHOTS] {
        match dir.join(images).read_dir().map(|mut files| files.next().is_some()) {
            Ok(true) => return Ok(false),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(true)
}

/// Reads past the kernel's cache, which answers for a dead disk too. Not every file system can.
pub(crate) fn read_from_disk(dir: &Path) -> Result<(), Status> {
    const BLOCK: usize = 4096;
    let mut buffer = vec![0; 2 * BLOCK];
    let start = buffer.as_ptr().align_offset(BLOCK);
    let file = open(dir.join(DISK_ID), OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty());
    match file.and_then(|file| read(file, &mut buffer[start..start + BLOCK])) {
        Ok(_) | Err(Errno::NOENT | Errno::INVAL | Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error).at(dir),
    }
}

fn identity(dir: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(dir).map(|it| (it.dev(), it.ino()))
}
