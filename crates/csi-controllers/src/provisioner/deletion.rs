//! Deletes the volumes of released PVs, and manages the provisioner's finalizer on PVs.
//!
//! [`next_step`] decides what a PV needs. For a released PV with the reclaim policy `Delete`, the
//! reconciler calls DeleteVolume, then deletes the PV, and then removes the finalizer. In this
//! order, a crash cannot lose the PV while the volume still exists.
//!
//! A deletion cannot be undone, so DeleteVolume is called only if all of these conditions hold:
//!
//! - The PV was just read from the API server, and this process manages it.
//! - The driver has provisioned the PV, or `--delete-static-volumes` is on.
//! - The PV is not terminating, or it has the finalizer and `HonorPVReclaimPolicy` is on.
//! - The PV has no VolumeAttachment, if the driver attaches volumes.
//! - No other PV needs the same volume, or has it attached.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::DeleteVolumeRequest;
use k8s_openapi::api::core::v1::{PersistentVolume, SecretReference};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, Preconditions};
use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt};
use serde_json::json;
use tokio::time::sleep;
use tonic::Code;

use super::pv_references::{self, PvReferenceIndex};
use crate::api::error::ReconcileError;
use crate::api::metadata::merge_finalizer;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::well_known_names::{
    DELETION_SECRET_ANNOTATIONS, PROVISIONED_BY_ANNOTATION, PROVISIONER_FINALIZER,
    STORAGE_CLASS_ANNOTATION, VOLUME_KEPT_REASON,
};
use crate::config::resolved::ResolvedConfig;
use crate::runtime::context::ControllerContext;
use crate::runtime::node_count::NodeCount;
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::runtime::{call_tracking, clock};
use crate::volumes::attached_pvs::AttachedPvs;
use crate::volumes::capacity_changes::CapacityChange;
use crate::volumes::csi_conversion;
use crate::volumes::driver_info::{DRIVER_NAME_LABEL, DriverInfo};
use crate::volumes::ownership::ObjectOwner;
use crate::volumes::secrets::{self, PlaceholderValues};

/// How long after the release of a local PV the provisioner assumes that a FAILED_PRECONDITION from
/// DeleteVolume is temporary. Kubernetes releases the PV a moment before the kubelet has unmounted
/// the volume.
const UNMOUNT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How often the provisioner checks whether its initial list of all PVs is complete. No volume is
/// deleted before then.
const LIST_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the provisioner checks whether a released PV still has a VolumeAttachment. Usually the
/// deletion of the VolumeAttachment triggers the check earlier.
const DETACH_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// How often the event about a kept volume is repeated. Events expire after an hour, and `status`
/// needs this event to tell a kept volume from a stuck deletion.
const KEPT_EVENT_INTERVAL: Duration = Duration::from_secs(20 * 60);

/// The PV annotation that shows that a node has already labelled this PV as its own. The value is
/// the PV's UID, so that an annotation copied from another PV can be recognized.
///
/// Other nodes do not label the PV again. Otherwise, two nodes with the same topology would keep
/// overwriting each other's labels.
const LABELLED_UID_ANNOTATION: &str = "csi-identity/labelled-uid";

/// The name of the reconcile step that changes a PV's finalizer or labels. A failure in this step
/// gets the event reason `VolumeFailedUpdate` instead of `VolumeFailedDelete`.
const UPDATE_STEP: &str = "update";

/// Starts the reconciler that deletes the volumes of released PVs. A watch of PVs fills its work
/// queue.
pub(super) fn start(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    references: Arc<PvReferenceIndex>,
) {
    let driver_attaches =
        context.driver.has_capability(ControllerCapability::PublishUnpublishVolume);
    let reconciler = DeletionReconciler {
        context: context.clone(),
        attached_pvs: driver_attaches.then(|| watches.attached_pvs()),
        references,
        node_count: context.driver.local_node().map(|_| watches.node_count()),
    };
    let queue = WorkQueue::start(context, watches, Arc::new(reconciler));
    if driver_attaches {
        queue.wake_pvs_on_detach(watches);
    }
    let driver = Arc::clone(&context.driver);
    let config = Arc::clone(&context.config);
    watches.pv_listeners.push(Box::new(move |event| match event {
        Event::Apply(pv) | Event::InitApply(pv) => {
            let needs_work = next_step(pv, &driver, &config) != DeletionStep::Nothing;
            queue.on_watch_event(pv, needs_work);
        }
        Event::Delete(pv) => queue.add_or_cancel(ObjectId::from_object(pv), false),
        Event::Init | Event::InitDone => {}
    }));
}

/// The reconciler that deletes the volumes of released PVs, and updates the finalizers and labels
/// of PVs.
struct DeletionReconciler {
    context: ControllerContext,
    /// The PVs that have a VolumeAttachment, or None if the driver does not attach volumes.
    attached_pvs: Option<AttachedPvs>,
    references: Arc<PvReferenceIndex>,
    /// The number of nodes, or None if this process manages the whole cluster.
    node_count: Option<NodeCount>,
}

/// The next action that the provisioner has to take for a PV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeletionStep {
    Nothing,
    /// Add the provisioner's finalizer to the PV, so that the PV cannot disappear before its volume
    /// is deleted.
    AddFinalizer,
    /// Remove the provisioner's finalizer from the PV, because the volume has to stay.
    RemoveFinalizer,
    /// Delete the volume in the driver, and then delete the PV.
    DeleteVolume,
    /// Explain in an event that the volume stays, because no provisioner has created the PV.
    ReportKeptVolume,
    /// Explain in an event that the local volume stays, because the PV does not say which node has
    /// the volume.
    ReportMissingAffinity,
    /// Label the PV with the names of the driver and of this node, so that the node can list its
    /// own PVs with a label selector.
    AddOwnershipLabels,
}

/// Decides whether to delete a PV's volume, to update the PV's finalizer or labels, or to do
/// nothing. A PV that belongs to another provisioner or node is never changed.
fn next_step(pv: &PersistentVolume, driver: &DriverInfo, config: &ResolvedConfig) -> DeletionStep {
    let Some(spec) = &pv.spec else { return DeletionStep::Nothing };
    let Some(status) = &pv.status else { return DeletionStep::Nothing };
    let has_finalizer = pv.finalizers().iter().any(|name| name == PROVISIONER_FINALIZER);
    let is_being_deleted = pv.metadata.deletion_timestamp.is_some();
    let policy = spec.persistent_volume_reclaim_policy.as_deref();
    let phase = status.phase.as_deref();
    let wants_deletion = (policy, phase) == (Some("Delete"), Some("Released"))
        && (has_finalizer || !is_being_deleted);
    match driver.deleter_of_pv(pv) {
        ObjectOwner::ThisProcess => {}
        ObjectOwner::UnspecifiedNode if wants_deletion => {
            return DeletionStep::ReportMissingAffinity;
        }
        _ => return DeletionStep::Nothing,
    }
    let is_kept = !config.settings.delete_static_volumes && !driver.has_provisioned_pv(pv);
    let uses_finalizer = config.features.pv_finalizer && !is_kept;
    // The finalizer can come from a backup, or from a provisioner with other flags.
    if is_being_deleted && has_finalizer && !uses_finalizer {
        return DeletionStep::RemoveFinalizer;
    }
    if wants_deletion {
        return if is_kept { DeletionStep::ReportKeptVolume } else { DeletionStep::DeleteVolume };
    }
    match (policy, phase) {
        (Some("Delete"), Some("Bound"))
            if uses_finalizer && !has_finalizer && !is_being_deleted =>
        {
            DeletionStep::AddFinalizer
        }
        (Some("Retain" | "Recycle"), _) if has_finalizer => DeletionStep::RemoveFinalizer,
        _ => {
            let needs_labels = driver.local_node().is_some()
                && !driver.matches_ownership_labels(pv.labels())
                && !is_labelled_since_creation(pv);
            if needs_labels { DeletionStep::AddOwnershipLabels } else { DeletionStep::Nothing }
        }
    }
}

/// Returns whether the provisioner of some node has labelled this PV object as its own.
///
/// Labels that were copied from an earlier PV, for example from a backup, do not count: the
/// annotation that is written together with the labels then has the UID of that earlier PV.
fn is_labelled_since_creation(pv: &PersistentVolume) -> bool {
    let labelled_uid = pv.annotations().get(LABELLED_UID_ANNOTATION);
    pv.labels().contains_key(DRIVER_NAME_LABEL)
        && labelled_uid.is_some_and(|uid| Some(uid) == pv.meta().uid.as_ref())
}

impl Reconciler for DeletionReconciler {
    const QUEUE_NAME: &str = "deletion";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, config, events, .. } = &self.context;
        let pv_api = Api::<PersistentVolume>::all(client.clone());
        let pv_name = &id.key.name;
        if self.references.is_listing() {
            // The worker stays occupied. Otherwise each queued PV would get an attempt and a retry
            // state, which fragment the heap by about 1 kB for each PV.
            sleep(LIST_POLL_INTERVAL).await;
            return Err(attempts.requeue_after(Duration::ZERO));
        }
        // The PV is read again, because the watch may be late and a deletion cannot be undone.
        let pv = pv_api.get(pv_name).await?;
        let step = next_step(&pv, driver, config);
        if step == DeletionStep::DeleteVolume && self.is_attached(&pv).await? {
            attempts.begin_step("wait", &id.uid)?;
            let message = "Waiting until the volume is detached";
            events.emit_normal(pv.object_ref(&()), "VolumeDelete", message);
            return Err(attempts.requeue_after(DETACH_POLL_INTERVAL));
        }
        match step {
            DeletionStep::Nothing => Ok(()),
            DeletionStep::AddFinalizer | DeletionStep::RemoveFinalizer => {
                let wants_finalizer = step == DeletionStep::AddFinalizer;
                attempts.begin_step(UPDATE_STEP, &(&id.uid, wants_finalizer))?;
                merge_finalizer(client, &pv, PROVISIONER_FINALIZER, wants_finalizer).await
            }
            DeletionStep::AddOwnershipLabels => {
                attempts.begin_step(UPDATE_STEP, &id.uid)?;
                let patch = json!({"metadata": {
                    "uid": pv.uid(),
                    "labels": driver.ownership_labels(),
                    "annotations": {LABELLED_UID_ANNOTATION: pv.uid()},
                }});
                pv_api.patch(pv_name, &Patch::Merge(patch)).await?;
                Ok(())
            }
            DeletionStep::ReportKeptVolume => {
                // No later attempt succeeds, so an API error would otherwise keep its alert firing.
                self.context.metrics.set_waiting(Self::QUEUE_NAME, &id.key, false);
                attempts.begin_step("keep", &id.uid)?;
                let message = format!(
                    "The volume stays, because this driver has not provisioned the PV, and the \
                     provisioner has --delete-static-volumes=false. To delete the volume and its \
                     data, run: kubectl annotate --overwrite pv {pv_name} {PROVISIONED_BY_ANNOTATION}={}",
                    driver.name
                );
                events.emit_normal(pv.object_ref(&()), VOLUME_KEPT_REASON, &message);
                Err(attempts.requeue_after(KEPT_EVENT_INTERVAL))
            }
            DeletionStep::ReportMissingAffinity => {
                self.context.metrics.set_waiting(Self::QUEUE_NAME, &id.key, false);
                attempts.begin_step("find node", &id.uid)?;
                Err(attempts.requeue_after(self.report_missing_affinity(id).await))
            }
            DeletionStep::DeleteVolume => {
                attempts.begin_step("delete", &id.uid)?;
                call_tracking::set_call_namespace(csi_conversion::pvc_namespace(&pv));
                self.delete_in_driver(&pv).await?;
                let preconditions = Some(Preconditions { uid: pv.uid(), resource_version: None });
                let params = DeleteParams { preconditions, ..DeleteParams::default() };
                pv_api.delete(pv_name, &params).await.map_err(ReconcileError::from_write_error)?;
                merge_finalizer(client, &pv, PROVISIONER_FINALIZER, false).await
            }
        }
    }

    async fn report_failure(&self, id: &ObjectId, step: &'static str, error: &ReconcileError) {
        let reason = if step == UPDATE_STEP { "VolumeFailedUpdate" } else { "VolumeFailedDelete" };
        let pv_ref = id.object_reference::<PersistentVolume>(&());
        self.context.events.emit_warning(pv_ref, reason, error);
    }
}

impl DeletionReconciler {
    /// Emits a warning about a released PV without node affinity, and returns the time until this
    /// node repeats it. Every node reports that PV, so the time grows with the number of nodes.
    async fn report_missing_affinity(&self, id: &ObjectId) -> Duration {
        let topology = self.context.driver.local_topology();
        let mut keys: Vec<_> =
            topology.iter().flat_map(|topology| topology.segments.keys().cloned()).collect();
        keys.sort();
        let message = format!(
            "the volume stays, because the PV has no node affinity; to delete the volume and its \
             data, set spec.nodeAffinity to the volume's node, with the label {}",
            keys.join(" and ")
        );
        self.report_failure(id, "", &message.into()).await;
        match &self.node_count {
            Some(node_count) => node_count.random_delay(KEPT_EVENT_INTERVAL).await,
            None => KEPT_EVENT_INTERVAL,
        }
    }

    /// Calls DeleteVolume for the volume of a released PV.
    ///
    /// If another PV still needs the same volume, this function only emits a warning event and
    /// returns Ok.
    async fn delete_in_driver(&self, pv: &PersistentVolume) -> Result<(), ReconcileError> {
        let ControllerContext {
            client,
            driver,
            driver_client,
            metrics,
            driver_watch,
            capacity_changes,
            events,
            ..
        } = &self.context;
        driver.check_creates_and_deletes()?;
        driver_watch.check_ready()?;
        let started_at = Instant::now();
        let csi = csi_conversion::csi_source(pv)?;
        let class_name = pv.spec.as_ref().and_then(|spec| spec.storage_class_name.clone());
        let metric_labels = [("class", class_name.unwrap_or_default())];

        let secret_ref = self.deletion_secret_ref(pv).await?;
        let mut missing_secret_note = String::new();
        let secrets = match secrets::read_secret(client, secret_ref.as_ref()).await {
            Ok(secrets) => secrets,
            // The Secret may have been deleted with the PVC's namespace, and not every driver needs
            // it for DeleteVolume.
            Err(error @ (ReconcileError::Failed(_) | ReconcileError::Forbidden(_))) => {
                tracing::warn!(volume = pv.name_any(), "deleting without the secret: {error}");
                missing_secret_note = format!(" ({error})");
                HashMap::new()
            }
            Err(error) => return Err(error),
        };

        if let Some(using_pv) = self.find_pv_using_volume(&csi.volume_handle, pv).await? {
            // This PV itself has changed or was attached since it was checked.
            if using_pv == pv.name_any() {
                return Err(ReconcileError::Conflict);
            }
            // The released PV is still deleted. If it stayed, it would delete the volume later,
            // even if the other PV has the reclaim policy Retain.
            let message = format!(
                "deleting only this PV, because PV {using_pv} also refers to volume {}; that PV's \
                 reclaim policy now decides whether the volume is deleted",
                csi.volume_handle
            );
            events.report_leak(pv.object_ref(&()), &message);
            return Ok(());
        }

        let request = DeleteVolumeRequest { volume_id: csi.volume_handle.clone(), secrets };
        let result = driver_client.call(driver_client.controller().delete_volume(request)).await;
        if let Err(error) = result {
            if matches!(error, ReconcileError::CallNotSent) {
                return Err(error);
            }
            if error.grpc_code() == Some(Code::FailedPrecondition)
                && driver.local_node().is_some()
                && was_just_released(pv, clock::now())
            {
                return Err(ReconcileError::Pending("the volume may still be mounted"));
            }
            metrics.deletion.record_failure(&metric_labels);
            return Err(format!("{error}{missing_secret_note}").into());
        }
        metrics.deletion.record_success(&metric_labels, started_at.elapsed());
        tracing::info!(volume = pv.name_any(), "volume deleted");
        capacity_changes.add(CapacityChange::from_pv(pv));
        Ok(())
    }

    /// Returns the name of a PV that still uses the volume `volume_id`, or None if no PV does. A PV
    /// counts as a user unless it is released, has the reclaim policy `Delete`, and has no
    /// VolumeAttachment.
    ///
    /// Fails with `ReconcileError::Conflict` until the initial list of all PVs is complete.
    async fn find_pv_using_volume(
        &self,
        volume_id: &str,
        released_pv: &PersistentVolume,
    ) -> Result<Option<String>, ReconcileError> {
        for pv in &self.references.read_pvs_if_shared(&self.context, volume_id, released_pv).await?
        {
            if pv_references::pv_needs_volume(pv) || self.is_attached(pv).await? {
                return Ok(pv.metadata.name.clone());
            }
        }
        Ok(None)
    }

    /// Returns whether a PV has a VolumeAttachment. Always returns false if the driver does not
    /// support ControllerPublishVolume.
    async fn is_attached(&self, pv: &PersistentVolume) -> Result<bool, ReconcileError> {
        let Some(attached_pvs) = &self.attached_pvs else { return Ok(false) };
        attached_pvs.is_attached_now(&self.context.client, pv).await
    }

    /// Returns the Secret for DeleteVolume, from the PV's annotations or else its StorageClass.
    async fn deletion_secret_ref(
        &self,
        pv: &PersistentVolume,
    ) -> Result<Option<SecretReference>, ReconcileError> {
        let [secret_name_annotation, _] = DELETION_SECRET_ANNOTATIONS;
        if pv.annotations().contains_key(secret_name_annotation) {
            return Ok(secrets::secret_ref_from_annotations(pv, DELETION_SECRET_ANNOTATIONS));
        }
        // In-tree plugins and external-provisioner before 3.2 did not write the annotations.
        let Some(spec) = &pv.spec else { return Ok(None) };
        let class_name = pv
            .annotations()
            .get(STORAGE_CLASS_ANNOTATION)
            .or(spec.storage_class_name.as_ref())
            .filter(|name| !name.is_empty());
        let Some(class_name) = class_name else { return Ok(None) };
        let class_api = Api::<StorageClass>::all(self.context.client.clone());
        let mut class = class_api.get_opt(class_name).await?.unwrap_or_default();
        // The translation can change the Secret. It fails only for zones, which do not matter here.
        if spec.csi.is_none()
            && let Some(plugin) = self.context.driver.in_tree_plugin_named(&class.provisioner)
            && let Ok(translated_class) = plugin.storage_class_to_csi(class.clone())
        {
            class = translated_class;
        }
        let claim_ref = spec.claim_ref.clone().unwrap_or_default();
        let values = PlaceholderValues {
            pv_name: &pv.name_any(),
            pvc_namespace: claim_ref.namespace.as_deref().unwrap_or_default(),
            pvc_name: claim_ref.name.as_deref().unwrap_or_default(),
            pvc_annotations: &BTreeMap::new(),
        };
        Ok(secrets::provisioner_secret_ref(&class.parameters.unwrap_or_default(), &values)?)
    }
}

/// Returns whether a PV was released only a moment ago: its last phase change is within
/// [`UNMOUNT_GRACE_PERIOD`] of `now`.
///
/// The phase change can be later than `now` if the clock of the API server is ahead.
fn was_just_released(pv: &PersistentVolume, now: Timestamp) -> bool {
    let status = pv.status.as_ref();
    let released_at = status.and_then(|status| status.last_phase_transition_time.as_ref());
    released_at.is_some_and(|time| now.duration_since(time.0).unsigned_abs() < UNMOUNT_GRACE_PERIOD)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Builds an example PV with the given phase and reclaim policy, lets `change` edit its JSON,
    /// and returns the action that the provisioner chooses for that PV.
    fn next_step_for(phase: &str, policy: &str, change: impl FnOnce(&mut Value)) -> DeletionStep {
        let driver = DriverInfo::example();
        let mut pv = json!({
            "metadata": {
                "finalizers": ["kubernetes.io/pv-protection", PROVISIONER_FINALIZER],
                "labels": driver.ownership_labels(),
                "annotations": {PROVISIONED_BY_ANNOTATION: "loop.csi.internal"},
            },
            "spec": {
                "csi": {"driver": "loop.csi.internal", "volumeHandle": "pvc-f0e1"},
                "persistentVolumeReclaimPolicy": policy,
                "nodeAffinity": {"required": {"nodeSelectorTerms": [
                    {"matchExpressions": [{"key": "node", "operator": "In", "values": ["node-1"]}]}
                ]}},
            },
            "status": {"phase": phase},
        });
        change(&mut pv);
        next_step(&from_value(pv).unwrap(), &driver, &ResolvedConfig::default())
    }

    /// Removes the provisioner's finalizer from the JSON of a PV.
    fn remove_finalizer(pv: &mut Value) {
        pv["metadata"]["finalizers"] = json!(["kubernetes.io/pv-protection"]);
    }

    fn remove_affinity(pv: &mut Value) {
        pv["spec"]["nodeAffinity"] = Value::Null;
    }

    fn set_deletion_timestamp(pv: &mut Value) {
        pv["metadata"]["deletionTimestamp"] = json!("2026-01-02T03:04:05Z");
    }

    #[test]
    fn the_provisioner_deletes_or_updates_a_pv_according_to_its_phase_reclaim_policy_and_finalizer()
    {
        for (phase, policy, change, expected) in [
            ("Released", "Delete", (|_| {}) as fn(&mut Value), DeletionStep::DeleteVolume),
            ("Released", "Delete", set_deletion_timestamp, DeletionStep::DeleteVolume),
            ("Released", "Delete", remove_finalizer, DeletionStep::DeleteVolume),
            // The finalizer was removed, so the volume is already deleted.
            (
                "Released",
                "Delete",
                |pv| {
                    remove_finalizer(pv);
                    set_deletion_timestamp(pv);
                },
                DeletionStep::Nothing,
            ),
            ("Released", "Retain", |_| {}, DeletionStep::RemoveFinalizer),
            ("Released", "Retain", remove_finalizer, DeletionStep::Nothing),
            ("Bound", "Delete", |_| {}, DeletionStep::Nothing),
            ("Bound", "Delete", set_deletion_timestamp, DeletionStep::Nothing),
            ("Bound", "Delete", remove_finalizer, DeletionStep::AddFinalizer),
            ("Bound", "Retain", |_| {}, DeletionStep::RemoveFinalizer),
            (
                "Bound",
                "Delete",
                |pv| pv["metadata"]["labels"] = Value::Null,
                DeletionStep::AddOwnershipLabels,
            ),
            ("Released", "Delete", remove_affinity, DeletionStep::ReportMissingAffinity),
            ("Released", "Retain", remove_affinity, DeletionStep::Nothing),
            ("Bound", "Delete", remove_affinity, DeletionStep::Nothing),
            ("Available", "Delete", |_| {}, DeletionStep::Nothing),
            ("Pending", "Delete", |_| {}, DeletionStep::Nothing),
            ("Failed", "Delete", |_| {}, DeletionStep::Nothing),
        ] {
            assert_eq!(next_step_for(phase, policy, change), expected, "{phase} {policy}");
        }
    }

    #[test]
    fn the_provisioner_ignores_a_released_pv_that_belongs_to_another_driver_or_node() {
        let changes: [fn(&mut Value); 4] = [
            |pv| {
                pv["metadata"]["annotations"][PROVISIONED_BY_ANNOTATION] =
                    json!("other.csi.internal");
            },
            |pv| pv["spec"]["csi"]["driver"] = json!("other.csi.internal"),
            |pv| pv["spec"]["csi"] = Value::Null,
            |pv| {
                let terms = &mut pv["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
                terms[0]["matchExpressions"][0]["values"] = json!(["node-2"]);
            },
        ];
        for (index, change) in changes.into_iter().enumerate() {
            for policy in ["Delete", "Retain"] {
                assert_eq!(
                    next_step_for("Released", policy, change),
                    DeletionStep::Nothing,
                    "{index}"
                );
            }
        }
        // A handwritten PV lacks the annotation of a provisioner, but its volume is deleted too.
        let handwritten_step =
            next_step_for("Released", "Delete", |pv| pv["metadata"]["annotations"] = Value::Null);
        assert_eq!(handwritten_step, DeletionStep::DeleteVolume);
    }

    #[test]
    fn a_released_pv_counts_as_recently_released_only_for_the_first_ten_seconds() {
        let now: Timestamp = "2026-01-02T03:04:15Z".parse().unwrap();
        for (released_at, expected) in [
            (json!("2026-01-02T03:04:14Z"), true),
            (json!("2026-01-02T03:04:05Z"), false),
            // The clock of the API server is ahead.
            (json!("2026-01-02T03:04:17Z"), true),
            (json!(null), false),
        ] {
            let pv = json!({"status": {"lastPhaseTransitionTime": released_at}});
            let pv: PersistentVolume = from_value(pv).unwrap();
            assert_eq!(was_just_released(&pv, now), expected, "{released_at}");
        }
    }
}
