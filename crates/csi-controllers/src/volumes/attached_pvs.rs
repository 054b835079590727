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

use crate::api::client::PriorityMutex;
use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::pagination::PAGE_SIZE;
use crate::api::watch_index::WatchIndex;

/// The set of PVs that have a VolumeAttachment, for all drivers. Cloning this value does not copy
/// the set.
#[derive(Clone, Default)]
pub(crate) struct AttachedPvs {
    /// The PV name of each VolumeAttachment. The name is empty if the VolumeAttachment has an
    /// `inlineVolumeSpec` instead of a PV.
    pv_names: WatchIndex<Box<str>>,
    /// The resource version up to which the cache of VolumeAttachments is known to be complete, or
    /// 0 if no such version is known.
    complete_version: Arc<AtomicU64>,
    /// The lock that lets only one worker at a time check whether the cached VolumeAttachments are
    /// up to date, so that one list request can serve all waiting workers.
    check_lock: Arc<PriorityMutex<()>>,
}

impl AttachedPvs {
    /// Updates the set of attached PVs with an event from the watch of VolumeAttachments.
    pub(crate) fn update(&self, event: &Event<VolumeAttachment>) {
        self.pv_names.update(event, |attachment| Some(pv_name_of(attachment).into()));
        match event {
            Event::Init => self.complete_version.store(0, Relaxed),
            Event::Apply(attachment) | Event::Delete(attachment) => {
                let version = parse_resource_version(attachment.resource_version());
                self.complete_version.fetch_max(version, Relaxed);
            }
            Event::InitApply(_) | Event::InitDone => {}
        }
    }

    /// Returns whether a PV has a VolumeAttachment, according to a cache that can be slightly
    /// outdated.
    ///
    /// Fails until the initial list of all VolumeAttachments has filled the cache.
    pub(crate) async fn is_attached(
        &self,
        client: &Client,
        pv_name: &str,
    ) -> Result<bool, ReconcileError> {
        if self.pv_names.is_complete() {
            return Ok(self.pv_names.any_value(|attached_pv| **attached_pv == *pv_name));
        }
        // If the watch lacks an RBAC permission, this request fails too and tells the user why.
        Api::<VolumeAttachment>::all(client.clone()).list(&ListParams::default().limit(1)).await?;
        Err(ReconcileError::Pending("the VolumeAttachments are not known yet"))
    }

    /// Returns whether a PV has a VolumeAttachment, and never returns false because of outdated
    /// data.
    ///
    /// The answer comes from a cache of VolumeAttachments. If that cache might be older than `pv`,
    /// one list request to the API server checks it. Fails if the cache is outdated and the request
    /// cannot rule out a VolumeAttachment for this PV.
    pub(crate) async fn is_attached_now(
        &self,
        client: &Client,
        pv: &PersistentVolume,
    ) -> Result<bool, ReconcileError> {
        let pv_name = pv.name_any();
        let pv_version = parse_resource_version(pv.resource_version());
        let _check_guard = self.check_lock.lock().await;
        if self.is_attached(client, &pv_name).await? {
            return Ok(true);
        }
        if pv_version > 0 && self.complete_version.load(Relaxed) >= pv_version {
            return Ok(false);
        }

        let query = ListParams::default().limit(PAGE_SIZE);
        let page = Api::<VolumeAttachment>::all(client.clone()).list(&query).await?;
        let is_in_watch = |attachment: &VolumeAttachment| {
            let watched_pv = self.pv_names.get(&attachment.name_any());
            watched_pv.is_some_and(|watched_pv| *watched_pv == *pv_name_of(attachment))
        };
        // Beyond the first page, only the total number can show that the watch has missed objects.
        let remaining = page.metadata.remaining_item_count.and_then(|count| count.try_into().ok());
        let total = page.items.len() + remaining.unwrap_or(0_usize);
        let is_watch_current = page.items.iter().all(is_in_watch) && total <= self.pv_names.len();
        if is_watch_current {
            let list_version = parse_resource_version(page.metadata.resource_version);
            self.complete_version.fetch_max(list_version, Relaxed);
            return self.is_attached(client, &pv_name).await;
        }

        let has_more_pages = page.metadata.continue_.is_some_and(|token| !token.is_empty());
        if has_more_pages || page.items.iter().any(|attachment| pv_name_of(attachment) == pv_name) {
            return Err(ReconcileError::ApiServerUnavailable(
                "the watch of VolumeAttachments is behind".to_owned(),
            ));
        }
        Ok(false)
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
