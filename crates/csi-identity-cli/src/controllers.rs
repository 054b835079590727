//! The controllers of `csi-identity agent`.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use csi_controllers::{ClusterFlags, Options, Settings};
use csi_identity::{AgentOptions, Endpoint, Monitor};
use kube::Config;
use tonic::codegen::http::Uri;

use crate::config;

/// Which controllers run, and for which volumes.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(about = None, long_about = None, next_help_heading = "Controllers")]
pub(crate) struct Controllers {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(flatten)]
    pub(crate) cluster: ClusterFlags<false>,
    /// Use this kubeconfig [default: the pod's service account]
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Use this address of the API server, and not the address in the kubeconfig
    #[arg(long, value_name = "URL")]
    pub(crate) master: Option<String>,
    #[command(flatten)]
    pub(crate) settings: Settings,
}

impl Controllers {
    /// For the registrar, which has no flags for the names that `publish_identity` needs.
    pub(crate) fn of_registrar() -> Self {
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        // The manifests of node-driver-registrar have the second name.
        let node_name = variable("NODE_NAME").or_else(|| variable("KUBE_NODE_NAME"));
        let options = Options { node_name, pod_name: variable("POD_NAME"), ..Options::default() };
        Self { options, ..Self::default() }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.options.controllers.is_empty() && self.settings.identity.is_idle()
    }

    pub(crate) fn set_timeout(&mut self, limit: Duration) {
        self.settings.timeout = Some(limit);
    }

    /// Takes from the file what applies to this container. One file serves all containers.
    pub(crate) fn with_file(mut self, file: &config::Settings, registers: bool) -> Self {
        if !self.options.controllers.is_empty() {
            self.settings.gate_on_readiness |= file.gate_on_readiness;
        } else if file.gate_on_readiness {
            tracing::info!("gate_on_readiness applies only to containers that run controllers");
        }
        let identity = &mut self.settings.identity;
        if registers {
            identity.publish_identity |= file.publish_identity;
            identity.startup_taint = identity.startup_taint.take().or(file.startup_taint.clone());
        } else if file.publish_identity || file.startup_taint.is_some() {
            tracing::info!("publish_identity and startup_taint apply only to the registrar");
        }
        self
    }

    pub(crate) async fn start(
        self,
        endpoint: Endpoint,
        agent: AgentOptions,
        monitor: Monitor,
    ) -> anyhow::Result<csi_controllers::Controllers> {
        let (mut options, settings) = self.for_mode();
        if let Some(file) = self.kubeconfig {
            options.api_server = Some(csi_controllers::find_cluster(Some(&file), None)?);
        }
        if let Some(master) = self.master {
            let url = parse_master(&master)?;
            let config = options.api_server.get_or_insert_with(|| Config::new(url.clone()));
            config.cluster_url = url;
        }
        let plugin = csi_identity::Options { endpoint, agent, ..Default::default() };
        Ok(csi_controllers::start_with(monitor, &plugin, options, settings).await?)
    }

    /// For the whole cluster with `--leader-election`, and otherwise for this node.
    fn for_mode(&self) -> (Options, Settings) {
        let mut options = self.options.clone();
        let mut settings = self.settings.clone();
        let cluster = self.cluster.apply(&mut settings);
        if cluster.leader_election {
            options.cluster = Some(cluster);
        }
        (options, settings)
    }
}

/// The error hides everything before the last @, which may be a password.
fn parse_master(master: &str) -> anyhow::Result<Uri> {
    // The parser drops everything after #, and would keep the start of such a password as the port.
    master.parse().ok().filter(|_| !master.contains('#')).with_context(|| {
        let shown =
            master.rsplit_once('@').map_or(master.to_owned(), |(_, host)| format!("***@{host}"));
        format!("invalid --master {shown:?}: expected a URL such as https://HOST:PORT")
    })
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    #[test]
    fn an_invalid_master_is_shown_without_its_password() {
        assert_eq!(parse_master("https://host:6443").unwrap().port_u16(), Some(6443));
        for master in ["https://me:pass word@host", "https://me:pass#word@host"] {
            let expected =
                r#"invalid --master "***@host": expected a URL such as https://HOST:PORT"#;
            assert_eq!(parse_master(master).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn metadata_and_file_system_work_on_a_node() {
        let flags = ["agent", "--extra-create-metadata", "--default-fstype=xfs"];
        let matches = Controllers::augment_args(Command::new("")).try_get_matches_from(flags);
        let (options, settings) =
            Controllers::from_arg_matches(&matches.unwrap()).unwrap().for_mode();
        assert!(options.cluster.is_none() && settings.extra_create_metadata);
        assert_eq!(settings.default_fstype, "xfs");
    }
}
