//! Translates in-tree PVs and StorageClasses of Portworx.

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolumeSpec, PortworxVolumeSource, SecretReference,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{annotation, take_parameter};

/// The prefix of the two StorageClass parameters or PV annotations that refer to the Secret with
/// the Portworx token. Their keys end with `name` and `namespace`.
const SECRET_KEY_PREFIX: &str = "openstorage.io/auth-secret-";
/// The operations that get the Secret, as the CSI parameters of a StorageClass name them.
const SECRET_USES: [&str; 6] = [
    "provisioner",
    "controller-publish",
    "controller-expand",
    "node-stage",
    "node-publish",
    "node-expand",
];

/// Replaces the Secret parameters of an in-tree Portworx StorageClass with CSI parameters. A CSI
/// parameter that the StorageClass already has keeps its value.
pub(super) fn storage_class_to_csi(class: &mut StorageClass) {
    let Some(parameters) = &mut class.parameters else { return };
    for field in ["name", "namespace"] {
        let Some(value) = take_parameter(parameters, &format!("{SECRET_KEY_PREFIX}{field}")) else {
            continue;
        };
        for operation in SECRET_USES {
            let key = format!("csi.storage.k8s.io/{operation}-secret-{field}");
            parameters.entry(key).or_insert_with(|| value.clone());
        }
    }
}

/// Removes `portworxVolume` from a PV's spec, and returns the equivalent value for `spec.csi`.
///
/// The result is never read-only, as in the kubelet's translation.
pub(super) fn take_as_csi_source(
    metadata: &ObjectMeta,
    spec: &mut PersistentVolumeSpec,
) -> Result<CSIPersistentVolumeSource, String> {
    let volume = spec.portworx_volume.take().ok_or("expected a volume with portworxVolume")?;
    let secret_field = |field| annotation(metadata, &format!("{SECRET_KEY_PREFIX}{field}"));
    let secret = secret_field("name").zip(secret_field("namespace")).map(|(name, namespace)| {
        SecretReference { name: Some(name.into()), namespace: Some(namespace.into()) }
    });
    Ok(CSIPersistentVolumeSource {
        volume_handle: volume.volume_id,
        fs_type: volume.fs_type,
        controller_expand_secret_ref: secret.clone(),
        controller_publish_secret_ref: secret.clone(),
        node_expand_secret_ref: secret.clone(),
        node_publish_secret_ref: secret.clone(),
        node_stage_secret_ref: secret,
        ..Default::default()
    })
}

/// Converts a CSI volume source into `portworxVolume` in a PV's spec.
pub(super) fn set_in_tree_source(
    spec: &mut PersistentVolumeSpec,
    source: CSIPersistentVolumeSource,
) {
    spec.portworx_volume = Some(PortworxVolumeSource {
        volume_id: source.volume_handle,
        fs_type: source.fs_type,
        read_only: source.read_only,
    });
}
