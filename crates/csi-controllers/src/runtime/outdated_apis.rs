//! Finds the features that cannot work because the cluster serves their API only in an older
//! version.

use csi_identity::ControllerCapability;
use kube::Client;

use crate::Controller;
use crate::api::missing_api::{DiscoveryError, GroupResource};
use crate::config::resolved::ResolvedConfig;
use crate::volumes::driver_info::DriverInfo;

/// An API resource that one feature of the controllers needs.
struct RequiredApi {
    /// The name of the feature that needs the API, such as `snapshots`, for the warning that the
    /// API is too old.
    feature: &'static str,
    group: &'static str,
    plural: &'static str,
    /// The API versions that the controllers can use.
    supported_versions: &'static [&'static str],
    /// The old API versions that the controllers cannot use, although earlier releases of the
    /// upstream sidecars can.
    older_versions: &'static [&'static str],
}

const SNAPSHOTS: RequiredApi = RequiredApi {
    feature: "snapshots",
    group: "snapshot.storage.k8s.io",
    plural: "volumesnapshotcontents",
    supported_versions: &["v1"],
    older_versions: &["v1beta1"],
};
const GROUP_SNAPSHOTS: RequiredApi = RequiredApi {
    feature: "group snapshots",
    group: "groupsnapshot.storage.k8s.io",
    plural: "volumegroupsnapshotcontents",
    supported_versions: &["v1", "v1beta2"],
    older_versions: &["v1beta1", "v1alpha1"],
};
const ATTRIBUTES_CLASSES: RequiredApi = RequiredApi {
    feature: "VolumeAttributesClasses",
    group: "storage.k8s.io",
    plural: "volumeattributesclasses",
    supported_versions: &["v1", "v1beta1"],
    older_versions: &["v1alpha1"],
};
const CAPACITIES: RequiredApi = RequiredApi {
    feature: "CSIStorageCapacities",
    group: "storage.k8s.io",
    plural: "csistoragecapacities",
    supported_versions: &["v1"],
    older_versions: &["v1beta1", "v1alpha1"],
};

/// Returns a warning for each feature, such as snapshots, that cannot work because the cluster
/// serves its API only in an old version. Features that are disabled, or that the driver lacks, get
/// no warning.
///
/// # Errors
///
/// Fails if the API server's discovery fails. Discovery needs no RBAC permission.
pub(super) async fn outdated_api_warnings(
    client: &Client,
    config: &ResolvedConfig,
    driver: &DriverInfo,
) -> Result<Vec<String>, DiscoveryError> {
    let runs_snapshotter = config.runs_controller(Controller::Snapshotter);
    let runs_provisioner = config.runs_controller(Controller::Provisioner);
    let modifies_volumes = (runs_provisioner || config.runs_controller(Controller::Resizer))
        && config.features.attributes_classes;
    let publishes_capacity = runs_provisioner && config.enable_capacity == Some(true);
    let features = [
        (
            SNAPSHOTS,
            runs_snapshotter && driver.has_capability(ControllerCapability::CreateDeleteSnapshot),
        ),
        (GROUP_SNAPSHOTS, driver.has_group_snapshots),
        (
            ATTRIBUTES_CLASSES,
            modifies_volumes && driver.has_capability(ControllerCapability::ModifyVolume),
        ),
        (
            CAPACITIES,
            publishes_capacity && driver.has_capability(ControllerCapability::GetCapacity),
        ),
    ];
    let mut warnings = Vec::new();
    for (resource, is_used) in features {
        if !is_used
            || resource.first_served_version(client, resource.supported_versions).await?.is_some()
        {
            continue;
        }
        if let Some(version) =
            resource.first_served_version(client, resource.older_versions).await?
        {
            let RequiredApi { feature, group, supported_versions, .. } = resource;
            warnings.push(format!(
                "{feature} do not work: the cluster has only {group}/{version}, and csi-identity needs {}; \
                 upgrade that API, or use the upstream sidecar",
                supported_versions.join(" or ")
            ));
        }
    }
    Ok(warnings)
}

impl RequiredApi {
    /// Returns the first of `versions` in which the API server serves this resource.
    async fn first_served_version(
        &self,
        client: &Client,
        versions: &[&'static str],
    ) -> Result<Option<&'static str>, DiscoveryError> {
        for version in versions {
            let api = format!("{}/{version}", self.group);
            if (GroupResource { api, plural: self.plural.to_owned() }).is_served(client).await? {
                return Ok(Some(version));
            }
        }
        Ok(None)
    }
}
