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
pub(crate) fn pvc_namespace(pv: &PersistentVolume) -> &str {
    let claim_ref = pv.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    claim_ref.and_then(|claim_ref| claim_ref.namespace.as_deref()).unwrap_or_default()
}

/// Returns the `spec.csi` of a PV. An in-tree PV is first translated into a CSI PV. Fails for any
/// other kind of PV.
pub(crate) fn csi_source(
    pv: &PersistentVolume,
) -> Result<Cow<'_, CSIPersistentVolumeSource>, String> {
    let csi = match translated_spec(pv)? {
        Cow::Borrowed(spec) => spec.csi.as_ref().map(Cow::Borrowed),
        Cow::Owned(spec) => spec.csi.map(Cow::Owned),
    };
    csi.ok_or_else(|| NOT_CSI_ERROR.to_owned())
}

/// Builds the CSI volume capability that the driver needs to publish or expand a PV's volume.
///
/// `default_fs_type` is used if the PV names no filesystem.
pub(crate) fn volume_capability(
    pv: &PersistentVolume,
    driver: &DriverInfo,
    default_fs_type: &str,
) -> Result<VolumeCapability, String> {
    let spec = translated_spec(pv)?;
    let pv_fs_type = spec.csi.as_ref().and_then(|csi| csi.fs_type.as_deref());
    let fs_type = pv_fs_type.filter(|fs_type| !fs_type.is_empty()).unwrap_or(default_fs_type);
    let mount_flags = spec.mount_options.clone();
    let access_type =
        access_type(spec.volume_mode.as_deref(), Some(fs_type.to_owned()), mount_flags);

    // A CSI request has only one access mode, so it gets the PV's most permissive mode.
    let has_mode = |mode: &str| spec.access_modes.iter().flatten().any(|pv_mode| pv_mode == mode);
    let most_permissive_first = ["ReadWriteMany", "ReadOnlyMany", "ReadWriteOncePod"];
    let pv_mode = most_permissive_first.into_iter().find(|mode| has_mode(mode));
    if pv_mode == Some("ReadOnlyMany") && has_mode("ReadWriteOnce") {
        return Err("CSI has no access mode for ReadWriteOnce and ReadOnlyMany together".to_owned());
    }
    let mode = access_mode(pv_mode.unwrap_or("ReadWriteOnce"), driver)?.into();
    Ok(VolumeCapability { access_mode: Some(AccessMode { mode }), access_type: Some(access_type) })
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
    let supports_single_node_modes =
        driver.has_capability(ControllerCapability::SingleNodeMultiWriter);
    Ok(match mode {
        "ReadWriteOnce" if supports_single_node_modes => Mode::SingleNodeMultiWriter,
        "ReadWriteOncePod" if supports_single_node_modes => Mode::SingleNodeSingleWriter,
        "ReadWriteOnce" | "ReadWriteOncePod" => Mode::SingleNodeWriter,
        "ReadOnlyMany" => Mode::MultiNodeReaderOnly,
        "ReadWriteMany" => Mode::MultiNodeMultiWriter,
        mode => return Err(format!("unknown access mode {mode}")),
    })
}

/// Returns the spec of a PV, translated to CSI if the PV is an in-tree PV.
fn translated_spec(pv: &PersistentVolume) -> Result<Cow<'_, PersistentVolumeSpec>, String> {
    let spec = pv.spec.as_ref().ok_or(NOT_CSI_ERROR)?;
    let Some(plugin) = InTreePlugin::from_pv_spec(spec) else { return Ok(Cow::Borrowed(spec)) };
    let translated_pv = plugin.pv_to_csi(pv.clone())?;
    Ok(Cow::Owned(translated_pv.spec.ok_or(NOT_CSI_ERROR)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_access_modes_of_a_pv_are_merged_into_one_csi_access_mode_or_rejected_if_none_fits() {
        for (modes, expected) in [
            (vec!["ReadWriteOnce"], Ok(Mode::SingleNodeWriter)),
            (vec!["ReadWriteOnce", "ReadWriteMany"], Ok(Mode::MultiNodeMultiWriter)),
            (vec!["ReadOnlyMany", "ReadWriteMany"], Ok(Mode::MultiNodeMultiWriter)),
            // A read-only mode would be wrong, because the pod may want to write.
            (vec!["ReadWriteOnce", "ReadOnlyMany"], Err(())),
        ] {
            let access_modes = Some(modes.iter().map(|mode| (*mode).to_owned()).collect());
            let spec = Some(PersistentVolumeSpec { access_modes, ..Default::default() });
            let pv = PersistentVolume { spec, ..Default::default() };
            let capability = volume_capability(&pv, &DriverInfo::example(), "");
            let mode =
                capability.map(|capability| capability.access_mode.unwrap_or_default().mode());
            assert_eq!(mode.map_err(drop), expected, "{modes:?}");
        }
    }
}
