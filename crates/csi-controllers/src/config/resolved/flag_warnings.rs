//! Warns about flags that have no effect, and about dangerous combinations of flags.

use super::DeploymentMode;
use crate::config::flags::FlagGroup::{self, Attacher, Capacity, Election, Placement};
use crate::{Options, Settings};

/// Returns a warning for each flag that was set but has no effect with the other flags. Also warns
/// if this process manages the volumes of the whole cluster without leader election.
pub(super) fn collect_flag_warnings(
    deployment: DeploymentMode,
    options: &Options,
    settings: &Settings,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (flag, group) in settings.changed_flags() {
        if let Some(reason) = no_effect_reason(&flag, group, deployment, options, settings) {
            warnings.push(format!("--{flag} has no effect {reason}"));
        }
    }
    let elects_leader = options.cluster.as_ref().is_some_and(|cluster| cluster.leader_election);
    if deployment == DeploymentMode::PerNode && elects_leader {
        warnings.push("--leader-election has no effect with --node-deployment".to_owned());
    }
    if deployment == DeploymentMode::SingleReplica && !options.controllers.is_empty() {
        let risk = "a second replica, also during a rolling update, would repeat each call";
        warnings.push(format!("managing all volumes without --leader-election: {risk}"));
    }
    warnings
}

/// Returns the condition under which a flag has no effect, such as `without --controllers`,
/// or `None` if the flag has an effect.
fn no_effect_reason(
    flag: &str,
    group: FlagGroup,
    deployment: DeploymentMode,
    options: &Options,
    settings: &Settings,
) -> Option<String> {
    if flag == "probe-interval" {
        let needs_probes = settings.gate_on_readiness || !settings.identity.is_idle();
        return (!needs_probes)
            .then(|| "without --gate-on-readiness or --publish-identity".to_owned());
    }
    let is_per_node = deployment == DeploymentMode::PerNode;
    // If the driver's code fixes the mode, the flags that would change the mode do not exist, so
    // the warning must not suggest them.
    if settings.is_mode_fixed {
        match group {
            Election | Attacher if is_per_node => return Some("on local volumes".to_owned()),
            Placement if !is_per_node => return Some("on shared volumes".to_owned()),
            _ => {}
        }
    }
    if options.controllers.is_empty() {
        return Some("without --controllers".to_owned());
    }
    let configured = group.controllers();
    if !configured.iter().any(|controller| options.controllers.contains(controller)) {
        return Some(format!("without the {}", configured[0].name()));
    }
    let is_capacity_disabled =
        options.cluster.as_ref().is_some_and(|cluster| !cluster.enable_capacity);
    let reason = match (flag, group) {
        (_, Election) if deployment != DeploymentMode::LeaderElected => "without --leader-election",
        (_, Capacity) if is_capacity_disabled => "without --enable-capacity",
        (_, Placement) if !is_per_node => "without --node-deployment",
        ("kube-api-burst", _) if settings.kube_api_qps.is_none() => "without --kube-api-qps",
        ("kube-api-capacity-burst", _) if settings.kube_api_capacity_qps.is_none() => {
            "without --kube-api-capacity-qps"
        }
        _ => return None,
    };
    Some(reason.to_owned())
}
