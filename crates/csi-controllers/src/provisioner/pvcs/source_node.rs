//! Finds the node that has the source of a clone or restore, for drivers with local volumes.
//!
//! With leader election, a PVC moves to that node only if the driver's topology contains the node's
//! name, as in `topology.disk.acme.io/node=node-1`. CreateVolume must also have returned NOT_FOUND
//! or INVALID_ARGUMENT. After RESOURCE_EXHAUSTED, the scheduler selects a node again.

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

/// Returns the node that has the source of a clone or restore, or None if the source is not tied to
/// one node.
///
/// Fails if that node cannot create the volume now, or if the PVC must not move there from its
/// `current_node`.
pub(super) async fn find_usable_source_node(
    context: &ControllerContext,
    source: &ResolvedSource,
    class: &StorageClass,
    selected: Option<&str>,
) -> Result<Option<String>, ReconcileError> {
    if let Some(node) = context.driver.local_node().filter(|_| source.is_here) {
        return Ok(Some(node.name.clone()));
    }
    let Some(node) = node_of_source(context, source).await? else { return Ok(None) };
    if let Some(problem) =
        selected_node::why_node_is_unusable(context, &node, Duration::MAX).await?
    {
        return Err(problem.into());
    }
    if selected != Some(&node) {
        let found = Api::<Node>::all(context.client.clone()).get_opt(&node).await?;
        let found = found.ok_or_else(|| format!("node {node} does not exist"))?;
        let labels = Topology { segments: found.labels().clone().into_iter().collect() };
        check_allowed_topologies(class, &labels)
            .map_err(|_| format!("the StorageClass does not allow node {node}"))?;
        if found.spec.is_some_and(|spec| spec.unschedulable == Some(true)) {
            return Err(format!("node {node} is cordoned").into());
        }
        let mut conditions = found.status.and_then(|it| it.conditions).into_iter().flatten();
        if conditions.any(|it| it.type_ == "Ready" && it.status != "True") {
            return Err(format!("node {node} is not ready").into());
        }
    }
    Ok(Some(node))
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
    let (claim, handle) = match source.kind {
        SourceKind::Pvc => (Some(source.key.name.clone()), None),
        SourceKind::Snapshot => {
            let snapshot = source.id().read_object::<VolumeSnapshot>(client).await?;
            let content = read_snapshot_content(client, &snapshot).await?;
            if let Some(node) = content.as_ref().and_then(|it| it.labels().get(MANAGED_BY_LABEL)) {
                return Ok(Some(node.clone()));
            }
            let claim = snapshot.spec["source"]["persistentVolumeClaimName"].as_str();
            (claim.map(str::to_owned), content.and_then(|it| it.spec.source.volume_handle))
        }
    };
    let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &source.key.namespace);
    let Some(claim) = claim else { return Ok(None) };
    let Some(claim) = claims.get_opt(&claim).await? else { return Ok(None) };
    // The PVC may have another volume than the snapshot was made of.
    let is_same = |it: &PersistentVolume| {
        handle.is_none() || csi_source(it).ok().map(|csi| csi.volume_handle.clone()) == handle
    };
    let Some(labels) =
        read_bound_pv(client, &claim).await?.filter(is_same).and_then(only_topology_segment)
    else {
        return Ok(None);
    };

    let selector: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let selector = selector.join(",");
    let query = ListParams::default().labels(&selector).limit(2);
    let nodes = Api::<PartialObjectMeta<Node>>::all(client.clone()).list(&query).await?;
    let is_local = context.driver.local_node().is_some();
    match &*nodes.items {
        [] if is_local => Err(format!("no node has the labels {selector}").into()),
        // A zone can have only one node too. Local drivers have the name of the node in a label.
        [node] if is_local || labels.iter().any(|(_, it)| *it == node.name_any()) => {
            Ok(Some(node.name_any()))
        }
        _ => Ok(None),
    }
}

/// Returns the node labels that a PV requires, if its node affinity allows exactly one topology.
fn only_topology_segment(volume: PersistentVolume) -> Option<Vec<(String, String)>> {
    let [term] = volume.spec?.node_affinity?.required?.node_selector_terms.try_into().ok()?;
    let labels = term.match_expressions?.into_iter().map(|expression| {
        let [value] = expression.values?.try_into().ok()?;
        (expression.operator == "In").then_some((expression.key, value))
    });
    labels.collect()
}
