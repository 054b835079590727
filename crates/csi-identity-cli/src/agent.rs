//! `csi-identity agent`: registers a driver, reports its health, and runs its controllers.
//!
//! The *agent* is the long-running process that replaces the upstream sidecars of a driver.
//! *Checks* are the readiness checks in the configuration file, such as a TCP connection to the
//! storage backend. The *controllers* are the provisioner, attacher, resizer and snapshotter.
//!
//! The agent runs concurrently with a loop that applies edits of the configuration file. An edit
//! replaces the checks and updates the settings of the controllers. If no controller thread runs
//! yet, the edit can start one. When the agent stops, the controllers are stopped too.

mod config;

use std::any::TypeId;
use std::future::pending;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::{Arg, ArgAction};
use csi_identity::{AgentOptions, Endpoint};
use csi_manifests::sidecars::boolean;

use self::config::AgentConfig;
use crate::controllers::ControllerFlags;

/// Register a driver with the kubelet, report its health, and run its controllers
///
/// One process replaces the upstream sidecars. The driver can be written in any language, and it
/// may start later or restart. The agent keeps the driver registered until the agent stops.
#[derive(Debug, clap::Args)]
#[command(mut_args = accept_go_booleans, after_help = "\
Examples:
  csi-identity agent -e /csi/csi.sock --http-endpoint :21808 \\
    --kubelet-registration-path /var/lib/kubelet/plugins/disk.acme.io/csi.sock
  csi-identity agent -e /csi/csi.sock --http-endpoint :21808 --config checks.yaml    # health only
  csi-identity agent --csi-address /csi/csi.sock \\
    --controllers provisioner,attacher,resizer,snapshotter \\
    --leader-election --http-endpoint :22808    # see deploy/controller.yaml

HTTP paths: /healthz, /livez, /readyz, /registrationz, /metrics. Add ?verbose for details.")]
pub(crate) struct AgentCommand {
    /// Call the driver on this socket, such as unix:///csi/csi.sock
    #[arg(short, long, visible_alias = "csi-address", env = "CSI_ENDPOINT")]
    pub(crate) endpoint: Endpoint,
    /// Run the checks in this file, which decide readiness together with the driver's Probe
    ///
    /// Changes apply without a restart [default: $CSI_IDENTITY_CONFIG, or
    /// /etc/csi-identity/config.yaml]
    #[arg(short, long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Set the log level as in the upstream sidecars: 4 adds debug messages, and 6 adds the transport
    #[arg(long, hide = true, default_value_t = 0)]
    pub(crate) v: u32,
    #[command(flatten)]
    pub(crate) options: AgentOptions,
    /// Serve the metrics and health checks on this additional address
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) metrics_address: Option<String>,
    #[command(flatten)]
    pub(crate) controllers: ControllerFlags,
    // This is set if the binary was started under the name of node-driver-registrar.
    #[arg(skip)]
    pub(crate) replaces_upstream_registrar: bool,
}

impl AgentCommand {
    /// Runs `csi-identity agent`, which registers the driver, reports its health and runs the
    /// controllers, until a signal or an error stops the command.
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let Self {
            endpoint, config, options, controllers: flags, replaces_upstream_registrar, ..
        } = self;
        // Conflicting flags are reported before any file is read or any socket is bound.
        flags.resolve_mode()?;
        let config = match config {
            Some(path) => Some(AgentConfig::read_required(path)?),
            None => AgentConfig::discover(),
        };
        let is_registrar = options.register || options.kubelet_registration_path.is_some();
        let initial_flags = match &config {
            Some(config) => flags.clone().merge_config_file(&config.settings(), is_registrar),
            None => flags.clone(),
        };
        ensure!(
            !options.is_idle() || !initial_flags.is_idle(),
            "nothing to do: add --register, --http-endpoint or --controllers"
        );
        let mut agent = csi_identity::Agent::bind(endpoint.clone(), options.clone()).await?;
        if replaces_upstream_registrar {
            agent = agent.imitate_node_driver_registrar();
        }
        let mut config = match config {
            Some(config) => Some(config.apply_and_watch(&agent)?),
            None => None,
        };
        let monitor = agent.monitor();
        let start_controllers = |flags: ControllerFlags| {
            flags.start(endpoint.clone(), options.clone(), monitor.clone())
        };
        let mut controllers = start_controllers(initial_flags).await?;
        let apply_config_changes = async {
            let Some(config) = &mut config else { pending::<!>().await };
            loop {
                let settings = config.next_settings().await;
                let new_flags = flags.clone().merge_config_file(&settings, is_registrar);
                let is_running = controllers.update(&new_flags.settings);
                if is_running {
                    continue;
                }
                match start_controllers(new_flags).await {
                    Ok(new_controllers) => controllers = new_controllers,
                    Err(error) => config.watcher.record_result(Err(error)),
                }
            }
        };
        let result = tokio::select! {
            result = agent.run() => result,
            never = apply_config_changes => never,
        };
        controllers.stop().await;
        crate::into_exit_code(result)
    }
}

/// Makes a boolean flag accept Go's syntax, which Helm charts use: the flag may stand alone, or
/// have a value as in `--leader-election=True`. Other flags are returned unchanged.
fn accept_go_booleans(flag: Arg) -> Arg {
    if flag.get_value_parser().type_id() != TypeId::of::<bool>() {
        return flag;
    }
    let flag = match flag.get_action() {
        ArgAction::SetTrue => {
            flag.default_value("false").hide_default_value(true).require_equals(true)
        }
        _ => flag,
    };
    let flag = flag.action(ArgAction::Set).num_args(0..=1).default_missing_value("true");
    flag.value_name("BOOL").value_parser(|text: &str| boolean(text).ok_or("expected true or false"))
}
