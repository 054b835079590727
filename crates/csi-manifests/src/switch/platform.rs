//! Finds the pods in which the csi-identity image cannot run, because they are meant for Windows or
//! for a CPU architecture other than amd64 and arm64.

use crate::image::Image;
use crate::installation::Installation;
use crate::objects::{entries, text};
use crate::sidecars::Job;
use crate::workload::Workload;

/// The CPU architectures for which csi-identity has images.
const SUPPORTED_ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];
/// The CPU architectures that have upstream sidecar images but no csi-identity image, spelled as in
/// image names and tags.
const UNSUPPORTED_ARCHITECTURES: [&str; 7] =
    ["arm", "armhf", "armv7", "ppc64le", "s390x", "riscv64", "loong64"];

/// Returns the reason if the csi-identity image cannot run on the operating system or CPU
/// architecture that a workload is meant for.
pub(super) fn unsupported_platform_reason(
    installation: &Installation<'_>,
    workload: &Workload<'_>,
) -> Option<String> {
    if may_run_on_windows(workload) {
        return Some("csi-identity does not run on Windows".to_owned());
    }
    if let Some(architectures) = unsupported_architectures(workload) {
        return Some(format!("csi-identity has no image for {architectures}"));
    }
    if !selected_label_values(workload, "arch").is_empty() {
        return None;
    }
    // If a driver supports only one architecture, its controller pods rarely select that
    // architecture. The node pods of the driver show the architecture instead.
    let architecture = unsupported_architecture_of_node_pods(installation, workload)?;
    Some(format!(
        "the driver's node pods run only on {architecture}; if this pod runs on amd64 or arm64, \
         give it a nodeSelector for kubernetes.io/arch"
    ))
}

/// Returns a warning if a workload may be scheduled to a CPU architecture that has no csi-identity
/// image.
///
/// The warning is for workloads that allow amd64 or arm64 too. Their sidecars are still replaced
/// with csi-identity.
pub(super) fn architecture_warning(workload: &Workload<'_>) -> Option<String> {
    let mut architectures = selected_label_values(workload, "arch");
    architectures.retain(|architecture| !SUPPORTED_ARCHITECTURES.contains(architecture));
    let unsupported = architectures.join(", ");
    if unsupported.is_empty() {
        return None;
    }
    Some(format!("may be scheduled to {unsupported}; check that all its nodes are amd64 or arm64"))
}

/// Fails if the name or tag of a sidecar's image mentions Windows or an unsupported architecture.
pub(super) fn check_image_platform(image: Image<'_>) -> Result<(), String> {
    let mut words = [image.name, image.tag].into_iter().flat_map(|part| part.split(['-', '_']));
    match words.find(|word| UNSUPPORTED_ARCHITECTURES.contains(word) || *word == "windows") {
        Some(platform) => Err(format!("csi-identity has no image for {platform}")),
        None => Ok(()),
    }
}

/// Whether the containers, the node selector or the node affinity of a workload point to Windows.
fn may_run_on_windows(workload: &Workload<'_>) -> bool {
    let has_windows_container = workload.container_specs().any(|container| {
        text(&container["command"][0]).ends_with(".exe")
            || container["securityContext"]["windowsOptions"]["hostProcess"] == true
    });
    workload.is_for_windows()
        || has_windows_container
        || selected_label_values(workload, "os").contains(&"windows")
        || affinity_values(workload, "os", "NotIn").any(|system| system == "linux")
}

/// Describes the CPU architectures that a workload selects, if they include neither amd64 nor
/// arm64.
///
/// Returns `None` if the workload can run on amd64 or arm64.
fn unsupported_architectures(workload: &Workload<'_>) -> Option<String> {
    let excluded: Vec<_> = affinity_values(workload, "arch", "NotIn").collect();
    if SUPPORTED_ARCHITECTURES.iter().all(|architecture| excluded.contains(architecture)) {
        return Some("architectures other than amd64 and arm64".to_owned());
    }
    let selected = selected_label_values(workload, "arch");
    let selects_supported =
        selected.iter().any(|architecture| SUPPORTED_ARCHITECTURES.contains(architecture));
    if selected.is_empty() || selects_supported {
        return None;
    }
    Some(selected.join(", "))
}

/// Returns the CPU architectures that the node pods of the workload's driver require, if none of
/// its Linux node pods can run on amd64 or arm64.
///
/// Returns `None` if one of those pods can, or if the driver has no Linux node pods.
fn unsupported_architecture_of_node_pods(
    installation: &Installation<'_>,
    workload: &Workload<'_>,
) -> Option<String> {
    let mut last_architecture = None;
    for other in installation.driver_of(workload).workloads() {
        let is_node_pod = other.containers_with_job(Job::Registrar).next().is_some();
        if is_node_pod && !other.is_for_windows() {
            // One node pod that can run on amd64 or arm64 ends the search with `None`.
            let architecture = unsupported_architectures(other)?;
            last_architecture = Some(architecture);
        }
    }
    last_architecture
}

/// Returns the values that a workload requires for the node label `kubernetes.io/{label}`.
///
/// The values come from the `nodeSelector`. If the selector lacks the label, they come from the
/// required node affinity.
fn selected_label_values<'a>(workload: &Workload<'a>, label: &str) -> Vec<&'a str> {
    let node_selector = workload.pod_spec["nodeSelector"].as_object().into_iter().flatten();
    let selected: Vec<_> = node_selector
        .filter(|(key, _)| is_node_label(key, label))
        .map(|(_, value)| text(value))
        .collect();
    if selected.is_empty() { affinity_values(workload, label, "In").collect() } else { selected }
}

/// Returns the values that a workload's required node affinity lists for the node label
/// `kubernetes.io/{label}` with this operator, such as `In` or `NotIn`.
fn affinity_values<'a>(
    workload: &Workload<'a>,
    label: &str,
    operator: &str,
) -> impl Iterator<Item = &'a str> {
    let affinity = &workload.pod_spec["affinity"]["nodeAffinity"];
    let required = &affinity["requiredDuringSchedulingIgnoredDuringExecution"];
    entries(&required["nodeSelectorTerms"])
        .iter()
        .flat_map(|term| entries(&term["matchExpressions"]))
        .filter(move |expression| {
            is_node_label(text(&expression["key"]), label) && expression["operator"] == operator
        })
        .flat_map(|expression| entries(&expression["values"]))
        .map(text)
}

/// Whether `key` is `kubernetes.io/{label}`, or the older `beta.kubernetes.io/{label}`.
fn is_node_label(key: &str, label: &str) -> bool {
    key.trim_start_matches("beta.").strip_prefix("kubernetes.io/") == Some(label)
}
