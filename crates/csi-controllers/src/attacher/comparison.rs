//! Attaches volumes again that somebody has detached behind the back of Kubernetes, as people do in the
//! console of a cloud.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use csi_identity::ControllerCapability::{ListVolumes, ListVolumesPublishedNodes};
use csi_proto::csi::v1::ListVolumesRequest;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use tokio::time::sleep;

use super::{Attachments, NODE_ID};
use crate::api::error::Error;
use crate::api::index::Index;
use crate::api::key::Id;
use crate::api::pages;
use crate::runtime::context::Context;
use crate::runtime::queue::Queue;
use crate::runtime::watch::Watches;
use crate::volumes::driver::Driver;

/// Compares again and again, if the driver knows where its volumes are.
pub(super) fn start(watches: &mut Watches, attachments: Arc<Attachments>, queue: Queue) {
    let driver = &attachments.context.driver;
    if !driver.can(ListVolumes) || !driver.can(ListVolumesPublishedNodes) {
        return;
    }
    let handles = watches.handles();
    watches.spawn(async move {
        let context = &attachments.context;
        loop {
            sleep(context.config.reconcile_sync).await;
            if context.presence.check_ready().is_err() {
                continue;
            }
            match find_lost(context, &handles).await {
                Ok(lost) => {
                    attachments.lost.lock().clone_from(&lost);
                    for id in lost {
                        tracing::warn!(attachment = %id.key, "the driver has lost an attachment");
                        queue.add(id);
                    }
                }
                Err(error) => tracing::warn!("cannot compare the attached volumes: {error}"),
            }
        }
    });
}

/// The attachments that are there for Kubernetes, but not for the driver.
async fn find_lost(context: &Context, handles: &Index<String>) -> Result<HashSet<Id>, Error> {
    // In the other order, volumes that are attached meanwhile would seem to be lost.
    let mut attached = Vec::new();
    let attachments = Api::<VolumeAttachment>::all(context.client.clone());
    pages::for_each(&attachments, ListParams::default(), |it| {
        attached.extend(expected(&it, &context.driver));
    })
    .await?;
    let published = list_volumes(context).await?;

    let is_lost = |(_, volume, node): &(Id, String, String)| {
        // The ID of an in-tree volume may lack what only the ID of its node says.
        let handle = handles.get(volume).map(|handle| {
            let repaired = context.driver.in_tree().filter(|_| !published.contains_key(&handle));
            repaired.and_then(|kind| kind.repair_handle(&handle, node).ok()).unwrap_or(handle)
        });
        handle.is_some_and(|it| !published.get(&it).is_some_and(|nodes| nodes.contains(node)))
    };
    Ok(attached.into_iter().filter(is_lost).map(|(name, ..)| name).collect())
}

/// The ID, volume and node of an attachment that should be there for the driver.
fn expected(attachment: &VolumeAttachment, driver: &Driver) -> Option<(Id, String, String)> {
    let is_attached = attachment.status.as_ref().is_some_and(|status| status.attached)
        && attachment.metadata.deletion_timestamp.is_none();
    let volume = attachment.spec.source.persistent_volume_name.clone()?;
    let node = attachment.annotations().get(NODE_ID)?.clone();
    (is_attached && driver.owns_attachment(attachment)).then(|| (Id::of(attachment), volume, node))
}

/// The nodes on which the driver has each volume.
async fn list_volumes(context: &Context) -> Result<HashMap<String, HashSet<String>>, Error> {
    let plugin = &context.plugin;
    let max_entries = context.config.max_entries;
    let mut request = ListVolumesRequest { max_entries, ..Default::default() };
    let mut volumes = HashMap::new();
    loop {
        let answer = plugin.call(plugin.controller().list_volumes(request.clone())).await?;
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
