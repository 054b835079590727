//! Tells the user why a PVC waits when no node has capacity for its StorageClass.
//!
//! This part runs only if each node has its own provisioner. The scheduler says only that the nodes
//! lack free storage. It selects no node, so Kubernetes never requests the volume from a
//! provisioner.
//!
//! One node reports the driver's reason in an event. That node may be down, so two more nodes
//! report after two and four minutes. The reporting nodes are the nodes of the first three
//! CSIStorageCapacity objects of the StorageClass. external-provisioner emits no such event.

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

/// How long a PVC waits before the first report. By then, most PVCs have a selected node, and a new
/// StorageClass has its CSIStorageCapacity objects. A node's rank is cached for the same time.
const REPORT_DELAY: Duration = Duration::from_secs(10);
/// The number of nodes that report on a PVC. They report one after another, because some of them
/// may be down.
const REPORTING_NODES: u32 = 3;
/// The delay between the reports of two consecutive reporting nodes.
const DELAY_PER_REPORTING_NODE: Duration = Duration::from_secs(2 * 60);
/// The largest number of waiting PVCs that a node tracks. Further PVCs get no explanation.
///
/// The limit is needed because all waiting PVCs may belong to other drivers.
const MAX_TRACKED_PVCS: usize = 200;

/// Starts to report missing capacity, if this process runs on a node and publishes its capacity.
pub(super) fn start(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    classes: &StorageClassCache,
) {
    let ControllerContext { driver, config, .. } = context;
    let has_capacity = driver.has_capability(ControllerCapability::GetCapacity)
        && config.enable_capacity != Some(false);
    let Some(node) = driver.local_node().filter(|_| has_capacity).map(|node| node.name.clone())
    else {
        return;
    };
    let (classes, claims) = (classes.clone(), Mutex::default());
    let ranks = Default::default();
    let shortage =
        Arc::new(NoCapacityReporter { context: context.clone(), node, classes, claims, ranks });
    let queue = WorkQueue::start(context, watches, Arc::clone(&shortage));
    watches.pvc_listeners.push(Box::new(move |event| {
        if let Event::Apply(claim) | Event::InitApply(claim) | Event::Delete(claim) = event {
            queue.add_or_cancel(
                ObjectId::from_object(claim),
                shortage.track_pvc(claim, matches!(event, Event::Delete(_))),
            );
        }
    }));
}

/// The reconciler that emits a warning for each PVC that waits because no node has capacity.
struct NoCapacityReporter {
    context: ControllerContext,
    node: String,
    classes: StorageClassCache,
    /// Those that wait for the scheduler, with their class.
    claims: Mutex<HashMap<ObjectId, String>>,
    /// The latest result of [`Self::reporting_rank`] for each StorageClass, with the time when it
    /// was computed. All PVCs of a StorageClass share the result.
    ranks: tokio::sync::Mutex<HashMap<String, (Instant, Option<u32>)>>,
}

impl Reconciler for NoCapacityReporter {
    const QUEUE_NAME: &str = "shortage";
    const IS_KEYED_BY_UID: bool = true;

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let Some(class) = self.claims.lock().get(id).cloned() else { return Ok(()) };
        attempts.begin_step("explain", &class)?;
        attempts.require_step_age(REPORT_DELAY)?;
        let result = match self.prepare_report(&class).await? {
            Some((rank, reason)) => {
                attempts.require_step_age(DELAY_PER_REPORTING_NODE * rank)?;
                // A break of the watch can hide the deletion of a claim.
                match id.read_object::<PersistentVolumeClaim>(&self.context.client).await {
                    Ok(claim) if waits_for_scheduler(&claim) => return Err(reason.into()),
                    read => read.map(drop),
                }
            }
            None => Ok(()),
        };
        if matches!(result, Ok(()) | Err(ReconcileError::ObjectDeleted)) {
            self.claims.lock().remove(id);
        }
        result
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let about = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_warning(about, "ProvisioningFailed", error);
    }
}

impl NoCapacityReporter {
    /// Updates the waiting PVCs after a watch event, and returns whether the PVC may need a report.
    fn track_pvc(&self, claim: &PersistentVolumeClaim, is_deleted: bool) -> bool {
        let (id, mut claims) = (ObjectId::from_object(claim), self.claims.lock());
        claims.remove(&id);
        if is_deleted || claims.len() >= MAX_TRACKED_PVCS || !waits_for_scheduler(claim) {
            return false;
        }
        let class = storage_class_name(claim);
        self.classes.is_own_class(&class) != Some(false) && claims.insert(id, class).is_none()
    }

    /// Builds the warning that explains why a StorageClass has no capacity.
    ///
    /// Returns None if some node may have free space, or if this node is not a reporting node.
    async fn prepare_report(&self, name: &str) -> Result<Option<(u32, String)>, ReconcileError> {
        let ControllerContext { driver, driver_client, .. } = &self.context;
        let class = self.classes.list().await?.into_iter().find(|class| class.name_any() == name);
        let Some(class) = class.filter(|class| !has_immediate_binding(class)) else {
            return Ok(None);
        };
        let answer = driver_client.get_class_capacity(&class, driver.local_topology()).await;
        let Some(refusal) = answer.ok().and_then(|capacity| capacity.no_capacity_reason) else {
            return Ok(None);
        };

        let mut ranks = self.ranks.lock().await;
        ranks.retain(|_, (time, _)| time.elapsed() < REPORT_DELAY);
        let rank = match ranks.get(name) {
            Some((_, rank)) => *rank,
            None => {
                let rank = self.reporting_rank(name).await?;
                ranks.insert(name.to_owned(), (Instant::now(), rank));
                rank
            }
        };
        let node = &self.node;
        let reason =
            format!("no node has capacity for StorageClass {name}; on node {node}: {refusal}");
        Ok(rank.map(|rank| (rank, reason)))
    }

    /// Returns the position of this node among the nodes that report on a StorageClass, from 0.
    ///
    /// Returns None if this node is not a reporting node, or if some node has free space.
    async fn reporting_rank(&self, class: &str) -> Result<Option<u32>, ReconcileError> {
        let ControllerContext { client, driver, config, .. } = &self.context;
        let namespace = config.capacity_namespace.as_deref().unwrap_or(client.default_namespace());
        let api = Api::<CSIStorageCapacity>::namespaced(client.clone(), namespace);
        let query = ListParams::default().labels(&format!("{DRIVER_NAME_LABEL}={}", driver.name));
        // All nodes but the reporters stop reading after the first objects.
        let (mut count, mut rank) = (0, None);
        let is_not_needed = pagination::any_object(&api, query, |capacity: CSIStorageCapacity| {
            if capacity.storage_class_name != class {
                return false;
            }
            rank = rank.or(driver.matches_ownership_labels(capacity.labels()).then_some(count));
            count += 1;
            let largest = capacity.maximum_volume_size.as_ref().or(capacity.capacity.as_ref());
            (rank.is_none() && count >= REPORTING_NODES)
                || largest.and_then(quantity_to_bytes) > Some(0)
        });
        match is_not_needed.await.map_err(ReconcileError::from) {
            // The scheduler does not wait for capacities then, and the log already names the API.
            Ok(true) | Err(ReconcileError::MissingApi(_)) => Ok(None),
            result => result.map(|_| rank),
        }
    }
}

/// Returns whether a PVC is pending and has no selected node yet.
fn waits_for_scheduler(claim: &PersistentVolumeClaim) -> bool {
    is_pending(claim) && !claim.annotations().contains_key(SELECTED_NODE_ANNOTATION)
}
