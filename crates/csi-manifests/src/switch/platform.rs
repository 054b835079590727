//! Finds the pods that may run where our image does not: on Windows, or on another architecture.

use serde_json::Value;

use crate::image::Image;
use crate::objects::{entries, text};
use crate::workload::Workload;

/// The architectures of our images.
const SUPPORTED: [&str; 2] = ["amd64", "arm64"];
/// The other architectures of upstream images, as the names and tags of mirrors have them.
const UNSUPPORTED: [&str; 7] = ["arm", "armhf", "armv7", "ppc64le", "s390x", "riscv64", "loong64"];

/// Returns the reason if our image cannot run on the nodes that a pod is meant for.
pub(super) fn obstacle(workload: &Workload<'_>) -> Option<String> {
    let has_windows_binary = workload.container_specs().any(|container| {
        text(&container["command"][0]).ends_with(".exe")
            || container["securityContext"]["windowsOptions"]["hostProcess"] == true
    });
    if workload.is_for_windows()
        || has_windows_binary
        || selected_values(workload, "os").contains(&"windows")
        || affinity_values(workload, "os", "NotIn").any(|system| system == "linux")
    {
        return Some("csi-identity does not run on Windows".to_owned());
    }
    let architectures = selected_values(workload, "arch");
    let has_supported = architectures.iter().any(|architecture| SUPPORTED.contains(architecture));
    if architectures.is_empty() || has_supported {
        return None;
    }
    Some(format!("csi-identity has no image for {}", architectures.join(", ")))
}

/// Returns a warning if a pod names other architectures next to ours.
pub(super) fn warning(workload: &Workload<'_>) -> Option<String> {
    let mut architectures = selected_values(workload, "arch");
    architectures.retain(|architecture| !SUPPORTED.contains(architecture));
    let others = architectures.join(", ");
    (!others.is_empty()).then(|| {
        format!("may be scheduled to {others}; check that all its nodes are amd64 or arm64")
    })
}

/// Fails if the old image of a sidecar is for another platform.
pub(super) fn check_image(image: Image<'_>) -> Result<(), String> {
    let mut words = [image.name, image.tag].into_iter().flat_map(|part| part.split(['-', '_']));
    match words.find(|word| UNSUPPORTED.contains(word) || *word == "windows") {
        Some(platform) => Err(format!("csi-identity has no image for {platform}")),
        None => Ok(()),
    }
}

/// Returns the values of a node label, such as `os`, that a pod asks for.
fn selected_values<'a>(workload: &Workload<'a>, label: &str) -> Vec<&'a str> {
    let selectors = workload.pod["nodeSelector"].as_object().into_iter().flatten();
    let selected = selectors.filter(|(key, _)| is_label(key, label)).map(|(_, value)| text(value));
    let selected: Vec<_> = selected.collect();
    if selected.is_empty() { affinity_values(workload, label, "In").collect() } else { selected }
}

/// Returns the values that the required node affinity has for a label and an operator.
fn affinity_values<'a>(
    workload: &Workload<'a>,
    label: &str,
    operator: &str,
) -> impl Iterator<Item = &'a str> {
    let affinity = &workload.pod["affinity"]["nodeAffinity"];
    let required = &affinity["requiredDuringSchedulingIgnoredDuringExecution"];
    let terms = entries(&required["nodeSelectorTerms"]).iter();
    let is_wanted = move |expression: &&Value| {
        is_label(text(&expression["key"]), label) && expression["operator"] == operator
    };
    let expressions = terms.flat_map(|term| entries(&term["matchExpressions"])).filter(is_wanted);
    expressions.flat_map(|expression| entries(&expression["values"])).map(text)
}

fn is_label(key: &str, label: &str) -> bool {
    key.trim_start_matches("beta.").strip_prefix("kubernetes.io/") == Some(label)
}
