//! Attaches volumes to nodes and detaches them, as external-attacher does.
//!
//! [`next_step`] derives the work from the state of each VolumeAttachment:
//!
//! - Not attached: the reconciler adds its finalizer to the PV and to the VolumeAttachment, records
//!   the disk and the node ID in [`annotations`], calls ControllerPublishVolume, and sets
//!   `status.attached`.
//! - Attached: nothing is done, unless [`list_volumes_check`] finds that the driver disagrees.
//! - Deleted, with our finalizer: [`detach`] calls ControllerUnpublishVolume, and removes the
//!   finalizer. [`pv_finalizer`] later releases a deleted PV that has no VolumeAttachment left.
//!
//! The finalizer and the annotations are always written before the call, so that each volume that
//! may be attached is detached again. A volume is detached only after its VolumeAttachment was
//! deleted.

mod annotations;
mod detach;
mod list_volumes_check;
mod node_ids;
mod pv_disks;
mod pv_finalizer;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use csi_identity::{ControllerCapability, printable_line};
use csi_proto::csi::v1::ControllerPublishVolumeRequest;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::Patch;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::annotations::DiskReference;
use self::list_volumes_check::AttachmentMismatch;
use self::node_ids::NodeIdCache;
use self::pv_disks::PvDiskIndex;
use crate::api::error::ReconcileError;
use crate::api::event_cause::FailureCause;
use crate::api::metadata::change_finalizer;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::well_known_names::sanitize_name;
use crate::runtime::call_tracking;
use crate::runtime::context::ControllerContext;
use crate::runtime::driver_client::UNKNOWN_OUTCOME_CODES;
use crate::runtime::object_cache::{CacheLookup, ObjectCache};
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::{csi_conversion, secrets};

/// Starts the attacher's work queues and background tasks. They run as long as `watches` runs.
pub(crate) fn start(context: &ControllerContext, watches: &mut SharedWatches) {
    let checks_list_volumes = list_volumes_check::is_supported_by(&context.driver);
    let reconciler = Arc::new(AttachmentReconciler {
        context: context.clone(),
        mismatches: Mutex::default(),
        cache: Mutex::default(),
        node_ids: NodeIdCache::default(),
        disks: PvDiskIndex::watch(&context.driver, checks_list_volumes, watches),
    });
    watches.is_attachment_watch_essential = true;
    let queue = WorkQueue::start(context, watches, Arc::clone(&reconciler));
    list_volumes_check::start(watches, Arc::clone(&reconciler), queue.clone());
    pv_finalizer::start(context, watches);
    watches.attachment_listeners.push(Box::new(move |event| {
        if let Event::Delete(attachment) = event {
            reconciler.report_unless_detached(attachment);
            queue.add_or_cancel(ObjectId::from_object(attachment), false);
        }
        let needs_work =
            |attachment: &_| reconciler.next_step(attachment) != AttachmentStep::Nothing;
        let is_current = reconciler.cache.lock().update(event, needs_work);
        if is_current && let Event::Apply(attachment) | Event::InitApply(attachment) = event {
            queue.on_watch_event(attachment, needs_work(attachment));
        }
    }));
}

/// The next action that the attacher has to take for a VolumeAttachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttachmentStep {
    Nothing,
    Attach,
    /// Call ControllerPublishVolume for a volume that is already attached, to get its current
    /// publish context.
    ///
    /// This is needed if the VolumeAttachment has an attach error, but ListVolumes shows that the
    /// volume is attached.
    RefreshPublishContext,
    /// Remove the attach error of an attached volume whose driver does not list its attachments.
    /// Such an error remains if the response to our last write was lost.
    ClearError,
    Detach,
}

/// Decides the next action for a VolumeAttachment.
///
/// `mismatch` says how the VolumeAttachment differed from the driver's last ListVolumes response.
/// It is None if no difference was found.
fn next_step(
    attachment: &VolumeAttachment,
    driver: &DriverInfo,
    mismatch: Option<AttachmentMismatch>,
) -> AttachmentStep {
    if !driver.owns_attachment(attachment) {
        return AttachmentStep::Nothing;
    }
    if attachment.metadata.deletion_timestamp.is_some() {
        // Without our finalizer, the volume was never attached, or is already detached.
        let has_finalizer = attachment.finalizers().contains(&attacher_finalizer(driver));
        return if has_finalizer { AttachmentStep::Detach } else { AttachmentStep::Nothing };
    }
    if !is_attached(attachment) {
        return AttachmentStep::Attach;
    }
    if has_error(attachment) && !list_volumes_check::is_supported_by(driver) {
        return AttachmentStep::ClearError;
    }
    match mismatch {
        Some(AttachmentMismatch::Lost) => AttachmentStep::Attach,
        Some(AttachmentMismatch::Completed) if has_error(attachment) => {
            AttachmentStep::RefreshPublishContext
        }
        Some(AttachmentMismatch::Completed) | None => AttachmentStep::Nothing,
    }
}

/// Returns whether the status of a VolumeAttachment says that the volume is attached.
fn is_attached(attachment: &VolumeAttachment) -> bool {
    attachment.status.as_ref().is_some_and(|status| status.attached)
}

/// Returns whether a VolumeAttachment's status has an error for its current operation: a detach
/// error if the object is being deleted, and otherwise an attach error.
fn has_error(attachment: &VolumeAttachment) -> bool {
    let is_deleted = attachment.metadata.deletion_timestamp.is_some();
    let Some(status) = &attachment.status else { return false };
    if is_deleted { status.detach_error.is_some() } else { status.attach_error.is_some() }
}

/// Returns the name of the attacher's finalizer for a driver.
///
/// The finalizer keeps a VolumeAttachment until its volume is detached, and keeps a PV as long as a
/// VolumeAttachment refers to the PV.
fn attacher_finalizer(driver: &DriverInfo) -> String {
    format!("external-attacher/{}", sanitize_name(&driver.name))
}

/// The reconciler that attaches and detaches the volume of each VolumeAttachment.
struct AttachmentReconciler {
    context: ControllerContext,
    /// The VolumeAttachments whose status differed from the driver's latest ListVolumes response,
    /// each with the kind of difference.
    mismatches: Mutex<HashMap<ObjectId, AttachmentMismatch>>,
    /// A cache of the VolumeAttachments that wait for an attach or detach. A watch fills the cache,
    /// so that the first attempt does not have to read the object from the API server.
    cache: Mutex<ObjectCache<VolumeAttachment>>,
    node_ids: NodeIdCache,
    disks: PvDiskIndex,
}

impl Reconciler for AttachmentReconciler {
    const QUEUE_NAME: &str = "attachments";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let cached = self.cache.lock().take(&id.key);
        let attachment = match cached {
            CacheLookup::NeedsWork(attachment) => attachment,
            CacheLookup::NeedsNothing if !self.mismatches.lock().contains_key(id) => return Ok(()),
            _ => Box::new(self.attachment_api().get(&id.key.name).await?),
        };
        call_tracking::set_call_node(&attachment.spec.node_name);
        let updated = match self.next_step(&attachment) {
            AttachmentStep::Nothing => attachment,
            AttachmentStep::Attach => {
                attempts.begin_step("attach", &attachment.metadata.uid)?;
                self.attach(&attachment).await?
            }
            AttachmentStep::RefreshPublishContext => {
                attempts.begin_step("attach", &attachment.metadata.uid)?;
                Box::pin(self.refresh_publish_context(&attachment)).await?
            }
            AttachmentStep::ClearError => {
                attempts.begin_step("attach", &attachment.metadata.uid)?;
                Box::pin(self.clear_attach_error(&attachment)).await?
            }
            AttachmentStep::Detach => {
                attempts.begin_step("detach", &attachment.metadata.uid)?;
                self.detach(attachment, attempts).await?
            }
        };
        // The response to our write can show that the object was deleted during the call.
        if next_step(&updated, &self.context.driver, None) != AttachmentStep::Detach {
            self.cache.lock().mark_done(&updated);
        }
        self.mismatches.lock().remove(id);
        Ok(())
    }

    /// Writes an attach or detach error into the status of the VolumeAttachment. Kubernetes copies
    /// the error from there into the events of the pod. A restart of the driver causes only an event,
    /// unless it interrupts the repair of a lost attachment.
    async fn report_failure(&self, id: &ObjectId, step: &'static str, error: &ReconcileError) {
        let ControllerContext { config, events, driver_watch, .. } = &self.context;
        let emit_warning = || {
            let attachment_ref = id.object_reference::<VolumeAttachment>(&());
            events.emit_warning(attachment_ref, "AttachmentFailed", error);
        };
        // During a repair, the status still says `attached`. Only the error tells `status` and the
        // next leader that the disk may be missing, or may have a new publish context.
        let is_repair = self.mismatches.lock().get(id) == Some(&AttachmentMismatch::Lost);
        if driver_watch.is_caused_by_restart(error) && !is_repair {
            emit_warning();
            return;
        }
        let error_code = match error.grpc_code() {
            Some(code) if config.features.attachment_error_codes => Some(code as i32),
            _ => None,
        };
        let volume_error = json!({
            "message": printable_line(&error.to_string()),
            "time": Time(Timestamp::now()),
            "errorCode": error_code,
        });
        let field = if step == "detach" { "detachError" } else { "attachError" };
        let write_result = self.patch_status(id, json!({field: volume_error})).await;
        if matches!(write_result, Err(ReconcileError::ObjectDeleted)) {
            return;
        }
        // An error that does not come from the driver needs an operator, and there may be no pod
        // that shows the error.
        if write_result.is_err() || error.grpc_code().is_none() {
            emit_warning();
        }
    }
}

impl AttachmentReconciler {
    /// Decides whether to attach or detach the volume of a VolumeAttachment, or to do nothing. The
    /// decision takes the driver's latest ListVolumes response into account.
    fn next_step(&self, attachment: &VolumeAttachment) -> AttachmentStep {
        let mismatch = self.mismatches.lock().get(&ObjectId::from_object(attachment)).copied();
        next_step(attachment, &self.context.driver, mismatch)
    }

    /// Calls ControllerPublishVolume again for a volume that is already attached, and writes the
    /// returned publish context into the VolumeAttachment.
    ///
    /// Some drivers reject a second call, and no call is possible if the PV is being deleted, for
    /// example. The volume is attached nevertheless, so the old attach error is cleared. An error
    /// with an unknown outcome, such as a timeout, is returned for a retry, because the publish
    /// context might have changed.
    async fn refresh_publish_context(
        &self,
        attachment: &VolumeAttachment,
    ) -> Result<Box<VolumeAttachment>, ReconcileError> {
        self.context.driver_watch.check_ready()?;
        let request = match self.prepare_publish(attachment).await {
            Err(
                ReconcileError::Failed(_)
                | ReconcileError::Blocked(..)
                | ReconcileError::Forbidden(_),
            ) => {
                return self.clear_attach_error(attachment).await;
            }
            result => result?,
        };
        match self.publish(attachment, request).await {
            Err(ReconcileError::Driver(code, _)) if !UNKNOWN_OUTCOME_CODES.contains(&code) => {
                self.clear_attach_error(attachment).await
            }
            result => result,
        }
    }

    async fn clear_attach_error(
        &self,
        attachment: &VolumeAttachment,
    ) -> Result<Box<VolumeAttachment>, ReconcileError> {
        self.patch_status(&ObjectId::from_object(attachment), json!({"attachError": null})).await
    }

    /// Attaches the volume of a VolumeAttachment, and returns the object with its new status.
    ///
    /// If the driver does not support ControllerPublishVolume, this function only sets
    /// `status.attached` to true. It does not ask the driver again, because the start of every pod
    /// of such a driver would wait for the answer.
    async fn attach(
        &self,
        attachment: &VolumeAttachment,
    ) -> Result<Box<VolumeAttachment>, ReconcileError> {
        let ControllerContext { driver, driver_watch, .. } = &self.context;
        let id = &ObjectId::from_object(attachment);
        driver_watch.check_ready()?;
        if !driver.has_capability(ControllerCapability::PublishUnpublishVolume) {
            return self.patch_status(id, json!({"attached": true, "attachError": null})).await;
        }
        let request = self.prepare_publish(attachment).await?;
        self.publish(attachment, request).await
    }

    /// Writes the finalizers and annotations that must precede ControllerPublishVolume, and returns
    /// the request for that call.
    async fn prepare_publish(
        &self,
        attachment: &VolumeAttachment,
    ) -> Result<ControllerPublishVolumeRequest, ReconcileError> {
        // The VolumeAttachment gets its finalizer last, so that an earlier failure does not block
        // its deletion.
        let pv = self.source_pv(attachment, true).await?;
        call_tracking::set_call_namespace(csi_conversion::pvc_namespace(&pv));
        check_pv_is_attachable(attachment, &pv)?;
        let request = self.build_publish_request(&pv, &attachment.spec.node_name).await?;
        self.protect_attachment(attachment, &DiskReference::from_pv(&pv)?, &request.node_id)
            .await?;
        Ok(request)
    }

    /// Calls ControllerPublishVolume, and returns the VolumeAttachment with its new status.
    async fn publish(
        &self,
        attachment: &VolumeAttachment,
        request: ControllerPublishVolumeRequest,
    ) -> Result<Box<VolumeAttachment>, ReconcileError> {
        let driver_client = &self.context.driver_client;
        let response = driver_client
            .call(driver_client.controller().controller_publish_volume(request))
            .await?;
        let metadata = attachment_metadata_patch(attachment, response.publish_context);
        let status = json!({"attached": true, "attachmentMetadata": metadata, "attachError": null});
        let updated = self.patch_status(&ObjectId::from_object(attachment), status).await?;
        let volume = &attachment.spec.source.persistent_volume_name;
        tracing::info!(volume, node = attachment.spec.node_name, "volume attached");
        Ok(updated)
    }

    /// Builds the ControllerPublishVolume request that attaches a PV's volume to a node. The node's
    /// CSI node ID and the PV's Secret are read from the API server.
    async fn build_publish_request(
        &self,
        pv: &PersistentVolume,
        node: &str,
    ) -> Result<ControllerPublishVolumeRequest, ReconcileError> {
        let ControllerContext { client, driver, config, .. } = &self.context;
        let csi = csi_conversion::csi_source(pv)?.into_owned();
        let Some(node_id) = self.node_ids.get(&self.context, node).await? else {
            return Err(format!("the driver is not registered on node {node}").into());
        };
        let secrets = secrets::read_secret(client, csi.controller_publish_secret_ref.as_ref())
            .await
            .inspect_err(|error| {
                call_tracking::record_secret_failure("ControllerPublishVolume", error);
            })?;
        let capability =
            csi_conversion::volume_capability(pv, driver, &config.settings.default_fstype)?;
        Ok(ControllerPublishVolumeRequest {
            volume_id: csi.volume_handle,
            volume_capability: Some(capability),
            node_id,
            readonly: csi.read_only == Some(true)
                && driver.has_capability(ControllerCapability::PublishReadonly),
            secrets,
            volume_context: csi.volume_attributes.unwrap_or_default().into_iter().collect(),
        })
    }

    /// Adds the attacher's finalizer to a VolumeAttachment, and writes the volume handle, the name
    /// of the Secret and the CSI node ID into its annotations. A later detach needs these values.
    async fn protect_attachment(
        &self,
        attachment: &VolumeAttachment,
        disk: &DiskReference,
        node_id: &str,
    ) -> Result<(), ReconcileError> {
        let mut metadata = attachment.metadata.clone();
        let annotations = annotations::annotation_changes(attachment, disk, node_id);
        let lacks_finalizer =
            change_finalizer(&mut metadata, &attacher_finalizer(&self.context.driver), true);
        // The patch is skipped if possible, because even an empty patch calls admission webhooks.
        if !lacks_finalizer && annotations.is_empty() {
            return Ok(());
        }
        self.report_earlier_machines(attachment, disk, node_id);
        let patch = Patch::Merge(json!({"metadata": {
            "resourceVersion": metadata.resource_version,
            "finalizers": metadata.finalizers,
            "annotations": annotations,
        }}));
        let result = self.attachment_api().patch(&attachment.name_any(), &patch).await;
        result.map(drop).map_err(ReconcileError::from_write_error)
    }

    /// Reads the PV of a VolumeAttachment. If the VolumeAttachment has an `inlineVolumeSpec`
    /// instead of a PV, returns an unnamed PV with that spec.
    ///
    /// If `adds_finalizer` is true, the PV also gets the attacher's finalizer. The response to that
    /// patch contains the PV, so no separate read is needed.
    async fn source_pv(
        &self,
        attachment: &VolumeAttachment,
        adds_finalizer: bool,
    ) -> Result<Box<PersistentVolume>, ReconcileError> {
        let source = &attachment.spec.source;
        if let Some(spec) = &source.inline_volume_spec {
            let spec = Some(spec.clone());
            return Ok(Box::new(PersistentVolume { spec, ..PersistentVolume::default() }));
        }
        let name = source.persistent_volume_name.as_deref().unwrap_or_default();
        let pv_api = Api::<PersistentVolume>::all(self.context.client.clone());
        let finalizer = attacher_finalizer(&self.context.driver);
        // A PV that is being deleted accepts no new finalizer. The caller has a clearer error
        // message for that case than the API server.
        let needs_no_patch = |pv: &PersistentVolume| {
            pv.metadata.deletion_timestamp.is_some() || pv.finalizers().contains(&finalizer)
        };
        let mut patch_error = None;
        if adds_finalizer {
            // A read is better than a patch that changes nothing, which calls admission webhooks.
            if self.disks.get_if_protected(name).is_some()
                && let Some(pv) = pv_api.get_opt(name).await?.filter(needs_no_patch)
            {
                return Ok(Box::new(pv));
            }
            let patch = Patch::Strategic(json!({"metadata": {"finalizers": [finalizer]}}));
            match pv_api.patch(name, &patch).await {
                Ok(pv) => return Ok(Box::new(pv)),
                Err(error) => patch_error = Some(ReconcileError::from_write_error(error)),
            }
        }
        let Some(pv) = pv_api.get_opt(name).await? else {
            let message = format!("PersistentVolume {name} does not exist; create it again");
            return Err(ReconcileError::Blocked(FailureCause::Other, message));
        };
        if needs_no_patch(&pv) {
            return Ok(Box::new(pv));
        }
        match patch_error {
            // The PV was created between the patch and the read.
            Some(ReconcileError::ObjectDeleted) => Err(ReconcileError::Conflict),
            Some(error) => Err(error),
            None => Ok(Box::new(pv)),
        }
    }

    /// Merges fields into the status of a VolumeAttachment, and returns the updated object.
    async fn patch_status(
        &self,
        id: &ObjectId,
        status: Value,
    ) -> Result<Box<VolumeAttachment>, ReconcileError> {
        let patch = Patch::Merge(json!({"metadata": {"uid": id.uid}, "status": status}));
        let result = self.attachment_api().patch_status(&id.key.name, &patch).await;
        result.map(Box::new).map_err(ReconcileError::from_write_error)
    }

    fn attachment_api(&self) -> Api<VolumeAttachment> {
        Api::all(self.context.client.clone())
    }
}

/// Checks that a PV can be attached: the PV is not being deleted, and it still refers to the same
/// disk as when the VolumeAttachment was created.
fn check_pv_is_attachable(
    attachment: &VolumeAttachment,
    pv: &PersistentVolume,
) -> Result<(), String> {
    let name = pv.name_any();
    if pv.metadata.deletion_timestamp.is_some() {
        return Err(format!("PersistentVolume {name} is being deleted"));
    }
    if annotations::pv_has_other_disk(attachment, pv) {
        let advice = "stop the pods that use it, so that Kubernetes deletes this VolumeAttachment; \
                      before you scale a StatefulSet down, check that it has no \
                      `whenScaled: Delete`, which deletes its volumes";
        return Err(format!("PersistentVolume {name} now refers to another disk; {advice}"));
    }
    Ok(())
}

/// Returns the merge patch that replaces `status.attachmentMetadata` with a new publish context.
///
/// A merge patch keeps the keys that it does not mention, so each old key is set to null.
fn attachment_metadata_patch(
    attachment: &VolumeAttachment,
    publish_context: impl IntoIterator<Item = (String, String)>,
) -> Option<BTreeMap<String, Option<String>>> {
    let mut patch = BTreeMap::new();
    if let Some(status) = &attachment.status
        && let Some(old_metadata) = &status.attachment_metadata
    {
        patch.extend(old_metadata.keys().map(|key| (key.clone(), None)));
    }
    patch.extend(publish_context.into_iter().map(|(key, value)| (key, Some(value))));
    (!patch.is_empty()).then_some(patch)
}
