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
use crate::volumes::{csi_conversion, secrets};

impl AttachmentReconciler {
    /// Detaches the volume of a deleted VolumeAttachment, and removes our finalizer.
    ///
    /// Returns the updated VolumeAttachment. If the object is now gone, returns its last version
    /// without the finalizer.
    pub(super) async fn detach(
        &self,
        mut attachment: Box<VolumeAttachment>,
    ) -> Result<Box<VolumeAttachment>, ReconcileError> {
        let ControllerContext { client, driver, driver_client, .. } = &self.context;
        if driver.has_capability(PublishUnpublishVolume)
            && let Some((disk, node_id)) = self.detach_target(&attachment).await?
        {
            let request = ControllerUnpublishVolumeRequest {
                volume_id: disk.handle.to_string(),
                node_id: node_id.clone(),
                // Without the secret, a driver could look in another account and find nothing attached.
                secrets: secrets::read_secret(client, disk.secret.as_deref()).await?,
                ..ControllerUnpublishVolumeRequest::default()
            };
            self.report_earlier_machines(&attachment, &disk, &node_id);
            if let Err(error) = driver_client
                .call(driver_client.controller().controller_unpublish_volume(request))
                .await
            {
                Box::pin(self.record_pvc_namespace(&attachment)).await;
                return Err(error);
            }
            let spec = &attachment.spec;
            let (volume, node) = (&spec.source.persistent_volume_name, &spec.node_name);
            tracing::info!(volume, node, "volume detached");
        }
        self.cache.lock().mark_finalized(&attachment);
        // If the status changed first, the next attempt would detach the volume a second time.
        merge_finalizer(client, &*attachment, &attacher_finalizer(driver), false).await?;
        change_finalizer(&mut attachment.metadata, &attacher_finalizer(driver), false);
        if attachment.finalizers().is_empty() {
            return Ok(attachment);
        }
        let status = json!({"attached": false, "attachmentMetadata": null, "detachError": null});
        self.patch_status(&ObjectId::from_object(&*attachment), status).await
    }

    /// Tells the outage detection the namespace of the PVC whose volume has failed to detach.
    ///
    /// This happens only after a failure, so that a successful detach does not have to read the PV.
    async fn record_pvc_namespace(&self, attachment: &VolumeAttachment) {
        if !call_tracking::has_call_namespace()
            && let Ok(volume) = self.source_pv(attachment, false).await
        {
            call_tracking::set_call_namespace(csi_conversion::pvc_namespace(&volume));
        }
    }

    /// Reports a possible leak if a VolumeAttachment has disappeared before its volume was
    /// detached.
    ///
    /// Somebody may have removed the finalizer, or the deletion may have begun just before the
    /// finalizer was added.
    pub(super) fn report_unless_detached(&self, attachment: &VolumeAttachment) {
        let (driver, finalizers) = (&self.context.driver, attachment.finalizers());
        // Another finalizer has kept the object after an earlier attacher detached the volume.
        let was_detached = !is_attached(attachment)
            && !finalizers.is_empty()
            && !finalizers.contains(&attacher_finalizer(driver));
        if driver.owns_attachment(attachment)
            && !was_detached
            && !self.cache.lock().is_finalized(attachment)
        {
            let reason = "its VolumeAttachment was removed before the volume was detached";
            self.report_leak(attachment, None, &annotations::recorded_node_ids(attachment), reason);
        }
    }

    /// Reports a possible leak if the annotations of a VolumeAttachment record any node ID other
    /// than `current_node_id`, because the disk may still be attached to that machine.
    pub(super) fn report_earlier_machines(
        &self,
        attachment: &VolumeAttachment,
        disk: &DiskReference,
        current: &str,
    ) {
        let mut earlier = annotations::recorded_node_ids(attachment);
        earlier.retain(|node_id| node_id != current);
        let reason = annotations::why_attachment_may_be_copy(attachment)
            .unwrap_or("the node has another ID now");
        self.report_leak(attachment, Some(disk), &earlier, reason);
    }

    /// Emits a warning that a disk may still be attached to the given machines, if there are any.
    fn report_leak(
        &self,
        attachment: &VolumeAttachment,
        disk: Option<&DiskReference>,
        node_ids: &[String],
        reason: &str,
    ) {
        if node_ids.is_empty() {
            return;
        }
        let name = attachment.spec.source.persistent_volume_name.as_deref().unwrap_or_default();
        let volume = match disk.cloned().or_else(|| DiskReference::from_annotations(attachment)) {
            Some(disk) => format!("volume {}", disk.handle),
            None => format!("the original volume of PV {name}"),
        };
        let text = format!(
            "{volume} may still be attached to {}, because {reason}; if that machine does not use \
             the volume, detach it in the storage system",
            node_ids.join(" and ")
        );
        self.context.events.report_leak(attachment.object_ref(&()), &text);
    }

    /// Decides which disk to detach from which machine.
    ///
    /// The PV and the CSINode are used if both are still valid. The annotations replace only one of
    /// them, and only if the VolumeAttachment is not a copy. If no detach is safe, this emits a
    /// warning and returns None.
    async fn detach_target(
        &self,
        attachment: &VolumeAttachment,
    ) -> Result<Option<(DiskReference, String)>, ReconcileError> {
        let node = &attachment.spec.node_name;
        let disk = self.attached_disk_of_pv(attachment).await?;
        let registered = self.node_ids.get(&self.context, node).await?;
        let recorded = attachment.annotations().get(NODE_ID_ANNOTATION);
        let doubt = annotations::why_attachment_may_be_copy(attachment);
        let (disk, reason) =
            match (disk, registered, doubt, DiskReference::from_annotations(attachment)) {
                (Some(disk), Some(node_id), ..) => return Ok(Some((disk, node_id))),
                (disk, _, Some(doubt), _) => (disk, doubt),
                (Some(disk), None, None, _) => {
                    let unknown = || format!("node {node} was deleted, and its node ID is unknown");
                    return Ok(Some((disk, recorded.ok_or_else(unknown)?.clone())));
                }
                // The machine is still this cluster's node, so the deletion speaks for that machine.
                (None, Some(node_id), None, Some(disk)) if recorded == Some(&node_id) => {
                    return Ok(Some((disk, node_id)));
                }
                (None, ..) => (None, "the PV was deleted or replaced"),
            };
        let mut machines = annotations::recorded_node_ids(attachment);
        machines.extend(machines.is_empty().then(|| format!("node {node}")));
        self.report_leak(attachment, disk.as_ref(), &machines, reason);
        Ok(None)
    }

    /// Returns the disk of a VolumeAttachment's PV, or None if the PV was deleted or no longer
    /// refers to the disk that was attached.
    ///
    /// A missing PV is an error if the annotations record no disk.
    async fn attached_disk_of_pv(
        &self,
        attachment: &VolumeAttachment,
    ) -> Result<Option<DiskReference>, ReconcileError> {
        let recorded = DiskReference::from_annotations(attachment);
        let name = attachment.spec.source.persistent_volume_name.as_deref();
        let fits = |disk: &DiskReference| match &recorded {
            Some(recorded) => recorded.handle == disk.handle,
            None => annotations::name_matches_handle(attachment, &disk.handle),
        };
        if let Some(disk) = name.and_then(|name| self.disks.get_if_protected(name)).filter(fits) {
            return Ok(Some(disk));
        }
        match self.source_pv(attachment, false).await {
            Err(ReconcileError::Blocked(..)) if recorded.is_some() => Ok(None),
            Err(error) => Err(error),
            Ok(volume) if annotations::pv_has_other_disk(attachment, &volume) => Ok(None),
            Ok(volume) => DiskReference::from_pv(&volume).map(Some),
        }
    }
}
