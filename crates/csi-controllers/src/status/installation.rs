//! Finds out where a driver is installed, and whether its DaemonSet is replacing pods.
//!
//! No object links a driver to its pods. But a node plugin needs the kubelet's plugin directories as
//! `hostPath` volumes, and only administrators may run pods with such volumes.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::events::recent_subjects;
use super::objects::Object;
use super::reader::{CORE, List, ReadError, Reader};

/// The events of a DaemonSet that has deleted or created a pod.
const POD_CHANGES: [&str; 2] = ["SuccessfulDelete", "SuccessfulCreate"];

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodSpec {
    volumes: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DaemonSetSpec {
    template: Value,
}

/// The namespaces of the node plugins on a node. Empty if the pods cannot be read.
pub(super) async fn plugin_namespaces(
    reader: &Reader,
    node: &str,
) -> Result<BTreeSet<String>, ReadError> {
    let mut namespaces = BTreeSet::new();
    let add = |pod: Object<PodSpec, IgnoredAny>| {
        if has_plugin_directory(&pod.spec.volumes) {
            namespaces.insert(pod.metadata.namespace);
        }
    };
    reader.objects(List::new(CORE, "pods").fields(&format!("spec.nodeName={node}")), add).await?;
    Ok(namespaces)
}

/// A DaemonSet of the driver, as `namespace/name`, that has deleted or created a pod in the last
/// minute. It must be in one of the `namespaces`, if there are any.
pub(super) async fn updating_daemon_set(
    reader: &Reader,
    driver: &str,
    namespaces: &BTreeSet<String>,
) -> Result<Option<String>, ReadError> {
    let mut own = Vec::new();
    let add = |Object { metadata, spec, .. }: Object<DaemonSetSpec, IgnoredAny>| {
        let pod = &spec.template["spec"];
        if (namespaces.is_empty() || namespaces.contains(&metadata.namespace))
            && pod["volumes"].as_array().is_some_and(|volumes| has_plugin_directory(volumes))
            && mentions(&pod.to_string(), driver)
        {
            own.push((metadata.namespace, metadata.name));
        }
    };
    reader.objects(List::new("/apis/apps/v1", "daemonsets"), add).await?;
    for (namespace, name) in own {
        if recent_subjects(reader, &namespace, "DaemonSet", &POD_CHANGES).await?.contains(&name) {
            return Ok(Some(format!("{namespace}/{name}")));
        }
    }
    Ok(None)
}

/// Matches both `plugins/DRIVER` and `plugins_registry`.
fn has_plugin_directory(volumes: &[Value]) -> bool {
    let mut paths = volumes.iter().filter_map(|volume| volume["hostPath"]["path"].as_str());
    paths.any(|path| path.contains("/plugins"))
}

/// Whether a text has the driver's name, and not only a longer name that contains it.
fn mentions(text: &str, driver: &str) -> bool {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !"-.".contains(letter);
    text.split(is_separator).any(|word| word == driver)
}
