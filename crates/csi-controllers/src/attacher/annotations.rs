//! Records in a VolumeAttachment's annotations which disk was attached to which machine.
//!
//! A PV can be replaced by a PV with another disk, and a node by another machine with the same
//! name. The VolumeAttachment therefore records the IDs that were sent to the driver.
//!
//! A "disk" is a volume in the storage system, identified by its volume handle. A "machine" is a
//! computer, identified by its CSI node ID.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolume, SecretReference};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::ResourceExt;
use sha2::{Digest, Sha256};

use crate::api::error::ReconcileError;
use crate::api::well_known_names::NODE_ID_ANNOTATION;
use crate::volumes::csi_conversion;

/// The VolumeAttachment annotation that records the volume handle of the attached disk.
pub(super) const VOLUME_HANDLE_ANNOTATION: &str = "csi-identity/volume-handle";
/// The VolumeAttachment annotation that names the Secret for ControllerPublishVolume and
/// ControllerUnpublishVolume, as `namespace/name`.
const PUBLISH_SECRET_ANNOTATION: &str = "csi-identity/publish-secret";
/// The annotation in which the attacher stores a VolumeAttachment's own UID.
///
/// If the annotation differs from the real UID, the object was copied, for example by a backup
/// tool, which copies annotations but not the UID.
const ATTACHMENT_UID_ANNOTATION: &str = "csi-identity/attachment-uid";
/// The VolumeAttachment annotation that lists, as JSON, the CSI node IDs that the node had before
/// its machine was replaced. The attacher reads this annotation, but does not add it.
const EARLIER_NODE_IDS_ANNOTATION: &str = "csi-identity/earlier-node-ids";

/// The volume handle and the Secret that are needed to detach a disk.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DiskReference {
    pub(super) handle: Box<str>,
    pub(super) secret: Option<Box<SecretReference>>,
}

impl DiskReference {
    /// Returns the volume handle and the controller publish Secret of a PV. Fails if the PV is not
    /// a CSI PV and cannot be translated into a CSI PV.
    pub(super) fn from_pv(pv: &PersistentVolume) -> Result<Self, ReconcileError> {
        let csi = csi_conversion::csi_source(pv)?;
        let secret = csi.controller_publish_secret_ref.clone().map(Box::new);
        Ok(Self { handle: csi.volume_handle.as_str().into(), secret })
    }

    /// Returns the volume handle and the Secret that the attacher has saved in the annotations of a
    /// VolumeAttachment.
    ///
    /// Returns None if the annotations have no volume handle, for example because the upstream
    /// external-attacher has attached the volume.
    pub(super) fn from_annotations(attachment: &VolumeAttachment) -> Option<Self> {
        let annotations = attachment.annotations();
        let handle = annotations.get(VOLUME_HANDLE_ANNOTATION)?;
        let secret_path = annotations.get(PUBLISH_SECRET_ANNOTATION);
        let secret = secret_path.and_then(|path| path.split_once('/')).map(|(namespace, name)| {
            Box::new(SecretReference { namespace: Some(namespace.into()), name: Some(name.into()) })
        });
        Some(Self { handle: handle.as_str().into(), secret })
    }
}

/// Returns the annotation changes that make a VolumeAttachment store the given volume handle,
/// Secret name and CSI node ID. In the result, a value of None removes the annotation.
///
/// The map is empty if the annotations are already correct.
pub(super) fn annotation_changes(
    attachment: &VolumeAttachment,
    disk: &DiskReference,
    node_id: &str,
) -> BTreeMap<&'static str, Option<String>> {
    let secret_path = disk.secret.as_ref().map(|secret| {
        [&secret.namespace, &secret.name].map(|part| part.as_deref().unwrap_or_default()).join("/")
    });
    let mut changes = BTreeMap::from([
        (ATTACHMENT_UID_ANNOTATION, attachment.uid()),
        (VOLUME_HANDLE_ANNOTATION, Some(disk.handle.to_string())),
        (PUBLISH_SECRET_ANNOTATION, secret_path),
        (NODE_ID_ANNOTATION, Some(node_id.to_owned())),
        (EARLIER_NODE_IDS_ANNOTATION, None),
    ]);
    changes.retain(|key, value| attachment.annotations().get(*key) != value.as_ref());
    changes
}

/// Returns the reason to suspect that a VolumeAttachment is a copy, for example one restored from
/// the backup of another cluster. Returns None if its annotations can be trusted.
pub(super) fn why_attachment_may_be_copy(attachment: &VolumeAttachment) -> Option<&'static str> {
    let annotations = attachment.annotations();
    if let Some(recorded_uid) = annotations.get(ATTACHMENT_UID_ANNOTATION) {
        let is_copy = Some(recorded_uid) != attachment.metadata.uid.as_ref();
        return is_copy.then_some("this VolumeAttachment may be a copy from another cluster");
    }
    // The UID can be missing, for example after external-attacher. A copy is created without its
    // status, so it has a node ID but is not attached.
    let is_unconfirmed =
        annotations.contains_key(NODE_ID_ANNOTATION) && !super::is_attached(attachment);
    is_unconfirmed.then_some(
        "the previous attacher never finished this attach, so the VolumeAttachment may be a copy \
         from another cluster",
    )
}

/// Returns all CSI node IDs that are stored in the annotations of a VolumeAttachment, oldest first.
/// There can be several IDs if the node's machine was replaced.
pub(super) fn recorded_node_ids(attachment: &VolumeAttachment) -> Vec<String> {
    let annotations = attachment.annotations();
    let earlier_json = annotations.get(EARLIER_NODE_IDS_ANNOTATION);
    let mut node_ids: Vec<String> =
        earlier_json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
    node_ids.extend(annotations.get(NODE_ID_ANNOTATION).cloned());
    node_ids
}

/// Returns whether a PV now refers to a different disk than when its VolumeAttachment was created,
/// for example because the PV was replaced. Returns false if that cannot be determined.
pub(super) fn pv_has_other_disk(attachment: &VolumeAttachment, pv: &PersistentVolume) -> bool {
    let recorded_handle = attachment.annotations().get(VOLUME_HANDLE_ANNOTATION);
    let Ok(csi) = csi_conversion::csi_source(pv) else { return recorded_handle.is_some() };
    if csi.driver != attachment.spec.attacher {
        return true;
    }
    if let Some(recorded_handle) = recorded_handle {
        return *recorded_handle != csi.volume_handle;
    }
    // A tool may name its VolumeAttachments differently, but then the PV is the older object.
    let is_inline_volume = pv.metadata.name.is_none();
    !name_matches_handle(attachment, &csi.volume_handle)
        && !is_inline_volume
        && pv.creation_timestamp() >= attachment.creation_timestamp()
}

/// Returns whether the name of a VolumeAttachment fits a volume handle.
///
/// Kubernetes names the object `csi-HASH`, with a hash of the handle, the driver name and the node
/// name. A name of any other form fits every handle.
pub(super) fn name_matches_handle(attachment: &VolumeAttachment, handle: &str) -> bool {
    let name = attachment.name_any();
    let Some(hash) = name.strip_prefix("csi-").filter(|hash| hash.len() == 64) else { return true };
    let spec = &attachment.spec;
    let digest = Sha256::digest([handle, &spec.attacher, &spec.node_name].concat());
    let expected_hash: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    hash == expected_hash
}
