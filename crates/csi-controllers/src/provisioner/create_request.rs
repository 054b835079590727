//! Builds the CreateVolume request for a PVC, and the PV from the driver's response.

use std::collections::BTreeMap;
use std::sync::Arc;

use csi_proto::csi::v1::volume_capability::AccessMode;
use csi_proto::csi::v1::{
    CapacityRange, CreateVolumeRequest, Topology, TopologyRequirement, Volume, VolumeCapability,
};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm,
    ObjectReference, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
    PersistentVolumeSpec, SecretReference, VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Resource, ResourceExt};
use serde::{Deserialize, Serialize};

use super::data_source::ResolvedSource;
use crate::api::object_id::{ObjectId, ObjectKey};
use crate::api::quantity;
use crate::api::well_known_names::{
    BIND_COMPLETED_ANNOTATION, DELETION_SECRET_ANNOTATIONS, MODIFY_SECRET_ANNOTATIONS,
    PROVISIONED_BY_ANNOTATION, PROVISIONER_FINALIZER, SELECTED_NODE_ANNOTATION,
    STORAGE_CLASS_ANNOTATION, name_from_uid,
};
use crate::config::resolved::ResolvedConfig;
use crate::volumes::csi_conversion::{access_mode, access_type};
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::parameters::{extra_metadata_parameters, parameters_for_driver};
use crate::volumes::secrets::{PlaceholderValues, VolumeSecretRefs};
use crate::volumes::topology::{AccessibilityRequirements, check_allowed_topologies};

/// The StorageClass parameter that sets the filesystem type of new volumes.
const FS_TYPE_PARAMETER: &str = "csi.storage.k8s.io/fstype";

/// All inputs for creating the volume and the PV of one PVC.
///
/// The provisioner keeps this value until the outcome of CreateVolume is known, so that a retry can
/// send the same call even if the PVC has changed or was deleted. The value is also saved as a JSON
/// file in `--state-dir`. The large fields are in an `Arc`, to make cloning cheap.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ProvisioningRequest {
    /// The reference to the PVC, which becomes the `claimRef` of the PV.
    #[serde(rename = "claim")]
    pub(super) pvc_ref: ObjectReference,
    /// The name of the new PV, which is also the volume name in the CreateVolume call. The upstream
    /// external-provisioner would choose the same name.
    pub(super) name: String,
    /// The spec of the PVC.
    pub(super) spec: Arc<PersistentVolumeClaimSpec>,
    pub(super) class: Arc<StorageClass>,
    /// The PVC or VolumeSnapshot to clone or restore, or None for an empty volume.
    pub(super) source: Option<ResolvedSource>,
    /// The node that is selected for the PVC, usually by the scheduler.
    #[serde(rename = "node")]
    pub(super) selected_node: Option<String>,
    /// The topologies, such as zones, in which the driver is allowed to create the volume. The
    /// field is None if there is no restriction, or if the provisioner manages only the local
    /// volumes of one node.
    #[serde(rename = "places")]
    pub(super) topology: Option<Arc<AccessibilityRequirements>>,
    pub(super) secrets: VolumeSecretRefs,
    /// The parameters of the PVC's VolumeAttributesClass.
    #[serde(default)]
    pub(super) attributes: BTreeMap<String, String>,
    /// The annotations of the PVC.
    pub(super) annotations: Arc<BTreeMap<String, String>>,
    /// The earlier CreateVolume calls for this PVC whose outcome is still unknown, oldest first.
    /// They were made before the PVC's selected node changed or its StorageClass was replaced.
    #[serde(rename = "earlier", default, skip_serializing_if = "Vec::is_empty")]
    pub(super) earlier_calls: Vec<ProvisioningRequest>,
    /// Whether the volume that CreateVolume creates has certainly never had a PV. If true, no pod
    /// can have used the volume.
    ///
    /// The field becomes false just before the PV is created. It is also false if a state file
    /// lacks this field.
    #[serde(default)]
    pub(super) never_had_pv: bool,
    /// The volume from a successful CreateVolume response. It is kept in memory until its PV has
    /// been created.
    #[serde(skip)]
    pub(super) created_volume: Option<Arc<Volume>>,
    /// Whether the API server has rejected every attempt to create the PV for the new volume, so
    /// that the PV has certainly never existed.
    #[serde(skip)]
    pub(super) was_pv_rejected: bool,
}

/// Returns whether a PVC waits for a new volume: it is neither bound nor being deleted.
pub(super) fn is_pending(pvc: &PersistentVolumeClaim) -> bool {
    pvc.metadata.deletion_timestamp.is_none() && !is_bound(pvc)
}

/// Returns whether a PVC is bound, which means that it has `spec.volumeName` or the annotation
/// `pv.kubernetes.io/bind-completed`.
pub(super) fn is_bound(pvc: &PersistentVolumeClaim) -> bool {
    let pv_name = pvc.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    pvc.annotations().contains_key(BIND_COMPLETED_ANNOTATION)
        || pv_name.is_some_and(|name| !name.is_empty())
}

/// Returns the name of a PVC's StorageClass, or an empty string if the PVC names none.
///
/// The deprecated annotation `volume.beta.kubernetes.io/storage-class` takes precedence over
/// `spec.storageClassName`.
pub(super) fn storage_class_name(pvc: &PersistentVolumeClaim) -> String {
    let from_annotation = pvc.annotations().get(STORAGE_CLASS_ANNOTATION);
    let from_spec = pvc.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref());
    from_annotation.or(from_spec).cloned().unwrap_or_default()
}

/// Returns the name for a PVC's new PV and volume, which is derived from the PVC's UID.
pub(super) fn generated_pv_name(pvc: &PersistentVolumeClaim, config: &ResolvedConfig) -> String {
    let uid = pvc.metadata.uid.as_deref().unwrap_or_default();
    name_from_uid(&config.volume_name_format.prefix, uid, config.volume_name_format.uid_digits)
}

/// Returns the size in bytes that a PVC requests, or 0 if the PVC requests no size.
pub(super) fn requested_bytes(spec: &PersistentVolumeClaimSpec) -> Result<i64, String> {
    let requests = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let Some(size) = requests.and_then(|requests| requests.get("storage")) else { return Ok(0) };
    quantity::quantity_to_bytes(size).ok_or_else(|| format!("invalid size {:?}", size.0))
}

impl ProvisioningRequest {
    /// Collects the inputs for creating a volume from a PVC and its StorageClass.
    ///
    /// The fields `topology`, `source` and `attributes` stay empty, because their values come from
    /// other Kubernetes objects.
    pub(super) fn new(
        pvc: PersistentVolumeClaim,
        class: Arc<StorageClass>,
        config: &ResolvedConfig,
    ) -> Result<Self, String> {
        let pvc_key = ObjectKey::from_object(&pvc);
        let name = generated_pv_name(&pvc, config);
        let pvc_ref =
            ObjectReference { resource_version: pvc.resource_version(), ..pvc.object_ref(&()) };
        let annotations = pvc.metadata.annotations.unwrap_or_default();
        let placeholder_values = PlaceholderValues {
            pv_name: &name,
            pvc_namespace: &pvc_key.namespace,
            pvc_name: &pvc_key.name,
            pvc_annotations: &annotations,
        };
        let secrets = VolumeSecretRefs::from_parameters(
            class.parameters.as_ref().unwrap_or(&BTreeMap::new()),
            &placeholder_values,
        )?;
        let spec = PersistentVolumeClaimSpec {
            storage_class_name: class.metadata.name.clone(),
            ..pvc.spec.unwrap_or_default()
        };
        Ok(Self {
            name,
            pvc_ref,
            spec: Arc::new(spec),
            class,
            source: None,
            selected_node: annotations.get(SELECTED_NODE_ANNOTATION).cloned(),
            topology: None,
            secrets,
            attributes: BTreeMap::new(),
            annotations: Arc::new(annotations),
            earlier_calls: Vec::new(),
            never_had_pv: true,
            created_volume: None,
            was_pv_rejected: false,
        })
    }

    /// Returns the namespace, name and UID of the PVC for which the volume is created. That PVC
    /// might no longer exist.
    pub(super) fn pvc_id(&self) -> ObjectId {
        ObjectId::from(&self.pvc_ref)
    }

    /// Builds the CreateVolume request for the driver, without the secrets.
    ///
    /// Fails if the PVC or its StorageClass has an invalid or unsupported setting.
    pub(super) fn to_create_volume_request(
        &self,
        driver: &DriverInfo,
        config: &ResolvedConfig,
    ) -> Result<CreateVolumeRequest, String> {
        let fs_type = self.fs_type(config)?;
        let mut parameters = parameters_for_driver(self.class.parameters.iter().flatten());
        if config.settings.extra_create_metadata {
            parameters.extend(extra_metadata_parameters(&self.pvc_id().key, &self.name));
        }
        Ok(CreateVolumeRequest {
            name: self.name.clone(),
            capacity_range: Some(CapacityRange {
                required_bytes: requested_bytes(&self.spec)?,
                limit_bytes: 0,
            }),
            volume_capabilities: self.volume_capabilities(driver, fs_type)?,
            parameters,
            accessibility_requirements: self.topology_requirement(driver)?,
            volume_content_source: self.source.as_ref().map(ResolvedSource::to_content_source),
            mutable_parameters: self.attributes.clone().into_iter().collect(),
            ..CreateVolumeRequest::default()
        })
    }

    /// Builds the PV for a volume that the driver has created.
    pub(super) fn to_pv(
        &self,
        driver: &DriverInfo,
        config: &ResolvedConfig,
        volume: Volume,
    ) -> PersistentVolume {
        let spec = &self.spec;
        let access_modes = spec.access_modes.as_deref().unwrap_or_default();
        let is_read_only =
            config.cluster.controller_publish_readonly && access_modes == ["ReadOnlyMany"];
        let mut volume_attributes = BTreeMap::from([(
            "storage.kubernetes.io/csiProvisionerIdentity".to_owned(),
            driver.provisioner_identity.clone(),
        )]);
        volume_attributes.extend(volume.volume_context);
        // A driver returns 0 if it does not know the size.
        let size = match volume.capacity_bytes {
            0 => requested_bytes(spec).unwrap_or_default(),
            size => size,
        };
        let fs_type = if self.volume_mode() == "Block" {
            None
        } else {
            self.fs_type(config).ok().filter(|fs_type| !fs_type.is_empty())
        };
        let node_affinity =
            if driver.has_topology() { node_affinity(volume.accessible_topology) } else { None };
        PersistentVolume {
            metadata: ObjectMeta {
                name: Some(self.name.clone()),
                labels: driver.local_node().is_some().then(|| driver.ownership_labels()),
                annotations: Some(self.pv_annotations()),
                finalizers: Some(vec![PROVISIONER_FINALIZER.to_owned()]),
                ..ObjectMeta::default()
            },
            spec: Some(PersistentVolumeSpec {
                access_modes: spec.access_modes.clone(),
                capacity: Some([("storage".to_owned(), quantity::bytes_to_quantity(size))].into()),
                claim_ref: Some(self.pvc_ref.clone()),
                csi: Some(CSIPersistentVolumeSource {
                    driver: driver.name.clone(),
                    fs_type,
                    volume_attributes: Some(volume_attributes),
                    volume_handle: volume.volume_id,
                    controller_expand_secret_ref: self.secrets.controller_expand.clone(),
                    controller_publish_secret_ref: self.secrets.controller_publish.clone(),
                    node_expand_secret_ref: self.secrets.node_expand.clone(),
                    node_publish_secret_ref: self.secrets.node_publish.clone(),
                    node_stage_secret_ref: self.secrets.node_stage.clone(),
                    read_only: is_read_only.then_some(true),
                }),
                mount_options: self.class.mount_options.clone(),
                node_affinity,
                persistent_volume_reclaim_policy: self.class.reclaim_policy.clone(),
                storage_class_name: Some(self.class.name_any()),
                volume_attributes_class_name: self.attributes_class_name().map(str::to_owned),
                volume_mode: spec.volume_mode.clone(),
                ..PersistentVolumeSpec::default()
            }),
            status: None,
        }
    }

    /// Returns the volume mode of the PVC, which is `Filesystem` or `Block`.
    pub(super) fn volume_mode(&self) -> &str {
        self.spec.volume_mode.as_deref().unwrap_or("Filesystem")
    }

    /// Returns the name of the PVC's VolumeAttributesClass, if the PVC has one.
    pub(super) fn attributes_class_name(&self) -> Option<&str> {
        self.spec.volume_attributes_class_name.as_deref().filter(|name| !name.is_empty())
    }

    /// Returns the annotations for the PV, which name its provisioner and the Secrets for deleting
    /// and modifying the volume.
    fn pv_annotations(&self) -> BTreeMap<String, String> {
        let mut annotations = BTreeMap::new();
        annotations.insert(PROVISIONED_BY_ANNOTATION.to_owned(), self.class.provisioner.clone());
        let mut add_secret = |[name_key, namespace_key]: [&str; 2], secret: SecretReference| {
            annotations.insert(name_key.to_owned(), secret.name.unwrap_or_default());
            annotations.insert(namespace_key.to_owned(), secret.namespace.unwrap_or_default());
        };
        // Without a Secret, the deletion annotations are written with empty values.
        let deletion_secret = self.secrets.provisioner.clone().unwrap_or_default();
        add_secret(DELETION_SECRET_ANNOTATIONS, deletion_secret);
        if let Some(modify_secret) = self.secrets.controller_modify.clone() {
            add_secret(MODIFY_SECRET_ANNOTATIONS, modify_secret);
        }
        annotations
    }

    /// Builds one CSI volume capability for each access mode of the PVC.
    fn volume_capabilities(
        &self,
        driver: &DriverInfo,
        fs_type: String,
    ) -> Result<Vec<VolumeCapability>, String> {
        let mount_options = self.class.mount_options.clone();
        let access_type = access_type(Some(self.volume_mode()), Some(fs_type), mount_options);
        let mut capabilities = Vec::new();
        for pvc_mode in self.spec.access_modes.iter().flatten() {
            let mode = access_mode(pvc_mode, driver)?.into();
            capabilities.push(VolumeCapability {
                access_mode: Some(AccessMode { mode }),
                access_type: Some(access_type.clone()),
            });
        }
        Ok(capabilities)
    }

    /// Returns the filesystem type from the StorageClass, or else the configured default.
    ///
    /// An empty result lets the driver choose. Fails if the StorageClass has both parameters,
    /// `fstype` and `csi.storage.k8s.io/fstype`.
    fn fs_type(&self, config: &ResolvedConfig) -> Result<String, String> {
        let parameters = self.class.parameters.iter().flatten();
        let fs_types: Vec<_> = parameters
            .filter(|(key, _)| *key == FS_TYPE_PARAMETER || key.eq_ignore_ascii_case("fstype"))
            .map(|(_, value)| value)
            .filter(|value| !value.is_empty())
            .collect();
        match fs_types[..] {
            [] => Ok(config.settings.default_fstype.clone()),
            [fs_type] => Ok(fs_type.clone()),
            _ => Err(format!(
                "the StorageClass sets the filesystem twice, in fstype and {FS_TYPE_PARAMETER}"
            )),
        }
    }

    /// Returns the topology requirement for CreateVolume.
    ///
    /// If this provisioner manages the local volumes of one node, the requirement is that node's
    /// topology. The function then fails if the StorageClass's `allowedTopologies` exclude that
    /// node.
    fn topology_requirement(
        &self,
        driver: &DriverInfo,
    ) -> Result<Option<TopologyRequirement>, String> {
        let Some(local_topology) = driver.local_topology() else {
            return Ok(self.topology.as_deref().map(TopologyRequirement::from));
        };
        check_allowed_topologies(&self.class, local_topology)?;
        Ok(Some(TopologyRequirement {
            requisite: vec![local_topology.clone()],
            preferred: vec![local_topology.clone()],
        }))
    }
}

/// Converts the topologies from which a volume is accessible into the node affinity of its PV.
///
/// Returns None if the list is empty or all its topologies are empty.
fn node_affinity(topologies: Vec<Topology>) -> Option<VolumeNodeAffinity> {
    let mut terms = Vec::new();
    for topology in topologies {
        if topology.segments.is_empty() {
            continue;
        }
        let requirements = topology.segments.into_iter().map(|(key, value)| {
            NodeSelectorRequirement { key, operator: "In".to_owned(), values: Some(vec![value]) }
        });
        terms.push(NodeSelectorTerm {
            match_expressions: Some(requirements.collect()),
            ..NodeSelectorTerm::default()
        });
    }
    if terms.is_empty() {
        return None;
    }
    Some(VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms: terms }) })
}

#[cfg(test)]
mod tests {
    use csi_identity::ControllerCapability;
    use csi_proto::csi::v1::volume_capability::access_mode::Mode;
    use csi_proto::csi::v1::volume_capability::{AccessType, BlockVolume, MountVolume};
    use serde_json::{Value, from_value, json, to_value};

    use super::*;
    use crate::volumes::driver_info::{LocalNode, ManagedScope};

    const NODE_TOPOLOGY_KEY: &str = "topology.loop.csi.internal/node";

    /// Returns a driver that manages the local volumes of `node-1`.
    fn local_driver() -> DriverInfo {
        let topology = Topology { segments: [(NODE_TOPOLOGY_KEY.into(), "node-1".into())].into() };
        DriverInfo {
            scope: ManagedScope::Node(LocalNode { name: "node-1".into(), topology }),
            capabilities: vec![ControllerCapability::SingleNodeMultiWriter],
            provisioner_identity: "1-2-loop.csi.internal-node-1".into(),
            ..DriverInfo::example()
        }
    }

    /// Builds the `ProvisioningRequest` for an example PVC. The arguments replace fields in the
    /// PVC's spec and in its StorageClass.
    fn example_request(spec_changes: Value, class_changes: Value) -> ProvisioningRequest {
        let mut pvc = json!({
            "metadata": {"namespace": "default", "name": "data", "uid": "f0e1", "resourceVersion": "7"},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "50Mi"}},
                "storageClassName": "loop",
                "volumeMode": "Filesystem",
            },
        });
        let mut class = json!({
            "metadata": {"name": "loop"},
            "provisioner": "loop.csi.internal",
            "parameters": {"csi.storage.k8s.io/fstype": "ext4", "thin": "false"},
            "reclaimPolicy": "Delete",
            "volumeBindingMode": "WaitForFirstConsumer",
        });
        let merge = |object: &mut Value, changes: Value| {
            object.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        };
        merge(&mut pvc["spec"], spec_changes);
        merge(&mut class, class_changes);
        ProvisioningRequest::new(
            from_value(pvc).unwrap(),
            from_value(class).unwrap(),
            &ResolvedConfig::default(),
        )
        .unwrap()
    }

    /// Builds the CreateVolume request for an example PVC, after replacing some fields of its spec
    /// and of its StorageClass.
    fn csi_request_for(
        spec_changes: Value,
        class_changes: Value,
    ) -> Result<CreateVolumeRequest, String> {
        example_request(spec_changes, class_changes)
            .to_create_volume_request(&local_driver(), &ResolvedConfig::default())
    }

    #[test]
    fn the_create_volume_request_and_the_pv_get_their_fields_from_the_pvc_and_its_storage_class() {
        let provisioning = example_request(json!({}), json!({"mountOptions": ["noatime"]}));
        let local_topology = vec![local_driver().local_topology().unwrap().clone()];
        let expected = CreateVolumeRequest {
            name: "pvc-f0e1".into(),
            capacity_range: Some(CapacityRange { required_bytes: 50 << 20, limit_bytes: 0 }),
            volume_capabilities: vec![VolumeCapability {
                access_mode: Some(AccessMode { mode: Mode::SingleNodeMultiWriter.into() }),
                access_type: Some(AccessType::Mount(MountVolume {
                    fs_type: "ext4".into(),
                    mount_flags: vec!["noatime".into()],
                    ..Default::default()
                })),
            }],
            parameters: [("thin".into(), "false".into())].into(),
            accessibility_requirements: Some(TopologyRequirement {
                requisite: local_topology.clone(),
                preferred: local_topology.clone(),
            }),
            ..Default::default()
        };
        assert_eq!(
            provisioning.to_create_volume_request(&local_driver(), &ResolvedConfig::default()),
            Ok(expected)
        );

        let created = Volume {
            volume_id: "pvc-f0e1.node-1".into(),
            capacity_bytes: 64 << 20,
            accessible_topology: local_topology,
            volume_context: [("pool".into(), "a".into())].into(),
            ..Default::default()
        };
        let expected = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {
                "name": "pvc-f0e1",
                "finalizers": ["external-provisioner.volume.kubernetes.io/finalizer"],
                "labels": {
                    "csi.storage.k8s.io/drivername": "loop.csi.internal",
                    "csi.storage.k8s.io/managed-by": "external-provisioner-node-1",
                },
                "annotations": {
                    "pv.kubernetes.io/provisioned-by": "loop.csi.internal",
                    "volume.kubernetes.io/provisioner-deletion-secret-name": "",
                    "volume.kubernetes.io/provisioner-deletion-secret-namespace": "",
                },
            },
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": "64Mi"},
                "claimRef": {
                    "apiVersion": "v1",
                    "kind": "PersistentVolumeClaim",
                    "namespace": "default",
                    "name": "data",
                    "uid": "f0e1",
                    "resourceVersion": "7",
                },
                "csi": {
                    "driver": "loop.csi.internal",
                    "fsType": "ext4",
                    "volumeHandle": "pvc-f0e1.node-1",
                    "volumeAttributes": {
                        "pool": "a",
                        "storage.kubernetes.io/csiProvisionerIdentity": "1-2-loop.csi.internal-node-1",
                    },
                },
                "mountOptions": ["noatime"],
                "nodeAffinity": {"required": {"nodeSelectorTerms": [
                    {"matchExpressions": [{"key": NODE_TOPOLOGY_KEY, "operator": "In", "values": ["node-1"]}]}
                ]}},
                "persistentVolumeReclaimPolicy": "Delete",
                "storageClassName": "loop",
                "volumeMode": "Filesystem",
            },
        });
        assert_eq!(
            to_value(provisioning.to_pv(&local_driver(), &ResolvedConfig::default(), created))
                .unwrap(),
            expected
        );
    }

    #[test]
    fn a_raw_block_pvc_gets_a_pv_without_a_filesystem_type() {
        let provisioning = example_request(json!({"volumeMode": "Block"}), json!({}));
        let request = provisioning
            .to_create_volume_request(&local_driver(), &ResolvedConfig::default())
            .unwrap();
        let access = request.volume_capabilities[0].access_type.clone();
        assert_eq!(access, Some(AccessType::Block(BlockVolume {})));
        // The driver returns no size, so the PV gets the size that the PVC requests.
        let pv = to_value(provisioning.to_pv(
            &local_driver(),
            &ResolvedConfig::default(),
            Volume::default(),
        ))
        .unwrap();
        assert_eq!(pv["spec"]["csi"].get("fsType"), None);
        assert_eq!(pv["spec"]["capacity"]["storage"], "50Mi");
    }

    #[test]
    fn each_access_mode_of_a_pvc_becomes_one_volume_capability_in_the_create_volume_request() {
        use Mode::*;
        let modes = ["ReadWriteOnce", "ReadWriteOncePod", "ReadOnlyMany", "ReadWriteMany"];
        let provisioning = example_request(json!({"accessModes": modes}), json!({}));
        let mut driver = local_driver();
        for expected in [
            [
                SingleNodeMultiWriter,
                SingleNodeSingleWriter,
                MultiNodeReaderOnly,
                MultiNodeMultiWriter,
            ],
            [SingleNodeWriter, SingleNodeWriter, MultiNodeReaderOnly, MultiNodeMultiWriter],
        ] {
            let request =
                provisioning.to_create_volume_request(&driver, &ResolvedConfig::default()).unwrap();
            let modes = request
                .volume_capabilities
                .iter()
                .map(|capability| capability.access_mode.unwrap().mode());
            assert_eq!(modes.collect::<Vec<_>>(), expected);
            driver.capabilities.clear();
        }
    }

    #[test]
    fn building_a_create_volume_request_fails_for_invalid_pvc_or_storage_class_settings() {
        let key = NODE_TOPOLOGY_KEY;
        let local_node = "node-1";
        let other_node = "node-2";
        let allowed = |node| json!({"allowedTopologies": [{"matchLabelExpressions": [{"key": key, "values": [node]}]}]});
        assert!(csi_request_for(json!({}), allowed(local_node)).is_ok());
        for (spec, class, expected) in [
            (json!({"resources": {"requests": {"storage": "x"}}}), json!({}), "invalid size \"x\""),
            (
                json!({}),
                allowed(other_node),
                "the StorageClass does not allow volumes on this node",
            ),
            (
                json!({}),
                json!({"parameters": {"csi.storage.k8s.io/fstype": "xfs", "FSType": "ext4"}}),
                "the StorageClass sets the filesystem twice, in fstype and csi.storage.k8s.io/fstype",
            ),
        ] {
            assert_eq!(csi_request_for(spec, class).unwrap_err(), expected);
        }
    }

    /// The deprecated StorageClass parameter `fstype` sets the filesystem type too. It is also
    /// passed on to the driver, as the upstream external-provisioner does.
    #[test]
    fn create_volume_gets_the_filesystem_type_of_the_storage_class_or_else_the_default_type() {
        for (parameters, fs_type, parameter_count) in [
            (json!({"csi.storage.k8s.io/fstype": "xfs"}), "xfs", 0),
            (json!({"fstype": "xfs"}), "xfs", 1),
            (json!({"FsType": "xfs"}), "xfs", 1),
            (json!({}), "ext3", 0),
            (json!({"csi.storage.k8s.io/fstype": ""}), "ext3", 0),
        ] {
            let mut config = ResolvedConfig::default();
            config.settings.default_fstype = "ext3".into();
            let request = example_request(json!({}), json!({"parameters": parameters}))
                .to_create_volume_request(&local_driver(), &config)
                .unwrap();
            let Some(AccessType::Mount(mount)) = &request.volume_capabilities[0].access_type else {
                panic!("{request:?}");
            };
            assert_eq!((&*mount.fs_type, request.parameters.len()), (fs_type, parameter_count));
        }
    }
}
