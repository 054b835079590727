//! Replaces the sidecars of one workload, and notes what the user has to know about the workload.
//!
//! A container is *switched* if it already has the csi-identity image from `csi-identity switch`.
//! The *notes* are the messages in the summary that the command prints.

use std::collections::BTreeSet;

use serde_json::Value;

use super::api_versions::check_api_versions;
use super::platform::{architecture_warning, check_image_platform, unsupported_platform_reason};
use super::replacement::{Replacement, ReplacementError, set_image};
use super::summary::WorkloadNotes;
use super::upstream_version::find_upstream_version;
use super::{Format, Options};
use crate::installation::Installation;
use crate::objects::{entries, is_exported};
use crate::recognition::{Implementation, Sidecar};
use crate::sidecars::{Job, Validate};
use crate::workload::{Container, Workload};

/// The fields of a pod's `spec` that list containers.
pub(super) const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];

/// Replaces the sidecars in the pod template of one workload with csi-identity.
#[derive(Clone, Copy)]
pub(super) struct PodSwitcher<'a> {
    pub(super) installation: &'a Installation<'a>,
    /// The workload as the input has it, before any change.
    pub(super) workload: &'a Workload<'a>,
    pub(super) options: &'a Options,
    pub(super) validate: Validate<'a>,
}

impl<'a> PodSwitcher<'a> {
    /// Replaces the sidecar containers in `object` with csi-identity. `object` must be a copy of
    /// the workload's manifest.
    ///
    /// Returns the ConfigMap with csi-identity's configuration file, if the user has passed such a
    /// file and the pod now mounts it.
    pub(super) fn switch(
        self,
        object: &mut Value,
        notes: &mut WorkloadNotes,
    ) -> Result<Option<Value>, String> {
        let Self { installation, workload, options, .. } = self;
        if let Some(reason) = reason_to_skip_workload(installation, workload, options) {
            notes.unchanged.push(format!("stays: {reason}"));
            note_upstream_controllers(workload, notes);
            return Ok(None);
        }
        let replacements = self.build_replacements(notes)?;
        let mut new_containers = self.update_switched_containers(notes)?;
        if replacements.is_empty() && new_containers.is_empty() {
            if options.config.is_some() {
                notes.unchanged.push("--config has no effect on this pod".to_owned());
            }
            return Ok(None);
        }
        self.note_replacements(&replacements, notes);
        new_containers.extend(replacements.into_iter().map(|replacement| replacement.spec));

        let pod_spec = if object["kind"] == "Pod" {
            &mut object["spec"]
        } else {
            &mut object["spec"]["template"]["spec"]
        };
        for container in containers_mut(pod_spec) {
            if let Some(new) = new_containers.iter().find(|new| new["name"] == container["name"]) {
                container.clone_from(new);
            }
        }
        let Some(config) = &options.config else { return Ok(None) };
        let config_map = config.mount_in_pod(workload, options, pod_spec, notes)?;
        Ok(Some(config_map))
    }

    /// Builds a csi-identity container for each upstream sidecar of the workload that can be
    /// replaced. For each other sidecar, adds the reason why it stays unchanged to `notes`.
    ///
    /// Fails if the correct flags for a new container depend on the version of the old sidecar, and
    /// that version is unknown.
    fn build_replacements(self, notes: &mut WorkloadNotes) -> Result<Vec<Replacement<'a>>, String> {
        let mut replacements = Vec::new();
        let mut missing_versions = BTreeSet::new();
        for (container, sidecar) in self.workload.sidecars() {
            // `update_switched_containers` handles the containers that are already switched.
            if container.is_switched && !self.is_kept(container) {
                continue;
            }
            match self.build_replacement(container, sidecar) {
                Ok(replacement) => replacements.push(replacement),
                Err(ReplacementError::Stays(reason)) => {
                    notes.unchanged.push(format!("{} stays: {reason}", container.name));
                }
                Err(ReplacementError::NeedsVersion(job)) => {
                    missing_versions.insert(format!("{}=vX.Y.Z", job.binary()));
                }
            }
        }
        if missing_versions.is_empty() {
            return Ok(replacements);
        }
        Err(format!(
            "the defaults of the sidecars depend on upstream versions that the images do not show; add \
             --sidecar-version={}, or --keep=CONTAINER",
            Vec::from_iter(missing_versions).join(",")
        ))
    }

    /// Checks that csi-identity can replace one sidecar, and builds the new container.
    fn build_replacement(
        self,
        container: &'a Container<'a>,
        sidecar: &Sidecar,
    ) -> Result<Replacement<'a>, ReplacementError> {
        let Self { installation, workload, options, validate } = self;
        if self.is_kept(container) {
            return Err("--keep names it".into());
        }
        check_replaceable(sidecar)?;
        let version = find_upstream_version(container, sidecar, options)?;
        check_image_platform(container.image)?;
        let mut replacement = Replacement::new(workload, container, sidecar, options, validate)?;
        // The steps that can ask for the version come last, because a sidecar that stays for
        // another reason needs no version.
        check_api_versions(installation, workload, sidecar, version, options)?;
        replacement.keep_old_defaults(version, &sidecar.flags)?;
        Ok(replacement)
    }

    /// Finds the containers that an earlier run of `csi-identity switch` has already replaced, and
    /// returns a copy of each with the image that the user has passed to this run.
    fn update_switched_containers(self, notes: &mut WorkloadNotes) -> Result<Vec<Value>, String> {
        let image = &self.options.image;
        let mut updated_containers = Vec::new();
        for (container, _) in self.workload.sidecars() {
            let name = container.name;
            if !container.is_switched || self.is_kept(container) {
                continue;
            }
            if self.options.format == Format::Kustomize {
                return Err(format!(
                    "--format=kustomize needs the manifests without its patches, but {name} is already switched"
                ));
            }
            notes.changes.push(format!("{name} is already switched, and uses {image}"));
            let mut spec = container.spec.clone();
            set_image(&mut spec, image, notes);
            updated_containers.push(spec);
        }
        Ok(updated_containers)
    }

    /// Whether the user has passed this container's name to the flag `--keep`, so that the
    /// container must stay unchanged.
    fn is_kept(self, container: &Container<'_>) -> bool {
        self.options.keep.iter().any(|name| name == container.name)
    }

    /// Adds messages for the user to `notes`: which containers get the csi-identity image, and what
    /// to consider in the rollout of the workload.
    fn note_replacements(self, replacements: &[Replacement<'_>], notes: &mut WorkloadNotes) {
        let workload = self.workload;
        let names: Vec<_> = replacements.iter().map(|replacement| replacement.name).collect();
        match names[..] {
            [] => {}
            [name] => notes.changes.push(format!("{name} gets the new image")),
            _ => notes.changes.push(format!("{} get the new image", names.join(", "))),
        }
        for replacement in replacements {
            notes.actions.extend(replacement.notes.actions.iter().cloned());
            notes.changes.extend(replacement.notes.changes.iter().cloned());
        }
        if replacements.iter().any(Replacement::overlaps_during_rollout) {
            let note = "without Leases, the old and the new controllers overlap as long as in any rollout of these pods";
            notes.changes.push(note.to_owned());
        }
        if is_exported(workload.object) {
            note_exported_workload(workload, replacements, notes);
        }
        notes.actions.extend(architecture_warning(workload));
        notes.actions.extend(rollout_warning(workload).map(str::to_owned));
    }
}

/// Returns the reason if the command `csi-identity switch` must leave a whole workload unchanged.
/// Either csi-identity does not support the workload's platform, or the workload runs node pods and
/// the user has not passed `--nodes`.
pub(super) fn reason_to_skip_workload(
    installation: &Installation<'_>,
    workload: &Workload<'_>,
    options: &Options,
) -> Option<String> {
    if let Some(reason) = unsupported_platform_reason(installation, workload) {
        return Some(reason);
    }
    if is_node_pod(workload) && !options.nodes {
        return Some("node pods change only with --nodes".to_owned());
    }
    None
}

/// Returns all containers and init containers in the `spec` of a pod.
pub(super) fn containers_mut(pod_spec: &mut Value) -> impl Iterator<Item = &mut Value> {
    let fields = pod_spec.as_object_mut().into_iter().flatten();
    fields
        .filter(|(field, _)| CONTAINER_LISTS.contains(&field.as_str()))
        .filter_map(|(_, containers)| containers.as_array_mut())
        .flatten()
}

/// Fails with the reason if csi-identity cannot replace a sidecar.
fn check_replaceable(sidecar: &Sidecar) -> Result<(), &'static str> {
    if sidecar.jobs.is_empty() {
        return Err("csi-identity has no replacement for this sidecar");
    }
    if matches!(sidecar.origin, Implementation::Agent | Implementation::LinkedLibraries) {
        return Err("it already runs csi-identity");
    }
    if !sidecar.flags.is_hidden() {
        return Ok(());
    }
    if sidecar.origin == Implementation::Unsupported {
        Err("its image is not a known upstream sidecar")
    } else {
        Err("another command starts it, or a variable hides its flags")
    }
}

/// Whether a workload runs a driver's node pods: it is a DaemonSet, belongs to a DaemonSet, or has
/// a node-driver-registrar container.
fn is_node_pod(workload: &Workload<'_>) -> bool {
    let owners = entries(&workload.object["metadata"]["ownerReferences"]);
    workload.object["kind"] == "DaemonSet"
        || owners.iter().any(|owner| owner["kind"] == "DaemonSet")
        || workload.containers_with_job(Job::Registrar).next().is_some()
}

/// Adds a message that names the upstream controllers of a workload that stays unchanged. Users
/// would not look for a provisioner in the node pods.
fn note_upstream_controllers(workload: &Workload<'_>, notes: &mut WorkloadNotes) {
    use Implementation::{Unsupported, Unversioned, Upstream};
    for (container, sidecar) in workload.sidecars() {
        if matches!(sidecar.origin, Upstream(_) | Unversioned | Unsupported)
            && let Some(job) = sidecar.jobs.first()
            && job.is_controller()
        {
            notes.unchanged.push(format!(
                "{} stays the upstream {}, so its failures raise no alert",
                container.name,
                job.binary()
            ));
        }
    }
}

/// Adds instructions for the user about a workload whose manifest comes from `kubectl get`.
///
/// Helm, a GitOps tool or an operator probably manages that workload, and would undo the
/// replacement of its sidecars.
fn note_exported_workload(
    workload: &Workload<'_>,
    replacements: &[Replacement<'_>],
    notes: &mut WorkloadNotes,
) {
    notes.actions.push(
        "comes from a cluster: if Helm, a GitOps tool or an operator manages it, do not apply this output, \
         because that tool would restore the old image but keep our command"
            .to_owned(),
    );
    notes.actions.push(
        "with an operator, set our sidecar images in its settings, and add the defaults and permissions below"
            .to_owned(),
    );
    for replacement in replacements {
        let Replacement { name, job, .. } = replacement;
        let old_container = workload.container_specs().find(|spec| spec["name"] == *name);
        if let Some(binary) = old_container.and_then(|spec| spec["command"][0].as_str())
            && binary != format!("/{}", job.binary())
        {
            notes
                .actions
                .push(format!("{name} has the command {binary}, which our sidecar images lack"));
        }
    }
}

/// Returns a warning if the rollout of a workload can break FUSE mounts, or if the user has to
/// delete its pods because of the update strategy `OnDelete`.
fn rollout_warning(workload: &Workload<'_>) -> Option<&'static str> {
    let is_on_delete = workload.object["spec"]["updateStrategy"]["type"] == "OnDelete";
    match (is_node_pod(workload), is_on_delete) {
        (true, false) => Some(
            "replacing these pods breaks their FUSE mounts; to keep the mounts, first set the update \
             strategy to OnDelete in the chart or manifest, then drain each node before you delete its pod",
        ),
        (true, true) => Some(
            "with the update strategy OnDelete, a pod changes only when you delete it; that breaks its \
             FUSE mounts, so drain the node first",
        ),
        (false, true) => {
            Some("with the update strategy OnDelete, a pod changes only when you delete it")
        }
        (false, false) => None,
    }
}
