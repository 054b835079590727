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

/// The average time between the attempts of two nodes to become the selected node of the same PVC.
/// The nodes try one after another, so that later nodes see the first node's success and send no
/// request.
const NODE_SLOT_INTERVAL: Duration = Duration::from_millis(200);
/// The longest time that a node waits before it checks again whether it has enough free space for a
/// pending PVC.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// How often the provisioners check that the selected node of a pending PVC still exists. This is
/// the average interval for the whole cluster: the nodes take turns, so each node checks less
/// often.
const SELECTED_NODE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How often the provisioners check that the reporter of a PVC still exists. The reporter is the
/// one node that emits warning events while no node can provision the PVC.
///
/// This is the average interval for the whole cluster: each node checks less often.
const REPORTER_CHECK_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// Starts the reconciler that assigns PVCs to nodes, if this process manages the local volumes of
/// one node.
pub(super) fn start(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    classes: &StorageClassCache,
) {
    let Some(node) = context.driver.local_node().cloned() else { return };
    let reconciler = Arc::new(NodeAssignmentReconciler {
        context: context.clone(),
        node,
        classes: classes.clone(),
        node_count: watches.node_count(),
        pending_pvcs: Mutex::default(),
        forbidden_warning: Once::new(),
    });
    let queue = WorkQueue::start(context, watches, Arc::clone(&reconciler));
    watches.pvc_listeners.push(Box::new(move |event| {
        if let Event::Apply(pvc) | Event::InitApply(pvc) | Event::Delete(pvc) = event {
            let needs_work = reconciler.track_pvc(pvc, matches!(event, Event::Delete(_)));
            queue.add_or_cancel(ObjectId::from_object(pvc), needs_work);
        }
    }));
}

/// The reconciler that sets this node as the selected node of PVCs with immediate binding. It also
/// removes the selected node from PVCs whose node no longer exists or no longer runs the driver.
struct NodeAssignmentReconciler {
    context: ControllerContext,
    node: LocalNode,
    classes: StorageClassCache,
    node_count: NodeCount,
    /// The pending PVCs of this driver. A watch of PVCs keeps the map up to date.
    pending_pvcs: Mutex<HashMap<ObjectId, PendingPvc>>,
    /// Ensures that the warning about a missing RBAC permission to read nodes is logged only once.
    forbidden_warning: Once,
}

/// The data that a node keeps about a PVC that waits for a volume from this driver.
#[derive(Clone)]
struct PendingPvc {
    class_name: String,
    size_bytes: i64,
    selected_node: Option<String>,
    /// The name of the node that emits the warning events while no node can provision the PVC. Only
    /// one node does this, to avoid duplicate events.
    reporter: Option<String>,
    /// A random number from 0 to 1 that scales how long this node waits before it acts on the PVC.
    /// It keeps the nodes from all sending their requests at the same time.
    slot: f64,
    /// The number of times that this node was selected for the PVC and then lost that selection,
    /// for example because CreateVolume found no free space.
    failed_selections: u32,
    /// Whether the last check of the PVC's selected node found, for the first time, that the node
    /// is gone or does not run the driver. If a second check confirms this, the PVC goes back to
    /// the scheduler.
    node_was_unusable: bool,
}

impl Reconciler for NodeAssignmentReconciler {
    const QUEUE_NAME: &str = "placement";
    const IS_KEYED_BY_UID: bool = true;

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let Some(pvc) = self.pending_pvcs.lock().get(id).cloned() else { return Ok(()) };
        attempts.begin_step("place", &(&pvc.selected_node, pvc.failed_selections))?;
        match &pvc.selected_node {
            None => self.assign_to_this_node(id, &pvc, attempts).await,
            Some(node) if *node == self.node.name => Ok(()),
            Some(node) => self.check_selected_node(id, &pvc, node, attempts).await,
        }
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let pvc_ref = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_warning(pvc_ref, "ProvisioningFailed", error);
    }
}

impl NodeAssignmentReconciler {
    /// Updates the in-memory map of pending PVCs after a watch event for one PVC.
    ///
    /// Returns true if the PVC needs a check: it is a pending PVC of this driver, and this node is
    /// not its selected node.
    fn track_pvc(&self, pvc: &PersistentVolumeClaim, is_deleted: bool) -> bool {
        let id = ObjectId::from_object(pvc);
        let mut pending_pvcs = self.pending_pvcs.lock();
        let previous = pending_pvcs.remove(&id);
        let owner = self.context.driver.owner_of_pvc(pvc).unwrap_or(ObjectOwner::OtherDriver);
        if is_deleted || owner == ObjectOwner::OtherDriver || !is_pending(pvc) {
            return false;
        }
        let slot = previous.as_ref().map_or_else(fastrand::f64, |previous| previous.slot);
        let failed_selections = previous.map_or(0, |previous| {
            let was_selected = previous.selected_node.as_ref() == Some(&self.node.name);
            let has_lost_selection = was_selected && owner != ObjectOwner::ThisProcess;
            previous.failed_selections + u32::from(has_lost_selection)
        });
        // A PVC with a selector gets no new volume, so it must not wait for free space.
        let spec = pvc.spec.as_ref().filter(|spec| spec.selector.is_none());
        let size_bytes = spec.and_then(|spec| requested_bytes(spec).ok());
        let pending_pvc = PendingPvc {
            class_name: storage_class_name(pvc),
            size_bytes: size_bytes.unwrap_or_default(),
            selected_node: pvc.annotations().get(SELECTED_NODE_ANNOTATION).cloned(),
            reporter: pvc.annotations().get(REPORTER_ANNOTATION).cloned(),
            slot,
            failed_selections,
            node_was_unusable: false,
        };
        pending_pvcs.insert(id, pending_pvc);
        owner != ObjectOwner::ThisProcess
    }

    /// Sets this node as the selected node of a PVC that has none. A random delay comes first, so
    /// that the nodes do not all try at the same time.
    ///
    /// Does nothing if the scheduler will select the node. Fails if this node cannot provision the
    /// volume.
    async fn assign_to_this_node(
        &self,
        id: &ObjectId,
        pvc: &PendingPvc,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, config, .. } = &self.context;
        let node = &self.node.name;
        let default_round = self.node_count.interval_for_all_nodes(NODE_SLOT_INTERVAL).await;
        let round = config
            .settings
            .node_deployment_base_delay
            .unwrap_or(default_round)
            .min(config.settings.node_deployment_max_delay);
        // After this node has failed to create the volume, it lets the other nodes try first.
        let backoff = round
            .max(config.settings.retry_interval_start)
            .saturating_mul(2_u32.saturating_pow(pvc.failed_selections) - 1);
        let slot_start = round.mul_f64(pvc.slot) + backoff.min(config.max_backoff);
        attempts.require_step_age(slot_start)?;

        let reason = match self.can_provision_here(pvc).await {
            Ok(true) => {
                selected_node::change_selected_node(client, id, None, Some(node)).await?;
                return Ok(());
            }
            Ok(false) => return Ok(()),
            Err(waiting @ (ReconcileError::Pending(_) | ReconcileError::CallNotSent)) => {
                return Err(waiting);
            }
            Err(reason) => reason,
        };
        // After all nodes have had their time slot, one node tells the user.
        attempts.require_step_age(slot_start + round)?;
        attempts.limit_backoff(CAPACITY_POLL_INTERVAL);
        if !self.try_become_reporter(id, pvc).await? {
            return Err(ReconcileError::Pending("waiting for free capacity, or for another node"));
        }
        Err(format!("no node can provision the PVC; on node {node}: {reason}").into())
    }

    /// Tries to make this node the reporter of a PVC, by writing the node's name into an annotation
    /// of the PVC. The reporter is the one node that emits warning events while no node can
    /// provision the PVC.
    ///
    /// Returns whether this node is now the reporter. Another reporter is replaced only if it is
    /// certainly gone or no longer runs the driver.
    async fn try_become_reporter(
        &self,
        id: &ObjectId,
        pvc: &PendingPvc,
    ) -> Result<bool, ReconcileError> {
        let node = &self.node.name;
        let other_reporter = pvc.reporter.as_ref().filter(|reporter| *reporter != node);
        // Only a small random share of the attempts checks that the other reporter still exists.
        if other_reporter.is_some()
            && self.node_count.random_delay(REPORTER_CHECK_INTERVAL).await > CAPACITY_POLL_INTERVAL
        {
            return Ok(false);
        }
        self.forget_if_deleted(id).await?;
        if pvc.reporter.as_ref() == Some(node) {
            return Ok(true);
        }
        if let Some(other_reporter) = other_reporter {
            let problem =
                selected_node::why_node_is_unusable(&self.context, other_reporter, Duration::MAX)
                    .await;
            let is_certainly_unusable = matches!(problem, Ok(Some(_)));
            if !is_certainly_unusable {
                return Ok(false);
            }
        }
        update_metadata::<PersistentVolumeClaim>(&self.context.client, id, |metadata| {
            let annotations = metadata.annotations.get_or_insert_default();
            let old_reporter = annotations.insert(REPORTER_ANNOTATION.to_owned(), node.clone());
            // The change is not written if another node was faster, or the PVC now has a node.
            old_reporter == pvc.reporter && !annotations.contains_key(SELECTED_NODE_ANNOTATION)
        })
        .await
    }

    /// Returns whether this node should make itself the selected node of a PVC.
    ///
    /// - `Ok(true)`: this node can create the volume.
    /// - `Ok(false)`: nodes do not select themselves for this PVC, because its StorageClass waits
    ///   for a pod, or `--node-deployment-immediate-binding` is off.
    /// - An error: this node cannot create the volume, for example for lack of free space.
    async fn can_provision_here(&self, pvc: &PendingPvc) -> Result<bool, ReconcileError> {
        let ControllerContext { driver, driver_client, config, driver_watch, .. } = &self.context;
        let classes = self.classes.list().await?;
        let Some(class) = classes.iter().find(|class| class.name_any() == pvc.class_name) else {
            return Err(format!("the driver has no StorageClass {}", pvc.class_name).into());
        };
        if !has_immediate_binding(class) || !config.settings.node_deployment_immediate_binding {
            return Ok(false);
        }
        check_allowed_topologies(class, &self.node.topology)?;
        driver_watch.check_ready()?;
        if !driver.has_capability(ControllerCapability::GetCapacity) {
            return Ok(true);
        }
        let capacity = driver_client.get_class_capacity(class, driver.local_topology()).await?;
        if capacity.max_volume_size() < pvc.size_bytes {
            let reason = capacity.no_capacity_reason.unwrap_or_else(|| {
                format!("less than {} free", bytes_to_quantity(pvc.size_bytes).0)
            });
            return Err(reason.into());
        }
        Ok(true)
    }

    /// Checks that the selected node of a PVC, which is not this node, still exists and runs the
    /// driver. If it does not, removes the selected node from the PVC so that a new node is chosen.
    async fn check_selected_node(
        &self,
        id: &ObjectId,
        pvc: &PendingPvc,
        node: &str,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let context = &self.context;
        let round = self.node_count.interval_for_all_nodes(SELECTED_NODE_CHECK_INTERVAL).await;
        // Most PVCs get their volume long before this first check.
        attempts.require_step_age(SELECTED_NODE_CHECK_INTERVAL / 2 + round.mul_f64(pvc.slot))?;
        self.forget_if_deleted(id).await?;
        let problem = selected_node::why_node_is_unusable(context, node, Duration::MAX).await;
        let is_new_problem = matches!(problem, Ok(Some(_))) && !pvc.node_was_unusable;
        if let Some(tracked_pvc) = self.pending_pvcs.lock().get_mut(id) {
            tracked_pvc.node_was_unusable = is_new_problem;
        }
        if is_new_problem {
            // During a rolling update, the driver is unregistered for a moment. If that is the only
            // problem, the driver gets a grace period.
            let other_problem =
                selected_node::why_node_is_unusable(context, node, Duration::ZERO).await?;
            if other_problem.is_none() {
                return Err(attempts.requeue_after(selected_node::REGISTRATION_GRACE_PERIOD));
            }
        }
        match problem {
            Ok(Some(reason)) => {
                Err(selected_node::reschedule_pvc(&context.client, id, node, reason).await)
            }
            Err(error @ ReconcileError::Forbidden(_)) => {
                self.forbidden_warning
                    .call_once(|| tracing::warn!("cannot check other nodes: {error}"));
                Ok(())
            }
            Ok(None) | Err(_) => Err(attempts.requeue_after(round * 3)),
        }
    }

    /// Checks with the API server that a PVC still exists. If the PVC is gone, removes it from the
    /// in-memory map of pending PVCs and returns an error.
    ///
    /// The read is needed because an interrupted watch can miss the deletion of a PVC.
    async fn forget_if_deleted(&self, id: &ObjectId) -> Result<(), ReconcileError> {
        let result = id.read_object::<PersistentVolumeClaim>(&self.context.client).await;
        if matches!(result, Err(ReconcileError::ObjectDeleted)) {
            self.pending_pvcs.lock().remove(id);
        }
        result.map(drop)
    }
}
