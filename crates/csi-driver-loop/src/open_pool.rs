//! The directory of a pool while it has the right disk: locked, recovered, and with an ID.
//!
//! | file | what it does |
//! |---|---|
//! | `index.rs`, `usage.rs` | what is known about all images, in memory |
//! | `commit.rs` | keeps the disk's generation and the node's record up to date |
//! | `creation.rs`, `copy.rs`, `freeze.rs` | new images, also copies of volumes that are in use |
//! | `devices.rs`, `thick.rs` | attached volumes |
//! | `external_restore.rs` | images that a backup tool is writing |
//! | `spare_space.rs` | space that is set aside for thin volumes |

mod commit;
mod copy;
pub(crate) mod creation;
mod devices;
mod external_restore;
mod freeze;
pub(crate) mod index;
mod spare_space;
mod thick;
pub(crate) mod usage;

use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use csi_node::At;
use parking_lot::Mutex;
use tonic::Status;

use self::commit::DiskIdentity;
use self::freeze::Freezer;
use self::index::{AttachState, ImageIndex};
use self::thick::ThickVolumes;
use crate::disk_check::generation::DISK_ID_FILE;
use crate::disk_check::observation::DiskObservation;
use crate::disk_check::probe::DiskProbe;
use crate::disk_check::records::RecordStore;
use crate::host_mounts::{HostMounts, PinnedPath, ResolvedDir};
use crate::images::writers::has_writer;
use crate::images::{Image, ImageDir, ImageKind, btrfs};
use crate::loop_device::LoopDevice;
use crate::space::needs::CopyOnWrite;
use crate::space::{Ledgers, MAX_FILE_SIZE, PoolSpace, may_have_reflinks};

/// What all pools have in common.
pub(crate) struct PoolContext {
    pub(crate) node: String,
    pub(crate) socket_dir: PathBuf,
    pub(crate) host: Arc<HostMounts>,
    pub(crate) records: RecordStore,
    pub(crate) ledgers: Ledgers,
    pub(crate) keep_free: u8,
}

/// Each call keeps it while it works, so the directory is not recovered under a running call.
pub(crate) struct OpenPool {
    pub(crate) pool: String,
    pub(crate) dir: PinnedPath,
    pub(crate) index: Arc<ImageIndex>,
    pub(crate) space: PoolSpace,
    pub(crate) identity: DiskIdentity,
    setup: Arc<PoolContext>,
    freezes: Freezer,
    thick: ThickVolumes,
    probe: Mutex<DiskProbe>,
    /// When the file with spare space could not be created. Locked while that file changes.
    spare_failure: Mutex<Option<Instant>>,
    _lock: File,
}

pub(crate) struct FoundImage {
    pub(crate) store: Arc<OpenPool>,
    pub(crate) kind: ImageKind,
    pub(crate) image: Image,
}

impl FoundImage {
    /// Fails for an image that another process is writing, or whose file is too short. Every call that
    /// reads or changes the data checks this first.
    pub(crate) fn complete(self) -> Result<Self, Status> {
        let Image { path, name, size, .. } = &self.image;
        // A loop device that was just detached closes the image a moment later.
        let mut pauses = [10, 40, 200].map(Duration::from_millis).into_iter();
        while has_writer(path).at(path.display_path())? && LoopDevice::of(path)?.is_none() {
            let reason = format!("another process is writing {path}; wait for it, or stop it");
            sleep(pauses.next().ok_or_else(|| Status::unavailable(reason))?);
        }
        let expected = self.image.metadata.min_size.or(self.store.index.last_size(self.kind, name));
        if let Some(expected) = expected.filter(|expected| expected > size) {
            return Err(Status::failed_precondition(format!(
                "{path} is incomplete: expected {expected} bytes, got {size}; restore the image again, \
                 or run `truncate --size={expected} {path}` if it is a backup from before an expansion"
            )));
        }
        external_restore::wait_for_end(&self)?;
        Ok(self)
    }

    pub(crate) fn is_raw_and_attached(&self) -> Result<bool, Status> {
        let is_raw_volume = self.kind == ImageKind::Volume && self.image.metadata.fs.is_none();
        Ok(is_raw_volume && self.store.device(&self.image.name)?.is_some())
    }
}

impl OpenPool {
    /// `lock` is the inspected directory, locked.
    pub(crate) fn open(
        setup: &Arc<PoolContext>,
        dir: PinnedPath,
        resolved: &ResolvedDir,
        observed: &DiskObservation,
        lock: File,
    ) -> Result<Self, Status> {
        let mount = &resolved.mount;
        let prepare = |kind| ImageDir::prepare(&setup.host, &dir, kind, &setup.node);
        let images = [prepare(ImageKind::Volume)?, prepare(ImageKind::Snapshot)?];
        let copy_on_write = match &*mount.fs_type {
            "btrfs" if !btrfs::disable_copy_on_write(&images)? => CopyOnWrite::Always,
            fs_type if may_have_reflinks(fs_type) => CopyOnWrite::WhileShared,
            _ => CopyOnWrite::Never,
        };
        let index = Arc::new(ImageIndex::new(images, copy_on_write));
        let PoolContext { ledgers, socket_dir, keep_free, .. } = &**setup;
        let store = Self {
            space: ledgers.join(
                &dir,
                mount,
                Arc::downgrade(&index) as _,
                socket_dir,
                *keep_free,
            )?,
            identity: DiskIdentity::new(&setup.node, resolved, observed),
            freezes: Freezer::new(dir.join("freezes")),
            thick: ThickVolumes::default(),
            probe: Mutex::new(DiskProbe::new(mount)),
            spare_failure: Mutex::default(),
            pool: observed.pool.name.clone(),
            setup: Arc::clone(setup),
            _lock: lock,
            index,
            dir,
        };
        let was_copying = store.was_copying()?;
        for kind in ImageKind::ALL {
            store.images(kind).recover()?;
        }
        if let Some(record) = observed.own_record() {
            store.index.expect(record, |key| {
                !observed.is_confirmed
                    || observed.images.as_ref().is_some_and(|images| images.contains_key(key))
            });
        }
        store.index.update()?;
        store.index.assume_own_writes(observed.own_record());
        store.recover_devices(observed, was_copying)?;
        store.take_over(observed)?;
        ledgers.end_absence(&store.pool);
        Ok(store)
    }

    pub(crate) fn images(&self, kind: ImageKind) -> &ImageDir {
        self.index.images(kind)
    }

    /// What the pool's thread does regularly. It touches an idle disk only through the kernel's cache.
    pub(crate) fn maintain(&self, is_up: bool) -> Result<(), Status> {
        self.probe.lock().check(&self.dir, self.index.has_attached())?;
        let has_writes = self.index.update()?;
        if is_up {
            self.thick.refill(&self.space, |volume| {
                matches!(self.index.used(volume), AttachState::Attached(_))
            });
            self.update_spare_file();
        }
        self.checkpoint(has_writes)
    }

    /// Writes nothing, so that an idle disk can sleep. After an error, newer kernels refuse writes
    /// without a flag on the mount.
    pub(crate) fn is_writable(&self) -> Result<bool, Status> {
        let file = self.dir.join(DISK_ID_FILE);
        match File::options().write(true).open(&file) {
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(false),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error).at(file.display_path()),
            Ok(_) if self.identity.disk_id().is_some() => Ok(true),
            _ => {
                let is_writable = !self.space.is_read_only()?;
                if is_writable && self.identity.disk_id().is_none() {
                    self.write_disk_id();
                }
                Ok(is_writable)
            }
        }
    }

    /// Makes a volume larger. Its loop device does not see that yet.
    pub(crate) fn grow(&self, image: &mut Image, size: u64) -> Result<(), Status> {
        check_size(size, image.metadata.thin)?;
        let reservation =
            self.space.reserve(if image.metadata.thin { 0 } else { size - image.size })?;
        let grown = image.grow(size).inspect(|()| {
            self.index.count_change();
            self.images(ImageKind::Volume).record_size(&image.name);
        });
        self.index.refresh(ImageKind::Volume, &image.name);
        self.index.mark_own_write(&image.name);
        drop(reservation);
        self.commit().and(grown)
    }

    /// Deletes an image, also a damaged image.
    pub(crate) fn delete(&self, kind: ImageKind, name: &str) -> Result<(), Status> {
        self.images(kind).delete(name)?;
        self.space.settle();
        self.forget(kind, name).inspect(|()| self.update_spare_file())
    }

    /// Removes an image from the node's record, because it was deleted or another pool has it now.
    pub(crate) fn forget(&self, kind: ImageKind, name: &str) -> Result<(), Status> {
        self.index.forget(kind, name);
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
