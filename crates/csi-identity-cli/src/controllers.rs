//! Defines the controller flags of `csi-identity agent`, validates them, and starts the
//! controllers.

use std::path::PathBuf;

use anyhow::{bail, ensure};
use csi_controllers::{ClusterFlags, ClusterOptions, Options, Settings, StartError};
use csi_identity::{AgentOptions, Endpoint, Monitor};
use kube::Config;
use tonic::codegen::http::Uri;

use crate::config;

/// Which controllers run, and for which volumes.
#[derive(Clone, Debug, clap::Args)]
#[command(about = None, long_about = None, next_help_heading = "Controllers")]
pub(crate) struct ControllerFlags {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(flatten)]
    pub(crate) cluster: ClusterFlags,
    /// Run the controllers for the whole cluster without leader election; start only one replica
    #[arg(long)]
    single_replica: bool,
    /// Use this kubeconfig [default: the pod's service account]
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Use this address of the API server, and not the address in the kubeconfig
    #[arg(long, value_name = "URL")]
    pub(crate) master: Option<String>,
    #[command(flatten)]
    pub(crate) settings: Settings,
}

/// The validated command-line flags for the controllers (provisioner, attacher and so on), as the
/// types of the crate `csi_controllers`.
pub(crate) struct ControllerConfig {
    pub(crate) options: Options,
    pub(crate) settings: Settings,
}

impl ControllerFlags {
    /// Returns whether these flags turn on nothing: no controller runs, the driver's version and
    /// readiness are not published in the CSINode, and no Node taint is removed.
    pub(crate) fn is_idle(&self) -> bool {
        self.options.controllers.is_empty() && self.settings.identity.is_idle()
    }

    /// Merges the settings of the configuration file into these flags. All containers of a driver
    /// share one file, so a setting that does not apply to this container is only logged.
    /// `is_registrar` says whether this container registers the driver with the kubelet.
    pub(crate) fn merge_config_file(mut self, file: &config::Settings, is_registrar: bool) -> Self {
        if !self.options.controllers.is_empty() {
            self.settings.gate_on_readiness |= file.gate_on_readiness;
        } else if file.gate_on_readiness {
            tracing::info!("gate_on_readiness applies only to containers that run controllers");
        }
        let identity = &mut self.settings.identity;
        if is_registrar {
            identity.publish_identity |= file.publish_identity;
            identity.startup_taint = identity.startup_taint.take().or(file.startup_taint.clone());
        } else if file.publish_identity || file.startup_taint.is_some() {
            tracing::info!("publish_identity and startup_taint apply only to the registrar");
        }
        self
    }

    /// Starts the controllers that the flags select, such as the provisioner, for the driver at
    /// `endpoint`.
    pub(crate) async fn start(
        self,
        endpoint: Endpoint,
        agent: AgentOptions,
        monitor: Monitor,
    ) -> anyhow::Result<csi_controllers::Controllers> {
        let ControllerConfig { mut options, settings } = self.resolve_mode()?;
        if let Some(file) = self.kubeconfig {
            options.api_server = Some(csi_controllers::find_cluster(Some(&file), None)?);
        }
        if let Some(master) = self.master {
            let url = parse_master(&master)?;
            let config = options.api_server.get_or_insert_with(|| Config::new(url.clone()));
            config.cluster_url = url;
        }
        let plugin_options = csi_identity::Options { endpoint, agent, ..Default::default() };
        Ok(csi_controllers::start_with(monitor, &plugin_options, options, settings).await?)
    }

    /// Validates the flags, and decides whether the controllers manage the volumes of the whole
    /// cluster or of this node.
    ///
    /// clap cannot check the relations between these flags, because clap would count
    /// `--leader-election=false` as set.
    pub(crate) fn resolve_mode(&self) -> anyhow::Result<ControllerConfig> {
        let mut options = self.options.clone();
        let settings = self.settings.clone();
        let cluster = ClusterOptions::from(self.cluster.clone());
        let modes = [cluster.leader_election, self.single_replica, options.state_dir.is_some()];
        ensure!(
            modes.into_iter().filter(|is_set| *is_set).count() <= 1,
            "--leader-election, --single-replica and --state-dir cannot be used with each other"
        );
        let manages_all_nodes = cluster.leader_election || self.single_replica;
        if !manages_all_nodes && let Some(flag) = self.cluster.first_changed_flag() {
            bail!("--{flag} needs --leader-election");
        }
        options.cluster = manages_all_nodes.then_some(cluster);
        match csi_controllers::validate_options(options.clone(), settings.clone()) {
            Ok(()) => Ok(ControllerConfig { options, settings }),
            // Unlike a driver in Rust, the agent does not know whether the volumes are local.
            Err(StartError::NoStateDir) => bail!(
                "the provisioner needs --leader-election for network storage, or --state-dir for \
                 volumes that are local to this node"
            ),
            Err(error) => Err(error.into()),
        }
    }
}

/// Parses the API server URL in the flag `--master`. The error message hides everything before the
/// last `@`, because that part may contain a password.
fn parse_master(master: &str) -> anyhow::Result<Uri> {
    // The URI parser drops everything after `#`. For a password that contains `#`, the parser would
    // take the start of the password as the port.
    if let Ok(url) = master.parse()
        && !master.contains('#')
    {
        return Ok(url);
    }
    let redacted = match master.rsplit_once('@') {
        Some((_, host)) => format!("***@{host}"),
        None => master.to_owned(),
    };
    bail!("invalid --master {redacted:?}: expected a URL such as https://HOST:PORT")
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    #[test]
    fn the_error_for_an_invalid_api_server_url_in_the_master_flag_hides_the_password() {
        assert_eq!(parse_master("https://host:6443").unwrap().port_u16(), Some(6443));
        for master in ["https://me:pass word@host", "https://me:pass#word@host"] {
            let expected =
                r#"invalid --master "***@host": expected a URL such as https://HOST:PORT"#;
            assert_eq!(parse_master(master).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn the_flags_for_extra_create_metadata_and_default_fstype_do_not_require_leader_election() {
        let flags = ["agent", "--extra-create-metadata", "--default-fstype=xfs"];
        let matches = ControllerFlags::augment_args(Command::new("")).try_get_matches_from(flags);
        let ControllerConfig { options, settings } =
            ControllerFlags::from_arg_matches(&matches.unwrap()).unwrap().resolve_mode().unwrap();
        assert!(options.cluster.is_none() && settings.extra_create_metadata);
        assert_eq!(settings.default_fstype, "xfs");
    }
}
