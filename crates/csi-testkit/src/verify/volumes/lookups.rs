//! Calls the driver's list and get RPCs, to find out which volumes and snapshots exist.

use csi_identity::ControllerCapability::{ListVolumes, ListVolumesPublishedNodes};
use csi_proto::csi::v1::*;
use tonic::Code;

use super::case_error::{CaseResult, not_tested};
use super::driver::TestedDriver;

/// The maximum number of pages to read from one list. No test system has this many pages, but a
/// faulty driver may return the same page forever.
const MAX_PAGES: usize = 1000;

/// One entry of ListVolumes.
pub(super) struct ListedVolume {
    pub(super) volume: Volume,
    /// The IDs of the nodes that the volume is attached to.
    node_ids: Vec<String>,
}

/// One page of the response of a list RPC.
struct Page<T> {
    entries: Vec<T>,
    /// The token that requests the next page. It is empty on the last page.
    next_token: String,
}

impl TestedDriver {
    /// Returns all volumes from ListVolumes, each with the nodes that it is attached to.
    pub(super) fn list_volumes(&self) -> CaseResult<Vec<ListedVolume>> {
        collect_pages("ListVolumes", |starting_token| {
            let request = ListVolumesRequest { starting_token, ..Default::default() };
            let page: ListVolumesResponse = self.call("Controller/ListVolumes", request)?;
            let entries = page.entries.into_iter().filter_map(|entry| {
                let node_ids = entry.status.unwrap_or_default().published_node_ids;
                Some(ListedVolume { volume: entry.volume?, node_ids })
            });
            Ok(Page { entries: entries.collect(), next_token: page.next_token })
        })
    }

    /// Returns the snapshots that ListSnapshots finds for this ID, or all snapshots if the ID is
    /// empty.
    pub(super) fn list_snapshots(&self, id: &str) -> CaseResult<Vec<Snapshot>> {
        collect_pages("ListSnapshots", |starting_token| {
            let request = ListSnapshotsRequest {
                starting_token,
                snapshot_id: id.to_owned(),
                secrets: self.secrets("ListSnapshots"),
                ..Default::default()
            };
            let page: ListSnapshotsResponse = self.call("Controller/ListSnapshots", request)?;
            let snapshots = page.entries.into_iter().filter_map(|entry| entry.snapshot);
            Ok(Page { entries: snapshots.collect(), next_token: page.next_token })
        })
    }

    /// Whether ListVolumes shows a volume with this ID.
    pub(super) fn is_listed(&self, id: &str) -> CaseResult<bool> {
        Ok(self.list_volumes()?.iter().any(|listed| listed.volume.volume_id == id))
    }

    /// Whether the driver declares that ListVolumes shows the nodes that each volume is attached
    /// to.
    pub(super) fn lists_published_nodes(&self) -> bool {
        self.declares(ListVolumes) && self.declares(ListVolumesPublishedNodes)
    }

    /// Whether ListVolumes shows the volume as attached to the driver's node.
    pub(super) fn is_listed_as_attached(&self, id: &str) -> CaseResult<bool> {
        let mut volumes = self.list_volumes()?.into_iter();
        Ok(volumes.any(|listed| {
            listed.volume.volume_id == id && listed.node_ids.contains(&self.node.node_id)
        }))
    }

    /// Whether ControllerGetVolume returns a volume with this ID.
    pub(super) fn finds_volume(&self, id: &str) -> CaseResult<bool> {
        let request = ControllerGetVolumeRequest { volume_id: id.to_owned() };
        let response: ControllerGetVolumeResponse =
            empty_if_not_found(self.call("Controller/ControllerGetVolume", request))?;
        Ok(response.volume.is_some_and(|volume| volume.volume_id == id))
    }

    /// Returns the snapshot with this ID from GetSnapshot, or `None` if the driver does not find
    /// it.
    pub(super) fn get_snapshot(&self, id: &str) -> CaseResult<Option<Snapshot>> {
        let request =
            GetSnapshotRequest { snapshot_id: id.to_owned(), secrets: self.secrets("GetSnapshot") };
        let response: GetSnapshotResponse =
            empty_if_not_found(self.call("Controller/GetSnapshot", request))?;
        Ok(response.snapshot)
    }
}

/// Reads all pages of a list RPC. `read_page` takes the starting token of a page.
fn collect_pages<T>(
    rpc: &str,
    read_page: impl Fn(String) -> CaseResult<Page<T>>,
) -> CaseResult<Vec<T>> {
    let mut entries = Vec::new();
    let mut token = String::new();
    for _ in 0..MAX_PAGES {
        let page = read_page(token)?;
        entries.extend(page.entries);
        if page.next_token.is_empty() {
            return Ok(entries);
        }
        token = page.next_token;
    }
    not_tested(format!("{rpc} returns more than {MAX_PAGES} pages"))
}

/// Replaces the error NOT_FOUND with an empty response.
fn empty_if_not_found<T: Default>(response: CaseResult<T>) -> CaseResult<T> {
    match response {
        Err(error) if error.code() == Some(Code::NotFound) => Ok(T::default()),
        other => other,
    }
}
