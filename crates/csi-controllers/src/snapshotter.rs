//! Creates and deletes snapshots and group snapshots, as csi-snapshotter does.
//!
//! Kubernetes' snapshot-controller turns each VolumeSnapshot into a VolumeSnapshotContent, and each
//! VolumeGroupSnapshot into a VolumeGroupSnapshotContent. The same code handles both kinds, and
//! calls such an object a "content".
//!
//! For each kind, the snapshotter waits until the cluster has the CRD, and then watches the
//! contents until that version of the CRD is no longer served.
//! [`snapshot_content`] decides what a content needs, and [`reconciler`] does the work.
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
const CRD_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The extra delay between two checks for the snapshot CRDs. It is multiplied by the number of
/// nodes, and each node waits a random part of the result. So the cluster's rate of requests does
/// not grow with its size.
const CRD_POLL_DELAY_PER_NODE: Duration = Duration::from_secs(1);

/// Starts to manage snapshots and group snapshots. The snapshotter runs as long as `watches` runs.
pub(crate) fn start(context: &ControllerContext, watches: &mut SharedWatches) {
    let ControllerContext { driver, config, .. } = context;
    let has_snapshots = driver.has_capability(ControllerCapability::CreateDeleteSnapshot);
    if !has_snapshots {
        tracing::warn!("the driver cannot make snapshots: it does not have CREATE_DELETE_SNAPSHOT");
    }
    // A cluster-wide snapshotter runs even if the driver lacks the feature, so that it can tell the
    // users, and ask the driver again. That is not worth a watch on each node, except in place of
    // csi-snapshotter, which would restart until the driver has the feature.
    let is_cluster_wide = driver.local_node().is_none();
    if has_snapshots || is_cluster_wide || config.settings.node_deployment {
        manage_contents(context, watches, &[SnapshotKind::Single]);
    }
    if config.settings.node_deployment {
        tracing::info!(
            "managing only VolumeSnapshotContents with the label {MANAGED_BY_LABEL}; the \
             snapshot-controller sets it with --enable-distributed-snapshotting, and never for \
             groups"
        );
    }
    if !config.features.group_snapshots {
        tracing::info!("group snapshots are turned off");
    } else if driver.has_group_snapshots || is_cluster_wide {
        manage_contents(context, watches, &group_readiness::GROUP_API_VERSIONS);
    }
}

/// Starts the reconciler and the watches for either VolumeSnapshotContents or
/// VolumeGroupSnapshotContents. It uses the first of `api_versions` that the cluster serves.
fn manage_contents(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    api_versions: &'static [SnapshotKind],
) {
    let reconciler = Arc::new(SnapshotReconciler::new(context.clone()));
    let queue = WorkQueue::start(context, watches, Arc::clone(&reconciler));
    let driver = Arc::clone(&context.driver);
    let queue_listener = move |event: &Event<SnapshotContent>| match event {
        Event::Apply(content) | Event::InitApply(content) => {
            if !matches!(content.next_step(&driver), SnapshotStep::Nothing | SnapshotStep::Adopt) {
                queue.on_watch_event(content, true);
            }
        }
        // A content also leaves a watch when its label changes, so the reconciler has to read it.
        Event::Delete(content) => queue.wake(&ObjectId::from_object(content)),
        Event::Init | Event::InitDone => {}
    };
    // With `--node-deployment`, this process replaces csi-snapshotter, which has no RBAC
    // permissions to read PVs or nodes.
    let adopts_contents =
        context.driver.local_node().is_some() && !context.config.settings.node_deployment;
    let adoption_listener =
        adopts_contents.then(|| node_adoption::start(watches, Arc::clone(&reconciler)));
    let node_count = adopts_contents.then(|| watches.node_count());
    let is_essential = if api_versions == [SnapshotKind::Single] {
        context.driver.has_capability(ControllerCapability::CreateDeleteSnapshot)
    } else {
        context.driver.has_group_snapshots
    };
    let session = watches.session.clone();
    watches.spawn(async move {
        let run_watch = |label_selector, initial_sync, listener| {
            let objects = reconciler.content_api();
            let watch = WatchSpec { objects, label_selector, initial_sync, is_essential };
            watch.run_while_served(session.clone(), listener)
        };
        loop {
            let health =
                session.register_watch(&SnapshotContent::plural(&api_versions[0]), is_essential);
            let context = &reconciler.context;
            reconciler.set_kind(wait_for_crds(context, api_versions, &node_count, health).await);
            let queue_listener = queue_listener.clone();
            let Some(node) = context.driver.local_node() else {
                run_watch(None, InitialSync::List, Box::new(queue_listener)).await;
                continue;
            };
            let local_selector = format!("{MANAGED_BY_LABEL}={}", node.name);
            let local_watch = run_watch(
                Some(local_selector),
                InitialSync::Stream,
                Box::new(queue_listener.clone()),
            );
            let Some(adoption_listener) = adoption_listener.clone() else {
                local_watch.await;
                continue;
            };
            let both_listeners = Box::new(move |event: &_| {
                queue_listener(event);
                adoption_listener(event);
            });
            let unlabelled_selector = format!("!{MANAGED_BY_LABEL}");
            tokio::select! {
                () = local_watch => {}
                () = run_watch(Some(unlabelled_selector), InitialSync::Stream, both_listeners) => {}
            }
        }
    });
}

/// Waits until the API server serves VolumeSnapshotContents or VolumeGroupSnapshotContents in one
/// of `api_versions`, and returns that version.
async fn wait_for_crds(
    context: &ControllerContext,
    api_versions: &[SnapshotKind],
    node_count: &Option<NodeCount>,
    health: Arc<WatchHealth>,
) -> SnapshotKind {
    let is_for_groups = api_versions != [SnapshotKind::Single];
    loop {
        let started_at = Instant::now();
        let mut problem = None;
        for kind in api_versions {
            let content_api = Api::<SnapshotContent>::all_with(context.client.clone(), kind);
            let list_result = content_api.list(&ListParams::default().limit(1)).await;
            match list_result.map_err(ReconcileError::from) {
                Ok(_) => return *kind,
                // The first error is kept, because its message names the newest version.
                Err(error @ (ReconcileError::MissingApi(_) | ReconcileError::ObjectDeleted)) => {
                    problem.get_or_insert(error);
                }
                Err(error) => {
                    problem = Some(error);
                    break;
                }
            }
        }
        if let Some(problem) = &problem {
            let is_new_problem = health.record_failure(started_at, problem);
            if is_new_problem {
                let resource = SnapshotContent::plural(&api_versions[0]);
                let message = format!("not managing {resource} for now: {problem}");
                // Missing CRDs are normal, and so is a Helm chart without permissions for groups.
                let is_forbidden = matches!(problem, ReconcileError::Forbidden(_));
                if matches!(problem, ReconcileError::MissingApi(_))
                    || (is_for_groups && is_forbidden)
                {
                    tracing::info!("{message}");
                } else {
                    tracing::warn!("{message}");
                }
            }
        }
        let is_blocking = health.failure().is_some_and(|failure| failure.is_blocking);
        // Groups are checked less often, because most clusters never get their CRDs. After a
        // blocking failure, a late check would make the snapshotter stuck on a healthy server.
        let is_rare = is_for_groups && !is_blocking;
        let interval = if is_rare { CRD_POLL_INTERVAL * 6 } else { CRD_POLL_INTERVAL };
        sleep(interval.mul_f64(0.75 + fastrand::f64() / 4.0)).await;
        if !is_blocking && let Some(node_count) = node_count {
            sleep(node_count.random_delay(CRD_POLL_DELAY_PER_NODE).await).await;
        }
    }
}
