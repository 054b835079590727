//! Tests the capabilities that a driver declares with real data, including after timeouts and
//! crashes.
//!
//! [`verify_volumes`] makes the calls that the sidecars and the kubelet would make. It needs root,
//! and it creates and deletes volumes. Call [`Report::assert_passed`] on its result, or [read the
//! findings](crate#read-the-result) with `report.rules.with(&report.notes)`.
//!
//! One call of `verify_volumes` is a run. The run tests each rule in one or more test cases, such
//! as with a filesystem and with a raw block volume.
//!
//! ```no_run
//! # async fn test(endpoint: csi_identity::Endpoint) -> std::io::Result<()> {
//! use csi_testkit::verify::volumes::Options;
//!
//! let mut options = Options::default();
//! options.command = Some("target/debug/my-driver --node-id node-1".into());
//! options.classes.read(&std::fs::read_to_string("deploy/storageclass.yaml")?)?;
//! csi_testkit::verify_volumes(endpoint, options).await?.assert_passed();
//! # Ok(())
//! # }
//! ```
//!
//! # Rare cases
//!
//! - If the driver ends by itself, the report has a finding of CSI-ID-008 with the call. The run
//!   then only cleans up, and the remaining cases are not tested.
//! - If a case fails with an injected timeout or crash, it is repeated without that interruption.
//!   If it fails again, the interruption was not the cause, and the result is "not tested". Data
//!   loss is a failure in both runs.
//! - To confirm a deletion, rule 209 tries to mount the deleted volume, and rule 225 tries to
//!   restore the deleted snapshot. Both rules skip this step if the ID is short, like a LUN number,
//!   because the storage may have reused that ID.
//! - The first retry of a failed call comes after one second, and the backoff then doubles. The
//!   first retry of an interrupted snapshot, restore or clone is immediate.
//! - ABORTED and DEADLINE_EXCEEDED are retried for [`Options::timeout`], because the driver may
//!   still be working. Other errors are retried for [`Options::retry_for`].
//! - A simulated reboot also detaches the volumes' loop devices, unless the driver has
//!   ControllerPublishVolume.
//! - The driver's `HOME` has no link to the user's `.cache`.

// How a run is organized:
//
// - `plan` selects the cases of the `rules`, and `runner` runs them in order on one thread.
// - A case creates volumes through the testbed in `resources`, which calls the `driver` and records
//   each volume in a ledger. The testbed deletes the volumes after each case.
// - The result of each case goes into the `journal`, from which a report can be made at any time.
// - `leaks` compares the storage system's lists before and after the run.
//
// One rule must always hold: a run changes or deletes only the volumes, mounts and devices that it
// has created.

mod capability;
mod case;
mod case_error;
mod classes;
mod container;
mod driver;
mod evidence;
mod host;
mod inventory;
mod journal;
mod leaks;
#[cfg_attr(not(target_os = "linux"), path = "volumes/no_linux.rs")]
mod linux;
mod lookups;
mod plan;
mod pod_data;
mod proofs;
mod report;
mod resources;
mod rules;
mod runner;
mod user_commands;

use std::future::pending;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use csi_identity::Endpoint;
use parking_lot::Mutex;
use tokio::sync::oneshot;

pub use self::classes::Classes;
use self::journal::RunJournal;
pub use self::proofs::Proof;
pub use self::report::Report;
use super::{Profile, Rule};
use crate::Launch;

/// Returns all rules that need volumes, sorted by ID.
pub fn rules() -> impl Iterator<Item = &'static Rule> {
    let mut rules: Vec<_> = rules::all().into_iter().map(|check| &check.rule).collect();
    rules.sort_by_key(|rule| rule.id);
    rules.into_iter()
}

/// Returns the names of the test cases of a rule, such as `raw-block`. If `rule` is `None`, this
/// returns the names that can be used without a rule ID in [`Options::skip`] and [`Options::only`].
pub fn cases(rule: Option<&str>) -> Vec<&'static str> {
    let cases: &[_] = match rule {
        None => &case::CASE_GROUPS,
        Some(id) => {
            let check = rules::all().into_iter().find(|check| check.rule.id == id);
            check.map_or(&[], |check| check.test.cases)
        }
    };
    cases.iter().map(|case| case.name()).collect()
}

/// The options for [`verify_volumes`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The shell command that starts the driver. Without a command, the driver must already be
    /// running.
    ///
    /// The command gets `CSI_ENDPOINT` and `CSI_CONTROLLER_ENDPOINT` in its environment. The driver
    /// runs in its own PID and mount namespaces, as in a container. Each start gets a new `HOME`,
    /// with symlinks to everything in the real `HOME` except `.cache`.
    pub command: Option<String>,
    /// The shell command that kills a running driver and starts it again, such as
    /// `docker restart -t 0 x`. The rules about crashes need this option or
    /// [`command`](Self::command).
    pub restart_command: Option<String>,
    /// The shell command that prints one line for each volume and snapshot in the storage system. A
    /// line that is new after the test run is reported as a leak.
    pub list_command: Option<String>,
    /// The timeout for the driver's start, and the file for its output. A temporary log is kept if
    /// the test run has a finding.
    pub launch: Launch,
    /// The socket of the Controller service, if that service has its own socket.
    pub controller: Option<Endpoint>,
    /// The ID of a real second node, for a driver that rejects an invented node ID. No volume is
    /// attached to that node.
    pub other_node_id: Option<String>,
    /// The parameters and secrets of volumes and snapshots.
    pub classes: Classes,
    /// The attributes of an inline volume, if the driver has such volumes.
    pub inline: Option<Vec<(String, String)>>,
    /// Whether to request the access mode ReadWriteMany instead of ReadWriteOnce.
    pub read_write_many: bool,
    /// Whether the driver gets the names of PVCs and snapshots as parameters, as with the sidecars'
    /// flag `--extra-create-metadata`.
    pub extra_create_metadata: bool,
    /// The size of each volume in bytes. The default is 128 MiB. Some volumes grow to twice this
    /// size.
    pub size: u64,
    /// The directory in which the driver mounts the volumes. The default is the directory for
    /// temporary files.
    pub kubelet_dir: Option<PathBuf>,
    /// The timeout of each call, and of each access to a volume. The default is two minutes.
    pub timeout: Duration,
    /// How long a failed call is retried. The default is ten seconds. The tests wait six times as
    /// long for the storage system to show a new or deleted volume.
    pub retry_for: Duration,
    /// The set of rules to apply.
    pub profile: Profile,
    /// The tests to skip. Each entry is a rule such as `CSI-ID-204`, one of a rule's [test
    /// cases](cases) such as `CSI-ID-243:running-pod`, or a group of test cases in all rules such
    /// as `raw-block`.
    pub skip: Vec<String>,
    /// The tests to run, in the same form as [`skip`](Self::skip). An empty list selects all tests.
    /// The test of a volume's basic use and the search for leaked volumes run even if they are not
    /// listed, and are then reported only if they fail.
    pub only: Vec<String>,
    /// The function that receives progress messages: a few lines before the first volume, and one
    /// line after each rule. The default writes to standard error.
    pub progress: fn(&str),
}

impl Default for Options {
    fn default() -> Self {
        Self {
            command: None,
            restart_command: None,
            list_command: None,
            launch: Launch::default(),
            controller: None,
            other_node_id: None,
            classes: Classes::default(),
            inline: None,
            read_write_many: false,
            extra_create_metadata: false,
            size: 128 << 20,
            kubelet_dir: None,
            timeout: Duration::from_secs(120),
            retry_for: Duration::from_secs(10),
            profile: Profile::default(),
            skip: Vec::new(),
            only: Vec::new(),
            // A failed write is ignored, because Ctrl-C may have terminated the reader of a pipe.
            progress: |line| _ = writeln!(io::stderr(), "{}", super::printable(line)),
        }
    }
}

/// Creates, uses, clones and deletes volumes of the driver, and checks that their data is kept. The
/// test run changes only the volumes that it has created.
///
/// Call [`Report::assert_passed`] on the result, or [read the findings](crate#read-the-result).
///
/// # Errors
///
/// Fails if the driver, the options or the machine cannot be used at all, for example without root.
pub async fn verify_volumes(plugin: Endpoint, options: Options) -> io::Result<Report> {
    verify_volumes_until(plugin, options, pending()).await
}

/// Runs [`verify_volumes`] until the future `stop` completes. A stopped run deletes its volumes,
/// and then returns the results so far.
///
/// # Errors
///
/// Fails in the same cases as [`verify_volumes`]. Also fails with [`io::ErrorKind::Interrupted`] if
/// `stop` completes before the driver is ready.
pub async fn verify_volumes_until(
    plugin: Endpoint,
    options: Options,
    stop: impl Future<Output = ()>,
) -> io::Result<Report> {
    let mut run = Run::start(plugin, options)?;
    tokio::select! {
        report = run.wait() => return report,
        () = stop => run.stop(),
    }
    run.wait().await
}

/// A running [`verify_volumes`] on a background thread. Dropping the value stops the run.
///
/// Use this type only if you need a report before the run has finished its cleanup. Otherwise, call
/// `verify_volumes`.
pub struct Run {
    journal: Arc<Mutex<RunJournal>>,
    is_stopped: Arc<AtomicBool>,
    /// Receives the result of the background thread when the test run has ended.
    ended: oneshot::Receiver<io::Result<()>>,
}

impl Run {
    /// Starts [`verify_volumes`] on a background thread.
    ///
    /// # Errors
    ///
    /// Fails on a system other than Linux, if the options contradict each other, or if the log or a
    /// thread cannot be created.
    pub fn start(plugin: Endpoint, mut options: Options) -> io::Result<Self> {
        linux::require_linux()?;
        if options.command.is_some() && options.restart_command.is_some() {
            let message = "expected a command or a restart command, got both";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        if options.command.is_some() {
            let log = options.launch.log_or_temporary()?;
            options.classes.hide_secrets_in(&log)?;
            options.launch.log = Some(log);
        }
        let (sender, ended) = oneshot::channel();
        let journal = RunJournal::new(plugin.path().display().to_string(), options.clone());
        let run =
            Self { journal: Arc::new(Mutex::new(journal)), is_stopped: Arc::default(), ended };
        let journal = Arc::clone(&run.journal);
        let is_stopped = Arc::clone(&run.is_stopped);
        // The run has its own thread, because it blocks and may enter its own mount namespace.
        thread::Builder::new().name("verify-volumes".into()).spawn(move || {
            let mut result = runner::run(plugin, options, &journal, is_stopped);
            // A driver's end is a finding, even if it has kept the tests from beginning.
            if journal.lock().end.get().is_some() {
                result = Ok(());
            }
            // A temporary log is deleted when its last owner is dropped. This thread must not be
            // that owner.
            drop(journal);
            let _ = sender.send(result);
        })?;
        Ok(run)
    }

    /// Tells the test run to stop. The run abandons its current rule, and then deletes its volumes.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
    }

    /// Returns the results so far. [`Report::left`] lists the volumes that exist right now.
    pub fn report(&self) -> Report {
        self.journal.lock().report(self.is_stopped.load(Ordering::SeqCst))
    }

    /// Waits for the end of the test run, and returns its report. You can cancel this method and
    /// call it again, but you must not call it after it has returned.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`verify_volumes_until`].
    pub async fn wait(&mut self) -> io::Result<Report> {
        (&mut self.ended).await.map_err(|_| io::Error::other("the check has panicked"))??;
        Ok(self.report())
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.stop();
    }
}

impl std::fmt::Debug for Run {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Run").finish_non_exhaustive()
    }
}
