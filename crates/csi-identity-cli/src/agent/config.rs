//! Finds the agent's configuration file, and applies the file's checks to the agent.
//!
//! Some Helm charts let users change only the images, and not the flags. So the file has a default
//! path, can turn on features that otherwise need a flag, and is the same for all containers of a
//! driver.

use std::env;
use std::path::{Path, PathBuf};

use csi_identity::Checks;

use crate::config::{ConfigFile, ConfigWatcher};

const CONFIG_PATH_VARIABLE: &str = "CSI_IDENTITY_CONFIG";
const DEFAULT_DIRECTORY: &str = "/etc/csi-identity";
const DEFAULT_FILE_NAME: &str = "config.yaml";

/// The top-level keys of the configuration file that `csi-identity agent` uses. The other keys
/// affect only `csi-identity serve`.
const AGENT_KEYS: [&str; 4] = ["checks", "gate_on_readiness", "publish_identity", "startup_taint"];

/// The path of the configuration file of `csi-identity agent`, and the file's content when the
/// command started.
pub(super) struct AgentConfig {
    path: PathBuf,
    /// The parsed configuration file or its error, or `None` if no file exists at the default path
    /// yet.
    file: Option<anyhow::Result<ConfigFile>>,
}

impl AgentConfig {
    /// Reads the file that `--config` names. Fails if the file is missing or invalid.
    pub(super) fn read_required(path: PathBuf) -> anyhow::Result<Self> {
        let file = ConfigFile::read(&path)?;
        Ok(Self { path, file: Some(Ok(file)) })
    }

    /// Reads the file that `$CSI_IDENTITY_CONFIG` names, or else the file at the default path.
    /// Returns `None` if the variable is not set and the default directory does not exist.
    ///
    /// An invalid file is only reported, and does not stop the agent. If the agent's container
    /// exited after a bad edit, the driver would be restarted or unregistered.
    pub(super) fn discover() -> Option<Self> {
        if let Some(path) = env::var_os(CONFIG_PATH_VARIABLE).filter(|path| !path.is_empty()) {
            let path = PathBuf::from(path);
            let file = ConfigFile::read(&path);
            return Some(Self { path, file: Some(file) });
        }
        let directory = Path::new(DEFAULT_DIRECTORY);
        if !directory.exists() {
            return None;
        }
        let path = directory.join(DEFAULT_FILE_NAME);
        if !path.exists() {
            tracing::warn!(
                "{DEFAULT_DIRECTORY} has no {DEFAULT_FILE_NAME}; no checks run until that file exists"
            );
            return Some(Self { path, file: None });
        }
        let file = ConfigFile::read(&path);
        Some(Self { path, file: Some(file) })
    }

    /// Returns the configuration file, if the file exists and is valid.
    pub(super) fn valid_file(&self) -> Option<&ConfigFile> {
        self.file.as_ref()?.as_ref().ok()
    }

    /// Makes the agent run the readiness checks of the configuration file, and starts to watch the
    /// file for changes. An invalid file is reported in the log and in the driver's health status.
    pub(super) fn apply_and_watch(
        self,
        agent: &csi_identity::Agent,
    ) -> anyhow::Result<ConfigWatcher> {
        let watcher = ConfigWatcher::start(self.path.clone(), self.valid_file())?
            .report_faults_to(agent.readiness());
        watcher.register_metric(&agent.metrics());
        match self.file {
            Some(Ok(file)) => {
                let name = self.path.display();
                tracing::info!(file = %name, checks = file.checks().count(), "configuration loaded");
                apply_checks(&file, &agent.checks());
            }
            Some(Err(error)) => watcher.record_result(Err(error)),
            None => {}
        }
        Ok(watcher)
    }
}

/// Replaces the running readiness checks with the checks in the configuration file. Logs a warning
/// for each setting that has no effect in `csi-identity agent`.
pub(super) fn apply_checks(file: &ConfigFile, checks: &Checks) {
    for key in file.keys.iter().filter(|key| !AGENT_KEYS.contains(&key.as_str())) {
        tracing::warn!("{key} has no effect: only `serve` reads it");
    }
    for check in file.settings.checks_that_ask_for_a_restart() {
        tracing::warn!(
            check,
            "on_failure: error restarts nothing in an agent; it acts like not_ready"
        );
    }
    checks.replace(file.checks());
}
