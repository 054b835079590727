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

/// The VolumeAttachments, disks and node IDs from the watches, so that a comparison with
/// ListVolumes needs no request to the API server.
struct ComparisonInputs {
    attachments: WatchIndex<Arc<ExpectedAttachment>>,
    disks: PvDiskIndex,
    /// The driver's ID of each node, by the name of the node.
    node_ids: WatchIndex<Box<str>>,
}

/// The fields of a VolumeAttachment that are compared with ListVolumes. They are kept only if the
/// volume is attached, or if its last call has failed.
struct ExpectedAttachment {
    uid: Option<String>,
    state: AttachmentState,
    volume: VolumeReference,
    node: Box<str>,
    /// What the attachment has recorded.
    node_id: Option<Box<str>>,
}

/// The result of the last attach or detach, according to the status of a VolumeAttachment.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum AttachmentState {
    Attached,
    /// The driver had lost the attachment, and attaching the volume again has failed.
    ReattachFailed,
    AttachFailed,
    DetachFailed,
}

/// The volume of a VolumeAttachment, identified by its handle or by its PV.
enum VolumeReference {
    Handle(Box<str>),
    /// The name of the PV, which is used if the VolumeAttachment records no volume handle.
    Pv(Box<str>),
}

/// Returns whether a driver attaches volumes, and lists the nodes to which they are attached.
pub(super) fn is_supported_by(driver: &DriverInfo) -> bool {
    [PublishUnpublishVolume, ListVolumes, ListVolumesPublishedNodes]
        .into_iter()
        .all(|it| driver.has_capability(it))
}

/// Starts the task that periodically compares the VolumeAttachments with ListVolumes, if the driver
/// supports that.
pub(super) fn start(
    watches: &mut SharedWatches,
    attachments: Arc<AttachmentReconciler>,
    queue: WorkQueue,
) {
    if !is_supported_by(&attachments.context.driver) {
        return;
    }
    let known = ComparisonInputs::watch(&attachments.context, watches, attachments.disks.clone());
    watches.spawn(async move {
        let context = &attachments.context;
        loop {
            sleep(context.config.reconcile_sync).await;
            if context.driver_watch.check_ready().is_err() {
                continue;
            }
            match known.find_mismatches(context).await {
                Ok(findings) => queue_mismatches(findings, &attachments, &queue),
                Err(error) => tracing::warn!("cannot compare the attached volumes: {error}"),
            }
        }
    });
}

/// Passes the result of a comparison to the reconciler, and queues the affected VolumeAttachments.
fn queue_mismatches(
    findings: HashMap<ObjectId, AttachmentMismatch>,
    attachments: &AttachmentReconciler,
    queue: &WorkQueue,
) {
    let earlier = std::mem::replace(&mut *attachments.findings.lock(), findings.clone());
    for (id, finding) in findings {
        if finding == AttachmentMismatch::Lost {
            tracing::warn!(attachment = %id.key, "the driver has lost an attachment");
        }
        // If the calls keep failing although the list shows success, they need their backoff.
        if finding == AttachmentMismatch::Completed && earlier.get(&id) != Some(&finding) {
            queue.end_backoff(id);
        } else {
            queue.add(id);
        }
    }
}

impl ComparisonInputs {
    /// Creates the indexes, which the watches of VolumeAttachments and CSINodes keep up to date.
    fn watch(context: &ControllerContext, watches: &mut SharedWatches, disks: PvDiskIndex) -> Self {
        let (attachments, node_ids) = (WatchIndex::default(), WatchIndex::default());
        let (index, driver) = (attachments.clone(), Arc::clone(&context.driver));
        watches.attachment_listeners.push(Box::new(move |event| {
            index.update(event, |attachment| {
                ExpectedAttachment::from_attachment(attachment, &driver).map(Arc::new)
            });
        }));
        let (index, driver) = (node_ids.clone(), Arc::clone(&context.driver));
        let objects = Api::<CSINode>::all(context.client.clone());
        watches.add_watch(
            WatchSpec {
                objects,
                label_selector: None,
                initial_sync: InitialSync::List,
                is_essential: false,
            },
            Box::new(move |event| {
                index.update(event, |node| {
                    Some(driver.csi_node_entry(node)?.node_id.as_str().into())
                });
            }),
        );
        Self { attachments, disks, node_ids }
    }

    /// Calls ListVolumes, and returns the VolumeAttachments that disagree with the response.
    async fn find_mismatches(
        &self,
        context: &ControllerContext,
    ) -> Result<HashMap<ObjectId, AttachmentMismatch>, ReconcileError> {
        // In the other order, volumes that are attached meanwhile would seem to be lost.
        let before = self.attachments.values();
        let published = list_published_node_ids(context).await?;
        let before: HashSet<_> =
            before.iter().map(|expected| (&expected.uid, expected.state)).collect();
        let mut findings = HashMap::new();
        self.attachments.for_each(|name, expected| {
            if !before.contains(&(&expected.uid, expected.state)) {
                return;
            }
            let is_published = self.is_published(expected, &context.driver, &published);
            let finding = match (expected.state, is_published) {
                (AttachmentState::Attached | AttachmentState::ReattachFailed, Some(false)) => {
                    AttachmentMismatch::Lost
                }
                (AttachmentState::AttachFailed | AttachmentState::ReattachFailed, Some(true))
                | (AttachmentState::DetachFailed, Some(false)) => AttachmentMismatch::Completed,
                _ => return,
            };
            findings.insert(
                ObjectId { uid: expected.uid.clone(), ..ObjectId::from_name(name) },
                finding,
            );
        });
        Ok(findings)
    }

    /// Returns whether ListVolumes shows the volume of a VolumeAttachment on its node.
    ///
    /// Returns None if the volume handle or the node ID is unknown.
    fn is_published(
        &self,
        expected: &ExpectedAttachment,
        driver: &DriverInfo,
        published: &PublishedNodeIds,
    ) -> Option<bool> {
        // Another machine may have the name of the node by now.
        let node_id = self.node_ids.get(&expected.node);
        // A disk can be detached from a deleted node, but not attached to it.
        let trusts_record =
            expected.state == AttachmentState::DetachFailed || !self.node_ids.is_complete();
        let node_id = if trusts_record { node_id.or(expected.node_id.clone()) } else { node_id }?;
        let handle = String::from(match &expected.volume {
            VolumeReference::Handle(handle) => handle.clone(),
            VolumeReference::Pv(name) => self.handle_of_pv(name)?,
        });
        // The ID of an in-tree volume may lack what only the ID of its node says.
        let kind = driver.in_tree_plugin().filter(|_| !published.contains_key(&handle));
        let handle =
            kind.and_then(|kind| kind.repair_handle(&handle, &node_id).ok()).unwrap_or(handle);
        Some(published.get(&handle).is_some_and(|nodes| nodes.iter().any(|it| **it == *node_id)))
    }

    /// Returns the volume handle of a PV from the watch, and logs a warning if the PV is missing.
    fn handle_of_pv(&self, pv: &str) -> Option<Box<str>> {
        let disk = self.disks.get(pv);
        if disk.is_none() && self.disks.is_complete() {
            tracing::warn!(pv, "cannot compare an attachment: its PV is missing or unusable");
        }
        Some(disk?.handle)
    }
}

impl ExpectedAttachment {
    /// Extracts the fields for the comparison from a VolumeAttachment.
    ///
    /// Returns None if the VolumeAttachment is for another driver, or has no result to compare yet.
    fn from_attachment(attachment: &VolumeAttachment, driver: &DriverInfo) -> Option<Self> {
        if !driver.owns_attachment(attachment) {
            return None;
        }
        let is_deleted = attachment.metadata.deletion_timestamp.is_some();
        // The annotation is written before the first call.
        let was_called = attachment.annotations().contains_key(NODE_ID_ANNOTATION);
        let state = match (is_deleted, is_attached(attachment), has_error(attachment)) {
            (true, _, true) => AttachmentState::DetachFailed,
            (false, true, false) => AttachmentState::Attached,
            (false, true, true) => AttachmentState::ReattachFailed,
            (false, false, true) if was_called => AttachmentState::AttachFailed,
            _ => return None,
        };
        let [handle, node_id]: [Option<Box<str>>; 2] =
            [VOLUME_HANDLE_ANNOTATION, NODE_ID_ANNOTATION]
                .map(|key| Some(attachment.annotations().get(key)?.as_str().into()));
        let source = &attachment.spec.source;
        let inline = source.inline_volume_spec.as_ref().and_then(|spec| spec.csi.as_ref());
        let handle = handle.or_else(|| Some(inline?.volume_handle.as_str().into()));
        let pv = source.persistent_volume_name.as_deref().unwrap_or_default();
        let volume = handle.map_or_else(|| VolumeReference::Pv(pv.into()), VolumeReference::Handle);
        let node = attachment.spec.node_name.as_str().into();
        Some(Self { uid: attachment.uid(), state, volume, node, node_id })
    }
}

/// The IDs of the nodes to which each volume is attached, by volume handle.
type PublishedNodeIds = HashMap<String, Vec<String>>;

/// Reads all pages of ListVolumes, and returns the nodes to which each volume is attached.
async fn list_published_node_ids(
    context: &ControllerContext,
) -> Result<PublishedNodeIds, ReconcileError> {
    let plugin = &context.driver_client;
    let max_entries = context.config.max_entries;
    let mut request = ListVolumesRequest { max_entries, ..Default::default() };
    let mut volumes = HashMap::new();
    // Tokens are opaque and pages may be empty, so only time shows that a list has no end.
    let (limit, mut last_progress) =
        (context.config.call_timeout(Controller::Attacher), Instant::now());
    loop {
        let response = plugin.call(plugin.controller().list_volumes(request.clone())).await?;
        let known = volumes.len();
        for entry in response.entries {
            let nodes = entry.status.unwrap_or_default().published_node_ids;
            volumes.insert(entry.volume.unwrap_or_default().volume_id, nodes);
        }
        if response.next_token.is_empty() {
            return Ok(volumes);
        }
        if volumes.len() > known {
            last_progress = Instant::now();
        } else if last_progress.elapsed() > limit {
            let text = format!("ListVolumes returned more pages, but no new volume for {limit:?}");
            return Err(text.into());
        }
        request.starting_token = response.next_token;
    }
}
