//! Translates in-tree PVs and StorageClasses for the CSI driver that has replaced their plugin.
//!
//! The kubelet translates the same PVs with `k8s.io/csi-translation-lib`, so our results have to
//! match that library's results. `interop/local/test_migration.py` compares the two.

mod aws;
mod azure;
mod azure_file;
mod cinder;
mod gce;
mod portworx;
mod vsphere;
mod zones;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// A volume plugin that was part of Kubernetes until a CSI driver replaced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InTreePlugin {
    AwsEbs,
    GcePd,
    AzureDisk,
    AzureFile,
    Cinder,
    Portworx,
    Vsphere,
}

impl InTreePlugin {
    const ALL: [Self; 7] = [
        Self::AwsEbs,
        Self::GcePd,
        Self::AzureDisk,
        Self::AzureFile,
        Self::Cinder,
        Self::Portworx,
        Self::Vsphere,
    ];

    /// Returns the in-tree plugin that a CSI driver replaces, if there is one.
    pub(crate) fn from_driver_name(csi_driver_name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|plugin| plugin.csi_driver_name() == csi_driver_name)
    }

    /// Returns the in-tree plugin of a PV's volume source, or None for other sources, such as CSI.
    pub(crate) fn from_pv_spec(spec: &PersistentVolumeSpec) -> Option<Self> {
        Self::ALL.into_iter().find(|plugin| match plugin {
            Self::AwsEbs => spec.aws_elastic_block_store.is_some(),
            Self::GcePd => spec.gce_persistent_disk.is_some(),
            Self::AzureDisk => spec.azure_disk.is_some(),
            Self::AzureFile => spec.azure_file.is_some(),
            Self::Cinder => spec.cinder.is_some(),
            Self::Portworx => spec.portworx_volume.is_some(),
            Self::Vsphere => spec.vsphere_volume.is_some(),
        })
    }

    /// Returns the plugin's name, as it appears in the `provisioner` field of a StorageClass.
    pub(crate) fn plugin_name(self) -> &'static str {
        match self {
            Self::AwsEbs => "kubernetes.io/aws-ebs",
            Self::GcePd => "kubernetes.io/gce-pd",
            Self::AzureDisk => "kubernetes.io/azure-disk",
            Self::AzureFile => "kubernetes.io/azure-file",
            Self::Cinder => "kubernetes.io/cinder",
            Self::Portworx => "kubernetes.io/portworx-volume",
            Self::Vsphere => "kubernetes.io/vsphere-volume",
        }
    }

    /// Translates the parameters and allowed topologies of an in-tree StorageClass for the driver.
    ///
    /// The `provisioner` field keeps the name of the in-tree plugin.
    pub(crate) fn storage_class_to_csi(
        self,
        mut class: StorageClass,
    ) -> Result<StorageClass, String> {
        match self {
            Self::AwsEbs => aws::storage_class_to_csi(&mut class)?,
            Self::GcePd => gce::storage_class_to_csi(&mut class)?,
            Self::AzureDisk => azure::storage_class_to_csi(&mut class)?,
            Self::AzureFile => {}
            Self::Cinder => cinder::storage_class_to_csi(&mut class),
            Self::Portworx => portworx::storage_class_to_csi(&mut class),
            Self::Vsphere => vsphere::storage_class_to_csi(&mut class),
        }
        // The other drivers get `fsType` as a parameter.
        if matches!(self, Self::AwsEbs | Self::GcePd | Self::Cinder | Self::Vsphere) {
            move_fs_type_to_csi_parameter(&mut class);
        }
        Ok(class)
    }

    /// Translates an in-tree PV into a CSI PV, for calls to the driver.
    ///
    /// The result must not be written back to the API server.
    pub(crate) fn pv_to_csi(self, mut pv: PersistentVolume) -> Result<PersistentVolume, String> {
        let spec = pv.spec.get_or_insert_default();
        let source = match self {
            Self::AwsEbs => aws::take_as_csi_source(&pv.metadata, spec)?,
            Self::GcePd => gce::take_as_csi_source(&pv.metadata, spec)?,
            Self::AzureDisk => azure::take_as_csi_source(spec)?,
            Self::AzureFile => azure_file::take_as_csi_source(&pv.metadata, spec)?,
            Self::Cinder => cinder::take_as_csi_source(&pv.metadata, spec)?,
            Self::Portworx => portworx::take_as_csi_source(&pv.metadata, spec)?,
            Self::Vsphere => vsphere::take_as_csi_source(&pv.metadata, spec)?,
        };
        check_handle_not_empty(&source.volume_handle)?;
        let driver = self.csi_driver_name().into();
        spec.csi = Some(CSIPersistentVolumeSource { driver, ..source });
        Ok(pv)
    }

    /// Translates a new CSI PV into an in-tree PV. The provisioner must create an in-tree PV if the
    /// StorageClass names an in-tree plugin.
    ///
    /// Most Secret references and attributes are lost, because in-tree sources have no fields for
    /// them.
    pub(crate) fn pv_from_csi(self, mut pv: PersistentVolume) -> Result<PersistentVolume, String> {
        let driver_name = self.csi_driver_name();
        let spec = pv.spec.get_or_insert_default();
        let Some(source) = spec.csi.take().filter(|source| source.driver == driver_name) else {
            return Err(format!("expected a CSI volume of {driver_name}"));
        };
        check_handle_not_empty(&source.volume_handle)?;
        match self {
            Self::AwsEbs => aws::set_in_tree_source(&mut pv.metadata, spec, source)?,
            Self::GcePd => gce::set_in_tree_source(&mut pv.metadata, spec, source)?,
            Self::AzureDisk => azure::set_in_tree_source(spec, source)?,
            Self::AzureFile => azure_file::set_in_tree_source(&mut pv.metadata, spec, source)?,
            Self::Cinder => cinder::set_in_tree_source(&mut pv.metadata, spec, source),
            Self::Portworx => portworx::set_in_tree_source(spec, source),
            Self::Vsphere => vsphere::set_in_tree_source(&mut pv.metadata, spec, source)?,
        }
        Ok(pv)
    }

    /// Completes the CSI volume handle of an in-tree PV with values from a CSI node ID. Only GCE
    /// handles need this, because an in-tree PV does not contain the project and might lack the
    /// zone.
    ///
    /// The completed handle matches the volume ID that ListVolumes returns.
    pub(crate) fn repair_handle(self, handle: &str, node_id: &str) -> Result<String, String> {
        check_handle_not_empty(handle)?;
        match self {
            Self::GcePd => gce::repair_handle(handle, node_id),
            _ => Ok(handle.into()),
        }
    }

    /// Returns the name of the CSI driver that replaces this plugin.
    fn csi_driver_name(self) -> &'static str {
        match self {
            Self::AwsEbs => "ebs.csi.aws.com",
            Self::GcePd => "pd.csi.storage.gke.io",
            Self::AzureDisk => "disk.csi.azure.com",
            Self::AzureFile => "file.csi.azure.com",
            Self::Cinder => "cinder.csi.openstack.org",
            Self::Portworx => "pxd.portworx.com",
            Self::Vsphere => "csi.vsphere.vmware.com",
        }
    }
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Removes a parameter, whatever the case of its key, and returns its value.
fn take_parameter(parameters: &mut BTreeMap<String, String>, name: &str) -> Option<String> {
    let (_, value) = parameters.extract_if(.., |key, _| key.eq_ignore_ascii_case(name)).last()?;
    Some(value)
}

fn check_handle_not_empty(handle: &str) -> Result<(), String> {
    if handle.is_empty() { Err("the volume ID is empty".into()) } else { Ok(()) }
}

/// Renames the StorageClass parameter `fsType` to `csi.storage.k8s.io/fstype`. Under the new name,
/// the provisioner uses the value itself, and does not pass it to the driver as a parameter.
///
/// If the StorageClass has both parameters, `csi.storage.k8s.io/fstype` keeps its value.
fn move_fs_type_to_csi_parameter(class: &mut StorageClass) {
    let Some(parameters) = &mut class.parameters else { return };
    if let Some(fs_type) = take_parameter(parameters, "fstype") {
        parameters.entry("csi.storage.k8s.io/fstype".into()).or_insert(fs_type);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::InTreePlugin::{AwsEbs, AzureDisk, AzureFile, Cinder, GcePd, Portworx, Vsphere};
    use super::*;

    const ZONE: &str = "topology.kubernetes.io/zone";
    const REGION: &str = "topology.kubernetes.io/region";
    const BETA_ZONE: &str = "failure-domain.beta.kubernetes.io/zone";
    const EBS_ZONE: &str = "topology.ebs.csi.aws.com/zone";
    const CINDER_ZONE: &str = "topology.cinder.csi.openstack.org/zone";
    const GKE_ZONE: &str = "topology.gke.io/zone";

    /// Builds a StorageClass with parameters, and optionally with one allowed topology that
    /// consists of a label key and its values.
    fn storage_class(parameters: Value, allowed: Option<(&str, &[&str])>) -> StorageClass {
        let allowed = allowed.map(
            |(key, values)| json!([{"matchLabelExpressions": [{"key": key, "values": values}]}]),
        );
        from_value(json!({"parameters": parameters, "allowedTopologies": allowed})).unwrap()
    }

    /// Builds a PV from its labels and its spec.
    fn pv_with(labels: Value, spec: Value) -> PersistentVolume {
        from_value(json!({"metadata": {"labels": labels}, "spec": spec})).unwrap()
    }

    /// Builds a node affinity with one term, which requires each label to have one of its values.
    fn node_affinity(labels: &[(&str, &[&str])]) -> Value {
        let requirements: Value = labels
            .iter()
            .map(|(key, values)| json!({"key": key, "operator": "In", "values": values}))
            .collect();
        json!({"required": {"nodeSelectorTerms": [{"matchExpressions": requirements}]}})
    }

    #[test]
    fn translating_an_in_tree_storage_class_converts_its_parameters_and_zones_for_the_csi_driver() {
        let fs_type = "csi.storage.k8s.io/fstype";
        for (plugin, in_tree, csi) in [
            (
                AwsEbs,
                storage_class(json!({"fsType": "xfs", "iopsPerGB": "9", "Zones": "a,b"}), None),
                storage_class(
                    json!({fs_type: "xfs", "iopsPerGB": "9", "allowautoiopspergbincrease": "true"}),
                    Some((EBS_ZONE, &["a", "b"])),
                ),
            ),
            (
                GcePd,
                storage_class(json!({"fstype": "ext4", fs_type: "xfs"}), Some((BETA_ZONE, &["a"]))),
                storage_class(json!({fs_type: "xfs"}), Some((GKE_ZONE, &["a"]))),
            ),
            (
                AzureDisk,
                storage_class(json!({"fsType": "xfs"}), Some((ZONE, &["0", "eastus-1"]))),
                storage_class(
                    json!({"fsType": "xfs"}),
                    Some(("topology.disk.csi.azure.com/zone", &["", "eastus-1"])),
                ),
            ),
            (
                Cinder,
                storage_class(json!({"fsType": "xfs", "zone": "b"}), Some((ZONE, &["a"]))),
                storage_class(json!({fs_type: "xfs", "zone": "b"}), Some((CINDER_ZONE, &["a"]))),
            ),
            (
                Vsphere,
                storage_class(json!({"fsType": "xfs", "Datastore": "d", "other": "1"}), None),
                storage_class(
                    json!({fs_type: "xfs", "datastore-migrationparam": "d", "csimigration": "true"}),
                    None,
                ),
            ),
        ] {
            assert_eq!(plugin.storage_class_to_csi(in_tree), Ok(csi));
        }
    }

    #[test]
    fn an_in_tree_storage_class_is_rejected_if_it_sets_more_than_one_of_zone_zones_and_allowed_topologies()
     {
        for class in [
            storage_class(json!({"zone": "a", "zones": "b"}), None),
            storage_class(json!({"zone": "a"}), Some((ZONE, &["a"]))),
        ] {
            let expected =
                "expected only one of zone, zones and allowedTopologies in the StorageClass";
            assert_eq!(GcePd.storage_class_to_csi(class).unwrap_err(), expected);
        }
    }

    #[test]
    fn translating_an_in_tree_ebs_pv_to_csi_replaces_its_beta_topology_keys() {
        let in_tree = json!({
            "awsElasticBlockStore": {"volumeID": "aws://eu-west-1a/vol-1", "fsType": "xfs"},
            "nodeAffinity": node_affinity(&[(BETA_ZONE, &["a"]), ("failure-domain.beta.kubernetes.io/region", &["r"])]),
        });
        let csi = json!({
            "csi": {"driver": "ebs.csi.aws.com", "volumeHandle": "vol-1", "fsType": "xfs", "volumeAttributes": {"partition": "0"}},
            "nodeAffinity": node_affinity(&[(EBS_ZONE, &["a"]), (REGION, &["r"])]),
        });
        assert_eq!(AwsEbs.pv_to_csi(pv_with(json!({}), in_tree)), Ok(pv_with(json!({}), csi)));
    }

    #[test]
    fn translating_a_csi_ebs_pv_to_in_tree_adds_zone_and_region_labels() {
        let csi = json!({
            "csi": {"driver": "ebs.csi.aws.com", "volumeHandle": "vol-1", "volumeAttributes": {"partition": "2"}},
            "nodeAffinity": node_affinity(&[(EBS_ZONE, &["eu-west-1a"])]),
        });
        let in_tree = json!({
            "awsElasticBlockStore": {"volumeID": "vol-1", "partition": 2},
            "nodeAffinity": node_affinity(&[(ZONE, &["eu-west-1a"]), (REGION, &["eu-west-1"])]),
        });
        let labels = json!({ZONE: "eu-west-1a", REGION: "eu-west-1"});
        assert_eq!(AwsEbs.pv_from_csi(pv_with(json!({}), csi)), Ok(pv_with(labels, in_tree)));
    }

    #[test]
    fn an_in_tree_gce_pv_in_two_zones_gets_a_regional_volume_handle() {
        let labels = json!({BETA_ZONE: "us-east1-c__us-east1-b"});
        let in_tree = json!({"gcePersistentDisk": {"pdName": "d"}, "accessModes": ["ReadOnlyMany", "ReadWriteMany"]});
        let handle = "projects/UNSPECIFIED/regions/us-east1/disks/d";
        let csi = json!({
            "csi": {"driver": "pd.csi.storage.gke.io", "volumeHandle": handle, "volumeAttributes": {"partition": ""}},
            "nodeAffinity": node_affinity(&[(GKE_ZONE, &["us-east1-b", "us-east1-c"])]),
            "accessModes": ["ReadWriteOnce"],
        });
        assert_eq!(GcePd.pv_to_csi(pv_with(labels.clone(), in_tree)), Ok(pv_with(labels, csi)));
    }

    #[test]
    fn an_azure_disk_pv_is_translated_to_csi_and_back_without_loss() {
        let uri = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Compute/disks/d";
        let in_tree = json!({"azureDisk": {
            "diskName": "d", "diskURI": uri, "kind": "Managed", "cachingMode": "None", "fsType": "xfs", "readOnly": true,
        }});
        let csi = json!({"csi": {
            "driver": "disk.csi.azure.com", "volumeHandle": uri, "fsType": "xfs", "readOnly": true,
            "volumeAttributes": {"kind": "Managed", "cachingmode": "None", "fstype": "xfs"},
        }});
        let in_tree = pv_with(json!({}), in_tree);
        let csi = pv_with(json!({}), csi);
        assert_eq!(AzureDisk.pv_to_csi(in_tree.clone()).unwrap(), csi);
        assert_eq!(AzureDisk.pv_from_csi(csi).unwrap(), in_tree);
    }

    #[test]
    fn translating_a_pv_with_an_invalid_in_tree_source_fails() {
        for (plugin, spec, message) in [
            (AwsEbs, json!({"awsElasticBlockStore": {"volumeID": ""}}), "the volume ID is empty"),
            (
                AwsEbs,
                json!({"gcePersistentDisk": {"pdName": "d"}}),
                "expected a volume with awsElasticBlockStore",
            ),
            (
                AzureFile,
                json!({"azureFile": {"shareName": "a", "secretName": "b"}}),
                "expected the Secret's namespace in azureFile.secretNamespace or claimRef",
            ),
            (GcePd, json!({"gcePersistentDisk": {"pdName": ""}}), "the disk name is empty"),
            (
                AzureDisk,
                json!({"azureDisk": {"kind": "Shared"}}),
                r#"expected an Azure disk of kind Managed, got "Shared""#,
            ),
        ] {
            assert_eq!(plugin.pv_to_csi(pv_with(json!({}), spec)).unwrap_err(), message);
        }
    }

    #[test]
    fn a_new_vsphere_pv_has_the_path_of_its_disk_and_is_labelled_with_its_first_zone() {
        let mut csi = json!({
            "csi": {"driver": "csi.vsphere.vmware.com", "volumeHandle": "uuid"},
            "nodeAffinity": node_affinity(&[("topology.csi.vmware.com/zone", &["b", "a"])]),
        });
        let error = Vsphere.pv_from_csi(pv_with(json!({}), csi.clone())).unwrap_err();
        assert_eq!(
            error,
            "the driver returned no initialvolumefilepath, which an in-tree PV needs"
        );
        csi["csi"]["volumeAttributes"] = json!({"initialvolumefilepath": "[d] a.vmdk"});
        let in_tree = json!({
            "vsphereVolume": {"volumePath": "[d] a.vmdk"},
            "nodeAffinity": node_affinity(&[(ZONE, &["b", "a"])]),
        });
        assert_eq!(
            Vsphere.pv_from_csi(pv_with(json!({}), csi)),
            Ok(pv_with(json!({ZONE: "a"}), in_tree))
        );
    }

    /// The comparison with csi-translation-lib omits this case, where the library picks at random.
    #[test]
    fn a_csi_secret_parameter_takes_precedence_in_an_in_tree_portworx_storage_class() {
        let provisioner_key = "csi.storage.k8s.io/provisioner-secret-name";
        let parameters =
            json!({"openstorage.io/auth-secret-name": "user", provisioner_key: "admin"});
        let class = Portworx.storage_class_to_csi(storage_class(parameters, None)).unwrap();
        let parameters = class.parameters.unwrap();
        assert_eq!(parameters[provisioner_key], "admin");
        assert_eq!(parameters["csi.storage.k8s.io/controller-expand-secret-name"], "user");
    }

    #[test]
    fn an_in_tree_portworx_pv_has_a_secret_only_with_both_annotations() {
        let mut pv = pv_with(json!({}), json!({"portworxVolume": {"volumeID": "1"}}));
        for (field, expected) in [
            ("name", Value::Null),
            ("namespace", json!({"name": "name", "namespace": "namespace"})),
        ] {
            let annotations = pv.metadata.annotations.get_or_insert_default();
            annotations.insert(format!("openstorage.io/auth-secret-{field}"), field.into());
            let translated = json!(Portworx.pv_to_csi(pv.clone()).unwrap());
            assert_eq!(translated["spec"]["csi"]["controllerExpandSecretRef"], expected);
        }
    }
}
