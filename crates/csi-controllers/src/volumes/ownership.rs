//! Decides whether this process manages a Kubernetes object.
//!
//! No other file compares the names of drivers or nodes for this purpose.
//!
//! A PV belongs to the node that its node affinity selects. Each node therefore watches all PVs, as
//! external-provisioner does.

use csi_proto::csi::v1::Topology;
use k8s_openapi::api::core::v1::{
    NodeSelector, NodeSelectorRequirement, PersistentVolume, PersistentVolumeClaim,
};
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, StorageClass, VolumeAttachment};
use kube::ResourceExt;

use crate::api::well_known_names::{
    MANAGED_BY_LABEL, MIGRATED_TO_ANNOTATION, PROVISIONED_BY_ANNOTATION, PROVISIONER_ANNOTATIONS,
    SELECTED_NODE_ANNOTATION,
};
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::migration::InTreePlugin;

/// The manager of a Kubernetes object, such as a PV: this process, another node's process for the
/// same driver, or another driver. The object can also leave its node unspecified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectOwner {
    ThisProcess,
    /// The object belongs to this driver, but does not say which node manages it.
    UnspecifiedNode,
    /// The object belongs to this driver, and the process on another node manages it.
    OtherNode,
    OtherDriver,
}

impl DriverInfo {
    /// Returns the process that has to create the volume for a PVC.
    ///
    /// Returns None if Kubernetes has not assigned the PVC to any provisioner.
    pub(crate) fn owner_of_pvc(&self, pvc: &PersistentVolumeClaim) -> Option<ObjectOwner> {
        let annotations = pvc.annotations();
        let provisioner = PROVISIONER_ANNOTATIONS.iter().find_map(|key| annotations.get(*key))?;
        let is_migrated =
            self.in_tree_plugin_named(provisioner).is_some() && self.is_migrated_to_driver(pvc);
        let is_this_driver = *provisioner == self.name || is_migrated;
        Some(self.owner_by_node_name(is_this_driver, annotations.get(SELECTED_NODE_ANNOTATION)))
    }

    /// Returns the process that manages a PV, based on the PV's driver and node affinity.
    pub(crate) fn owner_of_pv(&self, pv: &PersistentVolume) -> ObjectOwner {
        let Some(spec) = &pv.spec else { return ObjectOwner::OtherDriver };
        let is_migrated = InTreePlugin::from_pv_spec(spec)
            .is_some_and(|plugin| self.in_tree_plugin() == Some(plugin));
        let names_this_driver = spec.csi.as_ref().is_some_and(|csi| csi.driver == self.name);
        if !is_migrated && !names_this_driver {
            return ObjectOwner::OtherDriver;
        }
        let Some(node) = self.local_node() else { return ObjectOwner::ThisProcess };
        match spec.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref()) {
            Some(selector) if affinity_matches(selector, &node.topology) => {
                ObjectOwner::ThisProcess
            }
            Some(_) => ObjectOwner::OtherNode,
            None => ObjectOwner::UnspecifiedNode,
        }
    }

    /// Returns whether it is possible that this process manages the volume of a PV.
    ///
    /// Unlike [`Self::owner_of_pv`], this function accepts a PV of this driver unless its node
    /// affinity certainly rules out this node. A handwritten PV can select this node by labels that
    /// the driver does not know.
    pub(crate) fn may_manage_pv(&self, pv: &PersistentVolume) -> bool {
        if self.owner_of_pv(pv) == ObjectOwner::OtherDriver {
            return false;
        }
        let affinity = pv.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
        let Some(selector) = affinity.and_then(|affinity| affinity.required.as_ref()) else {
            return true;
        };
        selector.node_selector_terms.iter().any(|term| {
            let mut requirements = term.match_expressions.iter().flatten();
            !requirements.any(|requirement| self.excludes_local_node(requirement))
        })
    }

    /// Returns the process that is allowed to delete a PV's volume. This is the process that
    /// manages the PV, unless the PV comes from another provisioner.
    pub(crate) fn deleter_of_pv(&self, pv: &PersistentVolume) -> ObjectOwner {
        let is_csi = pv.spec.as_ref().is_some_and(|spec| spec.csi.is_some());
        let is_from_this_driver = match pv.annotations().get(PROVISIONED_BY_ANNOTATION) {
            Some(provisioner) => {
                *provisioner == self.name || self.in_tree_plugin_named(provisioner).is_some()
            }
            // A handwritten PV does not have the annotation.
            None => is_csi || self.is_migrated_to_driver(pv),
        };
        if is_from_this_driver { self.owner_of_pv(pv) } else { ObjectOwner::OtherDriver }
    }

    /// Returns whether a PV says that this driver has provisioned it, or has taken it over from the
    /// in-tree plugin that did. external-provisioner before v3.5 deletes no other volume.
    pub(crate) fn has_provisioned_pv(&self, pv: &PersistentVolume) -> bool {
        let provisioner = pv.annotations().get(PROVISIONED_BY_ANNOTATION);
        provisioner.is_some_and(|name| *name == self.name || self.is_migrated_to_driver(pv))
    }

    /// Returns the process that manages a VolumeSnapshotContent or VolumeGroupSnapshotContent.
    ///
    /// `driver_name` is the object's `spec.driver`.
    pub(crate) fn owner_of_snapshot_content(
        &self,
        driver_name: &str,
        content: &impl ResourceExt,
    ) -> ObjectOwner {
        self.owner_by_node_name(driver_name == self.name, content.labels().get(MANAGED_BY_LABEL))
    }

    /// Returns whether a StorageClass names this driver, or the in-tree plugin that it replaces.
    pub(crate) fn owns_storage_class(&self, class: &StorageClass) -> bool {
        class.provisioner == self.name || self.in_tree_plugin_named(&class.provisioner).is_some()
    }

    /// Returns whether a VolumeAttachment names this driver as its attacher.
    pub(crate) fn owns_attachment(&self, attachment: &VolumeAttachment) -> bool {
        attachment.spec.attacher == self.name
    }

    /// Returns this driver's entry in a CSINode, or None if the node's kubelet has not registered
    /// the driver.
    pub(crate) fn csi_node_entry<'a>(&self, csi_node: &'a CSINode) -> Option<&'a CSINodeDriver> {
        csi_node.spec.drivers.iter().find(|entry| entry.name == self.name)
    }

    /// Returns the in-tree plugin that this driver replaces, if there is one.
    pub(crate) fn in_tree_plugin(&self) -> Option<InTreePlugin> {
        InTreePlugin::from_driver_name(&self.name)
    }

    /// Returns the in-tree plugin that this driver replaces, if the plugin has the given name.
    pub(crate) fn in_tree_plugin_named(&self, plugin_name: &str) -> Option<InTreePlugin> {
        self.in_tree_plugin().filter(|plugin| plugin.plugin_name() == plugin_name)
    }

    /// Returns whether the `migrated-to` annotation of a PVC or PV names this driver.
    fn is_migrated_to_driver(&self, object: &impl ResourceExt) -> bool {
        object.annotations().get(MIGRATED_TO_ANNOTATION) == Some(&self.name)
    }

    /// Returns whether a node selector requirement certainly does not match the node whose local
    /// volumes this process manages.
    fn excludes_local_node(&self, requirement: &NodeSelectorRequirement) -> bool {
        let Some(topology) = self.local_topology() else { return false };
        let Some(local_value) = topology.segments.get(&requirement.key) else { return false };
        requirement.operator == "In"
            && requirement.values.iter().flatten().all(|value| value != local_value)
    }

    /// Returns which process manages an object. `is_this_driver` says whether the object belongs to
    /// this driver, and `node_name` is the node to which the object is assigned, if any.
    fn owner_by_node_name(&self, is_this_driver: bool, node_name: Option<&String>) -> ObjectOwner {
        if !is_this_driver {
            return ObjectOwner::OtherDriver;
        }
        let Some(local_node) = self.local_node() else { return ObjectOwner::ThisProcess };
        match node_name {
            None => ObjectOwner::UnspecifiedNode,
            Some(node_name) if local_node.name == *node_name => ObjectOwner::ThisProcess,
            Some(_) => ObjectOwner::OtherNode,
        }
    }
}

/// Returns whether the node affinity of a PV allows the volume to be used in a topology segment.
pub(crate) fn affinity_matches(selector: &NodeSelector, topology: &Topology) -> bool {
    let is_met = |NodeSelectorRequirement { key, operator, values }: &NodeSelectorRequirement| {
        // Provisioned PVs use only `In`. Any other operator does not match, so that this process
        // does not manage a PV whose node affinity it does not understand.
        operator == "In"
            && values.iter().flatten().any(|value| topology.segments.get(key) == Some(value))
    };
    selector.node_selector_terms.iter().any(|term| {
        let requirements = term.match_expressions.as_deref().unwrap_or_default();
        // A term without requirements matches no node.
        !requirements.is_empty()
            && term.match_fields.as_ref().is_none_or(Vec::is_empty)
            && requirements.iter().all(is_met)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::ObjectOwner::*;
    use super::*;
    use crate::volumes::driver_info::ManagedScope;

    const DRIVER_NAME: &str = "loop.csi.internal";

    /// Parses a JSON object according to its `kind`, and returns the process that manages it. An
    /// unknown kind is treated as a VolumeSnapshotContent.
    fn owner_of_object(driver: &DriverInfo, object: Value) -> ObjectOwner {
        let owner_from = |is_owned| if is_owned { ThisProcess } else { OtherDriver };
        match object["kind"].as_str().unwrap() {
            "PersistentVolume" => driver.owner_of_pv(&from_value(object).unwrap()),
            "PersistentVolumeClaim" => driver.owner_of_pvc(&from_value(object).unwrap()).unwrap(),
            "StorageClass" => owner_from(driver.owns_storage_class(&from_value(object).unwrap())),
            "VolumeAttachment" => owner_from(driver.owns_attachment(&from_value(object).unwrap())),
            _ => {
                let content: kube::api::DynamicObject = from_value(object).unwrap();
                driver.owner_of_snapshot_content(content.data["driver"].as_str().unwrap(), &content)
            }
        }
    }

    #[test]
    fn an_in_tree_pv_is_deletable_only_if_annotated_with_this_csi_driver_or_its_in_tree_predecessor()
     {
        let name = "ebs.csi.aws.com".into();
        let scope = ManagedScope::Cluster { has_topology: true };
        let driver = DriverInfo { name, scope, ..DriverInfo::example() };
        for (source, annotations, expected) in [
            (
                "awsElasticBlockStore",
                json!({PROVISIONED_BY_ANNOTATION: "kubernetes.io/aws-ebs"}),
                true,
            ),
            ("awsElasticBlockStore", json!({MIGRATED_TO_ANNOTATION: "ebs.csi.aws.com"}), true),
            ("awsElasticBlockStore", json!({PROVISIONED_BY_ANNOTATION: "other"}), false),
            ("awsElasticBlockStore", json!({}), false),
            (
                "gcePersistentDisk",
                json!({PROVISIONED_BY_ANNOTATION: "kubernetes.io/aws-ebs"}),
                false,
            ),
        ] {
            let pv = json!({"metadata": {"annotations": annotations}, "spec": {source: {}}});
            let deleter = driver.deleter_of_pv(&from_value(pv.clone()).unwrap());
            assert_eq!(deleter == ThisProcess, expected, "{pv}");
        }
    }

    #[test]
    fn the_driver_and_node_named_in_a_kubernetes_object_decide_which_process_manages_the_object() {
        let [key, beta_key] = PROVISIONER_ANNOTATIONS;
        let pvc = |annotations| {
            let metadata = json!({"annotations": annotations});
            json!({"kind": "PersistentVolumeClaim", "metadata": metadata})
        };
        let pv = |spec| json!({"kind": "PersistentVolume", "spec": spec});
        let pv_on = |terms| {
            let affinity = json!({"required": {"nodeSelectorTerms": terms}});
            pv(json!({"csi": {"driver": DRIVER_NAME}, "nodeAffinity": affinity}))
        };
        let requirement =
            |key, value| json!({"key": key, "operator": "In", "values": ["other", value]});
        let this_node = requirement("node", "node-1");
        let other_node = requirement("node", "node-2");
        let content =
            |driver, labels| json!({"kind": "", "driver": driver, "metadata": {"labels": labels}});
        for (object, expected) in [
            (pvc(json!({key: DRIVER_NAME, SELECTED_NODE_ANNOTATION: "node-1"})), ThisProcess),
            (pvc(json!({beta_key: DRIVER_NAME, SELECTED_NODE_ANNOTATION: "node-1"})), ThisProcess),
            (
                pvc(
                    json!({key: "other", beta_key: DRIVER_NAME, SELECTED_NODE_ANNOTATION: "node-1"}),
                ),
                OtherDriver,
            ),
            (pvc(json!({key: DRIVER_NAME, SELECTED_NODE_ANNOTATION: "node-2"})), OtherNode),
            (pvc(json!({key: DRIVER_NAME})), UnspecifiedNode),
            (pv_on(json!([{"matchExpressions": [this_node]}])), ThisProcess),
            (
                pv_on(
                    json!([{"matchExpressions": [other_node]}, {"matchExpressions": [this_node]}]),
                ),
                ThisProcess,
            ),
            (pv_on(json!([])), OtherNode),
            (pv_on(json!([{}])), OtherNode),
            (pv_on(json!([{"matchExpressions": [other_node]}])), OtherNode),
            (
                pv_on(json!([{"matchExpressions": [this_node, requirement("rack", "r1")]}])),
                OtherNode,
            ),
            (
                pv_on(json!([{"matchExpressions": [{"key": "node", "operator": "Exists"}]}])),
                OtherNode,
            ),
            (
                pv_on(json!([{"matchExpressions": [this_node], "matchFields": [other_node]}])),
                OtherNode,
            ),
            (pv(json!({"csi": {"driver": DRIVER_NAME}})), UnspecifiedNode),
            (pv(json!({"csi": {"driver": "other"}})), OtherDriver),
            (pv(json!({"hostPath": {"path": "/data"}})), OtherDriver),
            (pv(json!({"awsElasticBlockStore": {"volumeID": "vol-1"}})), OtherDriver),
            (content(DRIVER_NAME, json!({MANAGED_BY_LABEL: "node-1"})), ThisProcess),
            (content(DRIVER_NAME, json!({MANAGED_BY_LABEL: "node-2"})), OtherNode),
            (content(DRIVER_NAME, json!({})), UnspecifiedNode),
            (content("other", json!({MANAGED_BY_LABEL: "node-1"})), OtherDriver),
            (json!({"kind": "StorageClass", "provisioner": DRIVER_NAME}), ThisProcess),
            (json!({"kind": "StorageClass", "provisioner": "other"}), OtherDriver),
            (json!({"kind": "VolumeAttachment", "spec": {"attacher": DRIVER_NAME}}), ThisProcess),
            (json!({"kind": "VolumeAttachment", "spec": {"attacher": "other"}}), OtherDriver),
        ] {
            assert_eq!(
                owner_of_object(&DriverInfo::example(), object.clone()),
                expected,
                "{object}"
            );
            let scope = ManagedScope::Cluster { has_topology: true };
            let cluster_wide = DriverInfo { scope, ..DriverInfo::example() };
            let expected = if expected == OtherDriver { OtherDriver } else { ThisProcess };
            assert_eq!(owner_of_object(&cluster_wide, object.clone()), expected, "{object}");
        }
    }
}
