//! Publishes the free capacity of each StorageClass in each topology segment, for the scheduler.
//!
//! One task keeps one CSIStorageCapacity object for each pair of a StorageClass and a segment.
//! Watches and other controllers report a [`CapacityChange`], and the task then calls GetCapacity
//! for the affected pairs. The task also refreshes all pairs at the poll interval, and when the
//! driver's health changes. After an error, it reads the objects from the API server again.

mod owner;
mod published_objects;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::mem::replace;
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

/// The delay after each refresh, so that a burst of volumes causes only a few updates per second.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// Starts to publish CSIStorageCapacity objects, if the flags and the driver allow it.
///
/// Kubernetes deletes the objects together with their owner. On a node, the owner is the driver's
/// pod, so the objects disappear when the node is deleted.
pub(super) fn start(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    client: Client,
    classes: StorageClassCache,
    locations: Arc<NodeLocationCache>,
) {
    let ControllerContext { driver, config, capacity_changes, .. } = context;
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
    let changes = Arc::clone(capacity_changes);
    watches.storage_class_listeners.push(Box::new(move |event| match event {
        Event::Apply(class) | Event::Delete(class) => {
            changes.add(CapacityChange::StorageClass(class.name_any()));
        }
        Event::InitDone => changes.add(CapacityChange::Everything),
        _ => {}
    }));
    let namespace = config.capacity_namespace.as_deref();
    let namespace = namespace.unwrap_or(client.default_namespace()).to_owned();
    let (watched, changes) =
        (Api::namespaced(client.clone(), &namespace), Arc::clone(capacity_changes));
    // When the driver's pod is replaced, the objects of the old one go with it.
    let versions = WatchIndex::default();
    let seen = versions.clone();
    let listener = move |event: &Event<CSIStorageCapacity>| {
        seen.update(event, ResourceExt::resource_version);
        if let Event::Delete(_) = event {
            changes.add(CapacityChange::CapacityObjects);
        }
    };
    let label_selector = Some(driver.ownership_selector());
    let watch = WatchSpec {
        objects: watched,
        label_selector,
        initial_sync: InitialSync::List,
        is_essential: false,
    };
    watches.add_watch(watch, Box::new(listener));
    if driver.local_node().is_none() && driver.has_topology() {
        let (known, driver, changes) =
            (Arc::clone(&locations), Arc::clone(driver), Arc::clone(capacity_changes));
        let listener = move |event: &Event<CSINode>| {
            if !matches!(event, Event::Apply(node) if known.is_csi_node_unchanged(node, &driver)) {
                known.invalidate();
                changes.add(CapacityChange::CapacityObjects);
            }
        };
        let objects = Api::all(context.client.clone());
        let watch = WatchSpec {
            objects,
            label_selector: None,
            initial_sync: InitialSync::Stream,
            is_essential: false,
        };
        watches.add_watch(watch, Box::new(listener));
    }
    let context = context.clone();
    watches.spawn(async move {
        let owner = owner::find_owner(&context.client, &namespace, &context.config).await;
        let api = Api::namespaced(client, &namespace);
        CapacityPublisher { context, api, classes, locations, owner, versions }.run().await
    });
}

/// The task that calls GetCapacity and writes the CSIStorageCapacity objects.
struct CapacityPublisher {
    context: ControllerContext,
    api: Api<CSIStorageCapacity>,
    classes: StorageClassCache,
    locations: Arc<NodeLocationCache>,
    /// The owner reference for the CSIStorageCapacity objects, if an owner was found.
    owner: Option<OwnerReference>,
    /// Of the objects, as the watch has shown them.
    versions: WatchIndex<String>,
}

/// The objects that exist, and the topology segments. A driver without a topology has an empty one.
type CapacityState<'a> = (PublishedCapacities<'a>, Vec<Topology>);

impl CapacityPublisher {
    /// Refreshes the published capacity after each change and at each poll, and retries failures.
    async fn run(&self) -> Infallible {
        let ControllerContext { config, capacity_changes, mut driver_watch, .. } =
            self.context.clone();
        let (first, interval) = (config.retry_interval_start, config.capacity_poll_interval);
        let (mut state, mut backoff, mut next_poll) = (None, first, Instant::now());
        let mut has_api = true;
        loop {
            let changes = tokio::select! {
                biased;
                () = sleep_until(next_poll) => vec![CapacityChange::Everything],
                changes = capacity_changes.wait_and_take() => changes,
                () = driver_watch.wait_for_health_change() => vec![CapacityChange::Everything],
            };
            let is_poll = changes.contains(&CapacityChange::Everything);
            // An idle node sends no request. In the whole cluster, labels of nodes may have changed.
            let is_current = |(objects, _): &CapacityState<'_>| {
                self.context.driver.local_node().is_some() && objects.matches_watch(&self.versions)
            };
            state.take_if(|it| {
                (is_poll && !is_current(it)) || changes.contains(&CapacityChange::CapacityObjects)
            });
            let result = self.refresh(state.take(), &changes).await;
            if is_poll {
                next_poll = Instant::now() + interval;
            }
            match result {
                Ok(new) => (state, backoff, has_api) = (Some(new), first, true),
                // The next poll is soon enough to notice an upgrade of the cluster.
                Err(error @ ReconcileError::MissingApi(_)) => {
                    if replace(&mut has_api, false) {
                        tracing::warn!("cannot publish the free capacity: {error}");
                    }
                }
                Err(error) => {
                    if !matches!(error, ReconcileError::Conflict | ReconcileError::ObjectDeleted)
                        || backoff > first
                    {
                        tracing::warn!("cannot publish the free capacity: {error}");
                    }
                    next_poll = next_poll.min(Instant::now() + backoff);
                    // The scheduler needs the objects soon after an outage.
                    if !matches!(error, ReconcileError::ApiServerUnavailable(_)) || backoff == first
                    {
                        backoff = (backoff * 2).min(config.max_backoff);
                    }
                }
            }
            sleep(MIN_REFRESH_INTERVAL).await;
        }
    }

    /// Deletes obsolete CSIStorageCapacity objects, creates missing ones, and updates the objects
    /// that `changes` affects. Returns the state for the next refresh.
    async fn refresh<'a>(
        &'a self,
        state: Option<CapacityState<'a>>,
        changes: &[CapacityChange],
    ) -> Result<CapacityState<'a>, ReconcileError> {
        let ControllerContext { driver, config, metrics, .. } = &self.context;
        let (mut objects, segments) = match state {
            Some(state) => state,
            None => (
                PublishedCapacities::read_from_api(&self.api, driver, self.owner.as_ref()).await?,
                self.topology_segments().await?,
            ),
        };
        let mut classes = self.classes.list().await?;
        classes.retain(|it| driver.in_tree_plugin_named(&it.provisioner).is_none());
        // The scheduler does not look if volumes are created at once.
        classes.retain(|it| !has_immediate_binding(it) || config.capacity_for_immediate_binding);
        let mut wanted = BTreeMap::<CapacityKey, _>::new();
        for class in &classes {
            for segment in &segments {
                let labels = segment.segments.clone().into_iter().collect();
                wanted.insert((class.name_any(), labels), (class, segment));
            }
        }
        metrics.desired_capacity_objects.set(i64::try_from(wanted.len()).unwrap_or_default());
        let mut result = objects.delete_unwanted(|subject| wanted.contains_key(subject)).await;

        wanted.retain(|subject, (class, segment)| {
            !objects.contains(subject)
                || changes.iter().any(|change| change_affects(change, class, segment))
        });
        let (subjects, questions): (Vec<_>, Vec<_>) = wanted.into_iter().unzip();
        let threads = config.capacity_threads.get();
        for (subjects, questions) in subjects.chunks(threads).zip(questions.chunks(threads)) {
            let answers = join_all(
                questions.iter().map(|(class, segment)| self.query_capacity(class, segment)),
            )
            .await;
            for (subject, free) in subjects.iter().zip(answers) {
                // One object that cannot be written must not hide the others.
                if let Some(free) = free {
                    result = result.and(objects.publish(subject, free).await);
                }
            }
        }
        result.map(|()| (objects, segments))
    }

    /// Returns the topology segments for which this process publishes the capacity.
    async fn topology_segments(&self) -> Result<Vec<Topology>, ReconcileError> {
        let ControllerContext { client, driver, .. } = &self.context;
        match driver.local_topology() {
            None if driver.has_topology() => self.locations.all_topologies(client, driver).await,
            own => Ok(vec![own.cloned().unwrap_or_default()]),
        }
    }

    /// Calls GetCapacity for one StorageClass in one topology segment.
    ///
    /// Returns None if the capacity is unknown. The CSIStorageCapacity object then stays unchanged.
    async fn query_capacity(
        &self,
        class: &StorageClass,
        segment: &Topology,
    ) -> Option<GetCapacityResponse> {
        let ControllerContext { driver_client, driver, driver_watch, events, .. } = &self.context;
        if driver_watch.check_ready().is_err() {
            // So the scheduler avoids this node.
            let nothing =
                GetCapacityResponse { maximum_volume_size: Some(0), ..Default::default() };
            return driver.local_node().map(|_| nothing);
        }
        // As in external-provisioner, the driver also gets those that begin with `csi.storage.k8s.io/`.
        let parameters = class.parameters.clone().into_iter().flatten().collect();
        let answer = driver_client
            .get_capacity(parameters, Some(segment).filter(|_| driver.has_topology()))
            .await;
        let report = |error: &ReconcileError| {
            tracing::warn!(class = class.name_any(), "cannot get the free capacity: {error}");
            events.emit_warning(class.object_ref(&()), "GetCapacityFailed", error);
        };
        answer.inspect_err(report).ok().map(|capacity| capacity.response)
    }
}

/// Returns whether a change can affect the capacity of a StorageClass in a topology segment.
fn change_affects(change: &CapacityChange, class: &StorageClass, segment: &Topology) -> bool {
    match change {
        CapacityChange::Everything => true,
        CapacityChange::CapacityObjects => false,
        CapacityChange::Nodes(nodes) => affinity_matches(nodes, segment),
        CapacityChange::StorageClass(name) => class.metadata.name.as_ref() == Some(name),
    }
}
