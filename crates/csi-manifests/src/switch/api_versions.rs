//! Finds the sidecars that use an older version of a Kubernetes API than csi-identity does.
//!
//! These sidecars stay unchanged. The cluster may serve only the older API version, and the feature
//! that uses the API would then stop working with the csi-identity image.

use super::Options;
use super::replacement::ReplacementError;
use crate::installation::Installation;
use crate::objects::text;
use crate::recognition::Sidecar;
use crate::sidecars::{Job, Version};
use crate::workload::Workload;

/// The first Kubernetes version that serves VolumeAttributesClasses in `storage.k8s.io/v1`.
const KUBE_WITH_ATTRIBUTES_CLASSES: Version = (1, 34, 0);
/// The first Kubernetes version that serves CSIStorageCapacities in `storage.k8s.io/v1`.
const KUBE_WITH_CAPACITIES: Version = (1, 24, 0);

/// Checks that an upstream sidecar does not depend on an old Kubernetes API version that
/// csi-identity does not support.
///
/// If the sidecar's `version` is `None` and the oldest known version would fail the check, the
/// error asks the user to pass the version.
pub(super) fn check_api_versions(
    installation: &Installation<'_>,
    workload: &Workload<'_>,
    sidecar: &Sidecar,
    version: Option<Version>,
    options: &Options,
) -> Result<(), ReplacementError> {
    let job = sidecar.jobs[0];
    let check_as_version = |version| {
        VersionedSidecar { installation, workload, sidecar, version, options }.check_features(job)
    };
    if let Some(version) = version {
        return check_as_version(version).map_err(ReplacementError::Stays);
    }
    // The oldest sidecar version uses the oldest APIs, so it is the worst case.
    let (oldest, _) = job.known_versions();
    check_as_version(oldest).map_err(|_| ReplacementError::NeedsVersion(job))
}

/// An upstream sidecar with a known or assumed version. Its methods check whether the sidecar
/// depends on an old Kubernetes API version that csi-identity does not support.
///
/// The error of each check is the reason why the sidecar cannot be replaced.
struct VersionedSidecar<'a> {
    installation: &'a Installation<'a>,
    workload: &'a Workload<'a>,
    sidecar: &'a Sidecar,
    version: Version,
    options: &'a Options,
}

impl VersionedSidecar<'_> {
    /// Fails if the sidecar, which has the role `job`, may use a feature through an old Kubernetes
    /// API version that csi-identity does not support.
    fn check_features(&self, job: Job) -> Result<(), String> {
        match job {
            Job::Provisioner => {
                self.check_attributes_classes()?;
                self.check_capacities()?;
                self.check_snapshot_restores()
            }
            Job::Resizer => self.check_attributes_classes(),
            Job::Snapshotter => self.check_group_snapshots(),
            _ => Ok(()),
        }
    }

    /// Fails if the sidecar is a csi-snapshotter before v8.4 that may have group snapshots turned
    /// on. Those versions use the API version v1alpha1 or v1beta1, which csi-identity does not
    /// support.
    fn check_group_snapshots(&self) -> Result<(), String> {
        let flags = &self.sidecar.flags;
        let may_be_on = flags.bool_value("enable-volume-group-snapshots", false) != Some(false)
            || flags.gate_is_on("CSIVolumeGroupSnapshot", false) != Some(false);
        if !may_be_on || self.version >= (8, 4, 0) {
            return Ok(());
        }
        let api = if self.version < (8, 2, 0) { "v1alpha1" } else { "v1beta1" };
        Err(format!(
            "its group snapshots use groupsnapshot.storage.k8s.io/{api}, and we support only v1beta2 and v1; \
             upgrade the sidecar to v8.4 or later, or turn group snapshots off"
        ))
    }

    /// Fails if the sidecar may use the alpha API for VolumeAttributesClasses, unless the cluster is
    /// known to serve v1. No Kubernetes version serves v1beta1 by default.
    fn check_attributes_classes(&self) -> Result<(), String> {
        let first_with_beta =
            if self.sidecar.has_job(Job::Resizer) { (1, 12, 0) } else { (5, 1, 0) };
        let may_be_on =
            self.sidecar.gate_is_on_in(self.version, "VolumeAttributesClass") != Some(false);
        if may_be_on && self.version < first_with_beta {
            return self
                .require_kube_version("VolumeAttributesClasses", KUBE_WITH_ATTRIBUTES_CLASSES);
        }
        Ok(())
    }

    /// Fails if the provisioner may publish CSIStorageCapacities with an alpha or beta API, unless
    /// the cluster is known to serve v1.
    fn check_capacities(&self) -> Result<(), String> {
        let may_be_on = self.sidecar.flags.bool_value("enable-capacity", false) != Some(false);
        // Since v3.2, the provisioner uses v1 and falls back to v1beta1 in an old cluster. These
        // versions therefore stay only if the user states an old Kubernetes version.
        if may_be_on && (self.version < (3, 2, 0) || self.options.kube_version.is_some()) {
            return self.require_kube_version("CSIStorageCapacities", KUBE_WITH_CAPACITIES);
        }
        Ok(())
    }

    /// Fails if the provisioner restores snapshots with the API version v1beta1, and the cluster
    /// may not serve v1, which csi-identity needs.
    ///
    /// Provisioners before v3.0 use v1beta1. The cluster is known to serve v1 only if the driver's
    /// csi-snapshotter is v4.0 or later.
    fn check_snapshot_restores(&self) -> Result<(), String> {
        if self.version >= (3, 0, 0) {
            return Ok(());
        }
        let driver = self.installation.driver_of(self.workload);
        let of_driver =
            driver.containers_with_job(Job::Snapshotter).map(|(_, container, _)| container);
        let of_pod =
            self.workload.containers_with_job(Job::Snapshotter).map(|(container, _)| container);
        let stated_version = self.options.versions.get(&Job::Snapshotter).copied();
        for snapshotter in of_driver.chain(of_pod) {
            let version = stated_version.or(snapshotter.image.version());
            if version.is_none_or(|version| version < (4, 0, 0)) {
                return Err(format!(
                    "it restores the snapshots of {} with snapshot.storage.k8s.io/v1beta1, and we support only v1",
                    text(&snapshotter.spec["image"])
                ));
            }
        }
        Ok(())
    }

    /// Fails unless the cluster version that the user has passed with `--kube-version` is at least
    /// `minimum`. `minimum` is the first Kubernetes version that serves `resource` in the API
    /// version v1.
    fn require_kube_version(&self, resource: &str, minimum: Version) -> Result<(), String> {
        let (major, minor, _) = minimum;
        let reason = format!(
            "it can use {resource} of an old API that we do not support, and v1 needs Kubernetes {major}.{minor}"
        );
        match self.options.kube_version {
            Some(kube_version) if kube_version >= minimum => Ok(()),
            Some(_) => Err(reason),
            None => Err(format!("{reason}; if the cluster is that new, add --kube-version")),
        }
    }
}
