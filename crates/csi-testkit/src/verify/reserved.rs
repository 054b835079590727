//! The parameters of a class that are meant for the sidecars and not for the driver.

pub(super) const RESERVED: &str = "csi.storage.k8s.io/";

/// Whether external-provisioner accepts this key in a StorageClass.
pub(super) fn is_for_volumes(key: &str) -> bool {
    let secrets = [
        "provisioner",
        "controller-publish",
        "controller-expand",
        "controller-modify",
        "node-stage",
        "node-publish",
        "node-expand",
    ];
    is_known(key, &["fstype", "secret-name", "secret-namespace"], &secrets)
}

/// Whether csi-snapshotter accepts this key in a VolumeSnapshotClass.
pub(super) fn is_for_snapshots(key: &str) -> bool {
    is_known(
        key,
        &[],
        &["snapshotter", "snapshotter-list", "group-snapshotter", "group-snapshotter-get"],
    )
}

fn is_known(key: &str, plain: &[&str], secrets: &[&str]) -> bool {
    let Some(name) = key.strip_prefix(RESERVED) else { return true };
    let secret = name.strip_suffix("-secret-name").or(name.strip_suffix("-secret-namespace"));
    plain.contains(&name) || secret.is_some_and(|purpose| secrets.contains(&purpose))
}
