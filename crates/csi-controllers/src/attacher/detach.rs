//! Detaches the disk of a deleted VolumeAttachment, and reports disks that may stay attached.
//!
//! Kubernetes deletes a VolumeAttachment when its node no longer uses the disk. The deletion does
//! not prove that any other machine has stopped using the disk, and a finalizer that somebody has
//! removed proves nothing at all. In these cases, the attacher only emits a warning.

use csi_identity::ControllerCapability::PublishUnpublishVolume;
use csi_proto::csi::v1::ControllerUnpublishVolumeRequest;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::{Resource, ResourceExt};
use serde_json::json;

use super::annotations::{self, DiskReference};
use super::{AttachmentReconciler, attacher_finalizer, is_attached};
use crate::api::error::ReconcileError;
use crate::api::metadata::{change_finalizer, merge_finalizer};
use crate::api::object_id::ObjectId;
use crate::api::well_known_names::NODE_ID_ANNOTATION;
use crate::runtime::call_tracking;
use crate::runtime::context::ControllerContext;
use crate::runtime::driver_watch::Evidence;
use crate::runtime::queue::RetryState;
use crate::volumes::{csi_conversion, secrets};

/// The arguments of a ControllerUnpublishVolume call: the disk to detach, and the CSI node ID to
/// detach it from.
struct DetachTarget {
    disk: DiskReference,
    node_id: String,
}

impl AttachmentReconciler {
    /// Detaches the volume of a VolumeAttachment that is being deleted, and removes the attacher's
    /// finalizer from that object.
    ///
    /// Returns the updated VolumeAttachment. If the object is now gone, returns its last version
    /// without the finalizer.
    pub(super) async fn detach(
        &self,
        mut attachment: Box<VolumeAttachment>,
        attempts: &mut RetryState,
    ) -> Result<Box<VolumeAttachment>, ReconcileError> {
        let ControllerContext { client, driver, driver_watch, .. } = &self.context;
        if !driver.has_capability(PublishUnpublishVolume) {
            // Our finalizer shows that the driver once had this capability, and attached the disk.
            let capability = PublishUnpublishVolume.as_str_name();
            attempts.require_evidence(&self.context, capability, Evidence::LastingAbsence)?;
            driver_watch.check_ready()?;
            let reason = format!("the driver no longer has {capability}");
            self.report_skipped_detach(&attachment, None, &reason);
        } else if let Some(target) = self.detach_target(&attachment).await? {
            self.unpublish(&attachment, &target).await?;
        }
        self.cache.lock().mark_finalized(&attachment);
        // The finalizer is removed before the status changes. In the other order, a failure in
        // between would make the next attempt detach the volume a second time.
        let finalizer = attacher_finalizer(driver);
        merge_finalizer(client, &*attachment, &finalizer, false).await?;
        change_finalizer(&mut attachment.metadata, &finalizer, false);
        if attachment.finalizers().is_empty() {
            return Ok(attachment);
        }
        let status = json!({
            "attached": false,
            "attachmentMetadata": null,
            "attachError": null,
            "detachError": null,
        });
        self.patch_status(&ObjectId::from_object(&*attachment), status).await
    }

    /// Calls ControllerUnpublishVolume to detach a disk from a machine.
    async fn unpublish(
        &self,
        attachment: &VolumeAttachment,
        target: &DetachTarget,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver_client, .. } = &self.context;
        let DetachTarget { disk, node_id } = target;
        // A missing Secret is an error. Without the Secret, a driver could search another account,
        // find nothing attached, and return success.
        let secrets = secrets::read_secret(client, disk.secret.as_deref()).await?;
        let request = ControllerUnpublishVolumeRequest {
            volume_id: disk.handle.to_string(),
            node_id: node_id.clone(),
            secrets,
            ..ControllerUnpublishVolumeRequest::default()
        };
        self.report_earlier_machines(attachment, disk, node_id);
        let driver_client = driver_client.without_gate();
        let result = driver_client
            .call(driver_client.controller().controller_unpublish_volume(request))
            .await;
        if let Err(error) = result {
            Box::pin(self.record_pvc_namespace(attachment)).await;
            return Err(error);
        }
        let volume = &attachment.spec.source.persistent_volume_name;
        let node = &attachment.spec.node_name;
        tracing::info!(volume, node, "volume detached");
        Ok(())
    }

    /// Tells the detection of storage outages which namespace a failed detach belongs to. This is
    /// the namespace of the volume's PVC. An outage is reported only if calls fail for several
    /// namespaces.
    ///
    /// This function runs only after a failure, so that a successful detach does not have to read
    /// the PV.
    async fn record_pvc_namespace(&self, attachment: &VolumeAttachment) {
        if !call_tracking::has_call_namespace()
            && let Ok(pv) = self.source_pv(attachment, false).await
        {
            call_tracking::set_call_namespace(csi_conversion::pvc_namespace(&pv));
        }
    }

    /// Emits a warning event if a VolumeAttachment has disappeared before the attacher detached its
    /// volume.
    ///
    /// This happens if somebody removes the attacher's finalizer by hand, or if the deletion began
    /// just before that finalizer was added.
    pub(super) fn report_unless_detached(&self, attachment: &VolumeAttachment) {
        let driver = &self.context.driver;
        let finalizers = attachment.finalizers();
        // Another finalizer can keep the object after an earlier attacher has detached the volume.
        let was_detached_earlier = !is_attached(attachment)
            && !finalizers.is_empty()
            && !finalizers.contains(&attacher_finalizer(driver));
        if driver.owns_attachment(attachment)
            && !was_detached_earlier
            && !self.cache.lock().is_finalized(attachment)
        {
            let reason = "its VolumeAttachment was removed before the volume was detached";
            self.report_leak(attachment, None, &annotations::recorded_node_ids(attachment), reason);
        }
    }

    /// Emits a warning event if a disk might still be attached to a machine that had the node's
    /// name earlier. That is the case if the VolumeAttachment's annotations contain a CSI node ID
    /// other than `current_node_id`.
    pub(super) fn report_earlier_machines(
        &self,
        attachment: &VolumeAttachment,
        disk: &DiskReference,
        current_node_id: &str,
    ) {
        let mut earlier_node_ids = annotations::recorded_node_ids(attachment);
        earlier_node_ids.retain(|node_id| node_id != current_node_id);
        let reason = annotations::why_attachment_may_be_copy(attachment)
            .unwrap_or("the node has another ID now");
        self.report_leak(attachment, Some(disk), &earlier_node_ids, reason);
    }

    /// Emits a warning event that a disk might still be attached to `machines`, which are CSI node
    /// IDs. Does nothing if `machines` is empty.
    fn report_leak(
        &self,
        attachment: &VolumeAttachment,
        disk: Option<&DiskReference>,
        machines: &[String],
        reason: &str,
    ) {
        if machines.is_empty() {
            return;
        }
        let pv_name = attachment.spec.source.persistent_volume_name.as_deref().unwrap_or_default();
        let volume = match disk.cloned().or_else(|| DiskReference::from_annotations(attachment)) {
            Some(disk) => format!("volume {}", disk.handle),
            None => format!("the original volume of PV {pv_name}"),
        };
        let message = format!(
            "{volume} may still be attached to {}, because {reason}; if that machine does not use \
             the volume, detach it in the storage system",
            machines.join(" and ")
        );
        self.context.events.report_leak(attachment.object_ref(&()), &message);
    }

    /// Chooses the volume handle and the CSI node ID for detaching the volume of a
    /// VolumeAttachment. If no safe choice exists, emits a warning event and returns None.
    ///
    /// The handle comes from the PV, and the node ID from the CSINode. If one of these two objects
    /// is gone, its value comes from the VolumeAttachment's annotations, provided that they can be
    /// trusted.
    async fn detach_target(
        &self,
        attachment: &VolumeAttachment,
    ) -> Result<Option<DetachTarget>, ReconcileError> {
        let node = &attachment.spec.node_name;
        let pv_disk = self.attached_disk_of_pv(attachment).await?;
        let registered_node_id = self.node_ids.get(&self.context, node).await?;
        if let Some(disk) = &pv_disk
            && let Some(node_id) = registered_node_id
        {
            return Ok(Some(DetachTarget { disk: disk.clone(), node_id }));
        }
        if let Some(reason) = annotations::why_attachment_may_be_copy(attachment) {
            self.report_skipped_detach(attachment, pv_disk.as_ref(), reason);
            return Ok(None);
        }

        let recorded_node_id = attachment.annotations().get(NODE_ID_ANNOTATION);
        // The PV is valid, so the node is gone or no longer has the driver.
        if let Some(disk) = pv_disk {
            let Some(node_id) = recorded_node_id.cloned() else {
                return Err(format!("node {node} was deleted, and its node ID is unknown").into());
            };
            return Ok(Some(DetachTarget { disk, node_id }));
        }
        // The PV is gone or replaced. If the recorded machine is still this cluster's node, the
        // deletion of the VolumeAttachment proves that the machine no longer uses the disk.
        if let Some(node_id) = registered_node_id
            && recorded_node_id == Some(&node_id)
            && let Some(disk) = DiskReference::from_annotations(attachment)
        {
            return Ok(Some(DetachTarget { disk, node_id }));
        }
        self.report_skipped_detach(attachment, None, "the PV was deleted or replaced");
        Ok(None)
    }

    /// Warns that a disk might still be attached, because the attacher has skipped the detach.
    /// `reason` says why the detach would not have been safe.
    fn report_skipped_detach(
        &self,
        attachment: &VolumeAttachment,
        disk: Option<&DiskReference>,
        reason: &str,
    ) {
        let mut machines = annotations::recorded_node_ids(attachment);
        if machines.is_empty() {
            machines.push(format!("node {}", attachment.spec.node_name));
        }
        self.report_leak(attachment, disk, &machines, reason);
    }

    /// Returns the disk of a VolumeAttachment's PV, or None if the PV was deleted or no longer
    /// refers to the disk that was attached.
    ///
    /// A missing PV is an error if the VolumeAttachment's annotations do not contain the volume
    /// handle either.
    async fn attached_disk_of_pv(
        &self,
        attachment: &VolumeAttachment,
    ) -> Result<Option<DiskReference>, ReconcileError> {
        let recorded_disk = DiskReference::from_annotations(attachment);
        let is_attached_disk = |disk: &DiskReference| match &recorded_disk {
            Some(recorded_disk) => recorded_disk.handle == disk.handle,
            None => annotations::name_matches_handle(attachment, &disk.handle),
        };
        if let Some(pv_name) = &attachment.spec.source.persistent_volume_name
            && let Some(watched_disk) = self.disks.get_if_protected(pv_name)
            && is_attached_disk(&watched_disk)
        {
            return Ok(Some(watched_disk));
        }
        match self.source_pv(attachment, false).await {
            // `Blocked` means that the PV does not exist.
            Err(ReconcileError::Blocked(..)) if recorded_disk.is_some() => Ok(None),
            Err(error) => Err(error),
            Ok(pv) if annotations::pv_has_other_disk(attachment, &pv) => Ok(None),
            Ok(pv) => DiskReference::from_pv(&pv).map(Some),
        }
    }
}
