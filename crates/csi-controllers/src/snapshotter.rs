//! Creates and deletes snapshots and group snapshots, as csi-snapshotter does.
//!
//! Kubernetes' snapshot-controller turns each VolumeSnapshot into a VolumeSnapshotContent, and each
//! VolumeGroupSnapshot into a VolumeGroupSnapshotContent. The same code handles both kinds, and
//! calls such an object a "content".
//!
//! For each kind, the snapshotter waits until the cluster has the CRD, and then watches the
//! contents. [`snapshot_content`] decides what a content needs, and [`reconciler`] does the work.
//! On a node, [`node_adoption`] first finds out which contents belong to that node.

mod driver_calls;
mod group_readiness;
mod kind_names;
mod node_adoption;
mod reconciler;
mod snapshot_content;

use std::sync::Arc;
use std::time::Duration;

use csi_identity::ControllerCapability;
use kube::Resource;
use kube::api::ListParams;
use kube::runtime::watcher::Event;
use tokio::time::{Instant, sleep};

use self::reconciler::SnapshotReconciler;
use self::snapshot_content::SnapshotStep;
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::snapshot_types::{SnapshotContent, SnapshotKind};
use crate::api::watch::{InitialSync, WatchHealth, WatchSpec};
use crate::api::well_known_names::MANAGED_BY_LABEL;
use crate::runtime::context::ControllerContext;
use crate::runtime::node_count::NodeCount;
use crate::runtime::queue::WorkQueue;
use crate::runtime::shared_watches::SharedWatches;

/// How often the snapshotter checks whether the cluster has the snapshot CRDs.
const CRD_POLL_INTERVAL: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(1)];

/// Starts to manage snapshots and group snapshots. The work continues as long as `watches` runs.
pub(crate) fn start(context: &ControllerContext, watches: &mut SharedWatches) {
    let ControllerContext { driver, config, .. } = context;
    let has_snapshots = driver.has_capability(ControllerCapability::CreateDeleteSnapshot);
    if !has_snapshots {
        tracing::warn!("the driver cannot make snapshots: it does not have CREATE_DELETE_SNAPSHOT");
    }
    // One process can tell users that the driver lacks them. That is not worth a watch on each node.
    let is_central = driver.local_node().is_none();
    if has_snapshots || is_central {
        manage_contents(context, watches, &[SnapshotKind::Single]);
    }
    if config.node_deployment {
        tracing::info!(
            "managing only VolumeSnapshotContents with the label {MANAGED_BY_LABEL}; the snapshot-controller sets it with --enable-distributed-snapshotting, and never for groups"
        );
    }
    if !config.features.group_snapshots {
        tracing::info!("group snapshots are turned off");
    } else if driver.has_group_snapshots || is_central {
        manage_contents(context, watches, &group_readiness::GROUP_API_VERSIONS);
    }
}

/// Starts the reconciler and the watches for either VolumeSnapshotContents or
/// VolumeGroupSnapshotContents. It uses the first of `api_versions` that the cluster serves.
fn manage_contents(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    versions: &'static [SnapshotKind],
) {
    let snapshots = Arc::new(SnapshotReconciler::new(context.clone()));
    let (queue, driver) =
        (WorkQueue::start(context, watches, Arc::clone(&snapshots)), Arc::clone(&context.driver));
    let listener = move |event: &Event<SnapshotContent>| match event {
        Event::Apply(content) | Event::InitApply(content) => {
            if !matches!(content.next_step(&driver), SnapshotStep::Nothing | SnapshotStep::Adopt) {
                queue.on_watch_event(content, true);
            }
        }
        // A content also leaves a watch when it gets a label, so the worker has to read it.
        Event::Delete(content) => queue.wake(&ObjectId::from_object(content)),
        Event::Init | Event::InitDone => {}
    };
    // csi-snapshotter has no right to read volumes or nodes.
    let adopts = context.driver.local_node().is_some() && !context.config.node_deployment;
    let adoption = adopts.then(|| node_adoption::start(watches, Arc::clone(&snapshots)));
    let node_count = adopts.then(|| watches.node_count());
    // Many charts have no permissions for groups.
    let has_snapshots = context.driver.has_capability(ControllerCapability::CreateDeleteSnapshot);
    let (session, is_essential) =
        (watches.session.clone(), has_snapshots && versions == [SnapshotKind::Single]);
    watches.spawn(async move {
        let vitals = session.register_watch(&SnapshotContent::plural(&versions[0]), is_essential);
        let kind = wait_for_crds(&snapshots.context, versions, node_count, vitals).await;
        snapshots.set_kind(kind);
        let watch = |label_selector, initial_sync, listener| {
            let watch = WatchSpec {
                objects: snapshots.content_api(),
                label_selector,
                initial_sync,
                is_essential,
            };
            watch.run(session.clone(), listener)
        };
        let Some(node) = snapshots.context.driver.local_node() else {
            return watch(None, InitialSync::List, Box::new(listener)).await;
        };
        let [own, unlabelled] =
            [format!("{MANAGED_BY_LABEL}={}", node.name), format!("!{MANAGED_BY_LABEL}")].map(Some);
        let own = watch(own, InitialSync::Stream, Box::new(listener.clone()));
        let Some(adoption) = adoption else { return own.await };
        let both = Box::new(move |event: &_| {
            listener(event);
            adoption(event);
        });
        tokio::join!(own, watch(unlabelled, InitialSync::Stream, both)).0
    });
}

/// Waits until snapshot contents can be listed in one of `api_versions`, and returns that version.
async fn wait_for_crds(
    context: &ControllerContext,
    versions: &[SnapshotKind],
    node_count: Option<NodeCount>,
    vitals: Arc<WatchHealth>,
) -> SnapshotKind {
    loop {
        let (start, mut problem) = (Instant::now(), None);
        for kind in versions {
            let contents = Api::<SnapshotContent>::all_with(context.client.clone(), kind);
            match contents.list(&ListParams::default().limit(1)).await.map_err(ReconcileError::from)
            {
                Ok(_) => return *kind,
                // The message names the newest version.
                Err(error @ (ReconcileError::MissingApi(_) | ReconcileError::ObjectDeleted)) => {
                    _ = problem.get_or_insert(error);
                }
                Err(error) => {
                    problem = Some(error);
                    break;
                }
            }
        }
        if let Some(problem) =
            problem.as_ref().filter(|problem| vitals.record_failure(start, problem))
        {
            let text = format!(
                "not managing {} for now: {problem}",
                SnapshotContent::plural(&versions[0])
            );
            // A chart without permissions for groups is normal.
            if matches!(problem, ReconcileError::MissingApi(_))
                || versions != [SnapshotKind::Single]
            {
                tracing::info!("{text}");
            } else {
                tracing::warn!("{text}");
            }
        }
        let [interval, per_node] = CRD_POLL_INTERVAL;
        // Most clusters never get groups.
        let is_blocking = vitals.failure().is_some_and(|problem| problem.is_blocking);
        let interval = if versions == [SnapshotKind::Single] { interval } else { interval * 6 };
        sleep(interval.mul_f64(0.75 + fastrand::f64() / 4.0)).await;
        if let Some(node_count) = node_count.as_ref().filter(|_| !is_blocking) {
            sleep(node_count.random_delay(per_node).await).await;
        }
    }
}
