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

use csi_node::At;
use tonic::Status;

use crate::host_mounts::PinnedPath;
use crate::images::ImageDir;
use crate::loop_device::LoopDevice;
use crate::os_util::{is_absent, mounts};

/// With the wait for running calls, this is within the 30 s after which Kubernetes kills the driver.
const STOP_LIMIT: Duration = Duration::from_secs(15);
const INTERVAL: Duration = Duration::from_millis(100);

const FROZEN: &str = "\nfrozen\n";

/// Freezes and thaws the volumes of one pool, and keeps a note file for each freeze.
#[derive(Clone)]
pub(super) struct Freezer {
    dir: PinnedPath,
    /// Whether the driver is shutting down, and must therefore start no new freeze.
    is_stopping: Arc<AtomicBool>,
}

/// An open image file whose filesystem can be frozen and thawed.
///
/// [`Freezer::lock`] returns this value with a lock on the file. The lock excludes other copies,
/// and any `fsfreeze` process that a killed driver has left running.
pub(super) struct LockedImage {
    pub(super) file: File,
    image: PinnedPath,
    /// The path of the note file that exists while the driver may have frozen this volume.
    note: PinnedPath,
    is_stopping: Arc<AtomicBool>,
}

impl Freezer {
    pub(super) fn new(dir: PinnedPath) -> Self {
        Self { dir, is_stopping: Arc::default() }
    }

    /// Returns whether no version with notes has run here before.
    pub(super) fn create_dir(&self) -> bool {
        let is_new = is_absent(&self.dir);
        // If the disk is full, the first copy tries again.
        let _ = fs::create_dir(&self.dir);
        is_new
    }

    /// The volumes that we may have frozen.
    pub(super) fn images(&self, volumes: &ImageDir) -> Vec<PinnedPath> {
        let notes = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        notes.map(|note| volumes.follow(note.file_name())).collect()
    }

    /// Opens an image file and locks it exclusively. Waits while another copy holds the lock.
    pub(super) fn lock(&self, image: &PinnedPath) -> Result<LockedImage, Status> {
        let locked = self.open(image)?;
        locked.file.lock().at(image.display_path())?;
        Ok(locked)
    }

    /// Ends a freeze that a killed driver has left. The kernel may still be busy with it.
    pub(super) fn recover(&self, image: &PinnedPath) -> Result<(), Status> {
        if is_absent(image) {
            return remove_note(&self.note(image));
        }
        let locked = self.lock(image)?;
        match LoopDevice::of(image)? {
            Some(device) => locked.thaw(device),
            None => remove_note(&locked.note),
        }
    }

    /// Ends the freezes of copies that still run. These fail if a pod writes before they end.
    pub(super) fn stop(&self, volumes: &ImageDir) {
        self.is_stopping.store(true, Ordering::SeqCst);
        for locked in self.images(volumes).iter().filter_map(|image| self.open(image).ok()) {
            // A freeze that is not complete cannot be thawed yet, or lets the thaw hang.
            let _ = thread::Builder::new().spawn(move || {
                while !is_absent(&locked.note) {
                    if let Ok(Some(device)) = LoopDevice::of(&locked.image)
                        && locked.unfreeze(device).is_ok_and(|was_frozen| was_frozen)
                    {
                        let _ = fs::remove_file(&locked.note);
                    }
                    thread::sleep(INTERVAL);
                }
            });
        }
        let start = Instant::now();
        while !self.images(volumes).is_empty() && start.elapsed() < STOP_LIMIT {
            thread::sleep(INTERVAL);
        }
        for image in self.images(volumes) {
            tracing::warn!(%image, "the filesystem may stay frozen until the driver runs again");
        }
    }

    /// Thaws a volume that an earlier driver version may have frozen. Those versions wrote no
    /// freeze notes, so the function thaws the volume whoever has frozen it.
    pub(super) fn thaw_without_note(
        &self,
        image: &PinnedPath,
        device: LoopDevice,
    ) -> Result<(), Status> {
        self.open(image)?.thaw_any(device).map(drop)
    }

    fn open(&self, image: &PinnedPath) -> Result<LockedImage, Status> {
        let (file, is_stopping) =
            (File::open(image).at(image.display_path())?, Arc::clone(&self.is_stopping));
        Ok(LockedImage { file, image: image.clone(), note: self.note(image), is_stopping })
    }

    fn note(&self, image: &PinnedPath) -> PinnedPath {
        self.dir.join(image.display_path().file_name().unwrap_or_default())
    }
}

impl LockedImage {
    /// Freezes the volume's filesystem, so that the image can be copied. Call [`thaw`](Self::thaw)
    /// afterwards, even after an error.
    ///
    /// The function also succeeds if another program has frozen the filesystem, or if only another
    /// container has it mounted. Writes can then occur at any time, so the caller has to check
    /// [`write_counter`](Self::write_counter).
    pub(super) fn freeze(&self, device: LoopDevice) -> Result<(), Status> {
        self.thaw(device)?;
        let Some(point) = mount_point(device)? else { return Ok(()) };
        fs::create_dir_all(self.note.parent().unwrap_or(&self.note))
            .at(self.note.display_path())?;
        let mut note = File::create(&self.note).at(self.note.display_path())?;
        note.write_all(self.counters(device).as_bytes()).at(self.note.display_path())?;
        if self.is_stopping.load(Ordering::SeqCst) {
            return Err(Status::unavailable("the driver is stopping"));
        }
        if self.fsfreeze("--freeze", &point, "Device or resource busy")? {
            note.write_all(FROZEN.as_bytes()).at(self.note.display_path())
        } else {
            tracing::info!(image = %self.image, "filesystem already frozen; copying it as it is");
            fs::remove_file(&self.note).at(self.note.display_path())
        }
    }

    /// Thaws the volume's filesystem if the driver has frozen it, and removes the freeze note.
    ///
    /// The function also thaws if the note cannot be read because the pool's disk has failed. A pod
    /// that waits for a frozen filesystem cannot terminate.
    pub(super) fn thaw(&self, device: LoopDevice) -> Result<(), Status> {
        if is_absent(&self.note) {
            return Ok(());
        }
        self.unfreeze(device)?;
        remove_note(&self.note)
    }

    /// Changes with each write to the image. A frozen ext4 goes on discarding what it has freed.
    pub(super) fn writes(&self, device: LoopDevice) -> String {
        let counts =
            device.read("stat").filter(|_| device.read("queue/iostats").as_deref() != Some("0"));
        match counts.as_ref().and_then(|counts| counts.split_whitespace().nth(6)) {
            Some(sectors) => sectors.to_owned(),
            None => {
                format!("{:?}", self.file.metadata().map(|it| (it.mtime(), it.mtime_nsec())).ok())
            }
        }
    }

    /// Returns whether it has thawed the file system.
    fn unfreeze(&self, device: LoopDevice) -> Result<bool, Status> {
        let is_ours = match fs::read_to_string(&self.note) {
            Ok(note) => !note.is_empty() && note != self.counters(device),
            Err(error) => error.kind() != ErrorKind::NotFound,
        };
        Ok(is_ours && self.thaw_any(device)?)
    }

    fn thaw_any(&self, device: LoopDevice) -> Result<bool, Status> {
        let point = mount_point(device)?;
        point.map_or(Ok(false), |point| self.fsfreeze("--unfreeze", &point, "Invalid argument"))
    }

    /// They change when a file system freezes, and not while it is frozen. An ext4 writes its superblock.
    /// An idle XFS writes nothing, but counts that it has flushed its log.
    fn counters(&self, device: LoopDevice) -> String {
        let stats = fs::read_to_string(format!("/sys/fs/xfs/loop{}/stats/stats", device.0));
        let stats = stats.unwrap_or_default();
        let log = stats.lines().find(|line| line.starts_with("log "));
        format!("{} {log:?}", self.writes(device))
    }

    /// Returns false if the file system is in that state already, which the tool reports with `refusal`.
    fn fsfreeze(&self, flag: &str, point: &Path, refusal: &str) -> Result<bool, Status> {
        let mut tool = Command::new("fsfreeze");
        // The kernel finishes a freeze although the tool is killed. So it has no time limit, and keeps
        // our lock until then.
        tool.arg(flag)
            .arg(point)
            .env("LC_ALL", "C")
            .stdin(self.file.try_clone().at(self.image.display_path())?);
        let output = tool.output().at("fsfreeze")?;
        let message = String::from_utf8_lossy(&output.stderr);
        if output.status.success() || message.contains(refusal) {
            return Ok(output.status.success());
        }
        Err(Status::internal(format!("fsfreeze: {}: {}", output.status, message.trim())))
    }
}

fn remove_note(note: &PinnedPath) -> Result<(), Status> {
    match fs::remove_file(note) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error).at(note.display_path()),
        _ => Ok(()),
    }
}

/// One place where the file system on a device is mounted for writing, and can be reached.
fn mount_point(device: LoopDevice) -> Result<Option<PathBuf>, Status> {
    let (path, mounts) = (device.path(), mounts()?);
    let number = fs::metadata(&path).at(&path)?.rdev();
    let mut own = mounts.iter().filter(|it| it.device == number && it.root.parent().is_none());
    let mount = own.find(|it| it.has_fs_option("rw") && mounts.at(&it.point) == Some(it));
    Ok(mount.map(|mount| mount.point.clone()))
}
