//! Finds the pods that our image cannot serve, because they run on Windows or on another CPU
//! architecture.

use serde_json::Value;

use crate::image::Image;
use crate::installation::Installation;
use crate::objects::{entries, text};
use crate::sidecars::Job;
use crate::workload::Workload;

/// The CPU architectures for which csi-identity has images.
const SUPPORTED_ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];
/// The CPU architectures that have upstream images but no csi-identity image, spelled as in the
/// names and tags of mirrored images.
const UNSUPPORTED_ARCHITECTURES: [&str; 7] =
    ["arm", "armhf", "armv7", "ppc64le", "s390x", "riscv64", "loong64"];

/// Returns the reason if our image cannot run on the operating system or CPU architecture that a
/// workload is meant for.
pub(super) fn unsupported_platform_reason(
    installation: &Installation<'_>,
    workload: &Workload<'_>,
) -> Option<String> {
    let has_windows_binary = workload.container_specs().any(|container| {
        text(&container["command"][0]).ends_with(".exe")
            || container["securityContext"]["windowsOptions"]["hostProcess"] == true
    });
    if workload.is_for_windows()
        || has_windows_binary
        || selected_label_values(workload, "os").contains(&"windows")
        || affinity_values(workload, "os", "NotIn").any(|system| system == "linux")
    {
        return Some("csi-identity does not run on Windows".to_owned());
    }
    if let Some(architectures) = unsupported_architectures(workload) {
        return Some(format!("csi-identity has no image for {architectures}"));
    }
    if !selected_label_values(workload, "arch").is_empty() {
        return None;
    }
    // The controllers of a driver for one architecture rarely select it.
    let workloads = installation.driver_of(workload).workloads();
    let node_pods = workloads.filter(|other| other.doing(Job::Registrar).next().is_some());
    let linux_pods = node_pods.filter(|other| !other.is_for_windows());
    let architectures: Option<Vec<_>> = linux_pods.map(unsupported_architectures).collect();
    let architecture = architectures?.pop()?;
    Some(format!(
        "the driver's node pods run only on {architecture}; if this pod runs on amd64 or arm64, \
         give it a nodeSelector for kubernetes.io/arch"
    ))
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
    let has_supported =
        selected.iter().any(|architecture| SUPPORTED_ARCHITECTURES.contains(architecture));
    (!selected.is_empty() && !has_supported).then(|| selected.join(", "))
}

/// Returns a warning if a workload selects a CPU architecture for which we have no image.
///
/// The warning is for workloads that also select amd64 or arm64, and are therefore switched.
pub(super) fn architecture_warning(workload: &Workload<'_>) -> Option<String> {
    let mut architectures = selected_label_values(workload, "arch");
    architectures.retain(|architecture| !SUPPORTED_ARCHITECTURES.contains(architecture));
    let others = architectures.join(", ");
    (!others.is_empty()).then(|| {
        format!("may be scheduled to {others}; check that all its nodes are amd64 or arm64")
    })
}

/// Fails if the name or tag of a sidecar's image mentions Windows or an unsupported architecture.
pub(super) fn check_image_platform(image: Image<'_>) -> Result<(), String> {
    let mut words = [image.name, image.tag].into_iter().flat_map(|part| part.split(['-', '_']));
    match words.find(|word| UNSUPPORTED_ARCHITECTURES.contains(word) || *word == "windows") {
        Some(platform) => Err(format!("csi-identity has no image for {platform}")),
        None => Ok(()),
    }
}

/// Returns the values that a workload requires for the node label `kubernetes.io/{label}`.
///
/// The values come from the `nodeSelector`. If the selector lacks the label, they come from the
/// required node affinity.
fn selected_label_values<'a>(workload: &Workload<'a>, label: &str) -> Vec<&'a str> {
    let selectors = workload.pod["nodeSelector"].as_object().into_iter().flatten();
    let selected =
        selectors.filter(|(key, _)| is_node_label(key, label)).map(|(_, value)| text(value));
    let selected: Vec<_> = selected.collect();
    if selected.is_empty() { affinity_values(workload, label, "In").collect() } else { selected }
}

/// Returns the values that a workload's required node affinity lists for the node label
/// `kubernetes.io/{label}` with this operator, such as `In` or `NotIn`.
fn affinity_values<'a>(
    workload: &Workload<'a>,
    label: &str,
    operator: &str,
) -> impl Iterator<Item = &'a str> {
    let affinity = &workload.pod["affinity"]["nodeAffinity"];
    let required = &affinity["requiredDuringSchedulingIgnoredDuringExecution"];
    let terms = entries(&required["nodeSelectorTerms"]).iter();
    let is_wanted = move |expression: &&Value| {
        is_node_label(text(&expression["key"]), label) && expression["operator"] == operator
    };
    let expressions = terms.flat_map(|term| entries(&term["matchExpressions"])).filter(is_wanted);
    expressions.flat_map(|expression| entries(&expression["values"])).map(text)
}

/// Whether `key` is `kubernetes.io/{label}`, or the older `beta.kubernetes.io/{label}`.
fn is_node_label(key: &str, label: &str) -> bool {
    key.trim_start_matches("beta.").strip_prefix("kubernetes.io/") == Some(label)
}
