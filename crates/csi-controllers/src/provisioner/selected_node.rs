//! The node that is selected for a PVC: whether it can get the volume, and how to select another.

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

/// On a PVC that no node takes: the one node that tells the user so.
pub(super) const REPORTER_ANNOTATION: &str = "csi-identity/unplaced-reporter";
/// How long a driver may take to start on a new node.
pub(super) const REGISTRATION_GRACE_PERIOD: Duration = Duration::from_secs(3 * 60);

/// Why a PVC that has `waited` for a node will not get its volume there.
pub(super) async fn why_node_is_unusable(
    context: &ControllerContext,
    node: &str,
    waited: Duration,
) -> Result<Option<String>, ReconcileError> {
    let ControllerContext { client, driver, .. } = context;
    if Api::<PartialObjectMeta<Node>>::all(client.clone()).get_opt(node).await?.is_none() {
        return Ok(Some(format!("node {node} does not exist")));
    }
    Ok(match Api::<CSINode>::all(client.clone()).get_opt(node).await? {
        None => Some(format!("node {node} has no CSINode")),
        Some(drivers)
            if driver.csi_node_entry(&drivers).is_none() && waited >= REGISTRATION_GRACE_PERIOD =>
        {
            Some(format!("the driver is not registered on node {node}"))
        }
        Some(_) => None,
    })
}

/// Changes the selected node of a PVC, if it still is `from`. Returns whether it was.
pub(super) async fn change_selected_node(
    client: &Client,
    claim: &ObjectId,
    from: Option<&str>,
    to: Option<&str>,
) -> Result<bool, ReconcileError> {
    update_metadata::<PersistentVolumeClaim>(client, claim, |claim| {
        let annotations = claim.annotations.get_or_insert_default();
        let old = annotations.remove(SELECTED_NODE_ANNOTATION);
        annotations.remove(REPORTER_ANNOTATION);
        annotations.extend(to.map(|node| (SELECTED_NODE_ANNOTATION.to_owned(), node.to_owned())));
        old.as_deref() == from && !annotations.contains_key(BIND_COMPLETED_ANNOTATION)
    })
    .await
}

/// Lets the scheduler choose another node. Returns the error for the user.
pub(super) async fn reschedule_pvc(
    client: &Client,
    claim: &ObjectId,
    node: &str,
    reason: String,
) -> ReconcileError {
    match change_selected_node(client, claim, Some(node), None).await {
        Ok(true) => format!("{reason} (asking the scheduler for another node)").into(),
        Ok(false) => reason.into(),
        Err(error) => {
            format!("{reason} (cannot ask the scheduler for another node: {error})").into()
        }
    }
}
