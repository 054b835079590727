//! Warns about flags that have no effect, and about dangerous combinations of flags.

use super::DeploymentMode;
use crate::config::tuning_flags::FlagGroup::{Attacher, Capacity, Election, Placement};
use crate::{Controller, Options, Settings};

/// Returns a warning for each flag that was set but has no effect in this deployment, and for
/// managing all volumes without leader election.
pub(super) fn collect_flag_warnings(
    deployment: DeploymentMode,
    options: &Options,
    settings: &Settings,
) -> Vec<String> {
    let (is_node, cluster) = (deployment == DeploymentMode::PerNode, options.cluster.as_ref());
    let runs = |controller| options.controllers.contains(&controller);
    let needs_probes = settings.gate_on_readiness || !settings.identity.is_idle();
    let mut warnings = Vec::new();
    for (flag, topic) in settings.changed_flags() {
        let missing = topic.controller().filter(|controller| !runs(*controller));
        let without_controller =
            missing.map(|controller| format!("without the {}", controller.name()));
        let reason = match (&*flag, topic) {
            ("probe-interval", _) if needs_probes => continue,
            ("probe-interval", _) => "without --gate-on-readiness or --publish-identity",
            // The flags that would help do not exist then.
            (_, Election | Attacher) if settings.is_mode_fixed && is_node => "on local volumes",
            (_, Placement) if settings.is_mode_fixed && !is_node => "on shared volumes",
            _ if options.controllers.is_empty() => "without --controllers",
            (_, Election) if deployment != DeploymentMode::LeaderElected => {
                "without --leader-election"
            }
            _ if missing.is_some() => without_controller.as_deref().unwrap_or_default(),
            (_, Capacity) if cluster.is_some_and(|it| !it.enable_capacity) => {
                "without --enable-capacity"
            }
            (_, Placement) if !is_node => "without --node-deployment",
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
    if deployment == DeploymentMode::SingleReplica && !options.controllers.is_empty() {
        let risk = "a second replica, also during a rolling update, would repeat each call";
        warnings.push(format!("managing all volumes without --leader-election: {risk}"));
    }
    warnings
}
