//! Finds out whether a PVC waits for provisioning, expansion, modification or deletion.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;

use super::common_fields::{ManagedFields, PartialMetadata, PartialObject, StatusCondition};
use super::consumer_pods::{ConsumerPod, DriverVolume, PodStage};
use super::waiting::{ObservedWait, Operation, StuckAfter};
use crate::api::well_known_names::{
    CLONE_FINALIZER, MIGRATED_TO_ANNOTATION, PROVISIONER_ANNOTATIONS, SELECTED_NODE_ANNOTATION,
    STORAGE_CLASS_ANNOTATION,
};
use crate::api::{quantity, snapshot_types};

/// The annotation of a PVC in which Kubernetes names the driver that has to expand the volume.
const RESIZER_ANNOTATION: &str = "volume.kubernetes.io/storage-resizer";
const DEFAULT_CLASS_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";
/// The part of the scheduler's message which says that a node has too little storage capacity. The
/// scheduler checks the capacity only on nodes that fit the pod otherwise.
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
        class
            .metadata
            .annotations
            .get(DEFAULT_CLASS_ANNOTATION)
            .is_some_and(|value| value == "true")
    };
    classes.values().filter(is_default).max_by_key(|class| class.metadata.creation_timestamp.0)
}

impl PartialPvc {
    /// As `namespace/name`.
    pub(super) fn name(&self) -> String {
        self.metadata.full_name()
    }

    /// Returns the VolumeSnapshot that is the data source of an unbound PVC, as `namespace/name`.
    pub(super) fn snapshot_to_restore(&self) -> Option<String> {
        let source = self.spec.data_source_ref.as_ref().or(self.spec.data_source.as_ref())?;
        let is_snapshot = source.api_group.as_deref() == Some(snapshot_types::SNAPSHOT_API_GROUP)
            && source.kind == "VolumeSnapshot";
        let namespace = source.namespace.as_ref().unwrap_or(&self.metadata.namespace);
        (is_snapshot && self.spec.volume_name.is_empty())
            .then(|| format!("{namespace}/{}", source.name))
    }

    /// Its volume as far as the claim tells, for users who may not list PersistentVolumes.
    pub(super) fn volume(&self, classes: &StorageClassesByName) -> Option<DriverVolume> {
        let name = Some(&self.spec.volume_name).filter(|it| !it.is_empty())?.clone();
        Some(DriverVolume { driver: self.driver(classes)?.to_owned(), name })
    }

    /// `pod` is one that uses the claim and does not run.
    pub(super) fn wait(
        &self,
        classes: &StorageClassesByName,
        pod: Option<&ConsumerPod>,
    ) -> Option<ObservedWait> {
        let driver = self.driver(classes)?;
        let new = |operation| ObservedWait::new(driver, operation, self.name(), &self.metadata.uid);
        if let since @ Some(_) = self.metadata.deletion_timestamp.0 {
            let finalizer = self.metadata.finalizers.iter().find(|it| *it == CLONE_FINALIZER)?;
            let reason =
                format!("its PVC keeps the finalizer {finalizer} until all clones are done");
            return Some(
                new(Operation::Delete).since(since).with_reason(StuckAfter::OneMinute, &reason),
            );
        }
        let mut wait = match self.spec.volume_name.is_empty() {
            true => self.unbound_wait(new, classes, pod),
            false => {
                // Both can be pending. The one that becomes stuck first is shown.
                let changes =
                    self.modification_wait(new).into_iter().chain(self.expansion_wait(new));
                changes.max_by_key(|wait| wait.limit)?
            }
        };
        wait.waiting.pod = pod.map(|it| it.name.clone());
        wait.waiting.node = self.annotation(SELECTED_NODE_ANNOTATION).map(str::to_owned);
        Some(wait)
    }

    /// Returns the wait of a PVC without a PV. The PVC waits for the scheduler until Kubernetes
    /// requests a volume, and then for the provisioner or a volume populator.
    fn unbound_wait(
        &self,
        new: impl Fn(Operation) -> ObservedWait,
        classes: &StorageClassesByName,
        pod: Option<&ConsumerPod>,
    ) -> ObservedWait {
        let created = self.metadata.creation_timestamp.0;
        // A claim that went back to the scheduler keeps the name of its provisioner.
        let needs_node = self.annotation(SELECTED_NODE_ANNOTATION).is_none()
            && self
                .storage_class(classes)
                .is_some_and(|it| it.volume_binding_mode == "WaitForFirstConsumer");
        if needs_node || PROVISIONER_ANNOTATIONS.iter().all(|it| self.annotation(it).is_none()) {
            let wait = new(Operation::Schedule).since(pod.map_or(created, |it| it.since));
            let refusal = pod.and_then(|it| it.scheduling_wait("", &wait.driver));
            let is_immediate =
                self.storage_class(classes).is_some_and(|it| it.volume_binding_mode == "Immediate");
            return match pod.map(|it| &it.stage) {
                Some(PodStage::Unscheduled(_) | PodStage::Mounting) if is_immediate => {
                    let since =
                        wait.waiting.since.max(self.metadata.last_write_time()).max(created);
                    let reason = "the kube-controller-manager has not asked for a volume";
                    wait.since(since).with_reason(StuckAfter::OneMinute, reason)
                }
                Some(PodStage::Unscheduled(reason)) if reason.contains(NO_CAPACITY_MESSAGE) => {
                    wait.with_reason(StuckAfter::OneMinute, reason)
                }
                Some(PodStage::Unscheduled(reason)) => {
                    wait.with_reason(refusal.map_or(StuckAfter::Never, |it| it.limit), reason)
                }
                Some(PodStage::Mounting) if needs_node => wait.with_reason(
                    StuckAfter::OneMinute,
                    "its pod has a nodeName, so the scheduler selects no node for the PVC",
                ),
                _ => wait.with_reason(StuckAfter::Never, ""),
            };
        }
        // The claim may be much older than its first pod.
        let keys = [SELECTED_NODE_ANNOTATION, PROVISIONER_ANNOTATIONS[0]];
        let asked = self.write_time(|it| keys.iter().any(|key| it.has_annotation(key))).or(created);
        let is_foreign = |it: &&PvcDataSourceRef| {
            it.api_group
                .as_deref()
                .is_some_and(|group| !["", snapshot_types::SNAPSHOT_API_GROUP].contains(&group))
        };
        match self.spec.data_source_ref.as_ref().filter(is_foreign) {
            Some(PvcDataSourceRef { kind, name, .. }) => {
                let reason = format!("a volume populator fills it from {kind} {name}");
                new(Operation::Populate).since(asked).with_reason(StuckAfter::Never, &reason)
            }
            None => new(Operation::Provision).since(asked),
        }
    }

    /// Returns a wait if the PVC requests more storage than its volume has.
    fn expansion_wait(&self, new: impl Fn(Operation) -> ObservedWait) -> Option<ObservedWait> {
        let bytes = |size: &StorageSize| quantity::quantity_to_bytes(size.storage.as_ref()?);
        if bytes(&self.status.capacity)? >= bytes(&self.spec.resources.requests)? {
            return None;
        }
        let began = |name| self.condition(name)?.last_transition_time.0;
        let wait = match self.condition("FileSystemResizePending") {
            Some(it) => new(Operation::Expand).since(it.last_transition_time.0).with_reason(
                StuckAfter::WhileInUse,
                "the kubelet finishes the expansion when a pod uses the PVC",
            ),
            None => new(Operation::Expand).since(
                self.write_time(ManagedFields::has_requested_size).or_else(|| began("Resizing")),
            ),
        };
        let error = self
            .condition_message("ControllerResizeError")
            .or(self.condition_message("NodeResizeError"));
        // Kubernetes before 1.31 says ControllerResizeFailed or NodeResizeFailed, and has no condition.
        let state = self.status.allocated_resource_statuses.get("storage").map(String::as_str);
        let refusal = state.filter(|it| it.ends_with("Infeasible") || it.ends_with("Failed"));
        Some(wait.with_error(error.or(refusal)))
    }

    /// Returns a wait if a bound PVC requests a VolumeAttributesClass that its volume does not have
    /// yet.
    fn modification_wait(&self, new: impl Fn(Operation) -> ObservedWait) -> Option<ObservedWait> {
        let wanted = &self.spec.volume_attributes_class_name;
        let is_bound = self.status.capacity.storage.is_some();
        let differs =
            !wanted.is_empty() && *wanted != self.status.current_volume_attributes_class_name;
        (is_bound && differs).then(|| {
            let wait =
                new(Operation::Modify).since(self.write_time(ManagedFields::has_attributes_class));
            let ModifyVolumeStatus { target_volume_attributes_class_name: target, status } =
                &self.status.modify_volume_status;
            let wait = match status.as_str() {
                "Pending" if target == wanted => {
                    let reason = format!(
                        "VolumeAttributesClass {wanted} does not exist, or is for another driver"
                    );
                    wait.with_reason(StuckAfter::OneMinute, &reason)
                }
                "Infeasible" if target == wanted => wait.with_reason(
                    StuckAfter::Immediately,
                    &format!("the driver refuses VolumeAttributesClass {wanted}"),
                ),
                _ => wait,
            };
            wait.with_error(self.condition_message("ModifyVolumeError"))
        })
    }

    /// Returns the name of the PVC's driver, from the PVC's annotations or else its StorageClass.
    pub(super) fn driver<'a>(&'a self, classes: &'a StorageClassesByName) -> Option<&'a str> {
        let mut keys =
            [MIGRATED_TO_ANNOTATION, RESIZER_ANNOTATION].into_iter().chain(PROVISIONER_ANNOTATIONS);
        keys.find_map(|key| self.annotation(key))
            .or_else(|| Some(&self.storage_class(classes)?.provisioner))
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

    /// Returns the latest time at which certain fields of the PVC can have been written.
    /// `has_fields` says whether an entry of `managedFields` covers these fields.
    ///
    /// Only `managedFields` records such a time, and it has only each client's last change.
    fn write_time(&self, is_meant: impl Fn(&ManagedFields) -> bool) -> Option<Timestamp> {
        let managers = self.metadata.managed_fields.iter().filter(|it| is_meant(&it.fields_v1));
        managers.filter_map(|it| it.time.0).max()
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.get(key).map(String::as_str)
    }

    fn condition(&self, name: &str) -> Option<&StatusCondition> {
        self.status.conditions.iter().find(|it| it.r#type == name)
    }

    fn condition_message(&self, condition: &str) -> Option<&str> {
        Some(&self.condition(condition)?.message)
    }
}
