//! Replaces the upstream sidecars in manifests with csi-identity, for `csi-identity switch`.

mod agent;
mod config;
mod documents;
mod merged_flags;
mod permissions;
mod pod;
mod replacement;

use std::collections::{BTreeMap, HashMap};
use std::{io, ptr};

use serde_json::Value;

pub use self::config::Config;
pub use self::documents::Documents;
use crate::image::{job_named, parse_version};
use crate::installation::Installation;
use crate::objects::invalid;
use crate::sidecar::Origin;
use crate::sidecars::{Job, Validate, Version};
use crate::workload::Workload;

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
    /// The versions of the upstream sidecars.
    pub versions: BTreeMap<Job, Version>,
    /// The names of the containers to leave unchanged.
    pub keep: Vec<String>,
    /// Whether the user confirms that the cluster has no unsupported in-tree volumes.
    pub no_in_tree_volumes: bool,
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
    let mut workloads = Workload::all(&before);
    workloads.retain(|workload| workload.sidecars().any(|(_, sidecar)| !sidecar.jobs.is_empty()));
    let unused = unused_options(&workloads, options).map_err(invalid)?;
    let positions: HashMap<_, _> = before.iter().map(ptr::from_ref).zip(0..).collect();

    let (mut after, mut added, mut summaries) = (before.clone(), Vec::new(), Vec::new());
    for workload in &workloads {
        let position: usize = positions[&ptr::from_ref(workload.object)];
        let mut notes = Vec::new();
        let pod = pod::switch(workload, options, validate, &mut notes).map_err(about(workload))?;
        if let Some(mut pod) = pod {
            if let Some(config) = &options.config {
                added.push(config.mount(workload, &mut pod, &mut notes).map_err(about(workload))?);
            }
            match &mut after[position] {
                object if object["kind"] == "Pod" => object["spec"] = pod,
                object => object["spec"]["template"]["spec"] = pod,
            }
        }
        summaries.push((position, notes));
    }

    let rbac = permissions::lasting(&after);
    let installation = Installation::new(&after, None);
    let mut summary = Vec::new();
    for (position, mut notes) in summaries {
        let workload = Workload::new(&after[position]);
        if !pod::is_left_out(&workload, options) {
            let driver = installation.driver_of(&workload);
            let roles = permissions::missing(&rbac, driver, &workload, options, &mut notes);
            added.extend(roles.map_err(about(&workload))?);
        }
        summary.push(title(&workload));
        summary.extend(notes.iter().map(|note| format!("  {note}")));
    }
    summary.extend(unused);
    documents.update(&after, added)?;
    Ok(summary)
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
    // The defaults do not depend on the patch version.
    let version = parse_version(version).or(parse_version(&format!("{version}.0")));
    Ok((job, version.ok_or(format!("expected a version, as in {name}=v4.0.1"))?))
}

/// Returns a note for each option without an effect. A misspelled `--keep` is an error, because the
/// sidecar would be replaced.
fn unused_options(workloads: &[Workload<'_>], options: &Options) -> Result<Vec<String>, String> {
    if workloads.is_empty() {
        return Ok(vec!["nothing changed: the manifests have no pod with CSI sidecars".to_owned()]);
    }
    let sidecars = || workloads.iter().flat_map(Workload::sidecars);
    if let Some(name) = options.keep.iter().find(|name| !sidecars().any(|(it, _)| it.name == *name))
    {
        return Err(format!("--keep: expected the name of a sidecar's container, got {name:?}"));
    }
    let mut notes = Vec::new();
    for job in options.versions.keys() {
        if !sidecars().any(|(_, it)| it.does(*job) && it.origin == Origin::Unversioned) {
            notes.push(format!(
                "--sidecar-version has no effect on {}: no such image hides its version",
                job.binary()
            ));
        }
    }
    if options.no_in_tree_volumes && !workloads.iter().any(replacement::may_have_in_tree_volumes) {
        notes.push("--no-in-tree-volumes has no effect on this driver".to_owned());
    }
    if !options.nodes && options.config.as_ref().is_some_and(Config::is_for_registrar) {
        notes.push("publish_identity and startup_taint have no effect without --nodes".to_owned());
    }
    Ok(notes)
}

/// Names a workload, with its template if Helm 4 has recorded that.
fn title(workload: &Workload<'_>) -> String {
    let annotations = &workload.object["metadata"]["annotations"];
    match annotations["postrenderer.helm.sh/postrender-filename"].as_str() {
        Some(template) => format!("{} ({template})", workload.label),
        None => workload.label.clone(),
    }
}

fn about(workload: &Workload<'_>) -> impl Fn(String) -> io::Error {
    |reason| invalid(format!("{}: {reason}", title(workload)))
}

/// Appends to a list that may not exist yet, unless the list has that entry.
fn append(list: &mut Value, entry: Value) {
    match list {
        Value::Array(entries) if entries.contains(&entry) => {}
        Value::Array(entries) => entries.push(entry),
        _ => *list = vec![entry].into(),
    }
}
