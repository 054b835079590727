//! What the driver calls a node.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::storage::v1::CSINode;
use kube::Api;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::api::error::Error;
use crate::runtime::context::Context;

/// Long enough for the volumes of a drained node, and about as late as a watch can be.
const MAX_AGE: Duration = Duration::from_millis(500);

/// The answers of the last moment. A watch would keep all nodes of the cluster.
#[derive(Default)]
pub(super) struct NodeIds(Mutex<HashMap<String, (Instant, String)>>);

impl NodeIds {
    pub(super) async fn get(&self, context: &Context, node: &str) -> Result<Option<String>, Error> {
        self.0.lock().retain(|_, (time, _)| time.elapsed() < MAX_AGE);
        if let Some((_, id)) = self.0.lock().get(node) {
            return Ok(Some(id.clone()));
        }
        let found = Api::<CSINode>::all(context.client.clone()).get_opt(node).await?;
        let id = found.and_then(|it| Some(context.driver.entry_in(&it)?.node_id.clone()));
        self.0.lock().extend(id.clone().map(|id| (node.to_owned(), (Instant::now(), id))));
        Ok(id)
    }
}
