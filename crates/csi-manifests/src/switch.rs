//! Replaces the upstream sidecars in manifests with csi-identity, for `csi-identity switch`.
//!
//! Each sidecar keeps its container, and gets our image and a `command`. Kubernetes merges containers by
//! name, so no way of applying the result can leave an old sidecar running next to its replacement.
//! If the input leaves a doubt whether a sidecar can be replaced, the sidecar stays or [`switch`] fails.

mod api_versions;
mod config;
mod documents;
mod in_tree;
mod kustomize;
mod metrics;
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
pub use self::documents::Documents;
use self::metrics::MetricsPorts;
use self::pod::PodSwitcher;
use self::summary::{Summary, WorkloadNotes};
use crate::image::{job_named, parse_version};
use crate::installation::Installation;
use crate::objects::{invalid, is_exported};
use crate::sidecars::{Job, Validate, Version};
use crate::workload::Workload;

const NO_SIDECARS_NOTE: &str = "nothing changed: the manifests have no pod with CSI sidecars. If an operator \
    creates the pods, preview them with `kubectl get -n NAMESPACE -o yaml \
    deploy,ds,sts,sa,role,rolebinding,clusterrole,clusterrolebinding,csidriver,sc | csi-identity switch \
    --nodes --image=IMAGE >/dev/null`, and then set our sidecar images in the operator's settings";

/// The flags of `csi-identity switch`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// The image of csi-identity.
    pub image: String,
    /// Whether the node pods change too.
    pub nodes: bool,
    /// The configuration file to mount into our containers.
    pub config: Option<Config>,
    /// The namespace of the objects that have none.
    pub namespace: Option<String>,
    /// The versions of the upstream sidecars. They override the tags of the images.
    pub versions: BTreeMap<Job, Version>,
    /// The names of the containers to leave unchanged.
    pub keep: Vec<String>,
    /// Whether the user confirms that the cluster has no unsupported in-tree volumes.
    pub no_in_tree_volumes: bool,
    /// The version of the cluster, which decides whether the cluster has the APIs that we use.
    pub kube_version: Option<Version>,
    /// The first port to try for the metrics of each controller. Without it, no port is added.
    pub metrics_port: Option<u16>,
    /// What the documents contain afterwards.
    pub format: Format,
}

/// The form of the result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Format {
    /// All objects of the input with their changes, and the added objects.
    #[default]
    Manifests,
    /// A kustomize Component with patches, and the added objects.
    Kustomize,
}

/// Changes the documents, and returns the lines of a summary.
///
/// # Errors
///
/// Fails if the options lack something that the manifests do not show, or do not fit the manifests.
pub fn switch(
    documents: &mut Documents,
    options: &Options,
    validate: Validate<'_>,
) -> io::Result<Vec<String>> {
    let before = documents.objects();
    if !before.iter().any(|object| object["kind"].is_string()) {
        return Err(invalid("expected Kubernetes objects, got none"));
    }
    let installation = Installation::new(&before, None);
    let general = check_options(&installation, options).map_err(invalid)?;
    let mut summary = Summary { general, workloads: Vec::new() };

    let positions: HashMap<_, usize> = before.iter().map(ptr::from_ref).zip(0..).collect();
    let mut after = before.clone();
    let mut added = Vec::new();
    let mut notes_by_position = Vec::new();
    let mut ports = MetricsPorts::new(&installation, options.metrics_port);
    for workload in &installation.workloads {
        let position = positions[&ptr::from_ref(workload.object)];
        let pod = PodSwitcher { installation: &installation, workload, options, validate };
        let mut notes = WorkloadNotes::default();
        let config_map =
            pod.switch(&mut after[position], &mut notes).map_err(error_about_workload(workload))?;
        added.extend(config_map);
        if pod::reason_to_skip_workload(&installation, workload, options).is_none() {
            let driver = installation.driver_of(workload).name;
            ports
                .add_to_workload(&mut after[position], driver, &mut notes)
                .map_err(error_about_workload(workload))?;
        }
        notes_by_position.push((position, notes));
    }

    // The permissions depend on the new containers.
    let rbac = permissions::index_lasting_objects(&after);
    let switched = Installation::new(&after, None);
    for (position, mut notes) in notes_by_position {
        let workload = Workload::new(&after[position]);
        if pod::reason_to_skip_workload(&switched, &workload, options).is_none() {
            let driver = switched.driver_of(&workload);
            let roles = permissions::missing_roles_and_bindings(
                &rbac, driver, &workload, options, &mut notes,
            );
            added.extend(roles.map_err(error_about_workload(&workload))?);
        }
        summary.workloads.push((workload_title(&workload), notes));
    }

    match options.format {
        Format::Manifests => documents.update(&after, added)?,
        Format::Kustomize => {
            let component = kustomize::build_component(&before, &after, !added.is_empty())?;
            documents.replace_all(component, added)?;
        }
    }
    Ok(summary.lines())
}

/// Reads a value such as `csi-provisioner=v5.2.0`.
///
/// # Errors
///
/// Fails if the name or the version is invalid.
pub fn sidecar_version(text: &str) -> Result<(Job, Version), String> {
    let (name, version) = text.split_once('=').unwrap_or((text, ""));
    let job = job_named(name).or(job_named(&format!("csi-{name}"))).ok_or_else(|| {
        format!("expected one of {}", Job::all().map(Job::binary).collect::<Vec<_>>().join(", "))
    })?;
    let version =
        parse_release(version).ok_or(format!("expected a version, as in {name}=v4.0.1"))?;
    Ok((job, version))
}

/// Reads a version of Kubernetes, such as `1.34` or `v1.34.2-eks-1`.
///
/// # Errors
///
/// Fails if the text is not such a version.
pub fn kube_version(text: &str) -> Result<Version, String> {
    let version = parse_release(text).filter(|(major, ..)| *major == 1);
    version.ok_or("expected a version such as 1.34".to_owned())
}

/// Reads a version whose patch number is optional, because no default depends on that number.
fn parse_release(text: &str) -> Option<Version> {
    parse_version(text).or(parse_version(&format!("{text}.0")))
}

/// Returns a note for each option without an effect. A misspelled `--keep` is an error, because the
/// sidecar would be replaced.
fn check_options(
    installation: &Installation<'_>,
    options: &Options,
) -> Result<Vec<String>, String> {
    let workloads = &installation.workloads;
    if workloads.is_empty() {
        return Ok(vec![NO_SIDECARS_NOTE.to_owned()]);
    }
    let sidecars = || workloads.iter().flat_map(Workload::sidecars);
    for name in &options.keep {
        if !sidecars().any(|(container, _)| container.name == name) {
            return Err(format!(
                "--keep: expected the name of a sidecar's container, got {name:?}"
            ));
        }
    }
    let mut notes = Vec::new();
    for job in options.versions.keys() {
        if !sidecars().any(|(_, sidecar)| sidecar.does(*job)) {
            notes.push(format!("--sidecar-version: the manifests have no {}", job.binary()));
        }
    }
    let has_risk = |workload| in_tree::in_tree_volume_risk(installation, workload).is_some();
    if options.no_in_tree_volumes && !workloads.iter().any(has_risk) {
        notes.push("--no-in-tree-volumes has no effect on this driver".to_owned());
    }
    if !options.nodes && options.config.as_ref().is_some_and(Config::has_registrar_settings) {
        notes.push("publish_identity and startup_taint have no effect without --nodes".to_owned());
    }
    Ok(notes)
}

/// Names a workload, with its template if Helm 4 has recorded that, or its namespace in a cluster.
fn workload_title(workload: &Workload<'_>) -> String {
    let label = &workload.label;
    let annotations = &workload.object["metadata"]["annotations"];
    if let Some(template) = annotations["postrenderer.helm.sh/postrender-filename"].as_str() {
        return format!("{label} ({template})");
    }
    match workload.namespace {
        Some(namespace) if is_exported(workload.object) => format!("{label} in {namespace}"),
        _ => label.clone(),
    }
}

fn error_about_workload(workload: &Workload<'_>) -> impl Fn(String) -> io::Error {
    |reason| invalid(format!("{}: {reason}", workload_title(workload)))
}

/// Adds an entry to a list that may not exist yet, unless the list has that entry. The entry comes first,
/// because that is where a kustomize patch puts it.
fn prepend_if_missing(list: &mut Value, entry: Value) {
    match list {
        Value::Array(entries) if entries.contains(&entry) => {}
        Value::Array(entries) => entries.insert(0, entry),
        _ => *list = vec![entry].into(),
    }
}
