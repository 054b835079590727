//! Checks whether the selected node of a PVC can provision it, and changes the selected node.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::CSINode;
use kube::Client;
use kube::core::PartialObjectMeta;

use crate::api::error::ReconcileError;
use crate::api::metadata::update_metadata;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::well_known_names::{BIND_COMPLETED_ANNOTATION, SELECTED_NODE_ANNOTATION};
use crate::runtime::context::ControllerContext;

/// The PVC annotation that says which node emits the warning events while no node can provision the
/// PVC. Only one node does this, to avoid duplicate events.
pub(super) const REPORTER_ANNOTATION: &str = "csi-identity/unplaced-reporter";
/// How long the provisioner waits for the driver to start and register on a PVC's selected node,
/// before it sends the PVC back to the scheduler.
pub(super) const REGISTRATION_GRACE_PERIOD: Duration = Duration::from_secs(3 * 60);

/// Returns the reason why a node will never provision a PVC, or None if the node still can.
///
/// `waited` is how long the PVC has waited for this node. A driver that is not registered on the
/// node counts as a reason only once `waited` has reached [`REGISTRATION_GRACE_PERIOD`].
pub(super) async fn why_node_is_unusable(
    context: &ControllerContext,
    node: &str,
    waited: Duration,
) -> Result<Option<String>, ReconcileError> {
    let ControllerContext { client, driver, .. } = context;
    if Api::<PartialObjectMeta<Node>>::all(client.clone()).get_opt(node).await?.is_none() {
        return Ok(Some(format!("node {node} does not exist")));
    }
    let Some(csi_node) = Api::<CSINode>::all(client.clone()).get_opt(node).await? else {
        return Ok(Some(format!("node {node} has no CSINode")));
    };
    if driver.csi_node_entry(&csi_node).is_none() && waited >= REGISTRATION_GRACE_PERIOD {
        return Ok(Some(format!("the driver is not registered on node {node}")));
    }
    Ok(None)
}

/// Sets or removes the selected node of a PVC, and returns whether the PVC was changed.
///
/// The PVC stays unchanged if it is bound, or if its selected node is no longer `expected_node`.
pub(super) async fn change_selected_node(
    client: &Client,
    pvc_id: &ObjectId,
    expected_node: Option<&str>,
    new_node: Option<&str>,
) -> Result<bool, ReconcileError> {
    update_metadata::<PersistentVolumeClaim>(client, pvc_id, |metadata| {
        let annotations = metadata.annotations.get_or_insert_default();
        let old_node = annotations.remove(SELECTED_NODE_ANNOTATION);
        annotations.remove(REPORTER_ANNOTATION);
        if let Some(new_node) = new_node {
            annotations.insert(SELECTED_NODE_ANNOTATION.to_owned(), new_node.to_owned());
        }
        old_node.as_deref() == expected_node && !annotations.contains_key(BIND_COMPLETED_ANNOTATION)
    })
    .await
}

/// Removes the selected node from a PVC, so that the scheduler selects another node.
///
/// Always returns an error to show in the PVC's events. Its message is `reason`, followed by a note
/// on whether the selected node could be removed.
pub(super) async fn reschedule_pvc(
    client: &Client,
    pvc_id: &ObjectId,
    node: &str,
    reason: String,
) -> ReconcileError {
    match change_selected_node(client, pvc_id, Some(node), None).await {
        Ok(true) => format!("{reason} (asking the scheduler for another node)").into(),
        Ok(false) => reason.into(),
        Err(error) => {
            format!("{reason} (cannot ask the scheduler for another node: {error})").into()
        }
    }
}
