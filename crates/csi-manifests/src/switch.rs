//! Replaces the upstream sidecars in manifests with csi-identity, for `csi-identity switch`.
//!
//! Read the manifests into [`Documents`], call [`switch`], and print the documents.
//!
//! Each sidecar keeps its container, and gets the csi-identity image (*our image*) and a new
//! `command`. The container is then called *switched*. A sidecar that cannot be replaced *stays*.
//! Two rules make the result safe to apply:
//!
//! - No container is renamed or removed. Kubernetes merges containers by name, so no way of
//!   applying the result can leave an old sidecar running next to its replacement.
//! - If the input leaves a doubt whether a sidecar can be replaced, the sidecar stays unchanged or
//!   [`switch`] fails.

mod api_versions;
mod config;
mod contradictions;
mod documents;
mod kustomize;
mod metrics;
mod namespaces;
mod permissions;
mod platform;
mod pod;
mod replacement;
mod summary;
mod upstream_version;

use std::collections::{BTreeMap, HashMap};
use std::{io, ptr};

use serde_json::Value;

pub use self::config::Config;
use self::contradictions::find_contradictions;
use self::documents::Changes;
pub use self::documents::Documents;
use self::metrics::MetricsPorts;
use self::namespaces::ReleaseNamespaces;
use self::permissions::{index_lasting_objects, missing_roles_and_bindings};
use self::pod::{PodSwitcher, reason_to_skip_workload};
use self::summary::{Summary, WorkloadNotes};
use crate::image::{job_named, parse_version};
use crate::installation::Installation;
use crate::objects::{invalid_data, is_exported};
use crate::sidecars::{Job, Validate, Version};
use crate::workload::Workload;

/// The message that `csi-identity switch` prints if the manifests have no CSI sidecars.
const NO_SIDECARS_NOTE: &str = "nothing changed: the manifests have no pod with CSI sidecars. If an operator \
    creates the pods, preview them with `kubectl get -n NAMESPACE -o yaml \
    deploy,ds,sts,sa,role,rolebinding,clusterrole,clusterrolebinding,csidriver,sc | csi-identity switch \
    --nodes --image=IMAGE >/dev/null`, and then set our sidecar images in the operator's settings";

/// The options for replacing sidecars with [`switch`]. They correspond to the flags of the command
/// `csi-identity switch`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// The csi-identity image that the sidecar containers get.
    pub image: String,
    /// Whether the sidecars in the node pods are replaced too, and not only in the controller pods.
    pub nodes: bool,
    /// The configuration file to mount into the csi-identity containers.
    pub config: Option<Config>,
    /// The namespace to assume for objects whose manifest has no namespace.
    pub namespace: Option<String>,
    /// The version of each upstream sidecar that the user has passed with `--sidecar-version`. It
    /// overrides the version in the image tag.
    pub versions: BTreeMap<Job, Version>,
    /// The names of the sidecar containers to leave unchanged.
    pub keep: Vec<String>,
    /// The Kubernetes version of the cluster, if the user has passed it. It shows whether the
    /// cluster serves the API versions that csi-identity needs.
    pub kube_version: Option<Version>,
    /// The lowest port number to use for the metrics ports that are added to the provisioner,
    /// attacher, resizer and snapshotter containers. `None` adds no metrics ports.
    pub metrics_port: Option<u16>,
    /// The output format: complete manifests, or kustomize patches.
    pub format: Format,
}

/// The output format of `csi-identity switch`: complete manifests, or kustomize patches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Format {
    /// The output has all objects of the input, with their sidecars replaced, followed by new
    /// objects such as RBAC roles.
    #[default]
    Manifests,
    /// The output is a kustomize Component with patches, followed by new objects such as RBAC
    /// roles.
    Kustomize,
}

/// Replaces the upstream sidecars in the documents with csi-identity, and adds missing RBAC roles.
///
/// Returns the lines of a summary for the user. `validate` checks each argument that csi-identity
/// would get. A sidecar stays unchanged if csi-identity could not start with the sidecar's
/// arguments.
///
/// # Errors
///
/// Fails if the documents have no Kubernetes objects, if an option does not fit the manifests, or
/// if neither the manifests nor the options give a required value, such as a sidecar's version.
/// The function also fails if `$(NAME)` references expand to more than 32 MiB, or if Kubernetes
/// might read other values from a rewritten document.
pub fn switch(
    documents: &mut Documents,
    options: &Options,
    validate: Validate<'_>,
) -> io::Result<Vec<String>> {
    let (changes, summary) = find_changes(documents, options, validate)?;
    match options.format {
        Format::Manifests => documents.update(changes)?,
        Format::Kustomize => {
            let component = kustomize::build_component(documents.objects(), &changes, options)?;
            documents.replace_all(component, changes.added_objects)?;
        }
    }
    Ok(summary.into_lines())
}

/// Parses a value of `--sidecar-version`, such as `csi-provisioner=v5.2.0`.
///
/// # Errors
///
/// Fails if the name of the sidecar or the version is invalid.
pub fn sidecar_version(text: &str) -> Result<(Job, Version), String> {
    let (name, version) = text.split_once('=').unwrap_or((text, ""));
    let Some(job) = job_named(name).or(job_named(&format!("csi-{name}"))) else {
        let valid_names: Vec<_> = Job::all().map(Job::binary).collect();
        return Err(format!("expected one of {}", valid_names.join(", ")));
    };
    let Some(version) = parse_release(version) else {
        return Err(format!("expected a version, as in {name}=v4.0.1"));
    };
    Ok((job, version))
}

/// Parses a Kubernetes version, such as `1.34` or `v1.34.2-eks-1`.
///
/// # Errors
///
/// Fails if the text is not a version, or if its major number is not 1.
pub fn kube_version(text: &str) -> Result<Version, String> {
    let version = parse_release(text).filter(|(major, ..)| *major == 1);
    version.ok_or("expected a version such as 1.34".to_owned())
}

/// Returns the workloads with their sidecars replaced, the objects that they need, and the summary.
fn find_changes(
    documents: &Documents,
    options: &Options,
    validate: Validate<'_>,
) -> io::Result<(Changes, Summary)> {
    let objects = documents.objects();
    if !objects.iter().any(|object| object["kind"].is_string()) {
        return Err(invalid_data("expected Kubernetes objects, got none"));
    }
    let installation = Installation::new(objects, None)?;
    let namespaces = ReleaseNamespaces::new(objects);
    let general_notes = check_options(&installation, &namespaces, options).map_err(invalid_data)?;
    let mut summary = Summary::new(general_notes);
    let mut changes = Changes::default();
    let mut roles_and_bindings = Vec::new();
    let index_by_address: HashMap<_, usize> = objects.iter().map(ptr::from_ref).zip(0..).collect();
    let rbac_objects = index_lasting_objects(objects);
    let mut metrics_ports = MetricsPorts::new(&installation, options.metrics_port);
    for workload in &installation.workloads {
        let mut new_object = workload.object.clone();
        let mut notes = WorkloadNotes::default();
        let switcher = PodSwitcher { installation: &installation, workload, options, validate };
        let config_map =
            switcher.switch(&mut new_object, &mut notes).map_err(error_about_workload(workload))?;
        changes.added_objects.extend(config_map);
        if reason_to_skip_workload(&installation, workload, options).is_none() {
            let driver = installation.driver_of(workload);
            metrics_ports
                .add_to_workload(&mut new_object, driver.name, &mut notes)
                .map_err(error_about_workload(workload))?;
            let switched = Workload::new(&new_object);
            let missing = missing_roles_and_bindings(
                &rbac_objects,
                &namespaces,
                driver,
                &switched,
                options,
                &mut notes,
            )
            .map_err(error_about_workload(workload))?;
            roles_and_bindings.extend(missing);
        }
        if new_object != *workload.object {
            let index = index_by_address[&ptr::from_ref(workload.object)];
            changes.new_versions.insert(index, new_object);
        }
        summary.add(&workload_title(workload), notes);
    }
    changes.added_objects.extend(roles_and_bindings);
    Ok((changes, summary))
}

/// Parses a version such as `v5.2.0` or `5.2`. The patch number is optional, because no default of
/// a sidecar depends on that number.
fn parse_release(text: &str) -> Option<Version> {
    parse_version(text).or(parse_version(&format!("{text}.0")))
}

/// Compares the options of `csi-identity switch` with the manifests, and returns a message for each
/// option that has no effect.
///
/// Fails if the flag `--keep` names no sidecar container, because a misspelled name would let the
/// command replace a sidecar that the user wants to keep.
fn check_options(
    installation: &Installation<'_>,
    namespaces: &ReleaseNamespaces<'_>,
    options: &Options,
) -> Result<Vec<String>, String> {
    let workloads = &installation.workloads;
    if workloads.is_empty() {
        return Ok(vec![NO_SIDECARS_NOTE.to_owned()]);
    }
    let all_sidecars = || workloads.iter().flat_map(Workload::sidecars);
    for name in &options.keep {
        if !all_sidecars().any(|(container, _)| container.name == name) {
            return Err(format!(
                "--keep: expected the name of a sidecar's container, got {name:?}"
            ));
        }
    }
    let mut notes = find_contradictions(installation, namespaces, options);
    for job in options.versions.keys() {
        if !all_sidecars().any(|(_, sidecar)| sidecar.has_job(*job)) {
            notes.push(format!("--sidecar-version: the manifests have no {}", job.binary()));
        }
    }
    if !options.nodes && options.config.as_ref().is_some_and(Config::has_registrar_settings) {
        notes.push("publish_identity and startup_taint have no effect without --nodes".to_owned());
    }
    Ok(notes)
}

/// Returns the name of a workload for messages to the user, such as `Deployment/controller`.
///
/// The name includes the Helm template if Helm 4 has recorded it. Otherwise, a workload that was
/// exported from a cluster is named with its namespace.
fn workload_title(workload: &Workload<'_>) -> String {
    let label = &workload.kind_and_name;
    let annotations = &workload.object["metadata"]["annotations"];
    if let Some(template) = annotations["postrenderer.helm.sh/postrender-filename"].as_str() {
        return format!("{label} ({template})");
    }
    match workload.namespace {
        Some(namespace) if is_exported(workload.object) => format!("{label} in {namespace}"),
        _ => label.clone(),
    }
}

/// Returns a function that converts a message to an error, with the workload's name in front of the
/// message.
fn error_about_workload(workload: &Workload<'_>) -> impl Fn(String) -> io::Error {
    |reason| invalid_data(format!("{}: {reason}", workload_title(workload)))
}

/// Inserts an entry at the start of a JSON array, unless the array already has that entry.
///
/// A missing array is created. The entry is put first to match kustomize, which also puts the
/// entries of a patch first.
fn prepend_if_missing(list: &mut Value, entry: Value) {
    match list {
        Value::Array(entries) => {
            if !entries.contains(&entry) {
                entries.insert(0, entry);
            }
        }
        _ => *list = vec![entry].into(),
    }
}
