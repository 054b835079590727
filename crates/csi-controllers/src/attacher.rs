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

use csi_identity::ControllerCapability;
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
use crate::api::single_line::to_single_line;
use crate::api::well_known_names::sanitize_name;
use crate::runtime::call_tracking;
use crate::runtime::context::ControllerContext;
use crate::runtime::object_cache::{CacheLookup, ObjectCache};
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::{csi_conversion, secrets};

/// Starts all parts of the attacher. They run as long as `watches` runs.
pub(crate) fn start(context: &ControllerContext, watches: &mut SharedWatches) {
    let attachments = Arc::new(AttachmentReconciler {
        context: context.clone(),
        findings: Mutex::default(),
        cache: Mutex::default(),
        node_ids: NodeIdCache::default(),
        disks: PvDiskIndex::watch(
            &context.driver,
            list_volumes_check::is_supported_by(&context.driver),
            watches,
        ),
    });
    watches.is_attachment_watch_essential = true;
    let queue = WorkQueue::start(context, watches, Arc::clone(&attachments));
    list_volumes_check::start(watches, Arc::clone(&attachments), queue.clone());
    pv_finalizer::start(context, watches);
    watches.attachment_listeners.push(Box::new(move |event| {
        if let Event::Delete(attachment) = event {
            attachments.report_unless_detached(attachment);
            queue.add_or_cancel(ObjectId::from_object(attachment), false);
        }
        let needs_work =
            |attachment: &_| attachments.next_step(attachment) != AttachmentStep::Nothing;
        let is_current = attachments.cache.lock().update(event, needs_work);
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
    /// A lost volume is attached again, although the call has failed. One last call asks for the publish
    /// context, which may have changed.
    Refresh,
    Detach,
}

/// Decides the next action for a VolumeAttachment.
///
/// `mismatch` says how the VolumeAttachment differed from the driver's last ListVolumes response.
fn next_step(
    attachment: &VolumeAttachment,
    driver: &DriverInfo,
    finding: Option<AttachmentMismatch>,
) -> AttachmentStep {
    if !driver.owns_attachment(attachment) {
        return AttachmentStep::Nothing;
    }
    if attachment.metadata.deletion_timestamp.is_none() {
        return match (is_attached(attachment), finding) {
            (false, _) | (true, Some(AttachmentMismatch::Lost)) => AttachmentStep::Attach,
            (true, Some(AttachmentMismatch::Completed)) if has_error(attachment) => {
                AttachmentStep::Refresh
            }
            (true, _) => AttachmentStep::Nothing,
        };
    }
    // Without it, the volume has never been attached, or is detached by now.
    let is_protected = attachment.finalizers().contains(&attacher_finalizer(driver));
    if is_protected { AttachmentStep::Detach } else { AttachmentStep::Nothing }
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
    /// The VolumeAttachments that disagreed with ListVolumes at the last comparison.
    findings: Mutex<HashMap<ObjectId, AttachmentMismatch>>,
    /// The VolumeAttachments from the watch that need work, which save a read in the first attempt.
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
            CacheLookup::NeedsNothing if !self.findings.lock().contains_key(id) => return Ok(()),
            _ => Box::new(self.attachment_api().get(&id.key.name).await?),
        };
        call_tracking::set_call_node(&attachment.spec.node_name);
        let finished = match self.next_step(&attachment) {
            AttachmentStep::Nothing => attachment,
            AttachmentStep::Attach => {
                attempts.begin_step("attach", &attachment.metadata.uid)?;
                self.attach(&attachment).await?
            }
            AttachmentStep::Refresh => {
                attempts.begin_step("attach", &attachment.metadata.uid)?;
                Box::pin(self.refresh_publish_context(&attachment)).await?
            }
            AttachmentStep::Detach => {
                attempts.begin_step("detach", &attachment.metadata.uid)?;
                self.detach(attachment).await?
            }
        };
        // The response to our write can show a deletion that came during the call.
        if next_step(&finished, &self.context.driver, None) != AttachmentStep::Detach {
            self.cache.lock().mark_done(&finished);
        }
        self.findings.lock().remove(id);
        Ok(())
    }

    /// Writes the error into the status of the VolumeAttachment, from where Kubernetes copies it to
    /// the events of the pod.
    async fn report_failure(&self, id: &ObjectId, step: &'static str, error: &ReconcileError) {
        let ControllerContext { config, events, .. } = &self.context;
        let code = error
            .grpc_code()
            .filter(|_| config.features.attachment_error_codes)
            .map(|code| code as i32);
        let (message, time) = (error.to_string(), Time(Timestamp::now()));
        let value = json!({"message": to_single_line(&message), "time": time, "errorCode": code});
        let field = if step == "detach" { "detachError" } else { "attachError" };
        let saved = self.patch_status(id, json!({field: value})).await;
        // What does not come from the driver needs an operator, and there may be no pod.
        if !matches!(saved, Err(ReconcileError::ObjectDeleted))
            && (saved.is_err() || error.grpc_code().is_none())
        {
            events.emit_warning(
                id.object_reference::<VolumeAttachment>(&()),
                "AttachmentFailed",
                error,
            );
        }
    }
}

impl AttachmentReconciler {
    /// Decides the next action for a VolumeAttachment, using the last comparison with ListVolumes.
    fn next_step(&self, attachment: &VolumeAttachment) -> AttachmentStep {
        let finding = self.findings.lock().get(&ObjectId::from_object(attachment)).copied();
        next_step(attachment, &self.context.driver, finding)
    }

    /// Attaches a volume that is already attached, to get its current publish context.
    ///
    /// Some drivers reject that call, so the old attach error is cleared even if the driver fails.
    async fn refresh_publish_context(
        &self,
        attachment: &VolumeAttachment,
    ) -> Result<Box<VolumeAttachment>, ReconcileError> {
        match self.attach(attachment).await {
            Err(ReconcileError::Driver(..)) => {
                self.patch_status(&ObjectId::from_object(attachment), json!({"attachError": null}))
                    .await
            }
            result => result,
        }
    }

    /// Attaches the volume of a VolumeAttachment, and returns the object with its new status.
    ///
    /// If the driver does not attach volumes, only the status is written.
    async fn attach(
        &self,
        attachment: &VolumeAttachment,
    ) -> Result<Box<VolumeAttachment>, ReconcileError> {
        let ControllerContext { client, driver, driver_client, config, driver_watch, .. } =
            &self.context;
        let (id, node) = (&ObjectId::from_object(attachment), &attachment.spec.node_name);
        driver_watch.check_ready()?;
        if !driver.has_capability(ControllerCapability::PublishUnpublishVolume) {
            return self.patch_status(id, json!({"attached": true, "attachError": null})).await;
        }
        // What fails before the VolumeAttachment is protected does not keep it from being deleted.
        let volume = self.source_pv(attachment, true).await?;
        let name = volume.name_any();
        call_tracking::set_call_namespace(csi_conversion::pvc_namespace(&volume));
        if volume.metadata.deletion_timestamp.is_some() {
            return Err(format!("PersistentVolume {name} is being deleted").into());
        }
        if annotations::pv_has_other_disk(attachment, &volume) {
            let advice =
                "stop the pods that use it, so that Kubernetes deletes this VolumeAttachment";
            return Err(
                format!("PersistentVolume {name} now refers to another disk; {advice}").into()
            );
        }
        let csi = csi_conversion::csi_source(&volume)?.into_owned();
        let node_id = self.node_ids.get(&self.context, node).await?;
        let node_id =
            node_id.ok_or_else(|| format!("the driver is not registered on node {node}"))?;
        let secrets = secrets::read_secret(client, csi.controller_publish_secret_ref.as_ref())
            .await
            .inspect_err(|error| {
                call_tracking::record_secret_failure("ControllerPublishVolume", error);
            })?;
        let request = ControllerPublishVolumeRequest {
            volume_id: csi.volume_handle,
            volume_capability: Some(csi_conversion::volume_capability(
                &volume,
                driver,
                &config.default_fstype,
            )?),
            node_id,
            readonly: csi.read_only == Some(true)
                && driver.has_capability(ControllerCapability::PublishReadonly),
            secrets,
            volume_context: csi.volume_attributes.unwrap_or_default().into_iter().collect(),
        };
        self.protect_attachment(attachment, &DiskReference::from_pv(&volume)?, &request.node_id)
            .await?;

        let response = driver_client
            .call(driver_client.controller().controller_publish_volume(request))
            .await?;
        // The patch is merged, so it has to remove the keys of an earlier response.
        let old = attachment.status.iter().flat_map(|it| it.attachment_metadata.iter().flatten());
        let mut context: BTreeMap<_, _> = old.map(|(key, _)| (key.clone(), None)).collect();
        context.extend(response.publish_context.into_iter().map(|(key, value)| (key, Some(value))));
        let context = (!context.is_empty()).then_some(context);
        let status = json!({"attached": true, "attachmentMetadata": context, "attachError": null});
        let saved = self.patch_status(id, status).await?;
        tracing::info!(volume = name, node, "volume attached");
        Ok(saved)
    }

    /// Adds the finalizer to a VolumeAttachment, and records the disk and the node ID in its
    /// annotations.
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
        // Even a patch that changes nothing goes through admission webhooks.
        if !lacks_finalizer && annotations.is_empty() {
            return Ok(());
        }
        self.report_earlier_machines(attachment, disk, node_id);
        let patch = Patch::Merge(json!({"metadata": {
            "resourceVersion": metadata.resource_version,
            "finalizers": metadata.finalizers,
            "annotations": annotations,
        }}));
        let saved = self.attachment_api().patch(&attachment.name_any(), &patch).await;
        saved.map(drop).map_err(ReconcileError::from_write_error)
    }

    /// Reads the PV of a VolumeAttachment. For an inline volume, returns a PV without a name.
    ///
    /// If `adds_finalizer` is true, the PV also gets our finalizer. The response to that patch
    /// contains the PV, which saves a read.
    async fn source_pv(
        &self,
        attachment: &VolumeAttachment,
        protects: bool,
    ) -> Result<Box<PersistentVolume>, ReconcileError> {
        let source = &attachment.spec.source;
        if let Some(spec) = &source.inline_volume_spec {
            let spec = Some(spec.clone());
            return Ok(Box::new(PersistentVolume { spec, ..PersistentVolume::default() }));
        }
        let name = source.persistent_volume_name.as_deref().unwrap_or_default();
        let volumes = Api::<PersistentVolume>::all(self.context.client.clone());
        let finalizer = attacher_finalizer(&self.context.driver);
        let is_settled = |volume: &PersistentVolume| {
            // One that is being deleted takes no new finalizer, and the caller says that better.
            volume.metadata.deletion_timestamp.is_some() || volume.finalizers().contains(&finalizer)
        };
        // Even a patch that changes nothing waits for admission webhooks.
        if protects
            && self.disks.get_if_protected(name).is_some()
            && let Some(volume) = volumes.get_opt(name).await?.filter(is_settled)
        {
            return Ok(Box::new(volume));
        }
        let mut refusal = None;
        if protects {
            let patch = Patch::Strategic(json!({"metadata": {"finalizers": [finalizer]}}));
            match volumes.patch(name, &patch).await {
                Ok(volume) => return Ok(Box::new(volume)),
                Err(error) => refusal = Some(ReconcileError::from_write_error(error)),
            }
        }
        let missing = || {
            let text = format!("PersistentVolume {name} does not exist; create it again");
            ReconcileError::Blocked(FailureCause::Other, text)
        };
        let volume = volumes.get_opt(name).await?.ok_or_else(missing)?;
        match refusal.filter(|_| !is_settled(&volume)) {
            Some(ReconcileError::ObjectDeleted) => Err(ReconcileError::Conflict),
            Some(error) => Err(error),
            None => Ok(Box::new(volume)),
        }
    }

    /// Merges fields into the status of a VolumeAttachment, and returns the updated object.
    async fn patch_status(
        &self,
        id: &ObjectId,
        status: Value,
    ) -> Result<Box<VolumeAttachment>, ReconcileError> {
        let patch = Patch::Merge(json!({"metadata": {"uid": id.uid}, "status": status}));
        let saved = self.attachment_api().patch_status(&id.key.name, &patch).await;
        saved.map(Box::new).map_err(ReconcileError::from_write_error)
    }

    fn attachment_api(&self) -> Api<VolumeAttachment> {
        Api::all(self.context.client.clone())
    }
}
