//! Implements the Controller service. Each driver method requests at most one change.
//! `ControllerService` waits for the result, and recognizes repeated gRPC calls.

use std::time::{Duration, UNIX_EPOCH};

use csi_identity::proto::csi::v1::Topology;
use csi_volumes::*;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::api::{Cloud, Map, Method, Result};

/// The topology key for the zone of a node or a volume.
pub(crate) const ZONE: &str = "topology.example.com/zone";

type NewDisk = NewVolume<Class>;
type NewDiskSnapshot = NewSnapshot<()>;

/// The parameters of a StorageClass for this example driver.
#[derive(Deserialize)]
pub(crate) struct Class {
    cache: Option<String>,
}

/// The parameters of a VolumeAttributesClass for this example driver.
#[derive(Deserialize)]
pub(crate) struct Speed {
    iops: u32,
}

/// A volume or a snapshot, as the cloud's API returns it.
#[derive(Deserialize)]
struct Item {
    id: String,
    status: String,
    size: u64,
    created: f64,
    servers: Vec<String>,
    zone: Option<String>,
    snapshot: Option<String>,
    volume: Option<String>,
    #[serde(default)]
    labels: Map,
}

/// One page of a list from the cloud's API. `next` is the number of the next page.
#[derive(Deserialize)]
struct Page {
    items: Vec<Item>,
    next: Option<u32>,
}

/// Converts a volume from the cloud's API to a `csi_volumes::Volume`. The cloud's status decides
/// whether the result is pending, failed or finished.
fn to_volume(item: Item) -> Volume {
    let volume = match &*item.status {
        "creating" | "deleting" => Volume::pending(item.id),
        // The service deletes a failed volume. In this cloud, only a creation can end with `error`.
        "error" => Volume::failed(item.id, "the cloud could not create it"),
        // Any status other than `available` means attaching, detaching or resizing.
        status => Volume::finished(item.id, item.size).busy(status != "available"),
    };
    let zone = item.zone.map(|zone| Topology { segments: [(ZONE.into(), zone)].into() });
    let origin = item.snapshot.map_or(Origin::Empty, Origin::Snapshot);
    volume.nodes(item.servers).topologies(zone).origin(origin)
}

/// Converts a snapshot from the cloud's API to a `csi_volumes::Snapshot`. The cloud's status
/// decides whether the result is pending, taken but not ready to use, failed or finished.
fn to_snapshot(Item { id, status, size, created, volume, .. }: Item) -> Snapshot {
    let volume = volume.unwrap_or_default();
    let time = Duration::from_secs_f64(created);
    match &*status {
        "available" => Snapshot::finished(id, volume, size, UNIX_EPOCH + time),
        // This cloud cuts a snapshot before it responds.
        "creating" => Snapshot::uploading(id, volume, size, UNIX_EPOCH + time),
        "error" => Snapshot::failed(id, "the cloud reports an error"),
        _ => Snapshot::pending(id),
    }
}

impl Cloud {
    /// Builds the Controller service for this cloud, with all capabilities that the cloud supports.
    pub(crate) fn service(self, remote: Remote) -> ControllerService<Self> {
        let kind = Kind::disk(["xfs", "ext4"]).raw_block().multi_node().size_unit(16 << 20);
        let service = ControllerService::new(self, kind).remote(remote).attachment();
        service.expansion().modification().volume_list().snapshots()
    }

    /// Fetches a volume or snapshot by its ID, or returns `None` if it does not exist. `kind` is
    /// `volumes` or `snapshots`.
    async fn get(&self, kind: &str, id: &str, call: &Call) -> Result<Option<Item>> {
        match self.send(Method::GET, &[kind, id], &json!({}), &call.secrets).await {
            Err(error) if error.code() == Code::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Fetches all pages of the volumes or snapshots that match `query`.
    async fn list(&self, kind: &str, mut query: Value, call: &Call) -> Result<Vec<Item>> {
        let mut all = Vec::new();
        loop {
            let page: Page = self.send(Method::GET, &[kind], &query, &call.secrets).await?;
            all.extend(page.items);
            let Some(next) = page.next else { return Ok(all) };
            query["page"] = next.into();
        }
    }

    /// Returns whether a new volume has no data, so that a node may format it.
    async fn is_blank(&self, new: &NewDisk, call: &Call) -> Result<bool> {
        let Some(id) = new.origin.id() else { return Ok(true) };
        let snapshot = self.get("snapshots", id, call).await?;
        let snapshot =
            snapshot.ok_or_else(|| Status::unavailable(format!("{id} is not visible")))?;
        Ok(snapshot.labels.get("record").is_some_and(|record| record == "blank"))
    }

    /// Sends a request that changes or deletes a volume or snapshot, and ignores the response body.
    async fn change(&self, method: Method, path: &[&str], body: Value, call: &Call) -> Result<()> {
        self.send::<Value>(method, path, &body, &call.secrets).await.map(drop)
    }
}

#[tonic::async_trait]
impl Volumes for Cloud {
    type Parameters = Class;

    async fn volume_id(&self, name: &str, call: &Call) -> Result<Option<String>> {
        Ok(self.list("volumes", json!({"name": name}), call).await?.pop().map(|item| item.id))
    }

    async fn find_volume(&self, id: &str, call: &Call) -> Result<Option<Volume>> {
        Ok(self.get("volumes", id, call).await?.map(to_volume))
    }

    async fn create_volume(&self, new: &NewDisk, call: &Call) -> Result<Volume> {
        let zone = new.topologies.first().and_then(|topology| topology.segments.get(ZONE));
        let iops = new.attributes::<Speed>()?.map(|speed| speed.iops);
        let record = if self.is_blank(new, call).await? { "blank" } else { "used" };
        let body = json!({
            "name": new.name, "token": new.idempotency_token, "size": new.size, "iops": iops,
            "zone": zone.unwrap_or(&self.zone), "snapshot": new.origin.id(),
            "labels": {"record": record},
        });
        self.send(Method::POST, &["volumes"], &body, &call.secrets).await.map(to_volume)
    }

    async fn delete_volume(&self, id: &str, call: &Call) -> Result<()> {
        self.change(Method::DELETE, &["volumes", id], json!({}), call).await
    }

    fn volume_context(&self, new: &NewDisk) -> Map {
        new.parameters.cache.iter().map(|cache| ("cache".into(), cache.clone())).collect()
    }
}

#[tonic::async_trait]
impl Attachment for Cloud {
    async fn attach_volume(
        &self,
        disk: &Volume,
        node: &str,
        _: &Access,
        call: &Call,
    ) -> Result<Map> {
        let body = json!({"server": node, "cache": disk.context.get("cache")});
        self.change(Method::POST, &["volumes", &disk.id, "attach"], body, call).await?;
        Ok(Map::new())
    }

    async fn detach_volume(&self, disk: &Volume, node: &str, call: &Call) -> Result<()> {
        let path = ["volumes", &disk.id, "detach"];
        self.change(Method::POST, &path, json!({"server": node}), call).await
    }
}

#[tonic::async_trait]
impl Expansion for Cloud {
    async fn expand_volume(&self, disk: &Volume, size: u64, call: &Call) -> Result<u64> {
        let path = ["volumes", &disk.id, "resize"];
        self.change(Method::POST, &path, json!({"size": size}), call).await.map(|()| size)
    }
}

#[tonic::async_trait]
impl Modification for Cloud {
    type Attributes = Speed;

    async fn modify_volume(&self, disk: &Volume, speed: &Speed, call: &Call) -> Result<()> {
        self.change(Method::PATCH, &["volumes", &disk.id], json!({"iops": speed.iops}), call).await
    }
}

#[tonic::async_trait]
impl Snapshots for Cloud {
    type SnapshotParameters = ();

    async fn snapshot_id(&self, name: &str, _: &str, call: &Call) -> Result<Option<String>> {
        Ok(self.list("snapshots", json!({"name": name}), call).await?.pop().map(|item| item.id))
    }

    async fn find_snapshot(&self, id: &str, call: &Call) -> Result<Option<Snapshot>> {
        Ok(self.get("snapshots", id, call).await?.map(to_snapshot))
    }

    async fn create_snapshot(
        &self,
        new: &NewDiskSnapshot,
        source: &Volume,
        call: &Call,
    ) -> Result<Snapshot> {
        // The cloud copies the record at the same moment as the data. A record that the driver has
        // read earlier could say `blank` for a volume that a pod has used since.
        let body = json!({
            "name": new.name, "token": new.idempotency_token, "volume": source.id,
            "copy_labels": true,
        });
        self.send(Method::POST, &["snapshots"], &body, &call.secrets).await.map(to_snapshot)
    }

    async fn delete_snapshot(&self, id: &str, call: &Call) -> Result<()> {
        self.change(Method::DELETE, &["snapshots", id], json!({}), call).await
    }

    async fn restore_snapshot(&self, new: &NewDisk, _: &Snapshot, call: &Call) -> Result<Volume> {
        self.create_volume(new, call).await
    }
}

#[tonic::async_trait]
impl VolumeList for Cloud {
    async fn list_volumes(&self, call: &Call) -> Result<Vec<Volume>> {
        Ok(self.list("volumes", json!({}), call).await?.into_iter().map(to_volume).collect())
    }
}
