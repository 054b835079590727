//! Finds out whether a PVC waits for provisioning, expansion, modification or deletion.
//!
//! A *wait* is an entry of the status report for an operation that has not finished.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::common_fields::{ManagedFields, PartialMetadata, PartialObject, StatusCondition};
use super::consumer_pods::{ConsumerPod, DriverVolume, PodStage, judge_scheduler_message};
use super::waiting::{ObservedWait, Operation, StuckAfter};
use crate::api::quantity;
use crate::api::snapshot_types::SNAPSHOT_API_GROUP;
use crate::api::well_known_names::{
    CLONE_FINALIZER, MIGRATED_TO_ANNOTATION, PROVISIONER_ANNOTATIONS, RESIZER_ANNOTATION,
    SELECTED_NODE_ANNOTATION, STORAGE_CLASS_ANNOTATION,
};

const DEFAULT_CLASS_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";
/// The part of the scheduler's message which says that a node has too little storage capacity. The
/// scheduler reports this only for nodes that pass its other checks for the pod.
const NO_CAPACITY_MESSAGE: &str = "did not have enough free storage";

pub(super) type StorageClassesByName = BTreeMap<String, PartialStorageClass>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PartialStorageClass {
    pub(super) metadata: PartialMetadata,
    pub(super) provisioner: String,
    volume_binding_mode: String,
}

/// The fields of a PVC that show its driver and its pending operations.
pub(super) type PartialPvc = PartialObject<PvcSpec, PvcStatus>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PvcSpec {
    pub(super) volume_name: String,
    pub(super) access_modes: Vec<String>,
    storage_class_name: Option<String>,
    volume_attributes_class_name: String,
    data_source: Option<PvcDataSourceRef>,
    data_source_ref: Option<PvcDataSourceRef>,
    selector: Option<IgnoredAny>,
    resources: PvcResources,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PvcDataSourceRef {
    api_group: Option<String>,
    kind: String,
    name: String,
    namespace: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PvcResources {
    requests: StorageSize,
}

#[derive(Default, Deserialize)]
struct StorageSize {
    storage: Option<Quantity>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PvcStatus {
    pub(super) phase: String,
    capacity: StorageSize,
    allocated_resource_statuses: BTreeMap<String, String>,
    modify_volume_status: ModifyVolumeStatus,
    current_volume_attributes_class_name: String,
    conditions: Vec<StatusCondition>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ModifyVolumeStatus {
    target_volume_attributes_class_name: String,
    status: String,
}

/// Returns the cluster's default StorageClass. If several are marked as the default, this function
/// returns the newest, as Kubernetes does.
pub(super) fn default_storage_class(
    classes: &StorageClassesByName,
) -> Option<&PartialStorageClass> {
    let is_default = |class: &&PartialStorageClass| {
        let annotation = class.metadata.annotations.get(DEFAULT_CLASS_ANNOTATION);
        annotation.is_some_and(|value| value == "true")
    };
    classes.values().filter(is_default).max_by_key(|class| class.metadata.creation_timestamp.0)
}

impl PartialPvc {
    /// Returns the PVC's name as `namespace/name`.
    pub(super) fn full_name(&self) -> String {
        self.metadata.full_name()
    }

    /// Returns the VolumeSnapshot that is the data source of an unbound PVC, as `namespace/name`.
    pub(super) fn snapshot_to_restore(&self) -> Option<String> {
        let source = self.spec.data_source_ref.as_ref().or(self.spec.data_source.as_ref())?;
        let is_snapshot = source.api_group.as_deref() == Some(SNAPSHOT_API_GROUP)
            && source.kind == "VolumeSnapshot";
        if !is_snapshot || !self.spec.volume_name.is_empty() {
            return None;
        }
        let namespace = source.namespace.as_ref().unwrap_or(&self.metadata.namespace);
        Some(format!("{namespace}/{}", source.name))
    }

    /// Returns the name and the driver of the PVC's PV, from the PVC and its StorageClass alone.
    /// This is the fallback if RBAC forbids listing PVs.
    pub(super) fn presumed_volume(&self, classes: &StorageClassesByName) -> Option<DriverVolume> {
        if self.spec.volume_name.is_empty() {
            return None;
        }
        let driver = self.driver(classes)?.to_owned();
        Some(DriverVolume { driver, name: self.spec.volume_name.clone() })
    }

    /// Returns an entry for the status report if the PVC waits for an operation, such as
    /// provisioning or expansion, and its driver is known.
    ///
    /// `pod` is a pod that uses the PVC and is not running.
    pub(super) fn pending_wait(
        &self,
        classes: &StorageClassesByName,
        pod: Option<&ConsumerPod>,
    ) -> Option<ObservedWait> {
        let driver = self.driver(classes)?;
        if self.metadata.deletion_timestamp.0.is_some() {
            return self.deletion_wait(driver);
        }
        let mut wait = if self.spec.volume_name.is_empty() {
            self.unbound_wait(driver, classes, pod)
        } else {
            // A modification and an expansion can both be pending. The report shows the wait that
            // becomes stuck first.
            let waits = [self.modification_wait(driver), self.expansion_wait(driver)];
            waits.into_iter().flatten().max_by_key(|wait| wait.stuck_after)?
        };
        wait.waiting.pod = pod.map(|pod| pod.name.clone());
        wait.waiting.node = self.annotation(SELECTED_NODE_ANNOTATION).map(str::to_owned);
        Some(wait)
    }

    /// Returns an entry for the status report if a deleted PVC still exists because it is the
    /// source of unfinished clones.
    fn deletion_wait(&self, driver: &str) -> Option<ObservedWait> {
        if !self.metadata.finalizers.iter().any(|finalizer| finalizer == CLONE_FINALIZER) {
            return None;
        }
        let reason =
            format!("its PVC keeps the finalizer {CLONE_FINALIZER} until all clones are done");
        let wait = self.new_wait(driver, Operation::Delete);
        let deleted_at = self.metadata.deletion_timestamp.0;
        Some(wait.since(deleted_at).with_reason(StuckAfter::OneMinute, &reason))
    }

    /// Returns the status report's entry for a PVC without a PV. Such a PVC first waits for the
    /// scheduler. After Kubernetes has requested a volume, it waits for the provisioner or a volume
    /// populator.
    fn unbound_wait(
        &self,
        driver: &str,
        classes: &StorageClassesByName,
        pod: Option<&ConsumerPod>,
    ) -> ObservedWait {
        let has_provisioner_annotation =
            PROVISIONER_ANNOTATIONS.iter().any(|key| self.annotation(key).is_some());
        // A PVC that was handed back to the scheduler keeps its provisioner annotation.
        if self.needs_selected_node(classes) || !has_provisioner_annotation {
            return self.scheduling_wait(driver, classes, pod);
        }
        self.provisioning_wait(driver)
    }

    /// Returns the status report's entry for an unbound PVC that Kubernetes has not yet passed to
    /// the provisioner, usually because the PVC's pod is not scheduled.
    fn scheduling_wait(
        &self,
        driver: &str,
        classes: &StorageClassesByName,
        pod: Option<&ConsumerPod>,
    ) -> ObservedWait {
        let created_at = self.metadata.creation_timestamp.0;
        let wait = self.new_wait(driver, Operation::Schedule);
        let Some(pod) = pod else {
            return wait.since(created_at).with_reason(StuckAfter::Never, "");
        };
        if pod.is_starting() && self.has_binding_mode(classes, "Immediate") {
            let since = pod.since.max(self.metadata.last_write_time()).max(created_at);
            let reason = "the kube-controller-manager has not asked for a volume";
            return wait.since(since).with_reason(StuckAfter::OneMinute, reason);
        }

        let wait = wait.since(pod.since);
        if let PodStage::Unscheduled(message) = &pod.stage {
            let stuck_after = if message.contains(NO_CAPACITY_MESSAGE) {
                StuckAfter::OneMinute
            } else {
                judge_scheduler_message(message, driver).unwrap_or(StuckAfter::Never)
            };
            return wait.with_reason(stuck_after, message);
        }
        if pod.stage == PodStage::Mounting && self.needs_selected_node(classes) {
            let reason = "its pod has a nodeName, so the scheduler selects no node for the PVC";
            return wait.with_reason(StuckAfter::OneMinute, reason);
        }
        wait.with_reason(StuckAfter::Never, "")
    }

    /// Returns the status report's entry for an unbound PVC that waits for the provisioner, a
    /// volume populator, or a PV that matches its selector.
    fn provisioning_wait(&self, driver: &str) -> ObservedWait {
        // The PVC may be much older than its first pod, so the wait starts when Kubernetes wrote
        // the annotations that request the volume.
        let keys = [SELECTED_NODE_ANNOTATION, PROVISIONER_ANNOTATIONS[0]];
        let annotated_at =
            self.write_time(|fields| keys.iter().any(|key| fields.has_annotation(key)));
        let requested_at = annotated_at.or(self.metadata.creation_timestamp.0);

        if let Some(source) = &self.spec.data_source_ref
            && source.needs_populator()
        {
            let reason =
                format!("a volume populator fills it from {} {}", source.kind, source.name);
            let wait = self.new_wait(driver, Operation::Populate).since(requested_at);
            return wait.with_reason(StuckAfter::Never, &reason);
        }
        if self.spec.selector.is_some() {
            let reason = "it has a selector, so no volume is provisioned; a backup tool or an \
                administrator has to create a matching PV";
            let wait = self.new_wait(driver, Operation::Populate).since(requested_at);
            return wait.with_reason(StuckAfter::Never, reason);
        }
        self.new_wait(driver, Operation::Provision).since(requested_at)
    }

    /// Returns an entry for the status report if the PVC requests more storage than its volume has.
    fn expansion_wait(&self, driver: &str) -> Option<ObservedWait> {
        let capacity = self.status.capacity.bytes()?;
        let requested = self.spec.resources.requests.bytes()?;
        if capacity >= requested {
            return None;
        }
        let mut wait = self.new_wait(driver, Operation::Expand);
        if let Some(condition) = self.condition("FileSystemResizePending") {
            wait = wait.since(condition.last_transition_time.0).with_reason(
                StuckAfter::WhileInUse,
                "the kubelet finishes the expansion when a pod uses the PVC",
            );
        } else {
            let requested_at = self.write_time(ManagedFields::has_requested_size);
            let resizing = self.condition("Resizing");
            let resizing_since = resizing.and_then(|condition| condition.last_transition_time.0);
            wait = wait.since(requested_at.max(resizing_since));
        }

        let error_message = self
            .condition_message("ControllerResizeError")
            .or(self.condition_message("NodeResizeError"));
        // Kubernetes before 1.31 sets no error condition. It only sets the resize status to
        // ControllerResizeFailed or NodeResizeFailed.
        let resize_status =
            self.status.allocated_resource_statuses.get("storage").map(String::as_str);
        let failed_status = resize_status
            .filter(|status| status.ends_with("Infeasible") || status.ends_with("Failed"));
        Some(wait.with_error(error_message.or(failed_status)))
    }

    /// Returns an entry for the status report if a bound PVC requests a VolumeAttributesClass that
    /// its volume does not have yet.
    fn modification_wait(&self, driver: &str) -> Option<ObservedWait> {
        let requested_class = &self.spec.volume_attributes_class_name;
        let is_bound = self.status.capacity.storage.is_some();
        let is_change_requested = !requested_class.is_empty()
            && *requested_class != self.status.current_volume_attributes_class_name;
        if !is_bound || !is_change_requested {
            return None;
        }
        let requested_at = self.write_time(ManagedFields::has_attributes_class);
        let mut wait = self.new_wait(driver, Operation::Modify).since(requested_at);

        let progress = &self.status.modify_volume_status;
        if progress.target_volume_attributes_class_name == *requested_class {
            if progress.status == "Pending" {
                let reason = format!(
                    "VolumeAttributesClass {requested_class} does not exist, \
                    or is for another driver"
                );
                wait = wait.with_reason(StuckAfter::OneMinute, &reason);
            } else if progress.status == "Infeasible" {
                let reason = format!("the driver refuses VolumeAttributesClass {requested_class}");
                wait = wait.with_reason(StuckAfter::Immediately, &reason);
            }
        }
        Some(wait.with_error(self.condition_message("ModifyVolumeError")))
    }

    fn new_wait(&self, driver: &str, operation: Operation) -> ObservedWait {
        ObservedWait::new(driver, operation, self.full_name(), &self.metadata.uid)
    }

    /// Returns the name of the PVC's driver, from the PVC's annotations or else its StorageClass.
    pub(super) fn driver<'a>(&'a self, classes: &'a StorageClassesByName) -> Option<&'a str> {
        let mut keys =
            [MIGRATED_TO_ANNOTATION, RESIZER_ANNOTATION].into_iter().chain(PROVISIONER_ANNOTATIONS);
        if let Some(driver) = keys.find_map(|key| self.annotation(key)) {
            return Some(driver);
        }
        Some(&self.storage_class(classes)?.provisioner)
    }

    /// Returns whether the PVC has the binding mode WaitForFirstConsumer, and the scheduler has not
    /// selected a node yet.
    fn needs_selected_node(&self, classes: &StorageClassesByName) -> bool {
        self.annotation(SELECTED_NODE_ANNOTATION).is_none()
            && self.has_binding_mode(classes, "WaitForFirstConsumer")
    }

    /// Returns whether the PVC's StorageClass exists and has the given `volumeBindingMode`.
    fn has_binding_mode(&self, classes: &StorageClassesByName, mode: &str) -> bool {
        self.storage_class(classes).is_some_and(|class| class.volume_binding_mode == mode)
    }

    fn storage_class<'a>(
        &self,
        classes: &'a StorageClassesByName,
    ) -> Option<&'a PartialStorageClass> {
        classes.get(self.storage_class_name()?)
    }

    /// Returns the name of the PVC's StorageClass. The legacy annotation overrides the spec.
    pub(super) fn storage_class_name(&self) -> Option<&str> {
        self.annotation(STORAGE_CLASS_ANNOTATION).or(self.spec.storage_class_name.as_deref())
    }

    /// Estimates when certain fields of the PVC, such as the requested size, were last written. The
    /// result is the latest time of the entries in `managedFields` for which `has_fields` is true.
    ///
    /// The estimate can be later than the real write, because each entry has only the time of its
    /// client's last change to any field. Before Kubernetes 1.25, the estimate can also be too early,
    /// because that time stays when a client changes its own values.
    fn write_time(&self, has_fields: impl Fn(&ManagedFields) -> bool) -> Option<Timestamp> {
        self.metadata
            .managed_fields
            .iter()
            .filter(|manager| has_fields(&manager.fields_v1))
            .filter_map(|manager| manager.time.0)
            .max()
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.get(key).map(String::as_str)
    }

    fn condition(&self, condition_type: &str) -> Option<&StatusCondition> {
        self.status.conditions.iter().find(|condition| condition.r#type == condition_type)
    }

    fn condition_message(&self, condition_type: &str) -> Option<&str> {
        Some(&self.condition(condition_type)?.message)
    }
}

impl PvcDataSourceRef {
    /// Returns whether the data source is a custom resource, which a volume populator has to copy.
    fn needs_populator(&self) -> bool {
        self.api_group.as_deref().is_some_and(|group| !["", SNAPSHOT_API_GROUP].contains(&group))
    }
}

impl StorageSize {
    fn bytes(&self) -> Option<i64> {
        quantity::quantity_to_bytes(self.storage.as_ref()?)
    }
}
