//! Freezes the filesystem of a volume during a copy, and thaws only what the driver has frozen.
//!
//! Other programs, such as the hook of a backup tool, also freeze filesystems, and the kernel does
//! not say who has frozen a filesystem. So the driver keeps a *freeze note* from before each of its
//! freezes until that freeze has ended. The note is a file in the pool's directory `freezes`, and
//! has the same name as the image file.
//!
//! | content of the note | when | has the driver frozen the filesystem? |
//! |---|---|---|
//! | no file, or an empty file | before the freeze, and after the thaw | no |
//! | the volume's I/O counters | while `fsfreeze` runs | only if the counters have changed since |
//! | anything else | after `fsfreeze` has succeeded | yes |
//!
//! # Safety rules
//!
//! - The driver writes the note before it freezes, and removes the note after it thaws. After a
//!   crash, the next driver therefore finds each volume that may still be frozen.
//! - A copy holds a lock on the image file, and `fsfreeze` inherits that lock. So neither another
//!   copy nor the next driver thaws a volume while a freeze is still in progress.
//!
//! # Limits
//!
//! A freeze can end while its note remains, if somebody else thaws the volume or the driver is
//! killed at that moment. The driver then also thaws a freeze that somebody else has started since.
//!
//! A killed driver leaves the volume frozen until the driver runs again. A normal shutdown has the
//! same effect if the copy takes over 25 seconds.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use csi_node::{At, kernel_can_discard_journal, protect_journal_before_freeze};
use tonic::Status;

use crate::host_mounts::PinnedPath;
use crate::images::{ImageDir, remove_if_exists};
use crate::loop_device::LoopDevice;
use crate::os_util::{is_absent, read_mounts};

/// How long a stopping driver tries to thaw its frozen volumes.
///
/// Together with the wait for running calls, this stays within the 30 s after which Kubernetes
/// kills the driver.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a filesystem may hang while an old kernel checks it for failed writes.
const JOURNAL_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The text that shows that `fsfreeze` has succeeded. The driver appends it to the file that it
/// keeps in the directory `freezes` for each volume that it freezes.
const FROZEN_MARKER: &str = "\nfrozen\n";

/// Freezes and thaws the filesystems of one pool's volumes. For each frozen volume, it keeps a file
/// in the directory `freezes`, so that a restarted driver knows which volumes to thaw.
#[derive(Clone)]
pub(super) struct Freezer {
    notes_dir: PinnedPath,
    /// Whether the driver is shutting down, and must therefore start no new freeze.
    is_stopping: Arc<AtomicBool>,
}

/// An open image file whose filesystem can be frozen and thawed.
///
/// [`Freezer::lock`] returns this value with an exclusive lock on the file. While the lock is held,
/// no other snapshot or clone of the image runs, and no `fsfreeze` process of a killed driver is
/// still working on the image.
pub(super) struct LockedImage {
    pub(super) file: File,
    image: PinnedPath,
    /// The path of a file that the driver creates before it freezes this volume, and removes after
    /// the thaw. After a crash, the file shows that the volume may still be frozen.
    note: PinnedPath,
    is_stopping: Arc<AtomicBool>,
}

impl Freezer {
    pub(super) fn new(notes_dir: PinnedPath) -> Self {
        Self { notes_dir, is_stopping: Arc::default() }
    }

    /// Creates the pool's directory `freezes`, in which the driver lists the volumes that it has
    /// frozen.
    pub(super) fn create_notes_dir(&self) {
        // If the disk is full, the first copy tries again.
        let _ = fs::create_dir(&self.notes_dir);
    }

    /// Returns the image paths of the volumes that the driver has possibly frozen and not yet
    /// thawed. Each of these volumes has a file (a "note") in the pool's directory `freezes`.
    pub(super) fn images_with_notes(&self, volumes: &ImageDir) -> Vec<PinnedPath> {
        let notes = fs::read_dir(&self.notes_dir).into_iter().flatten().flatten();
        notes.map(|note| volumes.resolve_file(note.file_name())).collect()
    }

    /// Opens an image file and locks it exclusively. Waits while another snapshot or clone
    /// operation holds the lock.
    pub(super) fn lock(&self, image: &PinnedPath) -> Result<LockedImage, Status> {
        let locked = self.open_without_lock(image)?;
        locked.file.lock().at(image.display_path())?;
        Ok(locked)
    }

    /// Thaws a volume that a killed driver has left frozen, and removes the file that lists the
    /// volume as frozen.
    ///
    /// The function waits if the kernel is still busy with the freeze.
    pub(super) fn thaw_after_crash(&self, image: &PinnedPath) -> Result<(), Status> {
        if is_absent(image) {
            return remove_if_exists(&self.note_path(image));
        }
        let locked = self.lock(image)?;
        match LoopDevice::for_image(image)? {
            Some(device) => locked.thaw(device),
            None => remove_if_exists(&locked.note),
        }
    }

    /// Prevents new freezes, and thaws the volumes that are frozen for a snapshot or clone that is
    /// still in progress.
    ///
    /// That snapshot or clone then fails if a pod writes to the volume before all data is copied.
    pub(super) fn thaw_all_for_shutdown(&self, volumes: &ImageDir) {
        self.is_stopping.store(true, Ordering::SeqCst);
        for image in &self.images_with_notes(volumes) {
            let Ok(opened) = self.open_without_lock(image) else { continue };
            // Each volume gets a thread. While a freeze is still in progress, a thaw fails or
            // hangs.
            let _ = thread::Builder::new().spawn(move || opened.thaw_until_note_is_gone());
        }
        let start = Instant::now();
        while !self.images_with_notes(volumes).is_empty() && start.elapsed() < SHUTDOWN_TIMEOUT {
            thread::sleep(POLL_INTERVAL);
        }
        for image in self.images_with_notes(volumes) {
            tracing::warn!(%image, "the filesystem may stay frozen until the driver runs again");
        }
    }

    fn open_without_lock(&self, image: &PinnedPath) -> Result<LockedImage, Status> {
        Ok(LockedImage {
            file: File::open(image).at(image.display_path())?,
            image: image.clone(),
            note: self.note_path(image),
            is_stopping: Arc::clone(&self.is_stopping),
        })
    }

    fn note_path(&self, image: &PinnedPath) -> PinnedPath {
        self.notes_dir.join(image.display_path().file_name().unwrap_or_default())
    }
}

impl LockedImage {
    /// Freezes the volume's filesystem, so that the image can be copied. Call [`thaw`](Self::thaw)
    /// afterwards, even after an error.
    ///
    /// The function does nothing and succeeds if another program has already frozen the filesystem,
    /// or if the filesystem is mounted only in another container. Writes can then occur at any
    /// time, so compare [`write_counter`](Self::write_counter) before and after the copy.
    pub(super) fn freeze(&self, device: LoopDevice) -> Result<(), Status> {
        self.thaw(device)?;
        if kernel_can_discard_journal()
            && let Some(mount_point) = find_writable_mount(device)?
        {
            // This can leave no writable mount.
            protect_journal_before_freeze(&device.path(), &mount_point, JOURNAL_CHECK_TIMEOUT)?;
        }
        let Some(mount_point) = find_writable_mount(device)? else { return Ok(()) };
        let note_path = self.note.display_path();
        fs::create_dir_all(self.note.parent().unwrap_or(&self.note)).at(note_path)?;
        let mut note = File::create(&self.note).at(note_path)?;
        note.write_all(self.freeze_counters(device).as_bytes()).at(note_path)?;
        if self.is_stopping.load(Ordering::SeqCst) {
            return Err(Status::unavailable("the driver is stopping"));
        }
        if self.run_fsfreeze("--freeze", &mount_point, "Device or resource busy")? {
            note.write_all(FROZEN_MARKER.as_bytes()).at(note_path)
        } else {
            tracing::info!(image = %self.image, "filesystem already frozen; copying it as it is");
            fs::remove_file(&self.note).at(note_path)
        }
    }

    /// Thaws the volume's filesystem if the driver has frozen it, and removes the file that lists
    /// the volume as frozen.
    ///
    /// If that file cannot be read because the pool's disk has failed, the function thaws the
    /// filesystem anyway. A pod that waits for a frozen filesystem cannot terminate.
    pub(super) fn thaw(&self, device: LoopDevice) -> Result<(), Status> {
        if is_absent(&self.note) {
            return Ok(());
        }
        self.unfreeze_if_frozen_by_driver(device)?;
        remove_if_exists(&self.note)
    }

    /// Returns a value that changes with each write to the image.
    ///
    /// The value is the loop device's count of written sectors, or the image's modification time if
    /// the device has no statistics. The count is better, because it ignores the discards that a
    /// frozen ext4 continues to send.
    pub(super) fn write_counter(&self, device: LoopDevice) -> String {
        if let Some(statistics) = device.read_sysfs("stat")
            && device.read_sysfs("queue/iostats").as_deref() != Some("0")
            && let Some(sectors_written) = statistics.split_whitespace().nth(6)
        {
            return sectors_written.to_owned();
        }
        let modified = self.file.metadata().map(|stat| (stat.mtime(), stat.mtime_nsec())).ok();
        format!("{modified:?}")
    }

    /// Tries to thaw the volume again and again, for as long as the file exists that lists the
    /// volume as frozen. This function removes that file after a successful thaw, and so does the
    /// snapshot or clone operation when it ends.
    fn thaw_until_note_is_gone(&self) {
        while !is_absent(&self.note) {
            if let Ok(Some(device)) = LoopDevice::for_image(&self.image)
                && self.unfreeze_if_frozen_by_driver(device).is_ok_and(|was_frozen| was_frozen)
            {
                let _ = fs::remove_file(&self.note);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Unfreezes the volume's filesystem if the driver, and not another program, has frozen it.
    /// Returns whether the function has unfrozen the filesystem.
    fn unfreeze_if_frozen_by_driver(&self, device: LoopDevice) -> Result<bool, Status> {
        let is_frozen_by_driver = match fs::read_to_string(&self.note) {
            Ok(note) => !note.is_empty() && note != self.freeze_counters(device),
            Err(error) => error.kind() != ErrorKind::NotFound,
        };
        if !is_frozen_by_driver {
            return Ok(false);
        }
        let Some(mount_point) = find_writable_mount(device)? else { return Ok(false) };
        self.run_fsfreeze("--unfreeze", &mount_point, "Invalid argument")
    }

    /// Returns I/O counters of the volume as text. The act of freezing changes the counters, and
    /// they then stay the same until the thaw. After a crash, the driver compares them to find out
    /// whether its `fsfreeze` has taken effect.
    ///
    /// An ext4 writes its superblock when it is frozen. An idle XFS writes nothing, but counts a
    /// flush of its log.
    fn freeze_counters(&self, device: LoopDevice) -> String {
        let xfs_stats_path = format!("/sys/fs/xfs/loop{}/stats/stats", device.number);
        let xfs_stats = fs::read_to_string(xfs_stats_path).unwrap_or_default();
        let xfs_log_line = xfs_stats.lines().find(|line| line.starts_with("log "));
        format!("{} {xfs_log_line:?}", self.write_counter(device))
    }

    /// Runs `fsfreeze` with `flag`, which is `--freeze` or `--unfreeze`. Returns true on success.
    /// Returns false if the filesystem was already frozen or unfrozen, which `fsfreeze` reports
    /// with an error that contains `already_done_message`.
    fn run_fsfreeze(
        &self,
        flag: &str,
        mount_point: &Path,
        already_done_message: &str,
    ) -> Result<bool, Status> {
        let mut command = Command::new("fsfreeze");
        command.arg(flag).arg(mount_point).env("LC_ALL", "C");
        // The kernel finishes a freeze even if `fsfreeze` is killed. So the command has no timeout,
        // and it holds the image's lock through its standard input until the freeze is complete.
        command.stdin(self.file.try_clone().at(self.image.display_path())?);
        let output = command.output().at("fsfreeze")?;
        let message = String::from_utf8_lossy(&output.stderr);
        if output.status.success() {
            return Ok(true);
        }
        if message.contains(already_done_message) {
            return Ok(false);
        }
        Err(Status::internal(format!("fsfreeze: {}: {}", output.status, message.trim())))
    }
}

/// Returns a mount point at which the whole filesystem on a loop device is mounted read-write, and
/// which no other mount hides.
fn find_writable_mount(device: LoopDevice) -> Result<Option<PathBuf>, Status> {
    let device_path = device.path();
    let mounts = read_mounts()?;
    let device_number = fs::metadata(&device_path).at(&device_path)?.rdev();
    let mount = mounts.iter().find(|mount| {
        let is_whole_filesystem = mount.device == device_number && mount.root.parent().is_none();
        is_whole_filesystem && mount.has_fs_option("rw") && mounts.at(&mount.point) == Some(mount)
    });
    Ok(mount.map(|mount| mount.point.clone()))
}
