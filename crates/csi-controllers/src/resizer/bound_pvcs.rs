//! Claims that have a volume of this driver.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::Patch;
use kube::runtime::watcher::Event;
use kube::{Client, ResourceExt};
use serde_json::{Value, json};

use crate::api::error::Error;
use crate::api::object_id::Id;
use crate::api::objects::Api;
use crate::api::watch_index::Index;
use crate::runtime::context::Context;
use crate::runtime::queue::Queue;
use crate::runtime::shared_watches::Watches;
use crate::volumes::ownership::Owner;

/// Adds the claims to a queue that need work, and whose volume may be ours.
///
/// Only the volume says whose it is: a claim that was moved to another one keeps its annotations.
pub(super) fn watch(
    context: &Context,
    watches: &mut Watches,
    queue: &Queue,
    needs_work: fn(&PersistentVolumeClaim) -> bool,
) {
    // Not all nodes should read each claim, so each knows the names of its volumes.
    let own = Index::<()>::default();
    if context.driver.node().is_some() {
        let (own, queue) = (own.clone(), queue.clone());
        watches.volumes.push(Box::new(move |event| {
            let is_new = own.update(event, |volume| {
                volume.spec.as_ref()?.claim_ref.as_ref()?.uid.as_ref().and(Some(()))
            });
            // The claim may have come first.
            if let (true, Event::Apply(volume)) = (is_new, event) {
                bound_claim(volume).into_iter().for_each(|claim| queue.add(claim));
            }
        }));
    }
    let (driver, queue) = (Arc::clone(&context.driver), queue.clone());
    watches.claims.push(Box::new(move |event| match event {
        Event::Apply(claim) | Event::InitApply(claim) => {
            let may_be_ours = driver.node().is_none()
                || driver.owner_of_claim(claim) == Some(Owner::Us)
                || own.get(volume_name(claim)).is_some();
            queue.see(claim, may_be_ours && needs_work(claim));
        }
        Event::Delete(claim) => queue.set(Id::of(claim), false),
        Event::Init | Event::InitDone => {}
    }));
}

fn bound_claim(volume: &PersistentVolume) -> Option<Id> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    (volume.status.as_ref()?.phase.as_deref() == Some("Bound")).then(|| claim.into())
}

fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default()
}

/// The volume of a claim, if it is ours.
pub(super) async fn find_volume(
    context: &Context,
    claim: &PersistentVolumeClaim,
) -> Result<Option<PersistentVolume>, Error> {
    if volume_name(claim).is_empty() {
        return Ok(None);
    }
    let volume =
        Api::<PersistentVolume>::all(context.client.clone()).get(volume_name(claim)).await?;
    let bound_to = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let is_ours = context.driver.owner_of_volume(&volume) == Owner::Us
        && bound_to.is_some_and(|it| it.uid == claim.metadata.uid);
    Ok(is_ours.then_some(volume))
}

pub(super) async fn patch_volume(
    client: &Client,
    volume: &PersistentVolume,
    mut patch: Value,
) -> Result<(), Error> {
    patch["metadata"]["uid"] = json!(volume.metadata.uid);
    let volumes = Api::<PersistentVolume>::all(client.clone());
    let saved = volumes.patch(&volume.name_any(), &Patch::Merge(patch)).await;
    saved.map(drop).map_err(Error::of_change)
}

/// Merges a patch into the status of a claim.
pub(super) async fn patch_status(
    client: &Client,
    claim: &PersistentVolumeClaim,
    patch: Value,
) -> Result<PersistentVolumeClaim, Error> {
    let claims = Api::namespaced(client.clone(), &claim.namespace().unwrap_or_default());
    let saved = claims.patch_status(&claim.name_any(), &Patch::Merge(patch)).await;
    saved.map_err(Error::of_change)
}

/// Saves what the driver has answered, also if the claim has changed during the call. Otherwise the
/// call would count as still running, and be repeated although the user wants something else by now.
pub(super) async fn save_result(
    client: &Client,
    claim: &PersistentVolumeClaim,
    patch: impl Fn(&PersistentVolumeClaim) -> Value,
) -> Result<(), Error> {
    let mut result = patch_status(client, claim, patch(claim)).await;
    while let Err(Error::Conflict) = result {
        let claim = Id::of(claim).read(client).await?;
        result = patch_status(client, &claim, patch(&claim)).await;
    }
    result.map(drop)
}
