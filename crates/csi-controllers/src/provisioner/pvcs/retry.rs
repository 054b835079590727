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
use crate::runtime::queue::RetryState;
use crate::volumes::ownership::ObjectOwner;
use crate::volumes::secrets;

impl PvcReconciler {
    /// Continues provisioning a PVC after an earlier CreateVolume call did not lead to a PV.
    ///
    /// This function repeats the call, or only creates the PV if the volume is already known. It
    /// stops the retries if they are no longer needed or safe. Returns whether a new PV was
    /// created.
    pub(super) async fn retry_unfinished(
        &self,
        mut request: ProvisioningRequest,
        attempts: &mut RetryState,
    ) -> Result<bool, ReconcileError> {
        let driver = &self.context.driver;
        let current_class = self.classes.get(&request.class.name_any()).await.ok();
        let pending_pvc =
            self.read_pvc_and_update_state(&request).await?.filter(|pvc| needs_volume(pvc, driver));
        if pending_pvc.is_none() || current_class.is_none() {
            call_tracking::ignore_call_failures();
        }
        let pvc_state = self.unfinished.pvc_state(&request.pvc_id());
        let current_node = pending_pvc
            .as_ref()
            .and_then(|pvc| pvc.annotations().get(SELECTED_NODE_ANNOTATION))
            .or(request.selected_node.as_ref())
            .cloned();
        // A bound PVC gets another step name, so that it does not wait for the backoff of "create".
        let step = if pvc_state == PvcState::Bound { "finish" } else { "create" };
        let class_uid = current_class.as_ref().unwrap_or(&request.class).uid();
        attempts.begin_step(step, &(class_uid, current_node.as_ref()))?;

        let pv_owner = self.read_pv(&request.name).await?.map(|pv| driver.owner_of_pv(&pv));
        match decide_retry(pvc_state, pv_owner, !request.never_had_pv) {
            RetryDecision::Retry => {}
            RetryDecision::Finish => {
                self.protection.finish_request(&request).await?;
                return Ok(false);
            }
            RetryDecision::ReportLeak(reason) => {
                self.report_leak(&request, None, reason).await?;
                return Ok(false);
            }
        }
        // A namespace that is being deleted loses the PVC and the Secret, and then waits for the
        // source. The source's finalizer must not block the deletion of the namespace.
        if request.source.as_ref().is_some_and(|source| source.is_managed_here)
            && let Some(secret_error) = self.secret_error_of_deleted_pvc(&request).await
        {
            self.protection.unprotect_source(request).await?;
            return Err(secret_error);
        }
        // Without a pending PVC, an earlier PV may have led to the deletion of the volume, and
        // another volume may have the same ID now. A rejected PV rules that out.
        if pending_pvc.is_none() && !request.was_pv_rejected {
            request.created_volume = None;
        }
        // The retry uses the current StorageClass and node, because the old StorageClass may name a
        // pool that will never respond or may cause a rejected PV, and the old node may be dead.
        if let Some(class) = current_class
            && (class.uid() != request.class.uid() || current_node != request.selected_node)
            && let Some(pvc) = pending_pvc
            && matches!(next_step(&pvc, &class), ProvisioningStep::Create)
        {
            let class = self.translate_if_in_tree(class)?;
            if request.created_volume.is_some() && class.parameters == request.class.parameters {
                request.class = class;
            } else {
                let new_request = self.build_request(Box::new(pvc), class, attempts).await?;
                if let Some(volume) = request.created_volume.take() {
                    // The new call may return the same volume, which then still gets its PV.
                    let reason = "its StorageClass was replaced, so its PVC may get another \
                                  volume; wait until the PVC is bound or deleted";
                    self.emit_leak_warning(&request, Some(&volume.volume_id), reason);
                }
                request = supersede_request(request, new_request);
            }
        }
        // If only the PV is missing, CreateVolume is not repeated, because a driver that is not
        // idempotent would create another volume.
        if let Some(volume) = request.created_volume.clone() {
            let volume = Arc::unwrap_or_clone(volume);
            return Box::pin(self.save_as_pv(&Arc::new(request), volume)).await;
        }
        self.create_or_repeat_earlier_call(request, pvc_state).await
    }

    /// Calls CreateVolume and creates the PV. Returns whether a new PV was created.
    ///
    /// The PVC can have an earlier call, for another node or StorageClass, whose outcome is
    /// unknown. If the driver rejects the new call, that earlier call is repeated instead: at once
    /// after ALREADY_EXISTS, and otherwise at the next retry.
    async fn create_or_repeat_earlier_call(
        &self,
        mut request: ProvisioningRequest,
        pvc_state: PvcState,
    ) -> Result<bool, ReconcileError> {
        loop {
            let result = self.create_volume(&Arc::new(request.clone())).await;
            let was_rejected = result.is_err() && !self.unfinished.contains(&request.pvc_id());
            if !was_rejected {
                return result;
            }
            let Some(previous_call) = request.earlier_calls.pop() else { return result };
            // The rejection says nothing about the previous call, which may have left a volume.
            request = ProvisioningRequest {
                earlier_calls: request.earlier_calls,
                never_had_pv: request.never_had_pv,
                ..previous_call
            };
            self.protection.begin_request(&Arc::new(request.clone())).await?;
            self.unfinished.record_pvc_state(&request.pvc_id(), pvc_state);
            // ALREADY_EXISTS shows that an earlier call has succeeded after all. Only the same call
            // returns that volume.
            if !matches!(result, Err(ReconcileError::Driver(Code::AlreadyExists, _))) {
                return result;
            }
        }
    }

    /// Returns the error from reading the Secret of a CreateVolume request, but only if the
    /// request's PVC was deleted. Otherwise returns None.
    ///
    /// The PVC and the Secret both disappear when their namespace is being deleted.
    async fn secret_error_of_deleted_pvc(
        &self,
        request: &ProvisioningRequest,
    ) -> Option<ReconcileError> {
        let client = &self.context.client;
        let secret = secrets::read_secret(client, request.secrets.provisioner.as_ref()).await;
        let Err(secret_error @ ReconcileError::Failed(_)) = secret else { return None };
        let pvc = request.pvc_id().read_object::<PersistentVolumeClaim>(client).await;
        matches!(pvc, Err(ReconcileError::ObjectDeleted)).then_some(secret_error)
    }

    /// Reads the PVC for which CreateVolume was called, and remembers whether that PVC is now
    /// pending, bound or deleted.
    ///
    /// Returns None if the PVC is deleted.
    async fn read_pvc_and_update_state(
        &self,
        request: &ProvisioningRequest,
    ) -> Result<Option<PersistentVolumeClaim>, ReconcileError> {
        let pvc_id = &request.pvc_id();
        let read_result = pvc_id.read_object(&self.context.client).await;
        let recorded_state = self.unfinished.pvc_state(pvc_id);
        match read_result {
            Ok(pvc) => {
                self.unfinished.record_pvc_state(pvc_id, PvcState::from_pvc(&pvc, false));
                Ok(Some(pvc))
            }
            Err(ReconcileError::ObjectDeleted) => {
                // Only this node writes the PV of a local volume, so its record is proof.
                let never_had_pv =
                    self.context.driver.local_node().is_some() && request.never_had_pv;
                if recorded_state == PvcState::Pending || never_had_pv {
                    self.unfinished.record_pvc_state(pvc_id, PvcState::Deleted);
                }
                Ok(None)
            }
            Err(_) if recorded_state == PvcState::Deleted => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Replaces a CreateVolume request whose outcome is unknown with a new request for the same PVC,
/// after the PVC's selected node or StorageClass has changed.
///
/// Returns the new request, with the old request added to its `earlier_calls`.
fn supersede_request(
    mut old_request: ProvisioningRequest,
    new_request: ProvisioningRequest,
) -> ProvisioningRequest {
    let mut earlier_calls = take(&mut old_request.earlier_calls);
    tracing::info!(
        volume = old_request.name,
        earlier_node = old_request.selected_node,
        "retrying CreateVolume with another node or StorageClass; the outcome of the earlier call \
         is unknown"
    );
    let never_had_pv = old_request.never_had_pv;
    // A PVC that moves back and forth between two nodes must not make the list grow.
    earlier_calls.retain(|call| !is_same_call(call, &old_request));
    earlier_calls.push(old_request);
    ProvisioningRequest { never_had_pv, earlier_calls, ..new_request }
}

/// Returns whether two requests for one PVC agree in everything that can change between them, so
/// that both requests return the same volume.
fn is_same_call(first: &ProvisioningRequest, second: &ProvisioningRequest) -> bool {
    first.selected_node == second.selected_node
        && first.topology == second.topology
        && first.class.uid() == second.class.uid()
        && first.source == second.source
        && first.attributes == second.attributes
        && first.spec.resources == second.spec.resources
}

/// The action to take for a CreateVolume call whose outcome is unknown.
enum RetryDecision {
    /// Call CreateVolume again, or write the PV if the driver has already returned the volume.
    Retry,
    /// Stop retrying CreateVolume, because the volume already has its PV.
    Finish,
    /// Stop retrying CreateVolume, leave the volume as it is, and warn that it may have leaked. The
    /// string is the reason for the warning event.
    ReportLeak(&'static str),
}

/// Decides whether a CreateVolume call whose outcome is unknown can safely be repeated.
///
/// `pv_owner` says which process manages the PV that has the same name as the volume. It is None if
/// that PV does not exist.
fn decide_retry(
    pvc_state: PvcState,
    pv_owner: Option<ObjectOwner>,
    may_have_had_pv: bool,
) -> RetryDecision {
    match (pv_owner, pvc_state) {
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
