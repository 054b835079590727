//! Applies the checks of a configuration file whenever the file changes.

use std::fmt::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use anyhow::{anyhow, ensure};
use csi_identity::{Checks, Fault, Metrics, ReadinessHandle};

use super::file::{File, read_bytes};

/// Kubernetes updates a ConfigMap by swapping a link above the file, so polling is the simple way.
const INTERVAL: Duration = Duration::from_secs(1);

/// The name under which `status` shows a file that cannot be used.
const PART: &str = "configuration";

/// What reading the file has returned.
type Content = Result<Vec<u8>, String>;

/// Follows one file.
pub(crate) struct Reload {
    path: PathBuf,
    /// What the process has started with, unless that was invalid.
    first: Option<File>,
    checks: Checks,
    /// Where to report an invalid file as a fault.
    faults: Option<ReadinessHandle>,
    is_valid: Arc<AtomicBool>,
}

impl Reload {
    pub(crate) fn new(path: PathBuf, checks: Checks, metrics: &Metrics) -> Self {
        let is_valid = Arc::new(AtomicBool::new(true));
        let shown = Arc::clone(&is_valid);
        metrics.add_text(move |text| {
            let name = "csi_identity_config_valid";
            let help = "Whether the configuration file could be used when it last changed";
            let value = u8::from(shown.load(Ordering::Relaxed));
            _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}");
        });
        Self { path, first: None, checks, faults: None, is_valid }
    }

    /// Also shows an invalid file in `csi-identity status`.
    pub(crate) fn report_to(self, faults: ReadinessHandle) -> Self {
        Self { faults: Some(faults), ..self }
    }

    /// Applies what was read at the start, and follows the file until the process ends.
    pub(crate) fn start(mut self, first: Option<anyhow::Result<File>>) -> io::Result<()> {
        match first {
            Some(Ok(file)) => {
                self.checks.replace(file.checks());
                self.first = Some(file);
            }
            Some(Err(error)) => self.report(Err(error)),
            None => {}
        }
        // A pipe, as from `--config <(...)`, can be read only once.
        if self.path.metadata().is_ok_and(|file| !file.is_file()) {
            return Ok(());
        }
        // A thread, because reading may hang.
        thread::Builder::new().name("config".into()).spawn(move || self.follow()).map(drop)
    }

    fn follow(self) {
        let read = || read_bytes(&self.path).map_err(|error| format!("{error:#}"));
        let mut applied: Content =
            self.first.as_ref().map_or_else(read, |file| Ok(file.bytes.clone()));
        let mut previous = applied.clone();
        loop {
            thread::sleep(INTERVAL);
            let content = read();
            // A file that is being written may look valid and lack some checks.
            if content == previous && content != applied {
                self.report(self.apply(content.clone()));
                applied = content.clone();
            }
            previous = content;
        }
    }

    fn apply(&self, content: Content) -> anyhow::Result<()> {
        let file = File::parse(&self.path, content.map_err(|error| anyhow!(error))?)?;
        let name = self.path.display();
        ensure!(!file.keys.is_empty(), "{name} is empty; to remove all checks, write `checks: []`");
        self.checks.replace(file.checks());
        tracing::info!(file = %name, checks = file.checks().count(), "configuration reloaded");
        for key in file.keys_that_differ_from(self.first.as_ref()) {
            tracing::warn!(file = %name, "the change of {key} takes effect after a restart");
        }
        Ok(())
    }

    fn report(&self, result: anyhow::Result<()>) {
        self.is_valid.store(result.is_ok(), Ordering::Relaxed);
        let fault = result.err().map(|error| {
            tracing::error!("invalid configuration, keeping the previous checks: {error:#}");
            // The error quotes the file, which not every reader of the CSINode may see.
            Fault::Degraded(format!("{} is invalid; see the log for details", self.path.display()))
        });
        if let Some(faults) = &self.faults {
            faults.set_fault(PART, fault);
        }
    }
}
