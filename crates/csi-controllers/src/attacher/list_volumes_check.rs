//! Periodically compares the VolumeAttachments with the driver's response to ListVolumes.
//!
//! The comparison finds volumes that somebody has detached in the console of a cloud, and calls
//! that have succeeded after their timeout. A mismatch only decides when the reconciler calls the
//! driver. It never causes a detach.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use csi_identity::ControllerCapability::{
    ListVolumes, ListVolumesPublishedNodes, PublishUnpublishVolume,
};
use csi_proto::csi::v1::ListVolumesRequest;
use k8s_openapi::api::storage::v1::{CSINode, VolumeAttachment};
use kube::ResourceExt;
use tokio::time::{Instant, sleep};

use super::annotations::VOLUME_HANDLE_ANNOTATION;
use super::pv_disks::PvDiskIndex;
use super::{AttachmentReconciler, has_error, is_attached};
use crate::Controller;
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::watch::{InitialSync, WatchSpec};
use crate::api::watch_index::WatchIndex;
use crate::api::well_known_names::NODE_ID_ANNOTATION;
use crate::runtime::context::ControllerContext;
use crate::runtime::queue::WorkQueue;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::DriverInfo;

/// The way in which the driver's ListVolumes response disagrees with a VolumeAttachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttachmentMismatch {
    /// The VolumeAttachment says that the volume is attached, but the driver says that it is not.
    Lost,
    /// The VolumeAttachment has an attach or detach error, but the driver shows that the operation
    /// has succeeded.
    Completed,
}

/// In-memory indexes of the VolumeAttachments, volume handles and CSI node IDs. Watches fill the
/// indexes, so the attacher can check the driver's ListVolumes response against them without any
/// request to the API server.
struct ComparisonInputs {
    attachments: WatchIndex<Arc<ExpectedAttachment>>,
    disks: PvDiskIndex,
    /// The CSI node ID of each node, by the name of the node.
    node_ids: WatchIndex<Box<str>>,
}

/// The fields of a VolumeAttachment that the attacher compares with the driver's ListVolumes
/// response. They are stored only if the volume is attached, or if its last attach or detach has
/// failed.
struct ExpectedAttachment {
    uid: Option<String>,
    state: AttachmentState,
    volume: VolumeReference,
    node_name: Box<str>,
    /// The CSI node ID that the attacher wrote into the VolumeAttachment's annotations before it
    /// attached the volume.
    recorded_node_id: Option<Box<str>>,
}

/// The result of the last attach or detach, according to the status of a VolumeAttachment.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum AttachmentState {
    Attached,
    /// The status says `attached`, but also has an attach error. This happens if the volume was
    /// detached outside Kubernetes, and attaching it again has failed.
    ReattachFailed,
    AttachFailed,
    DetachFailed,
}

/// The volume of a VolumeAttachment, identified by its handle or by its PV.
enum VolumeReference {
    Handle(Box<str>),
    /// The name of the volume's PV. This variant is used if the VolumeAttachment itself does not
    /// contain the volume handle.
    Pv(Box<str>),
}

/// Returns whether a driver supports ControllerPublishVolume, and reports in ListVolumes to which
/// nodes each volume is attached.
pub(super) fn is_supported_by(driver: &DriverInfo) -> bool {
    [PublishUnpublishVolume, ListVolumes, ListVolumesPublishedNodes]
        .into_iter()
        .all(|capability| driver.has_capability(capability))
}

/// Starts the task that periodically compares the VolumeAttachments with the driver's ListVolumes
/// response, if the driver reports attached nodes in ListVolumes.
pub(super) fn start(
    watches: &mut SharedWatches,
    reconciler: Arc<AttachmentReconciler>,
    queue: WorkQueue,
) {
    if !is_supported_by(&reconciler.context.driver) {
        return;
    }
    let inputs = ComparisonInputs::watch(&reconciler.context, watches, reconciler.disks.clone());
    watches.spawn(async move {
        let context = &reconciler.context;
        loop {
            sleep(context.config.cluster.reconcile_sync).await;
            if context.driver_watch.check_ready().is_err() {
                continue;
            }
            match inputs.find_mismatches(context).await {
                Ok(mismatches) => queue_mismatches(mismatches, &reconciler, &queue),
                Err(ReconcileError::CallNotSent) => {}
                Err(error) => tracing::warn!("cannot compare the attached volumes: {error}"),
            }
        }
    });
}

/// Adds the VolumeAttachments whose status differs from the driver's ListVolumes response to the
/// attacher's work queue, and stores the differences in `reconciler`.
fn queue_mismatches(
    mismatches: HashMap<ObjectId, AttachmentMismatch>,
    reconciler: &AttachmentReconciler,
    queue: &WorkQueue,
) {
    let previous = std::mem::replace(&mut *reconciler.mismatches.lock(), mismatches.clone());
    for (id, mismatch) in mismatches {
        if mismatch == AttachmentMismatch::Lost {
            tracing::warn!(attachment = %id.key, "the driver has lost an attachment");
        }
        // The backoff ends only the first time. If the calls keep failing although ListVolumes
        // shows success, they need their backoff.
        let is_new = previous.get(&id) != Some(&mismatch);
        if mismatch == AttachmentMismatch::Completed && is_new {
            queue.end_backoff(id);
        } else {
            queue.add(id);
        }
    }
}

impl ComparisonInputs {
    /// Creates in-memory indexes of the VolumeAttachments and the CSI node IDs, and registers the
    /// watches that keep these indexes up to date.
    fn watch(context: &ControllerContext, watches: &mut SharedWatches, disks: PvDiskIndex) -> Self {
        let inputs =
            Self { attachments: WatchIndex::default(), disks, node_ids: WatchIndex::default() };

        let attachments = inputs.attachments.clone();
        let driver = Arc::clone(&context.driver);
        watches.attachment_listeners.push(Box::new(move |event| {
            attachments.update(event, |attachment| {
                ExpectedAttachment::from_attachment(attachment, &driver).map(Arc::new)
            });
        }));

        let node_ids = inputs.node_ids.clone();
        let driver = Arc::clone(&context.driver);
        let csi_node_watch = WatchSpec {
            objects: Api::<CSINode>::all(context.client.clone()),
            label_selector: None,
            initial_sync: InitialSync::List,
            is_essential: false,
        };
        watches.add_watch(
            csi_node_watch,
            Box::new(move |event| {
                node_ids.update(event, |csi_node| {
                    Some(driver.csi_node_entry(csi_node)?.node_id.as_str().into())
                });
            }),
        );
        inputs
    }

    /// Calls ListVolumes, and returns the VolumeAttachments that disagree with the response.
    async fn find_mismatches(
        &self,
        context: &ControllerContext,
    ) -> Result<HashMap<ObjectId, AttachmentMismatch>, ReconcileError> {
        // Only VolumeAttachments with the same state before and after ListVolumes are compared.
        // Otherwise, a volume that is attached during the call would seem to be lost.
        let attachments_before = self.attachments.values();
        let published = list_published_node_ids(context).await?;
        let states_before: HashSet<_> =
            attachments_before.iter().map(|expected| (&expected.uid, expected.state)).collect();
        let mut mismatches = HashMap::new();
        self.attachments.for_each(|name, expected| {
            if !states_before.contains(&(&expected.uid, expected.state)) {
                return;
            }
            let is_published = self.is_published(expected, &context.driver, &published);
            let mismatch = match (expected.state, is_published) {
                (AttachmentState::Attached | AttachmentState::ReattachFailed, Some(false)) => {
                    AttachmentMismatch::Lost
                }
                (AttachmentState::AttachFailed | AttachmentState::ReattachFailed, Some(true))
                | (AttachmentState::DetachFailed, Some(false)) => AttachmentMismatch::Completed,
                _ => return,
            };
            let id = ObjectId { uid: expected.uid.clone(), ..ObjectId::from_name(name) };
            mismatches.insert(id, mismatch);
        });
        Ok(mismatches)
    }

    /// Returns whether the driver's ListVolumes response shows a VolumeAttachment's volume as
    /// attached to the VolumeAttachment's node.
    ///
    /// Returns None if the volume handle or the node ID is unknown.
    fn is_published(
        &self,
        expected: &ExpectedAttachment,
        driver: &DriverInfo,
        published: &PublishedNodeIds,
    ) -> Option<bool> {
        let node_id = self.node_id_of(expected)?;
        let mut handle = String::from(match &expected.volume {
            VolumeReference::Handle(handle) => handle.clone(),
            VolumeReference::Pv(name) => self.handle_of_pv(name)?,
        });
        // The handle of an in-tree volume may lack parts that only the node ID contains.
        if !published.contains_key(&handle)
            && let Some(plugin) = driver.in_tree_plugin()
            && let Ok(repaired_handle) = plugin.repair_handle(&handle, &node_id)
        {
            handle = repaired_handle;
        }
        let Some(published_node_ids) = published.get(&handle) else { return Some(false) };
        Some(published_node_ids.iter().any(|published_id| **published_id == *node_id))
    }

    /// Returns the CSI node ID of the node that a VolumeAttachment names, or None if the ID is
    /// unknown.
    fn node_id_of(&self, expected: &ExpectedAttachment) -> Option<Box<str>> {
        // The CSINode takes precedence, because another machine may have the node's name by now.
        if let Some(registered_node_id) = self.node_ids.get(&expected.node_name) {
            return Some(registered_node_id);
        }
        // A disk can be detached from a deleted node, but cannot be attached to it.
        let may_use_recorded_id =
            expected.state == AttachmentState::DetachFailed || !self.node_ids.is_complete();
        if may_use_recorded_id { expected.recorded_node_id.clone() } else { None }
    }

    /// Returns the volume handle of a PV, or None if the attacher's watch has not reported that PV.
    /// Logs a warning if the PV is missing although the watch has listed all PVs.
    fn handle_of_pv(&self, pv: &str) -> Option<Box<str>> {
        let disk = self.disks.get(pv);
        if disk.is_none() && self.disks.is_complete() {
            tracing::warn!(pv, "cannot compare an attachment: its PV is missing or unusable");
        }
        Some(disk?.handle)
    }
}

impl ExpectedAttachment {
    /// Extracts from a VolumeAttachment the fields that are compared with the driver's ListVolumes
    /// response.
    ///
    /// Returns None if the VolumeAttachment is for another driver, or if its attach or detach has
    /// neither succeeded nor failed yet.
    fn from_attachment(attachment: &VolumeAttachment, driver: &DriverInfo) -> Option<Self> {
        if !driver.owns_attachment(attachment) {
            return None;
        }
        let is_deleted = attachment.metadata.deletion_timestamp.is_some();
        let annotation = |key: &str| attachment.annotations().get(key).map(String::as_str);
        let recorded_node_id = annotation(NODE_ID_ANNOTATION);
        // The node ID is recorded before the first call.
        let was_driver_called = recorded_node_id.is_some();
        let state = match (is_deleted, is_attached(attachment), has_error(attachment)) {
            (true, _, true) => AttachmentState::DetachFailed,
            (false, true, false) => AttachmentState::Attached,
            (false, true, true) => AttachmentState::ReattachFailed,
            (false, false, true) if was_driver_called => AttachmentState::AttachFailed,
            _ => return None,
        };
        let source = &attachment.spec.source;
        let inline_source = source.inline_volume_spec.as_ref().and_then(|spec| spec.csi.as_ref());
        let inline_handle = inline_source.map(|csi| csi.volume_handle.as_str());
        let pv_name = source.persistent_volume_name.as_deref().unwrap_or_default();
        let volume = match annotation(VOLUME_HANDLE_ANNOTATION).or(inline_handle) {
            Some(handle) => VolumeReference::Handle(handle.into()),
            None => VolumeReference::Pv(pv_name.into()),
        };
        Some(Self {
            uid: attachment.uid(),
            state,
            volume,
            node_name: attachment.spec.node_name.as_str().into(),
            recorded_node_id: recorded_node_id.map(Box::from),
        })
    }
}

/// The IDs of the nodes to which each volume is attached, by volume handle.
type PublishedNodeIds = HashMap<String, Vec<String>>;

/// Reads all pages of ListVolumes, and returns the nodes to which each volume is attached.
async fn list_published_node_ids(
    context: &ControllerContext,
) -> Result<PublishedNodeIds, ReconcileError> {
    let ControllerContext { driver_client, config, .. } = context;
    let mut request =
        ListVolumesRequest { max_entries: config.settings.max_entries, ..Default::default() };
    let mut published = HashMap::new();
    // Tokens are opaque and pages may be empty, so only a timeout can detect an endless list.
    let timeout = config.call_timeout(Controller::Attacher);
    let mut last_progress = Instant::now();
    loop {
        let response =
            driver_client.call(driver_client.controller().list_volumes(request.clone())).await?;
        let volumes_before = published.len();
        for entry in response.entries {
            let node_ids = entry.status.unwrap_or_default().published_node_ids;
            published.insert(entry.volume.unwrap_or_default().volume_id, node_ids);
        }
        if response.next_token.is_empty() {
            return Ok(published);
        }
        if published.len() > volumes_before {
            last_progress = Instant::now();
        } else if last_progress.elapsed() > timeout {
            let message =
                format!("ListVolumes returned more pages, but no new volume for {timeout:?}");
            return Err(message.into());
        }
        request.starting_token = response.next_token;
    }
}
