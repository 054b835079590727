//! Deletes the volumes of released PVs, and manages the provisioner's finalizer on PVs.
//!
//! [`next_step`] decides what a PV needs. For a released PV with the reclaim policy `Delete`, the
//! reconciler calls DeleteVolume, then deletes the PV, and then removes the finalizer. In this
//! order, a crash cannot lose the PV while the volume still exists.
//!
//! A deletion cannot be undone, so DeleteVolume is called only if all of these conditions hold:
//!
//! - The PV was just read from the API server, and this process manages it.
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
use tonic::Code;

use super::pv_references::{self, PvReferenceIndex};
use crate::api::error::ReconcileError;
use crate::api::metadata::merge_finalizer;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::well_known_names::{DELETION_SECRET_ANNOTATIONS, PROVISIONER_FINALIZER};
use crate::runtime::call_tracking;
use crate::runtime::context::ControllerContext;
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::attached_pvs::AttachedPvs;
use crate::volumes::capacity_changes::CapacityChange;
use crate::volumes::csi_conversion;
use crate::volumes::driver_info::{DRIVER_NAME_LABEL, DriverInfo};
use crate::volumes::secrets::{self, PlaceholderValues};

/// How long a local volume may still be mounted after its PV was released. Kubernetes releases the
/// PV a moment before the kubelet has unmounted the volume.
const UNMOUNT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How often a waiting PV checks whether the watch has finished listing all PVs.
const LIST_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often a released PV checks whether it is still attached. Usually the deletion of the
/// VolumeAttachment wakes the PV earlier.
const DETACH_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// The annotation in which a node records the UID of a PV when it adds its ownership labels.
///
/// Without the annotation, nodes with the same topology would keep overwriting each other's labels.
const LABELLED_UID_ANNOTATION: &str = "csi-identity/labelled-uid";

/// The name of the retry step that changes only the metadata of a PV.
const UPDATE_STEP: &str = "update";

/// Starts the reconciler that deletes volumes, and feeds its queue from the watch of PVs.
pub(super) fn start(context: &ControllerContext, watches: &mut SharedWatches) {
    let attaches = context.driver.has_capability(ControllerCapability::PublishUnpublishVolume);
    let worker = DeletionReconciler {
        context: context.clone(),
        attached: attaches.then(|| watches.attached_pvs()),
        references: PvReferenceIndex::watch(context, watches),
    };
    let queue = WorkQueue::start(context, watches, Arc::new(worker));
    if attaches {
        queue.wake_pvs_on_detach(watches);
    }
    let (driver, protects) = (Arc::clone(&context.driver), context.config.features.pv_finalizer);
    watches.pv_listeners.push(Box::new(move |event| match event {
        Event::Apply(volume) | Event::InitApply(volume) => {
            queue.on_watch_event(
                volume,
                next_step(volume, &driver, protects) != DeletionStep::Nothing,
            );
        }
        Event::Delete(volume) => queue.add_or_cancel(ObjectId::from_object(volume), false),
        Event::Init | Event::InitDone => {}
    }));
}

/// The reconciler that deletes the volumes of released PVs, and updates finalizers and labels.
struct DeletionReconciler {
    context: ControllerContext,
    /// Which volumes are attached, if the driver attaches them.
    attached: Option<AttachedPvs>,
    references: PvReferenceIndex,
}

/// The next action that the provisioner has to take for a PV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeletionStep {
    Nothing,
    /// Add the finalizer, so that the PV cannot disappear before its volume is deleted.
    AddFinalizer,
    /// Remove the finalizer, because the reclaim policy keeps the volume when the PV is deleted.
    RemoveFinalizer,
    /// Delete the volume in the driver, and then delete the PV.
    DeleteVolume,
    /// Add this node's ownership labels, so that the PV appears when the node lists its PVs.
    AddOwnershipLabels,
}

/// Decides the next action for a PV. A PV that this process may not delete needs no action.
fn next_step(volume: &PersistentVolume, driver: &DriverInfo, protects: bool) -> DeletionStep {
    let (Some(spec), Some(status)) = (&volume.spec, &volume.status) else {
        return DeletionStep::Nothing;
    };
    if !driver.may_delete_pv(volume) {
        return DeletionStep::Nothing;
    }
    let is_protected = volume.finalizers().iter().any(|it| it == PROVISIONER_FINALIZER);
    let is_being_deleted = volume.metadata.deletion_timestamp.is_some();
    match (spec.persistent_volume_reclaim_policy.as_deref(), status.phase.as_deref()) {
        (Some("Delete"), Some("Released")) if is_protected || !is_being_deleted => {
            DeletionStep::DeleteVolume
        }
        (Some("Delete"), Some("Bound")) if protects && !is_protected && !is_being_deleted => {
            DeletionStep::AddFinalizer
        }
        (Some("Retain" | "Recycle"), _) if is_protected => DeletionStep::RemoveFinalizer,
        _ if driver.local_node().is_some()
            && !driver.matches_ownership_labels(volume.labels())
            && !is_labelled_since_creation(volume) =>
        {
            DeletionStep::AddOwnershipLabels
        }
        _ => DeletionStep::Nothing,
    }
}

/// Returns whether some node has added its ownership labels to this very PV object.
///
/// A PV that was deleted and created again has the labels of the earlier object, but a new UID.
fn is_labelled_since_creation(volume: &PersistentVolume) -> bool {
    volume.labels().contains_key(DRIVER_NAME_LABEL)
        && volume
            .annotations()
            .get(LABELLED_UID_ANNOTATION)
            .is_some_and(|uid| Some(uid) == volume.meta().uid.as_ref())
}

impl Reconciler for DeletionReconciler {
    const QUEUE_NAME: &str = "deletion";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, config, events, .. } = &self.context;
        let (volumes, name) = (Api::<PersistentVolume>::all(client.clone()), &id.key.name);
        if self.references.is_listing() {
            return Err(attempts.requeue_after(LIST_POLL_INTERVAL));
        }
        // What the watch has seen may be old, and a deleted volume does not come back.
        let volume = volumes.get(name).await?;
        let step = next_step(&volume, driver, config.features.pv_finalizer);
        if step == DeletionStep::DeleteVolume && self.is_attached(&volume).await? {
            attempts.begin_step("wait", &id.uid)?;
            events.emit_normal(
                volume.object_ref(&()),
                "VolumeDelete",
                "Waiting until the volume is detached",
            );
            return Err(attempts.requeue_after(DETACH_POLL_INTERVAL));
        }
        match step {
            DeletionStep::Nothing => Ok(()),
            DeletionStep::AddFinalizer | DeletionStep::RemoveFinalizer => {
                attempts.begin_step(UPDATE_STEP, &(&id.uid, step == DeletionStep::AddFinalizer))?;
                merge_finalizer(
                    client,
                    &volume,
                    PROVISIONER_FINALIZER,
                    step == DeletionStep::AddFinalizer,
                )
                .await
            }
            DeletionStep::AddOwnershipLabels => {
                attempts.begin_step(UPDATE_STEP, &id.uid)?;
                let patch = json!({"metadata": {
                    "uid": volume.uid(),
                    "labels": driver.ownership_labels(),
                    "annotations": {LABELLED_UID_ANNOTATION: volume.uid()},
                }});
                Ok(volumes.patch(name, &Patch::Merge(patch)).await.map(drop)?)
            }
            DeletionStep::DeleteVolume => {
                attempts.begin_step("delete", &id.uid)?;
                call_tracking::set_call_namespace(csi_conversion::pvc_namespace(&volume));
                self.delete_in_driver(&volume).await?;
                let preconditions =
                    Some(Preconditions { uid: volume.uid(), resource_version: None });
                let parameters = DeleteParams { preconditions, ..DeleteParams::default() };
                volumes
                    .delete(name, &parameters)
                    .await
                    .map_err(ReconcileError::from_write_error)?;
                merge_finalizer(client, &volume, PROVISIONER_FINALIZER, false).await
            }
        }
    }

    async fn report_failure(&self, id: &ObjectId, step: &'static str, error: &ReconcileError) {
        let reason = if step == UPDATE_STEP { "VolumeFailedUpdate" } else { "VolumeFailedDelete" };
        self.context.events.emit_warning(
            id.object_reference::<PersistentVolume>(&()),
            reason,
            error,
        );
    }
}

impl DeletionReconciler {
    /// Calls DeleteVolume for the volume of a released PV.
    ///
    /// If another PV needs the volume, this emits a warning and succeeds without the call.
    async fn delete_in_driver(&self, volume: &PersistentVolume) -> Result<(), ReconcileError> {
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
        driver_watch.check_ready()?;
        let (start, csi) = (Instant::now(), csi_conversion::csi_source(volume)?);
        let class = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.clone());
        let labels = [("class", class.unwrap_or_default())];
        let (secrets, missing) =
            match secrets::read_secret(client, self.deletion_secret_ref(volume).await?.as_ref())
                .await
            {
                // It may have gone with the PVC's namespace, and not every driver needs it here.
                Err(error @ (ReconcileError::Failed(_) | ReconcileError::Forbidden(_))) => {
                    tracing::warn!(
                        volume = volume.name_any(),
                        "deleting without the secret: {error}"
                    );
                    (HashMap::new(), format!(" ({error})"))
                }
                secrets => (secrets?, String::new()),
            };
        if let Some(other) =
            self.find_pv_using_volume(&csi.volume_handle, &volume.name_any()).await?
        {
            if other == volume.name_any() {
                return Err(ReconcileError::Conflict);
            }
            // If this PV stayed, it would delete the volume later, although the other PV says Retain.
            let text = format!(
                "deleting only this PV, because PV {other} also refers to volume {}; that PV's \
                 reclaim policy now decides whether the volume is deleted",
                csi.volume_handle
            );
            events.report_leak(volume.object_ref(&()), &text);
            return Ok(());
        }
        let request = DeleteVolumeRequest { volume_id: csi.volume_handle.clone(), secrets };
        if let Err(error) =
            driver_client.call(driver_client.controller().delete_volume(request)).await
        {
            if error.grpc_code() == Some(Code::FailedPrecondition)
                && driver.local_node().is_some()
                && was_just_released(volume, Timestamp::now())
            {
                return Err(ReconcileError::Pending("the volume may still be mounted"));
            }
            metrics.deletion.record_failure(&labels);
            return Err(format!("{error}{missing}").into());
        }
        metrics.deletion.record_success(&labels, start.elapsed());
        tracing::info!(volume = volume.name_any(), "volume deleted");
        capacity_changes.add(CapacityChange::from_pv(volume));
        Ok(())
    }

    /// Returns the name of a PV that still needs a volume, or through which the volume is attached.
    ///
    /// Returns a conflict while the watch lists the PVs.
    async fn find_pv_using_volume(
        &self,
        volume_id: &str,
        released_pv: &str,
    ) -> Result<Option<String>, ReconcileError> {
        let may_be_shared =
            self.references.may_be_shared(&self.context.driver, volume_id, released_pv);
        if !may_be_shared.ok_or(ReconcileError::Conflict)? {
            return Ok(None);
        }
        for volume in &pv_references::list_pvs_of_volume(&self.context, volume_id).await? {
            if pv_references::pv_needs_volume(volume) || self.is_attached(volume).await? {
                return Ok(volume.metadata.name.clone());
            }
        }
        Ok(None)
    }

    /// Returns whether a PV has a VolumeAttachment. Always false if the driver does not attach.
    async fn is_attached(&self, volume: &PersistentVolume) -> Result<bool, ReconcileError> {
        let Some(attached) = &self.attached else { return Ok(false) };
        attached.is_attached_now(&self.context.client, volume).await
    }

    /// Returns the Secret for DeleteVolume, from the PV's annotations or else its StorageClass.
    async fn deletion_secret_ref(
        &self,
        volume: &PersistentVolume,
    ) -> Result<Option<SecretReference>, ReconcileError> {
        if volume.annotations().contains_key(DELETION_SECRET_ANNOTATIONS[0]) {
            return Ok(secrets::secret_ref_from_annotations(volume, DELETION_SECRET_ANNOTATIONS));
        }
        // Releases of external-provisioner before 3.2 left no annotation.
        let Some(spec) = &volume.spec else { return Ok(None) };
        let class = spec.storage_class_name.as_ref().filter(|name| !name.is_empty());
        let Some(class) = class else { return Ok(None) };
        let classes = Api::<StorageClass>::all(self.context.client.clone());
        let class = classes.get_opt(class).await?.unwrap_or_default();
        let claim = spec.claim_ref.clone().unwrap_or_default();
        let values = PlaceholderValues {
            pv_name: &volume.name_any(),
            pvc_namespace: claim.namespace.as_deref().unwrap_or_default(),
            pvc_name: claim.name.as_deref().unwrap_or_default(),
            pvc_annotations: &BTreeMap::new(),
        };
        Ok(secrets::provisioner_secret_ref(&class.parameters.unwrap_or_default(), &values)?)
    }
}

/// Returns whether a PV changed its phase less than [`UNMOUNT_GRACE_PERIOD`] before or after `now`.
///
/// The time can be in the future if the clock of the API server is ahead.
fn was_just_released(volume: &PersistentVolume, now: Timestamp) -> bool {
    let status = volume.status.as_ref();
    let released = status.and_then(|status| status.last_phase_transition_time.as_ref());
    released.is_some_and(|time| now.duration_since(time.0).unsigned_abs() < UNMOUNT_GRACE_PERIOD)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::api::well_known_names::PROVISIONED_BY_ANNOTATION;

    /// Returns the next step for an example PV on this node, with the given phase and reclaim
    /// policy, after `change` has edited the PV.
    fn next_step_for(phase: &str, policy: &str, change: impl FnOnce(&mut Value)) -> DeletionStep {
        let driver = DriverInfo::example();
        let mut volume = json!({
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
        change(&mut volume);
        next_step(&from_value(volume).unwrap(), &driver, true)
    }

    /// Removes the provisioner's finalizer from the JSON of a PV.
    fn remove_finalizer(volume: &mut Value) {
        volume["metadata"]["finalizers"] = json!(["kubernetes.io/pv-protection"]);
    }

    fn set_deletion_timestamp(volume: &mut Value) {
        volume["metadata"]["deletionTimestamp"] = json!("2026-01-02T03:04:05Z");
    }

    #[test]
    fn the_next_step_for_a_pv_depends_on_its_phase_reclaim_policy_and_finalizer() {
        for (phase, policy, change, expected) in [
            ("Released", "Delete", (|_| {}) as fn(&mut Value), DeletionStep::DeleteVolume),
            ("Released", "Delete", set_deletion_timestamp, DeletionStep::DeleteVolume),
            ("Released", "Delete", remove_finalizer, DeletionStep::DeleteVolume),
            // The volume is already deleted.
            (
                "Released",
                "Delete",
                |it| {
                    remove_finalizer(it);
                    set_deletion_timestamp(it);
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
                |it| it["metadata"]["labels"] = Value::Null,
                DeletionStep::AddOwnershipLabels,
            ),
            ("Available", "Delete", |_| {}, DeletionStep::Nothing),
            ("Pending", "Delete", |_| {}, DeletionStep::Nothing),
            ("Failed", "Delete", |_| {}, DeletionStep::Nothing),
        ] {
            assert_eq!(next_step_for(phase, policy, change), expected, "{phase} {policy}");
        }
    }

    #[test]
    fn a_released_pv_of_another_driver_or_node_is_not_changed() {
        let changes: [fn(&mut Value); 5] = [
            |it| {
                it["metadata"]["annotations"][PROVISIONED_BY_ANNOTATION] =
                    json!("other.csi.internal");
            },
            |it| it["spec"]["csi"]["driver"] = json!("other.csi.internal"),
            |it| it["spec"]["csi"] = Value::Null,
            |it| it["spec"]["nodeAffinity"] = Value::Null,
            |it| {
                let terms = &mut it["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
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
        // Somebody has written this PersistentVolume, not a provisioner.
        let written =
            next_step_for("Released", "Delete", |it| it["metadata"]["annotations"] = Value::Null);
        assert_eq!(written, DeletionStep::DeleteVolume);
    }

    #[test]
    fn a_pv_counts_as_just_released_for_ten_seconds() {
        let now: Timestamp = "2026-01-02T03:04:15Z".parse().unwrap();
        for (released, expected) in [
            (json!("2026-01-02T03:04:14Z"), true),
            (json!("2026-01-02T03:04:05Z"), false),
            // The clock of the API server is ahead.
            (json!("2026-01-02T03:04:17Z"), true),
            (json!(null), false),
        ] {
            let volume = json!({"status": {"lastPhaseTransitionTime": released}});
            let volume: PersistentVolume = from_value(volume).unwrap();
            assert_eq!(was_just_released(&volume, now), expected, "{released}");
        }
    }
}
