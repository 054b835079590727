//! Removes the startup taint from the Node once the driver can mount volumes.
//!
//! The Node stays watched: it gets the taint again when it is created again, and some autoscalers add
//! their taints after the kubelet has registered it.

use std::convert::Infallible;
use std::time::Duration;

use csi_identity::{Monitor, Readiness, State};
use futures_util::StreamExt;
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::object::{NodeObject, Retry};
use crate::api::error::Error;

/// While only the entry in the CSINode is missing.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct StartupTaint<'a> {
    pub(super) key: &'a str,
    pub(super) node: NodeObject,
    pub(super) csi_node: NodeObject,
    pub(super) monitor: &'a Monitor,
}

impl StartupTaint<'_> {
    pub(super) async fn run(self) -> Infallible {
        let mut retry = Retry::new("remove the startup taint");
        loop {
            let result = self.follow(&mut retry).await;
            retry.wait(result).await;
        }
    }

    /// Runs until the watch ends.
    async fn follow(&self, retry: &mut Retry) -> Result<(), Error> {
        let (mut probes, mut status) = (self.monitor.readiness(), self.monitor.registration());
        let mut changes = self.node.watch().await?;
        let mut tainted = None;
        loop {
            tokio::select! {
                change = changes.next() => {
                    let Some(node) = change.transpose()? else { return Ok(()) };
                    tainted = None;
                    match node {
                        Some(node) if taints(&node).any(|it| it["key"] == self.key) => {
                            tainted = Some(node);
                        }
                        Some(_) => retry.on_success(),
                        None => retry.on_missing("Node", &self.node.name),
                    }
                }
                Ok(()) = probes.changed() => {}
                Ok(()) = status.changed() => {}
                () = sleep(POLL_INTERVAL), if tainted.is_some() => {}
            }
            if let Some(node) = &tainted
                && self.can_mount(node).await?
            {
                self.remove(node).await?;
                tainted = None;
            }
        }
    }

    async fn can_mount(&self, node: &DynamicObject) -> Result<bool, Error> {
        if self.ready_driver().is_none() {
            return Ok(false);
        }
        // The kubelet's confirmation may be older than this Node.
        let Some(csi_node) = self.csi_node.get().await? else { return Ok(false) };
        let mut owners = csi_node.owner_references().iter().filter(|it| it.kind == "Node");
        let mut drivers = csi_node.data["spec"]["drivers"].as_array().into_iter().flatten();
        Ok(owners.all(|owner| Some(&owner.uid) == node.metadata.uid.as_ref())
            && self.ready_driver().is_some_and(|name| drivers.any(|it| it["name"] == name)))
    }

    /// The name of the driver, if it is registered and ready.
    fn ready_driver(&self) -> Option<String> {
        let status = self.monitor.registration().borrow().clone()?;
        let is_ready = *self.monitor.readiness().borrow() == Some(Readiness::Ready);
        status.driver.filter(|_| is_ready && status.state == State::Registered && !status.problem)
    }

    async fn remove(&self, node: &DynamicObject) -> Result<(), Error> {
        let others: Vec<_> = taints(node).filter(|it| it["key"] != self.key).collect();
        // A patch replaces the whole list. The version protects taints that were added since.
        let metadata = json!({"resourceVersion": node.resource_version()});
        self.node.patch(json!({"metadata": metadata, "spec": {"taints": others}})).await?;
        tracing::info!(node = self.node.name, key = self.key, "startup taint removed");
        Ok(())
    }
}

fn taints(node: &DynamicObject) -> impl Iterator<Item = &Value> {
    node.data["spec"]["taints"].as_array().into_iter().flatten()
}
