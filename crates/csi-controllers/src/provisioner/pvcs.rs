//! Provisions a volume and a PV for each pending PVC of the driver.
//!
//! The watch of PVCs fills a work queue, and [`PvcReconciler`] takes each PVC through these steps:
//!
//! 1. The PVC waits if the scheduler has to select a node, or if other software provides the PV.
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
use super::pv_references::PvReferenceIndex;
use super::selected_node;
use super::source_protection::SourceProtection;
use super::storage_classes::{StorageClassCache, has_immediate_binding};
use super::unfinished_volumes::{PvcState, UnfinishedVolumes};
use crate::api::error::ReconcileError;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::well_known_names::SELECTED_NODE_ANNOTATION;
use crate::runtime::context::ControllerContext;
use crate::runtime::object_cache::{CacheLookup, ObjectCache};
use crate::runtime::pvc_watch_lag::PvcWatchLag;
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::attributes_class;
use crate::volumes::driver_info::{DriverInfo, ManagedScope};
use crate::volumes::ownership::ObjectOwner;
use crate::volumes::topology::{AccessibilityRequirements, NodeLocationCache, TopologyRequest};

/// How long the provisioner remembers the failed CreateVolume calls of a PVC that it has sent back
/// to the scheduler. During this time, the failures count as a sign of a storage outage.
///
/// The time is limited because no further call follows if the PVC's pod was deleted.
const RESCHEDULING_TIME: Duration = Duration::from_secs(10 * 60);

/// Starts the reconciler that creates volumes. Its work queue gets all pending PVCs, and all PVCs
/// with a CreateVolume call whose outcome is still unknown.
pub(super) fn start(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    unfinished: &UnfinishedVolumes,
    classes: &StorageClassCache,
    locations: &Arc<NodeLocationCache>,
    protection: Arc<SourceProtection>,
    known_pvs: Arc<PvReferenceIndex>,
) {
    let mut reconciler = PvcReconciler {
        context: context.clone(),
        unfinished: unfinished.clone(),
        classes: classes.clone(),
        locations: Arc::clone(locations),
        protection,
        pvc_cache: Arc::default(),
        known_pvs: Some(known_pvs),
        pvc_watch_lag: PvcWatchLag::default(),
    };
    // A node uses no cache, because with an outdated PVC two nodes could both create its volume.
    if context.driver.local_node().is_none() {
        reconciler.keep_caches_updated(watches);
    }
    let queue = WorkQueue::start(context, watches, Arc::new(reconciler));
    for pvc_id in unfinished.pvc_ids() {
        queue.add(pvc_id);
    }
    queue_changed_pvcs(context, watches, unfinished.clone(), queue.clone());
    wake_pvcs_on_class_change(context, watches, queue);
}

/// Starts a reconciler that cleans up orphans. An orphan is a volume whose PVC was deleted, without
/// ever being bound, while the outcome of CreateVolume was unknown.
///
/// The reconciler repeats the call and creates a PV, which is then released and deleted together
/// with its volume.
pub(super) fn finish_orphans(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    unfinished: &UnfinishedVolumes,
    protection: Arc<SourceProtection>,
) {
    let reconciler = PvcReconciler {
        context: context.clone(),
        unfinished: unfinished.clone(),
        classes: StorageClassCache::watch(context, watches),
        locations: Arc::default(),
        protection,
        pvc_cache: Arc::default(),
        known_pvs: None,
        pvc_watch_lag: PvcWatchLag::default(),
    };
    let queue = WorkQueue::start(context, watches, Arc::new(reconciler));
    for pvc_id in unfinished.deleted_pvc_ids() {
        queue.add(pvc_id);
    }
}

/// Adds a listener to the watch of PVCs that puts each PVC that needs a volume into the work queue.
///
/// If a PVC has a CreateVolume call whose outcome is unknown, the listener also records in
/// `unfinished` when that PVC is bound or deleted.
fn queue_changed_pvcs(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    unfinished: UnfinishedVolumes,
    queue: WorkQueue,
) {
    let driver = Arc::clone(&context.driver);
    watches.pvc_listeners.push(Box::new(move |event| {
        let (Event::Apply(pvc) | Event::InitApply(pvc) | Event::Delete(pvc)) = event else {
            return;
        };
        let id = ObjectId::from_object(pvc);
        let is_deleted = matches!(event, Event::Delete(_));
        let state = PvcState::from_pvc(pvc, is_deleted);
        unfinished.record_pvc_state(&id, state);
        let needs_work = !is_deleted && needs_volume(pvc, &driver);
        // A PVC with an unfinished volume must stay in the queue, even if it needs no volume now.
        if needs_work || !unfinished.contains(&id) {
            queue.on_watch_event(pvc, needs_work);
        } else if is_deleted || state == PvcState::Bound {
            queue.wake(&id);
        }
    }));
}

/// Adds a watch listener that makes the work queue check all its PVCs again when a StorageClass of
/// the driver is created, changed or deleted.
///
/// A PVC might be failing only because its StorageClass was missing or wrong.
fn wake_pvcs_on_class_change(
    context: &ControllerContext,
    watches: &mut SharedWatches,
    queue: WorkQueue,
) {
    let driver = Arc::clone(&context.driver);
    watches.storage_class_listeners.push(Box::new(move |event| {
        if let Event::Apply(class) | Event::InitApply(class) | Event::Delete(class) = event
            && driver.owns_storage_class(class)
        {
            queue.wake_all();
        }
    }));
}

/// The reconciler that creates the volume and the PV for each pending PVC.
struct PvcReconciler {
    context: ControllerContext,
    unfinished: UnfinishedVolumes,
    classes: StorageClassCache,
    locations: Arc<NodeLocationCache>,
    protection: Arc<SourceProtection>,
    /// A cache of the pending PVCs, which a watch fills. It saves reading a PVC from the API server
    /// before the first attempt to provision it. The cache stays empty if the provisioner manages
    /// only one node's local volumes.
    pvc_cache: Arc<Mutex<ObjectCache<PersistentVolumeClaim>>>,
    /// The PVs that the watch has reported, or None if this process watches no PVs.
    known_pvs: Option<Arc<PvReferenceIndex>>,
    pvc_watch_lag: PvcWatchLag,
}

/// Returns whether this process has to create the volume for a PVC.
///
/// Kubernetes must first have annotated the PVC with this driver as its provisioner. A provisioner
/// on a node creates the volume only if its node is the PVC's selected node.
fn needs_volume(pvc: &PersistentVolumeClaim, driver: &DriverInfo) -> bool {
    is_pending(pvc) && driver.owner_of_pvc(pvc) == Some(ObjectOwner::ThisProcess)
}

/// The next action for a PVC that has no volume yet.
enum ProvisioningStep {
    /// Wait until the scheduler has selected a node for the PVC.
    WaitForScheduler,
    /// Wait until a volume populator provides the volume. The string is the `kind` of the PVC's
    /// data source.
    WaitForPopulator(String),
    /// Wait until a PV matches the PVC's selector. Velero's data mover restores volumes this way.
    WaitForMatchingPv,
    /// Call CreateVolume.
    Create,
}

/// Decides whether the volume for a PVC can be created now, or what the PVC has to wait for.
fn next_step(pvc: &PersistentVolumeClaim, class: &StorageClass) -> ProvisioningStep {
    if !has_immediate_binding(class) && !pvc.annotations().contains_key(SELECTED_NODE_ANNOTATION) {
        return ProvisioningStep::WaitForScheduler;
    }
    let Some(spec) = &pvc.spec else { return ProvisioningStep::Create };
    if let Ok(PvcDataSource::Populator(kind)) = PvcDataSource::from_pvc_spec(spec) {
        ProvisioningStep::WaitForPopulator(kind)
    } else if spec.selector.is_some() {
        ProvisioningStep::WaitForMatchingPv
    } else {
        ProvisioningStep::Create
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
        let started_at = Instant::now();
        let cached_pvc = self.pvc_cache.lock().take(&id.key);
        let labels;
        let result = match self.unfinished.get(id) {
            Some(request) => {
                labels = metric_labels(request.class.name_any(), Some(&request.spec));
                Box::pin(self.retry_unfinished(request, attempts)).await
            }
            None => {
                let Some(pvc) = self.pvc_to_provision(id, cached_pvc).await? else { return Ok(()) };
                let class = self.classes.get(&storage_class_name(&pvc)).await;
                // Only a StorageClass of this driver is named in the metrics, because users can
                // write any name into a PVC, and each label value stays in the metrics.
                let class_name = class.as_deref().map(ResourceExt::name_any).unwrap_or_default();
                labels = metric_labels(class_name, pvc.spec.as_ref());
                match class {
                    Ok(class) => Box::pin(self.provision(pvc, class, attempts)).await,
                    Err(error) => Err(error),
                }
            }
        };
        // Discard any version that the watch has cached during this attempt, because that version
        // may be older than our own changes to the PVC.
        self.pvc_cache.lock().take(&id.key);
        // A refusal that still waits for the driver's answer does not count as a failed attempt.
        let result = result.map_err(|error| attempts.postpone_refusal(&self.context, error));
        let metrics = &self.context.metrics.provisioning;
        match result {
            Ok(true) => metrics.record_success(&labels, started_at.elapsed()),
            Err(
                ReconcileError::Failed(_)
                | ReconcileError::Unsupported(_)
                | ReconcileError::Blocked(..)
                | ReconcileError::Forbidden(_)
                | ReconcileError::MissingApi(_)
                | ReconcileError::Driver(..)
                | ReconcileError::DriverUnreachable(_),
            ) => {
                metrics.record_failure(&labels);
            }
            _ => {}
        }
        result.map(drop)
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let pvc_ref = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_warning(pvc_ref, "ProvisioningFailed", error);
    }
}

/// Returns the labels for the provisioning metrics: the StorageClass and the kind of data source.
///
/// `class_name` is empty if the StorageClass does not exist.
fn metric_labels(
    class_name: String,
    pvc_spec: Option<&PersistentVolumeClaimSpec>,
) -> [(&'static str, String); 2] {
    let data_source = pvc_spec.and_then(|spec| spec.data_source.as_ref());
    let source_kind = match data_source.map(|source| source.kind.as_str()) {
        None => "",
        Some(kind @ ("PersistentVolumeClaim" | "VolumeSnapshot")) => kind,
        Some(_) => "other",
    };
    [("class", class_name), ("source", source_kind.to_owned())]
}

impl PvcReconciler {
    /// Adds the watch listeners that keep the cache of PVCs up to date.
    fn keep_caches_updated(&mut self, watches: &mut SharedWatches) {
        self.pvc_watch_lag = watches.pvc_watch_lag();
        let pvc_cache = Arc::clone(&self.pvc_cache);
        let driver = Arc::clone(&self.context.driver);
        watches.pvc_listeners.push(Box::new(move |event| {
            pvc_cache.lock().update(event, |pvc| needs_volume(pvc, &driver));
        }));
    }

    /// Returns the PVC with the given ID if this process has to create a volume for it.
    /// Returns `None` if no volume is needed, for example because the PVC's PV already exists.
    ///
    /// The PVC comes from `cached_pvc` if the watches show that it has never had a PV. Otherwise
    /// the PVC and its PV are read from the API server.
    async fn pvc_to_provision(
        &self,
        id: &ObjectId,
        cached_pvc: CacheLookup<PersistentVolumeClaim>,
    ) -> Result<Option<Box<PersistentVolumeClaim>>, ReconcileError> {
        let ControllerContext { client, driver, config, .. } = &self.context;
        if let CacheLookup::NeedsWork(pvc) = cached_pvc
            && pvc.metadata.uid == id.uid
            && let Some(known_pvs) = &self.known_pvs
            && known_pvs.lacks_pv(&generated_pv_name(&pvc, config))
            && !self.pvc_watch_lag.is_behind()
        {
            return Ok(Some(pvc));
        }
        let pvc = Box::new(id.read_object(client).await?);
        if !needs_volume(&pvc, driver) {
            return Ok(None);
        }
        // The PV may exist although Kubernetes has not bound it yet.
        if self.read_pv(&generated_pv_name(&pvc, config)).await?.is_some() {
            self.bypass_cache(id);
            return Ok(None);
        }
        Ok(Some(pvc))
    }

    /// Makes the provisioner always read a PVC from the API server, and not from its cache of PVCs.
    /// This is needed as soon as the PVC's volume might exist.
    ///
    /// An outdated cache could show the PVC as pending after its PV was deleted. Calling
    /// CreateVolume again would then create a second volume. Or it would give a retained volume a
    /// new PV, and the release of that PV would delete the volume.
    fn bypass_cache(&self, id: &ObjectId) {
        // On a node, no watch fills or clears the cache.
        if self.context.driver.local_node().is_none() {
            self.pvc_cache.lock().always_read_from_api(id);
        }
    }

    /// Creates the volume and the PV for a PVC, unless the PVC has to wait for the scheduler, a
    /// volume populator or a matching PV. Returns whether a new PV was created.
    async fn provision(
        &self,
        pvc: Box<PersistentVolumeClaim>,
        class: Arc<StorageClass>,
        attempts: &mut RetryState,
    ) -> Result<bool, ReconcileError> {
        match next_step(&pvc, &class) {
            ProvisioningStep::WaitForScheduler => {
                // A PVC that went back to the scheduler stays in the queue for a while, so that its
                // failed calls still count towards the detection of a storage outage.
                if attempts.has_begun_step() {
                    attempts.begin_step("schedule", &())?;
                    attempts.require_step_age(RESCHEDULING_TIME)?;
                }
                Ok(false)
            }
            ProvisioningStep::WaitForPopulator(kind) => {
                let message =
                    format!("Waiting for a volume populator to fill the volume from a {kind}");
                self.context.events.emit_normal(pvc.object_ref(&()), "Provisioning", &message);
                Ok(false)
            }
            // A retry cannot help, because a selector is immutable.
            ProvisioningStep::WaitForMatchingPv => {
                let error =
                    "a PVC with a selector cannot be provisioned; waiting for a matching PV";
                self.report_failure(&ObjectId::from_object(&*pvc), "", &error.into()).await;
                Ok(false)
            }
            ProvisioningStep::Create => {
                let selected_node = pvc.annotations().get(SELECTED_NODE_ANNOTATION);
                attempts.begin_step("create", &(class.uid(), selected_node))?;
                let class = self.translate_if_in_tree(class)?;
                let request = Arc::new(self.build_request(pvc, class, attempts).await?);
                self.create_volume(&request).await
            }
        }
    }

    /// Translates an in-tree StorageClass for the driver, and returns any other one unchanged.
    fn translate_if_in_tree(&self, class: Arc<StorageClass>) -> Result<Arc<StorageClass>, String> {
        match self.context.driver.in_tree_plugin_named(&class.provisioner) {
            Some(plugin) => plugin.storage_class_to_csi(Arc::unwrap_or_clone(class)).map(Arc::new),
            None => Ok(class),
        }
    }

    /// Collects all inputs for the CreateVolume call of a PVC. This reads the topology of the
    /// nodes, and the PVC's VolumeAttributesClass and data source.
    ///
    /// `class` must be a result of [`Self::translate_if_in_tree`].
    async fn build_request(
        &self,
        mut pvc: Box<PersistentVolumeClaim>,
        class: Arc<StorageClass>,
        attempts: &RetryState,
    ) -> Result<ProvisioningRequest, ReconcileError> {
        let ControllerContext { client, driver, config, .. } = &self.context;
        if !config.features.attributes_classes {
            pvc.spec.get_or_insert_default().volume_attributes_class_name = None;
        }
        // The source comes first, so that it is protected whatever fails afterwards.
        let source = Box::pin(self.resolve_and_protect_source(&pvc, &class)).await?;
        let request = ProvisioningRequest::new(*pvc, class, config)?;
        let topology = self.choose_topology(&request, attempts).await?.map(Arc::new);
        let attributes = match request.attributes_class_name() {
            Some(name) => {
                attributes_class::read_attributes_class_parameters(client, driver, name).await?
            }
            None => Default::default(),
        };
        Ok(ProvisioningRequest { topology, attributes, source, ..request })
    }

    /// Reads and checks the PVC or VolumeSnapshot that a PVC clones or restores, and keeps that
    /// source from being deleted. Returns None if the PVC has no such source.
    async fn resolve_and_protect_source(
        &self,
        pvc: &PersistentVolumeClaim,
        class: &StorageClass,
    ) -> Result<Option<ResolvedSource>, ReconcileError> {
        let ControllerContext { client, driver, config, .. } = &self.context;
        let Some(spec) = &pvc.spec else { return Ok(None) };
        let PvcDataSource::CloneOrRestore(kind, name) = PvcDataSource::from_pvc_spec(spec)? else {
            return Ok(None);
        };
        let pvc_id = ObjectId::from_object(pvc);
        let target = RequestedVolume {
            driver,
            namespace: &pvc_id.key.namespace,
            size_bytes: requested_bytes(spec)?,
            volume_mode: spec.volume_mode.as_deref().unwrap_or("Filesystem"),
            may_convert_mode: !config.settings.prevent_volume_mode_conversion,
            in_tree_plugin: driver.in_tree_plugin_named(&class.provisioner),
        };
        let read_at = Instant::now();
        let (source, has_finalizer) = ResolvedSource::resolve(client, kind, &name, target).await?;
        if !has_finalizer {
            self.protection.on_finalizer_missing(&source, read_at);
        }
        self.protection.protect(&source, &pvc_id).await?;
        Ok(Some(source))
    }

    /// Chooses the topology requirements for a CreateVolume call. Returns None if the driver has no
    /// topology, or if this process manages only one node's local volumes.
    ///
    /// Fails if the PVC's selected node is gone or does not run the driver. The PVC is then sent
    /// back to the scheduler.
    async fn choose_topology(
        &self,
        request: &ProvisioningRequest,
        attempts: &RetryState,
    ) -> Result<Option<AccessibilityRequirements>, ReconcileError> {
        let ControllerContext { client, driver, config, .. } = &self.context;
        if driver.scope != (ManagedScope::Cluster { has_topology: true }) {
            return Ok(None);
        }
        let topology_request = TopologyRequest {
            pvc_name: request.pvc_ref.name.as_deref().unwrap_or_default(),
            selected_node: request.selected_node.as_deref(),
            allowed_topologies: request.class.allowed_topologies.as_deref().unwrap_or_default(),
            is_strict: config.cluster.strict_topology,
            uses_immediate_topology: config.immediate_topology,
        };
        let result = self.locations.choose_requirements(client, driver, topology_request).await;
        if let Err(ReconcileError::Failed(_) | ReconcileError::Unsupported(_)) = &result
            && let Some(node) = &request.selected_node
            && let Some(reason) =
                selected_node::why_node_is_unusable(&self.context, node, attempts.step_age())
                    .await?
        {
            let pvc_id = request.pvc_id();
            return Err(selected_node::reschedule_pvc(client, &pvc_id, node, reason).await);
        }
        result
    }

    /// Reads a PV from the API server. Returns None if the PV does not exist.
    async fn read_pv(&self, name: &str) -> Result<Option<Box<PersistentVolume>>, ReconcileError> {
        Ok(Api::all(self.context.client.clone()).get_opt(name).await?.map(Box::new))
    }
}
