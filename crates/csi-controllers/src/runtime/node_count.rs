//! Counts the nodes that run the driver.
//!
//! Work that any node could do is spread over a time that grows with the number of nodes, so that
//! the load on the API server stays constant.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::storage::v1::CSINode;
use kube::Client;
use kube::api::ListParams;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::pagination::PAGE_SIZE;
use crate::volumes::driver_info::DriverInfo;

/// The time between the first and the second count of the nodes that run the driver. The interval
/// doubles after each count, because the number changes quickly during the driver's rollout, and
/// seldom afterwards.
const FIRST_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(600);
/// The minimum time between two counts of the cluster's nodes is this value multiplied by the
/// number of nodes. For example, with 100 nodes, each node counts at most every 200 s.
const INTERVAL_PER_NODE: Duration = Duration::from_secs(2);
/// The assumed number of nodes if they cannot be counted, for example without the RBAC permission.
const FALLBACK_NODE_COUNT: u32 = 3;

/// The number of nodes that run the driver. The number is 0 until the first count has finished.
#[derive(Clone)]
pub(crate) struct NodeCount(watch::Receiver<u32>);

impl NodeCount {
    /// Creates the [`NodeCount`], and the future that periodically counts the nodes that run the
    /// driver. The caller has to poll that future.
    pub(crate) fn start(
        client: Client,
        driver: Arc<DriverInfo>,
    ) -> (Self, impl Future<Output = !>) {
        let (sender, receiver) = watch::channel(0);
        (Self(receiver), async move {
            let mut interval = FIRST_INTERVAL;
            loop {
                let previous_count = *sender.borrow();
                let nodes = match count_nodes(&client, &driver).await {
                    Ok(nodes) => nodes,
                    Err(_) if previous_count > 0 => previous_count,
                    Err(error) => {
                        tracing::warn!(
                            "cannot count the nodes, assuming {FALLBACK_NODE_COUNT}: {error}"
                        );
                        FALLBACK_NODE_COUNT
                    }
                };
                sender.send_replace(nodes);
                sleep(interval.max(INTERVAL_PER_NODE * nodes)).await;
                interval = (interval * 2).min(MAX_INTERVAL);
            }
        })
    }

    /// Returns `interval` multiplied by the number of nodes. If each node acts once in that time,
    /// the whole cluster acts once per `interval`. Waits until the nodes have been counted once.
    pub(crate) async fn interval_for_all_nodes(&self, interval: Duration) -> Duration {
        let mut receiver = self.0.clone();
        let nodes =
            receiver.wait_for(|nodes| *nodes > 0).await.map_or(FALLBACK_NODE_COUNT, |nodes| *nodes);
        interval * nodes
    }

    /// Returns a random duration between zero and `interval` multiplied by the number of nodes.
    pub(crate) async fn random_delay(&self, interval: Duration) -> Duration {
        self.interval_for_all_nodes(interval).await.mul_f64(fastrand::f64())
    }
}

/// Estimates with one request how many nodes run the driver. Only the first page of CSINodes is
/// inspected, and all further nodes are assumed to run the driver.
async fn count_nodes(client: &Client, driver: &DriverInfo) -> Result<u32, ReconcileError> {
    let page =
        Api::<CSINode>::all(client.clone()).list(&ListParams::default().limit(PAGE_SIZE)).await?;
    let on_first_page =
        page.items.iter().filter(|node| driver.csi_node_entry(node).is_some()).count();
    let remaining = page.metadata.remaining_item_count.unwrap_or_default();
    Ok(u32::try_from(on_first_page as i64 + remaining).unwrap_or(FALLBACK_NODE_COUNT).max(1))
}
