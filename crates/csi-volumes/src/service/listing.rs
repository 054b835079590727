//! Handles ListVolumes, and caches the volume list of a storage API between pages.

use std::time::Duration;

use csi_identity::proto::csi::v1::list_volumes_response::{Entry, VolumeStatus};
use csi_identity::proto::csi::v1::{ListVolumesRequest, ListVolumesResponse};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{ControllerService, require_capability};
use crate::pagination::{Page, select_page};
use crate::{Call, Volume, Volumes};

/// The longest time for which the second and later pages of ListVolumes are served from the volume
/// list that was fetched for the first page.
const CACHE_LIFETIME: Duration = Duration::from_secs(30);

/// A cache of the backend's volume list, from which the second and later pages of ListVolumes are
/// served.
///
/// Without the cache, each page would have to read the whole list from the backend again.
#[derive(Default)]
pub(super) struct VolumeListCache(Mutex<Option<FetchedVolumes>>);

/// All volumes that the driver has listed, with the time at which the listing started.
struct FetchedVolumes {
    fetched_at: Instant,
    volumes: Vec<Volume>,
}

impl VolumeListCache {
    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }
}

impl<V: Volumes> ControllerService<V> {
    /// Handles ListVolumes: returns one page of the completely created volumes. If the driver
    /// supports attaching, each entry has the nodes that the volume is attached to.
    pub(super) async fn handle_list_volumes(
        &self,
        request: ListVolumesRequest,
        call: &Call,
    ) -> Result<ListVolumesResponse, Status> {
        let token = &request.starting_token;
        let fetched = self.take_cached_or_fetch_volumes(token, call).await?;
        let finished = fetched.volumes.iter().filter(|volume| volume.is_finished).collect();
        let Page { entries: volumes, next_token } =
            select_page(finished, |volume| &volume.id, token, request.max_entries)?;
        let volumes: Vec<Volume> = volumes.into_iter().cloned().collect();
        if self.remote.is_some() && !next_token.is_empty() {
            *self.list_cache.0.lock() = Some(fetched);
        }
        let mut entries = Vec::new();
        for volume in volumes {
            let mut status = None;
            if self.attachment.is_some() {
                if volume.nodes.is_none() && call.time_left().is_zero() {
                    let reason = "looking up the nodes of each volume takes too long; call \
                                  Volume::nodes in list_volumes";
                    return Err(Status::deadline_exceeded(reason));
                }
                let published_node_ids = match self.find_nodes(&volume, call).await {
                    // The volume has just been deleted.
                    Err(error) if error.code() == Code::NotFound => continue,
                    result => result?,
                };
                status = Some(VolumeStatus { published_node_ids });
            }
            let volume = Some(volume.into_message(self.declared.local_topology.as_ref()));
            entries.push(Entry { volume, status });
        }
        Ok(ListVolumesResponse { entries, next_token })
    }

    /// Returns the list of all volumes, from which the caller selects one page of ListVolumes.
    ///
    /// For a later page (`starting_token` is set), the list is moved out of the cache, unless the
    /// cache has expired. Otherwise the driver lists the volumes again.
    async fn take_cached_or_fetch_volumes(
        &self,
        starting_token: &str,
        call: &Call,
    ) -> Result<FetchedVolumes, Status> {
        let driver = require_capability(&self.volume_list)?;
        let cached = self.list_cache.0.lock().take();
        if let Some(cached) = cached
            && !starting_token.is_empty()
            && cached.fetched_at.elapsed() < CACHE_LIFETIME
        {
            return Ok(cached);
        }
        let list = driver.list_volumes(call);
        let fetched_at = Instant::now();
        let volumes = self.supervisor.run_lookup("list_volumes", "", call, list).await?;
        Ok(FetchedVolumes { fetched_at, volumes })
    }
}
