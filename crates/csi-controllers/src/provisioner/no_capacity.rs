//! Tells the user why a PVC waits when no node has capacity for its StorageClass.
//!
//! This part runs only if each node has its own provisioner. The scheduler says only that the nodes
//! lack free storage. It selects no node, so Kubernetes never requests the volume from a
//! provisioner.
//!
//! One node reports the driver's reason in an event. That node may be down, so two more nodes
//! report after two and four minutes. These "reporting nodes" are the nodes of the first three
//! CSIStorageCapacity objects of the StorageClass. A node's "rank" is its position among them.
//! external-provisioner emits no such event.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::ControllerCapability;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::CSIStorageCapacity;
use kube::ResourceExt;
use kube::api::ListParams;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::create_request::{is_pending, storage_class_name};
use super::storage_classes::{StorageClassCache, has_immediate_binding};
use crate::api::client::PriorityMutex;
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::pagination;
use crate::api::quantity::quantity_to_bytes;
use crate::api::well_known_names::SELECTED_NODE_ANNOTATION;
use crate::runtime::context::ControllerContext;
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::driver_info::DRIVER_NAME_LABEL;

/// How long a PVC must have waited for the scheduler before it gets a warning that no node has
/// capacity. By then, most PVCs have a selected node, and a new StorageClass has its
/// CSIStorageCapacity objects.
///
/// A node also caches for this long whether it is one of the nodes that emit this warning.
const REPORT_DELAY: Duration = Duration::from_secs(10);
/// The number of nodes that emit a warning event for a PVC for which no node has capacity. More
/// than one node is used, because a node might be down.
const REPORTING_NODES: u32 = 3;
/// The delay between the warning events that different nodes emit for the same PVC, when no node
/// has capacity for that PVC.
const DELAY_PER_REPORTING_NODE: Duration = Duration::from_secs(2 * 60);
/// The largest number of PVCs without a selected node that a node's provisioner keeps in memory.
/// Any further PVCs get no warning event about missing capacity.
///
/// The limit is needed because a cluster can have many of these PVCs, and they might all belong to
/// other drivers.
const MAX_TRACKED_PVCS: usize = 200;

/// Starts the reconciler that emits a warning event for each PVC for which no node has capacity.
/// Does nothing unless this process manages one node's local volumes and publishes their capacity.
pub(super) fn start(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    classes: &StorageClassCache,
) {
    let ControllerContext { driver, config, .. } = context;
    let publishes_capacity = driver.has_capability(ControllerCapability::GetCapacity)
        && config.enable_capacity != Some(false);
    if !publishes_capacity {
        return;
    }
    let Some(node) = driver.local_node() else { return };
    let reporter = Arc::new(NoCapacityReporter {
        context: context.clone(),
        node_name: node.name.clone(),
        classes: classes.clone(),
        waiting_pvcs: Mutex::default(),
        ranks: PriorityMutex::default(),
    });
    let queue = WorkQueue::start(context, watches, Arc::clone(&reporter));
    watches.pvc_listeners.push(Box::new(move |event| {
        if let Event::Apply(pvc) | Event::InitApply(pvc) | Event::Delete(pvc) = event {
            let needs_work = reporter.track_pvc(pvc, matches!(event, Event::Delete(_)));
            queue.add_or_cancel(ObjectId::from_object(pvc), needs_work);
        }
    }));
}

/// The reconciler that emits a warning for each PVC that waits because no node has capacity.
struct NoCapacityReporter {
    context: ControllerContext,
    node_name: String,
    classes: StorageClassCache,
    /// The PVCs for which the scheduler has not selected a node yet, each with the name of its
    /// StorageClass.
    waiting_pvcs: Mutex<HashMap<ObjectId, String>>,
    /// A cache of this node's rank for each StorageClass name, with the time when the rank was
    /// computed.
    ///
    /// If a StorageClass has no capacity, a few nodes warn about it one after another. The rank is
    /// this node's position in that order, counted from 0, or None if this node does not warn.
    ranks: PriorityMutex<HashMap<String, (Instant, Option<u32>)>>,
}

/// A warning that no node has capacity for a StorageClass, which this node will emit as an event
/// for the waiting PVCs.
struct NoCapacityReport {
    /// The number of nodes that warn about a StorageClass without capacity before this node does. A
    /// few nodes emit this warning, one after another.
    rank: u32,
    message: String,
}

impl Reconciler for NoCapacityReporter {
    const QUEUE_NAME: &str = "shortage";
    const IS_KEYED_BY_UID: bool = true;

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let Some(class_name) = self.waiting_pvcs.lock().get(id).cloned() else { return Ok(()) };
        attempts.begin_step("explain", &class_name)?;
        attempts.require_step_age(REPORT_DELAY)?;
        let Some(report) = self.prepare_report(&class_name).await? else {
            self.waiting_pvcs.lock().remove(id);
            return Ok(());
        };
        attempts.require_step_age(DELAY_PER_REPORTING_NODE * report.rank)?;
        // The PVC is read again, because an interrupted watch can miss its deletion.
        let result = match id.read_object::<PersistentVolumeClaim>(&self.context.client).await {
            Ok(pvc) if waits_for_scheduler(&pvc) => return Err(report.message.into()),
            read_result => read_result.map(drop),
        };
        if matches!(result, Ok(()) | Err(ReconcileError::ObjectDeleted)) {
            self.waiting_pvcs.lock().remove(id);
        }
        result
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let pvc_ref = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_warning(pvc_ref, "ProvisioningFailed", error);
    }
}

impl NoCapacityReporter {
    /// Handles a watch event for a PVC: remembers the PVC if it waits for the scheduler, and
    /// otherwise forgets it. Returns true if the PVC is remembered, so that it can later get a
    /// warning about missing capacity.
    fn track_pvc(&self, pvc: &PersistentVolumeClaim, is_deleted: bool) -> bool {
        let id = ObjectId::from_object(pvc);
        let mut waiting_pvcs = self.waiting_pvcs.lock();
        waiting_pvcs.remove(&id);
        if is_deleted || waiting_pvcs.len() >= MAX_TRACKED_PVCS || !waits_for_scheduler(pvc) {
            return false;
        }
        let class_name = storage_class_name(pvc);
        if self.classes.is_own_class(&class_name) == Some(false) {
            return false;
        }
        waiting_pvcs.insert(id, class_name);
        true
    }

    /// Builds the warning that explains why no node has capacity for a StorageClass.
    ///
    /// Returns None if some node might have free space. Also returns None if other nodes are
    /// responsible for the warning, because only a few nodes emit it.
    async fn prepare_report(
        &self,
        class_name: &str,
    ) -> Result<Option<NoCapacityReport>, ReconcileError> {
        let ControllerContext { driver, driver_client, .. } = &self.context;
        let class =
            self.classes.list().await?.into_iter().find(|class| class.name_any() == class_name);
        let Some(class) = class else { return Ok(None) };
        if has_immediate_binding(&class) {
            return Ok(None);
        }
        // A driver that is not ready can still explain why it has no capacity.
        let driver_client = driver_client.without_gate();
        let capacity = driver_client.get_class_capacity(&class, driver.local_topology()).await;
        let Some(reason) = capacity.ok().and_then(|capacity| capacity.no_capacity_reason) else {
            return Ok(None);
        };
        let Some(rank) = self.cached_reporting_rank(class_name).await? else { return Ok(None) };
        let node = &self.node_name;
        let message =
            format!("no node has capacity for StorageClass {class_name}; on node {node}: {reason}");
        Ok(Some(NoCapacityReport { rank, message }))
    }

    /// Returns the result of [`Self::reporting_rank`], from a cache if possible.
    ///
    /// If a StorageClass has no capacity, a few nodes warn about it one after another. The rank is
    /// this node's position in that order, counted from 0, or None if this node does not warn.
    async fn cached_reporting_rank(&self, class_name: &str) -> Result<Option<u32>, ReconcileError> {
        let mut ranks = self.ranks.lock().await;
        ranks.retain(|_, (computed_at, _)| computed_at.elapsed() < REPORT_DELAY);
        if let Some((_, rank)) = ranks.get(class_name) {
            return Ok(*rank);
        }
        let rank = self.reporting_rank(class_name).await?;
        ranks.insert(class_name.to_owned(), (Instant::now(), rank));
        Ok(rank)
    }

    /// Returns this node's position, counted from 0, in the order in which nodes warn that a
    /// StorageClass has no capacity. Only the nodes of the first few CSIStorageCapacity objects of
    /// the StorageClass warn.
    ///
    /// Returns None if this node is not one of those nodes, or if some node has free space.
    async fn reporting_rank(&self, class_name: &str) -> Result<Option<u32>, ReconcileError> {
        let ControllerContext { client, driver, config, .. } = &self.context;
        let namespace =
            config.settings.capacity_namespace.as_deref().unwrap_or(client.default_namespace());
        let api = Api::<CSIStorageCapacity>::namespaced(client.clone(), namespace);
        let query = ListParams::default().labels(&format!("{DRIVER_NAME_LABEL}={}", driver.name));
        let mut objects_of_class = 0;
        let mut rank = None;
        let rules_out_report = |object: CSIStorageCapacity| {
            if object.storage_class_name != class_name {
                return false;
            }
            if rank.is_none() && driver.matches_ownership_labels(object.labels()) {
                rank = Some(objects_of_class);
            }
            objects_of_class += 1;
            // A node that does not report stops reading after the first few objects.
            let only_others_report = rank.is_none() && objects_of_class >= REPORTING_NODES;
            let max_size = object.maximum_volume_size.as_ref().or(object.capacity.as_ref());
            only_others_report || max_size.and_then(quantity_to_bytes) > Some(0)
        };
        let is_ruled_out = pagination::any_object(&api, query, rules_out_report).await;
        match is_ruled_out.map_err(ReconcileError::from) {
            Ok(true) => Ok(None),
            Ok(false) => Ok(rank),
            // Without the API, the scheduler ignores capacity, and the log already names the API.
            Err(ReconcileError::MissingApi(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns whether a PVC is pending and has no selected node yet.
fn waits_for_scheduler(pvc: &PersistentVolumeClaim) -> bool {
    is_pending(pvc) && !pvc.annotations().contains_key(SELECTED_NODE_ANNOTATION)
}
