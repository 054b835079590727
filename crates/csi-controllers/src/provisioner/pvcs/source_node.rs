//! Finds the node that has the source of a clone or restore, for drivers with local volumes.
//!
//! If one provisioner manages the whole cluster, a PVC moves to that node only if the driver's
//! topology contains the node's name, as in `topology.disk.acme.io/node=node-1`. CreateVolume must
//! also have returned NOT_FOUND or INVALID_ARGUMENT. After RESOURCE_EXHAUSTED, the scheduler
//! selects a node again.

use std::time::Duration;

use csi_proto::csi::v1::Topology;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;
use kube::api::ListParams;
use kube::core::PartialObjectMeta;

use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::snapshot_types::VolumeSnapshot;
use crate::api::well_known_names::MANAGED_BY_LABEL;
use crate::provisioner::data_source::{
    ResolvedSource, SourceKind, read_bound_pv, read_snapshot_content,
};
use crate::provisioner::selected_node;
use crate::runtime::context::ControllerContext;
use crate::volumes::csi_conversion::csi_source;
use crate::volumes::topology::check_allowed_topologies;

/// Returns the node that stores the volume or snapshot from which a PVC is cloned or restored.
/// Returns None if that data is not stored on one particular node.
///
/// Fails if the new volume cannot be created on that node, for example because the node is gone.
/// `current_node` is the PVC's selected node. Any other node must also be ready, not cordoned, and
/// allowed by the StorageClass.
pub(super) async fn find_usable_source_node(
    context: &ControllerContext,
    source: &ResolvedSource,
    class: &StorageClass,
    current_node: Option<&str>,
) -> Result<Option<String>, ReconcileError> {
    if source.is_managed_here
        && let Some(local_node) = context.driver.local_node()
    {
        return Ok(Some(local_node.name.clone()));
    }
    let Some(node_name) = node_of_source(context, source).await? else { return Ok(None) };
    if let Some(problem) =
        selected_node::why_node_is_unusable(context, &node_name, Duration::MAX).await?
    {
        return Err(problem.into());
    }
    if current_node != Some(&node_name) {
        check_node_accepts_pvc(context, &node_name, class).await?;
    }
    Ok(Some(node_name))
}

/// Checks that a node is suitable as the selected node of a PVC: the StorageClass allows the node,
/// and the node is ready and not cordoned.
async fn check_node_accepts_pvc(
    context: &ControllerContext,
    node_name: &str,
    class: &StorageClass,
) -> Result<(), ReconcileError> {
    let Some(node) = Api::<Node>::all(context.client.clone()).get_opt(node_name).await? else {
        return Err(format!("node {node_name} does not exist").into());
    };
    let node_labels = Topology { segments: node.labels().clone().into_iter().collect() };
    if check_allowed_topologies(class, &node_labels).is_err() {
        return Err(format!("the StorageClass does not allow node {node_name}").into());
    }
    if node.spec.is_some_and(|spec| spec.unschedulable == Some(true)) {
        return Err(format!("node {node_name} is cordoned").into());
    }
    let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
    if conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status != "True") {
        return Err(format!("node {node_name} is not ready").into());
    }
    Ok(())
}

/// Returns the node that stores a source volume or snapshot, or None if no single node is known.
///
/// A VolumeSnapshotContent can name its node in a label. Otherwise the node is found from the node
/// affinity of the source PV, or of the PV from which the snapshot was taken.
async fn node_of_source(
    context: &ControllerContext,
    source: &ResolvedSource,
) -> Result<Option<String>, ReconcileError> {
    let client = &context.client;
    let mut snapshotted_handle = None;
    let pvc_name = match source.kind {
        SourceKind::Pvc => source.key.name.clone(),
        SourceKind::Snapshot => {
            let snapshot = source.id().read_object::<VolumeSnapshot>(client).await?;
            if let Some(content) = read_snapshot_content(client, &snapshot).await? {
                if let Some(node_name) = content.labels().get(MANAGED_BY_LABEL) {
                    return Ok(Some(node_name.clone()));
                }
                snapshotted_handle = content.spec.source.volume_handle;
            }
            let pvc_name = snapshot.spec["source"]["persistentVolumeClaimName"].as_str();
            let Some(pvc_name) = pvc_name else { return Ok(None) };
            pvc_name.to_owned()
        }
    };
    let pvc_api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &source.key.namespace);
    let Some(pvc) = pvc_api.get_opt(&pvc_name).await? else { return Ok(None) };
    // The PVC may now have another volume than the volume from which the snapshot was taken.
    let is_source_volume = |pv: &PersistentVolume| match &snapshotted_handle {
        Some(handle) => csi_source(pv).is_ok_and(|csi| csi.volume_handle == *handle),
        None => true,
    };
    let Some(labels) =
        read_bound_pv(client, &pvc).await?.filter(is_source_volume).and_then(only_topology_segment)
    else {
        return Ok(None);
    };
    node_with_labels(context, &labels).await
}

/// Returns the name of the node that the given topology labels identify.
///
/// Returns None if several nodes have these labels. Also returns None if one node has them, but the
/// labels might describe a whole zone and not that particular node.
async fn node_with_labels(
    context: &ControllerContext,
    labels: &[(String, String)],
) -> Result<Option<String>, ReconcileError> {
    let requirements: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let selector = requirements.join(",");
    let query = ListParams::default().labels(&selector).limit(2);
    let nodes = Api::<PartialObjectMeta<Node>>::all(context.client.clone()).list(&query).await?;
    let runs_on_node = context.driver.local_node().is_some();
    match &*nodes.items {
        [] if runs_on_node => Err(format!("no node has the labels {selector}").into()),
        // A zone can also have only one node. A driver with local volumes is recognized by the
        // node's name in one of its topology labels.
        [node] if runs_on_node || labels.iter().any(|(_, value)| *value == node.name_any()) => {
            Ok(Some(node.name_any()))
        }
        _ => Ok(None),
    }
}

/// Returns the node labels that a PV requires, if its node affinity allows exactly one topology.
fn only_topology_segment(pv: PersistentVolume) -> Option<Vec<(String, String)>> {
    let terms = pv.spec?.node_affinity?.required?.node_selector_terms;
    let [only_term] = terms.try_into().ok()?;
    let mut labels = Vec::new();
    for requirement in only_term.match_expressions? {
        let [only_value] = requirement.values?.try_into().ok()?;
        if requirement.operator != "In" {
            return None;
        }
        labels.push((requirement.key, only_value));
    }
    Some(labels)
}
