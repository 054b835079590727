//! Cleans up after the daemons, such as a FUSE server, that a tool leaves running. A *tool* is an
//! external command that the driver runs, such as `mount`.
//!
//! A daemon inherits the tool's output files, which are in memory, and may keep writing to them.
//! If the driver is PID 1, it also inherits the daemon as an orphan, and must reap it.
//!
//! One background thread, the *cleanup thread*, empties those files and reaps the orphans. It
//! starts when a tool leaves something behind, and exits when nothing is left. It must never reap a
//! child that the driver has started itself, because the driver waits for that child's exit status.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, WaitId, WaitIdOptions, WaitOptions, getpid, waitid, waitpid};

/// The interval at which a background thread cleans up after the daemons that `mount` or other
/// commands have left running: it discards their output, and reaps those that have exited.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(250);

/// The in-memory stdout and stderr files of finished commands, which a daemon that the command has
/// started (such as a FUSE server) still has open. A background thread empties these files
/// regularly. The value is `None` while that thread is not running.
static DAEMON_OUTPUTS: Mutex<Option<Vec<OutputFile>>> = Mutex::new(None);

/// A file in memory that receives the standard output or standard error of an external command.
///
/// A pipe would not work: if the command starts a daemon, such as a FUSE server, that daemon would
/// die at its next write after the driver has exited.
pub(crate) struct OutputFile(File);

impl OutputFile {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(memfd_create("output", MemfdFlags::CLOEXEC)?.into()))
    }

    /// Returns a handle to this in-memory file that an external command can use as its stdout or
    /// stderr. The handle holds a file lock until every process has closed it, so the lock shows
    /// whether a daemon that the command has started can still write.
    pub(crate) fn writer(&self) -> io::Result<File> {
        let path = format!("/proc/self/fd/{}", self.0.as_raw_fd());
        let file = File::options().append(true).open(path)?;
        file.lock()?;
        Ok(file)
    }

    /// Reads the output that has been written so far. It does not read until the end of the file,
    /// because a daemon may write faster than the driver reads.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        let length = self.0.metadata()?.len();
        let mut bytes = Vec::new();
        (&self.0).take(length).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns whether any process still has the file open for writing.
    fn has_writer(&self) -> bool {
        self.0.try_lock().is_err()
    }
}

/// Gives an external command its own process group if the driver is PID 1. PID 1 inherits the
/// processes that the command leaves behind, and the group tells them apart from the driver's own
/// children.
///
/// A driver with another PID inherits no orphans. Its commands stay in the driver's group, so that
/// killing that group also kills the commands.
pub(crate) fn set_process_group(command: &mut Command) {
    if getpid().is_init() {
        command.process_group(0);
    }
}

/// Passes the stdout and stderr files of a finished command to a background thread that keeps
/// emptying them, if a daemon that the command has started still has them open.
///
/// Starts that thread if it is not running, and if there are files to empty or the driver may have
/// to reap orphaned processes.
pub(crate) fn watch_leftovers(outputs: [OutputFile; 2]) {
    let open_outputs: Vec<_> = outputs.into_iter().filter(OutputFile::has_writer).collect();
    let mut daemon_outputs = DAEMON_OUTPUTS.lock();
    if let Some(watched_outputs) = &mut *daemon_outputs {
        watched_outputs.extend(open_outputs);
    } else if !open_outputs.is_empty() || may_have_orphans() {
        let cleanup_thread = thread::Builder::new().name("daemons".into());
        if cleanup_thread.spawn(clean_up_after_daemons).is_ok() {
            *daemon_outputs = Some(open_outputs);
        }
    }
}

/// Runs the background thread that cleans up after daemons that external commands have left
/// running, such as FUSE servers. The thread discards their output, and reaps them when they exit.
/// It returns when nothing is left to clean up.
fn clean_up_after_daemons() {
    let mut found_last_round = Vec::new();
    loop {
        thread::sleep(CLEANUP_INTERVAL);
        // A process is reaped only when it is found for the second time. That gives the driver time
        // to wait for a child of its own that only looks like an orphan.
        let (found_twice, found_once) =
            dead_orphans().into_iter().partition(|pid| found_last_round.contains(pid));
        found_last_round = found_once;
        for pid in found_twice {
            let _ = waitpid(Some(pid), WaitOptions::NOHANG);
        }
        let mut daemon_outputs = DAEMON_OUTPUTS.lock();
        let outputs = daemon_outputs.get_or_insert_default();
        outputs.retain(|output| output.0.set_len(0).is_ok() && output.has_writer());
        if outputs.is_empty() && !may_have_orphans() {
            *daemon_outputs = None;
            return;
        }
    }
}

/// Returns whether the driver is PID 1 and has child processes. Some of them may be orphans, which
/// PID 1 inherits when their parent exits.
fn may_have_orphans() -> bool {
    has_dead_child().is_some()
}

/// Returns whether a child of the driver has exited, without reaping that child.
///
/// Returns `None` if the driver is not PID 1, or has no children.
fn has_dead_child() -> Option<bool> {
    if !getpid().is_init() {
        return None;
    }
    let without_reaping = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    let dead_child = waitid(WaitId::All, without_reaping).ok()?;
    Some(dead_child.is_some())
}

/// Returns the PIDs of the zombie processes that the driver has inherited as PID 1.
fn dead_orphans() -> Vec<Pid> {
    if has_dead_child() != Some(true) {
        return Vec::new();
    }
    let Some(driver) = ProcessStat::read("self") else { return Vec::new() };
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    entries
        .flatten()
        .filter_map(|entry| ProcessStat::read(entry.file_name().to_str()?))
        .filter(|process| process.is_zombie && process.is_orphan_of(&driver))
        .filter_map(|process| Pid::from_raw(process.id))
        .collect()
}

/// The fields of `/proc/PID/stat` that are needed to recognize a zombie process that the driver has
/// inherited as PID 1, and so must reap.
#[derive(Debug, PartialEq)]
struct ProcessStat {
    id: i32,
    is_zombie: bool,
    parent: i32,
    group: i32,
    session: i32,
}

impl ProcessStat {
    /// Reads `/proc/PID/stat`, where `pid` is a number or `self`.
    fn read(pid: &str) -> Option<Self> {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        Self::parse(&String::from_utf8_lossy(&stat))
    }

    /// Parses the content of `/proc/PID/stat`, such as `7 (a name) Z 1 7 7 ...`.
    fn parse(stat: &str) -> Option<Self> {
        let (id, _) = stat.split_once(' ')?;
        // The name can contain spaces and parentheses, so its end is searched from the right.
        let (_, after_name) = stat.rsplit_once(") ")?;
        let mut fields = after_name.split(' ');
        let is_zombie = fields.next()? == "Z";
        let mut next_number = || fields.next()?.parse().ok();
        let parent = next_number()?;
        let group = next_number()?;
        let session = next_number()?;
        Some(Self { id: id.parse().ok()?, is_zombie, parent, group, session })
    }

    /// Returns whether this process became a child of `init` (the driver as PID 1) because its
    /// parent exited, and not because `init` has started it.
    ///
    /// A child that `init` has started is in the session of `init`. It is also in the process group
    /// of `init`, or leads its own group.
    fn is_orphan_of(&self, init: &Self) -> bool {
        let is_started_by_init =
            self.session == init.session && (self.group == init.group || self.group == self.id);
        self.parent == init.id && !is_started_by_init
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn zombie_reaper_does_not_treat_processes_that_the_driver_started_itself_as_orphans() {
        let init = ProcessStat::parse("1 (driver) S 0 1 1 0").unwrap();
        for (stat, is_orphan) in [
            ("7 (own) Z 1 1 1 0", false),
            ("7 (own in a group) Z 1 7 1 0", false),
            ("7 (daemon) Z 1 7 7 0", true),
            ("7 (left by a tool) Z 1 5 1 0", true),
            ("7 (child of a daemon) Z 5 5 5 0", false),
        ] {
            assert_eq!(ProcessStat::parse(stat).unwrap().is_orphan_of(&init), is_orphan, "{stat}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn proc_stat_is_parsed_correctly_for_any_process_name(name in "[() Z1]{0,15}") {
            let expected = ProcessStat { id: 7, is_zombie: false, parent: 2, group: 3, session: 4 };
            prop_assert_eq!(ProcessStat::parse(&format!("7 ({name}) S 2 3 4 0")), Some(expected));
        }
    }
}
