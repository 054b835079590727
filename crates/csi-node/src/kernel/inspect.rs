//! Inspects mounts and disks with a timeout, because they may be broken or may never respond.
//!
//! A system call that hangs cannot be cancelled. So each inspection runs on its own thread, and the
//! caller stops waiting after the timeout. The thread holds an [`InspectionLock`] for its mount or
//! disk until the system call returns. Later inspections wait for that lock and start no thread, so
//! a hung mount or disk costs at most one thread.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use csi_identity::run_with_timeout;
use parking_lot::{Condvar, Mutex};
use rustix::fs::{Mode, OFlags, getxattr, open, removexattr};
use rustix::io::Errno;
use tonic::Status;

use super::device::BlockDevice;
use super::mount_point::{MountPoint, PATH_ONLY, PathStat};
use crate::error::At;

/// The errors that a filesystem returns after it was shut down or has lost its server.
const DEAD_MOUNT_ERRORS: [Errno; 6] =
    [Errno::IO, Errno::NOTCONN, Errno::CONNABORTED, Errno::STALE, Errno::HOSTDOWN, Errno::NODEV];

/// The table of held inspection locks: each mount or disk on which a thread is running a system
/// call that may hang, with the time at which the thread took the lock.
///
/// The thread keeps its mount or disk open, so the kernel does not reuse the ID in the key.
static LOCKED_SINCE: Mutex<BTreeMap<InspectionTarget, Instant>> = Mutex::new(BTreeMap::new());
/// Wakes the waiting threads when an entry is removed from [`LOCKED_SINCE`].
static LOCK_RELEASED: Condvar = Condvar::new();

/// The magic number that `statfs` returns for ext4.
const EXT4_MAGIC: u32 = 0xef53;

/// The name of an extended attribute that no file has. Reading or removing this attribute tests a
/// filesystem without changing it.
const PROBE_XATTR: &str = "user.csi-node";

/// Returns the device, inode and flags of a mount, and checks that its filesystem is alive.
///
/// The inner error is the reason why the filesystem is dead, so that no pod may use it. The outer
/// error means that the check has failed, for example for a hung mount that may still recover.
pub(crate) fn stat_mount(
    mount_point: &MountPoint,
    timeout: Duration,
) -> Result<Result<PathStat, String>, Status> {
    let result = call_on_mount(mount_point, timeout, |path| {
        let stat = PathStat::at(path)?;
        // An ext4 that is shut down still serves the call above from a cache, but not this call.
        match getxattr(path, PROBE_XATTR, &mut [0u8; 0]) {
            Err(error) if DEAD_MOUNT_ERRORS.contains(&error) => Err(error),
            _ => Ok(stat),
        }
    })?;
    match result {
        Ok(stat) => Ok(Ok(stat)),
        Err(error) if DEAD_MOUNT_ERRORS.contains(&error) => {
            Ok(Err(format!("the filesystem has stopped working: {error}")))
        }
        Err(error) => Err(error).at(&mount_point.path),
    }
}

/// Returns whether an ext4 filesystem refuses writes although its mount flags allow them.
///
/// That happens after an error, such as an aborted journal, and the mount table often does not show
/// it. So this function tries to remove an extended attribute that does not exist. The check
/// changes nothing, but blocks while the filesystem is frozen.
pub(crate) fn refuses_writes(
    mount_point: &MountPoint,
    stat: &PathStat,
    timeout: Duration,
) -> Result<bool, Status> {
    if stat.magic != EXT4_MAGIC || stat.is_read_only() {
        return Ok(false);
    }
    let result = call_on_mount(mount_point, timeout, |path| removexattr(path, PROBE_XATTR))?;
    Ok(matches!(result, Err(Errno::ROFS | Errno::IO)))
}

/// Runs `operation` with the path of a mount, and fails with DEADLINE_EXCEEDED after `timeout`.
///
/// A mount that hangs blocks only one thread, however often this function is called for it.
pub(crate) fn call_on_mount<T: Send + 'static>(
    mount_point: &MountPoint,
    timeout: Duration,
    operation: impl FnOnce(&Path) -> T + Send + 'static,
) -> Result<T, Status> {
    let operation = move |path: &Path| {
        // While the mount is open, the kernel cannot give its ID to another mount.
        let _open_mount = open(path, PATH_ONLY | OFlags::NOFOLLOW, Mode::empty());
        operation(path)
    };
    call_with_lock(InspectionTarget::Mount(mount_point.id), &mount_point.path, timeout, operation)
}

/// Runs `operation` on a disk, and fails with DEADLINE_EXCEEDED after `timeout`.
///
/// A disk that hangs blocks only one thread, however often this function is called for it.
pub(crate) fn call_on_disk<T: Send + 'static>(
    device: &BlockDevice,
    timeout: Duration,
    operation: fn(&BlockDevice) -> T,
) -> Result<T, Status> {
    let cloned_device = device.try_clone()?;
    let path = device.to_string();
    let target = InspectionTarget::Disk(device.number);
    call_with_lock(target, path.as_ref(), timeout, move |_| operation(&cloned_device))
}

/// Runs `operation` on a new thread, and returns `None` if it has not finished within `timeout`.
pub(crate) fn call_with_timeout<T: Send + 'static>(
    path: &Path,
    timeout: Duration,
    operation: impl FnOnce(&Path) -> T + Send + 'static,
) -> Result<Option<T>, Status> {
    let owned_path = path.to_owned();
    match run_with_timeout("ask-mount", timeout, move || operation(&owned_path)) {
        Err(error) if error.kind() == ErrorKind::TimedOut => Ok(None),
        result => result.map(Some).at(path),
    }
}

/// Takes the lock of a mount or disk, and runs `operation` on a new thread that holds the lock.
///
/// Fails with DEADLINE_EXCEEDED if this operation or an earlier operation on `target` hangs.
fn call_with_lock<T: Send + 'static>(
    target: InspectionTarget,
    path: &Path,
    timeout: Duration,
    operation: impl FnOnce(&Path) -> T + Send + 'static,
) -> Result<T, Status> {
    let timeout_error = || {
        let subject = match target {
            InspectionTarget::Mount(_) => "the mount at",
            InspectionTarget::Disk(_) => "the disk",
        };
        let path = path.display();
        Status::deadline_exceeded(format!("{subject} {path} has not responded for {timeout:?}"))
    };
    let lock = InspectionLock::acquire(target, timeout).ok_or_else(timeout_error)?;
    let operation = move |path: &Path| {
        let _lock = lock;
        operation(path)
    };
    call_with_timeout(path, timeout, operation)?.ok_or_else(timeout_error)
}

/// A mount or a disk that only one thread at a time may inspect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InspectionTarget {
    /// A mount, identified by its mount ID.
    Mount(u64),
    /// A disk, identified by its device number.
    Disk(u64),
}

/// A guard that gives one thread the exclusive right to inspect a mount or a disk.
struct InspectionLock(InspectionTarget);

impl InspectionLock {
    /// Waits for the lock of a mount or disk. Returns `None` as soon as another thread has held the
    /// lock for longer than `timeout`, which means that the mount or disk hangs.
    fn acquire(target: InspectionTarget, timeout: Duration) -> Option<Self> {
        let mut locked_since = LOCKED_SINCE.lock();
        while let Some(since) = locked_since.get(&target) {
            let remaining = timeout.checked_sub(since.elapsed())?;
            LOCK_RELEASED.wait_for(&mut locked_since, remaining);
        }
        locked_since.insert(target, Instant::now());
        Some(Self(target))
    }
}

impl Drop for InspectionLock {
    fn drop(&mut self) {
        LOCKED_SINCE.lock().remove(&self.0);
        LOCK_RELEASED.notify_all();
    }
}
