//! Defines a driver for the simulated cloud that uses only the basic API of this crate.

use std::time::UNIX_EPOCH;

use csi_volumes::*;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Code;

use super::api::{Cloud, Map, Method, Result};

/// A minimal driver for the simulated cloud. It does not tell the Controller service to wait for
/// the cloud's changes (with `ControllerService::remote`), and sends each request without checking
/// the state of the volume first.
pub(super) struct PlainDriver(Cloud);

/// A volume or snapshot in a response of the simulated cloud.
#[derive(Deserialize)]
struct CloudObject {
    id: String,
    status: String,
    size: u64,
    servers: Vec<String>,
    volume: Option<String>,
}

pub(super) fn service(cloud: Cloud) -> ControllerService<PlainDriver> {
    let service = ControllerService::new(PlainDriver(cloud), Kind::disk(["ext4"]).multi_node());
    service.attachment().expansion().modification().snapshots()
}

fn to_volume(item: CloudObject) -> Volume {
    match &*item.status {
        "available" => Volume::finished(item.id, item.size),
        _ => Volume::unfinished(item.id),
    }
}

fn to_snapshot(item: CloudObject) -> Snapshot {
    match &*item.status {
        "available" => Snapshot::finished(item.id, item.volume.unwrap(), item.size, UNIX_EPOCH),
        _ => Snapshot::unfinished(item.id),
    }
}

impl PlainDriver {
    async fn send(&self, method: Method, path: &[&str], body: Value) -> Result<CloudObject> {
        self.0.send(method, path, &body, &Map::new()).await
    }

    /// Fetches a volume or snapshot by its ID, or returns `None` after NOT_FOUND.
    async fn get(&self, kind: &str, id: &str) -> Result<Option<CloudObject>> {
        match self.send(Method::GET, &[kind, id], json!({})).await {
            Err(error) if error.code() == Code::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Returns the ID of the first volume or snapshot with this name.
    async fn search(&self, kind: &str, name: &str) -> Result<Option<String>> {
        let page: Value =
            self.0.send(Method::GET, &[kind], &json!({"name": name}), &Map::new()).await?;
        Ok(page["items"][0]["id"].as_str().map(Into::into))
    }
}

#[tonic::async_trait]
impl Volumes for PlainDriver {
    type Parameters = ();

    async fn volume_id(&self, name: &str, _: &Call) -> Result<Option<String>> {
        self.search("volumes", name).await
    }

    async fn find_volume(&self, id: &str, _: &Call) -> Result<Option<Volume>> {
        Ok(self.get("volumes", id).await?.map(to_volume))
    }

    async fn create_volume(&self, new: &NewVolume, _: &Call) -> Result<Volume> {
        let snapshot = if let Origin::Snapshot(id) = &new.origin { Some(id) } else { None };
        let body = json!({"name": new.name, "size": new.size, "snapshot": snapshot});
        self.send(Method::POST, &["volumes"], body).await.map(to_volume)
    }

    async fn delete_volume(&self, id: &str, _: &Call) -> Result<()> {
        self.send(Method::DELETE, &["volumes", id], json!({})).await.map(drop)
    }
}

#[tonic::async_trait]
impl Attachment for PlainDriver {
    async fn attach_volume(&self, disk: &Volume, node: &str, _: &Access, _: &Call) -> Result<Map> {
        self.send(Method::POST, &["volumes", &disk.id, "attach"], json!({"server": node})).await?;
        Ok(Map::new())
    }

    async fn detach_volume(&self, disk: &Volume, node: &str, _: &Call) -> Result<()> {
        let path = ["volumes", &disk.id, "detach"];
        self.send(Method::POST, &path, json!({"server": node})).await.map(drop)
    }

    async fn attached_nodes(&self, disk: &Volume, _: &Call) -> Result<Vec<String>> {
        Ok(self.send(Method::GET, &["volumes", &disk.id], json!({})).await?.servers)
    }
}

#[tonic::async_trait]
impl Expansion for PlainDriver {
    async fn expand_volume(&self, disk: &Volume, size: u64, _: &Call) -> Result<u64> {
        let path = ["volumes", &disk.id, "resize"];
        Ok(self.send(Method::POST, &path, json!({"size": size})).await?.size)
    }
}

#[tonic::async_trait]
impl Modification for PlainDriver {
    type Attributes = Map;

    async fn modify_volume(&self, disk: &Volume, speed: &Map, _: &Call) -> Result<()> {
        let body = json!({"iops": speed["iops"].parse::<u32>().unwrap()});
        self.send(Method::PATCH, &["volumes", &disk.id], body).await.map(drop)
    }
}

#[tonic::async_trait]
impl Snapshots for PlainDriver {
    type SnapshotParameters = ();

    async fn snapshot_id(&self, name: &str, _: &str, _: &Call) -> Result<Option<String>> {
        self.search("snapshots", name).await
    }

    async fn find_snapshot(&self, id: &str, _: &Call) -> Result<Option<Snapshot>> {
        Ok(self.get("snapshots", id).await?.map(to_snapshot))
    }

    async fn create_snapshot(
        &self,
        new: &NewSnapshot,
        source: &Volume,
        _: &Call,
    ) -> Result<Snapshot> {
        let body = json!({"name": new.name, "volume": source.id});
        self.send(Method::POST, &["snapshots"], body).await.map(to_snapshot)
    }

    async fn delete_snapshot(&self, id: &str, _: &Call) -> Result<()> {
        self.send(Method::DELETE, &["snapshots", id], json!({})).await.map(drop)
    }

    async fn restore_snapshot(&self, new: &NewVolume, _: &Snapshot, call: &Call) -> Result<Volume> {
        self.create_volume(new, call).await
    }
}
