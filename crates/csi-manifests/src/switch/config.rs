//! Mounts the configuration file into the csi-identity containers, from a new ConfigMap.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::pod::containers_mut;
use super::summary::WorkloadNotes;
use super::{Format, Options, prepend_if_missing};
use crate::objects::{entries, name, text};
use crate::paths::clean;
use crate::sidecars::Job;
use crate::workload::{Container, Workload};

/// The directory in which a csi-identity container looks for `config.yaml`.
const CONFIG_DIRECTORY: &str = "/etc/csi-identity";
/// The name of the pod volume that provides the configuration file.
const CONFIG_VOLUME: &str = "csi-identity-config";

/// A configuration file of csi-identity, which `switch` mounts into the new containers.
///
/// The caller must already have validated the file.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Config {
    /// The content of `config.yaml` and of the files that it refers to, by file name.
    pub files: BTreeMap<String, String>,
    /// Whether the configuration file turns `publish_identity` on.
    pub publishes_identity: bool,
    /// Whether the configuration file sets `startup_taint`.
    pub removes_taint: bool,
}

impl Config {
    /// Whether the file sets `publish_identity` or `startup_taint`, which the registrar in the node
    /// pods implements.
    pub(super) fn has_registrar_settings(&self) -> bool {
        self.publishes_identity || self.removes_taint
    }

    /// Mounts the configuration into each switched container of a pod, and returns the ConfigMap
    /// that holds the files.
    pub(super) fn mount_in_pod(
        &self,
        workload: &Workload<'_>,
        options: &Options,
        pod: &mut Value,
        notes: &mut WorkloadNotes,
    ) -> Result<Value, String> {
        for container in containers_mut(pod) {
            if Container::new(container, None).is_switched {
                self.mount_in_container(container)?;
            }
        }
        let name = format!("{}-csi-identity", name(workload.object));
        // A rollback deletes the ConfigMap, while a pod with the strategy OnDelete still uses it.
        let volume = json!({"name": CONFIG_VOLUME, "configMap": {"name": name, "optional": true}});
        match entries(&pod["volumes"]).iter().find(|volume| volume["name"] == CONFIG_VOLUME) {
            None => prepend_if_missing(&mut pod["volumes"], volume),
            Some(volume) if volume["configMap"]["name"] == name => {}
            Some(_) => {
                return Err(format!(
                    "cannot add --config: the pod already has a volume {CONFIG_VOLUME}"
                ));
            }
        }
        notes.changes.push(format!("ConfigMap/{name} has the configuration"));
        let mut metadata = json!({"name": name});
        if let Some(namespace) = workload.namespace.or(options.namespace.as_deref()) {
            metadata["namespace"] = namespace.into();
        } else if options.format == Format::Kustomize {
            // The pod would start without its optional ConfigMap.
            return Err(
                "the manifests do not show the namespace for the ConfigMap; add --namespace"
                    .to_owned(),
            );
        }
        Ok(
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": self.files}),
        )
    }

    /// Adds the mount of the configuration to one container. A registrar also gets the environment
    /// variables that the configuration requires.
    ///
    /// Fails if the container already has another configuration file.
    fn mount_in_container(&self, spec: &mut Value) -> Result<(), String> {
        let has_variable = |spec: &Value, name: &str| {
            entries(&spec["env"]).iter().any(|variable| variable["name"] == name)
        };
        let is_other = |mount: &Value| {
            mount["name"] != CONFIG_VOLUME
                && clean(text(&mount["mountPath"])).starts_with(CONFIG_DIRECTORY)
        };
        if has_variable(spec, "CSI_IDENTITY_CONFIG")
            || entries(&spec["volumeMounts"]).iter().any(is_other)
        {
            return Err(format!(
                "cannot add --config: {} already has a configuration file",
                text(&spec["name"])
            ));
        }
        prepend_if_missing(
            &mut spec["volumeMounts"],
            json!({"name": CONFIG_VOLUME, "mountPath": CONFIG_DIRECTORY, "readOnly": true}),
        );
        // Before Kubernetes 1.30, the registrar has no other way to learn these names.
        let registers =
            Container::new(spec, None).sidecar.is_some_and(|sidecar| sidecar.does(Job::Registrar));
        for (name, field) in [("NODE_NAME", "spec.nodeName"), ("POD_NAME", "metadata.name")] {
            if registers && self.has_registrar_settings() && !has_variable(spec, name) {
                prepend_if_missing(
                    &mut spec["env"],
                    json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": field}}}),
                );
            }
        }
        Ok(())
    }
}
