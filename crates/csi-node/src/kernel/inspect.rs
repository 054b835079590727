//! Inspects mounts and disks with a timeout, because they may be broken or may never respond.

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

/// What a filesystem answers that was shut down or has lost its server.
const DEAD_MOUNT_ERRORS: [Errno; 6] =
    [Errno::IO, Errno::NOTCONN, Errno::CONNABORTED, Errno::STALE, Errno::HOSTDOWN, Errno::NODEV];

/// Since when a thread waits for each subject. It has that open, so the kernel does not reuse the number.
static LOCKED_SINCE: Mutex<BTreeMap<InspectionTarget, Instant>> = Mutex::new(BTreeMap::new());
static LOCK_RELEASED: Condvar = Condvar::new();

/// The kernel's number for ext4.
const EXT4_MAGIC: u32 = 0xef53;

/// No file has this attribute.
const PROBE_XATTR: &str = "user.csi-node";

pub(crate) const TURNED_READ_ONLY: &str = "the filesystem has turned read-only";

/// What a mount shows, or why no pod should get it. One that does not answer may recover, and is an
/// error instead.
pub(crate) fn stat_mount(
    point: &MountPoint,
    timeout: Duration,
) -> Result<Result<PathStat, String>, Status> {
    let answer = call_on_mount(point, timeout, |path| {
        let view = PathStat::at(path)?;
        // For an ext4 that is shut down, a cache has answered so far.
        match getxattr(path, PROBE_XATTR, &mut [0u8; 0]) {
            Err(error) if DEAD_MOUNT_ERRORS.contains(&error) => Err(error),
            _ => Ok(view),
        }
    })?;
    match answer {
        Err(error) if DEAD_MOUNT_ERRORS.contains(&error) => {
            Ok(Err(format!("the filesystem has stopped working: {error}")))
        }
        view => view.map(Ok).at(&point.path),
    }
}

/// Whether an ext4 refuses writes although its flags allow them. Many kernels show that nowhere, and
/// none does before it has noticed that its journal was aborted.
///
/// This changes nothing, but waits like a write while the filesystem is frozen.
pub(crate) fn refuses_writes(
    point: &MountPoint,
    view: &PathStat,
    timeout: Duration,
) -> Result<bool, Status> {
    if view.magic != EXT4_MAGIC || view.is_read_only() {
        return Ok(false);
    }
    let answer = call_on_mount(point, timeout, |path| removexattr(path, PROBE_XATTR))?;
    Ok(matches!(answer, Err(Errno::ROFS | Errno::IO)))
}

/// Makes system calls on a mount point, with a time limit. A mount that hangs costs one thread,
/// however often it is asked.
pub(crate) fn call_on_mount<T: Send + 'static>(
    point: &MountPoint,
    timeout: Duration,
    question: impl FnOnce(&Path) -> T + Send + 'static,
) -> Result<T, Status> {
    let question = move |path: &Path| {
        let _mount = open(path, PATH_ONLY | OFlags::NOFOLLOW, Mode::empty());
        question(path)
    };
    call_with_lock(InspectionTarget::Mount(point.id), &point.path, timeout, question)
}

/// The same for a disk.
pub(crate) fn call_on_disk<T: Send + 'static>(
    device: &BlockDevice,
    timeout: Duration,
    question: fn(&BlockDevice) -> T,
) -> Result<T, Status> {
    let (copy, path) = (device.try_clone()?, device.to_string());
    call_with_lock(InspectionTarget::Disk(device.number), path.as_ref(), timeout, move |_| {
        question(&copy)
    })
}

/// Makes system calls on a thread of their own. None if they have not returned in time.
pub(crate) fn call_with_timeout<T: Send + 'static>(
    path: &Path,
    timeout: Duration,
    calls: impl FnOnce(&Path) -> T + Send + 'static,
) -> Result<Option<T>, Status> {
    let owned = path.to_owned();
    match run_with_timeout("ask-mount", timeout, move || calls(&owned)) {
        Err(error) if error.kind() == ErrorKind::TimedOut => Ok(None),
        result => result.map(Some).at(path),
    }
}

fn call_with_lock<T: Send + 'static>(
    subject: InspectionTarget,
    path: &Path,
    timeout: Duration,
    question: impl FnOnce(&Path) -> T + Send + 'static,
) -> Result<T, Status> {
    let hangs = || {
        let what =
            if let InspectionTarget::Mount(_) = subject { "the mount at" } else { "the disk" };
        Status::deadline_exceeded(format!(
            "{what} {} has not responded for {timeout:?}",
            path.display()
        ))
    };
    let turn = InspectionLock::acquire(subject, timeout).ok_or_else(hangs)?;
    let question = move |path: &Path| {
        let _turn = turn;
        question(path)
    };
    call_with_timeout(path, timeout, question)?.ok_or_else(hangs)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InspectionTarget {
    Mount(u64),
    Disk(u64),
}

/// The right to ask a subject.
struct InspectionLock(InspectionTarget);

impl InspectionLock {
    /// None if an earlier question gets no answer in time.
    fn acquire(subject: InspectionTarget, timeout: Duration) -> Option<Self> {
        let mut asked = LOCKED_SINCE.lock();
        while let Some(since) = asked.get(&subject) {
            let left = timeout.checked_sub(since.elapsed())?;
            LOCK_RELEASED.wait_for(&mut asked, left);
        }
        asked.insert(subject, Instant::now());
        Some(Self(subject))
    }
}

impl Drop for InspectionLock {
    fn drop(&mut self) {
        LOCKED_SINCE.lock().remove(&self.0);
        LOCK_RELEASED.notify_all();
    }
}
