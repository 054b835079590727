//! Finds the PVCs that need a volume, and collects what it is made from.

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

use super::create_request::{CreateRequest, class_name, is_pending, requested_bytes, volume_name};
use super::data_source::{DataSource, Source, Target};
use super::selected_node;
use super::source_protection::Protection;
use super::storage_classes::{Classes, is_immediate};
use super::unfinished_volumes::{ClaimState, Unfinished};
use crate::api::error::Error;
use crate::api::object_id::Id;
use crate::api::objects::Api;
use crate::api::watch_index::Index;
use crate::api::well_known_names::SELECTED_NODE;
use crate::runtime::context::Context;
use crate::runtime::object_cache::{Cache, Cached};
use crate::runtime::queue::{Attempts, Queue, Worker};
use crate::runtime::shared_watches::Watches;
use crate::volumes::attributes_class;
use crate::volumes::driver_info::{Driver, Scope};
use crate::volumes::ownership::Owner;
use crate::volumes::topology::{Locations, Places, TopologyRequest};

/// How long a PVC that went back to the scheduler still counts as failing. Its pod may have been deleted.
const RESCHEDULING_TIME: Duration = Duration::from_secs(10 * 60);

pub(super) fn start(
    context: &Context,
    watches: &mut Watches,
    unfinished: &Unfinished,
    classes: &Classes,
    locations: &Arc<Locations>,
    protection: Arc<Protection>,
) {
    let claims = Claims {
        context: context.clone(),
        unfinished: unfinished.clone(),
        classes: classes.clone(),
        locations: Arc::clone(locations),
        protection,
        cache: Arc::default(),
        unbound: Index::default(),
    };
    // With an old version of a PVC, two nodes could both create its volume.
    if context.driver.node().is_none() {
        claims.fill_caches(watches);
    }
    let queue = Queue::start(context, watches, Arc::new(claims));
    unfinished.claims().into_iter().for_each(|claim| queue.add(claim));

    let (driver, unfinished, claims) =
        (Arc::clone(&context.driver), unfinished.clone(), queue.clone());
    watches.claims.push(Box::new(move |event| {
        if let Event::Apply(claim) | Event::InitApply(claim) | Event::Delete(claim) = event {
            let (id, is_deleted) = (Id::of(claim), matches!(event, Event::Delete(_)));
            let state = ClaimState::of(claim, is_deleted);
            unfinished.observe(&id, state);
            let is_needed = !is_deleted && needs_volume(claim, &driver);
            if is_needed || !unfinished.has(&id) {
                claims.see(claim, is_needed);
            } else if is_deleted || state == ClaimState::Bound {
                claims.wake(&id);
            }
        }
    }));
    // A PVC may wait for its StorageClass or for a better one, or may lose its StorageClass.
    let driver = Arc::clone(&context.driver);
    watches.classes.push(Box::new(move |event| {
        if let Event::Apply(class) | Event::InitApply(class) | Event::Delete(class) = event
            && driver.owns_class(class)
        {
            queue.wake_all();
        }
    }));
}

/// Works only on unfinished volumes whose PVC was deleted without ever being bound.
pub(super) fn finish_orphans(
    context: &Context,
    watches: &mut Watches,
    unfinished: &Unfinished,
    protection: Arc<Protection>,
) {
    let claims = Claims {
        context: context.clone(),
        unfinished: unfinished.clone(),
        classes: Classes::watch(context, watches),
        locations: Arc::default(),
        protection,
        cache: Arc::default(),
        unbound: Index::default(),
    };
    let queue = Queue::start(context, watches, Arc::new(claims));
    unfinished.deleted_claims().into_iter().for_each(|id| queue.add(id));
}

struct Claims {
    context: Context,
    unfinished: Unfinished,
    classes: Classes,
    locations: Arc<Locations>,
    protection: Arc<Protection>,
    cache: Arc<Mutex<Cache<PersistentVolumeClaim>>>,
    /// Our PVs that Kubernetes has not bound yet.
    unbound: Index<()>,
}

/// Whether this process has to create the volume of a PVC. On a node, it has to be the selected one.
fn needs_volume(claim: &PersistentVolumeClaim, driver: &Driver) -> bool {
    is_pending(claim) && driver.owner_of_claim(claim) == Some(Owner::Us)
}

/// What a PVC needs that has no volume.
enum Step {
    WaitForScheduler,
    /// Another program fills the volume from an object of this kind.
    WaitForPopulator(String),
    Create,
}

fn next_step(claim: &PersistentVolumeClaim, class: &StorageClass) -> Step {
    if !is_immediate(class) && !claim.annotations().contains_key(SELECTED_NODE) {
        return Step::WaitForScheduler;
    }
    match claim.spec.as_ref().map(DataSource::of) {
        Some(Ok(DataSource::Populator(kind))) => Step::WaitForPopulator(kind),
        _ => Step::Create,
    }
}

impl Worker for Claims {
    const NAME: &str = "claims";
    const BY_UID: bool = true;

    async fn work(&self, id: &Id, attempts: &mut Attempts) -> Result<(), Error> {
        let Context { client, driver, config, stats, .. } = &self.context;
        let (start, cached) = (Instant::now(), self.cache.lock().take(&id.key));
        let (labels, result) = match self.unfinished.get(id) {
            Some(request) => (
                labels(request.class.name_any(), Some(&request.spec)),
                Box::pin(self.retry(request, attempts)).await,
            ),
            None => {
                let (claim, is_cached) = match cached {
                    Cached::NeedsWork(claim) if claim.metadata.uid == id.uid => (claim, true),
                    _ => (Box::new(id.read(client).await?), false),
                };
                // Kubernetes may not have bound the PV yet. A false negative repeats CreateVolume.
                let name = volume_name(&claim, config);
                let may_exist =
                    !is_cached || !self.unbound.is_complete() || self.unbound.get(&name).is_some();
                if !needs_volume(&claim, driver) {
                    return Ok(());
                }
                if may_exist && self.saved(&name).await?.is_some() {
                    self.bypass_cache(id);
                    return Ok(());
                }
                // Users can name any class, and a label stays in the metrics.
                let class = self.classes.get(&class_name(&claim)).await;
                let name = class.as_deref().map(ResourceExt::name_any).unwrap_or_default();
                let labels = labels(name, claim.spec.as_ref());
                match class {
                    Ok(class) => (labels, Box::pin(self.provision(claim, class, attempts)).await),
                    Err(error) => (labels, Err(error)),
                }
            }
        };
        // What the watch has shown meanwhile may be from before our own changes.
        self.cache.lock().take(&id.key);
        match result {
            Ok(true) => stats.created.succeed(&labels, start.elapsed()),
            Err(
                Error::Failed(_)
                | Error::Blocked(..)
                | Error::Forbidden(_)
                | Error::MissingApi(_)
                | Error::Driver(..),
            ) => {
                stats.created.fail(&labels);
            }
            _ => {}
        }
        result.map(drop)
    }

    async fn report(&self, id: &Id, _: &'static str, error: &Error) {
        let about = id.reference::<PersistentVolumeClaim>(&());
        self.context.events.warning(about, "ProvisioningFailed", error);
    }
}

/// StorageClass and kind of source, for metrics. `class` is empty if the StorageClass does not exist.
fn labels(class: String, spec: Option<&PersistentVolumeClaimSpec>) -> [(&'static str, String); 2] {
    let source = match spec.and_then(|spec| Some(spec.data_source.as_ref()?.kind.as_str())) {
        None => "",
        Some(kind @ ("PersistentVolumeClaim" | "VolumeSnapshot")) => kind,
        Some(_) => "other",
    };
    [("class", class), ("source", source.to_owned())]
}

impl Claims {
    fn fill_caches(&self, watches: &mut Watches) {
        let (cache, driver) = (Arc::clone(&self.cache), Arc::clone(&self.context.driver));
        watches.claims.push(Box::new(move |event| {
            cache.lock().update(event, |claim| needs_volume(claim, &driver));
        }));
        let (unbound, driver) = (self.unbound.clone(), Arc::clone(&self.context.driver));
        watches.volumes.push(Box::new(move |event| {
            unbound.update(event, |volume| {
                let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
                (phase != Some("Bound") && driver.owner_of_volume(volume) == Owner::Us)
                    .then_some(())
            });
        }));
    }

    /// Takes a PVC that may have a volume. A late watch can still show it as pending after its PV was
    /// deleted. Another CreateVolume would then create a second volume, or give a retained volume a
    /// new PV that deletes it.
    fn bypass_cache(&self, id: &Id) {
        // On a node, no watch fills or clears the cache.
        if self.context.driver.node().is_none() {
            self.cache.lock().bypass(id);
        }
    }

    /// Returns whether a volume was created.
    async fn provision(
        &self,
        claim: Box<PersistentVolumeClaim>,
        class: Arc<StorageClass>,
        attempts: &mut Attempts,
    ) -> Result<bool, Error> {
        match next_step(&claim, &class) {
            // The PVC stays in the queue, so that its failures count for an outage.
            Step::WaitForScheduler if attempts.has_begun() => {
                attempts.begin("schedule", &())?;
                attempts.delay(RESCHEDULING_TIME).map(|()| false)
            }
            Step::WaitForScheduler => Ok(false),
            Step::WaitForPopulator(kind) => {
                let note =
                    format!("Waiting for a volume populator to fill the volume from a {kind}");
                self.context.events.normal(claim.object_ref(&()), "Provisioning", &note);
                Ok(false)
            }
            Step::Create => {
                attempts.begin("create", &(class.uid(), claim.annotations().get(SELECTED_NODE)))?;
                let request = Arc::new(self.collect(claim, class, attempts).await?);
                self.create(&request).await
            }
        }
    }

    /// Reads the other objects that a volume is made from.
    async fn collect(
        &self,
        mut claim: Box<PersistentVolumeClaim>,
        class: Arc<StorageClass>,
        attempts: &Attempts,
    ) -> Result<CreateRequest, Error> {
        let Context { client, driver, config, .. } = &self.context;
        if !config.features.attributes_classes {
            claim.spec.get_or_insert_default().volume_attributes_class_name = None;
        }
        let class = match driver.replaces(&class.provisioner) {
            Some(kind) => Arc::new(kind.class_to_csi(Arc::unwrap_or_clone(class))?),
            None => class,
        };
        let request = CreateRequest::new(*claim, class, config)?;
        let places = self.places(&request, attempts).await?.map(Arc::new);
        let attributes = match request.attributes_class() {
            Some(class) => attributes_class::parameters(client, driver, class).await?,
            None => Default::default(),
        };
        let target = Target {
            driver,
            namespace: request.claim.namespace.as_deref().unwrap_or_default(),
            size: requested_bytes(&request.spec)?,
            mode: request.mode(),
            may_convert: !config.prevent_volume_mode_conversion,
        };
        let source = match DataSource::of(&request.spec)? {
            DataSource::Copy(kind, name) => {
                Some(Box::pin(Source::find(client, kind, &name, target)).await?)
            }
            DataSource::Nothing | DataSource::Populator(_) => None,
        };
        Ok(CreateRequest { places, attributes, source, ..request })
    }

    /// Where a volume may be. A PVC whose node will never have a topology goes back to the scheduler.
    async fn places(
        &self,
        request: &CreateRequest,
        attempts: &Attempts,
    ) -> Result<Option<Places>, Error> {
        let Context { client, driver, config, .. } = &self.context;
        if driver.scope != (Scope::Cluster { has_topology: true }) {
            return Ok(None);
        }
        let wanted = TopologyRequest {
            claim: request.claim.name.as_deref().unwrap_or_default(),
            node: request.node.as_deref(),
            allowed: request.class.allowed_topologies.as_deref().unwrap_or_default(),
            is_strict: config.strict_topology,
            is_immediate: config.immediate_topology,
        };
        let places = self.locations.choose(client, driver, wanted).await;
        if let (Err(Error::Failed(_)), Some(node)) = (&places, &request.node)
            && let Some(reason) =
                selected_node::problem(&self.context, node, attempts.age()).await?
        {
            return Err(selected_node::reschedule(client, &request.id(), node, reason).await);
        }
        places
    }

    async fn saved(&self, volume: &str) -> Result<Option<Box<PersistentVolume>>, Error> {
        Ok(Api::all(self.context.client.clone()).get_opt(volume).await?.map(Box::new))
    }
}
