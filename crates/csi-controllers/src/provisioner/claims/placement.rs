//! Chooses a node for claims whose StorageClass does not wait for a pod: the first one with room.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use csi_identity::ControllerCapability;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use tokio::time::sleep;

use super::order::Order;
use super::{Claims, is_unbound};
use crate::api::error::Error;
use crate::api::metadata::update;
use crate::api::names::SELECTED_NODE;
use crate::api::quantity::from_bytes;
use crate::provisioner::capacity;
use crate::volumes::driver::{Driver, Node};
use crate::volumes::ownership::Owner;

/// Nodes do not all ask for a claim at once, and not always in the same order.
const LONGEST_TURN: u64 = 500;

/// Whether a claim has no node yet. With WaitForFirstConsumer, the scheduler chooses it.
pub(super) fn needs_node(claim: &PersistentVolumeClaim, driver: &Driver) -> bool {
    is_unbound(claim) && driver.owner_of_claim(claim) == Some(Owner::SomeNode)
}

/// How long a node waits before it takes a claim.
fn turn(order: &Order, node: &str) -> Duration {
    let mut hasher = DefaultHasher::new();
    (&order.claim.uid, node).hash(&mut hasher);
    Duration::from_millis(hasher.finish() % LONGEST_TURN)
}

impl Claims {
    /// Takes a claim for this node, unless the scheduler will choose one.
    pub(super) async fn take(&self, order: &Order) -> Result<(), Error> {
        let driver = &self.context.driver;
        let Some(Node { name: node, .. }) = driver.node() else { return Ok(()) };
        // Other nodes may be allowed.
        if !order.is_immediate() || order.place(driver).is_err() {
            return Ok(());
        }
        let size = order.size().map_err(|reason| self.fail(order, reason))?;
        if driver.can(ControllerCapability::GetCapacity) {
            let answer = capacity::ask(&self.context, &order.class, driver.topology())
                .await
                .map_err(Error::Failed)?;
            let free = answer.maximum_volume_size.unwrap_or(answer.available_capacity);
            if free < size {
                let free = from_bytes(free.max(0) >> 20 << 20).0;
                return Err(self.fail(order, format!("node {node} has only {free} free")));
            }
        }
        sleep(turn(order, node)).await;
        let key = order.key();
        let uid = order.claim.uid.as_deref();
        update::<PersistentVolumeClaim>(&self.context.client, &key, uid, |claim| {
            // A node that was faster keeps it.
            let annotations = claim.annotations.get_or_insert_default();
            let is_free = !annotations.contains_key(SELECTED_NODE);
            annotations.entry(SELECTED_NODE.to_owned()).or_insert_with(|| node.clone());
            is_free
        })
        .await
    }
}
