//! `csi-identity agent`

use std::process::ExitCode;

use anyhow::ensure;
use csi_identity::{AgentOptions, Endpoint};

use crate::controllers::Controllers;

#[cfg_attr(
    feature = "kubernetes",
    doc = "Register a plugin with the kubelet, report its health, and turn claims into its volumes"
)]
#[cfg_attr(
    not(feature = "kubernetes"),
    doc = "Register a plugin with the kubelet, and report its health"
)]
///
/// One process does what the sidecars of Kubernetes do. The plugin can be written in any language,
/// start later and be restarted. The agent keeps it registered until it is stopped.
#[cfg_attr(
    not(feature = "kubernetes"),
    doc = "--controllers and --publish-identity need a build with --features kubernetes."
)]
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  csi-identity agent -e /csi/csi.sock --http-endpoint :9808 \\
    --kubelet-registration-path /var/lib/kubelet/plugins/disk.acme.io/csi.sock
  csi-identity agent -e /csi/csi.sock --http-endpoint :9808    # health only

HTTP paths: /healthz, /livez, /readyz, /registrationz, /metrics. Add ?verbose for details.")]
pub(crate) struct Agent {
    /// Socket of the plugin, such as unix:///csi/csi.sock
    #[arg(short, long, alias = "csi-address", env = "CSI_ENDPOINT")]
    pub(crate) endpoint: Endpoint,
    #[command(flatten)]
    pub(crate) options: AgentOptions,
    #[command(flatten)]
    pub(crate) controllers: Controllers,
}

impl Agent {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let Self { endpoint, options, controllers } = self;
        ensure!(
            !options.is_idle() || !controllers.is_idle(),
            "nothing to do: add --register, --http-endpoint or both"
        );
        let agent = csi_identity::Agent::bind(endpoint.clone(), options.clone()).await?;
        let controllers = controllers.start(endpoint, options, agent.monitor()).await?;
        let ended = agent.run().await;
        controllers.stop().await;
        crate::exit_code(ended)
    }
}
