//! `csi-identity agent`: registers a driver, reports its health, and runs its controllers.
//!
//! The agent runs concurrently with a loop that applies edits of the configuration file. An edit
//! replaces the checks and updates the settings of the controllers. If no controller thread runs
//! yet, the edit can start one. When the agent stops, the controllers are stopped too.

mod config;

use std::any::TypeId;
use std::convert::Infallible;
use std::future::pending;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::{Arg, ArgAction};
use csi_identity::{AgentOptions, Endpoint};
use csi_manifests::sidecars::boolean;

use self::config::{AgentConfig, apply_checks};
use crate::controllers::ControllerFlags;

/// Register a driver with the kubelet, report its health, and run its controllers
///
/// One process replaces the upstream sidecars. The driver can be written in any language, and it
/// may start later or restart. The agent keeps the driver registered until the agent stops.
#[derive(Debug, clap::Args)]
#[command(mut_args = accept_go_booleans, after_help = "\
Examples:
  csi-identity agent -e /csi/csi.sock --http-endpoint :9808 \\
    --kubelet-registration-path /var/lib/kubelet/plugins/disk.acme.io/csi.sock
  csi-identity agent -e /csi/csi.sock --http-endpoint :9808    # health only
  csi-identity agent -e /csi/csi.sock --http-endpoint :9808 --config checks.yaml

HTTP paths: /healthz, /livez, /readyz, /registrationz, /metrics. Add ?verbose for details.")]
pub(crate) struct AgentCommand {
    /// Call the driver on this socket, such as unix:///csi/csi.sock
    #[arg(short, long, alias = "csi-address", env = "CSI_ENDPOINT")]
    pub(crate) endpoint: Endpoint,
    /// Run the checks in this file, which decide readiness together with the driver's Probe;
    /// changes apply without a restart [default: $CSI_IDENTITY_CONFIG, or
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
}

impl AgentCommand {
    /// Runs the agent and its controllers until a signal or an error stops the agent.
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let Self { endpoint, config, options, controllers: flags, .. } = self;
        flags.resolve_mode()?;
        let config =
            config.map(AgentConfig::read_required).transpose()?.or_else(AgentConfig::discover);
        let registers = options.register || options.kubelet_registration_path.is_some();
        let controllers = match config.as_ref().and_then(AgentConfig::valid_file) {
            Some(file) => flags.clone().merge_config_file(&file.settings, registers),
            None => flags.clone(),
        };
        ensure!(
            !options.is_idle() || !controllers.is_idle(),
            "nothing to do: add --register, --http-endpoint or both"
        );
        let agent = csi_identity::Agent::bind(endpoint.clone(), options.clone()).await?;
        let mut reload = config.map(|config| config.apply_and_watch(&agent)).transpose()?;
        let (checks, monitor) = (agent.checks(), agent.monitor());
        let start = |wanted: ControllerFlags| {
            wanted.start(endpoint.clone(), options.clone(), monitor.clone())
        };
        let mut running = start(controllers).await?;
        let follow_file = async {
            let Some(reload) = &mut reload else { return pending::<Infallible>().await };
            loop {
                let file = reload.next_valid_file().await;
                apply_checks(&file, &checks);
                let wanted = flags.clone().merge_config_file(&file.settings, registers);
                if !running.update(&wanted.settings) {
                    reload.record_result(start(wanted).await.map(|started| running = started));
                }
            }
        };
        let ended = tokio::select! {
            ended = agent.run() => ended,
            never = follow_file => match never {},
        };
        running.stop().await;
        crate::into_exit_code(ended)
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
