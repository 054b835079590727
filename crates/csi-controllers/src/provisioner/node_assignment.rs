//! Selects a node for PVCs with immediate binding, and reschedules PVCs whose node is gone.
//!
//! This part runs only if each node has its own provisioner. All nodes see each pending PVC of the
//! driver, and handle it in one of three ways:
//!
//! - The PVC has no selected node. If the StorageClass has immediate binding, a node with enough
//!   free space selects itself. If no node can, one node becomes the PVC's reporter and emits the
//!   warnings.
//! - This node is selected. [`pvcs`](super::pvcs) creates the volume.
//! - Another node is selected. From time to time, some node checks that the selected node still
//!   exists and runs the driver. If it does not, the PVC loses its selected node.
//!
//! To limit the load on the API server, the nodes act in rounds. Each node has a random time slot
//! in the round, and sends no request before its slot. The first node changes the PVC, and the
//! other nodes see that change in their watches.

use std::collections::HashMap;
use std::sync::{Arc, Once};
use std::time::Duration;

use csi_identity::ControllerCapability;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

use super::create_request::{is_pending, requested_bytes, storage_class_name};
use super::selected_node::{self, REPORTER_ANNOTATION};
use super::storage_classes::{StorageClassCache, has_immediate_binding};
use crate::api::error::ReconcileError;
use crate::api::metadata::update_metadata;
use crate::api::object_id::ObjectId;
use crate::api::quantity::bytes_to_quantity;
use crate::api::well_known_names::SELECTED_NODE_ANNOTATION;
use crate::runtime::context::ControllerContext;
use crate::runtime::node_count::NodeCount;
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::LocalNode;
use crate::volumes::ownership::ObjectOwner;
use crate::volumes::topology::check_allowed_topologies;

/// The mean time between the time slots of two nodes. A change to a PVC has to reach the watches of
/// all nodes in much less time.
const NODE_SLOT_INTERVAL: Duration = Duration::from_millis(200);
/// The longest backoff before a node that could not take a PVC checks its free space again.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// How often some node checks that the selected node of a pending PVC still exists.
const SELECTED_NODE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How often some node checks that the node that emits the warnings for a PVC still exists.
const REPORTER_CHECK_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// Starts the reconciler that assigns PVCs to nodes, if this process runs on a node.
pub(super) fn start(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    classes: &StorageClassCache,
) {
    let Some(node) = context.driver.local_node().cloned() else { return };
    let placement = Arc::new(NodeAssignmentReconciler {
        context: context.clone(),
        node,
        classes: classes.clone(),
        node_count: watches.node_count(),
        claims: Mutex::default(),
        refused: Once::new(),
    });
    let queue = WorkQueue::start(context, watches, Arc::clone(&placement));
    watches.pvc_listeners.push(Box::new(move |event| {
        if let Event::Apply(claim) | Event::InitApply(claim) | Event::Delete(claim) = event {
            queue.add_or_cancel(
                ObjectId::from_object(claim),
                placement.track_pvc(claim, matches!(event, Event::Delete(_))),
            );
        }
    }));
}

/// The reconciler that selects this node for unassigned PVCs, and checks the nodes of other PVCs.
struct NodeAssignmentReconciler {
    context: ControllerContext,
    node: LocalNode,
    classes: StorageClassCache,
    node_count: NodeCount,
    claims: Mutex<HashMap<ObjectId, PendingPvc>>,
    refused: Once,
}

/// The data that a node keeps about a PVC that waits for a volume from this driver.
#[derive(Clone)]
struct PendingPvc {
    class: String,
    size: i64,
    node: Option<String>,
    /// The node that emits the warnings for the PVC while no node can provision it.
    reporter: Option<String>,
    /// Where in a round the turn of this node is, from 0 to 1.
    turn: f64,
    /// How often this node has given it up.
    refusals: u32,
    /// Whether the last check has found no driver on its node.
    lacks_driver: bool,
}

impl Reconciler for NodeAssignmentReconciler {
    const QUEUE_NAME: &str = "placement";
    const IS_KEYED_BY_UID: bool = true;

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let Some(claim) = self.claims.lock().get(id).cloned() else { return Ok(()) };
        attempts.begin_step("place", &(&claim.node, claim.refusals))?;
        match &claim.node {
            None => self.assign_to_this_node(id, &claim, attempts).await,
            Some(node) if *node == self.node.name => Ok(()),
            Some(node) => self.check_selected_node(id, &claim, node, attempts).await,
        }
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let about = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_warning(about, "ProvisioningFailed", error);
    }
}

impl NodeAssignmentReconciler {
    /// Updates the pending PVCs after a watch event.
    ///
    /// Returns whether the PVC needs work: it is pending, and has no selected node or another node.
    fn track_pvc(&self, claim: &PersistentVolumeClaim, is_deleted: bool) -> bool {
        let (id, mut claims) = (ObjectId::from_object(claim), self.claims.lock());
        let old = claims.remove(&id);
        let owner = self.context.driver.owner_of_pvc(claim).unwrap_or(ObjectOwner::OtherDriver);
        if is_deleted || owner == ObjectOwner::OtherDriver || !is_pending(claim) {
            return false;
        }
        let was_here = old.as_ref().is_some_and(|it| it.node.as_ref() == Some(&self.node.name));
        let (turn, refusals) =
            old.map_or_else(|| (fastrand::f64(), 0), |it| (it.turn, it.refusals));
        let refusals = refusals + u32::from(was_here && owner != ObjectOwner::ThisProcess);
        let [node, reporter] = [SELECTED_NODE_ANNOTATION, REPORTER_ANNOTATION]
            .map(|it| claim.annotations().get(it).cloned());
        let size = claim.spec.as_ref().and_then(|it| requested_bytes(it).ok()).unwrap_or_default();
        claims.insert(
            id,
            PendingPvc {
                class: storage_class_name(claim),
                size,
                node,
                reporter,
                turn,
                refusals,
                lacks_driver: false,
            },
        );
        owner != ObjectOwner::ThisProcess
    }

    /// Waits for this node's time slot, and then selects this node for a PVC that has no node.
    ///
    /// Does nothing if the scheduler will select the node. Fails if this node cannot provision the
    /// volume.
    async fn assign_to_this_node(
        &self,
        id: &ObjectId,
        claim: &PendingPvc,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let (ControllerContext { client, config, .. }, node) = (&self.context, &self.node.name);
        let round = config
            .node_deployment_base_delay
            .unwrap_or(self.node_count.interval_for_all_nodes(NODE_SLOT_INTERVAL).await);
        let round = round.min(config.node_deployment_max_delay);
        // After this node has failed, the others come first.
        let backoff = round
            .max(config.retry_interval_start)
            .saturating_mul(2_u32.saturating_pow(claim.refusals) - 1);
        let turn = round.mul_f64(claim.turn) + backoff.min(config.max_backoff);
        attempts.require_step_age(turn)?;

        let reason = match self.can_provision_here(claim).await {
            Ok(true) => {
                return selected_node::change_selected_node(client, id, None, Some(node))
                    .await
                    .map(drop);
            }
            Ok(false) => return Ok(()),
            Err(reason) => reason,
        };
        // When all nodes have had their turn, one of them tells the user.
        attempts.require_step_age(turn + round)?;
        attempts.limit_backoff(CAPACITY_POLL_INTERVAL);
        if !self.try_become_reporter(id, claim).await? {
            return Err(ReconcileError::Pending("waiting for free capacity, or for another node"));
        }
        Err(format!("no node can provision the PVC; on node {node}: {reason}").into())
    }

    /// Makes this node the one that emits the warnings for a PVC, unless another working node
    /// already has that role. Returns whether this node is the reporter.
    async fn try_become_reporter(
        &self,
        id: &ObjectId,
        claim: &PendingPvc,
    ) -> Result<bool, ReconcileError> {
        let node = &self.node.name;
        let other = claim.reporter.as_ref().filter(|it| *it != node);
        // Now and then, some node checks that the other still exists.
        if other.is_some()
            && self.node_count.random_delay(REPORTER_CHECK_INTERVAL).await > CAPACITY_POLL_INTERVAL
        {
            return Ok(false);
        }
        self.forget_if_deleted(id).await?;
        match other {
            Some(other)
                if !matches!(
                    selected_node::why_node_is_unusable(&self.context, other, Duration::MAX).await,
                    Ok(Some(_))
                ) =>
            {
                return Ok(false);
            }
            None if claim.reporter.is_some() => return Ok(true),
            _ => {}
        }
        update_metadata::<PersistentVolumeClaim>(&self.context.client, id, |metadata| {
            let annotations = metadata.annotations.get_or_insert_default();
            annotations.insert(REPORTER_ANNOTATION.to_owned(), node.clone()) == claim.reporter
                && !annotations.contains_key(SELECTED_NODE_ANNOTATION)
        })
        .await
    }

    /// Returns whether this node should select itself for a PVC.
    ///
    /// Returns false if the nodes do not select themselves for the PVC's StorageClass. Fails with
    /// the reason if this node cannot provision the volume, for example for lack of free space.
    async fn can_provision_here(&self, claim: &PendingPvc) -> Result<bool, ReconcileError> {
        let ControllerContext { driver, config, driver_watch, .. } = &self.context;
        let mut classes = self.classes.list().await?.into_iter();
        let class = classes.find(|class| class.name_any() == claim.class);
        let class =
            class.ok_or_else(|| format!("the driver has no StorageClass {}", claim.class))?;
        if !has_immediate_binding(&class) || !config.node_deployment_immediate_binding {
            return Ok(false);
        }
        check_allowed_topologies(&class, &self.node.topology)?;
        driver_watch.check_ready()?;
        if driver.has_capability(ControllerCapability::GetCapacity) {
            let capacity = self
                .context
                .driver_client
                .get_class_capacity(&class, driver.local_topology())
                .await?;
            if capacity.max_volume_size() < claim.size {
                let full = || format!("less than {} free", bytes_to_quantity(claim.size).0);
                return Err(capacity.no_capacity_reason.unwrap_or_else(full).into());
            }
        }
        Ok(true)
    }

    /// Checks the other node that is selected for a PVC, and reschedules the PVC if no provisioner
    /// will ever run on that node.
    async fn check_selected_node(
        &self,
        id: &ObjectId,
        claim: &PendingPvc,
        node: &str,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let round = self.node_count.interval_for_all_nodes(SELECTED_NODE_CHECK_INTERVAL).await;
        // Most claims have their volume long before.
        attempts.require_step_age(SELECTED_NODE_CHECK_INTERVAL / 2 + round.mul_f64(claim.turn))?;
        self.forget_if_deleted(id).await?;
        let problem = selected_node::why_node_is_unusable(&self.context, node, Duration::MAX).await;
        let is_first = matches!(problem, Ok(Some(_))) && !claim.lacks_driver;
        self.claims.lock().entry(id.clone()).and_modify(|it| it.lacks_driver = is_first);
        // During a rolling update, the driver is missing for a moment.
        if is_first
            && selected_node::why_node_is_unusable(&self.context, node, Duration::ZERO)
                .await?
                .is_none()
        {
            return Err(attempts.requeue_after(selected_node::REGISTRATION_GRACE_PERIOD));
        }
        match problem {
            Ok(Some(reason)) => {
                Err(selected_node::reschedule_pvc(&self.context.client, id, node, reason).await)
            }
            Err(error @ ReconcileError::Forbidden(_)) => {
                self.refused.call_once(|| tracing::warn!("cannot check other nodes: {error}"));
                Ok(())
            }
            Ok(None) | Err(_) => Err(attempts.requeue_after(round * 3)),
        }
    }

    /// Reads a PVC from the API server. If the PVC is gone, stops tracking it and fails.
    ///
    /// The read is needed because an interrupted watch can miss the deletion of a PVC.
    async fn forget_if_deleted(&self, id: &ObjectId) -> Result<(), ReconcileError> {
        let result = id.read_object::<PersistentVolumeClaim>(&self.context.client).await;
        if matches!(result, Err(ReconcileError::ObjectDeleted)) {
            self.claims.lock().remove(id);
        }
        result.map(drop)
    }
}
