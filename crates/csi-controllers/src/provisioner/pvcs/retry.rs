//! Retries a CreateVolume whose outcome is unknown, or reports that its volume may have leaked.
//!
//! If the PVC is gone, the retry creates a PV that Kubernetes releases, which leads to
//! DeleteVolume. That is safe only if the PVC was never bound. [`decide_retry`] enforces this rule.
//!
//! A PVC's selected node can change, or its StorageClass can be replaced, after CreateVolume has
//! timed out. The retry then uses the new node or StorageClass. If the driver returns
//! ALREADY_EXISTS, the earlier call is repeated, and the PVC gets the volume from that call.

use std::mem::take;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use tonic::Code;

use super::{ProvisioningStep, PvcReconciler, needs_volume, next_step};
use crate::api::error::ReconcileError;
use crate::api::well_known_names::SELECTED_NODE_ANNOTATION;
use crate::provisioner::create_request::ProvisioningRequest;
use crate::provisioner::unfinished_volumes::PvcState;
use crate::runtime::call_tracking;
use crate::runtime::context::ControllerContext;
use crate::runtime::queue::RetryState;
use crate::volumes::ownership::ObjectOwner;
use crate::volumes::secrets;

/// The largest number of earlier CreateVolume calls that are remembered for one PVC. The limit is
/// needed because a user can change the selected node again and again.
const MAX_EARLIER_CALLS: usize = 4;

impl PvcReconciler {
    /// Continues an unfinished request: retries CreateVolume, writes the missing PV, or ends the
    /// request. Returns whether a new PV was created.
    pub(super) async fn retry_unfinished(
        &self,
        mut request: ProvisioningRequest,
        attempts: &mut RetryState,
    ) -> Result<bool, ReconcileError> {
        let ControllerContext { client, driver, .. } = &self.context;
        let class = self.classes.get(&request.class.name_any()).await.ok();
        let claim = self
            .read_pvc_and_update_state(&request)
            .await?
            .filter(|claim| needs_volume(claim, driver));
        if claim.is_none() || class.is_none() {
            call_tracking::ignore_call_failures();
        }
        let state = self.unfinished.pvc_state(&request.pvc_id());
        let node = claim
            .as_ref()
            .and_then(|claim| claim.annotations().get(SELECTED_NODE_ANNOTATION).cloned());
        let node = node.or_else(|| request.node.clone());
        // A new step does not wait for the backoff of the last step.
        let step = if state == PvcState::Bound { "finish" } else { "create" };
        attempts
            .begin_step(step, &(class.as_ref().unwrap_or(&request.class).uid(), node.as_ref()))?;
        let owner = self.read_pv(&request.name).await?.map(|volume| driver.owner_of_pv(&volume));
        match decide_retry(state, owner, !request.never_had_pv) {
            RetryDecision::Retry => {}
            RetryDecision::Finish => {
                return self.protection.finish_request(&request).await.map(|()| false);
            }
            RetryDecision::ReportLeak(reason) => {
                return self.report_leak(&request, None, reason).await.map(|()| false);
            }
        }
        // Only the PV is missing, and a driver that is not idempotent would create another volume.
        if let Some(created) = request.created.take()
            && claim.is_some()
        {
            return Box::pin(self.save_as_pv(&Arc::new(request), Arc::unwrap_or_clone(created)))
                .await;
        }
        // A namespace that is being deleted has lost PVC and secret, and waits for the source.
        if request.source.as_ref().is_some_and(|it| it.is_here)
            && let Err(error @ ReconcileError::Failed(_)) =
                secrets::read_secret(client, request.secrets.provisioner.as_ref()).await
            && let Err(ReconcileError::ObjectDeleted) =
                request.pvc_id().read_object::<PersistentVolumeClaim>(client).await
        {
            return self.protection.unprotect_source(request).await.and(Err(error));
        }
        // The old class may name a pool that will never respond, and the old node may be dead.
        if let Some(class) =
            class.filter(|it| it.uid() != request.class.uid() || node != request.node)
            && let Some(claim) = claim
            && matches!(next_step(&claim, &class), ProvisioningStep::Create)
        {
            let (new, mut earlier) = (
                self.build_request(Box::new(claim), class, attempts).await?,
                take(&mut request.earlier),
            );
            tracing::info!(
                volume = request.name,
                earlier_node = request.node,
                "retrying CreateVolume with another node or StorageClass; the outcome of the earlier call is unknown"
            );
            let never_had_pv = request.never_had_pv;
            earlier.truncate(MAX_EARLIER_CALLS - 1);
            earlier.push(request);
            request = ProvisioningRequest { never_had_pv, earlier, ..new };
        }
        loop {
            let result = self.create_volume(&Arc::new(request.clone())).await;
            let is_refused = result.is_err() && !self.unfinished.contains(&request.pvc_id());
            let Some(before) = request.earlier.pop().filter(|_| is_refused) else { return result };
            // The refusal says nothing about the call before, which may have left a volume.
            request = ProvisioningRequest {
                earlier: request.earlier,
                never_had_pv: request.never_had_pv,
                ..before
            };
            self.protection.begin_request(&Arc::new(request.clone())).await?;
            self.unfinished.record_pvc_state(&request.pvc_id(), state);
            // It has worked after all, and only the same call gets its volume.
            if !matches!(result, Err(ReconcileError::Driver(Code::AlreadyExists, _))) {
                return result;
            }
        }
    }

    /// Reads the PVC of a request, and updates its recorded [`PvcState`].
    ///
    /// Returns None if the PVC is deleted.
    async fn read_pvc_and_update_state(
        &self,
        request: &ProvisioningRequest,
    ) -> Result<Option<PersistentVolumeClaim>, ReconcileError> {
        let id = &request.pvc_id();
        let (read, state) =
            (id.read_object(&self.context.client).await, self.unfinished.pvc_state(id));
        match read {
            Ok(claim) => {
                self.unfinished.record_pvc_state(id, PvcState::from_pvc(&claim, false));
                Ok(Some(claim))
            }
            Err(ReconcileError::ObjectDeleted) => {
                // Only this node writes the PV of a local volume.
                let never_had_pv =
                    self.context.driver.local_node().is_some() && request.never_had_pv;
                if state == PvcState::Pending || never_had_pv {
                    self.unfinished.record_pvc_state(id, PvcState::Deleted);
                }
                Ok(None)
            }
            Err(_) if state == PvcState::Deleted => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The action to take for a CreateVolume call whose outcome is unknown.
enum RetryDecision {
    /// Call CreateVolume again, or write the PV if the driver has already returned the volume.
    Retry,
    /// End the request, because the volume already has its PV.
    Finish,
    /// End the request without touching the volume, and report a possible leak with this reason.
    ReportLeak(&'static str),
}

/// Decides whether an unfinished CreateVolume call can safely be retried.
///
/// `pv_owner` is the owner of the PV that has the volume's name, or None if there is no such PV.
fn decide_retry(claim: PvcState, pv: Option<ObjectOwner>, may_have_had_pv: bool) -> RetryDecision {
    match (pv, claim) {
        (Some(ObjectOwner::OtherNode), _) if may_have_had_pv => {
            RetryDecision::ReportLeak("its PV belongs to another node")
        }
        // The PVC got a volume on another node. The retry returns the ID of our unused volume.
        (Some(ObjectOwner::OtherNode), _) => RetryDecision::Retry,
        (Some(_), _) => RetryDecision::Finish,
        (None, PvcState::Pending | PvcState::Deleted) => RetryDecision::Retry,
        (None, PvcState::Bound) => RetryDecision::ReportLeak("its PVC was bound to another PV"),
        (None, PvcState::Unknown) => {
            RetryDecision::ReportLeak("its PVC was deleted while this provisioner was not active")
        }
    }
}
