//! The directory of a pool while it has the right disk: locked, recovered, and with an ID.
//!
//! | file | what it does |
//! |---|---|
//! | `index.rs`, `sharing.rs`, `usage.rs` | what is known about all images, in memory |
//! | `record.rs` | keeps the disk's generation and the node's note up to date |
//! | `creation.rs`, `copy.rs`, `freeze.rs` | new images, also copies of volumes that are in use |
//! | `devices.rs`, `thick.rs` | attached volumes |

mod copy;
pub(crate) mod creation;
mod devices;
mod freeze;
pub(crate) mod index;
mod record;
mod sharing;
mod thick;
pub(crate) mod usage;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use csi_node::At;
use parking_lot::Mutex;
use tonic::Status;

use self::freeze::Freezes;
use self::index::Index;
use self::record::Record;
use self::thick::Thick;
use crate::disk::evidence::Inspection;
use crate::disk::generation::DISK_ID;
use crate::disk::notes::{Note, Notes};
use crate::disk::probe::Probe;
use crate::host::{Host, Pinned, Place};
use crate::id::DEFAULT;
use crate::images::{Image, ImageKind, Images, btrfs};
use crate::loop_device::Attachment;
use crate::space::{Ledgers, MAX_FILE_SIZE, Space};

/// What all pools have in common.
pub(crate) struct Setup {
    pub(crate) node: String,
    pub(crate) socket_dir: PathBuf,
    pub(crate) host: Arc<Host>,
    pub(crate) notes: Notes,
    pub(crate) ledgers: Ledgers,
    pub(crate) keep_free: u8,
}

/// Each call keeps it while it works, so the directory is not recovered under a running call.
pub(crate) struct Store {
    pub(crate) pool: String,
    pub(crate) dir: Pinned,
    pub(crate) index: Arc<Index>,
    pub(crate) space: Space,
    pub(crate) record: Record,
    setup: Arc<Setup>,
    mount_id: u64,
    freezes: Freezes,
    thick: Thick,
    /// The loop devices that volumes still have on the disk that the pool had before.
    previous: Mutex<BTreeMap<String, Attachment>>,
    probe: Mutex<Probe>,
    /// When shared blocks were last measured, and when they may be measured again.
    measured: Mutex<(Instant, Instant)>,
    _lock: File,
}

pub(crate) struct Found {
    pub(crate) store: Arc<Store>,
    pub(crate) kind: ImageKind,
    pub(crate) image: Image,
}

impl Found {
    pub(crate) fn is_raw_and_attached(&self) -> Result<bool, Status> {
        let is_raw_volume = self.kind == ImageKind::Volume && self.image.facts.fs.is_none();
        Ok(is_raw_volume && self.store.device(&self.image.name)?.is_some())
    }
}

impl Store {
    /// `lock` is the inspected directory, locked.
    pub(crate) fn open(
        setup: &Arc<Setup>,
        dir: Pinned,
        place: Place,
        found: Inspection,
        lock: File,
    ) -> Result<Self, Status> {
        let Inspection { evidence, previous, .. } = found;
        let mut note = Note {
            node: setup.node.clone(),
            pool: evidence.pool.clone(),
            dir: evidence.dir.clone(),
            place: place.on_disk,
            file_system: Some(place.file_system),
            mount_point: Some(place.mount.point.clone()),
            ..Note::default()
        };
        if let Some((_, own)) = evidence.own_note() {
            note.generation = own.generation;
        }
        let prepare = |kind| Images::prepare(&setup.host, &dir, kind, &setup.node);
        let images = [prepare(ImageKind::Volume)?, prepare(ImageKind::Snapshot)?];
        if place.mount.fs_type == "btrfs" {
            btrfs::keep_blocks(&images)?;
        }
        let is_tentative = evidence.pool == DEFAULT
            && place.may_be_mount_point
            && evidence.notes_of_dir().next().is_none();
        let index = Arc::new(Index::new(images));
        let Setup { ledgers, socket_dir, keep_free, .. } = &**setup;
        let store = Self {
            space: ledgers.join(
                &dir,
                &place.mount,
                Arc::downgrade(&index) as _,
                socket_dir,
                *keep_free,
            )?,
            record: Record::new(note, &evidence, is_tentative),
            freezes: Freezes::new(dir.join("freezes")),
            thick: Thick::default(),
            previous: Mutex::new(previous),
            probe: Mutex::new(Probe::new(&place.mount)),
            measured: Mutex::new((Instant::now(), Instant::now())),
            pool: evidence.pool.clone(),
            setup: Arc::clone(setup),
            mount_id: place.mount.id,
            _lock: lock,
            index,
            dir,
        };
        let was_copying = store.was_copying()?;
        for kind in ImageKind::ALL {
            store.images(kind).recover()?;
        }
        store.index.update()?;
        store.recover_devices(&evidence, was_copying)?;
        store.measure_sharing(|_| true);
        store.take_over()?;
        ledgers.end_absence(&store.pool);
        Ok(store)
    }

    pub(crate) fn images(&self, kind: ImageKind) -> &Images {
        self.index.images(kind)
    }

    /// What the pool's thread does regularly. It touches an idle disk only through the kernel's cache.
    pub(crate) fn maintain(&self, is_up: bool) -> Result<(), Status> {
        self.probe.lock().check(&self.dir, self.index.has_attached())?;
        if is_up {
            self.thick.refill(&self.space);
        }
        let changes = self.index.update()?;
        if changes.may_end_sharing {
            self.space.mark_change();
        }
        self.follow_sharing();
        self.checkpoint(changes.has_writes)
    }

    /// Writes nothing, so that an idle disk can sleep. After an error, newer kernels refuse writes
    /// without a flag on the mount.
    pub(crate) fn is_writable(&self) -> Result<bool, Status> {
        let file = self.dir.join(DISK_ID);
        match File::options().write(true).open(&file) {
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(false),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error).at(file.shown()),
            Ok(_) if self.record.disk_id().is_some() => Ok(true),
            _ => {
                let is_writable = !self.space.is_read_only()?;
                if is_writable {
                    self.write_disk_id();
                }
                Ok(is_writable)
            }
        }
    }

    /// Makes a volume larger. Its loop device does not see that yet.
    pub(crate) fn grow(&self, image: &mut Image, size: u64) -> Result<(), Status> {
        check_size(size, image.facts.thin)?;
        let reservation =
            self.space.reserve(if image.facts.thin { 0 } else { size - image.size })?;
        let grown = image.grow(size);
        self.index.refresh(ImageKind::Volume, &image.name);
        drop(reservation);
        self.commit().and(grown)
    }

    /// Deletes an image, also a damaged image.
    pub(crate) fn delete(&self, kind: ImageKind, name: &str) -> Result<(), Status> {
        let family = self.index.footprint(kind, name).map(|image| image.family);
        self.images(kind).delete(name)?;
        self.index.refresh(kind, name);
        self.space.settle();
        self.space.mark_change();
        self.measure_sharing(|image| Some(image.family) == family);
        self.commit()
    }
}

/// Enforces the largest size that GetCapacity reports. For thick volumes, the ledger does that.
fn check_size(size: u64, is_thin: bool) -> Result<(), Status> {
    if is_thin && size > MAX_FILE_SIZE {
        let reason = format!("expected a thin volume of at most {MAX_FILE_SIZE} bytes, got {size}");
        return Err(Status::out_of_range(reason));
    }
    Ok(())
}
