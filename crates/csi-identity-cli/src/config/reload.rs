//! Watches a configuration file, and parses the file again whenever it changes.
//!
//! A *fault* is a health problem that the driver reports without becoming unready. An invalid file
//! can be reported as a fault.
//!
//! A thread reads the file every second. A new content is reported only after two reads in a row
//! return that content, so that a half-written file is not applied. An invalid version is logged
//! and shown in a metric, and the previous settings stay in effect.

use std::fmt::Write;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use anyhow::anyhow;
use csi_identity::{Fault, Metrics, ReadinessHandle};
use tokio::sync::mpsc;

use super::Settings;
use super::file::{ConfigFile, read_bytes};

/// The name of the configuration file in the default directory.
pub(crate) const DEFAULT_FILE_NAME: &str = "config.yaml";

/// The time between two reads of the configuration file. Polling is simpler than inotify, because
/// Kubernetes updates a ConfigMap by swapping the symlink of a parent directory.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The name under which an invalid configuration file appears among the driver's health problems,
/// which `csi-identity status` shows.
const FAULT_NAME: &str = "configuration";

/// The content of the configuration file, or the reason why the file could not be read.
type ReadResult = Result<Vec<u8>, ReadError>;

#[derive(Clone, PartialEq)]
struct ReadError {
    message: String,
    is_missing: bool,
}

/// One version of a configuration file, which may be invalid or missing.
pub(crate) struct FileVersion {
    content: ReadResult,
    pub(crate) file: anyhow::Result<ConfigFile>,
}

impl FileVersion {
    pub(crate) fn read(path: &Path) -> Self {
        Self::parse(path, read_content(path))
    }

    pub(crate) fn is_missing(&self) -> bool {
        self.content.as_ref().is_err_and(|error| error.is_missing)
    }

    /// Returns the file's settings. Of an invalid file, returns only those that
    /// [`Settings::from_invalid_file`] reads.
    pub(crate) fn settings(&self) -> Settings {
        match (&self.file, &self.content) {
            (Ok(file), _) => file.settings.clone(),
            (Err(_), Ok(bytes)) => Settings::from_invalid_file(bytes),
            (Err(_), Err(_)) => Settings::default(),
        }
    }

    fn parse(path: &Path, content: ReadResult) -> Self {
        let bytes = content.clone().map_err(|error| anyhow!(error.message));
        Self { file: bytes.and_then(|bytes| ConfigFile::parse(path, bytes)), content }
    }
}

impl From<ConfigFile> for FileVersion {
    fn from(file: ConfigFile) -> Self {
        Self { content: Ok(file.bytes.clone()), file: Ok(file) }
    }
}

/// Watches one configuration file, and delivers each new version of the file.
pub(crate) struct ConfigWatcher {
    path: PathBuf,
    /// Receives each new version of the configuration file from the thread that polls the file.
    changes: mpsc::Receiver<FileVersion>,
    /// The handle that adds an invalid configuration file to the driver's health problems, or
    /// `None` if an invalid file appears only in the log and the metrics.
    faults: Option<ReadinessHandle>,
    /// Whether the latest version of the configuration file could be applied. The gauge
    /// `csi_identity_config_valid` shows this value.
    is_valid: Arc<AtomicBool>,
    /// Whether any version of the file so far could be parsed.
    has_been_valid: bool,
}

impl ConfigWatcher {
    /// Starts a thread that watches the configuration file at `path`. `initial` is the version that
    /// the process has already read.
    pub(crate) fn start(path: PathBuf, initial: &FileVersion) -> io::Result<Self> {
        let (sender, changes) = mpsc::channel(1);
        // A pipe, as from `--config <(...)`, can be read only once, so it is not watched.
        let is_special_file = path.metadata().is_ok_and(|metadata| !metadata.is_file());
        if !is_special_file {
            let watched_path = path.clone();
            let initial_content = initial.content.clone();
            // Reading a file may hang, so the polling gets its own thread.
            thread::Builder::new()
                .name("config".into())
                .spawn(move || poll_for_changes(&watched_path, initial_content, &sender))?;
        }
        let is_valid = Arc::new(AtomicBool::new(true));
        Ok(Self { path, changes, faults: None, is_valid, has_been_valid: initial.file.is_ok() })
    }

    pub(crate) fn has_been_valid(&self) -> bool {
        self.has_been_valid
    }

    /// Adds the gauge `csi_identity_config_valid` to the metrics.
    pub(crate) fn register_metric(&self, metrics: &Metrics) {
        let is_valid = Arc::clone(&self.is_valid);
        metrics.add_text(move |text| {
            let name = "csi_identity_config_valid";
            let help = "Whether the configuration file could be used when it last changed";
            let value = u8::from(is_valid.load(Ordering::Relaxed));
            _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}");
        });
    }

    /// Makes the watcher report an invalid configuration file as a health problem of the driver,
    /// which `csi-identity status` shows.
    pub(crate) fn report_faults_to(self, faults: ReadinessHandle) -> Self {
        Self { faults: Some(faults), ..self }
    }

    /// Waits until the configuration file changes, and returns the new version. Never returns if
    /// the file is a pipe, which cannot change.
    pub(crate) async fn next_version(&mut self) -> FileVersion {
        let Some(version) = self.changes.recv().await else { return pending().await };
        if let Ok(file) = &version.file {
            self.has_been_valid = true;
            let name = self.path.display();
            tracing::info!(file = %name, checks = file.checks().count(), "configuration reloaded");
        }
        version
    }

    /// Waits until the configuration file changes and is valid, and returns the new version.
    /// Invalid versions are logged and skipped.
    pub(crate) async fn next_valid_file(&mut self) -> ConfigFile {
        loop {
            match self.next_version().await.file {
                Ok(file) => {
                    self.record_result(Ok(()));
                    return file;
                }
                Err(error) => self.record_result(Err(error)),
            }
        }
    }

    /// Records whether the latest version of the configuration file could be applied: updates the
    /// metric and the driver's health status, and logs the error, if any.
    pub(crate) fn record_result(&self, result: anyhow::Result<()>) {
        self.is_valid.store(result.is_ok(), Ordering::Relaxed);
        let fault = result.err().map(|error| {
            let effect = if self.has_been_valid {
                "keeping the previous settings"
            } else {
                "not ready until the file is valid"
            };
            tracing::error!("invalid configuration, {effect}: {error:#}");
            // The fault is published in the CSINode. The error stays out of the fault, because it
            // quotes the file, which readers of the CSINode may not be allowed to see.
            Fault::Degraded(format!("{} is invalid; see the log for details", self.path.display()))
        });
        if let Some(faults) = &self.faults {
            faults.set_fault(FAULT_NAME, fault);
        }
    }
}

/// Reads the configuration file periodically and sends each new version to `changes`, until the
/// receiver is dropped.
fn poll_for_changes(
    path: &Path,
    mut last_reported: ReadResult,
    changes: &mpsc::Sender<FileVersion>,
) {
    let mut last_read = last_reported.clone();
    while !changes.is_closed() {
        thread::sleep(POLL_INTERVAL);
        let content = read_content(path);
        // A half-written file may look valid but lack some checks, so two reads must agree.
        if content == last_read && content != last_reported {
            _ = changes.blocking_send(FileVersion::parse(path, content.clone()));
            last_reported = content.clone();
        }
        last_read = content;
    }
}

fn read_content(path: &Path) -> ReadResult {
    read_bytes(path).map_err(|error| {
        let is_missing = error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::NotFound);
        if is_missing && let Some(other) = find_misnamed_file(path) {
            let message = format!("expected {}, got only {}", path.display(), other.display());
            return ReadError { message, is_missing: false };
        }
        ReadError { message: format!("{error:#}"), is_missing }
    })
}

/// Returns a file next to a missing `config.yaml` that looks like a configuration, such as
/// `config.yml`. A ConfigMap with a wrong key must not count as no configuration.
fn find_misnamed_file(missing: &Path) -> Option<PathBuf> {
    if !missing.ends_with(DEFAULT_FILE_NAME) {
        return None;
    }
    let files = missing.parent()?.read_dir().ok()?.flatten().map(|entry| entry.path());
    let looks_like_config = |file: &PathBuf| {
        let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let has_extension = [".yaml", ".yml", ".json"].iter().any(|end| name.ends_with(end));
        // While a ConfigMap is updated, `config.yaml` itself can be a dangling link.
        (has_extension || name == "config") && !name.starts_with('.') && file != missing
    };
    files.filter(looks_like_config).min()
}
