//! Asks mounts that may be broken, or may never answer.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use csi_identity::Mount;
use parking_lot::{Condvar, Mutex};
use rustix::fs::{getxattr, stat, statvfs};
use rustix::io::Errno;
use tonic::Status;

use crate::error::At;

/// What a file system answers that was shut down or has lost its server.
const DEAD: [Errno; 6] =
    [Errno::IO, Errno::NOTCONN, Errno::CONNABORTED, Errno::STALE, Errno::HOSTDOWN, Errno::NODEV];

/// Since when a thread waits for each mount. The kernel does not reuse the mount's ID meanwhile.
static ASKED: Mutex<BTreeMap<u64, Instant>> = Mutex::new(BTreeMap::new());
static ANSWERED: Condvar = Condvar::new();

/// Why no pod should get a mount. One that does not answer may recover, and is an error instead.
pub(crate) fn fault(mount: &Mount, limit: Duration) -> Result<Option<String>, Status> {
    // Which of the two an ext4 shows depends on the kernel.
    if mount.has_fs_option("emergency_ro") || (mount.has_fs_option("ro") && mount.has_option("rw"))
    {
        return Ok(Some("the file system has turned read-only".into()));
    }
    let answer = ask(mount, limit, |path| {
        // A cache answers the first two for an ext4 that is shut down.
        statvfs(path)?;
        stat(path)?;
        getxattr(path, "user.csi-node", &mut [0u8; 0]).map(drop)
    })?;
    Ok(match answer {
        Err(error) if DEAD.contains(&error) => {
            Some(format!("the file system has stopped working: {error}"))
        }
        _ => None,
    })
}

/// Makes system calls on a mount point, with a time limit. A mount that hangs costs one thread,
/// however often it is asked.
pub(crate) fn ask<T: Send + 'static>(
    mount: &Mount,
    limit: Duration,
    question: fn(&Path) -> T,
) -> Result<T, Status> {
    let hangs = || {
        let path = mount.point.display();
        Status::deadline_exceeded(format!("the mount at {path} has not answered for {limit:?}"))
    };
    let turn = Turn::take(mount.id, limit).ok_or_else(hangs)?;
    let (path, (sender, answer)) = (mount.point.clone(), mpsc::sync_channel(1));
    let thread = thread::Builder::new().name("ask-mount".into()).spawn(move || {
        let _turn = turn;
        // The caller may have given up.
        let _ = sender.send(question(&path));
    });
    thread.at(&mount.point)?;
    answer.recv_timeout(limit).map_err(|_| hangs())
}

/// The right to ask a mount.
struct Turn(u64);

impl Turn {
    /// None if an earlier question gets no answer in time.
    fn take(mount: u64, limit: Duration) -> Option<Self> {
        let mut asked = ASKED.lock();
        while let Some(since) = asked.get(&mount) {
            let left = limit.checked_sub(since.elapsed())?;
            ANSWERED.wait_for(&mut asked, left);
        }
        asked.insert(mount, Instant::now());
        Some(Self(mount))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        ASKED.lock().remove(&self.0);
        ANSWERED.notify_all();
    }
}
