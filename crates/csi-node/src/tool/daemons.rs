//! What a tool leaves running, such as a FUSE server: it goes on printing, and ends as an orphan.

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

const CLEANUP_INTERVAL: Duration = Duration::from_millis(250);

/// The output that daemons have open. None while no thread looks after it.
static DAEMON_OUTPUTS: Mutex<Option<Vec<OutputFile>>> = Mutex::new(None);

/// A file in memory for the output of a tool. With a pipe, a daemon would die with the driver.
pub(crate) struct OutputFile(File);

impl OutputFile {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(memfd_create("output", MemfdFlags::CLOEXEC)?.into()))
    }

    /// Its lock lasts as long as any process can write.
    pub(crate) fn writer(&self) -> io::Result<File> {
        let path = format!("/proc/self/fd/{}", self.0.as_raw_fd());
        let file = File::options().append(true).open(path)?;
        file.lock().map(|()| file)
    }

    /// Only what is there now: a daemon may print faster than we read.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        (&self.0).take(self.0.metadata()?.len()).read_to_end(&mut bytes).map(|_| bytes)
    }

    fn has_writer(&self) -> bool {
        self.0.try_lock().is_err()
    }
}

/// Lets us tell the orphans of a tool from the driver's own children. Others than process 1 get no
/// orphans, and keep their tools in their group, so that a kill of the group ends them.
pub(crate) fn set_process_group(command: &mut Command) {
    if getpid().is_init() {
        command.process_group(0);
    }
}

/// Call this when a tool has ended. A thread runs for as long as something is left of any tool.
pub(crate) fn watch_leftovers(captures: [OutputFile; 2]) {
    let left: Vec<_> = captures.into_iter().filter(OutputFile::has_writer).collect();
    let mut all = DAEMON_OUTPUTS.lock();
    if let Some(all) = &mut *all {
        all.extend(left);
    } else if (!left.is_empty() || may_have_orphans())
        && thread::Builder::new().name("daemons".into()).spawn(clean_up_after_daemons).is_ok()
    {
        *all = Some(left);
    }
}

fn clean_up_after_daemons() {
    let mut earlier = Vec::new();
    loop {
        thread::sleep(CLEANUP_INTERVAL);
        // The second look leaves the driver time for a child that only seems to be an orphan.
        let (old, new) = dead_orphans().into_iter().partition(|pid| earlier.contains(pid));
        earlier = new;
        for pid in old {
            let _ = waitpid(Some(pid), WaitOptions::NOHANG);
        }
        let mut all = DAEMON_OUTPUTS.lock();
        let captures = all.get_or_insert_default();
        captures.retain(|capture| capture.0.set_len(0).is_ok() && capture.has_writer());
        if captures.is_empty() && !may_have_orphans() {
            *all = None;
            return;
        }
    }
}

fn may_have_orphans() -> bool {
    has_dead_child().is_some()
}

/// None unless we are process 1 and have children.
fn has_dead_child() -> Option<bool> {
    let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    getpid().is_init().then(|| waitid(WaitId::All, peek).ok())?.map(|child| child.is_some())
}

fn dead_orphans() -> Vec<Pid> {
    let own = has_dead_child().filter(|it| *it).and_then(|_| ProcessStat::read("self"));
    let Some(own) = own else { return Vec::new() };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = entries.filter_map(|entry| ProcessStat::read(entry.file_name().to_str()?));
    let orphans = all.filter(|process| process.is_zombie && process.is_orphan_of(&own));
    orphans.filter_map(|process| Pid::from_raw(process.id)).collect()
}

#[derive(Debug, PartialEq)]
struct ProcessStat {
    id: i32,
    is_zombie: bool,
    parent: i32,
    group: i32,
    session: i32,
}

impl ProcessStat {
    fn read(name: &str) -> Option<Self> {
        Self::parse(&String::from_utf8_lossy(&fs::read(format!("/proc/{name}/stat")).ok()?))
    }

    /// Reads a line such as `7 (a name) Z 1 7 7 ...`.
    fn parse(stat: &str) -> Option<Self> {
        let (id, mut fields) = (stat.split_once(' ')?.0, stat.rsplit_once(") ")?.1.split(' '));
        let is_zombie = fields.next()? == "Z";
        let mut number = || fields.next()?.parse().ok();
        let (parent, group, session) = (number()?, number()?, number()?);
        Some(Self { id: id.parse().ok()?, is_zombie, parent, group, session })
    }

    /// What we have started ourselves is in our session, and in our group or the first of its own.
    fn is_orphan_of(&self, init: &Self) -> bool {
        self.parent == init.id
            && (self.session != init.session || ![init.group, self.id].contains(&self.group))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn processes_that_the_driver_started_itself_do_not_count_as_orphans() {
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
