//! Finds the PVCs that need a volume, and collects what it is made from.
//!
//! A PVC's selected node can change, or its StorageClass can be replaced, after CreateVolume has
//! timed out. The retry then uses the new node or StorageClass. If the driver returns
//! ALREADY_EXISTS, the earlier call is repeated, and the PVC gets the volume from that call.

mod creation;
mod source_node;
mod seen;

use std::mem::take;
use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt};
use tonic::Code;

use self::seen::Seen;
use super::classes::{Classes, is_immediate};
use super::nodes;
use super::request::{CreateRequest, class_name, is_pending, requested_bytes, volume_name};
use super::orphans::{Orphans, POLL_INTERVAL};
use super::protection::Protection;
use super::source::{DataSource, Source, Target};
use super::unfinished::Unfinished;
use crate::api::error::Error;
use crate::api::key::Id;
use crate::api::names::SELECTED_NODE;
use crate::api::objects::Api;
use crate::runtime::context::Context;
use crate::runtime::queue::{Attempts, Queue, Worker};
use crate::runtime::watch::Watches;
use crate::volumes::driver::{Driver, Scope};
use crate::volumes::ownership::Owner;
use crate::volumes::topology::{Locations, Places, TopologyRequest};
use crate::volumes::{attributes, secrets};

/// A user can change the selected node again and again.
const MAX_EARLIER_CALLS: usize = 4;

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
        seen: Seen::watch(context, watches),
    };
    let queue = Queue::start(context, watches, Arc::new(claims));
    unfinished.claims().into_iter().for_each(|claim| queue.add(claim));

    let (driver, unfinished, claims) =
        (Arc::clone(&context.driver), unfinished.clone(), queue.clone());
    watches.claims.push(Box::new(move |event| {
        if let Event::Apply(claim) | Event::InitApply(claim) | Event::Delete(claim) = event {
            let (id, is_deleted) = (Id::of(claim), matches!(event, Event::Delete(_)));
            if is_deleted || claim.metadata.deletion_timestamp.is_some() {
                unfinished.mark_deleted(&id);
            }
            let is_needed = !is_deleted && needs_volume(claim, &driver);
            if is_needed || !unfinished.has(&id) {
                claims.see(claim, is_needed);
            }
        }
    }));
    // A PVC may wait for its StorageClass, or for a better one.
    let driver = Arc::clone(&context.driver);
    watches.classes.push(Box::new(move |event| {
        if let Event::Apply(class) | Event::InitApply(class) = event
            && driver.owns_class(class)
        {
            queue.wake_all();
        }
    }));
}

/// Works only on unfinished volumes whose PVC is gone.
pub(super) fn finish_orphans(
    context: &Context,
    watches: &mut Watches,
    unfinished: &Unfinished,
    protection: Arc<Protection>,
    orphans: &Orphans,
) {
    let claims = Claims {
        context: context.clone(),
        unfinished: unfinished.clone(),
        classes: Classes::watch(context, watches),
        locations: Arc::default(),
        protection,
        seen: Seen::default(),
    };
    let worker = WithoutLease { claims, orphans: orphans.clone() };
    let queue = Queue::start(context, watches, Arc::new(worker));
    unfinished.claims().into_iter().for_each(|id| queue.add(id));
}

struct WithoutLease {
    claims: Claims,
    orphans: Orphans,
}

impl Worker for WithoutLease {
    const NAME: &str = Claims::NAME;
    const BY_UID: bool = true;

    async fn work(&self, id: &Id, attempts: &mut Attempts) -> Result<(), Error> {
        // Otherwise, a deletion between the two questions would be missed.
        if self.orphans.has(id) {
            Err(attempts.wait(POLL_INTERVAL))
        } else if self.claims.unfinished.is_deleted(id) {
            self.claims.work(id, attempts).await
        } else {
            Ok(())
        }
    }

    async fn report(&self, id: &Id, step: &'static str, error: &Error) {
        self.claims.report(id, step, error).await;
    }
}

struct Claims {
    context: Context,
    unfinished: Unfinished,
    classes: Classes,
    locations: Arc<Locations>,
    protection: Arc<Protection>,
    seen: Seen,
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
        let (start, seen) = (Instant::now(), self.seen.take(id));
        let (labels, result) = match self.unfinished.get(id) {
            Some(request) => (
                labels(request.class.name_any(), Some(&request.spec)),
                Box::pin(self.resume(request, attempts)).await,
            ),
            None => {
                let is_seen = seen.is_some();
                let claim = match seen {
                    Some(claim) => claim,
                    None => id.read(client).await?,
                };
                // Kubernetes may not have bound its volume yet.
                let name = volume_name(&claim, config);
                let may_exist = !is_seen || self.seen.may_have_volume(&name);
                if !needs_volume(&claim, driver)
                    || (may_exist && self.saved(&name).await?.is_some())
                {
                    return Ok(());
                }
                // Users can name any class, and a label stays in the metrics.
                let class = self.classes.get(&class_name(&claim)).await;
                let name = class.as_ref().map(ResourceExt::name_any).unwrap_or_default();
                let labels = labels(name, claim.spec.as_ref());
                match class {
                    Ok(class) => (labels, Box::pin(self.provision(claim, class, attempts)).await),
                    Err(error) => (labels, Err(error)),
                }
            }
        };
        // What the watch has shown meanwhile may be from before our own changes.
        self.seen.take(id);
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
    /// Returns whether a volume was created.
    async fn provision(
        &self,
        claim: PersistentVolumeClaim,
        class: StorageClass,
        attempts: &mut Attempts,
    ) -> Result<bool, Error> {
        match next_step(&claim, &class) {
            Step::WaitForScheduler => Ok(false),
            Step::WaitForPopulator(kind) => {
                let note =
                    format!("Waiting for a volume populator to fill the volume from a {kind}");
                self.context.events.normal(claim.object_ref(&()), "Provisioning", &note);
                Ok(false)
            }
            Step::Create => {
                attempts.begin("create", &(class.uid(), claim.annotations().get(SELECTED_NODE)))?;
                self.create(&self.collect(claim, class, attempts).await?).await
            }
        }
    }

    /// Repeats a call whose result is uncertain. Its volume may exist, even if the PVC is gone.
    async fn resume(&self, mut request: CreateRequest, attempts: &mut Attempts) -> Result<bool, Error> {
        let Context { client, driver, .. } = &self.context;
        let class = self.classes.get(&request.class.name_any()).await.ok();
        let claim = request.id().read::<PersistentVolumeClaim>(client).await;
        // A watch that starts again does not show what was deleted meanwhile.
        if matches!(claim, Err(Error::Gone)) {
            self.unfinished.mark_deleted(&request.id());
        }
        let claim = claim.ok().filter(|claim| needs_volume(claim, driver));
        let node = claim.as_ref().and_then(|claim| claim.annotations().get(SELECTED_NODE).cloned());
        let node = node.or_else(|| request.node.clone());
        attempts.begin("create", &(class.as_ref().unwrap_or(&request.class).uid(), node.as_ref()))?;
        let saved = self.saved(&request.name).await?;
        // If another node has made a volume meanwhile, ours has to be found and deleted.
        if saved.is_some_and(|it| driver.owner_of_volume(&it) != Owner::OtherNode) {
            return self.protection.finish(&request).await.map(|()| false);
        }
        // A namespace that is being deleted has lost PVC and secret, and waits for the source.
        if request.source.as_ref().is_some_and(|it| it.is_here)
            && let Err(error @ Error::Failed(_)) =
                secrets::read(client, request.secrets.provisioner.as_ref()).await
            && let Err(Error::Gone) = request.id().read::<PersistentVolumeClaim>(client).await
        {
            return self.protection.unprotect(request).await.and(Err(error));
        }
        // The old class may name a pool that will never respond, and the old node may be dead.
        if let Some(class) = class.filter(|it| it.uid() != request.class.uid() || node != request.node)
            && let Some(claim) = claim
            && matches!(next_step(&claim, &class), Step::Create)
        {
            let (new, mut earlier) =
                (self.collect(claim, class, attempts).await?, take(&mut request.earlier));
            tracing::info!(
                volume = request.name,
                earlier_node = request.node,
                "retrying CreateVolume with another node or StorageClass; the outcome of the earlier call is unknown"
            );
            let is_new = request.is_new;
            earlier.truncate(MAX_EARLIER_CALLS - 1);
            earlier.push(request);
            request = CreateRequest { is_new, earlier, ..new };
        }
        loop {
            let result = self.create(&request).await;
            let is_refused = result.is_err() && !self.unfinished.has(&request.id());
            let Some(before) = request.earlier.pop().filter(|_| is_refused) else { return result };
            // The refusal says nothing about the call before, which may have left a volume.
            request = CreateRequest { earlier: request.earlier, is_new: request.is_new, ..before };
            self.protection.begin(&request).await?;
            // It has worked after all, and only the same call gets its volume.
            if !matches!(result, Err(Error::Driver(Code::AlreadyExists, _))) {
                return result;
            }
        }
    }

    /// Reads the other objects that a volume is made from.
    async fn collect(
        &self,
        mut claim: PersistentVolumeClaim,
        class: StorageClass,
        attempts: &Attempts,
    ) -> Result<CreateRequest, Error> {
        let Context { client, driver, config, .. } = &self.context;
        if !config.features.attributes_classes {
            claim.spec.get_or_insert_default().volume_attributes_class_name = None;
        }
        let class = match driver.replaces(&class.provisioner) {
            Some(kind) => kind.class_to_csi(class)?,
            None => class,
        };
        let request = CreateRequest::new(claim, class, config)?;
        let places = self.places(&request, attempts).await?;
        let attributes = match request.attributes_class() {
            Some(class) => attributes::parameters(client, driver, class).await?,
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
    async fn places(&self, request: &CreateRequest, attempts: &Attempts) -> Result<Option<Places>, Error> {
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
            && let Some(reason) = nodes::problem(&self.context, node, attempts.age()).await?
        {
            return Err(nodes::reschedule(client, &request.id(), node, reason).await);
        }
        places
    }

    async fn saved(&self, volume: &str) -> Result<Option<Box<PersistentVolume>>, Error> {
        Ok(Api::all(self.context.client.clone()).get_opt(volume).await?.map(Box::new))
    }
}
