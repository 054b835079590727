//! Creates volumes for claims: the job of external-provisioner.

mod order;
mod placement;
mod protection;
mod source;
mod unfinished;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use csi_identity::ControllerCapability::ModifyVolume;
use csi_proto::csi::v1::{DeleteVolumeRequest, Volume};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::Event;
use kube::{Api, Client, ResourceExt};
use tokio::time::sleep;
use tonic::Code;

use self::order::Order;
use self::placement::needs_node;
use self::protection::{INTERVAL, needs_release};
use self::source::{DataSource, Source, Target};
use self::unfinished::Unfinished;
use crate::api::error::Error;
use crate::api::events::Kind;
use crate::api::key::Key;
use crate::api::metadata::update;
use crate::api::names::{BIND_COMPLETED, SELECTED_NODE};
use crate::runtime::context::Context;
use crate::runtime::plugin::{UNCERTAIN, describe};
use crate::runtime::queue::{Attempts, Queue, Worker};
use crate::runtime::watch::Watches;
use crate::volumes::attributes;
use crate::volumes::driver::Driver;
use crate::volumes::ownership::Owner;
use crate::volumes::secrets;
use crate::volumes::topology::{Locations, TopologyRequest};

/// What a driver calls invalid will stay so until somebody changes the StorageClass.
const PAUSE_AFTER_INVALID: Duration = Duration::from_secs(5 * 60);

/// Creates volumes as long as the controllers run. A directory is for those that have been begun.
pub(crate) fn start(
    context: &Context,
    watches: &mut Watches,
    dir: Option<PathBuf>,
) -> io::Result<()> {
    let unfinished = Unfinished::open(dir)?;
    let begun = unfinished.keys();
    let queue = Arc::new(Queue::new(
        "claims",
        &context.stats,
        Claims { context: context.clone(), unfinished, locations: Locations::default() },
    ));
    begun.into_iter().for_each(|claim| queue.add(claim));

    let (driver, claims) = (Arc::clone(&context.driver), Arc::clone(&queue));
    watches.claims.push(Box::new(move |event| match event {
        Event::Apply(claim) | Event::InitApply(claim)
            if needs_volume(claim, &driver)
                || needs_node(claim, &driver)
                || needs_release(claim, &driver) =>
        {
            claims.add(Key::of(claim));
        }
        Event::Delete(claim) => claims.wake(&Key::of(claim)),
        _ => {}
    }));
    if context.driver.node().is_none() {
        let queue = Arc::clone(&queue);
        watches.others.push(Box::pin(async move {
            loop {
                if let Err(error) = queue.worker().release_snapshots().await {
                    tracing::debug!("cannot look for protected VolumeSnapshots: {error}");
                }
                sleep(INTERVAL).await;
            }
        }));
    }
    // A claim may wait for its StorageClass, or for a better one.
    watches.classes.push(Box::new(move |_| queue.wake_all()));
    Ok(())
}

/// Creates the volumes of claims, on a node of those for which the scheduler has chosen it.
struct Claims {
    context: Context,
    unfinished: Unfinished,
    locations: Locations,
}

/// Whether this driver has to create the volume of a claim, as far as its metadata tells.
fn needs_volume(claim: &PersistentVolumeClaim, driver: &Driver) -> bool {
    is_unbound(claim) && driver.owner_of_claim(claim) == Some(Owner::Us)
}

fn is_unbound(claim: &PersistentVolumeClaim) -> bool {
    !claim.annotations().contains_key(BIND_COMPLETED)
}

impl Worker for Claims {
    async fn work(&self, key: &Key, attempts: &mut Attempts) -> Result<(), Error> {
        // Its volume may exist already, even if the claim is gone.
        if let Some(order) = self.unfinished.get(key) {
            if self.is_saved(&order).await? {
                self.forget(&order).await?;
            } else {
                self.create(&order, attempts).await?;
            }
        }
        // Another claim may have the name now.
        match self.find_order(key, attempts).await? {
            Some(order) => self.create(&order, attempts).await,
            None => Ok(()),
        }
    }
}

impl Claims {
    /// Looks whether a claim needs a volume, and collects what it is made from.
    async fn find_order(&self, key: &Key, attempts: &mut Attempts) -> Result<Option<Order>, Error> {
        let Context { client, driver, events, settings, .. } = &self.context;
        let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &key.namespace);
        let claim = claims.get(&key.name).await?;
        if needs_release(&claim, driver) {
            return self.release_claim(&claim, attempts).await.map(|()| None);
        }
        let needs_node = needs_node(&claim, driver);
        let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
        if claim.metadata.deletion_timestamp.is_some()
            || !(needs_node || needs_volume(&claim, driver))
            // It names a volume that exists already.
            || volume.is_some_and(|volume| !volume.is_empty())
        {
            return Ok(None);
        }

        let mut order = Order::new(claim, StorageClass::default(), settings);
        // Kubernetes may not have bound it yet.
        if self.is_saved(&order).await? {
            return Ok(None);
        }
        let class = order.spec.storage_class_name.clone().unwrap_or_default();
        let found = Api::<StorageClass>::all(client.clone()).get_opt(&class).await?;
        order.class = found.unwrap_or_default();
        attempts.begin(&order.attempt())?;
        if order.class.metadata.uid.is_none() {
            return Err(self.fail(&order, format!("StorageClass {class} does not exist")));
        }
        if !driver.owns_class(&order.class) {
            return Ok(None);
        }
        if needs_node {
            return self.take(&order).await.map(|()| None);
        }
        if driver.node().is_none() && !self.find_places(&mut order).await? {
            return Ok(None);
        }
        order.find_secrets().map_err(|reason| self.fail(&order, reason))?;
        if let Some(class) = order.attributes_class().filter(|_| driver.can(ModifyVolume)) {
            let attributes = attributes::parameters(client, driver, class).await?;
            order.attributes = attributes.map_err(|reason| self.fail(&order, reason))?;
        }
        match DataSource::of(&order.spec).map_err(|reason| self.fail(&order, reason))? {
            DataSource::Nothing => {}
            DataSource::Copy(kind, name) => {
                let size = order.size().map_err(|reason| self.fail(&order, reason))?;
                let target = Target { driver, namespace: &key.namespace, size, mode: order.mode() };
                let source = Source::find(client, kind, &name, target).await?;
                order.source = Some(source.map_err(|reason| self.fail(&order, reason))?);
            }
            DataSource::Populator(kind) => {
                let note = format!("Waiting for another program to fill the volume from a {kind}");
                events.write(&order.claim, Kind::Normal, "Provisioning", &note);
                return Ok(None);
            }
        }
        Ok(Some(order))
    }

    /// Finds out where a volume may be. False if the scheduler has to choose a node first.
    async fn find_places(&self, order: &mut Order) -> Result<bool, Error> {
        let Context { client, driver, settings, .. } = &self.context;
        if order.node.is_none() && !order.is_immediate() {
            return Ok(false);
        }
        if !driver.has_topology() {
            return Ok(true);
        }
        let only = order.node.as_deref().filter(|_| settings.strict_topology);
        let locations = self.locations.get(client, &driver.name, only).await?;
        let wanted = TopologyRequest {
            claim: order.claim.name.as_deref().unwrap_or_default(),
            node: order.node.as_deref(),
            allowed: order.class.allowed_topologies.as_deref().unwrap_or_default(),
            is_strict: settings.strict_topology,
            is_immediate: settings.immediate_topology,
        };
        match (wanted.choose(&locations), &order.node) {
            (Ok(places), _) => {
                order.places = places;
                Ok(true)
            }
            (Err(reason), Some(node)) if !exists(client, node).await? => {
                self.reschedule(order, reason).await.map(|()| false)
            }
            (Err(reason), _) => Err(self.fail(order, reason)),
        }
    }

    /// Whether the API server has the PersistentVolume of an order.
    async fn is_saved(&self, order: &Order) -> Result<bool, Error> {
        let client = self.context.client.clone();
        let volumes = Api::<PartialObjectMeta<PersistentVolume>>::all(client);
        Ok(volumes.get_opt(&order.name).await?.is_some())
    }

    async fn create(&self, order: &Order, attempts: &mut Attempts) -> Result<(), Error> {
        attempts.begin(&order.attempt())?;
        let Context { client, plugin, driver, settings, events, stats, .. } = &self.context;
        let mut request =
            order.request(driver, settings).map_err(|reason| self.fail(order, reason))?;
        let secrets = secrets::read(client, order.secrets.provisioner.as_ref()).await;
        request.secrets = secrets.map_err(|error| self.explain(order, error))?;
        let is_first = self.unfinished.get(&order.key()).is_none();
        self.unfinished.add(order).await.map_err(|error| {
            self.fail(order, format!("cannot write to the directory of the driver: {error}"))
        })?;
        if let Some(source) = &order.source
            && let Err(error) = source.protect(client, true).await
        {
            if is_first {
                self.forget(order).await?;
            }
            return Err(self.explain(order, error));
        }
        let place = driver.node().map(|node| format!(" on node {}", node.name));
        let note = format!("Creating a volume{}", place.unwrap_or_default());
        events.write(&order.claim, Kind::Normal, "Provisioning", &note);
        let start = Instant::now();
        let status = match plugin.call(plugin.controller().create_volume(request)).await {
            Ok(answer) => {
                self.save(order, answer.volume.unwrap_or_default()).await?;
                stats.created.succeed(&order.labels(), start.elapsed());
                return Ok(());
            }
            Err(status) => status,
        };

        let reason = describe(&status);
        let outcome = Outcome::of(status.code(), order.can_move(driver));
        if outcome != Outcome::Uncertain {
            self.forget(order).await?;
        }
        match outcome {
            Outcome::Uncertain => Err(self.fail(order, format!("{reason} (asking again)"))),
            Outcome::Failed => Err(self.fail(order, reason)),
            Outcome::Invalid => {
                attempts.pause_for(PAUSE_AFTER_INVALID);
                Err(self.fail(order, reason))
            }
            Outcome::NoSpace => self.reschedule(order, reason).await,
        }
    }

    /// Saves a new volume in the API server, where Kubernetes binds it to the claim.
    async fn save(&self, order: &Order, created: Volume) -> Result<(), Error> {
        let Context { client, driver, settings, events, .. } = &self.context;
        let (size, wanted) = (created.capacity_bytes, order.size().unwrap_or_default());
        if size != 0 && size < wanted {
            let reason = format!("the volume has {size} bytes instead of {wanted}");
            return self.discard(order, created, reason).await;
        }
        if order.source.is_some() && created.content_source.is_none() {
            let reason = "the driver has created an empty volume instead of a copy".to_owned();
            return self.discard(order, created, reason).await;
        }
        let volume = order.volume(driver, settings, created);
        let volumes = Api::<PersistentVolume>::all(client.clone());
        match volumes.create(&PostParams::default(), &volume).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => {}
            Err(error) => {
                return Err(match Error::of_change(error) {
                    error @ Error::Unreachable(_) => error,
                    error => self.fail(order, format!("cannot save the volume: {error}")),
                });
            }
            Ok(_) => {}
        }
        self.forget(order).await?;
        let (name, claim) = (&order.name, order.key());
        tracing::info!(volume = name, %claim, "volume created");
        let note = format!("Successfully provisioned volume {name}");
        events.write(&order.claim, Kind::Normal, "ProvisioningSucceeded", &note);
        Ok(())
    }

    /// Deletes a new volume that is not what the claim asks for.
    async fn discard(&self, order: &Order, created: Volume, reason: String) -> Result<(), Error> {
        let plugin = &self.context.plugin;
        // After a restart, nobody knows whether the volume has been used meanwhile.
        if order.is_new {
            let secrets =
                secrets::read(&self.context.client, order.secrets.provisioner.as_ref()).await?;
            let request = DeleteVolumeRequest { volume_id: created.volume_id, secrets };
            match plugin.call(plugin.controller().delete_volume(request)).await {
                Ok(_) => self.forget(order).await?,
                // It is still unfinished, so the next attempt gets it again and deletes it.
                Err(status) => {
                    let (volume, error) = (&order.name, describe(&status));
                    tracing::warn!(volume, "cannot delete a wrong volume: {error}");
                }
            }
        }
        Err(self.fail(order, reason))
    }

    /// Lets the scheduler choose another node. Fails if no scheduler will.
    async fn reschedule(&self, order: &Order, reason: String) -> Result<(), Error> {
        let reason = format!("{reason} (asking the scheduler for another node)");
        let error = self.fail(order, reason);
        let (client, key, uid) = (&self.context.client, order.key(), order.claim.uid.as_deref());
        let given_back = update::<PersistentVolumeClaim>(client, &key, uid, |claim| {
            let annotations = claim.annotations.get_or_insert_default();
            let is_ours = annotations.get(SELECTED_NODE) == order.node.as_ref();
            is_ours && annotations.remove(SELECTED_NODE).is_some()
        });
        given_back.await.map_err(|error| self.explain(order, error))?;
        // This node would take it again at once.
        if order.is_immediate() { Err(error) } else { Ok(()) }
    }

    /// Ends the work on a volume whose fate is certain.
    async fn forget(&self, order: &Order) -> Result<(), Error> {
        if let Some(source) = &order.source
            && !self.unfinished.is_copied(|claim, it| it == source && *claim != order.key())
        {
            source.protect(&self.context.client, false).await?;
        }
        let removed = self.unfinished.remove(order);
        removed.map_err(|error| Error::Failed(format!("cannot remove a file: {error}")))?;
        // Whatever has happened, the scheduler wants to know about it.
        self.context.space_changed.notify_one();
        Ok(())
    }

    /// Writes on the claim what is missing, unless the API server is away.
    fn explain(&self, order: &Order, error: Error) -> Error {
        match error {
            Error::Failed(reason) => self.fail(order, reason),
            error => error,
        }
    }

    /// Writes on the claim why it still waits.
    fn fail(&self, order: &Order, reason: String) -> Error {
        self.context.events.write(&order.claim, Kind::Warning, "ProvisioningFailed", &reason);
        self.context.stats.created.fail(&order.labels());
        Error::Failed(reason)
    }
}

/// Whether there is a node with this name.
async fn exists(client: &Client, node: &str) -> Result<bool, Error> {
    let nodes = Api::<PartialObjectMeta<Node>>::all(client.clone());
    Ok(nodes.get_opt(node).await?.is_some())
}

/// What an error of CreateVolume means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The volume may have been created, or still be.
    Uncertain,
    /// There is no volume. The next attempt may succeed.
    Failed,
    /// There is no volume, and the same call will fail again.
    Invalid,
    /// There is no volume, but another node may have room for it.
    NoSpace,
}

impl Outcome {
    fn of(code: Code, can_move: bool) -> Self {
        match code {
            Code::InvalidArgument => Self::Invalid,
            Code::ResourceExhausted if can_move => Self::NoSpace,
            Code::ResourceExhausted => Self::Failed,
            code if UNCERTAIN.contains(&code) => Self::Uncertain,
            _ => Self::Failed,
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    /// The codes and what follows are those of external-provisioner's own test.
    #[test]
    fn errors_of_create_volume() {
        for (code, expected) in [
            (Code::Cancelled, Outcome::Uncertain),
            (Code::DeadlineExceeded, Outcome::Uncertain),
            (Code::Unavailable, Outcome::Uncertain),
            (Code::Aborted, Outcome::Uncertain),
            (Code::InvalidArgument, Outcome::Invalid),
            (Code::Unknown, Outcome::Failed),
            (Code::NotFound, Outcome::Failed),
            (Code::AlreadyExists, Outcome::Failed),
            (Code::PermissionDenied, Outcome::Failed),
            (Code::FailedPrecondition, Outcome::Failed),
            (Code::OutOfRange, Outcome::Failed),
            (Code::Unimplemented, Outcome::Failed),
            (Code::Internal, Outcome::Failed),
            (Code::DataLoss, Outcome::Failed),
            (Code::Unauthenticated, Outcome::Failed),
        ] {
            for can_move in [true, false] {
                assert_eq!(Outcome::of(code, can_move), expected, "{code:?}");
            }
        }
        assert_eq!(Outcome::of(Code::ResourceExhausted, true), Outcome::NoSpace);
        assert_eq!(Outcome::of(Code::ResourceExhausted, false), Outcome::Failed);
    }
}
