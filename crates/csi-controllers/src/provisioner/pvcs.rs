//! Provisions a volume and a PV for each pending PVC of the driver.
//!
//! The watch of PVCs fills a work queue, and [`PvcReconciler`] takes each PVC through these steps:
//!
//! 1. The PVC waits if the scheduler has to select a node, or if a populator provides the volume.
//! 2. The reconciler builds a [`ProvisioningRequest`] from the PVC and the objects that it names.
//! 3. [`creation`] records the request in [`UnfinishedVolumes`], calls CreateVolume, creates the
//!    PV, and removes the record. Kubernetes then binds the PVC to the PV.
//!
//! If the outcome of CreateVolume is unknown, the record stays. As long as a PVC has a record,
//! [`retry`] handles it instead of these steps, even after the PVC was deleted.
//!
//! Once a PVC may have a volume, it is always read from the API server. An outdated version of the
//! PVC could otherwise cause a second CreateVolume.

mod creation;
mod retry;
mod source_node;

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;

use super::create_request::{
    ProvisioningRequest, generated_pv_name, is_pending, requested_bytes, storage_class_name,
};
use super::data_source::{PvcDataSource, RequestedVolume, ResolvedSource};
use super::selected_node;
use super::source_protection::SourceProtection;
use super::storage_classes::{StorageClassCache, has_immediate_binding};
use super::unfinished_volumes::{PvcState, UnfinishedVolumes};
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::watch_index::WatchIndex;
use crate::api::well_known_names::SELECTED_NODE_ANNOTATION;
use crate::runtime::context::ControllerContext;
use crate::runtime::object_cache::{CacheLookup, ObjectCache};
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::attributes_class;
use crate::volumes::driver_info::{DriverInfo, ManagedScope};
use crate::volumes::ownership::ObjectOwner;
use crate::volumes::topology::{AccessibilityRequirements, NodeLocationCache, TopologyRequest};

/// How long a PVC that went back to the scheduler still counts as failing. The time is limited
/// because the PVC's pod may have been deleted.
const RESCHEDULING_TIME: Duration = Duration::from_secs(10 * 60);

/// Starts the reconciler that creates volumes, and queues the unfinished and the pending PVCs.
pub(super) fn start(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    unfinished: &UnfinishedVolumes,
    classes: &StorageClassCache,
    locations: &Arc<NodeLocationCache>,
    protection: Arc<SourceProtection>,
) {
    let claims = PvcReconciler {
        context: context.clone(),
        unfinished: unfinished.clone(),
        classes: classes.clone(),
        locations: Arc::clone(locations),
        protection,
        cache: Arc::default(),
        unbound: WatchIndex::default(),
    };
    // With an old version of a PVC, two nodes could both create its volume.
    if context.driver.local_node().is_none() {
        claims.keep_caches_updated(watches);
    }
    let queue = WorkQueue::start(context, watches, Arc::new(claims));
    unfinished.pvc_ids().into_iter().for_each(|claim| queue.add(claim));

    let (driver, unfinished, claims) =
        (Arc::clone(&context.driver), unfinished.clone(), queue.clone());
    watches.pvc_listeners.push(Box::new(move |event| {
        if let Event::Apply(claim) | Event::InitApply(claim) | Event::Delete(claim) = event {
            let (id, is_deleted) =
                (ObjectId::from_object(claim), matches!(event, Event::Delete(_)));
            let state = PvcState::from_pvc(claim, is_deleted);
            unfinished.record_pvc_state(&id, state);
            let is_needed = !is_deleted && needs_volume(claim, &driver);
            if is_needed || !unfinished.contains(&id) {
                claims.on_watch_event(claim, is_needed);
            } else if is_deleted || state == PvcState::Bound {
                claims.wake(&id);
            }
        }
    }));
    // A PVC may wait for its StorageClass or for a better one, or may lose its StorageClass.
    let driver = Arc::clone(&context.driver);
    watches.storage_class_listeners.push(Box::new(move |event| {
        if let Event::Apply(class) | Event::InitApply(class) | Event::Delete(class) = event
            && driver.owns_storage_class(class)
        {
            queue.wake_all();
        }
    }));
}

/// Starts a reconciler that works only on the unfinished volumes whose PVC was deleted without ever
/// being bound.
pub(super) fn finish_orphans(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    unfinished: &UnfinishedVolumes,
    protection: Arc<SourceProtection>,
) {
    let claims = PvcReconciler {
        context: context.clone(),
        unfinished: unfinished.clone(),
        classes: StorageClassCache::watch(context, watches),
        locations: Arc::default(),
        protection,
        cache: Arc::default(),
        unbound: WatchIndex::default(),
    };
    let queue = WorkQueue::start(context, watches, Arc::new(claims));
    unfinished.deleted_pvc_ids().into_iter().for_each(|id| queue.add(id));
}

/// The reconciler that creates the volume and the PV for each pending PVC.
struct PvcReconciler {
    context: ControllerContext,
    unfinished: UnfinishedVolumes,
    classes: StorageClassCache,
    locations: Arc<NodeLocationCache>,
    protection: Arc<SourceProtection>,
    cache: Arc<Mutex<ObjectCache<PersistentVolumeClaim>>>,
    /// Our PVs that Kubernetes has not bound yet.
    unbound: WatchIndex<()>,
}

/// Returns whether this process has to create the volume for a PVC.
///
/// A provisioner on a node creates the volume only if its node is the PVC's selected node.
fn needs_volume(claim: &PersistentVolumeClaim, driver: &DriverInfo) -> bool {
    is_pending(claim) && driver.owner_of_pvc(claim) == Some(ObjectOwner::ThisProcess)
}

/// The next action for a PVC that has no volume yet.
enum ProvisioningStep {
    /// Wait until the scheduler has selected a node for the PVC.
    WaitForScheduler,
    /// Wait for a volume populator, which fills the volume from an object of the named kind.
    WaitForPopulator(String),
    /// Call CreateVolume.
    Create,
}

/// Decides whether the volume for a PVC can be created now, or what the PVC has to wait for.
fn next_step(claim: &PersistentVolumeClaim, class: &StorageClass) -> ProvisioningStep {
    if !has_immediate_binding(class) && !claim.annotations().contains_key(SELECTED_NODE_ANNOTATION)
    {
        return ProvisioningStep::WaitForScheduler;
    }
    match claim.spec.as_ref().map(PvcDataSource::from_pvc_spec) {
        Some(Ok(PvcDataSource::Populator(kind))) => ProvisioningStep::WaitForPopulator(kind),
        _ => ProvisioningStep::Create,
    }
}

impl Reconciler for PvcReconciler {
    const QUEUE_NAME: &str = "claims";
    const IS_KEYED_BY_UID: bool = true;

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, config, metrics, .. } = &self.context;
        let (start, cached) = (Instant::now(), self.cache.lock().take(&id.key));
        let (labels, result) = match self.unfinished.get(id) {
            Some(request) => (
                metric_labels(request.class.name_any(), Some(&request.spec)),
                Box::pin(self.retry_unfinished(request, attempts)).await,
            ),
            None => {
                let (claim, is_cached) = match cached {
                    CacheLookup::NeedsWork(claim) if claim.metadata.uid == id.uid => (claim, true),
                    _ => (Box::new(id.read_object(client).await?), false),
                };
                // Kubernetes may not have bound the PV yet. A false negative repeats CreateVolume.
                let name = generated_pv_name(&claim, config);
                let may_exist =
                    !is_cached || !self.unbound.is_complete() || self.unbound.get(&name).is_some();
                if !needs_volume(&claim, driver) {
                    return Ok(());
                }
                if may_exist && self.read_pv(&name).await?.is_some() {
                    self.bypass_cache(id);
                    return Ok(());
                }
                // Users can name any class, and a label stays in the metrics.
                let class = self.classes.get(&storage_class_name(&claim)).await;
                let name = class.as_deref().map(ResourceExt::name_any).unwrap_or_default();
                let labels = metric_labels(name, claim.spec.as_ref());
                match class {
                    Ok(class) => (labels, Box::pin(self.provision(claim, class, attempts)).await),
                    Err(error) => (labels, Err(error)),
                }
            }
        };
        // What the watch has shown meanwhile may be from before our own changes.
        self.cache.lock().take(&id.key);
        match result {
            Ok(true) => metrics.provisioning.record_success(&labels, start.elapsed()),
            Err(
                ReconcileError::Failed(_)
                | ReconcileError::Blocked(..)
                | ReconcileError::Forbidden(_)
                | ReconcileError::MissingApi(_)
                | ReconcileError::Driver(..),
            ) => {
                metrics.provisioning.record_failure(&labels);
            }
            _ => {}
        }
        result.map(drop)
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let about = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_warning(about, "ProvisioningFailed", error);
    }
}

/// Returns the labels for the provisioning metrics: the StorageClass and the kind of data source.
///
/// `class_name` is empty if the StorageClass does not exist.
fn metric_labels(
    class: String,
    spec: Option<&PersistentVolumeClaimSpec>,
) -> [(&'static str, String); 2] {
    let source = match spec.and_then(|spec| Some(spec.data_source.as_ref()?.kind.as_str())) {
        None => "",
        Some(kind @ ("PersistentVolumeClaim" | "VolumeSnapshot")) => kind,
        Some(_) => "other",
    };
    [("class", class), ("source", source.to_owned())]
}

impl PvcReconciler {
    /// Adds the watch listeners that keep the cache of PVCs and the set of unbound PVs up to date.
    fn keep_caches_updated(&self, watches: &mut SharedWatches) {
        let (cache, driver) = (Arc::clone(&self.cache), Arc::clone(&self.context.driver));
        watches.pvc_listeners.push(Box::new(move |event| {
            cache.lock().update(event, |claim| needs_volume(claim, &driver));
        }));
        let (unbound, driver) = (self.unbound.clone(), Arc::clone(&self.context.driver));
        watches.pv_listeners.push(Box::new(move |event| {
            unbound.update(event, |volume| {
                let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
                (phase != Some("Bound") && driver.owner_of_pv(volume) == ObjectOwner::ThisProcess)
                    .then_some(())
            });
        }));
    }

    /// Makes all later attempts read a PVC from the API server, because the PVC may have a volume.
    ///
    /// A late watch can still show the PVC as pending after its PV was deleted. Another
    /// CreateVolume would then create a second volume, or give a retained volume a new PV that
    /// deletes the volume.
    fn bypass_cache(&self, id: &ObjectId) {
        // On a node, no watch fills or clears the cache.
        if self.context.driver.local_node().is_none() {
            self.cache.lock().always_read_from_api(id);
        }
    }

    /// Creates the volume and the PV for a PVC, unless the PVC has to wait for the scheduler or a
    /// populator. Returns whether a volume was created.
    async fn provision(
        &self,
        claim: Box<PersistentVolumeClaim>,
        class: Arc<StorageClass>,
        attempts: &mut RetryState,
    ) -> Result<bool, ReconcileError> {
        match next_step(&claim, &class) {
            // The PVC stays in the queue, so that its failures count for an outage.
            ProvisioningStep::WaitForScheduler if attempts.has_begun_step() => {
                attempts.begin_step("schedule", &())?;
                attempts.require_step_age(RESCHEDULING_TIME).map(|()| false)
            }
            ProvisioningStep::WaitForScheduler => Ok(false),
            ProvisioningStep::WaitForPopulator(kind) => {
                let note =
                    format!("Waiting for a volume populator to fill the volume from a {kind}");
                self.context.events.emit_normal(claim.object_ref(&()), "Provisioning", &note);
                Ok(false)
            }
            ProvisioningStep::Create => {
                attempts.begin_step(
                    "create",
                    &(class.uid(), claim.annotations().get(SELECTED_NODE_ANNOTATION)),
                )?;
                let request = Arc::new(self.build_request(claim, class, attempts).await?);
                self.create_volume(&request).await
            }
        }
    }

    /// Builds the complete request for a PVC. This reads the topology of the nodes, the
    /// VolumeAttributesClass and the data source.
    async fn build_request(
        &self,
        mut claim: Box<PersistentVolumeClaim>,
        class: Arc<StorageClass>,
        attempts: &RetryState,
    ) -> Result<ProvisioningRequest, ReconcileError> {
        let ControllerContext { client, driver, config, .. } = &self.context;
        if !config.features.attributes_classes {
            claim.spec.get_or_insert_default().volume_attributes_class_name = None;
        }
        let class = match driver.in_tree_plugin_named(&class.provisioner) {
            Some(kind) => Arc::new(kind.storage_class_to_csi(Arc::unwrap_or_clone(class))?),
            None => class,
        };
        let request = ProvisioningRequest::new(*claim, class, config)?;
        let places = self.choose_topology(&request, attempts).await?.map(Arc::new);
        let attributes = match request.attributes_class_name() {
            Some(class) => {
                attributes_class::read_attributes_class_parameters(client, driver, class).await?
            }
            None => Default::default(),
        };
        let target = RequestedVolume {
            driver,
            namespace: request.claim.namespace.as_deref().unwrap_or_default(),
            size: requested_bytes(&request.spec)?,
            mode: request.volume_mode(),
            may_convert: !config.prevent_volume_mode_conversion,
        };
        let source = match PvcDataSource::from_pvc_spec(&request.spec)? {
            PvcDataSource::CloneOrRestore(kind, name) => {
                Some(Box::pin(ResolvedSource::resolve(client, kind, &name, target)).await?)
            }
            PvcDataSource::Empty | PvcDataSource::Populator(_) => None,
        };
        Ok(ProvisioningRequest { places, attributes, source, ..request })
    }

    /// Chooses the topology requirements for a volume, if this process manages the whole cluster
    /// and the driver has a topology.
    ///
    /// If the PVC's selected node will never have a topology, the PVC goes back to the scheduler.
    async fn choose_topology(
        &self,
        request: &ProvisioningRequest,
        attempts: &RetryState,
    ) -> Result<Option<AccessibilityRequirements>, ReconcileError> {
        let ControllerContext { client, driver, config, .. } = &self.context;
        if driver.scope != (ManagedScope::Cluster { has_topology: true }) {
            return Ok(None);
        }
        let wanted = TopologyRequest {
            pvc_name: request.claim.name.as_deref().unwrap_or_default(),
            selected_node: request.node.as_deref(),
            allowed_topologies: request.class.allowed_topologies.as_deref().unwrap_or_default(),
            is_strict: config.strict_topology,
            uses_immediate_topology: config.immediate_topology,
        };
        let places = self.locations.choose_requirements(client, driver, wanted).await;
        if let (Err(ReconcileError::Failed(_)), Some(node)) = (&places, &request.node)
            && let Some(reason) =
                selected_node::why_node_is_unusable(&self.context, node, attempts.step_age())
                    .await?
        {
            return Err(
                selected_node::reschedule_pvc(client, &request.pvc_id(), node, reason).await
            );
        }
        places
    }

    /// Reads a PV from the API server. Returns None if the PV does not exist.
    async fn read_pv(&self, volume: &str) -> Result<Option<Box<PersistentVolume>>, ReconcileError> {
        Ok(Api::all(self.context.client.clone()).get_opt(volume).await?.map(Box::new))
    }
}
