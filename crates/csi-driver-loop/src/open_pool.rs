//! Creates, copies, attaches and deletes the images of a pool that has the right disk.
//!
//! A *disk record* is the description of a disk that the node saves next to the driver's socket,
//! including the list of the disk's images. The *generation* is a change counter on the disk, which
//! is lower in an outdated copy. The *index* is the pool's in-memory list of images. To *commit* is
//! to save the state of the images to the generation and the disk record.
//!
//! An [`OpenPool`] passes through these states:
//!
//! 1. **Opening.** The pool's thread has locked the directory, and `disk_check` has accepted the
//!    disk. [`OpenPool::open`] cleans up after a crash, reads all images into the index, adopts the
//!    loop devices that are still attached, and writes the node's disk record.
//! 2. **Open.** CSI calls use the pool concurrently. The pool's thread calls
//!    [`OpenPool::maintain`] after each poll.
//! 3. **Closed.** The disk has failed, changed or been unmounted. Calls that are still running fail
//!    with UNAVAILABLE when they commit. A closed pool never opens again: the pool's thread creates
//!    a new `OpenPool` instead.
//!
//! # Safety rules
//!
//! - The directory stays locked until the last call has dropped its reference to the pool. So no
//!   second driver, and no crash recovery, works on the directory under a running call.
//! - A call that creates, expands, attaches or deletes an image succeeds only after
//!   [`OpenPool::commit`].
//!
//! | file | what it does |
//! |---|---|
//! | `index.rs` | keeps the state of all images in memory |
//! | `commit.rs` | writes the disk's generation and the node's disk record |
//! | `creation.rs`, `copy.rs` | creates new volumes, clones, restores and snapshots |
//! | `freeze.rs` | freezes the filesystem of a volume during a copy |
//! | `devices.rs` | attaches and detaches volumes |
//! | `thick.rs` | keeps all blocks of attached thick volumes allocated |
//! | `external_restore.rs` | detects an image that a backup tool is still writing |
//! | `spare_space.rs` | sets space aside so that a full pool with thin volumes can be repaired |
//! | `unsafe_filesystem.rs` | recognizes the filesystems that can lose volumes |
//! | `usage.rs` | sums up the disk usage for the metrics |

mod commit;
mod copy;
pub(crate) mod creation;
mod devices;
mod external_restore;
mod freeze;
pub(crate) mod index;
mod spare_space;
mod thick;
mod unsafe_filesystem;
pub(crate) mod usage;

use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use csi_node::At;
use parking_lot::Mutex;
use tonic::Status;

use self::commit::DiskIdentity;
use self::freeze::Freezer;
use self::index::{AttachState, ImageIndex, LastWriter};
use self::spare_space::SpareFileState;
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

/// The settings and the state that all pools of the node share.
pub(crate) struct PoolContext {
    pub(crate) node: String,
    pub(crate) socket_dir: PathBuf,
    pub(crate) host: Arc<HostMounts>,
    pub(crate) records: RecordStore,
    pub(crate) ledgers: Ledgers,
    /// The percentage of a filesystem that volumes must leave free if the kubelet stores its own
    /// data on the same filesystem.
    pub(crate) keep_free: u8,
    pub(crate) allows_unsafe_filesystem: bool,
}

/// A pool that is ready for CSI calls: the driver has checked that the expected disk is mounted,
/// and has locked the pool's directory against other driver processes.
///
/// Each call holds an `Arc` of this value while it works, and so keeps the directory locked.
pub(crate) struct OpenPool {
    pub(crate) name: String,
    pub(crate) dir: PinnedPath,
    pub(crate) index: ImageIndex,
    pub(crate) space: PoolSpace,
    pub(crate) identity: DiskIdentity,
    /// The message with which the pool refuses new volumes, snapshots and expansions because of its
    /// filesystem, or `None` if the pool accepts them.
    filesystem_refusal: Option<String>,
    context: Arc<PoolContext>,
    freezer: Freezer,
    thick_volumes: ThickVolumes,
    probe: Mutex<DiskProbe>,
    /// The state of the file `spare-space`, which holds back disk space that an operator can free
    /// when the disk is full. The mutex is held while that file is created or removed.
    spare_file: Mutex<SpareFileState>,
    /// The open directory, which holds the lock that keeps other drivers out of the pool.
    _lock: File,
}

/// A volume or snapshot, together with the pool that contains it.
pub(crate) struct FoundImage {
    pub(crate) pool: Arc<OpenPool>,
    pub(crate) kind: ImageKind,
    pub(crate) image: Image,
}

impl FoundImage {
    /// Returns this image if its data is safe to use. Fails if another process is writing the
    /// image, or if the image file is shorter than its last known size.
    ///
    /// Every call that reads or changes the image's data runs this check first.
    pub(crate) fn ensure_complete(self) -> Result<Self, Status> {
        let Image { path, name, size, metadata, .. } = &self.image;
        // A loop device that was just detached closes the image a moment later.
        let mut delays = [10, 40, 200].map(Duration::from_millis).into_iter();
        while has_writer(path).at(path.display_path())? && LoopDevice::for_image(path)?.is_none() {
            let Some(delay) = delays.next() else {
                let reason = format!("another process is writing {path}; wait for it, or stop it");
                return Err(Status::unavailable(reason));
            };
            sleep(delay);
        }
        let expected = metadata.min_size.or(self.pool.index.last_complete_size(self.kind, name));
        if let Some(expected) = expected
            && expected > *size
        {
            return Err(Status::failed_precondition(format!(
                "{path} is incomplete: expected {expected} bytes, got {size}; restore the image again, \
                 or run `truncate --size='>{expected}' {}` if it is a backup from before an expansion",
                path.quoted()
            )));
        }
        external_restore::wait_until_restored(&self)?;
        Ok(self)
    }

    /// Returns whether the image is a raw block volume that is attached to a loop device.
    pub(crate) fn is_raw_and_attached(&self) -> Result<bool, Status> {
        let is_raw_volume = self.kind == ImageKind::Volume && self.image.metadata.fs.is_none();
        Ok(is_raw_volume && self.pool.loop_device(&self.image.name)?.is_some())
    }
}

impl OpenPool {
    /// Prepares a pool for CSI calls, and cleans up after a crash of the driver. The pool's disk
    /// must already have passed the checks for a missing disk and an outdated copy.
    ///
    /// `lock` is an open handle that holds the file lock on `dir`. The lock must have been taken
    /// before `observed` was read from the directory.
    pub(crate) fn open(
        context: &Arc<PoolContext>,
        dir: PinnedPath,
        resolved: &ResolvedDir,
        observed: &DiskObservation,
        lock: File,
    ) -> Result<Self, Status> {
        let mount = &resolved.mount;
        let open_dir = |kind| ImageDir::open_or_create(&context.host, &dir, kind, &context.node);
        let image_dirs = [open_dir(ImageKind::Volume)?, open_dir(ImageKind::Snapshot)?];
        let copy_on_write = match &*mount.fs_type {
            "btrfs" if !btrfs::disable_copy_on_write(&image_dirs)? => CopyOnWrite::Always,
            fs_type if may_have_reflinks(fs_type) => CopyOnWrite::WhileShared,
            _ => CopyOnWrite::Never,
        };
        let filesystem_refusal = if context.allows_unsafe_filesystem {
            None
        } else {
            let dirs = [&dir, &image_dirs[0].dir, &image_dirs[1].dir];
            unsafe_filesystem::refusal(&observed.pool.name, dirs, mount)?
        };
        let index = ImageIndex::new(image_dirs, copy_on_write);
        let PoolContext { ledgers, socket_dir, keep_free, .. } = &**context;
        let pool = Self {
            space: ledgers.add_pool(&dir, mount, socket_dir, *keep_free)?,
            identity: DiskIdentity::new(&context.node, resolved, observed),
            freezer: Freezer::new(dir.join("freezes")),
            thick_volumes: ThickVolumes::default(),
            probe: Mutex::new(DiskProbe::new(mount)),
            spare_file: Mutex::default(),
            name: observed.pool.name.clone(),
            context: Arc::clone(context),
            _lock: lock,
            filesystem_refusal,
            index,
            dir,
        };
        pool.freezer.create_notes_dir();
        for kind in ImageKind::ALL {
            pool.images(kind).recover()?;
        }
        if let Some(record) = observed.disk_record() {
            // After `confirm-disk`, an image that is not in the directory counts as deleted.
            pool.index.add_recorded_images(record, |key| {
                !observed.is_confirmed
                    || observed.images.as_ref().is_some_and(|images| images.contains_key(key))
            });
        }
        pool.index.update()?;
        pool.space.set_account(&pool.name, pool.index.account());
        pool.index.sync_interrupted_calls(observed.disk_record());
        pool.index.assume_own_writes(observed.disk_record());
        pool.make_images_private();
        pool.recover_devices(observed)?;
        pool.adopt_disk(observed)?;
        if let Some(reason) = &pool.filesystem_refusal {
            tracing::warn!(
                reason,
                pool = pool.name,
                "refusing new volumes, snapshots and expansions"
            );
        }
        Ok(pool)
    }

    /// Fails with a message if the pool's filesystem can lose volumes, and the user has not allowed
    /// that.
    pub(crate) fn check_filesystem_is_allowed(&self) -> Result<(), String> {
        self.filesystem_refusal.clone().map_or(Ok(()), Err)
    }

    /// Returns the pool's directory of volumes or its directory of snapshots.
    pub(crate) fn images(&self, kind: ImageKind) -> &ImageDir {
        self.index.images(kind)
    }

    /// Does the periodic maintenance of a pool: checks that the disk responds, rereads changed
    /// images, and saves their state on the node. If `is_up` is true, which means that the disk is
    /// writable, the function also allocates the holes of thick volumes again.
    ///
    /// A disk that no pod uses is accessed only through the kernel's cache, so that it can spin
    /// down.
    pub(crate) fn maintain(&self, is_up: bool) -> Result<(), Status> {
        self.probe.lock().check(&self.dir, self.index.has_attached())?;
        let has_writes = self.index.update()?;
        if is_up {
            self.thick_volumes.refill_holes(&self.space, |volume| {
                matches!(self.index.attach_state(volume), AttachState::Attached(_))
            });
            self.update_spare_file();
        }
        self.checkpoint(has_writes)
    }

    /// Returns whether the pool's disk accepts writes. If the disk is writable but has no disk ID
    /// yet, the function also creates the file `disk-id`.
    ///
    /// The check opens a file for writing but writes nothing, so that an idle disk can spin down.
    /// The mount's flags are not enough: after an error, newer kernels refuse writes without
    /// marking the mount as read-only.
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

    /// Enlarges the image file of a volume to `size` bytes. The function does not resize a loop
    /// device that is attached to the file.
    pub(crate) fn grow(&self, image: &mut Image, size: u64) -> Result<(), Status> {
        self.check_filesystem_is_allowed().map_err(Status::failed_precondition)?;
        check_thin_size(size, image.metadata.thin)?;
        let reservation = if image.metadata.thin {
            self.space.reserve(0)?
        } else {
            self.index.refresh(ImageKind::Volume, &image.name);
            let volume = self.index.footprint(ImageKind::Volume, &image.name).unwrap_or_default();
            self.space.reserve_expansion(size - image.size, volume)?
        };
        let grow_result = image.grow(size);
        if grow_result.is_ok() {
            self.index.count_change();
            self.images(ImageKind::Volume).record_size(&image.name);
        }
        self.index.refresh(ImageKind::Volume, &image.name);
        self.index.mark_own_write(&image.name);
        drop(reservation);
        self.commit()?;
        grow_result
    }

    /// Deletes a volume or snapshot, even if its files are damaged or missing.
    pub(crate) fn delete(&self, kind: ImageKind, name: &str) -> Result<(), Status> {
        self.images(kind).delete(name)?;
        self.space.sync_free_space();
        self.forget_image(kind, name)?;
        self.update_spare_file();
        Ok(())
    }

    /// Removes an image from the pool's list of images, both in memory and in the copy that the
    /// node saves. Call this after the image was deleted or moved to another pool.
    pub(crate) fn forget_image(&self, kind: ImageKind, name: &str) -> Result<(), Status> {
        self.index.remove(kind, name);
        self.commit()
    }

    /// Makes the image files private, because they may be readable for all users of the node.
    ///
    /// An image that another process has written is skipped, because `external_restore` would take
    /// the change of its mode for the end of a restore. Its directory is private in any case.
    fn make_images_private(&self) {
        let images = self.index.map_images(|kind, entry, _| {
            entry.metadata.is_some().then(|| (kind, entry.name.clone()))
        });
        for (kind, name) in images.into_iter().flatten() {
            if self.index.last_writer(kind, &name) == LastWriter::DriverOrPod {
                self.images(kind).make_image_private(&name);
            }
        }
    }
}

/// Fails with OUT_OF_RANGE if a thin volume exceeds the maximum size that GetCapacity reports. The
/// size of a thick volume is limited by the free space instead.
fn check_thin_size(size: u64, is_thin: bool) -> Result<(), Status> {
    if is_thin && size > MAX_FILE_SIZE {
        let reason = format!("expected a thin volume of at most {MAX_FILE_SIZE} bytes, got {size}");
        return Err(Status::out_of_range(reason));
    }
    Ok(())
}
