//! Mounts the configuration file into the csi-identity containers, from a new ConfigMap.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::pod::containers_mut;
use super::summary::WorkloadNotes;
use super::{Format, Options, prepend_if_missing};
use crate::objects::{entries, name, text};
use crate::paths::normalize_path;
use crate::sidecars::Job;
use crate::workload::{Container, Workload};

/// The directory in which a csi-identity container looks for `config.yaml`.
const CONFIG_DIRECTORY: &str = "/etc/csi-identity";
/// The name of the pod volume that provides the configuration file of csi-identity.
const CONFIG_VOLUME: &str = "csi-identity-config";

/// The variables that the container runtime and the kubelet give to every container.
const ALWAYS_DEFINED: [&str; 5] =
    ["HOME", "HOSTNAME", "PATH", "KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"];

/// A configuration file of csi-identity, which the command `csi-identity switch` mounts into each
/// container that gets the csi-identity image.
///
/// Validate the file before you pass it, because this crate does not.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Config {
    /// The path of the file, for the command in the comments of kustomize patches.
    pub path: Option<String>,
    /// The content of `config.yaml` and of the files that it refers to, by file name.
    pub files: BTreeMap<String, String>,
    /// Whether the configuration file turns on `publish_identity`, with which each node publishes
    /// its driver's status in an annotation of its CSINode object.
    pub publishes_identity: bool,
    /// Whether the configuration file sets `startup_taint`, a node taint that csi-identity removes
    /// once the driver on that node is registered and ready.
    pub removes_taint: bool,
    /// The environment variables that the configuration file uses. The file is invalid in a
    /// container that lacks one of them.
    pub variables: BTreeSet<String>,
}

impl Config {
    /// Whether the configuration file has one of the two settings that only the node registrar
    /// container uses: `publish_identity` or `startup_taint`.
    pub(super) fn has_registrar_settings(&self) -> bool {
        self.publishes_identity || self.removes_taint
    }

    /// Mounts the configuration files into each container of a pod whose sidecar was replaced with
    /// csi-identity. Returns the ConfigMap that holds the files.
    pub(super) fn mount_in_pod(
        &self,
        workload: &Workload<'_>,
        options: &Options,
        pod_spec: &mut Value,
        notes: &mut WorkloadNotes,
    ) -> Result<Value, String> {
        for container in containers_mut(pod_spec) {
            if Container::new(container, None).is_switched {
                self.mount_in_container(container)?;
                self.check_variables(container, notes)?;
            }
        }
        let config_map_name = format!("{}-csi-identity", name(workload.object));
        add_config_volume(pod_spec, &config_map_name)?;
        notes.changes.push(format!("ConfigMap/{config_map_name} has the configuration"));

        let mut metadata = json!({"name": config_map_name});
        if let Some(namespace) = workload.namespace.or(options.namespace.as_deref()) {
            metadata["namespace"] = namespace.into();
        } else if options.format == Format::Kustomize {
            // A ConfigMap in the wrong namespace would go unnoticed, because the pod also starts
            // without its optional ConfigMap.
            return Err(
                "the manifests do not show the namespace for the ConfigMap; add --namespace"
                    .to_owned(),
            );
        }
        Ok(json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": metadata,
            "data": self.files,
        }))
    }

    /// Fails if a container surely lacks a variable that the configuration file uses. Adds a note if
    /// the manifests cannot show that.
    fn check_variables(&self, container: &Value, notes: &mut WorkloadNotes) -> Result<(), String> {
        let name = text(&container["name"]);
        for variable in &self.variables {
            if has_variable(container, variable) || ALWAYS_DEFINED.contains(&variable.as_str()) {
                continue;
            }
            let has = |part: &str| variable.contains(part);
            let is_service_link =
                has("_SERVICE_HOST") || has("_SERVICE_PORT") || (has("_PORT_") && has("_TCP"));
            let source = if !entries(&container["envFrom"]).is_empty() {
                "envFrom"
            } else if is_service_link {
                "a Service"
            } else {
                return Err(format!(
                    "--config uses the variable {variable}, which the container {name} lacks; add \
                     it to that container, or write its value into the file"
                ));
            };
            notes.actions.push(format!(
                "check that {name} gets the variable {variable} from {source}, or its configuration is invalid"
            ));
        }
        Ok(())
    }

    /// Mounts the configuration file of csi-identity into one container. A node registrar also gets
    /// the variables `NODE_NAME` and `POD_NAME` if the file has settings that need them.
    ///
    /// Fails if the container already has another configuration file.
    fn mount_in_container(&self, container: &mut Value) -> Result<(), String> {
        let is_other_config_mount = |mount: &Value| {
            mount["name"] != CONFIG_VOLUME
                && normalize_path(text(&mount["mountPath"])).starts_with(CONFIG_DIRECTORY)
        };
        if has_variable(container, "CSI_IDENTITY_CONFIG")
            || entries(&container["volumeMounts"]).iter().any(is_other_config_mount)
        {
            return Err(format!(
                "cannot add --config: {} already has a configuration file",
                text(&container["name"])
            ));
        }
        let mount = json!({"name": CONFIG_VOLUME, "mountPath": CONFIG_DIRECTORY, "readOnly": true});
        prepend_if_missing(&mut container["volumeMounts"], mount);

        let sidecar = Container::new(container, None).sidecar;
        let is_registrar = sidecar.is_some_and(|sidecar| sidecar.has_job(Job::Registrar));
        if is_registrar && self.has_registrar_settings() {
            add_node_and_pod_name(container);
        }
        Ok(())
    }
}

/// Adds a volume for the ConfigMap with csi-identity's configuration to a pod, unless the pod
/// already has that volume.
///
/// Fails if the pod has a different volume with the same name.
fn add_config_volume(pod_spec: &mut Value, config_map_name: &str) -> Result<(), String> {
    let volumes = entries(&pod_spec["volumes"]);
    if let Some(existing) = volumes.iter().find(|volume| volume["name"] == CONFIG_VOLUME) {
        if existing["configMap"]["name"] == config_map_name {
            return Ok(());
        }
        return Err(format!("cannot add --config: the pod already has a volume {CONFIG_VOLUME}"));
    }
    // The ConfigMap is optional, because a rollback deletes it while a pod with the update strategy
    // OnDelete still uses it.
    let volume =
        json!({"name": CONFIG_VOLUME, "configMap": {"name": config_map_name, "optional": true}});
    prepend_if_missing(&mut pod_spec["volumes"], volume);
    Ok(())
}

/// Gives a container the environment variables `NODE_NAME` and `POD_NAME`, if it lacks them.
///
/// Before Kubernetes 1.30, csi-identity's node registrar has no other way to learn the names of its
/// node and its pod.
fn add_node_and_pod_name(container: &mut Value) {
    for (name, field) in [("NODE_NAME", "spec.nodeName"), ("POD_NAME", "metadata.name")] {
        if !has_variable(container, name) {
            let variable = json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": field}}});
            prepend_if_missing(&mut container["env"], variable);
        }
    }
}

/// Whether the `env` of a container lists an environment variable with this name.
fn has_variable(container: &Value, name: &str) -> bool {
    entries(&container["env"]).iter().any(|variable| variable["name"] == name)
}
