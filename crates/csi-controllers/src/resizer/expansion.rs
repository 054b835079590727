//! Expands the volume of each PVC that requests more than its current size.
//!
//! The status of the PVC stores the progress, so an expansion continues after a restart:
//!
//! 1. The reconciler marks the PVC as `ControllerResizeInProgress`, with the target size.
//! 2. It calls ControllerExpandVolume.
//! 3. It writes the new size into the PV.
//! 4. It marks the PVC as `NodeResizePending` for the kubelet, or as finished.
//!
//! If the driver expands only on the node, the reconciler first checks the [`free_space`], and
//! skips the call.
//!
//! After a final error, the user can request another size. After a call with an unknown outcome,
//! the same size is retried first, because the driver may still be working on it.
//!
//! With `RecoverVolumeExpansionFailure=false`, the reconciler acts like csi-resizer v1.12. The PVC
//! has either the condition `Resizing` or `FileSystemResizePending`, and only events show errors.
//! Each attempt uses the requested size, and each error of the driver has the ordinary backoff.

mod annotated_pvs;
mod free_space;
mod pvc_status;

use std::sync::{Arc, Once};
use std::time::Duration;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::{CapacityRange, ControllerExpandVolumeRequest};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};
use tonic::Code;

use self::annotated_pvs::AnnotatedPvs;
use self::pvc_status::{
    ExpansionProgress, PRE_RESIZE_CAPACITY_ANNOTATION, actual_size, expansion_patch,
    has_reached_pv_capacity, is_refused_by_node, is_used_by_pod, next_target_size,
    outdated_status_patch, pv_capacity, remaining_work,
};
use super::bound_pvcs::{patch_pv, patch_pvc_status, read_managed_pv, save_call_result};
use super::joint_start::{CallPreparation, JointStarts};
use crate::api::client::PriorityMutex;
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::pagination;
use crate::api::quantity::{bytes_to_quantity, quantity_to_bytes};
use crate::api::well_known_names::RESIZER_ANNOTATION;
use crate::runtime::context::ControllerContext;
use crate::runtime::driver_client::UNKNOWN_OUTCOME_CODES;
use crate::runtime::driver_watch::Evidence;
use crate::runtime::managed_pvcs::{ManagedPvcs, pv_name};
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::capacity_changes::CapacityChange;
use crate::volumes::{csi_conversion, secrets};

/// Starts the reconciler that expands volumes. The watches of PVCs and PVs fill its work queue.
pub(super) fn start(context: &ControllerContext, watches: &mut SharedWatches, starts: JointStarts) {
    let annotated_pvs = AnnotatedPvs::default();
    let reconciler = ExpansionReconciler {
        context: context.clone(),
        starts,
        annotated_pvs: annotated_pvs.clone(),
        reservation_lock: PriorityMutex::default(),
        forbidden_warning: Once::new(),
    };
    let queue = WorkQueue::start(context, watches, Arc::new(reconciler));
    let has_recovery = context.config.features.expansion_recovery;
    let pvcs =
        ManagedPvcs::watch(context, watches, &queue, move |pvc| remaining_work(pvc, has_recovery));
    annotated_pvs::watch(context, watches, queue.clone(), pvcs, annotated_pvs);
    if context.driver.local_node().is_some() {
        // Any change to a PV of this node may have freed space for a waiting expansion.
        watches.pv_listeners.push(Box::new(move |_| queue.wake_all()));
    }
}

/// The reconciler that expands the volume of each PVC that requests a larger size.
struct ExpansionReconciler {
    context: ControllerContext,
    starts: JointStarts,
    annotated_pvs: AnnotatedPvs,
    /// The lock that is held while the resizer checks the free space for an expansion and writes
    /// the new size into the PV, so that two expansions cannot both count on the same free space.
    reservation_lock: PriorityMutex<()>,
    /// Ensures that the warning about a missing RBAC permission to list pods is logged only once.
    forbidden_warning: Once,
}

/// One expansion: a PVC, its PV, and the size that the volume has to reach.
#[derive(Clone, Copy)]
struct ExpansionTarget<'a> {
    pvc: &'a PersistentVolumeClaim,
    pv: &'a PersistentVolume,
    size: &'a Quantity,
}

impl Reconciler for ExpansionReconciler {
    const QUEUE_NAME: &str = "expansion";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, driver_watch, config, .. } = &self.context;
        let preparation = self.starts.prepare(id);
        let pvc = &id.read_object(client).await?;
        if remaining_work(pvc, config.features.expansion_recovery).is_none()
            && self.annotated_pvs.get(pv_name(pvc)).is_none()
        {
            return Ok(());
        }
        let Some(pv) = &read_managed_pv(&self.context, pvc).await? else { return Ok(()) };
        // After the kubelet has finished an expansion, the annotation with the old size is
        // obsolete.
        if pv.annotations().contains_key(PRE_RESIZE_CAPACITY_ANNOTATION)
            && has_reached_pv_capacity(pvc, pv)
        {
            let patch =
                json!({"metadata": {"annotations": {PRE_RESIZE_CAPACITY_ANNOTATION: null}}});
            patch_pv(client, pv, patch).await?;
            self.on_volume_expanded(pv, pv_capacity(pv).unwrap_or(&Quantity::default()));
        }
        let repaired_pvc = match outdated_status_patch(pvc, pv, config.features.expansion_recovery)
        {
            Some(patch) => Some(patch_pvc_status(client, pvc, patch).await?),
            None => None,
        };
        let pvc = repaired_pvc.as_ref().unwrap_or(pvc);
        let has_controller_expansion = driver.has_capability(ControllerCapability::ExpandVolume);
        let Some(size) = next_target_size(pvc, pv, has_controller_expansion) else { return Ok(()) };
        // While the migration of a plugin is off, Kubernetes itself expands the plugin's volumes.
        let is_in_tree = pv.spec.as_ref().is_some_and(|spec| spec.csi.is_none());
        if is_in_tree && pvc.annotations().get(RESIZER_ANNOTATION) != Some(&driver.name) {
            return Err(ReconcileError::Pending(
                "Kubernetes has not assigned the expansion to the driver",
            ));
        }
        // This check fails for an in-tree PV that cannot be translated.
        csi_conversion::csi_source(pv)?;
        // If the kubelet has rejected this size, an immediate retry would only fail again, and the
        // user would hardly see the kubelet's reason.
        let delay = is_refused_by_node(pvc, size).then(|| config.max_backoff);
        let target = ExpansionTarget { pvc, pv, size };
        if !has_controller_expansion {
            return self.reserve_space_for_kubelet(id, target, delay, preparation, attempts).await;
        }
        attempts.begin_step("expand", &(&id.uid, &size.0, delay))?;
        attempts.require_step_age(delay.unwrap_or_default())?;
        driver_watch.check_ready()?;
        self.expand_in_driver(target, preparation, attempts).await
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let pvc_ref = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_warning(pvc_ref, "VolumeResizeFailed", error);
    }
}

impl ExpansionReconciler {
    /// Prepares an expansion that only the kubelet performs, for drivers without
    /// ControllerExpandVolume. Checks that the volume has space to grow, and writes the new size
    /// into its PV.
    ///
    /// If `delay` is set, the size is written only after that time.
    async fn reserve_space_for_kubelet(
        &self,
        id: &ObjectId,
        target: ExpansionTarget<'_>,
        delay: Option<Duration>,
        preparation: CallPreparation,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { driver_watch, config, .. } = &self.context;
        let ExpansionTarget { pvc, pv, size } = target;
        driver_watch.check_ready()?;
        let has_node_expansion = self.has_node_expansion(attempts)?;
        let _reservation_guard = self.reservation_lock.lock().await;
        // The check is cheap and ignores the backoff, so a waiting volume grows as soon as there is
        // enough free space.
        let obstacle = if has_node_expansion {
            free_space::why_volume_cannot_grow(&self.context, pvc, pv, size).await?
        } else {
            Some("the driver cannot expand volumes".to_owned())
        };
        attempts.begin_step("promise", &(&id.uid, &size.0, delay, obstacle.is_some()))?;
        attempts.require_step_age(delay.unwrap_or_default())?;
        if let Some(reason) = obstacle {
            self.save_progress(target, ExpansionProgress::Infeasible(&reason)).await?;
            // A missing capability gets the usual backoff, because it may appear at any time.
            if has_node_expansion {
                attempts.delay_next_attempt(config.max_backoff);
            }
            return Err(reason.into());
        }
        let updated_pvc = self.record_start(target, &preparation).await?;
        let needs_node_expansion = true;
        self.record_new_size(ExpansionTarget { pvc: &updated_pvc, ..target }, needs_node_expansion)
            .await
    }

    /// Returns whether the kubelet can expand the volumes of a driver without ControllerExpandVolume.
    /// Fails until the driver has confirmed that it lacks that call, because the PV would otherwise
    /// show a size that the disk does not have.
    fn has_node_expansion(&self, attempts: &mut RetryState) -> Result<bool, ReconcileError> {
        let context = &self.context;
        if context.driver_watch.node_expansion().is_none() {
            attempts.require_evidence(context, "EXPAND_VOLUME", Evidence::NodeAnswer)?;
        }
        let node_expansion = context.driver_watch.node_expansion().unwrap_or(Ok(false));
        // Only the kubelet expands local volumes, so such a driver is asked only before a refusal.
        if context.driver.local_node().is_none() || node_expansion != Ok(true) {
            attempts.require_evidence(context, "EXPAND_VOLUME", Evidence::NewAnswer)?;
        }
        Ok(node_expansion?)
    }

    /// Calls ControllerExpandVolume, and records the result in the PV and the PVC.
    async fn expand_in_driver(
        &self,
        target: ExpansionTarget<'_>,
        preparation: CallPreparation,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, driver_client, config, .. } = &self.context;
        // FAILED_PRECONDITION usually means that the volume is in use, but it can also be a
        // transient error. The driver is therefore called again when the error is old enough.
        let recent_error = attempts.recent_driver_error(config.max_backoff);
        if config.settings.handle_volume_inuse_error
            && recent_error == Some(Code::FailedPrecondition)
        {
            self.check_pvc_unused(target.pvc).await?;
        }
        let csi = csi_conversion::csi_source(target.pv)?;
        let required_bytes = quantity_to_bytes(target.size).unwrap_or_default();
        let request = ControllerExpandVolumeRequest {
            volume_id: csi.volume_handle.clone(),
            capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capability: Some(csi_conversion::volume_capability(target.pv, driver, "")?),
            secrets: secrets::read_secret(client, csi.controller_expand_secret_ref.as_ref())
                .await?,
        };
        let has_secret = !request.secrets.is_empty();
        let updated_pvc = self.record_start(target, &preparation).await?;
        preparation.wait_for_other_call().await;
        self.context.driver_watch.check_ready()?;
        let target = ExpansionTarget { pvc: &updated_pvc, ..target };
        let result =
            driver_client.call(driver_client.controller().controller_expand_volume(request)).await;
        let response = match result {
            Ok(response) => response,
            Err(error) => {
                self.record_driver_error(target, &error, has_secret, attempts).await?;
                return Err(error);
            }
        };
        // Some drivers return the size 0, which counts as the requested size.
        if (1..required_bytes).contains(&response.capacity_bytes) {
            return Box::pin(self.fail_as_too_small(target, response.capacity_bytes)).await;
        }
        let size = &bytes_to_quantity(response.capacity_bytes.max(required_bytes));
        self.record_new_size(ExpansionTarget { size, ..target }, response.node_expansion_required)
            .await
    }

    /// Writes an error of ControllerExpandVolume into the PVC's status. Writes nothing if the
    /// outcome is unknown, as after a timeout, or without `RecoverVolumeExpansionFailure`.
    ///
    /// If the error code says that the expansion is impossible, such as OUT_OF_RANGE, the next
    /// attempt waits for the maximum backoff. The exception is INVALID_ARGUMENT for a call with a
    /// Secret (`has_secret`), because an administrator might soon correct the Secret.
    async fn record_driver_error(
        &self,
        target: ExpansionTarget<'_>,
        error: &ReconcileError,
        has_secret: bool,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { config, driver_watch, .. } = &self.context;
        if !config.features.expansion_recovery || driver_watch.is_caused_by_restart(error) {
            return Ok(());
        }
        match error.grpc_code() {
            // The status stays in progress, because the driver may still be expanding the volume.
            Some(code) if UNKNOWN_OUTCOME_CODES.contains(&code) => Ok(()),
            Some(code @ (Code::InvalidArgument | Code::OutOfRange | Code::NotFound)) => {
                self.save_progress(target, ExpansionProgress::Infeasible(&error.to_string()))
                    .await?;
                // Some drivers return INVALID_ARGUMENT for a wrong key in the Secret, which the
                // operator may correct soon.
                let may_be_wrong_secret = has_secret && code == Code::InvalidArgument;
                if !may_be_wrong_secret {
                    attempts.delay_next_attempt(config.max_backoff);
                }
                Ok(())
            }
            _ => self.save_progress(target, ExpansionProgress::Failed(&error.to_string())).await,
        }
    }

    /// Fails an expansion because ControllerExpandVolume has returned `reported_bytes`, which is
    /// less than the requested size.
    ///
    /// The PV keeps its capacity. The reported size may be wrong, for example in another unit, and
    /// the user must still be able to lower the PVC's request to that size.
    async fn fail_as_too_small(
        &self,
        target: ExpansionTarget<'_>,
        reported_bytes: i64,
    ) -> Result<(), ReconcileError> {
        let reported_size = bytes_to_quantity(reported_bytes);
        let reason = format!(
            "expected a volume of {}, but the driver reports {} after the expansion",
            target.size.0, reported_size.0
        );
        self.save_progress(target, ExpansionProgress::Failed(&reason)).await?;
        Err(reason.into())
    }

    /// Fails if a pod uses the PVC. If the resizer has no RBAC permission to list pods, it assumes
    /// that no pod does.
    async fn check_pvc_unused(&self, pvc: &PersistentVolumeClaim) -> Result<(), ReconcileError> {
        // The pods are read as dynamic objects, because the code that parses a whole Pod would make
        // the binary much larger.
        let pod_api = Api::<DynamicObject>::namespaced_with(
            self.context.client.clone(),
            &pvc.namespace().unwrap_or_default(),
            &ApiResource::erase::<Pod>(&()),
        );
        let mut using_pod = None;
        let list_result = pagination::for_each_object(&pod_api, ListParams::default(), |pod| {
            if is_used_by_pod(pvc, &pod) {
                using_pod = pod.metadata.name;
            }
        })
        .await;
        match list_result.map_err(ReconcileError::from) {
            Ok(()) => {}
            // The driver is called again, and rejects the expansion if the volume is still in use.
            Err(error @ ReconcileError::Forbidden(_)) => {
                self.forbidden_warning.call_once(|| {
                    tracing::warn!("cannot apply --handle-volume-inuse-error: {error}");
                });
            }
            Err(error) => return Err(error),
        }
        let Some(pod_name) = using_pod else { return Ok(()) };
        let refusal = "the driver has refused to expand the volume (FAILED_PRECONDITION)";
        Err(format!("{refusal}; retrying only rarely while pod {pod_name} uses it").into())
    }

    /// Marks the expansion as in progress in the PVC's status, and returns the updated PVC.
    ///
    /// Fails if the PVC has changed since it was read, because it might now request another size.
    async fn record_start(
        &self,
        target: ExpansionTarget<'_>,
        preparation: &CallPreparation,
    ) -> Result<PersistentVolumeClaim, ReconcileError> {
        let ControllerContext { client, events, .. } = &self.context;
        let patch = |pvc: &_| self.progress_patch(pvc, target.size, ExpansionProgress::Begun);
        let updated_pvc = preparation.record_start(client, target.pvc, patch).await?;
        let message = format!("Expanding volume {}", target.pv.name_any());
        events.emit_normal(updated_pvc.object_ref(&()), "Resizing", &message);
        Ok(updated_pvc)
    }

    /// Writes the new size into the PV. Then sets the PVC's status to `NodeResizePending` if the
    /// kubelet has to continue, and otherwise marks the expansion as finished.
    async fn record_new_size(
        &self,
        target: ExpansionTarget<'_>,
        needs_node_expansion: bool,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, events, config, .. } = &self.context;
        let ExpansionTarget { pvc, pv, size } = target;
        let mut pv_patch = json!({"spec": {"capacity": {"storage": size}}});
        if needs_node_expansion && config.features.annotate_resize {
            pv_patch["metadata"]["annotations"] =
                json!({PRE_RESIZE_CAPACITY_ANNOTATION: actual_size(pvc)});
        }
        patch_pv(client, pv, pv_patch).await?;
        if needs_node_expansion {
            // This patch is not repeated after a conflict, because the kubelet may have finished
            // the expansion already.
            let pvc_patch = self.progress_patch(pvc, size, ExpansionProgress::NodePending);
            patch_pvc_status(client, pvc, pvc_patch).await?;
            let message = "The kubelet has to expand the volume on the node";
            events.emit_normal(pvc.object_ref(&()), "FileSystemResizeRequired", message);
        } else {
            self.save_progress(target, ExpansionProgress::Finished).await?;
            let message = format!("Expanded volume {} to {}", pv.name_any(), size.0);
            events.emit_normal(pvc.object_ref(&()), "VolumeResizeSuccessful", &message);
            self.on_volume_expanded(pv, size);
        }
        Ok(())
    }

    /// Writes the progress of an expansion into the PVC's status. If the PVC has changed in the
    /// meantime, reads the PVC again and repeats the write.
    async fn save_progress(
        &self,
        target: ExpansionTarget<'_>,
        progress: ExpansionProgress<'_>,
    ) -> Result<(), ReconcileError> {
        let build_patch =
            |pvc: &PersistentVolumeClaim| self.progress_patch(pvc, target.size, progress);
        save_call_result(&self.context.client, target.pvc, build_patch).await
    }

    /// Builds the patch of a PVC's status for a stage of its expansion to `size`.
    fn progress_patch(
        &self,
        pvc: &PersistentVolumeClaim,
        size: &Quantity,
        progress: ExpansionProgress<'_>,
    ) -> Value {
        expansion_patch(pvc, size, progress, self.context.config.features.expansion_recovery)
    }

    /// Logs a finished expansion, and triggers an update of the CSIStorageCapacity objects.
    fn on_volume_expanded(&self, pv: &PersistentVolume, size: &Quantity) {
        tracing::info!(volume = pv.name_any(), size = size.0, "volume expanded");
        self.context.capacity_changes.add(CapacityChange::from_pv(pv));
    }
}
