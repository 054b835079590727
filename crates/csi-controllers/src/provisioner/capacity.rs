//! Publishes the free capacity of each StorageClass in each topology segment, for the scheduler.
//!
//! One task keeps one CSIStorageCapacity object for each pair of a StorageClass and a segment.
//! Watches and other controllers report a [`CapacityChange`], and the task then calls GetCapacity
//! for the affected pairs. The task also refreshes all pairs at the poll interval, and when the
//! driver's health changes. A failed call is retried with a backoff. After an error of the API
//! server, the task reads the objects again.

mod failed_calls;
mod owner;
mod published_objects;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::{GetCapacityResponse, Topology};
use futures_util::future::join_all;
use k8s_openapi::api::storage::v1::{CSINode, CSIStorageCapacity, StorageClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::runtime::watcher::Event;
use kube::{Client, Resource, ResourceExt};
use tokio::time::{Instant, sleep, sleep_until};

use self::failed_calls::FailedCalls;
use self::published_objects::{CapacityKey, PublishedCapacities};
use super::storage_classes::{StorageClassCache, has_immediate_binding};
use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::watch::{InitialSync, WatchSpec};
use crate::api::watch_index::WatchIndex;
use crate::runtime::context::ControllerContext;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::capacity_changes::CapacityChange;
use crate::volumes::ownership::affinity_matches;
use crate::volumes::topology::NodeLocationCache;

/// The shortest time between two updates of the CSIStorageCapacity objects, so that creating many
/// volumes at once causes only a few updates per second.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the task that publishes CSIStorageCapacity objects, unless `--enable-capacity` is false
/// or the driver does not support GetCapacity.
///
/// Kubernetes deletes the objects together with their owner. If the provisioner runs on each node,
/// the owner is the driver's pod, so the objects disappear when the node is deleted.
pub(super) fn start(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    capacity_client: Client,
    classes: StorageClassCache,
    locations: Arc<NodeLocationCache>,
) {
    let ControllerContext { driver, config, .. } = context;
    if config.enable_capacity == Some(false) {
        return;
    }
    if !driver.has_capability(ControllerCapability::GetCapacity) {
        if config.enable_capacity.is_some() {
            tracing::warn!(
                "--enable-capacity has no effect: the driver does not have GET_CAPACITY"
            );
        }
        return;
    }
    watch_storage_classes(context, watches);
    let configured_namespace = config.settings.capacity_namespace.as_deref();
    let namespace = configured_namespace.unwrap_or(capacity_client.default_namespace()).to_owned();
    let api = Api::namespaced(capacity_client, &namespace);
    let watched_versions = watch_capacity_objects(context, watches, api.clone());
    if driver.local_node().is_none() && driver.has_topology() {
        watch_csi_nodes(context, watches, Arc::clone(&locations));
    }
    let context = context.clone();
    watches.spawn(async move {
        let owner = owner::find_owner(&context.client, &namespace, &context.config).await;
        CapacityPublisher { context, api, classes, locations, owner, watched_versions }.run().await
    });
}

/// Triggers an update of the CSIStorageCapacity objects whenever a StorageClass is created, changed
/// or deleted.
fn watch_storage_classes(context: &ControllerContext, watches: &mut SharedWatches) {
    let changes = Arc::clone(&context.capacity_changes);
    watches.storage_class_listeners.push(Box::new(move |event| match event {
        Event::Apply(class) | Event::Delete(class) => {
            changes.add(CapacityChange::StorageClass(class.name_any()));
        }
        Event::InitDone => changes.add(CapacityChange::Everything),
        _ => {}
    }));
}

/// Watches this process's CSIStorageCapacity objects, and returns an index of their resource
/// versions.
///
/// The deletion of an object triggers an update that creates the object again. This is needed
/// because Kubernetes deletes the objects together with their owner, for example when the driver's
/// pod is replaced.
fn watch_capacity_objects(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    api: Api<CSIStorageCapacity>,
) -> WatchIndex<String> {
    let versions = WatchIndex::default();
    let listener_versions = versions.clone();
    let changes = Arc::clone(&context.capacity_changes);
    let listener = move |event: &Event<CSIStorageCapacity>| {
        listener_versions.update(event, ResourceExt::resource_version);
        if let Event::Delete(_) = event {
            changes.add(CapacityChange::CapacityObjects);
        }
    };
    let watch = WatchSpec {
        objects: api,
        label_selector: Some(context.driver.ownership_selector()),
        initial_sync: InitialSync::List,
        is_essential: false,
    };
    watches.add_watch(watch, Box::new(listener));
    versions
}

/// Watches the CSINodes, and triggers an update of the CSIStorageCapacity objects when a topology
/// segment, such as a zone, may have appeared or disappeared.
fn watch_csi_nodes(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    locations: Arc<NodeLocationCache>,
) {
    let driver = Arc::clone(&context.driver);
    let changes = Arc::clone(&context.capacity_changes);
    let listener = move |event: &Event<CSINode>| {
        if let Event::Apply(csi_node) = event
            && locations.is_csi_node_unchanged(csi_node, &driver)
        {
            return;
        }
        locations.invalidate();
        changes.add(CapacityChange::CapacityObjects);
    };
    let watch = WatchSpec {
        objects: Api::all(context.client.clone()),
        label_selector: None,
        initial_sync: InitialSync::Stream,
        is_essential: false,
    };
    watches.add_watch(watch, Box::new(listener));
}

/// The task that calls GetCapacity and writes the CSIStorageCapacity objects.
struct CapacityPublisher {
    context: ControllerContext,
    api: Api<CSIStorageCapacity>,
    classes: StorageClassCache,
    locations: Arc<NodeLocationCache>,
    /// The owner reference for the CSIStorageCapacity objects, if an owner was found.
    owner: Option<OwnerReference>,
    /// The latest resource version of each CSIStorageCapacity object, by name, as received from a
    /// watch.
    watched_versions: WatchIndex<String>,
}

/// The CSIStorageCapacity objects and topology segments that are kept in memory between two updates
/// of the published capacity, so that they need not be read again.
struct CapacityState<'a> {
    published: PublishedCapacities<'a>,
    /// The topology segments, such as zones, for which the free capacity is published. A driver
    /// without a topology has one empty segment.
    segments: Vec<Topology>,
}

impl CapacityPublisher {
    /// Runs forever, and updates the CSIStorageCapacity objects periodically and whenever the free
    /// capacity may have changed. A failed update is retried with a backoff.
    async fn run(&self) -> ! {
        let ControllerContext { config, capacity_changes, mut driver_watch, .. } =
            self.context.clone();
        let first_backoff = config.settings.retry_interval_start;
        let mut backoff = first_backoff;
        let mut state = None;
        let mut next_poll = Instant::now();
        let mut has_api = true;
        let mut failed_calls = FailedCalls::default();
        loop {
            // After an error of the API server, the calls wait for the backoff of that error.
            let next_retry = if state.is_some() { failed_calls.next_retry() } else { None };
            let changes = tokio::select! {
                biased;
                () = sleep_until(next_poll) => vec![CapacityChange::Everything],
                changes = capacity_changes.wait_and_take() => changes,
                () = driver_watch.wait_for_health_change() => vec![CapacityChange::Everything],
                () = sleep_until(next_retry.unwrap_or(next_poll)) => Vec::new(),
            };
            let is_full_refresh = changes.contains(&CapacityChange::Everything);
            let reusable_state = state.take().filter(|state| self.can_reuse(state, &changes));
            let result = self.refresh(reusable_state, &changes, &mut failed_calls).await;
            if is_full_refresh {
                next_poll = Instant::now() + config.settings.capacity_poll_interval;
            }
            match result {
                Ok(new_state) => {
                    state = Some(new_state);
                    backoff = first_backoff;
                    has_api = true;
                }
                // The next poll is soon enough to notice an upgrade of the cluster.
                Err(error @ ReconcileError::MissingApi(_)) => {
                    if has_api {
                        tracing::warn!("cannot publish the free capacity: {error}");
                    }
                    has_api = false;
                }
                Err(error) => {
                    let is_concurrent_change =
                        matches!(error, ReconcileError::Conflict | ReconcileError::ObjectDeleted);
                    if !is_concurrent_change || backoff > first_backoff {
                        tracing::warn!("cannot publish the free capacity: {error}");
                    }
                    next_poll = next_poll.min(Instant::now() + backoff);
                    // During an API server outage, the backoff doubles only once, because the
                    // scheduler needs the objects soon after the outage.
                    let is_outage = matches!(error, ReconcileError::ApiServerUnavailable(_));
                    if !is_outage || backoff == first_backoff {
                        backoff = (backoff * 2).min(config.max_backoff);
                    }
                }
            }
            sleep(MIN_REFRESH_INTERVAL).await;
        }
    }

    /// Returns whether the cached CSIStorageCapacity objects and topology segments in `state` can
    /// be used for the next update. Returns false if `changes` requires reading them from the API
    /// server again.
    fn can_reuse(&self, state: &CapacityState<'_>, changes: &[CapacityChange]) -> bool {
        if changes.contains(&CapacityChange::CapacityObjects) {
            return false;
        }
        if !changes.contains(&CapacityChange::Everything) {
            return true;
        }
        // An idle node should send no requests. A cluster-wide provisioner has to read again,
        // because the labels of the nodes may have changed.
        self.context.driver.local_node().is_some()
            && state.published.matches_watch(&self.watched_versions)
    }

    /// Deletes obsolete CSIStorageCapacity objects, creates missing ones, and updates the objects
    /// that `changes` affects or whose retry in `failed_calls` is due.
    ///
    /// `state` holds the objects and topology segments from the previous call. If it is None, they
    /// are read from the API server. Returns the `state` for the next call.
    async fn refresh<'a>(
        &'a self,
        state: Option<CapacityState<'a>>,
        changes: &[CapacityChange],
        failed_calls: &mut FailedCalls,
    ) -> Result<CapacityState<'a>, ReconcileError> {
        let ControllerContext { driver, config, metrics, .. } = &self.context;
        let CapacityState { mut published, segments } = match state {
            Some(state) => state,
            None => self.read_state().await?,
        };
        let mut classes = self.classes.list().await?;
        classes.retain(|class| driver.in_tree_plugin_named(&class.provisioner).is_none());
        // The scheduler does not check the capacity of a StorageClass with immediate binding.
        classes.retain(|class| {
            !has_immediate_binding(class) || config.settings.capacity_for_immediate_binding
        });
        let mut desired = BTreeMap::new();
        for class in &classes {
            for segment in &segments {
                let key = CapacityKey {
                    storage_class_name: class.name_any(),
                    topology_labels: segment.segments.clone().into_iter().collect(),
                };
                desired.insert(key, (class, segment));
            }
        }
        metrics.desired_capacity_objects.set(i64::try_from(desired.len()).unwrap_or_default());
        let mut result = published.delete_unwanted(|key| desired.contains_key(key)).await;

        failed_calls.retain(|key| desired.contains_key(key));
        // Each update has only one batch of retries, because calls that hang delay all other pairs.
        let retries = failed_calls.due_retries(config.settings.capacity_threads.get());
        desired.retain(|key, (class, segment)| {
            let is_new = !published.contains(key) && !failed_calls.contains(key);
            is_new
                || retries.contains(key)
                || changes.iter().any(|change| change_affects(change, class, segment))
        });
        let outdated: Vec<_> = desired.into_iter().collect();
        for batch in outdated.chunks(config.settings.capacity_threads.get()) {
            let queries =
                batch.iter().map(|(_, (class, segment))| self.query_capacity(class, segment));
            let responses = join_all(queries).await;
            for ((key, _), response) in batch.iter().zip(responses) {
                let Ok(response) = response else {
                    failed_calls.add(key, config);
                    continue;
                };
                failed_calls.remove(key);
                let Some(response) = response else { continue };
                // One object that cannot be written must not block the others, so the first error
                // is returned only at the end.
                let write_result = published.publish(key, response).await;
                result = result.and(write_result);
            }
        }
        result?;
        Ok(CapacityState { published, segments })
    }

    /// Reads the existing CSIStorageCapacity objects and the driver's topology segments.
    async fn read_state(&self) -> Result<CapacityState<'_>, ReconcileError> {
        let driver = &self.context.driver;
        let published =
            PublishedCapacities::read_from_api(&self.api, driver, self.owner.as_ref()).await?;
        let segments = self.topology_segments().await?;
        Ok(CapacityState { published, segments })
    }

    /// Returns the topology segments for which this process publishes the capacity.
    async fn topology_segments(&self) -> Result<Vec<Topology>, ReconcileError> {
        let ControllerContext { client, driver, .. } = &self.context;
        if let Some(local_topology) = driver.local_topology() {
            return Ok(vec![local_topology.clone()]);
        }
        if !driver.has_topology() {
            return Ok(vec![Topology::default()]);
        }
        self.locations.all_topologies(client, driver).await
    }

    /// Calls GetCapacity for one StorageClass in one topology segment.
    ///
    /// Returns None if the CSIStorageCapacity object has to stay unchanged until the driver is
    /// ready. An error is reported to the user before it is returned.
    async fn query_capacity(
        &self,
        class: &StorageClass,
        segment: &Topology,
    ) -> Result<Option<GetCapacityResponse>, ReconcileError> {
        let ControllerContext { driver_client, driver, driver_watch, events, .. } = &self.context;
        if driver_watch.not_ready_reason().is_some() {
            // A node whose driver is not ready publishes no capacity, so the scheduler avoids it.
            let no_capacity =
                GetCapacityResponse { maximum_volume_size: Some(0), ..Default::default() };
            return Ok(driver.local_node().is_some().then_some(no_capacity));
        }
        if driver_watch.check_ready().is_err() {
            return Ok(None);
        }
        // As in external-provisioner, the driver also gets the parameters that start with
        // `csi.storage.k8s.io/`.
        let parameters = class.parameters.clone().into_iter().flatten().collect();
        let topology = driver.has_topology().then_some(segment);
        match driver_client.get_capacity(parameters, topology).await {
            Ok(report) => Ok(Some(report.response)),
            Err(ReconcileError::CallNotSent) => Ok(None),
            Err(error) => {
                tracing::warn!(class = class.name_any(), "cannot get the free capacity: {error}");
                events.emit_warning(class.object_ref(&()), "GetCapacityFailed", &error);
                Err(error)
            }
        }
    }
}

/// Returns whether a change can affect the capacity of a StorageClass in a topology segment.
fn change_affects(change: &CapacityChange, class: &StorageClass, segment: &Topology) -> bool {
    match change {
        CapacityChange::Everything => true,
        CapacityChange::CapacityObjects => false,
        CapacityChange::Nodes(selector) => affinity_matches(selector, segment),
        CapacityChange::StorageClass(name) => class.metadata.name.as_ref() == Some(name),
    }
}
