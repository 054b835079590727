//! Attaches volumes again that somebody has detached behind the back of Kubernetes, as people do in the
//! console of a cloud.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::ListVolumesRequest;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::ListParams;
use kube::runtime::watcher::Event;
use kube::{Api, ResourceExt};
use tokio::time::sleep;

use super::{Attachments, NODE_ID};
use crate::api::error::Error;
use crate::api::key::Key;
use crate::api::pages;
use crate::runtime::context::Context;
use crate::runtime::plugin::describe;
use crate::runtime::queue::Queue;
use crate::runtime::watch::Watches;
use crate::volumes::driver::Driver;
use crate::volumes::ownership::Owner;

/// What the driver calls its volumes, by the name of their PersistentVolume.
type Handles = Arc<Mutex<HashMap<String, String>>>;

/// Compares again and again, if the driver knows where its volumes are.
pub(super) fn start(context: &Context, watches: &mut Watches, queue: Arc<Queue<Attachments>>) {
    let needed =
        [ControllerCapability::ListVolumes, ControllerCapability::ListVolumesPublishedNodes];
    if !needed.iter().all(|it| context.driver.can(*it)) {
        return;
    }
    let (handles, driver) = (Handles::default(), Arc::clone(&context.driver));
    let known = Arc::clone(&handles);
    watches.volumes.push(Box::new(move |event| {
        let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
        match event {
            Event::Apply(volume) | Event::InitApply(volume) => {
                if let Some(handle) = handle(volume, &driver) {
                    known.insert(volume.name_any(), handle.to_owned());
                }
            }
            Event::Delete(volume) => drop(known.remove(&volume.name_any())),
            Event::Init | Event::InitDone => {}
        }
    }));
    let context = context.clone();
    watches.others.push(Box::pin(async move { run(&context, &handles, &queue).await }));
}

fn handle<'a>(volume: &'a PersistentVolume, driver: &Driver) -> Option<&'a str> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    (driver.owner_of_volume(volume) == Owner::Us).then_some(&csi.volume_handle)
}

async fn run(context: &Context, handles: &Handles, queue: &Queue<Attachments>) -> Infallible {
    loop {
        sleep(context.settings.reconcile_sync).await;
        match find_lost(context, handles).await {
            Ok(lost) => lost.into_iter().for_each(|name| {
                tracing::warn!(attachment = name, "the driver has no such volume on the node");
                queue.worker().attach_again(&name);
                queue.add(Key { namespace: String::new(), name });
            }),
            Err(error) => tracing::warn!("cannot compare the attached volumes: {error}"),
        }
    }
}

/// The attachments that are there for Kubernetes, but not for the driver.
async fn find_lost(context: &Context, handles: &Handles) -> Result<Vec<String>, Error> {
    // In the other order, volumes that are attached meanwhile would seem to be lost.
    let mut attached = Vec::new();
    let attachments = Api::<VolumeAttachment>::all(context.client.clone());
    pages::for_each(&attachments, ListParams::default(), |it| {
        attached.extend(expected(&it, &context.driver));
    })
    .await?;
    let published = list_volumes(context).await?;
    let handles = handles.lock().unwrap_or_else(PoisonError::into_inner);
    let is_lost = |(_, volume, node): &(String, String, String)| {
        let handle = handles.get(volume);
        handle.is_some_and(|it| !published.get(it).is_some_and(|nodes| nodes.contains(node)))
    };
    Ok(attached.into_iter().filter(is_lost).map(|(name, ..)| name).collect())
}

/// The name, volume and node of an attachment that should be there for the driver.
fn expected(attachment: &VolumeAttachment, driver: &Driver) -> Option<(String, String, String)> {
    let is_attached = attachment.status.as_ref().is_some_and(|status| status.attached)
        && attachment.metadata.deletion_timestamp.is_none();
    let volume = attachment.spec.source.persistent_volume_name.clone()?;
    let node = attachment.annotations().get(NODE_ID)?.clone();
    (is_attached && driver.owns_attachment(attachment))
        .then(|| (attachment.name_any(), volume, node))
}

/// The nodes on which the driver has each volume.
async fn list_volumes(context: &Context) -> Result<HashMap<String, HashSet<String>>, Error> {
    let plugin = &context.plugin;
    let (mut volumes, mut request) = (HashMap::new(), ListVolumesRequest::default());
    loop {
        let answer = plugin.call(plugin.controller().list_volumes(request.clone())).await;
        let answer = answer.map_err(|status| Error::Failed(describe(&status)))?;
        for entry in answer.entries {
            let nodes = entry.status.unwrap_or_default().published_node_ids;
            volumes.insert(entry.volume.unwrap_or_default().volume_id, nodes.into_iter().collect());
        }
        if answer.next_token.is_empty() {
            return Ok(volumes);
        }
        request.starting_token = answer.next_token;
    }
}
