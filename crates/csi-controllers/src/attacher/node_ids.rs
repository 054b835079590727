//! Looks up the driver's ID of a node in the node's CSINode.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::storage::v1::CSINode;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::runtime::context::ControllerContext;

/// How long a node ID is cached. The time is long enough for the volumes of a drained node to share
/// one request, and is about the delay that a watch can have.
const NODE_ID_MAX_AGE: Duration = Duration::from_millis(500);

/// A very short-lived cache of the driver's node IDs, by node name. It replaces a watch, which
/// would keep all nodes of the cluster in memory.
#[derive(Default)]
pub(super) struct NodeIdCache(Mutex<HashMap<String, (Instant, NodeIdLookup)>>);

/// The result of one lookup of a node ID. Concurrent workers share the lookup and its request.
type NodeIdLookup = Arc<OnceCell<Option<String>>>;

impl NodeIdCache {
    /// Returns the driver's ID of a node, or None if the node has no CSINode or the driver is not
    /// registered there.
    pub(super) async fn get(
        &self,
        context: &ControllerContext,
        node: &str,
    ) -> Result<Option<String>, ReconcileError> {
        let response = {
            let mut all = self.0.lock();
            all.retain(|_, (time, _)| time.elapsed() < NODE_ID_MAX_AGE);
            let new = || (Instant::now(), NodeIdLookup::default());
            Arc::clone(&all.entry(node.to_owned()).or_insert_with(new).1)
        };
        let read = || async {
            let found = Api::<CSINode>::all(context.client.clone()).get_opt(node).await?;
            Ok(found.and_then(|it| Some(context.driver.csi_node_entry(&it)?.node_id.clone())))
        };
        response.get_or_try_init(read).await.cloned()
    }
}
