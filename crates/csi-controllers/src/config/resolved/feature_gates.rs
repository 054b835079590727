//! Parses `--feature-gates`, which accepts the feature gates of the upstream sidecars.

use crate::api::well_known_names::parse_go_bool;

/// The optional features of the controllers. All features are on by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FeatureGates {
    /// Whether the provisioner passes topology requirements to the driver.
    pub(crate) topology: bool,
    /// Whether the controllers support VolumeAttributesClasses.
    pub(crate) attributes_classes: bool,
    pub(crate) group_snapshots: bool,
    /// Whether the provisioner puts a finalizer on each PV, which keeps the PV until its volume is
    /// deleted.
    pub(crate) pv_finalizer: bool,
    /// Whether an expanded PV keeps its old size in an annotation until the kubelet has expanded
    /// the filesystem.
    pub(crate) annotate_resize: bool,
    /// Whether the status of a PVC records the target size and the stage of an expansion, which
    /// lets a user lower the request after a failure.
    pub(crate) expansion_recovery: bool,
    /// Whether an error in the status of a VolumeAttachment includes the gRPC code.
    pub(crate) attachment_error_codes: bool,
    /// Whether a leader releases its Leases when the process stops, instead of letting them expire.
    pub(crate) release_lease_on_exit: bool,
}

impl FeatureGates {
    /// Parses the `NAME=BOOL` entries of `--feature-gates`. Returns the features, and a warning for
    /// each entry that is ignored.
    pub(super) fn parse(gates: &[String]) -> (Self, Vec<String>) {
        let mut features = Self {
            topology: true,
            attributes_classes: true,
            group_snapshots: true,
            pv_finalizer: true,
            annotate_resize: true,
            expansion_recovery: true,
            attachment_error_codes: true,
            release_lease_on_exit: true,
        };
        let mut warnings = Vec::new();
        for gate in gates.iter().filter(|gate| !gate.trim().is_empty()) {
            if let Err(reason) = features.set(gate) {
                warnings.push(format!("feature gate {gate} is ignored: {reason}"));
            }
        }
        (features, warnings)
    }

    /// Applies one `NAME=BOOL` entry of `--feature-gates`, or returns the reason why the entry is
    /// ignored.
    fn set(&mut self, gate: &str) -> Result<(), &'static str> {
        let (name, value) = gate.split_once('=').unwrap_or_default();
        let is_on = parse_go_bool(value.trim()).ok_or("expected NAME=true or NAME=false")?;
        match (name.trim(), is_on) {
            ("Topology", _) => self.topology = is_on,
            ("VolumeAttributesClass", _) => self.attributes_classes = is_on,
            ("CSIVolumeGroupSnapshot", _) => self.group_snapshots = is_on,
            ("HonorPVReclaimPolicy", _) => self.pv_finalizer = is_on,
            ("AnnotateFsResize", _) => self.annotate_resize = is_on,
            ("RecoverVolumeExpansionFailure", _) => self.expansion_recovery = is_on,
            ("MutableCSINodeAllocatableCount", _) => self.attachment_error_codes = is_on,
            ("ReleaseLeaderElectionOnExit", _) => self.release_lease_on_exit = is_on,
            ("CrossNamespaceVolumeDataSource" | "AllAlpha", false) | ("AllBeta", true) => {}
            ("CrossNamespaceVolumeDataSource", true) => {
                return Err("for sources in other namespaces, keep the upstream csi-provisioner");
            }
            ("AllAlpha" | "AllBeta", _) => return Err("set each gate by its name"),
            _ => return Err("the controllers have no such feature"),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_feature_gates_flag_applies_known_gates_and_warns_about_unknown_or_invalid_entries() {
        let (defaults, _) = FeatureGates::parse(&[]);
        for (gates, expected, warning_count) in [
            ("", defaults, 0),
            ("Topology=false,Topology=True,", defaults, 0),
            (" Topology = F", FeatureGates { topology: false, ..defaults }, 0),
            (
                "Other=true,AnnotateFsResize=0",
                FeatureGates { annotate_resize: false, ..defaults },
                1,
            ),
            ("Topology,Topology=no,CrossNamespaceVolumeDataSource=true", defaults, 3),
        ] {
            let gates: Vec<_> = gates.split(',').map(str::to_owned).collect();
            let (features, warnings) = FeatureGates::parse(&gates);
            assert_eq!((features, warnings.len()), (expected, warning_count), "{gates:?}");
        }
    }
}
