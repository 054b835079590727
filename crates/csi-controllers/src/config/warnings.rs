//! Names the flags that have no effect, and what is dangerous.

use super::{Deployment, Features};
use crate::settings::{ATTACHER, CAPACITY, ELECTION, PLACEMENT, PROVISIONER, RESIZER, SNAPSHOTTER};
use crate::{Controller, Options, Settings};

pub(super) fn about(
    deployment: Deployment,
    options: &Options,
    settings: &Settings,
    features: Features,
) -> Vec<String> {
    let (is_node, cluster) = (deployment == Deployment::Node, options.cluster.as_ref());
    let runs = |controller| options.controllers.contains(&controller);
    let needs_probes = settings.gate_on_readiness || !settings.identity.is_idle();
    let mut warnings = Vec::new();
    for (flag, heading) in settings.changed() {
        let reason = match (&*flag, &*heading) {
            ("probe-interval", _) if needs_probes => continue,
            ("probe-interval", _) => "without --gate-on-readiness or --publish-identity",
            // The flags that would help do not exist then.
            (_, ELECTION | ATTACHER) if settings.is_mode_fixed && is_node => "on local volumes",
            (_, PLACEMENT) if settings.is_mode_fixed && !is_node => "on shared volumes",
            _ if options.controllers.is_empty() => "without --controllers",
            (_, ELECTION) if deployment != Deployment::Replicas => "without --leader-election",
            (_, PROVISIONER | CAPACITY | PLACEMENT) if !runs(Controller::Provisioner) => {
                "without the provisioner"
            }
            (_, CAPACITY) if cluster.is_some_and(|it| !it.enable_capacity) => {
                "without --enable-capacity"
            }
            (_, PLACEMENT) if !is_node => "without --node-deployment",
            (_, ATTACHER) if !runs(Controller::Attacher) => "without the attacher",
            (_, RESIZER) if !runs(Controller::Resizer) => "without the resizer",
            (_, SNAPSHOTTER) if !runs(Controller::Snapshotter) => "without the snapshotter",
            ("kube-api-burst", _) if settings.kube_api_qps.is_none() => "without --kube-api-qps",
            ("kube-api-capacity-burst", _) if settings.kube_api_capacity_qps.is_none() => {
                "without --kube-api-capacity-qps"
            }
            _ => continue,
        };
        warnings.push(format!("--{flag} has no effect {reason}"));
    }
    for (flag, is_set, other) in [
        ("extra-create-metadata", settings.extra_create_metadata, Controller::Snapshotter),
        ("default-fstype", !settings.default_fstype.is_empty(), Controller::Attacher),
    ] {
        if is_set && !runs(Controller::Provisioner) && !runs(other) {
            warnings.push(format!("--{flag} has no effect without the provisioner"));
        }
    }
    if is_node && cluster.is_some_and(|it| it.leader_election) {
        warnings.push("--leader-election has no effect with --node-deployment".to_owned());
    }
    if is_node && !features.topology {
        warnings.push("Topology=false has no effect on a node".to_owned());
    }
    if deployment == Deployment::Single && !options.controllers.is_empty() {
        let risk = "a second replica, also during a rolling update, would repeat each call";
        warnings.push(format!("managing all volumes without --leader-election: {risk}"));
    }
    warnings
}
