//! Finds the agent's configuration file, and applies the file's checks to the agent.
//!
//! Some Helm charts let users change only the images, and not the flags. So the file has a default
//! path, can turn on features that otherwise need a flag, and is the same for all containers of a
//! driver.
//!
//! Until the file has been valid once, a failing check stands in for its checks. A mistake in the
//! file would otherwise turn all checks off at the next restart.

use std::env;
use std::path::{Path, PathBuf};

use csi_identity::{Check, Checks};

use crate::config::{ConfigFile, ConfigWatcher, DEFAULT_FILE_NAME, FileVersion, Settings};

const CONFIG_PATH_VARIABLE: &str = "CSI_IDENTITY_CONFIG";
const DEFAULT_DIRECTORY: &str = "/etc/csi-identity";

/// The top-level keys of the configuration file that `csi-identity agent` uses. The other keys
/// affect only `csi-identity serve`.
const AGENT_KEYS: [&str; 4] = ["checks", "gate_on_readiness", "publish_identity", "startup_taint"];

/// The path of the configuration file of `csi-identity agent`, and the file's content when the
/// command started.
pub(super) struct AgentConfig {
    path: PathBuf,
    version: FileVersion,
    /// Whether the file may be missing, which is true at the default path.
    is_optional: bool,
}

/// The configuration file of a running agent.
pub(super) struct WatchedConfig {
    path: PathBuf,
    is_optional: bool,
    checks: Checks,
    pub(super) watcher: ConfigWatcher,
}

impl AgentConfig {
    /// Reads the file that `--config` names. Fails if the file is missing or invalid.
    pub(super) fn read_required(path: PathBuf) -> anyhow::Result<Self> {
        let version = ConfigFile::read(&path)?.into();
        Ok(Self { path, version, is_optional: false })
    }

    /// Reads the file that `$CSI_IDENTITY_CONFIG` names, or else the file at the default path.
    /// Returns `None` if the variable is not set and the default directory does not exist.
    ///
    /// An invalid file does not stop the agent. If the agent's container exited after a bad edit,
    /// the driver would be restarted or unregistered.
    pub(super) fn discover() -> Option<Self> {
        if let Some(path) = env::var_os(CONFIG_PATH_VARIABLE).filter(|path| !path.is_empty()) {
            let path = PathBuf::from(path);
            return Some(Self { version: FileVersion::read(&path), path, is_optional: false });
        }
        let directory = Path::new(DEFAULT_DIRECTORY);
        directory.exists().then(|| Self::read_optional(directory.join(DEFAULT_FILE_NAME)))
    }

    fn read_optional(path: PathBuf) -> Self {
        Self { version: FileVersion::read(&path), path, is_optional: true }
    }

    pub(super) fn settings(&self) -> Settings {
        self.version.settings()
    }

    /// Makes the agent run the readiness checks of the configuration file, and starts to watch the
    /// file for changes.
    pub(super) fn apply_and_watch(
        self,
        agent: &csi_identity::Agent,
    ) -> anyhow::Result<WatchedConfig> {
        let Self { path, version, is_optional } = self;
        let watcher =
            ConfigWatcher::start(path.clone(), &version)?.report_faults_to(agent.readiness());
        watcher.register_metric(&agent.metrics());
        if let Ok(file) = &version.file {
            let name = path.display();
            tracing::info!(file = %name, checks = file.checks().count(), "configuration loaded");
        }
        let checks = agent.checks();
        let mut config = WatchedConfig { path, is_optional, checks, watcher };
        config.apply(version);
        Ok(config)
    }
}

impl WatchedConfig {
    /// Applies the checks of each new version of the file, until a version replaces the settings.
    /// Returns the new settings.
    pub(super) async fn next_settings(&mut self) -> Settings {
        loop {
            let version = self.watcher.next_version().await;
            let keeps_settings = self.watcher.has_been_valid() && version.file.is_err();
            let settings = version.settings();
            self.apply(version);
            if !keeps_settings {
                return settings;
            }
        }
    }

    /// Applies the checks of one version of the file. An invalid version is reported in the log and
    /// in the driver's health status.
    fn apply(&mut self, version: FileVersion) {
        let name = self.path.display();
        if self.is_optional && !self.watcher.has_been_valid() && version.is_missing() {
            tracing::warn!("{name} does not exist; no checks run until that file exists");
            self.checks.replace([]);
            return self.watcher.record_result(Ok(()));
        }
        if let Ok(file) = &version.file {
            apply_checks(file, &self.checks);
        } else if !self.watcher.has_been_valid() {
            // The reason is published in the CSINode, so it must not quote the file.
            let reason = format!("{name} has not been valid since the start; see the log");
            let check = Check::function(move || Err(reason.clone()));
            self.checks.replace([("configuration file".to_owned(), check)]);
        }
        self.watcher.record_result(version.file.map(drop));
    }
}

/// Replaces the running readiness checks with the checks in the configuration file. Logs a warning
/// for each setting that has no effect in `csi-identity agent`.
fn apply_checks(file: &ConfigFile, checks: &Checks) {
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

#[cfg(test)]
mod tests {
    use std::fs;
    use std::future::pending;
    use std::time::Duration;

    use csi_identity::{Agent, AgentOptions, Endpoint};
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test]
    async fn at_the_default_path_only_an_invalid_or_misnamed_file_keeps_the_agent_from_being_ready()
    {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(DEFAULT_FILE_NAME);
        let endpoint = Endpoint::from_path("/nonexistent/csi.sock").unwrap();
        let agent = Agent::bind(endpoint, AgentOptions::default()).await.unwrap();
        let readiness = agent.readiness();
        let mut config = AgentConfig::read_optional(path.clone()).apply_and_watch(&agent).unwrap();
        assert_eq!(readiness.get().reason(), None);
        let wait_for_readiness = async |is_ready| {
            while readiness.get().reason().is_none() != is_ready {
                sleep(Duration::from_millis(10)).await;
            }
        };
        let edit_file = async {
            fs::write(&path, "gate_on_readiness: true\nchekcs: []").unwrap();
            assert!(config.next_settings().await.gate_on_readiness);
            wait_for_readiness(false).await;
            fs::remove_file(&path).unwrap();
            assert!(!config.next_settings().await.gate_on_readiness);
            wait_for_readiness(true).await;
            fs::write(directory.path().join("config.yml"), "checks: []").unwrap();
            config.next_settings().await;
            wait_for_readiness(false).await;
        };
        tokio::select! {
            result = agent.run_until(pending()) => panic!("{result:?}"),
            result = timeout(Duration::from_secs(60), edit_file) => result.unwrap(),
        }
    }
}
