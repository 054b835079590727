//! Names that Kubernetes and its sidecars give to annotations and finalizers.

/// The name of something in the driver: a prefix, and the UID of the object that asks for it. Of the UID,
/// `digits` can limit the length, and then it has no dashes.
pub(crate) fn name_from_uid(prefix: &str, uid: &str, digits: Option<usize>) -> String {
    match digits {
        None => format!("{prefix}-{uid}"),
        Some(digits) => {
            let uid: String = uid.chars().filter(|it| *it != '-').take(digits).collect();
            format!("{prefix}-{uid}")
        }
    }
}

/// A name as the sidecars of Kubernetes write it where dots are not allowed.
pub(crate) fn sanitize_name(name: &str) -> String {
    let mut name = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    if name.ends_with('-') {
        name.push('X');
    }
    name
}

/// Reads an annotation or a feature gate, in the spellings of Go.
pub(crate) fn parse_go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parameters of classes with this prefix tell Kubernetes something. The others are for the driver.
pub(crate) const RESERVED_PARAMETER_PREFIX: &str = "csi.storage.k8s.io/";
/// Labels and annotations that only csi-identity writes.
pub(crate) const OWN_KEY_PREFIX: &str = "csi-identity/";
/// On a VolumeAttachment: the driver's ID of the node, as it was at the last attach.
pub(crate) const NODE_ID_ANNOTATION: &str = "csi.alpha.kubernetes.io/node-id";
/// On a claim: its StorageClass. It has been a field for a long time, but this still comes first.
pub(crate) const STORAGE_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// On a claim: the driver that has to create its volume. The second is the older name.
pub(crate) const PROVISIONER_ANNOTATIONS: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
/// On a claim: the node that the scheduler has chosen.
pub(crate) const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";
/// On a claim: it has its volume.
pub(crate) const BIND_COMPLETED_ANNOTATION: &str = "pv.kubernetes.io/bind-completed";
/// On a PersistentVolume: the driver that has created it.
pub(crate) const PROVISIONED_BY_ANNOTATION: &str = "pv.kubernetes.io/provisioned-by";
/// On a claim or volume from before CSI: the driver that serves it now.
pub(crate) const MIGRATED_TO_ANNOTATION: &str = "pv.kubernetes.io/migrated-to";
/// On a PersistentVolume: the secret for its deletion. Always there, empty without a secret.
pub(crate) const DELETION_SECRET_ANNOTATIONS: [&str; 2] = [
    "volume.kubernetes.io/provisioner-deletion-secret-name",
    "volume.kubernetes.io/provisioner-deletion-secret-namespace",
];
/// On a PersistentVolume: the secret for changes of its attributes, if there is one.
pub(crate) const MODIFY_SECRET_ANNOTATIONS: [&str; 2] = [
    "volume.kubernetes.io/controller-modify-secret-name",
    "volume.kubernetes.io/controller-modify-secret-namespace",
];
/// On a PersistentVolume: the volume in the driver still exists.
pub(crate) const PROVISIONER_FINALIZER: &str =
    "external-provisioner.volume.kubernetes.io/finalizer";
/// On a claim: its volume is being copied.
pub(crate) const CLONE_FINALIZER: &str = "provisioner.storage.kubernetes.io/cloning-protection";
/// On a VolumeSnapshot: it is being copied to a volume.
pub(crate) const RESTORE_FINALIZER: &str =
    "provisioner.storage.kubernetes.io/volumesnapshot-as-source-protection";
/// On a VolumeSnapshotContent: the node that has the snapshot.
pub(crate) const MANAGED_BY_LABEL: &str = "snapshot.storage.kubernetes.io/managed-by";
/// On a VolumeSnapshotContent: a raw block volume may become a file system, or the other way round.
pub(crate) const ALLOW_MODE_CHANGE_ANNOTATION: &str =
    "snapshot.storage.kubernetes.io/allow-volume-mode-change";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitizing_a_name_replaces_special_characters_and_never_ends_with_a_dash() {
        for (name, expected) in [("disk.acme.io", "disk-acme-io"), ("a/b.", "a-b-X")] {
            assert_eq!(sanitize_name(name), expected);
        }
    }
}
