//! Defines the annotations, labels, finalizers and naming rules that Kubernetes and the upstream
//! sidecars use.

/// Builds the name of a volume or snapshot from a prefix and the UID of its PVC or VolumeSnapshot.
/// If `digits` is set, the UID loses its dashes and is cut to that length.
pub(crate) fn name_from_uid(prefix: &str, uid: &str, digits: Option<usize>) -> String {
    match digits {
        None => format!("{prefix}-{uid}"),
        Some(digits) => {
            let uid: String =
                uid.chars().filter(|character| *character != '-').take(digits).collect();
            format!("{prefix}-{uid}")
        }
    }
}

/// Replaces all characters except ASCII letters and digits with dashes, as the upstream sidecars do
/// in the names of Leases and finalizers. If the result ends with a dash, `X` is appended.
pub(crate) fn sanitize_name(name: &str) -> String {
    let mut name = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    if name.ends_with('-') {
        name.push('X');
    }
    name
}

/// Parses a boolean in an annotation or a feature gate, with the spellings that Go accepts.
pub(crate) fn parse_go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// The prefix of the StorageClass and snapshot class parameters that configure the controllers. All
/// other parameters are passed to the driver.
pub(crate) const RESERVED_PARAMETER_PREFIX: &str = "csi.storage.k8s.io/";
/// The prefix of the labels and annotations that only csi-identity writes.
pub(crate) const OWN_KEY_PREFIX: &str = "csi-identity/";
/// The VolumeAttachment annotation that holds the driver's node ID from the last attach.
pub(crate) const NODE_ID_ANNOTATION: &str = "csi.alpha.kubernetes.io/node-id";
/// The legacy annotation that names the StorageClass of a PVC or PV. It takes precedence over
/// `spec.storageClassName`.
pub(crate) const STORAGE_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// The PVC annotations that name the driver that has to create the volume. The second annotation is
/// the deprecated beta version of the first.
pub(crate) const PROVISIONER_ANNOTATIONS: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
/// The PVC annotation that names the node that the scheduler has selected.
pub(crate) const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";
/// The PVC annotation that says that the PVC is bound to its PV.
pub(crate) const BIND_COMPLETED_ANNOTATION: &str = "pv.kubernetes.io/bind-completed";
/// The PV annotation that names the driver that has created the volume.
pub(crate) const PROVISIONED_BY_ANNOTATION: &str = "pv.kubernetes.io/provisioned-by";
/// The annotation on a PVC that names the plugin or CSI driver that has to expand the volume.
pub(crate) const RESIZER_ANNOTATION: &str = "volume.kubernetes.io/storage-resizer";
/// The annotation on an in-tree PVC or PV that names the CSI driver that now manages the volume.
pub(crate) const MIGRATED_TO_ANNOTATION: &str = "pv.kubernetes.io/migrated-to";
/// The PV annotations with the name and namespace of the Secret for DeleteVolume. Both are always
/// present, and are empty if there is no Secret.
pub(crate) const DELETION_SECRET_ANNOTATIONS: [&str; 2] = [
    "volume.kubernetes.io/provisioner-deletion-secret-name",
    "volume.kubernetes.io/provisioner-deletion-secret-namespace",
];
/// The PV annotations with the name and namespace of the Secret for ControllerModifyVolume. Both
/// are absent if there is no Secret.
pub(crate) const MODIFY_SECRET_ANNOTATIONS: [&str; 2] = [
    "volume.kubernetes.io/controller-modify-secret-name",
    "volume.kubernetes.io/controller-modify-secret-namespace",
];
/// The finalizer that keeps a PV until the driver has deleted its volume.
pub(crate) const PROVISIONER_FINALIZER: &str =
    "external-provisioner.volume.kubernetes.io/finalizer";
/// The finalizer that keeps a PVC while its volume is being cloned.
pub(crate) const CLONE_FINALIZER: &str = "provisioner.storage.kubernetes.io/cloning-protection";
/// The finalizer that keeps a VolumeSnapshot while it is being restored to a new volume.
pub(crate) const RESTORE_FINALIZER: &str =
    "provisioner.storage.kubernetes.io/volumesnapshot-as-source-protection";
/// The VolumeSnapshotContent label that names the node that stores the snapshot.
pub(crate) const MANAGED_BY_LABEL: &str = "snapshot.storage.kubernetes.io/managed-by";
/// The VolumeSnapshotContent annotation that allows a restore to change the volume mode between
/// Block and Filesystem.
pub(crate) const ALLOW_MODE_CHANGE_ANNOTATION: &str =
    "snapshot.storage.kubernetes.io/allow-volume-mode-change";

/// The reason of the event that says that a released PV keeps its volume on purpose.
pub(crate) const VOLUME_KEPT_REASON: &str = "VolumeKept";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitizing_a_name_turns_special_characters_into_dashes_and_appends_x_after_a_final_dash() {
        for (name, expected) in [("disk.acme.io", "disk-acme-io"), ("a/b.", "a-b-X")] {
            assert_eq!(sanitize_name(name), expected);
        }
    }
}
