//! Converts the source, access modes and volume mode of a PV into the types of CSI.

use std::borrow::Cow;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::VolumeCapability;
use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeSpec,
};

use crate::volumes::driver_info::DriverInfo;
use crate::volumes::migration::InTreePlugin;

const NOT_CSI_ERROR: &str = "the PV is not a CSI volume";

/// Returns the namespace of the PVC that a PV is or was bound to.
///
/// The result is empty if the PV has no `claimRef`.
pub(crate) fn pvc_namespace(volume: &PersistentVolume) -> &str {
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    claim.and_then(|claim| claim.namespace.as_deref()).unwrap_or_default()
}

/// Returns the CSI source of a PV. An in-tree PV is translated first.
pub(crate) fn csi_source(
    volume: &PersistentVolume,
) -> Result<Cow<'_, CSIPersistentVolumeSource>, String> {
    let csi = match translated_spec(volume)? {
        Cow::Borrowed(spec) => spec.csi.as_ref().map(Cow::Borrowed),
        Cow::Owned(spec) => spec.csi.map(Cow::Owned),
    };
    csi.ok_or_else(|| NOT_CSI_ERROR.to_owned())
}

/// Builds the CSI volume capability that the driver needs to publish or expand a PV's volume.
///
/// `default_fs_type` is used if the PV names no filesystem. The volume may not be formatted yet.
pub(crate) fn volume_capability(
    volume: &PersistentVolume,
    driver: &DriverInfo,
    default_fs_type: &str,
) -> Result<VolumeCapability, String> {
    let volume = translated_spec(volume)?;
    let fs_type = volume.csi.as_ref().and_then(|csi| csi.fs_type.clone());
    let fs_type = fs_type.filter(|it| !it.is_empty()).or(Some(default_fs_type.to_owned()));
    let mount_flags = volume.mount_options.clone();
    let access_type = Some(access_type(volume.volume_mode.as_deref(), fs_type, mount_flags));
    // The request has only one mode, so it gets the most permissive mode.
    let has = |mode: &str| volume.access_modes.iter().flatten().any(|it| it == mode);
    let most = ["ReadWriteMany", "ReadOnlyMany", "ReadWriteOncePod"];
    let mode = most.into_iter().find(|mode| has(mode));
    if mode == Some("ReadOnlyMany") && has("ReadWriteOnce") {
        return Err("CSI has no access mode for ReadWriteOnce and ReadOnlyMany together".to_owned());
    }
    let mode = access_mode(mode.unwrap_or("ReadWriteOnce"), driver)?.into();
    Ok(VolumeCapability { access_mode: Some(AccessMode { mode }), access_type })
}

/// Converts a Kubernetes volume mode into a CSI access type: a raw block device or a filesystem.
pub(crate) fn access_type(
    volume_mode: Option<&str>,
    fs_type: Option<String>,
    mount_flags: Option<Vec<String>>,
) -> AccessType {
    match volume_mode {
        Some("Block") => AccessType::Block(BlockVolume {}),
        _ => AccessType::Mount(MountVolume {
            fs_type: fs_type.unwrap_or_default(),
            mount_flags: mount_flags.unwrap_or_default(),
            ..MountVolume::default()
        }),
    }
}

/// Converts a Kubernetes access mode into a CSI access mode that the driver supports.
pub(crate) fn access_mode(mode: &str, driver: &DriverInfo) -> Result<Mode, String> {
    let knows_single_node_modes =
        driver.has_capability(ControllerCapability::SingleNodeMultiWriter);
    Ok(match mode {
        "ReadWriteOnce" if knows_single_node_modes => Mode::SingleNodeMultiWriter,
        "ReadWriteOncePod" if knows_single_node_modes => Mode::SingleNodeSingleWriter,
        "ReadWriteOnce" | "ReadWriteOncePod" => Mode::SingleNodeWriter,
        "ReadOnlyMany" => Mode::MultiNodeReaderOnly,
        "ReadWriteMany" => Mode::MultiNodeMultiWriter,
        mode => return Err(format!("unknown access mode {mode}")),
    })
}

/// Returns the spec of a PV, translated to CSI if the PV is an in-tree PV.
fn translated_spec(volume: &PersistentVolume) -> Result<Cow<'_, PersistentVolumeSpec>, String> {
    let spec = volume.spec.as_ref().ok_or(NOT_CSI_ERROR)?;
    match InTreePlugin::from_pv_spec(spec) {
        Some(kind) => Ok(Cow::Owned(kind.pv_to_csi(volume.clone())?.spec.ok_or(NOT_CSI_ERROR)?)),
        None => Ok(Cow::Borrowed(spec)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_access_modes_of_a_pv_become_the_most_permissive_mode_or_an_error() {
        for (modes, expected) in [
            (vec!["ReadWriteOnce"], Ok(Mode::SingleNodeWriter)),
            (vec!["ReadWriteOnce", "ReadWriteMany"], Ok(Mode::MultiNodeMultiWriter)),
            (vec!["ReadOnlyMany", "ReadWriteMany"], Ok(Mode::MultiNodeMultiWriter)),
            // The pod may want to write.
            (vec!["ReadWriteOnce", "ReadOnlyMany"], Err(())),
        ] {
            let access_modes = Some(modes.iter().map(|mode| (*mode).to_owned()).collect());
            let spec = Some(PersistentVolumeSpec { access_modes, ..Default::default() });
            let volume = PersistentVolume { spec, ..Default::default() };
            let capability = volume_capability(&volume, &DriverInfo::example(), "");
            let mode = capability.map(|it| it.access_mode.unwrap_or_default().mode());
            assert_eq!(mode.map_err(drop), expected, "{modes:?}");
        }
    }
}
