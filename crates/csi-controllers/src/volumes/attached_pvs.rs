//! Tracks which PVs have a VolumeAttachment, so that an attached volume is not deleted.
//!
//! The data comes from the watch of VolumeAttachments, which can lag behind the API server.
//! [`AttachedPvs::is_attached`] trusts the watch. Before a volume is deleted,
//! [`AttachedPvs::is_attached_now`] also checks that the watch has caught up.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::ListParams;
use kube::runtime::watcher::Event;
use kube::{Client, ResourceExt};
use tokio::sync::Mutex;

use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::pagination::PAGE_SIZE;
use crate::api::watch_index::WatchIndex;

/// The set of PVs that have a VolumeAttachment, for all drivers. Clones share the same set.
#[derive(Clone, Default)]
pub(crate) struct AttachedPvs {
    /// Empty for an inline volume.
    volumes: WatchIndex<Box<str>>,
    /// The resource version up to which `volumes` is known to be complete.
    version: Arc<AtomicU64>,
    /// Workers that doubt the watch at the same time share one request.
    checking: Arc<Mutex<()>>,
}

impl AttachedPvs {
    /// Updates the set with an event from the watch of VolumeAttachments.
    pub(crate) fn update(&self, event: &Event<VolumeAttachment>) {
        self.volumes.update(event, |attachment| Some(pv_name_of(attachment).into()));
        match event {
            Event::Init => self.version.store(0, Relaxed),
            Event::Apply(attachment) | Event::Delete(attachment) => {
                self.version
                    .fetch_max(parse_resource_version(attachment.resource_version()), Relaxed);
            }
            Event::InitApply(_) | Event::InitDone => {}
        }
    }

    /// Returns whether the watch shows a VolumeAttachment for a PV.
    ///
    /// Fails until the watch has listed all VolumeAttachments.
    pub(crate) async fn is_attached(
        &self,
        client: &Client,
        volume: &str,
    ) -> Result<bool, ReconcileError> {
        if self.volumes.is_complete() {
            return Ok(self.volumes.any_value(|it| **it == *volume));
        }
        // The user has to know if a missing permission is the cause.
        Api::<VolumeAttachment>::all(client.clone()).list(&ListParams::default().limit(1)).await?;
        Err(ReconcileError::Pending("the VolumeAttachments are not known yet"))
    }

    /// Returns whether a PV has a VolumeAttachment, without trusting a watch that may be older than
    /// this version of the PV.
    ///
    /// If the watch may be older, it is compared with a list from the API server. With more than
    /// 100 VolumeAttachments, only the first 100 and the total number are compared. Fails if the
    /// watch is behind and the list does not rule out an attachment.
    pub(crate) async fn is_attached_now(
        &self,
        client: &Client,
        volume: &PersistentVolume,
    ) -> Result<bool, ReconcileError> {
        let (name, wanted) = (volume.name_any(), parse_resource_version(volume.resource_version()));
        let _checking = self.checking.lock().await;
        if self.is_attached(client, &name).await? {
            return Ok(true);
        }
        if wanted > 0 && self.version.load(Relaxed) >= wanted {
            return Ok(false);
        }
        let query = ListParams::default().limit(PAGE_SIZE);
        let page = Api::<VolumeAttachment>::all(client.clone()).list(&query).await?;
        let is_known = |attachment: &VolumeAttachment| {
            self.volumes
                .get(&attachment.name_any())
                .is_some_and(|it| *it == *pv_name_of(attachment))
        };
        // Beyond the first page, only the number can show what the watch has missed.
        let rest = page.metadata.remaining_item_count.and_then(|count| count.try_into().ok());
        let count = page.items.len() + rest.unwrap_or(0_usize);
        if page.items.iter().all(is_known) && count <= self.volumes.len() {
            self.version.fetch_max(parse_resource_version(page.metadata.resource_version), Relaxed);
        } else if page.metadata.continue_.is_some_and(|token| !token.is_empty())
            || page.items.iter().any(|attachment| pv_name_of(attachment) == name)
        {
            return Err(ReconcileError::ApiServerUnavailable(
                "the watch of VolumeAttachments is behind".to_owned(),
            ));
        } else {
            return Ok(false);
        }
        self.is_attached(client, &name).await
    }
}

/// Returns the name of a VolumeAttachment's PV, or an empty string for an inline volume.
fn pv_name_of(attachment: &VolumeAttachment) -> &str {
    attachment.spec.source.persistent_volume_name.as_deref().unwrap_or_default()
}

/// Parses a resource version as a number. Returns 0 if the version is missing or not a number.
///
/// The versions of different kinds of objects are comparable if one etcd stores them all.
fn parse_resource_version(version: Option<String>) -> u64 {
    version.and_then(|version| version.parse().ok()).unwrap_or_default()
}
