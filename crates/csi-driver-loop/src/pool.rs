//! A named directory for images, and how it is doing.
//!
//! Each pool has a thread that looks at its disk. Everything else reads what that thread has found, so
//! Probe, health and metrics agree, and none of them waits for a disk that hangs.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use csi_identity::Fault;
use csi_node::At;
use parking_lot::Mutex;
use rustix::fs::fstatvfs;
use tonic::Status;

use crate::id::{DEFAULT, is_label};
use crate::notes::{Note, Notes, place};
use crate::space::Room;
use crate::store::{Setup, Store, VOLUMES, is_empty, read_from_disk};
use crate::system::is_mount_point;
use crate::usage::Usage;

const INTERVAL: Duration = Duration::from_secs(2);
/// The next driver takes over as soon as the last one ends.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const SURVEY_INTERVAL: Duration = Duration::from_secs(10);
/// A disk hangs if it takes longer for what the kernel has cached.
const SHORT_LIMIT: Duration = Duration::from_secs(10);
/// The same for reading from it, and for work that grows with the volumes.
const LONG_LIMIT: Duration = Duration::from_secs(60);

/// The value of `--pool`.
#[derive(Clone)]
pub(crate) struct Named {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
}

pub(crate) struct Pool {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    seen: Mutex<Seen>,
    /// Another pool with the same disk ID. One is a copy, and nothing says which.
    pub(crate) twin: Mutex<Option<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum State {
    Ready,
    Full,
    ReadOnly,
    /// Its disk was here, and is not mounted.
    Missing,
    /// Its disk answers with errors.
    Failed,
    Hanging,
    /// Another driver has it.
    Busy,
    Starting,
    /// This node never had it, which is not a fault.
    Absent,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Health {
    pub(crate) state: State,
    /// Empty if it is ready.
    pub(crate) reason: String,
}

/// What the thread has found.
#[derive(Clone)]
pub(crate) struct Seen {
    pub(crate) health: Health,
    pub(crate) store: Option<Arc<Store>>,
    pub(crate) room: Option<Room>,
    pub(crate) usage: Option<Arc<Usage>>,
    /// When the disk has to have answered, while it is being asked.
    deadline: Option<Instant>,
}

impl FromStr for Named {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = match text.split_once('=') {
            Some((DEFAULT, _)) => "another name: the pool default is --data-dir",
            Some((name, _)) if !is_label(name) => "a name of lower-case letters, digits and dashes",
            Some((name, dir)) if dir.starts_with('/') => {
                return Ok(Self { name: name.to_owned(), dir: dir.into() });
            }
            _ => "NAME=DIR with an absolute path",
        };
        Err(format!("expected {expected}"))
    }
}

impl State {
    /// All but `Absent`, with their names in metrics.
    pub(crate) const NAMES: [(Self, &str); 8] = [
        (Self::Ready, "ready"),
        (Self::Full, "full"),
        (Self::ReadOnly, "read_only"),
        (Self::Missing, "missing"),
        (Self::Failed, "failed"),
        (Self::Hanging, "hanging"),
        (Self::Busy, "busy"),
        (Self::Starting, "starting"),
    ];

    /// Whether pods can write to its volumes. On a full disk, thick ones still have their space.
    pub(crate) fn is_up(self) -> bool {
        matches!(self, Self::Ready | Self::Full)
    }

    pub(crate) fn because(self, reason: impl Into<String>) -> Health {
        Health { state: self, reason: reason.into() }
    }
}

impl Health {
    pub(crate) fn fault(&self) -> Option<Fault> {
        match self.state {
            State::Ready | State::Absent => None,
            State::Full | State::ReadOnly => Some(Fault::Degraded(self.reason.clone())),
            _ => Some(Fault::Unreachable(self.reason.clone())),
        }
    }
}

impl From<Status> for Health {
    fn from(error: Status) -> Self {
        State::Failed.because(error.message())
    }
}

impl Seen {
    pub(crate) fn closed(health: Health) -> Self {
        Self { health, store: None, room: None, usage: None, deadline: None }
    }
}

impl Pool {
    pub(crate) fn start(Named { name, dir }: Named, setup: Arc<Setup>) -> io::Result<Arc<Self>> {
        let health = State::Starting.because(format!("{} is being opened", dir.display()));
        let pool = Arc::new(Self {
            name,
            dir,
            seen: Mutex::new(Seen::closed(health)),
            twin: Mutex::default(),
        });
        let watched = Arc::clone(&pool);
        thread::Builder::new().name("pool".into()).spawn(move || watched.watch(&setup))?;
        Ok(pool)
    }

    /// Answers from memory.
    pub(crate) fn seen(&self) -> Seen {
        let seen = self.seen.lock();
        if seen.deadline.is_some_and(|deadline| deadline < Instant::now()) {
            let reason = format!("{} does not answer", self.dir.display());
            return Seen::closed(State::Hanging.because(reason));
        }
        if let Some(twin) = &*self.twin.lock() {
            let reason = format!("pool {twin} has the same disk-id; keep only one of them");
            return Seen::closed(State::Failed.because(reason));
        }
        seen.clone()
    }

    pub(crate) fn health(&self) -> Health {
        self.seen().health
    }

    /// The ID of its disk, also while that hangs.
    pub(crate) fn disk_id(&self) -> Option<String> {
        self.seen.lock().store.as_ref()?.disk_id().map(str::to_owned)
    }

    /// Its directory, or why that cannot be read.
    pub(crate) fn store(&self) -> Result<Arc<Store>, String> {
        let Seen { store, health, .. } = self.seen();
        store.ok_or_else(|| self.describe(&health))
    }

    /// The same for new images.
    pub(crate) fn writable(&self) -> Result<Arc<Store>, String> {
        let Seen { store, health, .. } = self.seen();
        store.filter(|_| health.state.is_up()).ok_or_else(|| self.describe(&health))
    }

    pub(crate) fn describe(&self, health: &Health) -> String {
        format!("pool {}: {}", self.name, health.reason)
    }

    fn watch(&self, setup: &Setup) -> ! {
        let mut next_survey = Instant::now();
        loop {
            let seen = self.look(setup, &mut next_survey).unwrap_or_else(Seen::closed);
            let is_busy = seen.health.state == State::Busy;
            // Dropping the last store closes a file on its disk, so not under the lock.
            let old = std::mem::replace(&mut *self.seen.lock(), seen);
            drop(old);
            thread::sleep(if is_busy { BUSY_INTERVAL } else { INTERVAL });
        }
    }

    fn look(&self, setup: &Setup, next_survey: &mut Instant) -> Result<Seen, Health> {
        let Seen { store, usage, .. } = self.seen.lock().clone();
        self.allow(SHORT_LIMIT);
        let store = match store {
            Some(store) if store.is_there()? => store,
            Some(_) => return Err(State::Missing.because(self.gone(&setup.notes))),
            None => Arc::new(self.open(setup)?),
        };
        let (room, dir) = (store.disk.room()?, self.dir.display());
        let health = if !store.is_writable()? {
            State::ReadOnly.because(format!("{dir} is read-only"))
        } else if room.is_full() {
            State::Full.because(format!("{dir} is full"))
        } else {
            State::Ready.because("")
        };

        self.allow(LONG_LIMIT);
        if health.state.is_up() {
            store.thick.refill(&store.disk);
        }
        let usage = match usage {
            Some(usage) if Instant::now() < *next_survey => usage,
            _ => {
                *next_survey = Instant::now() + SURVEY_INTERVAL - INTERVAL;
                Arc::new(store.survey()?)
            }
        };
        Ok(Seen {
            health,
            store: Some(store),
            room: Some(room),
            usage: Some(usage),
            deadline: None,
        })
    }

    /// Sets the time for the next steps. A disk that was too late does not count as well before the end.
    fn allow(&self, limit: Duration) {
        let (mut seen, now) = (self.seen.lock(), Instant::now());
        seen.deadline = seen.deadline.filter(|it| *it < now).or(Some(now + limit));
    }

    /// Writes nothing unless the directory is meant to have the pool.
    fn open(&self, setup: &Setup) -> Result<Store, Health> {
        let (dir, shown) = (&self.dir, self.dir.display());
        let notes = setup.notes.of(dir);
        let missing = || State::Missing.because(self.gone(&setup.notes));
        if self.name != DEFAULT && !is_prepared(dir).at(dir)? {
            let reason = format!(
                "not on this node: no disk is mounted at {shown}, and it has no directory volumes"
            );
            return Err(if notes.is_empty() { State::Absent.because(reason) } else { missing() });
        }
        self.allow(LONG_LIMIT);
        read_from_disk(dir)?;
        let place = place(dir)?;
        let is_empty = is_empty(dir).at(dir)?;
        // A directory that was never used does not outweigh a disk that was.
        let has_used = notes.iter().any(|(_, note)| note.has_images);
        let mut relevant = notes.iter().filter(|(_, note)| note.has_images == has_used).peekable();
        if relevant.peek().is_some() && relevant.all(|it| it.1.is_missed_at(&place, is_empty)) {
            return Err(missing());
        }
        if self.name == DEFAULT {
            fs::create_dir_all(dir).at(dir)?;
        }
        let lock = File::open(dir).at(dir)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::Error(error)) => Err(error).at(dir)?,
            Err(TryLockError::WouldBlock) => {
                return Err(State::Busy.because(format!("another driver uses {shown}")));
            }
        }
        let (node, pool, dir) = (setup.node.clone(), self.name.clone(), dir.clone());
        let file_system = Some(fstatvfs(&lock).at(&dir)?.f_fsid);
        let (has_images, has_plain_ids) = (false, false);
        let note = Note { node, pool, dir, place, file_system, has_images, has_plain_ids };
        Ok(Store::open(note, lock, setup)?)
    }

    fn gone(&self, notes: &Notes) -> String {
        let files = notes.files(&self.name, &self.dir);
        let files = Vec::from_iter(files.iter().map(|file| file.to_string_lossy()));
        let (dir, files) = (self.dir.display(), files.join(" and "));
        format!(
            "the volumes in {dir} are gone; mount their disk, or delete {files} to go on without them"
        )
    }
}

/// Any other directory may be a mount point whose disk is late.
fn is_prepared(dir: &Path) -> io::Result<bool> {
    match is_mount_point(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        is_mount_point => Ok(dir.join(VOLUMES).try_exists()? || is_mount_point?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_has_a_name_and_an_absolute_path() {
        let Named { name, dir } = "fast-1=/mnt/a=b".parse().unwrap();
        assert_eq!((&*name, &*dir), ("fast-1", Path::new("/mnt/a=b")));
        for (text, expected) in [
            ("fast", "NAME=DIR with an absolute path"),
            ("fast=mnt", "NAME=DIR with an absolute path"),
            ("Fast=/mnt", "a name of lower-case letters, digits and dashes"),
            ("=/mnt", "a name of lower-case letters, digits and dashes"),
            ("default=/mnt", "another name: the pool default is --data-dir"),
        ] {
            assert_eq!(text.parse::<Named>().err().unwrap(), format!("expected {expected}"));
        }
    }
}
