//! Decides which sidecars of a pod stay, which share an agent, and which are replaced one by one.

use std::collections::BTreeMap;

use serde_json::Value;

use super::replacement::{Obstacle, Replacement};
use super::{Options, agent};
use crate::objects::{entries, text};
use crate::sidecar::{Origin, REPLACES};
use crate::sidecars::{Job, Validate};
use crate::workload::Workload;

pub(super) const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];

/// Returns the new specification of the pod, or `None` if the pod gets no csi-identity container.
pub(super) fn switch(
    workload: &Workload<'_>,
    options: &Options,
    validate: Validate<'_>,
    notes: &mut Vec<String>,
) -> Result<Option<Value>, String> {
    if is_left_out(workload, options) {
        notes.push(match workload.is_for_windows() {
            true => "stays: csi-identity does not run on Windows".to_owned(),
            false => "stays: node pods change only with --nodes".to_owned(),
        });
        return Ok(None);
    }
    // By the name of the old container. `None` removes the container.
    let mut changes = BTreeMap::new();
    let (mut replacements, mut questions) = (Vec::new(), Vec::new());
    for (container, sidecar) in workload.sidecars() {
        let name = container.name;
        if options.keep.iter().any(|kept| kept == name) {
            notes.push(format!("{name} stays: --keep names it"));
        } else if is_switched(container.spec) {
            let mut spec = container.spec.clone();
            spec["image"] = options.image.as_str().into();
            changes.insert(name, Some(spec));
            notes.push(format!("{name} is already switched, and uses {}", options.image));
        } else if matches!(sidecar.origin, Origin::Agent | Origin::BuiltIn) {
            notes.push(format!("{name} stays: it already runs csi-identity"));
        } else {
            match Replacement::new(workload, container.spec, options, validate) {
                Ok(replacement) => replacements.push(replacement),
                Err(Obstacle::Stays(reason)) => notes.push(format!("{name} stays: {reason}")),
                Err(Obstacle::NeedsVersion(job)) => {
                    questions.push(format!("{}=vX.Y.Z", job.binary()));
                }
            }
        }
    }
    if !questions.is_empty() {
        return Err(format!(
            "the defaults of the sidecars depend on versions that the images do not show; add \
             --sidecar-version={}, or --keep=CONTAINER",
            questions.join(",")
        ));
    }
    // The first member of a group gives the agent its security context, so livenessprobe comes last.
    replacements.sort_by_key(|replacement| replacement.job);
    let names =
        ["csi-identity".to_owned()].into_iter().chain((2..).map(|n| format!("csi-identity-{n}")));
    let all = || CONTAINER_LISTS.iter().flat_map(|list| entries(&workload.pod[list]));
    let mut names = names.filter(|name| all().all(|spec| spec["name"] != *name));
    for Group { members, mut spec, conflict } in groups(&replacements) {
        let old: Vec<_> = members.iter().map(|member| member.name).collect();
        let reason = conflict.map(|reason| format!(" (separate: {reason})")).unwrap_or_default();
        if members.len() > 1 {
            spec["name"] = names.next().into();
            notes.push(format!(
                "{} become the container {}{reason}",
                old.join(", "),
                text(&spec["name"])
            ));
        } else {
            notes.push(format!("{} gets the new image{reason}", old[0]));
        }
        spec["image"] = options.image.as_str().into();
        let images: Vec<_> = members.iter().map(|member| text(&member.spec["image"])).collect();
        super::append(
            &mut spec["env"],
            serde_json::json!({"name": REPLACES, "value": images.join(" ")}),
        );
        changes.extend(old.iter().map(|name| (*name, None)));
        changes.insert(old[0], Some(spec));
    }
    notes.extend(replacements.iter().flat_map(|replacement| replacement.notes.clone()));
    if changes.is_empty() {
        notes.extend(
            options.config.as_ref().map(|_| "--config has no effect on this pod".to_owned()),
        );
        return Ok(None);
    }
    notes.extend(warnings(workload, &replacements));

    let mut pod = workload.pod.clone();
    for list in CONTAINER_LISTS {
        if let Some(Value::Array(containers)) = pod.get_mut(list) {
            let change = |old: Value| changes.remove(text(&old["name"])).unwrap_or(Some(old));
            *containers = containers.drain(..).filter_map(change).collect();
        }
    }
    Ok(Some(pod))
}

pub(super) fn is_left_out(workload: &Workload<'_>, options: &Options) -> bool {
    workload.is_for_windows() || (is_node_pod(workload) && !options.nodes)
}

pub(super) fn is_switched(container: &Value) -> bool {
    entries(&container["env"]).iter().any(|variable| variable["name"] == REPLACES)
}

/// The sidecars that become one container.
struct Group<'a> {
    members: Vec<&'a Replacement<'a>>,
    spec: Value,
    /// Why the first member could not join the first group.
    conflict: Option<String>,
}

/// Puts each sidecar into the first group that it can join without a change in behaviour.
fn groups<'a>(replacements: &'a [Replacement<'a>]) -> Vec<Group<'a>> {
    let mut groups = Vec::<Group<'_>>::new();
    'sidecars: for replacement in replacements {
        let mut conflict = None;
        for group in &mut groups {
            let members = [&group.members[..], &[replacement]].concat();
            match agent::container(&members) {
                Ok(spec) => {
                    (group.members, group.spec) = (members, spec);
                    continue 'sidecars;
                }
                Err(reason) => conflict = conflict.or(Some(reason)),
            }
        }
        groups.push(Group { members: vec![replacement], spec: replacement.spec.clone(), conflict });
    }
    groups
}

fn is_node_pod(workload: &Workload<'_>) -> bool {
    workload.object["kind"] == "DaemonSet" || workload.doing(Job::Registrar).next().is_some()
}

fn warnings(workload: &Workload<'_>, replacements: &[Replacement<'_>]) -> Vec<String> {
    let mut controllers = replacements.iter().filter(|replacement| replacement.job.is_controller());
    let lacks_lease = controllers
        .any(|it| !it.settings.is_on("leader-election") && !it.settings.is_on("node-deployment"));
    let is_on_delete = workload.object["spec"]["updateStrategy"]["type"] == "OnDelete";
    let warnings = [
        (
            lacks_lease,
            "without Leases, the old and the new controllers overlap as long as in any rollout of these pods",
        ),
        (
            is_node_pod(workload) && !is_on_delete,
            "warning: replacing these pods breaks their FUSE mounts; to keep the mounts, first set the \
             update strategy to OnDelete, then drain each node before you delete its pod",
        ),
        (
            is_node_pod(workload) && is_on_delete,
            "warning: deleting one of these pods breaks its FUSE mounts; drain the node first",
        ),
        (is_on_delete, "with the update strategy OnDelete, a pod changes only when you delete it"),
    ];
    warnings.iter().filter(|(applies, _)| *applies).map(|(_, text)| (*text).to_owned()).collect()
}
