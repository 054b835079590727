//! Proves each capability that a plugin declares, with data and on a bad day.
//!
//! It plays the sidecars and the kubelet. That needs root, and creates and deletes volumes.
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

mod claims;
mod classes;
mod container;
mod data;
mod driver;
mod machine;
mod outcome;
mod report;
mod rules;
mod runner;

use std::future::pending;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use csi_identity::Endpoint;
use tokio::sync::oneshot;

pub use self::classes::Classes;
pub use self::report::{Proof, Report};
use super::{Profile, Rule};

/// All rules that need volumes, in the order in which they run.
pub fn rules() -> impl Iterator<Item = &'static Rule> {
    rules::all().map(|check| &check.rule)
}

/// How to use a plugin's volumes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Shell command that starts the plugin, with `CSI_ENDPOINT` in its environment. It runs like a
    /// container: with separate processes and mounts, and a new `HOME`. Without it, the plugin has to
    /// be running, and is not killed.
    pub command: Option<String>,
    /// Socket with the Controller service, if that is another one.
    pub controller: Option<Endpoint>,
    /// What the volumes and snapshots are like.
    pub classes: Classes,
    /// The attributes of an inline volume, if the plugin has such volumes.
    pub inline: Option<Vec<(String, String)>>,
    /// Whether claims are ReadWriteMany, and not ReadWriteOnce.
    pub read_write_many: bool,
    /// Whether the plugin gets the names of claims and snapshots, as with the sidecars' flag.
    pub extra_create_metadata: bool,
    /// Bytes of each volume. 128 MiB by default; some grow to twice that.
    pub size: u64,
    /// Where the plugin can mount. A temporary folder by default.
    pub kubelet_dir: Option<PathBuf>,
    /// The time limit of each call, and of each access to a volume. Two minutes by default.
    pub timeout: Duration,
    /// How long a call that fails is repeated. Ten seconds by default.
    pub retry_for: Duration,
    /// Set of rules to apply.
    pub profile: Profile,
    /// The IDs of rules to leave out.
    pub skip: Vec<String>,
    /// Gets a line before the first volume, and one after each rule.
    pub progress: fn(&str),
}

impl Default for Options {
    fn default() -> Self {
        Self {
            command: None,
            controller: None,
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
            // Ctrl-C may have ended the reader of a pipe.
            progress: |line| _ = writeln!(io::stderr(), "{line}"),
        }
    }
}

/// Creates, uses, copies and deletes volumes of the plugin, and judges what happens to their data.
///
/// Fails if the plugin or the machine cannot be used at all. It touches only what it has created.
pub async fn verify_volumes(plugin: Endpoint, options: Options) -> io::Result<Report> {
    verify_volumes_until(plugin, options, pending()).await
}

/// Like [`verify_volumes`]. When `stop` completes, it cleans up and reports what it has seen so far.
pub async fn verify_volumes_until(
    plugin: Endpoint,
    options: Options,
    stop: impl Future<Output = ()>,
) -> io::Result<Report> {
    let (stopping, (sender, mut report)) = (Stopping::default(), oneshot::channel());
    let is_stopped = Arc::clone(&stopping.0);
    // A separate thread, because it blocks, and may get other mounts than the process.
    let run = move || _ = sender.send(runner::run(plugin, options, is_stopped));
    thread::Builder::new().name("verify-volumes".into()).spawn(run)?;
    let report = tokio::select! {
        report = &mut report => report,
        () = stop => {
            drop(stopping);
            report.await
        }
    };
    report.map_err(|_| io::Error::other("the check has panicked"))?
}

/// Stops the run when it is dropped, so that a caller who gives up leaves nothing behind.
#[derive(Default)]
struct Stopping(Arc<AtomicBool>);

impl Drop for Stopping {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
