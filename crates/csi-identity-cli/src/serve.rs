//! `csi-identity serve`: serves the Identity service of a driver that flags and a file describe.
//!
//! The configuration file is watched while the driver runs:
//!
//! - If only the checks change, they are replaced in the running driver.
//! - If other settings change, the driver is stopped and a new driver is started.
//! - If the new settings are invalid, the running driver continues.
//! - If the new driver cannot bind its socket, the driver is started again with the previous
//!   settings.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use csi_identity::{
    AgentOptions, Checks, Endpoint, Error, Options, Plugin, PluginName, parse_duration,
    until_signal,
};
use grpc_socket::{BindOptions, Limits, ServeOptions};

use crate::config::{
    Capability, ConfigFile, ConfigWatcher, FileMode, VolumeExpansion, WhileStarting,
};

/// The driver name that `csi-identity serve` uses if no name is given, and the configuration file
/// contains only the response of one RPC, such as `{"ready": true}`.
const PLACEHOLDER_NAME: &str = "unnamed.example.org";

/// Serve the Identity service of a driver
///
/// Describe the driver with a configuration file, flags, or both. Flags override the file. To
/// register the driver with a kubelet, set --node-id, and use --register or `csi-identity agent`.
///
/// The command runs until SIGTERM or SIGINT, and serves no storage calls. It needs a name, a
/// version, and a socket in an existing directory.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  csi-identity serve -e unix:///run/csi/csi.sock --name disk.acme.io --vendor-version 1.2.3
  csi-identity serve --config /etc/csi-identity.yaml --node-id \"$NODE_NAME\" --register \\
    --kubelet-registration-path /var/lib/kubelet/plugins/disk.acme.io/csi.sock

`csi-identity config example` shows a configuration file.")]
pub(crate) struct ServeCommand {
    /// Read settings from this YAML or JSON file; changes apply without a restart
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Listen on this socket, such as unix:///run/csi/csi.sock
    #[arg(short, long, env = "CSI_ENDPOINT")]
    endpoint: Option<Endpoint>,
    /// Report this driver name, such as disk.acme.io
    #[arg(long)]
    name: Option<PluginName>,
    /// Report this driver version
    #[arg(long, value_name = "VERSION")]
    vendor_version: Option<String>,
    /// Add this entry to the manifest of GetPluginInfo; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    manifest: Vec<(String, String)>,
    /// Report this capability in GetPluginCapabilities, even if another pod of the driver provides it; repeatable
    #[arg(long = "capability", value_enum, value_name = "NAME")]
    capabilities: Vec<Capability>,
    /// Declare when volumes can be expanded
    #[arg(long, value_enum, ignore_case = true, value_name = "WHEN")]
    expansion: Option<VolumeExpansion>,
    /// Report this node ID in NodeGetInfo
    #[arg(long, value_name = "ID")]
    node_id: Option<String>,
    /// Report this topology segment for the node; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    topology: Vec<(String, String)>,
    /// Limit the number of volumes on this node; no limit by default
    #[arg(long, value_name = "N")]
    max_volumes: Option<u32>,
    /// Make Probe fail if the driver is still starting after this time; no limit by default
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    startup_timeout: Option<Duration>,
    /// Choose what Probe returns until the driver is ready for the first time [default: not_ready]
    #[arg(long, value_enum, value_name = "ANSWER")]
    while_starting: Option<WhileStarting>,
    /// Reject storage calls while the driver is not ready
    #[arg(long)]
    gate_on_readiness: bool,
    /// Serve grpc.health.v1 too
    #[arg(long)]
    grpc_health: bool,
    /// Accept connections from this user ID; repeatable; all users by default
    #[arg(long = "allow-uid", value_name = "UID")]
    allow_uids: Vec<u32>,
    /// Set the socket's permissions [default: 0600]
    #[arg(long, value_name = "MODE")]
    socket_mode: Option<FileMode>,
    /// Set the socket's group ID
    #[arg(long, value_name = "GID")]
    socket_group: Option<u32>,
    /// Give running calls this much time to finish after SIGTERM or SIGINT
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = parse_duration)]
    grace: Duration,
    #[command(flatten, next_help_heading = "Registration and health")]
    agent: AgentOptions,
}

/// A fully configured driver that has not been started yet, with the options for its socket, its
/// kubelet registration and its health endpoints.
struct ConfiguredDriver {
    plugin: Plugin,
    options: Options,
}

/// A driver that was built from an edited configuration file and will replace the running driver,
/// together with that file.
struct Replacement {
    driver: ConfiguredDriver,
    file: ConfigFile,
}

impl ServeCommand {
    /// Serves the driver until a signal or an error stops it.
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let Some(path) = self.config.clone() else {
            let ConfiguredDriver { plugin, options } = self.build_driver(None)?;
            return crate::into_exit_code(plugin.run(options).await);
        };
        let file = ConfigFile::read(&path)?;
        let driver = self.clone().build_driver(Some(&file))?;
        let watcher = ConfigWatcher::start(path, &file.clone().into())?;
        let serving =
            until_signal(|shutdown| self.serve_with_reload(driver, file, watcher, shutdown));
        crate::into_exit_code(serving.await)
    }

    /// Serves the driver until `shutdown` completes, and restarts the driver whenever a setting
    /// other than the readiness checks changes in the configuration file.
    async fn serve_with_reload(
        &self,
        mut driver: ConfiguredDriver,
        mut file: ConfigFile,
        mut watcher: ConfigWatcher,
        mut shutdown: impl Future<Output = ()> + Send + Unpin,
    ) -> Result<(), Error> {
        // This is the file to return to if a new driver cannot bind its socket.
        let mut previous_file = None;
        loop {
            let ConfiguredDriver { plugin, options } = driver;
            watcher.register_metric(&plugin.metrics());
            let checks = plugin.checks();
            let mut replacement = None;
            let shutdown_or_edit = async {
                tokio::select! {
                    () = &mut shutdown => {}
                    new = self.wait_for_new_driver(&mut watcher, &mut file, &checks) => {
                        replacement = Some(new);
                    }
                }
            };
            let result = plugin.run_until(options, shutdown_or_edit).await;
            match (result, replacement, previous_file.take()) {
                (Ok(()), Some(replacement), _) => {
                    driver = replacement.driver;
                    previous_file = Some(std::mem::replace(&mut file, replacement.file));
                }
                (Err(error @ Error::Bind(_)), _, Some(old_file)) => {
                    let Ok(old_driver) = self.clone().build_driver(Some(&old_file)) else {
                        return Err(error);
                    };
                    watcher.record_result(Err(error.into()));
                    driver = old_driver;
                    file = old_file;
                }
                (result, ..) => return result,
            }
            // An edit during an outage must not leave the driver unregistered.
            driver.plugin = driver.plugin.wait_for_readiness(Duration::ZERO);
        }
    }

    /// Waits for a valid edit of the configuration file that needs a restart of the driver, and
    /// returns the new driver. An edit that changes only the readiness checks needs no restart, and
    /// is applied to `checks`.
    async fn wait_for_new_driver(
        &self,
        watcher: &mut ConfigWatcher,
        current_file: &mut ConfigFile,
        checks: &Checks,
    ) -> Replacement {
        loop {
            let file = watcher.next_valid_file().await;
            if file.settings.differs_only_in_checks(&current_file.settings) {
                checks.replace(file.checks());
                *current_file = file;
                continue;
            }
            match self.clone().build_driver(Some(&file)) {
                Ok(driver) => return Replacement { driver, file },
                Err(error) => watcher.record_result(Err(error)),
            }
        }
    }

    /// Builds the driver from the configuration file and the flags. Flags override the file.
    fn build_driver(self, file: Option<&ConfigFile>) -> anyhow::Result<ConfiguredDriver> {
        let mut settings = file.map(|file| file.settings.clone()).unwrap_or_default();
        if settings.publish_identity || settings.startup_taint.is_some() {
            tracing::warn!(
                "publish_identity and startup_taint have no effect: only `agent` reads them"
            );
        }
        override_with_flag(&mut settings.endpoint, self.endpoint);
        override_with_flag(&mut settings.plugin_info.name, self.name);
        override_with_flag(
            &mut settings.plugin_info.vendor_version,
            self.vendor_version.map(Into::into),
        );
        let info = &mut settings.plugin_info;
        // A file with only one response may lack the name and the version.
        if file.is_some_and(|file| file.is_response) {
            // The placeholder is safe only without a node ID, because the driver can then never be
            // registered.
            if info.name.is_none() && self.node_id.is_none() {
                tracing::warn!(
                    "the driver is called {PLACEHOLDER_NAME}; set --name to change that"
                );
                info.name = Some(PLACEHOLDER_NAME.parse()?);
            }
            if info.vendor_version.is_none() {
                tracing::warn!("the driver has version 0.0.0; set --vendor-version to change that");
                info.vendor_version = Some("0.0.0".to_owned().into());
            }
        }
        settings.plugin_info.manifest.extend(self.manifest);
        let capabilities = &mut settings.plugin_capabilities.capabilities;
        if !self.capabilities.is_empty() {
            capabilities
                .retain(|capability| matches!(capability, Capability::VolumeExpansion { .. }));
            capabilities.extend(self.capabilities);
        }
        // If the list has several expansion modes, the last entry wins, so the flag goes last.
        capabilities.extend(self.expansion.map(|r#type| Capability::VolumeExpansion { r#type }));
        override_with_flag(&mut settings.node.node_id, self.node_id.map(Into::into));
        override_with_flag(&mut settings.node.max_volumes_per_node, self.max_volumes);
        let segments = self.topology.into_iter().map(|(key, value)| (key, value.into()));
        settings.node.accessible_topology.segments.extend(segments);
        override_with_flag(&mut settings.startup_timeout, self.startup_timeout);
        override_with_flag(&mut settings.while_starting, self.while_starting);
        settings.gate_on_readiness |= self.gate_on_readiness;
        override_with_flag(&mut settings.socket.mode, self.socket_mode);
        override_with_flag(&mut settings.socket.group, self.socket_group);
        if !self.allow_uids.is_empty() {
            settings.socket.allow_uids = Some(self.allow_uids);
        }

        let endpoint = settings.endpoint.take();
        let endpoint = endpoint.context(
            "the driver has no socket: add --endpoint, or the key endpoint in the configuration \
             file",
        )?;
        let mut allow_uids = settings.socket.allow_uids.take();
        if let Some(uids) = &mut allow_uids {
            // The agent in this process must be able to connect too.
            uids.push(rustix::process::geteuid().as_raw());
        }
        let options = Options {
            endpoint,
            node_id: None,
            agent: self.agent,
            bind: BindOptions {
                mode: settings.socket.mode.map_or(0o600, |FileMode(mode)| mode),
                group: settings.socket.group,
            },
            serve: ServeOptions {
                limits: Limits { allow_uids, ..Limits::default() },
                grace: self.grace,
                ..ServeOptions::default()
            },
        };
        let mut plugin = settings.into_plugin()?;
        if self.grpc_health {
            plugin = plugin.grpc_health();
        }
        Ok(ConfiguredDriver { plugin, options })
    }
}

/// Replaces a setting from the configuration file with the value of a flag, if the flag was given.
fn override_with_flag<T>(setting: &mut Option<T>, flag: Option<T>) {
    if flag.is_some() {
        *setting = flag;
    }
}

/// Splits a flag value of the form `KEY=VALUE` at its first `=`.
pub(crate) fn parse_key_value(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
