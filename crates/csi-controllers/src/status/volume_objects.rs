//! Finds out what a PV, a VolumeAttachment or a VolumeSnapshotContent waits for.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::common_fields::{LenientTime, PartialMetadata, PartialObject};
use super::consumer_pods::{ConsumerPod, DriverVolume, PodStage};
use super::node_topology::{NodeHealth, NodeTopology, PvNodeAffinity, UnmetNodeAffinity};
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
    user: PartialMetadata,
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

impl PartialPv {
    /// None if it is not a CSI volume.
    pub(super) fn volume(&self) -> Option<DriverVolume> {
        let migrated = || self.metadata.annotations.get(MIGRATED_TO_ANNOTATION);
        let driver = self.spec.csi.as_ref().map(|it| &it.driver).or_else(migrated)?;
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

    /// `pod` is one that uses its claim and does not run.
    pub(super) fn wait(
        &self,
        topology: &NodeTopology,
        pod: Option<&ConsumerPod>,
    ) -> Option<ObservedWait> {
        let Self { metadata, spec, status } = self;
        let DriverVolume { driver, name } = self.volume()?;
        let obstacle = topology.unmet_affinity(&spec.node_affinity);
        if self.is_bound() {
            let UnmetNodeAffinity { health, needs_specific_node, reason } = obstacle?;
            let mut wait = ObservedWait::new(&driver, Operation::Node, name, &metadata.uid);
            let Some(pod) = pod.filter(|it| it.stage != PodStage::Unmounting) else {
                let is_gone = needs_specific_node && health == NodeHealth::Missing;
                return is_gone.then(|| wait.with_reason(StuckAfter::Never, &reason));
            };
            wait.waiting.pod = Some(pod.name.clone());
            let limit =
                if needs_specific_node { StuckAfter::Immediately } else { StuckAfter::Never };
            return Some(wait.since(pod.since).with_reason(limit, &reason));
        }
        let is_released = matches!(status.phase.as_str(), "Released" | "Failed");
        let is_ours =
            |it: &String| it == PROVISIONER_FINALIZER || it.starts_with("external-attacher/");
        let (released, deleted) =
            (status.last_phase_transition_time.0, metadata.deletion_timestamp.0);
        let since = match deleted {
            // The driver is done, and another program keeps the object.
            Some(_) if !metadata.finalizers.iter().any(is_ours) => return None,
            _ if is_released && spec.persistent_volume_reclaim_policy == "Delete" => {
                released.or(deleted)
            }
            Some(_) => released.max(deleted),
            None => return None,
        };
        // A central controller needs no node to delete a volume.
        let reason =
            obstacle.filter(|it| it.needs_specific_node).map(|it| it.reason).unwrap_or_default();
        let wait = ObservedWait::new(&driver, Operation::Delete, name, &metadata.uid).since(since);
        let error = status.message.as_deref().filter(|_| status.phase == "Failed");
        Some(wait.with_reason(StuckAfter::OneMinute, &reason).with_error(error))
    }
}

impl PartialAttachment {
    /// Returns the PV and the node, if the VolumeAttachment is attached, has no error, and is not
    /// being deleted.
    pub(super) fn attached_pv(&self) -> Option<(String, String)> {
        let is_settled = self.status.attached
            && self.status.attach_error.is_none()
            && self.metadata.deletion_timestamp.0.is_none();
        let volume = self.spec.source.persistent_volume_name.as_ref().filter(|_| is_settled)?;
        Some((volume.clone(), self.spec.node_name.clone()))
    }

    pub(super) fn wait(self) -> Option<ObservedWait> {
        let Self { metadata, spec, status } = self;
        let is_attached = status.attached && metadata.deletion_timestamp.0.is_none();
        let (operation, since, error) = match metadata.deletion_timestamp.0 {
            since @ Some(_) => (Operation::Detach, since, status.detach_error),
            None if is_attached => {
                (Operation::Attach, status.attach_error.as_ref()?.time.0, status.attach_error)
            }
            None => (Operation::Attach, metadata.creation_timestamp.0, status.attach_error),
        };
        let name = spec.source.persistent_volume_name.unwrap_or(metadata.name);
        let mut wait =
            ObservedWait::new(&spec.attacher, operation, name, &metadata.uid).since(since);
        wait.waiting.node = Some(spec.node_name);
        if is_attached {
            // Even a transient error counts at once, because a pod may be using the volume.
            let reason = format!("the storage has lost the attachment: {}", error?.message);
            return Some(wait.with_reason(StuckAfter::Immediately, &reason));
        }
        Some(wait.with_error(error.as_ref().map(|it| it.message.as_str())))
    }
}

impl PartialSnapshotContent {
    pub(super) fn driver(&self) -> &str {
        &self.spec.driver
    }

    /// Returns the reference to the VolumeSnapshot or VolumeGroupSnapshot that this object is for.
    pub(super) fn snapshot_ref(&self) -> &PartialMetadata {
        &self.spec.user
    }

    pub(super) fn wait(self) -> Option<ObservedWait> {
        let Self { metadata, spec, status } = self;
        let name = format!("{}/{}", spec.user.namespace, spec.user.name);
        let new = |operation| ObservedWait::new(&spec.driver, operation, name, &metadata.uid);
        if let since @ Some(_) = metadata.deletion_timestamp.0 {
            let is_unbound = spec.source.snapshot_handle.is_some() && spec.user.uid.is_empty();
            let is_allowed = is_unbound
                || BEING_DELETED_ANNOTATIONS
                    .iter()
                    .any(|it| metadata.annotations.contains_key(*it));
            let is_ours = |it: &String| it.ends_with("snapshotcontent-bound-protection");
            let waits = is_allowed && metadata.finalizers.iter().any(is_ours);
            return waits.then(|| new(Operation::DeleteSnapshot).since(since));
        }
        if status.ready_to_use == Some(true) {
            return None;
        }
        let mut wait = new(Operation::Snapshot).since(metadata.creation_timestamp.0);
        if status.creation_time.is_some() {
            // An upload can take hours, and the errors before the cut are over.
            wait = wait.with_reason(
                StuckAfter::Never,
                "the snapshot was taken, but is not ready to use yet",
            );
            wait.uid.clear();
        }
        Some(wait.with_error(status.error.as_ref().map(|it| it.message.as_str())))
    }
}
