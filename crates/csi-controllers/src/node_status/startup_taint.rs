//! Removes the startup taint from the Node once the driver can mount volumes.
//!
//! The taint is removed only while the driver is registered and ready, and while the CSINode of
//! this Node lists the driver.
//!
//! The Node stays watched after the removal. The Node gets the taint again when it is recreated,
//! and some autoscalers add their taints after the kubelet has registered the Node.

use std::time::Duration;

use csi_identity::{Monitor, Readiness, RegistrationState};
use futures_util::StreamExt;
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::node_object::{NodeObjectClient, RetryBackoff};
use crate::api::error::ReconcileError;

/// How often the CSINode is read to check that it lists the driver, while the driver is ready but
/// the Node still has the startup taint.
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

/// A period in which the driver is ready, and the startup taint stays only because the CSINode is
/// missing, is outdated or does not list the driver.
struct CsiNodeWait {
    since: Instant,
    has_warned: bool,
}

impl StartupTaintRemover<'_> {
    pub(super) async fn run(self) -> ! {
        let mut retry = RetryBackoff::new("remove the startup taint");
        let mut csi_node_wait = None;
        loop {
            let result = self.remove_taint_until_watch_ends(&mut retry, &mut csi_node_wait).await;
            retry.wait(result).await;
        }
    }

    /// Watches the Node, and removes the startup taint whenever the driver is ready. Returns when
    /// the watch ends.
    async fn remove_taint_until_watch_ends(
        &self,
        retry: &mut RetryBackoff,
        csi_node_wait: &mut Option<CsiNodeWait>,
    ) -> Result<(), ReconcileError> {
        let mut probe_results = self.monitor.readiness();
        let mut registration = self.monitor.registration();
        let mut changes = self.node.watch().await?;
        let mut tainted_node = None;
        loop {
            tokio::select! {
                change = changes.next() => {
                    let Some(node) = change.transpose()? else { return Ok(()) };
                    tainted_node = None;
                    match node {
                        Some(node) if taints(&node).any(|taint| taint["key"] == self.key) => {
                            tainted_node = Some(node);
                        }
                        Some(_) => retry.on_success(),
                        None => retry.warn_missing_object("Node", &self.node.name),
                    }
                }
                Ok(()) = probe_results.changed() => {}
                Ok(()) = registration.changed() => {}
                () = sleep(CSI_NODE_POLL_INTERVAL), if tainted_node.is_some() => {}
            }
            let ready_driver = self.ready_driver_name();
            let Some((node, driver)) = tainted_node.as_ref().zip(ready_driver) else {
                *csi_node_wait = None;
                continue;
            };
            if let Some(reason) = self.csi_node_problem(node, &driver).await? {
                let wait = csi_node_wait
                    .get_or_insert(CsiNodeWait { since: Instant::now(), has_warned: false });
                if wait.since.elapsed() >= CSI_NODE_GRACE_PERIOD && !wait.has_warned {
                    wait.has_warned = true;
                    tracing::warn!(node = self.node.name, "the startup taint stays: {reason}");
                }
            } else if self.ready_driver_name() == Some(driver) {
                self.remove_taint(node).await?;
                tainted_node = None;
            }
        }
    }

    /// Checks that the CSINode exists, belongs to this Node, and lists the driver. Returns a
    /// description of the problem, or `None` if all three are true.
    ///
    /// The driver's successful registration with the kubelet does not prove this, because the Node
    /// or CSINode may have changed since the kubelet confirmed the registration.
    async fn csi_node_problem(
        &self,
        node: &DynamicObject,
        driver: &str,
    ) -> Result<Option<&'static str>, ReconcileError> {
        let Some(csi_node) = self.csi_node.get().await? else {
            return Ok(Some("the node has no CSINode"));
        };
        let mut owners = csi_node.owner_references().iter().filter(|owner| owner.kind == "Node");
        if owners.any(|owner| Some(&owner.uid) != node.metadata.uid.as_ref()) {
            return Ok(Some(
                "the CSINode belongs to an earlier Node of this name; restart the kubelet",
            ));
        }
        let mut entries = csi_node.data["spec"]["drivers"].as_array().into_iter().flatten();
        if !entries.any(|entry| entry["name"] == driver) {
            return Ok(Some("the CSINode does not list the driver"));
        }
        Ok(None)
    }

    /// Returns the name of the driver if it is registered and ready.
    fn ready_driver_name(&self) -> Option<String> {
        let status = self.monitor.registration().borrow().clone()?;
        let is_ready = *self.monitor.readiness().borrow() == Some(Readiness::Ready);
        let is_registered = status.state == RegistrationState::Registered && !status.problem;
        if is_ready && is_registered { status.driver } else { None }
    }

    /// Removes the startup taint from `node`, and keeps all other taints.
    async fn remove_taint(&self, node: &DynamicObject) -> Result<(), ReconcileError> {
        let other_taints: Vec<_> = taints(node).filter(|taint| taint["key"] != self.key).collect();
        // A merge patch replaces the whole list. The resourceVersion makes the patch fail if
        // another taint was added in the meantime.
        let metadata = json!({"resourceVersion": node.resource_version()});
        self.node.patch(json!({"metadata": metadata, "spec": {"taints": other_taints}})).await?;
        tracing::info!(node = self.node.name, key = self.key, "startup taint removed");
        Ok(())
    }
}

fn taints(node: &DynamicObject) -> impl Iterator<Item = &Value> {
    node.data["spec"]["taints"].as_array().into_iter().flatten()
}
