//! The command lines of the provisioner, attacher, resizer and snapshotter sidecars.
//!
//! The flags are those of the library. This file has only what the sidecars do differently.

use std::env;
use std::time::Duration;

use clap::{CommandFactory, Parser, ValueEnum};
use csi_controllers::Controller::{self, Attacher, Provisioner, Resizer, Snapshotter};
use csi_controllers::{ClusterFlags, Options, Settings};
use csi_identity::{Endpoint, parse_duration};

use super::go::Notes;
use super::{Http, Log, agent, parse_as};
use crate::agent::Agent;
use crate::controllers::Controllers;

#[derive(Debug, Parser)]
#[command(version, args_override_self = true)]
struct Sidecar {
    /// Connect to the driver's socket at this path
    #[arg(long, default_value = "/run/csi/socket")]
    csi_address: Endpoint,
    /// Use this kubeconfig [default: the pod's service account]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<String>,
    /// Use this address of the API server, and not the address in the kubeconfig
    #[arg(long, value_name = "URL")]
    master: Option<String>,
    /// Set the timeout of calls to the driver [default: 10s, 15s for the attacher, 1m for the snapshotter]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    cluster: ClusterFlags<true>,
    #[command(flatten)]
    http: Http,
    #[command(flatten)]
    log: Log,
    #[command(flatten)]
    settings: Settings,
}

/// None if the program does not have the name of one of these sidecars.
pub(super) fn parse(program: &str, args: Vec<String>, notes: &mut Notes) -> Option<(Agent, Log)> {
    let (name, controller) = [
        ("csi-provisioner", Provisioner),
        ("csi-attacher", Attacher),
        ("csi-resizer", Resizer),
        ("csi-snapshotter", Snapshotter),
    ]
    .into_iter()
    .find(|(name, _)| *name == program)?;
    let about = controller.to_possible_value()?.get_help()?.clone();
    // The flags of the other sidecars stay known, so that `go::translate` can skip them.
    let command = Sidecar::command().name(name).about(about).mut_args(|flag| {
        let is_hidden = !controller.has_flag(&flag);
        flag.hide(is_hidden)
    });
    Some(parse_as::<Sidecar>(command, args, notes).into_agent(controller, notes))
}

impl Sidecar {
    fn into_agent(self, controller: Controller, notes: &mut Notes) -> (Agent, Log) {
        let Self { mut settings, timeout, .. } = self;
        let cluster = self.cluster.apply(&mut settings);
        let given = |text: Option<String>| text.filter(|it| !it.is_empty());
        let variable = |name| given(env::var(name).ok());
        let mut kubeconfig = given(self.kubeconfig);
        if controller == Provisioner {
            kubeconfig = kubeconfig.or(variable("KUBECONFIG"));
            if cluster.enable_capacity {
                settings.capacity_ownerref_level.get_or_insert(1);
                settings.capacity_namespace = settings.capacity_namespace.or(variable("NAMESPACE"));
            }
        }
        settings.timeout = timeout;
        if timeout == Some(Duration::ZERO) {
            notes.warnings.push("--timeout must be more than 0; using the default".to_owned());
        } else if timeout.is_some()
            && settings.resize_timeout.take().or(settings.modify_timeout.take()).is_some()
        {
            notes
                .warnings
                .push("--timeout overrides --resize-timeout and --modify-timeout".to_owned());
        }
        let options = Options {
            controllers: vec![controller],
            cluster: Some(cluster),
            node_name: variable("NODE_NAME"),
            pod_name: variable("POD_NAME"),
            ..Options::default()
        };
        let (kubeconfig, master) = (kubeconfig.map(Into::into), given(self.master));
        let controllers =
            Controllers { options, settings, kubeconfig, master, cluster: ClusterFlags::default() };
        (Agent { controllers, ..agent(self.csi_address, self.http.options(0)) }, self.log)
    }
}

#[cfg(test)]
mod tests {
    use csi_controllers::ClusterOptions;

    use super::*;

    fn read(command: &str) -> (ClusterOptions, Settings, Notes) {
        let (mut words, mut notes) = (command.split(' ').map(str::to_owned), Notes::default());
        let (agent, _) = parse(&words.next().unwrap(), words.collect(), &mut notes).unwrap();
        (agent.controllers.options.cluster.unwrap(), agent.controllers.settings, notes)
    }

    /// The arguments are those of public charts.
    #[test]
    fn flags_of_charts() {
        let (cluster, settings, notes) = read(
            "csi-provisioner --timeout=60s --v=2 --feature-gates=Topology=true --feature-gates A=1 \
             --extra-create-metadata --leader-election=True --strict-topology=0 --logtostderr \
             --worker-threads=1 --immediate-topology --capacity-ownerref-level -1",
        );
        assert!(
            cluster.leader_election && settings.extra_create_metadata && !cluster.strict_topology
        );
        assert_eq!(settings.timeout, Some(Duration::from_secs(60)));
        assert_eq!(settings.feature_gates, ["Topology=true", "A=1"]);
        assert_eq!(settings.worker_threads.unwrap().get(), 1);
        assert_eq!(
            (settings.immediate_topology, settings.capacity_ownerref_level),
            (Some(true), Some(-1))
        );
        assert_eq!((notes.ignored.concat(), notes.warnings.len()), ("logtostderr".into(), 0));

        let (cluster, settings, _) =
            read("csi-resizer -workers 25 -handle-volume-inuse-error=false");
        assert!(!cluster.leader_election && !settings.handle_volume_inuse_error);
        assert_eq!(settings.worker_threads.unwrap().get(), 25);
    }

    #[test]
    fn what_an_earlier_release_ignored_still_starts() {
        let (_, settings, notes) =
            read("csi-attacher --worker-threads=xx15x --resync=${TIME} --modify-timeout 1m");
        assert_eq!((settings.worker_threads, settings.modify_timeout), (None, None));
        assert_eq!((notes.warnings.len(), notes.ignored.concat()), (2, "modify-timeout".into()));
        assert!(notes.warnings[0].contains("--worker-threads"), "{notes:?}");
    }

    #[test]
    fn only_the_provisioner_reads_flags_after_a_word() {
        for (name, expected) in [("csi-provisioner", "xfs"), ("csi-attacher", "")] {
            let (_, settings, notes) =
                read(&format!("{name} --leader-election true --default-fstype=xfs"));
            assert_eq!((&*settings.default_fstype, notes.warnings.len()), (expected, 1));
        }
    }
}
