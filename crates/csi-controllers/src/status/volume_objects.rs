//! Finds out what a PV, a VolumeAttachment or a VolumeSnapshotContent waits for.
//!
//! A *wait* is an entry of the status report for an operation that has not finished.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::common_fields::{LenientTime, PartialMetadata, PartialObject};
use super::consumer_pods::{ConsumerPod, DriverVolume, PodStage};
use super::node_topology::{NodeHealth, NodeTopology, PvNodeAffinity};
use super::waiting::{ObservedWait, Operation, StuckAfter};
use crate::api::well_known_names::{
    MIGRATED_TO_ANNOTATION, PROVISIONED_BY_ANNOTATION, PROVISIONER_FINALIZER,
};

/// The annotations with which the snapshot-controller allows the deletion of a
/// VolumeSnapshotContent or a VolumeGroupSnapshotContent.
const BEING_DELETED_ANNOTATIONS: [&str; 2] = [
    "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted",
    "groupsnapshot.storage.kubernetes.io/volumegroupsnapshot-being-deleted",
];

/// The fields of a PV that show its driver, its PVC, its nodes and its phase.
pub(super) type PartialPv = PartialObject<PvSpec, PvStatus>;
/// The fields of a VolumeAttachment that show its PV, its node and its progress.
pub(super) type PartialAttachment = PartialObject<AttachmentSpec, AttachmentStatus>;
/// The fields of a VolumeSnapshotContent or VolumeGroupSnapshotContent that show its driver, its
/// snapshot and its progress.
pub(super) type PartialSnapshotContent = PartialObject<PartialContentSpec, PartialContentStatus>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PvSpec {
    csi: Option<PvCsiSource>,
    claim_ref: Option<PartialMetadata>,
    persistent_volume_reclaim_policy: String,
    node_affinity: PvNodeAffinity,
}

#[derive(Deserialize)]
struct PvCsiSource {
    driver: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PvStatus {
    phase: String,
    message: Option<String>,
    last_phase_transition_time: LenientTime,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct AttachmentSpec {
    attacher: String,
    node_name: String,
    source: AttachmentSource,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AttachmentSource {
    persistent_volume_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct AttachmentStatus {
    attached: bool,
    attach_error: Option<StatusError>,
    detach_error: Option<StatusError>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PartialContentSpec {
    driver: String,
    #[serde(rename = "volumeSnapshotRef", alias = "volumeGroupSnapshotRef")]
    snapshot_ref: PartialMetadata,
    source: PartialContentSource,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PartialContentSource {
    snapshot_handle: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PartialContentStatus {
    ready_to_use: Option<bool>,
    creation_time: Option<IgnoredAny>,
    error: Option<StatusError>,
}

/// An error in the status of a VolumeAttachment, a VolumeSnapshot or a VolumeSnapshotContent.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StatusError {
    pub(super) message: String,
    time: LenientTime,
}

/// A PV, and a node to which the PV is attached.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PvOnNode {
    pub(super) pv: String,
    pub(super) node: String,
}

impl PartialPv {
    /// Returns the PV's name and CSI driver, or `None` if the PV is neither a CSI volume nor an
    /// in-tree volume that was migrated to CSI.
    pub(super) fn csi_volume(&self) -> Option<DriverVolume> {
        let driver = match &self.spec.csi {
            Some(csi) => &csi.driver,
            None => self.metadata.annotations.get(MIGRATED_TO_ANNOTATION)?,
        };
        Some(DriverVolume { driver: driver.clone(), name: self.metadata.name.clone() })
    }

    /// Returns the name of the provisioner that created the PV.
    pub(super) fn provisioner(&self) -> Option<&str> {
        self.metadata.annotations.get(PROVISIONED_BY_ANNOTATION).map(String::as_str)
    }

    /// Returns the PVC to which the PV is, was or will be bound, as `namespace/name`.
    pub(super) fn pvc_name(&self) -> Option<String> {
        self.spec.claim_ref.as_ref().map(PartialMetadata::full_name)
    }

    pub(super) fn is_bound(&self) -> bool {
        self.status.phase == "Bound"
    }

    /// Returns an entry for the status report if a CSI PV waits for its deletion, or for a ready
    /// node that matches its node affinity.
    ///
    /// `pod` is a pod that uses the PV's PVC and is not running.
    pub(super) fn pending_wait(
        &self,
        topology: &NodeTopology,
        pod: Option<&ConsumerPod>,
    ) -> Option<ObservedWait> {
        let volume = self.csi_volume()?;
        if self.is_bound() {
            self.node_wait(volume, topology, pod)
        } else {
            self.deletion_wait(volume, topology)
        }
    }

    /// Returns an entry for the status report if no ready node matches the node affinity of a bound
    /// PV. `pod` is a pod that waits for the PV. Without a waiting pod, the PV is reported only if
    /// it needs one particular node, and that node was deleted.
    fn node_wait(
        &self,
        volume: DriverVolume,
        topology: &NodeTopology,
        pod: Option<&ConsumerPod>,
    ) -> Option<ObservedWait> {
        let unmet = topology.unmet_affinity(&self.spec.node_affinity)?;
        let mut wait =
            ObservedWait::new(&volume.driver, Operation::Node, volume.name, &self.metadata.uid);
        let Some(pod) = pod.filter(|pod| pod.stage != PodStage::Unmounting) else {
            if unmet.needs_specific_node && unmet.health == NodeHealth::Missing {
                return Some(wait.with_reason(StuckAfter::Never, &unmet.reason));
            }
            return None;
        };
        wait.waiting.pod = Some(pod.name.clone());
        let stuck_after =
            if unmet.needs_specific_node { StuckAfter::Immediately } else { StuckAfter::Never };
        Some(wait.since(pod.since).with_reason(stuck_after, &unmet.reason))
    }

    /// Returns an entry for the status report if an unbound PV waits for DeleteVolume, or for the
    /// provisioner or attacher to remove a finalizer.
    fn deletion_wait(&self, volume: DriverVolume, topology: &NodeTopology) -> Option<ObservedWait> {
        let Self { metadata, spec, status } = self;
        // A central controller needs no node to delete a volume. So a missing node explains the
        // wait only if the volume is local to that node.
        let reason = match topology.unmet_affinity(&spec.node_affinity) {
            Some(unmet) if unmet.needs_specific_node => unmet.reason,
            _ => String::new(),
        };
        // API servers before 1.29 lack `lastPhaseTransitionTime`. Before 1.25, the last write in
        // `managedFields` can be the binding, so that time counts only if the node is missing too.
        let estimated_release = if reason.is_empty() { None } else { metadata.last_write_time() };
        let released_at = status.last_phase_transition_time.0.or(estimated_release);
        let deleted_at = metadata.deletion_timestamp.0;
        let has_csi_finalizer = metadata.finalizers.iter().any(|finalizer| {
            finalizer == PROVISIONER_FINALIZER || finalizer.starts_with("external-attacher/")
        });
        if deleted_at.is_some() && !has_csi_finalizer {
            // The driver's controllers are done, and an unrelated finalizer keeps the PV.
            return None;
        }
        let is_released = matches!(status.phase.as_str(), "Released" | "Failed");
        let since = if is_released && spec.persistent_volume_reclaim_policy == "Delete" {
            released_at.or(deleted_at)
        } else if deleted_at.is_some() {
            released_at.max(deleted_at)
        } else {
            return None;
        };

        let error = if status.phase == "Failed" { status.message.as_deref() } else { None };
        let wait = ObservedWait::new(&volume.driver, Operation::Delete, volume.name, &metadata.uid);
        Some(wait.since(since).with_reason(StuckAfter::OneMinute, &reason).with_error(error))
    }
}

impl PartialAttachment {
    /// Returns the PV and the node, if the VolumeAttachment is attached, has no error, and is not
    /// being deleted.
    pub(super) fn attached_pv(&self) -> Option<PvOnNode> {
        let is_stable = self.status.attached
            && self.status.attach_error.is_none()
            && self.metadata.deletion_timestamp.0.is_none();
        if !is_stable {
            return None;
        }
        let pv = self.spec.source.persistent_volume_name.clone()?;
        Some(PvOnNode { pv, node: self.spec.node_name.clone() })
    }

    /// Returns an entry for the status report if the VolumeAttachment waits to be attached or
    /// detached. Also returns an entry if it is marked as attached, but has an `attachError`
    /// because the storage backend no longer has the volume attached.
    pub(super) fn pending_wait(&self) -> Option<ObservedWait> {
        let Self { metadata, status, .. } = self;
        let deleted_at = metadata.deletion_timestamp.0;
        if deleted_at.is_some() {
            let error = status.detach_error.as_ref().map(|error| error.message.as_str());
            return Some(self.new_wait(Operation::Detach).since(deleted_at).with_error(error));
        }
        if status.attached {
            let error = status.attach_error.as_ref()?;
            let reason = format!("the storage has lost the attachment: {}", error.message);
            let wait = self.new_wait(Operation::Attach).since(error.time.0);
            // Even a transient error counts at once, because a pod may be using the volume.
            return Some(wait.with_reason(StuckAfter::Immediately, &reason));
        }
        let error = status.attach_error.as_ref().map(|error| error.message.as_str());
        let created_at = metadata.creation_timestamp.0;
        Some(self.new_wait(Operation::Attach).since(created_at).with_error(error))
    }

    /// Creates the status report's entry for this VolumeAttachment. The entry shows the name of the
    /// PV, or the VolumeAttachment's own name if it has no PV.
    fn new_wait(&self, operation: Operation) -> ObservedWait {
        let Self { metadata, spec, .. } = self;
        let name = spec.source.persistent_volume_name.as_ref().unwrap_or(&metadata.name);
        let mut wait = ObservedWait::new(&spec.attacher, operation, name.clone(), &metadata.uid);
        wait.waiting.node = Some(spec.node_name.clone());
        wait
    }
}

impl PartialSnapshotContent {
    pub(super) fn driver(&self) -> &str {
        &self.spec.driver
    }

    /// Returns the reference to the VolumeSnapshot or VolumeGroupSnapshot that this object is for.
    pub(super) fn snapshot_ref(&self) -> &PartialMetadata {
        &self.spec.snapshot_ref
    }

    /// Returns an entry for the status report if the driver still has to take, finish or delete the
    /// snapshot.
    pub(super) fn pending_wait(&self) -> Option<ObservedWait> {
        let Self { metadata, status, .. } = self;
        if metadata.deletion_timestamp.0.is_some() {
            return self.deletion_wait();
        }
        if status.ready_to_use == Some(true) {
            return None;
        }
        let mut wait = self.new_wait(Operation::Snapshot).since(metadata.creation_timestamp.0);
        if status.creation_time.is_some() {
            // The upload of a snapshot can take hours.
            let reason = "the snapshot was taken, but is not ready to use yet";
            wait = wait.with_reason(StuckAfter::Never, reason);
            // The events are ignored, because the errors before the snapshot was taken are over.
            wait.object_uid.clear();
        }
        Some(wait.with_error(status.error.as_ref().map(|error| error.message.as_str())))
    }

    /// Returns an entry for the status report if a deleted VolumeSnapshotContent waits for the
    /// snapshotter. That is the case if the snapshot-controller has allowed the deletion, and the
    /// snapshotter's finalizer is still there.
    fn deletion_wait(&self) -> Option<ObservedWait> {
        let Self { metadata, spec, .. } = self;
        let is_unbound = spec.source.snapshot_handle.is_some() && spec.snapshot_ref.uid.is_empty();
        let is_deletion_allowed = is_unbound
            || BEING_DELETED_ANNOTATIONS.iter().any(|key| metadata.annotations.contains_key(*key));
        let has_snapshotter_finalizer = metadata
            .finalizers
            .iter()
            .any(|finalizer| finalizer.ends_with("snapshotcontent-bound-protection"));
        if !is_deletion_allowed || !has_snapshotter_finalizer {
            return None;
        }
        Some(self.new_wait(Operation::DeleteSnapshot).since(metadata.deletion_timestamp.0))
    }

    /// Creates the status report's entry for this VolumeSnapshotContent. The entry shows the name
    /// of the VolumeSnapshot, because the user knows that name.
    fn new_wait(&self, operation: Operation) -> ObservedWait {
        let snapshot = &self.spec.snapshot_ref;
        let name = format!("{}/{}", snapshot.namespace, snapshot.name);
        ObservedWait::new(&self.spec.driver, operation, name, &self.metadata.uid)
    }
}
