//! Reads a configuration file again whenever it changes.

use std::fmt::Write;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use anyhow::{anyhow, ensure};
use csi_identity::{Fault, Metrics, ReadinessHandle};
use tokio::sync::mpsc;

use super::file::{ConfigFile, read_bytes};

/// Kubernetes updates a ConfigMap by swapping a link above the file, so polling is the simple way.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The name under which `status` shows a file that cannot be used.
const FAULT_NAME: &str = "configuration";

/// What reading the file has returned.
type ReadResult = Result<Vec<u8>, String>;

/// Follows one file.
pub(crate) struct ConfigWatcher {
    path: PathBuf,
    changes: mpsc::Receiver<anyhow::Result<ConfigFile>>,
    /// Where to report an invalid file as a fault.
    faults: Option<ReadinessHandle>,
    is_valid: Arc<AtomicBool>,
}

impl ConfigWatcher {
    /// `first` is what the process has started with, unless that was invalid.
    pub(crate) fn start(path: PathBuf, first: Option<&ConfigFile>) -> io::Result<Self> {
        let (sender, changes) = mpsc::channel(1);
        // A pipe, as from `--config <(...)`, can be read only once.
        if path.metadata().ok().is_none_or(|file| file.is_file()) {
            let followed = path.clone();
            let known = first.map_or_else(|| read_content(&path), |file| Ok(file.bytes.clone()));
            // A thread, because reading may hang.
            thread::Builder::new()
                .name("config".into())
                .spawn(move || poll_for_changes(&followed, known, &sender))?;
        }
        Ok(Self { path, changes, faults: None, is_valid: Arc::new(AtomicBool::new(true)) })
    }

    pub(crate) fn register_metric(&self, metrics: &Metrics) {
        let shown = Arc::clone(&self.is_valid);
        metrics.add_text(move |text| {
            let name = "csi_identity_config_valid";
            let help = "Whether the configuration file could be used when it last changed";
            let value = u8::from(shown.load(Ordering::Relaxed));
            _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}");
        });
    }

    /// Also shows an invalid file in `csi-identity status`.
    pub(crate) fn report_faults_to(self, faults: ReadinessHandle) -> Self {
        Self { faults: Some(faults), ..self }
    }

    /// Waits for the next valid version of the file, and reports invalid versions.
    pub(crate) async fn next_valid_file(&mut self) -> ConfigFile {
        while let Some(result) = self.changes.recv().await {
            match result {
                Ok(file) => {
                    let name = self.path.display();
                    tracing::info!(file = %name, checks = file.checks().count(), "configuration reloaded");
                    self.record_result(Ok(()));
                    return file;
                }
                Err(error) => self.record_result(Err(error)),
            }
        }
        pending().await
    }

    pub(crate) fn record_result(&self, result: anyhow::Result<()>) {
        self.is_valid.store(result.is_ok(), Ordering::Relaxed);
        let fault = result.err().map(|error| {
            tracing::error!("invalid configuration, keeping the previous settings: {error:#}");
            // The error quotes the file, which not every reader of the CSINode may see.
            Fault::Degraded(format!("{} is invalid; see the log for details", self.path.display()))
        });
        if let Some(faults) = &self.faults {
            faults.set_fault(FAULT_NAME, fault);
        }
    }
}

fn poll_for_changes(
    path: &Path,
    mut known: ReadResult,
    changes: &mpsc::Sender<anyhow::Result<ConfigFile>>,
) {
    let mut previous = known.clone();
    while !changes.is_closed() {
        thread::sleep(POLL_INTERVAL);
        let content = read_content(path);
        // A file that is being written may look valid and lack some checks.
        if content == previous && content != known {
            _ = changes.blocking_send(parse_content(path, content.clone()));
            known = content.clone();
        }
        previous = content;
    }
}

fn read_content(path: &Path) -> ReadResult {
    read_bytes(path).map_err(|error| format!("{error:#}"))
}

fn parse_content(path: &Path, content: ReadResult) -> anyhow::Result<ConfigFile> {
    let file = ConfigFile::parse(path, content.map_err(|error| anyhow!(error))?)?;
    let name = path.display();
    ensure!(!file.keys.is_empty(), "{name} is empty; to remove all checks, write `checks: []`");
    Ok(file)
}
