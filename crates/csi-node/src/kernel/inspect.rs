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

use super::device::Device;
use super::mount_point::{PLACE, Point, View};
use crate::error::At;

/// What a filesystem answers that was shut down or has lost its server.
const DEAD: [Errno; 6] =
    [Errno::IO, Errno::NOTCONN, Errno::CONNABORTED, Errno::STALE, Errno::HOSTDOWN, Errno::NODEV];

/// Since when a thread waits for each subject. It has that open, so the kernel does not reuse the number.
static ASKED: Mutex<BTreeMap<Subject, Instant>> = Mutex::new(BTreeMap::new());
static ANSWERED: Condvar = Condvar::new();

/// The kernel's number for ext4.
const EXT4: u32 = 0xef53;

/// No file has this attribute.
const ATTRIBUTE: &str = "user.csi-node";

pub(crate) const TURNED_READ_ONLY: &str = "the filesystem has turned read-only";

/// What a mount shows, or why no pod should get it. One that does not answer may recover, and is an
/// error instead.
pub(crate) fn look(point: &Point, limit: Duration) -> Result<Result<View, String>, Status> {
    let answer = ask(point, limit, |path| {
        let view = View::at(path)?;
        // For an ext4 that is shut down, a cache has answered so far.
        match getxattr(path, ATTRIBUTE, &mut [0u8; 0]) {
            Err(error) if DEAD.contains(&error) => Err(error),
            _ => Ok(view),
        }
    })?;
    match answer {
        Err(error) if DEAD.contains(&error) => {
            Ok(Err(format!("the filesystem has stopped working: {error}")))
        }
        view => view.map(Ok).at(&point.path),
    }
}

/// Whether an ext4 refuses writes although its flags allow them. Many kernels show that nowhere, and
/// none does before it has noticed that its journal was aborted.
///
/// This changes nothing, but waits like a write while the filesystem is frozen.
pub(crate) fn refuses_writes(point: &Point, view: &View, limit: Duration) -> Result<bool, Status> {
    if view.magic != EXT4 || view.is_read_only() {
        return Ok(false);
    }
    let answer = ask(point, limit, |path| removexattr(path, ATTRIBUTE))?;
    Ok(matches!(answer, Err(Errno::ROFS | Errno::IO)))
}

/// Makes system calls on a mount point, with a time limit. A mount that hangs costs one thread,
/// however often it is asked.
pub(crate) fn ask<T: Send + 'static>(
    point: &Point,
    limit: Duration,
    question: impl FnOnce(&Path) -> T + Send + 'static,
) -> Result<T, Status> {
    let question = move |path: &Path| {
        let _mount = open(path, PLACE | OFlags::NOFOLLOW, Mode::empty());
        question(path)
    };
    in_turn(Subject::Mount(point.id), &point.path, limit, question)
}

/// The same for a disk.
pub(crate) fn ask_disk<T: Send + 'static>(
    device: &Device,
    limit: Duration,
    question: fn(&Device) -> T,
) -> Result<T, Status> {
    let (copy, path) = (device.try_clone()?, device.to_string());
    in_turn(Subject::Disk(device.number), path.as_ref(), limit, move |_| question(&copy))
}

/// Makes system calls on a thread of their own. None if they have not returned in time.
pub(crate) fn within<T: Send + 'static>(
    path: &Path,
    limit: Duration,
    calls: impl FnOnce(&Path) -> T + Send + 'static,
) -> Result<Option<T>, Status> {
    let owned = path.to_owned();
    match run_with_timeout("ask-mount", limit, move || calls(&owned)) {
        Err(error) if error.kind() == ErrorKind::TimedOut => Ok(None),
        result => result.map(Some).at(path),
    }
}

fn in_turn<T: Send + 'static>(
    subject: Subject,
    path: &Path,
    limit: Duration,
    question: impl FnOnce(&Path) -> T + Send + 'static,
) -> Result<T, Status> {
    let hangs = || {
        let what = if let Subject::Mount(_) = subject { "the mount at" } else { "the disk" };
        Status::deadline_exceeded(format!(
            "{what} {} has not responded for {limit:?}",
            path.display()
        ))
    };
    let turn = Turn::take(subject, limit).ok_or_else(hangs)?;
    let question = move |path: &Path| {
        let _turn = turn;
        question(path)
    };
    within(path, limit, question)?.ok_or_else(hangs)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Mount(u64),
    Disk(u64),
}

/// The right to ask a subject.
struct Turn(Subject);

impl Turn {
    /// None if an earlier question gets no answer in time.
    fn take(subject: Subject, limit: Duration) -> Option<Self> {
        let mut asked = ASKED.lock();
        while let Some(since) = asked.get(&subject) {
            let left = limit.checked_sub(since.elapsed())?;
            ANSWERED.wait_for(&mut asked, left);
        }
        asked.insert(subject, Instant::now());
        Some(Self(subject))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        ASKED.lock().remove(&self.0);
        ANSWERED.notify_all();
    }
}
