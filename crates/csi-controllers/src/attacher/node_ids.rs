//! What the driver calls a node.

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

/// Long enough for the volumes of a drained node, and about as late as a watch can be.
const NODE_ID_MAX_AGE: Duration = Duration::from_millis(500);

/// The responses of the last moment. A watch would keep all nodes of the cluster.
#[derive(Default)]
pub(super) struct NodeIdCache(Mutex<HashMap<String, (Instant, NodeIdLookup)>>);

/// Workers that ask at the same time share one request.
type NodeIdLookup = Arc<OnceCell<Option<String>>>;

impl NodeIdCache {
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
