//! Removes the startup taint from the Node once the driver can mount volumes.
//!
//! The taint is removed only while the driver is registered and ready, and while the CSINode of
//! this Node lists the driver.
//!
//! The Node stays watched after the removal. The Node gets the taint again when it is recreated,
//! and some autoscalers add their taints after the kubelet has registered the Node.

use std::convert::Infallible;
use std::mem::replace;
use std::time::Duration;

use csi_identity::{Monitor, Readiness, State};
use futures_util::StreamExt;
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::node_object::{NodeObjectClient, RetryBackoff};
use crate::api::error::ReconcileError;

/// How often the CSINode is read while the taint waits only for the driver's entry there.
const CSI_NODE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the driver's entry can be missing from the CSINode before a warning is logged. The
/// kubelet normally writes the entry much sooner.
const CSI_NODE_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Removes the startup taint from this Node whenever the driver can mount volumes.
pub(super) struct StartupTaintRemover<'a> {
    /// The key of the taint to remove.
    pub(super) key: &'a str,
    pub(super) node: NodeObjectClient,
    pub(super) csi_node: NodeObjectClient,
    pub(super) monitor: &'a Monitor,
}

impl StartupTaintRemover<'_> {
    pub(super) async fn run(self) -> Infallible {
        let mut retry = RetryBackoff::new("remove the startup taint");
        // Since when only the CSINode is in the way, and whether the log says so
        let mut blocked = None;
        loop {
            let result = self.remove_taint_until_watch_ends(&mut retry, &mut blocked).await;
            retry.wait(result).await;
        }
    }

    /// Watches the Node, and removes the taint whenever the driver is ready. Returns when the watch
    /// ends.
    async fn remove_taint_until_watch_ends(
        &self,
        retry: &mut RetryBackoff,
        blocked: &mut Option<(Instant, bool)>,
    ) -> Result<(), ReconcileError> {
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
                        None => retry.warn_missing_object("Node", &self.node.name),
                    }
                }
                Ok(()) = probes.changed() => {}
                Ok(()) = status.changed() => {}
                () = sleep(CSI_NODE_POLL_INTERVAL), if tainted.is_some() => {}
            }
            let (Some(node), Some(driver)) = (&tainted, self.ready_driver_name()) else {
                *blocked = None;
                continue;
            };
            if let Some(reason) = self.csi_node_problem(node, &driver).await? {
                let (since, has_warned) = blocked.get_or_insert((Instant::now(), false));
                if since.elapsed() >= CSI_NODE_GRACE_PERIOD && !replace(has_warned, true) {
                    tracing::warn!(node = self.node.name, "the startup taint stays: {reason}");
                }
            } else if self.ready_driver_name() == Some(driver) {
                self.remove_taint(node).await?;
                tainted = None;
            }
        }
    }

    /// Returns the reason why the CSINode does not allow a ready driver to mount volumes on this
    /// Node, or `None` if the CSINode is correct.
    ///
    /// A successful registration is not enough, because the Node or CSINode may have changed since
    /// the kubelet confirmed the registration.
    async fn csi_node_problem(
        &self,
        node: &DynamicObject,
        driver: &str,
    ) -> Result<Option<&'static str>, ReconcileError> {
        let Some(csi_node) = self.csi_node.get().await? else {
            return Ok(Some("the node has no CSINode"));
        };
        let mut owners = csi_node.owner_references().iter().filter(|it| it.kind == "Node");
        let mut drivers = csi_node.data["spec"]["drivers"].as_array().into_iter().flatten();
        Ok(if owners.any(|owner| Some(&owner.uid) != node.metadata.uid.as_ref()) {
            Some("the CSINode belongs to an earlier Node of this name; restart the kubelet")
        } else {
            (!drivers.any(|it| it["name"] == driver))
                .then_some("the CSINode does not list the driver")
        })
    }

    /// Returns the name of the driver if it is registered and ready.
    fn ready_driver_name(&self) -> Option<String> {
        let status = self.monitor.registration().borrow().clone()?;
        let is_ready = *self.monitor.readiness().borrow() == Some(Readiness::Ready);
        status.driver.filter(|_| is_ready && status.state == State::Registered && !status.problem)
    }

    /// Removes the startup taint from `node`, and keeps all other taints.
    async fn remove_taint(&self, node: &DynamicObject) -> Result<(), ReconcileError> {
        let others: Vec<_> = taints(node).filter(|it| it["key"] != self.key).collect();
        // A merge patch replaces the whole list. The resourceVersion makes the patch fail if
        // another taint was added in the meantime.
        let metadata = json!({"resourceVersion": node.resource_version()});
        self.node.patch(json!({"metadata": metadata, "spec": {"taints": others}})).await?;
        tracing::info!(node = self.node.name, key = self.key, "startup taint removed");
        Ok(())
    }
}

fn taints(node: &DynamicObject) -> impl Iterator<Item = &Value> {
    node.data["spec"]["taints"].as_array().into_iter().flatten()
}
