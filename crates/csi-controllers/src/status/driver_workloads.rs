//! Finds the DaemonSets, Deployments and StatefulSets that run a driver.
//!
//! No Kubernetes object links a driver to its pods. But the DaemonSet of a node plugin has the
//! driver's name in its pod template, and needs the kubelet's plugin directories as `hostPath`
//! volumes.
//!
//! Any user can write such a template, but only administrators can run its pods. So a workload
//! counts only in a namespace that the CSIDriver names, or in which a node plugin's pods run. If no
//! such namespace exists, all namespaces count.
//!
//! A node plugin that names no driver belongs to the CSIDriver of the same Helm release. Without
//! Helm, that node plugin belongs to the only driver that no node plugin names.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::common_fields::{PartialMetadata, PartialObject, StatusCondition};
use super::events::objects_with_recent_event;
use super::reader::{CORE_API, ClusterReader, ListRequest, ReadError};

const APPS_API: &str = "/apis/apps/v1";
/// The reasons of the events that a DaemonSet gets when it has deleted or created a pod.
const POD_CHANGE_EVENT_REASONS: [&str; 2] = ["SuccessfulDelete", "SuccessfulCreate"];

/// A DaemonSet, Deployment or StatefulSet that looks as if it runs a CSI driver.
pub(super) struct DriverWorkload {
    pub(super) kind: &'static str,
    pub(super) metadata: PartialMetadata,
    /// The label selector that matches the workload's pods, such as `app=csi,role=node`.
    pub(super) selector: String,
    /// The `spec` of the pod template of the DaemonSet, Deployment or StatefulSet.
    pod_spec: Value,
    pub(super) counts: PodCounts,
    /// The message of a Deployment's `ReplicaFailure` condition, which says why the Deployment
    /// cannot create pods.
    pub(super) replica_failure: Option<String>,
    /// The message of a Deployment's `Progressing` condition, if the Deployment is paused or has
    /// exceeded its progress deadline.
    pub(super) stalled_rollout: Option<String>,
    /// Whether the workload replaces its outdated pods only after a user has deleted them.
    is_updated_on_delete: bool,
}

/// The numbers of desired, existing, ready and updated pods of a workload.
pub(super) struct PodCounts {
    pub(super) desired: u64,
    pub(super) existing: u64,
    pub(super) ready: u64,
    /// The number of pods that were created from the current pod template.
    pub(super) updated: u64,
}

/// The DaemonSets, Deployments and StatefulSets that look as if they belong to a CSI driver. The
/// cluster's other workloads are not kept.
pub(super) struct CandidateWorkloads {
    /// The DaemonSets that mount a plugin directory of the kubelet.
    node_plugins: Vec<DriverWorkload>,
    /// The Deployments and StatefulSets that run CSI controllers, by namespace. A namespace is
    /// added when it is first searched for the controllers of a driver.
    controllers: BTreeMap<String, Vec<DriverWorkload>>,
}

/// The DaemonSets, Deployments and StatefulSets that belong to one driver.
pub(super) struct DriverInstallation<'a> {
    pub(super) workloads: Vec<&'a DriverWorkload>,
    /// Whether the driver's DaemonSets, Deployments and StatefulSets were found in a namespace
    /// where the driver is known to be installed. Only an administrator can create workloads there,
    /// whereas any user could imitate the driver in another namespace.
    is_trusted: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodVolumesSpec {
    volumes: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WorkloadSpec {
    update_strategy: Value,
    replicas: Option<u64>,
    selector: Value,
    template: Value,
}

/// The status of a DaemonSet, Deployment or StatefulSet. The aliases are the names that a DaemonSet
/// uses for the same counts.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WorkloadStatus {
    desired_number_scheduled: u64,
    #[serde(alias = "currentNumberScheduled")]
    replicas: u64,
    #[serde(alias = "numberReady")]
    ready_replicas: u64,
    #[serde(alias = "updatedNumberScheduled")]
    updated_replicas: u64,
    conditions: Vec<StatusCondition>,
}

impl CandidateWorkloads {
    /// Lists the DaemonSets of all namespaces, and keeps the node plugins.
    pub(super) async fn read(reader: &ClusterReader) -> Result<Self, ReadError> {
        let is_node_plugin = |pod_spec: &Value| {
            pod_spec["volumes"].as_array().is_some_and(|volumes| has_plugin_directory(volumes))
        };
        let list = ListRequest::new(APPS_API, "daemonsets");
        let node_plugins = read_workloads(reader, "DaemonSet", list, is_node_plugin).await?;
        Ok(Self { node_plugins, controllers: BTreeMap::new() })
    }

    /// Returns the DaemonSets, Deployments and StatefulSets that belong to `driver`, which is one
    /// of `all_drivers`.
    ///
    /// `known_namespaces` are the namespaces in which the driver is already known to be installed.
    pub(super) async fn find_installation(
        &mut self,
        reader: &ClusterReader,
        driver: &str,
        csi_driver: &PartialMetadata,
        all_drivers: &BTreeSet<String>,
        known_namespaces: &BTreeSet<String>,
    ) -> Result<DriverInstallation<'_>, ReadError> {
        let mut workloads = node_plugins_of(&self.node_plugins, driver, csi_driver, all_drivers);
        let mut namespaces = known_namespaces.clone();
        for node_plugin in &workloads {
            if node_plugin.counts.existing > 0 {
                namespaces.insert(node_plugin.metadata.namespace.clone());
            }
        }
        let is_trusted = !namespaces.is_empty();
        if is_trusted {
            workloads.retain(|node_plugin| namespaces.contains(&node_plugin.metadata.namespace));
        }
        for node_plugin in &workloads {
            namespaces.insert(node_plugin.metadata.namespace.clone());
        }
        for namespace in &namespaces {
            if !self.controllers.contains_key(namespace) {
                let controllers = read_controllers(reader, namespace).await?;
                self.controllers.insert(namespace.clone(), controllers);
            }
        }

        // A controller often has the driver's name only in its code, but shares its image with the
        // node plugin.
        let node_plugin_images: BTreeSet<_> =
            workloads.iter().flat_map(|node_plugin| node_plugin.driver_images()).collect();
        let belongs_to_driver = |controller: &DriverWorkload| {
            let shares_image =
                controller.driver_images().any(|image| node_plugin_images.contains(image));
            controller.mentions_driver(driver)
                || (shares_image && !controller.mentions_any_driver(all_drivers))
        };
        for namespace in &namespaces {
            for controller in &self.controllers[namespace] {
                if belongs_to_driver(controller) {
                    workloads.push(controller);
                }
            }
        }
        Ok(DriverInstallation { workloads, is_trusted })
    }
}

impl DriverInstallation<'_> {
    /// Returns the driver's DaemonSet as `namespace/name`, if the DaemonSet has deleted or created
    /// a pod in the last minute.
    pub(super) async fn updating_daemon_set(
        &self,
        reader: &ClusterReader,
    ) -> Result<Option<String>, ReadError> {
        for DriverWorkload { kind, metadata, .. } in &self.workloads {
            if *kind != "DaemonSet" {
                continue;
            }
            let namespace = &metadata.namespace;
            let changed =
                objects_with_recent_event(reader, namespace, kind, &POD_CHANGE_EVENT_REASONS)
                    .await?;
            if changed.contains(&metadata.name) {
                return Ok(Some(metadata.full_name()));
            }
        }
        Ok(None)
    }

    /// Returns the namespace in which a DaemonSet of the driver has pods.
    pub(super) fn node_namespace(&self) -> Option<String> {
        let mut daemon_sets = self.workloads.iter().filter(|workload| workload.kind == "DaemonSet");
        let running = daemon_sets.find(|workload| workload.counts.existing > 0)?;
        Some(running.metadata.namespace.clone())
    }

    /// Returns the `csi-identity` container image if a workload of the driver runs that image and
    /// all its pods are ready.
    ///
    /// `csi-identity status` suggests this image for a privileged debug pod, and any user could
    /// imitate the driver's workloads. So the result is `None` unless the workload is in a
    /// namespace where the driver is known to be installed.
    pub(super) fn csi_identity_image(&self) -> Option<String> {
        if !self.is_trusted {
            return None;
        }
        let container = self
            .workloads
            .iter()
            .filter(|workload| workload.counts.ready > 0 && workload.counts.is_rollout_complete())
            .flat_map(|workload| workload.containers())
            .find(|container| runs_csi_identity_image(container))?;
        container["image"].as_str().map(str::to_owned)
    }
}

impl DriverWorkload {
    /// Returns whether Kubernetes still has to replace pods of an earlier pod template.
    pub(super) fn is_rolling_out(&self) -> bool {
        self.counts.has_outdated_pods() && !self.is_updated_on_delete
    }

    /// Returns whether the container with this name is a CSI sidecar, and not the driver itself.
    pub(super) fn has_sidecar_named(&self, name: &str) -> bool {
        self.containers().any(|container| container["name"] == name && is_sidecar(container))
    }

    fn containers(&self) -> impl Iterator<Item = &Value> {
        all_containers(&self.pod_spec)
    }

    /// Returns the images of the containers that are not sidecars, without their tags.
    fn driver_images(&self) -> impl Iterator<Item = &str> {
        self.containers()
            .filter(|container| !is_sidecar(container))
            .filter_map(|container| container["image"].as_str())
            .map(without_tag)
    }

    /// Returns whether the pod template contains the driver's name as a whole word. A longer name
    /// that contains the driver's name does not count.
    fn mentions_driver(&self, driver: &str) -> bool {
        let is_separator =
            |character: char| !character.is_ascii_alphanumeric() && !"-.".contains(character);
        self.pod_spec.to_string().split(is_separator).any(|word| word == driver)
    }

    fn mentions_any_driver(&self, drivers: &BTreeSet<String>) -> bool {
        drivers.iter().any(|driver| self.mentions_driver(driver))
    }
}

impl PodCounts {
    /// Returns whether all pods of the workload exist, are ready, and have the current template.
    pub(super) fn is_rollout_complete(&self) -> bool {
        self.ready >= self.desired.max(self.existing) && self.updated >= self.desired
    }

    /// Returns whether pods of an earlier pod template still exist.
    pub(super) fn has_outdated_pods(&self) -> bool {
        self.existing > self.updated
    }
}

/// Returns the namespaces of the CSI node plugin pods on a node. The set is empty if the pods
/// cannot be listed.
pub(super) async fn node_plugin_namespaces(
    reader: &ClusterReader,
    node: &str,
) -> Result<BTreeSet<String>, ReadError> {
    let mut namespaces = BTreeSet::new();
    let add_pod = |pod: PartialObject<PodVolumesSpec, IgnoredAny>| {
        if has_plugin_directory(&pod.spec.volumes) {
            namespaces.insert(pod.metadata.namespace);
        }
    };
    let selector = format!("spec.nodeName={node}");
    let list = ListRequest::new(CORE_API, "pods").field_selector(&selector);
    reader.for_each_object(list, add_pod).await?;
    Ok(namespaces)
}

/// Returns the node plugin DaemonSets that belong to `driver`: the DaemonSets whose pod template
/// contains the driver's name.
///
/// If there are none, the DaemonSets that contain no driver's name are considered:
///
/// - If Helm has created the CSIDriver, the DaemonSets of the same Helm release are returned.
/// - Otherwise, they are returned if `driver` is the only driver that no DaemonSet names.
fn node_plugins_of<'a>(
    node_plugins: &'a [DriverWorkload],
    driver: &str,
    csi_driver: &PartialMetadata,
    all_drivers: &BTreeSet<String>,
) -> Vec<&'a DriverWorkload> {
    let is_mentioned =
        |driver: &str| node_plugins.iter().any(|plugin| plugin.mentions_driver(driver));
    if is_mentioned(driver) {
        return node_plugins.iter().filter(|plugin| plugin.mentions_driver(driver)).collect();
    }
    let is_only_unmentioned_driver =
        all_drivers.iter().all(|other| other == driver || is_mentioned(other));
    let belongs_to_driver = |plugin: &DriverWorkload| match helm_release(csi_driver) {
        Some(release) => helm_release(&plugin.metadata) == Some(release),
        None => is_only_unmentioned_driver,
    };
    let has_registrar = |plugin: &DriverWorkload| {
        plugin.containers().any(|container| has_flag(container, "-kubelet-registration-path"))
    };
    node_plugins
        .iter()
        .filter(|plugin| !plugin.mentions_any_driver(all_drivers))
        .filter(|plugin| has_registrar(plugin) && belongs_to_driver(plugin))
        .collect()
}

/// Returns the namespace and the name of the Helm release that has created an object.
fn helm_release(object: &PartialMetadata) -> Option<(&String, &String)> {
    let namespace = object.annotations.get("meta.helm.sh/release-namespace")?;
    let name = object.annotations.get("meta.helm.sh/release-name")?;
    Some((namespace, name))
}

/// Returns the Deployments and StatefulSets of a namespace that have a CSI sidecar, or a driver
/// with built-in controllers.
async fn read_controllers(
    reader: &ClusterReader,
    namespace: &str,
) -> Result<Vec<DriverWorkload>, ReadError> {
    let runs_controllers = |pod_spec: &Value| {
        all_containers(pod_spec)
            .any(|container| is_sidecar(container) || has_flag(container, "-controllers"))
    };
    let mut workloads = Vec::new();
    for (kind, plural) in [("Deployment", "deployments"), ("StatefulSet", "statefulsets")] {
        let list = ListRequest::new(APPS_API, plural).namespace(namespace);
        workloads.extend(read_workloads(reader, kind, list, runs_controllers).await?);
    }
    Ok(workloads)
}

/// Lists the workloads of one kind, and returns the workloads whose pod spec `is_wanted` accepts.
async fn read_workloads(
    reader: &ClusterReader,
    kind: &'static str,
    list: ListRequest<'_>,
    is_wanted: impl Fn(&Value) -> bool,
) -> Result<Vec<DriverWorkload>, ReadError> {
    let mut workloads = Vec::new();
    let add_workload = |workload: PartialObject<WorkloadSpec, WorkloadStatus>| {
        let PartialObject { metadata, mut spec, status } = workload;
        let Some(pod_spec) = spec.template.get_mut("spec").map(Value::take) else { return };
        if !is_wanted(&pod_spec) {
            return;
        }
        let counts = PodCounts {
            desired: spec.replicas.unwrap_or(status.desired_number_scheduled),
            existing: status.replicas,
            ready: status.ready_replicas,
            updated: status.updated_replicas,
        };
        let stalled_rollout = status
            .conditions
            .iter()
            .find(|condition| {
                ["ProgressDeadlineExceeded", "DeploymentPaused"]
                    .contains(&condition.reason.as_str())
            })
            .map(|condition| condition.message.clone());
        let replica_failure = status
            .conditions
            .into_iter()
            .find(|condition| condition.r#type == "ReplicaFailure" && condition.is_true())
            .map(|condition| condition.message);
        let selector = format_match_labels(&spec.selector);
        workloads.push(DriverWorkload {
            kind,
            metadata,
            selector,
            pod_spec,
            counts,
            replica_failure,
            stalled_rollout,
            is_updated_on_delete: spec.update_strategy["type"] == "OnDelete",
        });
    };
    reader.for_each_object(list, add_workload).await?;
    Ok(workloads)
}

/// Formats the `matchLabels` of a label selector as `key=value,key=value`.
fn format_match_labels(selector: &Value) -> String {
    let mut labels = Vec::new();
    for (key, value) in selector["matchLabels"].as_object().into_iter().flatten() {
        labels.push(format!("{key}={}", value.as_str().unwrap_or_default()));
    }
    labels.join(",")
}

/// Returns the containers and init containers of a pod spec.
fn all_containers(pod_spec: &Value) -> impl Iterator<Item = &Value> {
    let fields = ["containers", "initContainers"];
    fields.into_iter().filter_map(|field| pod_spec[field].as_array()).flatten()
}

/// Returns whether a container is an upstream sidecar or a `csi-identity` sidecar.
fn is_sidecar(container: &Value) -> bool {
    has_flag(container, "-csi-address") || runs_csi_identity_image(container)
}

/// Returns whether a word in the container's `command` or `args` contains `flag`.
fn has_flag(container: &Value, flag: &str) -> bool {
    let words =
        ["command", "args"].into_iter().filter_map(|field| container[field].as_array()).flatten();
    words.filter_map(Value::as_str).any(|word| word.contains(flag))
}

/// Returns whether a container runs the `csi-identity` image. It does if `csi-identity switch` has
/// replaced its image, or if it runs the `agent` command from an image called `csi-identity`.
fn runs_csi_identity_image(container: &Value) -> bool {
    let image = container["image"].as_str().unwrap_or_default();
    let mut variables = container["env"].as_array().into_iter().flatten();
    let is_switched = variables
        .any(|variable| variable["name"] == "CSI_IDENTITY_REPLACES" && variable["value"] != image);
    let last_segment = image.rsplit('/').next();
    let image_name = last_segment.and_then(|segment| segment.split([':', '@']).next());
    is_switched || (image_name == Some("csi-identity") && container["args"][0] == "agent")
}

/// Returns an image reference without its tag. A reference with a digest is returned unchanged.
fn without_tag(image: &str) -> &str {
    match image.rsplit_once(':') {
        // A colon that is followed by a slash belongs to the registry's port.
        Some((repository, tag)) if !tag.contains('/') && !image.contains('@') => repository,
        _ => image,
    }
}

/// Returns whether a pod's volumes include a plugin directory of the kubelet as a `hostPath`. Both
/// `plugins/DRIVER` and `plugins_registry` count.
fn has_plugin_directory(volumes: &[Value]) -> bool {
    let mut paths = volumes.iter().filter_map(|volume| volume["hostPath"]["path"].as_str());
    paths.any(|path| path.contains("/plugins"))
}
