//! Calls CreateVolume, and acts on the driver's response.
//!
//! The request is recorded as unfinished before the call. It ends in one of these ways:
//!
//! - The volume gets its PV, or already has one.
//! - The driver returns a final error, so no volume exists. The PVC is retried, moves to the node
//!   of its source, or goes back to the scheduler.
//! - The PVC cannot use the volume. The volume is deleted only if it certainly never had a PV,
//!   because only then can no pod have written to it. Otherwise a possible leak is reported.
//!
//! After any other failure, the request stays unfinished, and [`retry`](super::retry) continues.
//!
//! If a local clone or restore fits neither on its node nor on the source's node, the PVC waits
//! with an event. With `--node-deployment`, the PVC goes back to the scheduler instead.

use std::sync::Arc;

use csi_proto::csi::v1::{DeleteVolumeRequest, Volume};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use tonic::Code;

use super::{PvcReconciler, source_node};
use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::provisioner::create_request::{ProvisioningRequest, requested_bytes};
use crate::provisioner::unfinished_volumes::PvcState;
use crate::provisioner::{pv_references, selected_node};
use crate::runtime::call_tracking;
use crate::runtime::context::ControllerContext;
use crate::runtime::driver_client::UNKNOWN_OUTCOME_CODES;
use crate::volumes::capacity_changes::CapacityChange;
use crate::volumes::ownership::ObjectOwner;
use crate::volumes::{csi_conversion, secrets};

impl PvcReconciler {
    /// Calls CreateVolume for a PVC, and creates the PV. The request is saved before the call, so
    /// that it can be repeated if the response is lost.
    ///
    /// Returns true if a new PV was created. Returns false if this process no longer has to create
    /// the PV, for example because another node was selected for the PVC.
    pub(super) async fn create_volume(
        &self,
        request: &Arc<ProvisioningRequest>,
    ) -> Result<bool, ReconcileError> {
        let ControllerContext {
            client, driver_client, driver, config, events, driver_watch, ..
        } = &self.context;
        driver.check_creates_and_deletes()?;
        driver_watch.check_ready()?;
        let mut csi_request = request.to_create_volume_request(driver, config)?;
        csi_request.secrets = secrets::read_secret(client, request.secrets.provisioner.as_ref())
            .await
            .inspect_err(|error| call_tracking::record_secret_failure("CreateVolume", error))?;
        let pvc_id = request.pvc_id();
        let is_retry = self.unfinished.contains(&pvc_id);
        self.bypass_cache(&pvc_id);
        // This call saves every request in `unfinished`, not only a clone or restore.
        self.protection.begin_request(request).await?;

        let message = format!("Creating a volume{}", self.on_node_suffix());
        events.emit_normal(request.pvc_ref.clone(), "Provisioning", &message);
        call_tracking::set_call_copies_data(request.source.is_some());
        match driver_client.call(driver_client.controller().create_volume(csi_request)).await {
            Ok(response) => {
                Box::pin(self.save_as_pv(request, response.volume.unwrap_or_default())).await
            }
            // The request stays saved, because an earlier call may have reached the driver.
            Err(unsent @ ReconcileError::CallNotSent) => Err(unsent),
            Err(error) => {
                Box::pin(self.handle_create_error(request, error, is_retry)).await?;
                Ok(false)
            }
        }
    }

    /// Handles an error from CreateVolume, and changes the PVC's selected node if another node is
    /// more likely to succeed.
    ///
    /// Usually returns the error to show to the user. Returns Ok if there is nothing to retry: the
    /// PVC was moved to the node that stores its data source, or no longer needs this volume.
    async fn handle_create_error(
        &self,
        request: &ProvisioningRequest,
        error: ReconcileError,
        is_retry: bool,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, config, capacity_changes, .. } = &self.context;
        let pvc_id = request.pvc_id();
        let selected_node =
            if driver.has_topology() { request.selected_node.as_deref() } else { None };
        let code = error.grpc_code().unwrap_or(Code::Unknown);
        let outcome = CreateErrorOutcome::from_code(code, selected_node.is_some());
        if outcome == CreateErrorOutcome::Unknown {
            return Err(format!("{error} (retrying)").into());
        }
        // Many drivers return a final error although an earlier call has created the volume.
        if is_retry
            && request.earlier_calls.is_empty()
            && matches!(self.unfinished.pvc_state(&pvc_id), PvcState::Deleted | PvcState::Bound)
        {
            let reason =
                format!("its PVC no longer needs it, and CreateVolume now returns {error}");
            return self.report_leak(request, None, &reason).await;
        }
        self.protection.abandon_request(request).await?;
        let is_out_of_space = outcome == CreateErrorOutcome::NoSpace;
        if is_out_of_space {
            capacity_changes.add(CapacityChange::StorageClass(request.class.name_any()));
        }

        // The source's node is looked up only after the call has failed, because some drivers can
        // copy from other nodes.
        let source_node = match &request.source {
            Some(source)
                if driver.has_topology()
                    && may_mean_source_on_other_node(code, driver.local_node().is_some()) =>
            {
                let class = &request.class;
                source_node::find_usable_source_node(&self.context, source, class, selected_node)
                    .await
            }
            _ => Ok(None),
        };
        // Rescheduling cannot help a driver that copies only on the source's node. A driver that
        // was written for external-provisioner's `--node-deployment` may copy on any node.
        let mut may_reschedule = config.settings.node_deployment;
        let reason = match source_node {
            Ok(None) if !is_out_of_space => return Err(error),
            Ok(None) => {
                may_reschedule = true;
                error.to_string()
            }
            Ok(Some(source_node)) if selected_node == Some(&source_node) => {
                format!("{error} (on node {source_node}, which has the source)")
            }
            Ok(Some(source_node)) => {
                return self.move_pvc_to_source_node(request, selected_node, &source_node).await;
            }
            Err(lookup_error @ ReconcileError::Forbidden(_)) => {
                may_reschedule = true;
                format!("{error} (cannot find the node of the source: {lookup_error})")
            }
            Err(lookup_error) => {
                format!("{error} (cannot use the node of the source: {lookup_error})")
            }
        };
        if may_reschedule
            && is_out_of_space
            && let Some(node) = selected_node
        {
            return Err(selected_node::reschedule_pvc(client, &pvc_id, node, reason).await);
        }
        Err(reason.into())
    }

    /// Changes the selected node of a PVC to the node that stores the volume or snapshot to copy,
    /// and emits an event that explains the change.
    async fn move_pvc_to_source_node(
        &self,
        request: &ProvisioningRequest,
        current_node: Option<&str>,
        source_node: &str,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, events, .. } = &self.context;
        let pvc_id = request.pvc_id();
        selected_node::change_selected_node(client, &pvc_id, current_node, Some(source_node))
            .await?;
        let message = format!(
            "The source is on node {source_node}, so the volume and its pods have to be there"
        );
        events.emit_normal(request.pvc_ref.clone(), "SourceNodeSelected", &message);
        Ok(())
    }

    /// Creates the PV for a volume that CreateVolume has returned. The CreateVolume request, which
    /// was saved for retries, is then forgotten.
    ///
    /// Returns true if a new PV was created, and false if no PV is needed, for example because the
    /// PVC already has one.
    pub(super) async fn save_as_pv(
        &self,
        request: &Arc<ProvisioningRequest>,
        volume: Volume,
    ) -> Result<bool, ReconcileError> {
        let ControllerContext { client, driver, events, capacity_changes, .. } = &self.context;
        let pv_name = &request.name;
        let volume_id = volume.volume_id.clone();
        let pvc_id = request.pvc_id();
        let pvc_state = self.unfinished.pvc_state(&pvc_id);
        // An operator may have bound the PVC to this volume during the call.
        if pvc_state == PvcState::Bound {
            self.finish_with_existing_pv(request, &volume).await?;
            return Ok(false);
        }
        // A new PV for a deleted PVC would delete the volume, although another PV may need it. A
        // node lists the PVs here, because it never knows whether its watch has shown all PVs.
        if pvc_state == PvcState::Deleted
            && driver.local_node().is_some()
            && let Some(other_pv) =
                pv_references::list_pvs_of_volume(&self.context, &volume_id).await?.first()
        {
            let reason =
                format!("its PVC was deleted, and PV {} refers to it", other_pv.name_any());
            self.report_leak(request, Some(&volume_id), &reason).await?;
            return Ok(false);
        }
        let pv = match self.build_pv(request, volume.clone()) {
            Ok(pv) => pv,
            Err(reason) => {
                if !volume_id.is_empty() && self.read_pv(pv_name).await?.is_none() {
                    self.delete_unused_volume(request, volume_id)
                        .await
                        .map_err(|error| format!("{reason} (cannot delete it: {error})"))?;
                }
                return Err(reason.into());
            }
        };
        capacity_changes.add(CapacityChange::from_pv(&pv));

        // A pod may use the volume as soon as the PV exists, so that is recorded before the write.
        let request_with_pv = Arc::new(ProvisioningRequest {
            never_had_pv: false,
            created_volume: Some(Arc::new(volume.clone())),
            was_pv_rejected: false,
            ..ProvisioningRequest::clone(request)
        });
        self.unfinished.save(Arc::clone(&request_with_pv)).await?;
        match Api::<PersistentVolume>::all(client.clone()).create_without_parsing(pv).await {
            Ok(()) => {}
            Err(kube::Error::Api(status)) if status.is_already_exists() => {
                // This attempt has written no PV after all, so the earlier record is restored.
                self.unfinished.save(Arc::clone(request)).await?;
                self.finish_with_existing_pv(request, &volume).await?;
                return Ok(false);
            }
            Err(error) => {
                let is_rejection =
                    matches!(&error, kube::Error::Api(status) if (400..500).contains(&status.code));
                let is_first_write = request.created_volume.is_none();
                if is_rejection && (is_first_write || request.was_pv_rejected) {
                    let mut rejected_request = Arc::unwrap_or_clone(request_with_pv);
                    rejected_request.was_pv_rejected = true;
                    self.unfinished.save(Arc::new(rejected_request)).await?;
                }
                return Err(pv_creation_error(error));
            }
        }
        self.protection.finish_request(request).await?;
        tracing::info!(volume = pv_name, claim = %pvc_id.key, "volume created");
        let message = format!("Successfully provisioned volume {pv_name}");
        events.emit_normal(request.pvc_ref.clone(), "ProvisioningSucceeded", &message);
        Ok(true)
    }

    /// Builds the PV for a new volume. It is an in-tree PV if the StorageClass names an in-tree
    /// plugin.
    ///
    /// Fails if the volume is not what the PVC has requested, for example too small, or if an
    /// in-tree PV cannot describe the volume.
    fn build_pv(
        &self,
        request: &ProvisioningRequest,
        volume: Volume,
    ) -> Result<Box<PersistentVolume>, String> {
        let ControllerContext { driver, config, .. } = &self.context;
        check_created_volume(request, &volume)?;
        let mut pv = request.to_pv(driver, config, volume);
        if let Some(plugin) = driver.in_tree_plugin_named(&request.class.provisioner) {
            pv = plugin.pv_from_csi(pv)?;
        }
        if !config.features.pv_finalizer {
            pv.metadata.finalizers = None;
        }
        Ok(Box::new(pv))
    }

    /// Handles a successful CreateVolume call for a PVC that already has a PV.
    ///
    /// - If that PV refers to the new volume, the provisioning is finished.
    /// - If another node has created the PV for a different volume, the new volume is deleted.
    /// - Otherwise a warning event says that the new volume might have leaked.
    async fn finish_with_existing_pv(
        &self,
        request: &ProvisioningRequest,
        volume: &Volume,
    ) -> Result<(), ReconcileError> {
        let driver = &self.context.driver;
        let volume_id = volume.volume_id.clone();
        let Some(pv) = self.read_pv(&request.name).await? else {
            if self.unfinished.pvc_state(&request.pvc_id()) != PvcState::Bound {
                return Err(ReconcileError::Conflict);
            }
            let reason = "its PVC was bound to another PV";
            return self.report_leak(request, Some(&volume_id), reason).await;
        };
        if driver.owner_of_pv(&pv) != ObjectOwner::OtherNode {
            let refers_to = |id: &str| pv_references::pv_refers_to_volume(driver, &pv, id);
            // An in-tree PV can have another ID for the volume, such as the path of a vSphere disk.
            let has_translated_id = self.build_pv(request, volume.clone()).is_ok_and(|new_pv| {
                csi_conversion::csi_source(&new_pv).is_ok_and(|csi| refers_to(&csi.volume_handle))
            });
            if !refers_to(&volume_id) && !has_translated_id {
                let reason = "its PV refers to another volume";
                return self.report_leak(request, Some(&volume_id), reason).await;
            }
            return self.protection.finish_request(request).await;
        }
        // If the other node's PV has the same volume ID, both nodes may mean the same volume.
        let has_other_volume = csi_conversion::csi_source(&pv)?.volume_handle != volume_id;
        let claim_ref = pv.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let is_for_same_pvc =
            claim_ref.is_some_and(|claim_ref| claim_ref.uid == request.pvc_ref.uid);
        if has_other_volume && is_for_same_pvc {
            return self.delete_unused_volume(request, volume_id).await;
        }
        self.report_leak(request, Some(&volume_id), "its PV belongs to another node").await
    }

    /// Gives up a CreateVolume request, and emits a warning event that its volume might exist
    /// without a PV. An administrator then decides whether to delete the volume.
    pub(super) async fn report_leak(
        &self,
        request: &ProvisioningRequest,
        volume_id: Option<&str>,
        reason: &str,
    ) -> Result<(), ReconcileError> {
        self.emit_leak_warning(request, volume_id, reason);
        self.protection.finish_request(request).await
    }

    /// Emits a warning event that the volume of a request might exist without a PV.
    pub(super) fn emit_leak_warning(
        &self,
        request: &ProvisioningRequest,
        volume_id: Option<&str>,
        reason: &str,
    ) {
        let with_id = volume_id.map(|id| format!(" with the ID {id}")).unwrap_or_default();
        let on_node = self.on_node_suffix();
        let message = format!(
            "volume {}{with_id} may exist{on_node}, but {reason}; if no PV refers to the volume \
             and nobody needs its data, delete it in the storage system",
            request.name
        );
        self.context.events.report_leak(request.pvc_ref.clone(), &message);
    }

    /// Deletes a newly created volume that its PVC cannot use. If DeleteVolume fails, the
    /// CreateVolume request stays saved, so that the deletion is retried.
    ///
    /// A volume that might ever have had a PV could contain data. It is therefore kept, and a
    /// warning event is emitted.
    async fn delete_unused_volume(
        &self,
        request: &ProvisioningRequest,
        volume_id: String,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver_client, .. } = &self.context;
        let is_certainly_unused = request.never_had_pv
            && pv_references::list_pvs_of_volume(&self.context, &volume_id).await?.is_empty();
        if !is_certainly_unused {
            return self.report_leak(request, Some(&volume_id), "its PVC cannot use it").await;
        }
        let secrets = secrets::read_secret(client, request.secrets.provisioner.as_ref()).await?;
        let csi_request = DeleteVolumeRequest { volume_id, secrets };
        driver_client.call(driver_client.controller().delete_volume(csi_request)).await?;
        tracing::info!(volume = request.name, "unused volume deleted");
        self.protection.abandon_request(request).await
    }

    /// Returns the text " on node NAME" for messages, or an empty string if this process manages
    /// the whole cluster.
    fn on_node_suffix(&self) -> String {
        match self.context.driver.local_node() {
            Some(node) => format!(" on node {}", node.name),
            None => String::new(),
        }
    }
}

/// Converts a failure to create a PV into an error whose message starts with "cannot create the
/// PV". If the API server was unavailable, the result is still `ApiServerUnavailable`.
fn pv_creation_error(error: kube::Error) -> ReconcileError {
    match ReconcileError::from_write_error(error) {
        ReconcileError::ApiServerUnavailable(error) => {
            ReconcileError::ApiServerUnavailable(format!("cannot create the PV: {error}"))
        }
        error => format!("cannot create the PV: {error}").into(),
    }
}

/// Checks that a new volume is large enough for its PVC, and that the driver has filled the volume
/// from the PVC's data source, if there is one.
fn check_created_volume(request: &ProvisioningRequest, volume: &Volume) -> Result<(), String> {
    let size = volume.capacity_bytes;
    let requested_size = requested_bytes(&request.spec)?;
    if size != 0 && size < requested_size {
        return Err(format!("the volume has {size} bytes instead of {requested_size}"));
    }
    if request.source.is_some() && volume.content_source.is_none() {
        return Err(
            "the driver has created an empty volume instead of a clone or restore".to_owned()
        );
    }
    Ok(())
}

/// Returns whether a CreateVolume error code can mean that the source of a clone or restore is on
/// another node. `runs_on_node` is true if this provisioner manages only one node's volumes.
///
/// Transient errors give false, because moving the PVC to the node of the source also forces its
/// pods to run there.
fn may_mean_source_on_other_node(code: Code, runs_on_node: bool) -> bool {
    match code {
        Code::NotFound | Code::InvalidArgument => true,
        // If the driver manages all nodes, the selected node may simply be full.
        Code::ResourceExhausted => runs_on_node,
        _ => false,
    }
}

/// The meaning of a CreateVolume error: whether a volume might have been created, and whether the
/// call could succeed on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CreateErrorOutcome {
    /// The outcome of CreateVolume is unknown. The driver might have created the volume, or might
    /// still be creating it.
    Unknown,
    /// CreateVolume has failed, and no volume was created.
    ///
    /// The call is retried even after INVALID_ARGUMENT, because some drivers return that code for
    /// wrong credentials, which an administrator can correct.
    Failed,
    /// CreateVolume has failed for lack of free space, and no volume was created. Another node
    /// might have enough space.
    NoSpace,
}

impl CreateErrorOutcome {
    /// Classifies a gRPC error code from CreateVolume. `can_move` is true if the PVC has a selected
    /// node, which could be replaced by a node with more free space.
    fn from_code(code: Code, can_move: bool) -> Self {
        match code {
            Code::ResourceExhausted if can_move => Self::NoSpace,
            Code::ResourceExhausted => Self::Failed,
            code if UNKNOWN_OUTCOME_CODES.contains(&code) => Self::Unknown,
            _ => Self::Failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The codes and their expected outcomes come from a test in external-provisioner.
    #[test]
    fn create_volume_error_codes_are_classified_as_unknown_outcome_failure_or_lack_of_space() {
        for (code, expected) in [
            (Code::Cancelled, CreateErrorOutcome::Unknown),
            (Code::DeadlineExceeded, CreateErrorOutcome::Unknown),
            (Code::Unavailable, CreateErrorOutcome::Unknown),
            (Code::Aborted, CreateErrorOutcome::Unknown),
            (Code::InvalidArgument, CreateErrorOutcome::Failed),
            (Code::Unknown, CreateErrorOutcome::Failed),
            (Code::NotFound, CreateErrorOutcome::Failed),
            (Code::AlreadyExists, CreateErrorOutcome::Failed),
            (Code::PermissionDenied, CreateErrorOutcome::Failed),
            (Code::FailedPrecondition, CreateErrorOutcome::Failed),
            (Code::OutOfRange, CreateErrorOutcome::Failed),
            (Code::Unimplemented, CreateErrorOutcome::Failed),
            (Code::Internal, CreateErrorOutcome::Failed),
            (Code::DataLoss, CreateErrorOutcome::Failed),
            (Code::Unauthenticated, CreateErrorOutcome::Failed),
        ] {
            for can_move in [true, false] {
                assert_eq!(CreateErrorOutcome::from_code(code, can_move), expected, "{code:?}");
            }
        }
        assert_eq!(
            CreateErrorOutcome::from_code(Code::ResourceExhausted, true),
            CreateErrorOutcome::NoSpace
        );
        assert_eq!(
            CreateErrorOutcome::from_code(Code::ResourceExhausted, false),
            CreateErrorOutcome::Failed
        );
    }
}
