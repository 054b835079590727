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
    /// Records a request as unfinished, calls CreateVolume, and creates the PV.
    ///
    /// Returns true if a new PV was created. Returns false if the request has ended without a new
    /// PV, for example because the PVC has moved to another node.
    pub(super) async fn create_volume(
        &self,
        request: &Arc<ProvisioningRequest>,
    ) -> Result<bool, ReconcileError> {
        let ControllerContext {
            client, driver_client, driver, config, events, driver_watch, ..
        } = &self.context;
        driver_watch.check_ready()?;
        let mut call = request.to_create_volume_request(driver, config)?;
        let secrets = secrets::read_secret(client, request.secrets.provisioner.as_ref()).await;
        call.secrets = secrets
            .inspect_err(|error| call_tracking::record_secret_failure("CreateVolume", error))?;
        let id = request.pvc_id();
        let is_retry = self.unfinished.contains(&id);
        self.bypass_cache(&id);
        self.protection.begin_request(request).await?;
        let place = driver.local_node().map(|node| format!(" on node {}", node.name));
        let note = format!("Creating a volume{}", place.unwrap_or_default());
        events.emit_normal(request.claim.clone(), "Provisioning", &note);
        call_tracking::set_call_copies_data(request.source.is_some());
        match driver_client.call(driver_client.controller().create_volume(call)).await {
            Ok(response) => {
                Box::pin(self.save_as_pv(request, response.volume.unwrap_or_default())).await
            }
            Err(error) => {
                Box::pin(self.handle_create_error(request, error, is_retry)).await.map(|()| false)
            }
        }
    }

    /// Handles an error from CreateVolume, and decides on which node the PVC is tried next.
    ///
    /// Succeeds only if the PVC has moved to the node of its source, or no longer needs this
    /// volume. Otherwise returns the error for the user.
    async fn handle_create_error(
        &self,
        request: &ProvisioningRequest,
        error: ReconcileError,
        is_retry: bool,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, config, events, capacity_changes, .. } =
            &self.context;
        let (id, node) =
            (request.pvc_id(), request.node.as_deref().filter(|_| driver.has_topology()));
        let outcome = CreateErrorOutcome::from_code(
            error.grpc_code().unwrap_or(Code::Unknown),
            node.is_some(),
        );
        if outcome == CreateErrorOutcome::Unknown {
            return Err(format!("{error} (retrying)").into());
        }
        // Many drivers return a final error although an earlier call has created the volume.
        if is_retry
            && request.earlier.is_empty()
            && self.unfinished.pvc_state(&id) >= PvcState::Deleted
        {
            let reason =
                format!("its PVC no longer needs it, and CreateVolume now returns {error}");
            return self.report_leak(request, None, &reason).await;
        }
        self.protection.abandon_request(request).await?;
        if outcome == CreateErrorOutcome::NoSpace {
            capacity_changes.add(CapacityChange::StorageClass(request.class.name_any()));
        }
        // The driver was asked first, because some can copy from other nodes.
        let is_elsewhere = error
            .grpc_code()
            .is_some_and(|it| may_mean_source_on_other_node(it, driver.local_node().is_some()));
        let source_node = match request
            .source
            .as_ref()
            .filter(|_| is_elsewhere && driver.has_topology())
        {
            Some(source) => {
                source_node::find_usable_source_node(&self.context, source, &request.class, node)
                    .await
            }
            None => Ok(None),
        };
        // The scheduler cannot help a driver that copies only on the node of the source. One that was
        // written for external-provisioner may copy anywhere.
        let mut can_leave = config.node_deployment;
        let reason = match source_node {
            Ok(None) if outcome != CreateErrorOutcome::NoSpace => return Err(error),
            Ok(None) => {
                can_leave = true;
                error.to_string()
            }
            Ok(Some(source_node)) if node == Some(&source_node) => {
                format!("{error} (on node {source_node}, which has the source)")
            }
            Ok(Some(source_node)) => {
                selected_node::change_selected_node(client, &id, node, Some(&source_node)).await?;
                let note = format!(
                    "The source is on node {source_node}, so the volume and its pods have to be there"
                );
                events.emit_normal(request.claim.clone(), "SourceNodeSelected", &note);
                return Ok(());
            }
            Err(why @ ReconcileError::Forbidden(_)) => {
                can_leave = true;
                format!("{error} (cannot find the node of the source: {why})")
            }
            Err(why) => format!("{error} (cannot use the node of the source: {why})"),
        };
        match node.filter(|_| can_leave && outcome == CreateErrorOutcome::NoSpace) {
            Some(node) => Err(selected_node::reschedule_pvc(client, &id, node, reason).await),
            None => Err(reason.into()),
        }
    }

    /// Creates the PV for a volume that the driver has returned, and ends the request. Kubernetes
    /// then binds the PV to the PVC.
    ///
    /// Returns whether a new PV was created. No PV is created if the PVC already has a PV, or if
    /// the PV would endanger the data of another PV.
    pub(super) async fn save_as_pv(
        &self,
        request: &Arc<ProvisioningRequest>,
        created: Volume,
    ) -> Result<bool, ReconcileError> {
        let ControllerContext { client, driver, events, capacity_changes, .. } = &self.context;
        let (name, id) = (&request.name, created.volume_id.clone());
        // An operator may have bound the PVC to this volume during the call.
        let claim = request.pvc_id();
        let state = self.unfinished.pvc_state(&claim);
        if state == PvcState::Bound {
            return self.finish_with_existing_pv(request, id).await.map(|()| false);
        }
        // The new PV would delete the volume. A node never knows whether its watch has shown all PVs.
        if state == PvcState::Deleted
            && driver.local_node().is_some()
            && let Some(other) =
                pv_references::list_pvs_of_volume(&self.context, &id).await?.first()
        {
            let reason = format!("its PVC was deleted, and PV {} refers to it", other.name_any());
            return self.report_leak(request, Some(&id), &reason).await.map(|()| false);
        }
        let volume = match self.build_pv(request, created.clone()) {
            Ok(volume) => volume,
            Err(reason) if id.is_empty() || self.read_pv(name).await?.is_some() => {
                return Err(reason.into());
            }
            Err(reason) => {
                self.delete_unused_volume(request, id)
                    .await
                    .map_err(|it| format!("{reason} (cannot delete it: {it})"))?;
                return Err(reason.into());
            }
        };
        capacity_changes.add(CapacityChange::from_pv(&volume));
        let created = Some(Arc::new(created));
        let may_have_pv = Arc::new(ProvisioningRequest {
            never_had_pv: false,
            created,
            ..ProvisioningRequest::clone(request)
        });
        self.unfinished.save(may_have_pv).await?;
        match Api::<PersistentVolume>::all(client.clone()).create_without_parsing(volume).await {
            Ok(()) => {}
            Err(kube::Error::Api(status)) if status.is_already_exists() => {
                // This attempt has written no PV after all.
                self.unfinished.save(Arc::clone(request)).await?;
                return self.finish_with_existing_pv(request, id).await.map(|()| false);
            }
            Err(error) => {
                return Err(match ReconcileError::from_write_error(error) {
                    ReconcileError::ApiServerUnavailable(error) => {
                        ReconcileError::ApiServerUnavailable(format!(
                            "cannot create the PV: {error}"
                        ))
                    }
                    error => format!("cannot create the PV: {error}").into(),
                });
            }
        }
        self.protection.finish_request(request).await?;
        tracing::info!(volume = name, claim = %claim.key, "volume created");
        let note = format!("Successfully provisioned volume {name}");
        events.emit_normal(request.claim.clone(), "ProvisioningSucceeded", &note);
        Ok(true)
    }

    /// Builds the PV for a new volume, as an in-tree PV if the StorageClass names an in-tree
    /// plugin.
    ///
    /// Fails if the PVC cannot use the volume.
    fn build_pv(
        &self,
        request: &ProvisioningRequest,
        created: Volume,
    ) -> Result<Box<PersistentVolume>, String> {
        let ControllerContext { driver, config, .. } = &self.context;
        check_created_volume(request, &created)?;
        let mut volume = request.to_pv(driver, config, created);
        if let Some(kind) = driver.in_tree_plugin_named(&request.class.provisioner) {
            volume = kind.pv_from_csi(volume)?;
        }
        volume.metadata.finalizers.take_if(|_| !config.features.pv_finalizer);
        Ok(Box::new(volume))
    }

    /// Ends a request whose PVC already has a PV.
    ///
    /// If another node has created a different volume for the same PVC, this node's volume is
    /// deleted. Any other volume that the PV does not refer to is reported as a possible leak.
    async fn finish_with_existing_pv(
        &self,
        request: &ProvisioningRequest,
        id: String,
    ) -> Result<(), ReconcileError> {
        let Some(saved) = self.read_pv(&request.name).await? else {
            if self.unfinished.pvc_state(&request.pvc_id()) != PvcState::Bound {
                return Err(ReconcileError::Conflict);
            }
            return self.report_leak(request, Some(&id), "its PVC was bound to another PV").await;
        };
        if self.context.driver.owner_of_pv(&saved) != ObjectOwner::OtherNode {
            if !pv_references::pv_refers_to_volume(&self.context.driver, &saved, &id) {
                return self
                    .report_leak(request, Some(&id), "its PV refers to another volume")
                    .await;
            }
            return self.protection.finish_request(request).await;
        }
        let claim = saved.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        // With the same ID, it could be the same volume.
        if csi_conversion::csi_source(&saved)?.volume_handle != id
            && claim.is_some_and(|claim| claim.uid == request.claim.uid)
        {
            return self.delete_unused_volume(request, id).await;
        }
        self.report_leak(request, Some(&id), "its PV belongs to another node").await
    }

    /// Ends a request with a warning that its volume may exist. The operator then decides whether
    /// to delete the volume.
    pub(super) async fn report_leak(
        &self,
        request: &ProvisioningRequest,
        volume_id: Option<&str>,
        reason: &str,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { driver, events, .. } = &self.context;
        let id = volume_id.map(|id| format!(" with the ID {id}")).unwrap_or_default();
        let node =
            driver.local_node().map(|node| format!(" on node {}", node.name)).unwrap_or_default();
        let text = format!(
            "volume {}{id} may exist{node}, but {reason}; if no PV refers to the volume and nobody \
             needs its data, delete it in the storage system",
            request.name
        );
        events.report_leak(request.claim.clone(), &text);
        self.protection.finish_request(request).await
    }

    /// Deletes a new volume that its PVC cannot use, and ends the request.
    ///
    /// If the volume has a PV or may have had one, a possible leak is reported instead. After a
    /// failure, the request stays unfinished, so the next attempt gets the volume again.
    async fn delete_unused_volume(
        &self,
        request: &ProvisioningRequest,
        volume_id: String,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver_client, .. } = &self.context;
        if !request.never_had_pv
            || !pv_references::list_pvs_of_volume(&self.context, &volume_id).await?.is_empty()
        {
            return self.report_leak(request, Some(&volume_id), "its PVC cannot use it").await;
        }
        let secrets = secrets::read_secret(client, request.secrets.provisioner.as_ref()).await?;
        driver_client
            .call(
                driver_client
                    .controller()
                    .delete_volume(DeleteVolumeRequest { volume_id, secrets }),
            )
            .await?;
        tracing::info!(volume = request.name, "unused volume deleted");
        self.protection.abandon_request(request).await
    }
}

/// Checks that a new volume is large enough for its PVC, and that a clone or restore is not empty.
fn check_created_volume(request: &ProvisioningRequest, created: &Volume) -> Result<(), String> {
    let (size, wanted) = (created.capacity_bytes, requested_bytes(&request.spec)?);
    if size != 0 && size < wanted {
        return Err(format!("the volume has {size} bytes instead of {wanted}"));
    }
    if request.source.is_some() && created.content_source.is_none() {
        return Err(
            "the driver has created an empty volume instead of a clone or restore".to_owned()
        );
    }
    Ok(())
}

/// Returns whether a CreateVolume error code can mean that the source of a clone or restore is on
/// another node.
///
/// Moving the PVC also ties its pod to the source's node, so a transient error is not enough.
fn may_mean_source_on_other_node(code: Code, is_on_node: bool) -> bool {
    match code {
        Code::NotFound | Code::InvalidArgument => true,
        // For a driver that manages all nodes, the selected one may just be full.
        Code::ResourceExhausted => is_on_node,
        _ => false,
    }
}

/// The meaning of a CreateVolume error: whether a volume may exist, and whether another node may
/// help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CreateErrorOutcome {
    /// The driver may have created the volume, or may still be creating it.
    Unknown,
    /// No volume was created. The next attempt may succeed, even after INVALID_ARGUMENT, because
    /// some drivers return that code for a wrong key in a Secret.
    Failed,
    /// No volume was created, but another node may have enough free space.
    NoSpace,
}

impl CreateErrorOutcome {
    /// Classifies a gRPC code from CreateVolume. `can_move` says whether the PVC could get another
    /// node.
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
    fn create_volume_error_codes_are_classified_as_in_external_provisioner() {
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
