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

mod free_space;
mod pvc_status;

use std::sync::{Arc, Once};

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::{CapacityRange, ControllerExpandVolumeRequest};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Resource, ResourceExt};
use serde_json::json;
use tokio::sync::Mutex;
use tonic::Code;

use self::pvc_status::{
    ExpansionProgress, PRE_RESIZE_CAPACITY_ANNOTATION, actual_size, expansion_patch,
    has_reached_pv_capacity, is_refused_by_node, is_used_by_pod, needs_no_expansion,
    next_target_size, pv_capacity,
};
use super::bound_pvcs::{self, patch_pv, patch_pvc_status, read_managed_pv, save_call_result};
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::pagination;
use crate::api::quantity::{bytes_to_quantity, quantity_to_bytes};
use crate::runtime::context::ControllerContext;
use crate::runtime::driver_client::UNKNOWN_OUTCOME_CODES;
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::capacity_changes::CapacityChange;
use crate::volumes::{csi_conversion, secrets};

/// Starts the reconciler that expands volumes, and feeds its queue from the watch of PVCs.
pub(super) fn start(context: &ControllerContext, watches: &mut SharedWatches) {
    let expansion = ExpansionReconciler {
        context: context.clone(),
        promise: Mutex::default(),
        refused: Once::new(),
    };
    let queue = WorkQueue::start(context, watches, Arc::new(expansion));
    bound_pvcs::watch_pvcs(context, watches, &queue, |claim| !needs_no_expansion(claim));
    if context.driver.local_node().is_some() {
        // There may be more space now.
        watches.pv_listeners.push(Box::new(move |_| queue.wake_all()));
    }
}

/// The reconciler that expands the volume of each PVC that requests a larger size.
struct ExpansionReconciler {
    context: ControllerContext,
    /// Held while a claim is promised space, so that no other one is promised the same.
    promise: Mutex<()>,
    refused: Once,
}

/// One expansion: a PVC, its PV, and the size that the volume has to reach.
#[derive(Clone, Copy)]
struct ExpansionTarget<'a> {
    claim: &'a PersistentVolumeClaim,
    volume: &'a PersistentVolume,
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
        let claim = &id.read_object(client).await?;
        if needs_no_expansion(claim) {
            return Ok(());
        }
        let Some(volume) = &read_managed_pv(&self.context, claim).await? else { return Ok(()) };
        if volume.annotations().contains_key(PRE_RESIZE_CAPACITY_ANNOTATION)
            && has_reached_pv_capacity(claim, volume)
        {
            patch_pv(
                client,
                volume,
                json!({"metadata": {"annotations": {PRE_RESIZE_CAPACITY_ANNOTATION: null}}}),
            )
            .await?;
            self.on_volume_expanded(volume, pv_capacity(volume).unwrap_or(&Quantity::default()));
        }
        let expands_itself = driver.has_capability(ControllerCapability::ExpandVolume);
        let Some(size) = next_target_size(claim, volume, expands_itself) else { return Ok(()) };
        // This fails for the kinds of in-tree volumes that need the original.
        csi_conversion::csi_source(volume)?;
        // At once, the kubelet would only refuse it again, and its reason would hardly be seen.
        let delay = is_refused_by_node(claim, size).then(|| config.max_backoff);
        let job = ExpansionTarget { claim, volume, size };
        if expands_itself {
            attempts.begin_step("expand", &(&id.uid, &size.0, delay))?;
            attempts.require_step_age(delay.unwrap_or_default())?;
            driver_watch.check_ready()?;
            return self.expand_in_driver(job, attempts).await;
        }

        driver_watch.check_ready()?;
        let _promise = self.promise.lock().await;
        // Asking is cheap, so a claim that waits for space grows as soon as there is some.
        let obstacle =
            free_space::why_volume_cannot_grow(&self.context, claim, volume, size).await?;
        attempts.begin_step("promise", &(&id.uid, &size.0, delay, obstacle.is_some()))?;
        attempts.require_step_age(delay.unwrap_or_default())?;
        if let Some(reason) = obstacle {
            self.save_progress(job, ExpansionProgress::Infeasible(&reason)).await?;
            attempts.delay_next_attempt(config.max_backoff);
            return Err(reason.into());
        }
        self.record_new_size(ExpansionTarget { claim: &self.record_start(job).await?, ..job }, true)
            .await
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let about = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_warning(about, "VolumeResizeFailed", error);
    }
}

impl ExpansionReconciler {
    /// Calls ControllerExpandVolume, and records the result in the PV and the PVC.
    async fn expand_in_driver(
        &self,
        job: ExpansionTarget<'_>,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, driver_client, config, .. } = &self.context;
        // The code can also mean a passing condition, so the driver is asked again from time to time.
        let refusal = attempts.recent_driver_error(config.max_backoff);
        if config.handle_volume_inuse_error && refusal == Some(Code::FailedPrecondition) {
            self.check_pvc_unused(job.claim).await?;
        }
        let csi = csi_conversion::csi_source(job.volume)?;
        let required_bytes = quantity_to_bytes(job.size).unwrap_or_default();
        let request = ControllerExpandVolumeRequest {
            volume_id: csi.volume_handle.clone(),
            capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capability: Some(csi_conversion::volume_capability(job.volume, driver, "")?),
            secrets: secrets::read_secret(client, csi.controller_expand_secret_ref.as_ref())
                .await?,
        };
        let has_secret = !request.secrets.is_empty();
        let job = ExpansionTarget { claim: &self.record_start(job).await?, ..job };
        let error = match driver_client
            .call(driver_client.controller().controller_expand_volume(request))
            .await
        {
            Ok(answer) if (1..required_bytes).contains(&answer.capacity_bytes) => {
                return Box::pin(self.fail_as_too_small(job, answer.capacity_bytes)).await;
            }
            Ok(answer) => {
                // Some drivers report 0.
                let size = &bytes_to_quantity(answer.capacity_bytes.max(required_bytes));
                return self
                    .record_new_size(
                        ExpansionTarget { size, ..job },
                        answer.node_expansion_required,
                    )
                    .await;
            }
            Err(error) => error,
        };
        match error.grpc_code() {
            // The driver may still be busy with it.
            Some(code) if UNKNOWN_OUTCOME_CODES.contains(&code) => {}
            Some(Code::InvalidArgument | Code::OutOfRange | Code::NotFound) => {
                self.save_progress(job, ExpansionProgress::Infeasible(&error.to_string())).await?;
                // Some drivers return INVALID_ARGUMENT for a wrong key, which may be corrected soon.
                if !has_secret || error.grpc_code() != Some(Code::InvalidArgument) {
                    attempts.delay_next_attempt(config.max_backoff);
                }
            }
            _ => self.save_progress(job, ExpansionProgress::Failed(&error.to_string())).await?,
        }
        Err(error)
    }

    /// Fails an expansion because the driver has returned less than the requested size.
    ///
    /// The PV does not grow to the returned size, because the user could then no longer lower the
    /// request to that size. A PV that is larger than the returned size is corrected.
    async fn fail_as_too_small(
        &self,
        job: ExpansionTarget<'_>,
        reported_bytes: i64,
    ) -> Result<(), ReconcileError> {
        let reported = bytes_to_quantity(reported_bytes);
        if pv_capacity(job.volume).and_then(quantity_to_bytes) > Some(reported_bytes) {
            let change = json!({"spec": {"capacity": {"storage": reported}}});
            patch_pv(&self.context.client, job.volume, change).await?;
        }
        let reason = format!(
            "expected a volume of {}, but the driver reports {} after the expansion",
            job.size.0, reported.0
        );
        self.save_progress(job, ExpansionProgress::Failed(&reason)).await?;
        Err(reason.into())
    }

    /// Checks that no pod uses a PVC. The check passes if the RBAC permissions forbid listing pods.
    async fn check_pvc_unused(&self, claim: &PersistentVolumeClaim) -> Result<(), ReconcileError> {
        // The code that reads a whole Pod would make the program much larger.
        let (client, namespace) =
            (self.context.client.clone(), claim.namespace().unwrap_or_default());
        let pods = Api::<DynamicObject>::namespaced_with(
            client,
            &namespace,
            &ApiResource::erase::<Pod>(&()),
        );
        let mut user = None;
        let listed = pagination::for_each_object(&pods, ListParams::default(), |pod| {
            if is_used_by_pod(claim, &pod) {
                user = pod.metadata.name;
            }
        });
        match listed.await.map_err(ReconcileError::from) {
            // Then the driver has to say it again.
            Err(error @ ReconcileError::Forbidden(_)) => {
                self.refused.call_once(|| {
                    tracing::warn!("cannot apply --handle-volume-inuse-error: {error}");
                });
            }
            result => result?,
        }
        user.map_or(Ok(()), |pod| {
            let refusal = "the driver has refused to expand the volume (FAILED_PRECONDITION)";
            Err(format!("{refusal}; retrying only rarely while pod {pod} uses it").into())
        })
    }

    /// Marks the expansion as in progress in the PVC's status, and returns the updated PVC.
    ///
    /// Fails if the PVC has changed since it was read, because it may now request another size.
    async fn record_start(
        &self,
        job: ExpansionTarget<'_>,
    ) -> Result<PersistentVolumeClaim, ReconcileError> {
        let ControllerContext { client, events, .. } = &self.context;
        let claim = patch_pvc_status(
            client,
            job.claim,
            expansion_patch(job.claim, job.size, ExpansionProgress::Begun),
        )
        .await?;
        let note = format!("Expanding volume {}", job.volume.name_any());
        events.emit_normal(claim.object_ref(&()), "Resizing", &note);
        Ok(claim)
    }

    /// Writes the new size into the PV, and marks the PVC as waiting for the kubelet or as
    /// finished.
    async fn record_new_size(
        &self,
        job: ExpansionTarget<'_>,
        needs_node: bool,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, events, config, .. } = &self.context;
        let ExpansionTarget { claim, volume, size } = job;
        let mut change = json!({"spec": {"capacity": {"storage": size}}});
        if needs_node && config.features.annotate_resize {
            change["metadata"]["annotations"] =
                json!({PRE_RESIZE_CAPACITY_ANNOTATION: actual_size(claim)});
        }
        patch_pv(client, volume, change).await?;
        if needs_node {
            // After a conflict, the kubelet may have done its part already.
            patch_pvc_status(
                client,
                claim,
                expansion_patch(claim, size, ExpansionProgress::NodePending),
            )
            .await?;
            let note = "The kubelet has to expand the volume on the node";
            events.emit_normal(claim.object_ref(&()), "FileSystemResizeRequired", note);
        } else {
            self.save_progress(job, ExpansionProgress::Finished).await?;
            let note = format!("Expanded volume {} to {}", volume.name_any(), size.0);
            events.emit_normal(claim.object_ref(&()), "VolumeResizeSuccessful", &note);
            self.on_volume_expanded(volume, size);
        }
        Ok(())
    }

    /// Writes the progress of an expansion into the PVC's status, even if the PVC has changed.
    async fn save_progress(
        &self,
        job: ExpansionTarget<'_>,
        progress: ExpansionProgress<'_>,
    ) -> Result<(), ReconcileError> {
        save_call_result(&self.context.client, job.claim, |claim| {
            expansion_patch(claim, job.size, progress)
        })
        .await
    }

    /// Logs a finished expansion, and tells the capacity publisher that the free space has changed.
    fn on_volume_expanded(&self, volume: &PersistentVolume, size: &Quantity) {
        tracing::info!(volume = volume.name_any(), size = size.0, "volume expanded");
        self.context.capacity_changes.add(CapacityChange::from_pv(volume));
    }
}
