//! Looks up the driver's ID of a node in the node's CSINode.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::storage::v1::CSINode;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::api::client::with_retry_flag;
use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::runtime::context::ControllerContext;

/// How long the attacher caches a node's CSI node ID.
///
/// When a node is drained, all its volumes are detached at once, and those detaches can share one
/// read of the CSINode. The time is about as short as the usual delay of a watch.
const NODE_ID_MAX_AGE: Duration = Duration::from_millis(500);

/// A very short-lived cache of the CSI node ID of each node, by node name. The attacher uses this
/// cache instead of watching CSINodes, which would keep all nodes of the cluster in memory.
#[derive(Default)]
pub(super) struct NodeIdCache(Mutex<HashMap<String, (Instant, NodeIdLookup)>>);

/// The result of reading one node's CSI node ID, which concurrent workers share so that only one
/// request is sent. The inner value is None if the driver is not registered on the node.
type NodeIdLookup = Arc<OnceCell<Option<String>>>;

impl NodeIdCache {
    /// Returns the CSI node ID of a node, or None if the node has no CSINode or the driver is not
    /// registered there.
    pub(super) async fn get(
        &self,
        context: &ControllerContext,
        node_name: &str,
    ) -> Result<Option<String>, ReconcileError> {
        let lookup = self.shared_lookup(node_name);
        // Healthy VolumeAttachments share this request, so it must not wait behind retries.
        let read = || with_retry_flag(false, read_node_id(context, node_name));
        lookup.get_or_try_init(read).await.cloned()
    }

    /// Returns the entry for a node in the cache of CSI node IDs, and creates an empty entry if
    /// there is none. All expired entries are removed first.
    fn shared_lookup(&self, node_name: &str) -> NodeIdLookup {
        let mut lookups = self.0.lock();
        lookups.retain(|_, (started_at, _)| started_at.elapsed() < NODE_ID_MAX_AGE);
        let (_, lookup) = lookups
            .entry(node_name.to_owned())
            .or_insert_with(|| (Instant::now(), NodeIdLookup::default()));
        Arc::clone(lookup)
    }
}

/// Reads a node's CSINode from the API server, and returns the driver's node ID from it.
async fn read_node_id(
    context: &ControllerContext,
    node_name: &str,
) -> Result<Option<String>, ReconcileError> {
    let csi_node_api = Api::<CSINode>::all(context.client.clone());
    let Some(csi_node) = csi_node_api.get_opt(node_name).await? else { return Ok(None) };
    Ok(context.driver.csi_node_entry(&csi_node).map(|entry| entry.node_id.clone()))
}
