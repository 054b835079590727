//! The agent's part of the configuration file.
//!
//! A chart may allow no other change than the images. So the file has a default path, can turn on
//! what otherwise needs a flag, and one file fits all containers of a driver.

use std::env;
use std::path::{Path, PathBuf};

use csi_identity::Checks;

use crate::config::{ConfigFile, ConfigWatcher};

const CONFIG_PATH_VARIABLE: &str = "CSI_IDENTITY_CONFIG";
const DEFAULT_DIRECTORY: &str = "/etc/csi-identity";
const DEFAULT_FILE_NAME: &str = "config.yaml";

/// The other keys describe the driver of `serve`.
const AGENT_KEYS: [&str; 4] = ["checks", "gate_on_readiness", "publish_identity", "startup_taint"];

/// The file as it was when the agent started.
pub(super) struct AgentConfig {
    path: PathBuf,
    /// None if the default file does not exist yet.
    file: Option<anyhow::Result<ConfigFile>>,
}

impl AgentConfig {
    /// Reads the file that the flag names. It has to be valid.
    pub(super) fn read_required(path: PathBuf) -> anyhow::Result<Self> {
        Ok(Self { file: Some(Ok(ConfigFile::read(&path)?)), path })
    }

    /// Reads the file of the variable, or at the default path. An invalid file is only reported:
    /// a container that exits after a bad edit would get the driver restarted or unregistered.
    pub(super) fn discover() -> Option<Self> {
        if let Some(path) = env::var_os(CONFIG_PATH_VARIABLE).filter(|path| !path.is_empty()) {
            return Some(Self { file: Some(ConfigFile::read(path.as_ref())), path: path.into() });
        }
        let directory = Some(Path::new(DEFAULT_DIRECTORY)).filter(|path| path.exists())?;
        let path = directory.join(DEFAULT_FILE_NAME);
        let file = path.exists().then(|| ConfigFile::read(&path));
        if file.is_none() {
            tracing::warn!(
                "{DEFAULT_DIRECTORY} has no {DEFAULT_FILE_NAME}; no checks run until that file exists"
            );
        }
        Some(Self { path, file })
    }

    pub(super) fn valid_file(&self) -> Option<&ConfigFile> {
        self.file.as_ref()?.as_ref().ok()
    }

    /// Gives the agent the checks, and starts to follow the file.
    pub(super) fn apply_and_watch(
        self,
        agent: &csi_identity::Agent,
    ) -> anyhow::Result<ConfigWatcher> {
        let reload = ConfigWatcher::start(self.path.clone(), self.valid_file())?
            .report_faults_to(agent.readiness());
        reload.register_metric(&agent.metrics());
        match self.file {
            Some(Ok(file)) => {
                let name = self.path.display();
                tracing::info!(file = %name, checks = file.checks().count(), "configuration loaded");
                apply_checks(&file, &agent.checks());
            }
            Some(Err(error)) => reload.record_result(Err(error)),
            None => {}
        }
        Ok(reload)
    }
}

/// Replaces the checks, and names what an agent cannot obey.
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
