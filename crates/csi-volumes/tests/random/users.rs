//! The lives of PVCs, and what has to be true after each call.

use std::pin::Pin;
use std::time::Duration;

use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_identity::proto::csi::v1::*;
use fastrand::Rng;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Code::{FailedPrecondition, Internal, InvalidArgument, ResourceExhausted};

use super::backend::Item;
use super::sidecars::{Rpc, Sidecars, backoff, is_final};
use crate::{MIB, from_snapshot, map, range, request, used_as};

/// After the end of the faults.
const RECOVERY: Duration = Duration::from_secs(3 * 3600);
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const FOR_EVER: u32 = u32::MAX;
const TRUE_SUCCESS: &str = "a call succeeds only when the cloud has done its work";

macro_rules! rpc {
    ($method:ident $(, $code:ident)*) => {
        &Rpc {
            name: stringify!($method),
            method: |service, request| service.$method(request),
            final_codes: &[$($code),*],
        }
    };
}

pub(super) async fn run(sidecars: &Sidecars) {
    let (backend, mut pvcs) = (&sidecars.backend, JoinSet::new());
    let plan = backend.plan();
    for number in 0..plan.pvcs {
        let rng = Rng::with_seed(plan.seed * 10 + number);
        pvcs.spawn(User { sidecars: sidecars.clone(), rng }.pvc(format!("pvc-{number}"), None));
    }
    let has_ended = timeout(plan.trouble + RECOVERY, pvcs.join_all()).await.is_ok();
    backend.check(has_ended, "all work ends after the faults");
    sleep(RECOVERY).await;
    backend.log(format!("left: {:?}", backend.finally()));
    backend.check(backend.finally().is_empty(), "nothing is left at the end");
}

struct User {
    sidecars: Sidecars,
    rng: Rng,
}

impl User {
    fn pvc(
        mut self,
        name: String,
        from: Option<Snapshot>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let is_shared = self.rng.u8(..4) == 0;
            let mode = if is_shared { Mode::MultiNodeReaderOnly } else { Mode::SingleNodeWriter };
            let Some(volume) = self.create(&name, from.as_ref(), mode).await else { return };
            let (id, mut work) = (volume.volume_id, JoinSet::new());
            for node in &NODES[..if is_shared { 3 } else { 1 }] {
                work.spawn(self.fork().pods(id.clone(), is_shared.then_some(node), mode));
            }
            if self.rng.bool() {
                work.spawn(self.fork().edit(id.clone(), volume.capacity_bytes + 64 * MIB));
            }
            if from.is_none() && self.rng.bool() {
                work.spawn(self.fork().snapshot(format!("snapshot-of-{name}"), id.clone()));
            }
            work.join_all().await;
            self.sidecars.retry(rpc!(delete_volume), &id, delete(&id), FOR_EVER).await;
            self.check(self.finally(&id).is_none(), TRUE_SUCCESS);
        })
    }

    /// None if the PVC is deleted before it has a volume.
    async fn create(&mut self, name: &str, from: Option<&Snapshot>, mode: Mode) -> Option<Volume> {
        let size = from.map_or(0, |it| it.size_bytes) + 320 * MIB;
        let mut message = CreateVolumeRequest {
            capacity_range: range(size),
            volume_capabilities: vec![used_as("", mode)],
            volume_content_source: from.and_then(|it| from_snapshot(&it.snapshot_id)),
            ..request(name)
        };
        if let Some(iops) = self.rng.choice([None, None, Some("100"), Some("99999")]).unwrap() {
            message.mutable_parameters = map("iops", iops);
        }
        let (patience, mut failures) = (self.patience(), 0);
        self.pause().await;
        loop {
            let rpc = rpc!(create_volume, InvalidArgument, ResourceExhausted, Internal);
            match self.sidecars.call(rpc, name, message.clone()).await {
                Ok(CreateVolumeResponse { volume }) => {
                    let (volume, named) = (volume?, self.named(name));
                    self.check(named.len() == 1, "one volume or snapshot for each name");
                    let is_ready = |it: Item| it.status == "available" && it.size >= size as u64;
                    let now = self.sidecars.backend.now(&volume.volume_id);
                    self.check(now.is_some_and(is_ready), TRUE_SUCCESS);
                    // The response is lost on its way to the PV.
                    if self.rng.u8(..5) > 0 {
                        return Some(volume);
                    }
                }
                Err(error) if is_final(&error) => {
                    self.check(self.named(name).is_empty(), "nothing leaks after a final error");
                    if failures >= patience {
                        return None;
                    }
                }
                Err(_) => {}
            }
            backoff(failures).await;
            failures += 1;
            // Somebody corrects the VolumeAttributesClass.
            if failures == 8 {
                message.mutable_parameters.clear();
            }
        }
    }

    /// Pods use the volume one after the other, on this node or on any.
    async fn pods(mut self, id: String, node: Option<&'static &'static str>, mode: Mode) {
        for _ in 0..self.rng.u8(..3) {
            let index = self.rng.usize(..NODES.len());
            let (node, other) =
                (node.map_or(NODES[index], |it| it), NODES[(index + 1) % NODES.len()]);
            self.pause().await;
            let attempts = self.patience().min(12) + 1;
            if self.attach(&id, node, mode, attempts).await {
                self.sidecars.backend.set_in_use(&id, node, true);
                if mode == Mode::SingleNodeWriter && self.rng.bool() {
                    let is_attached = self.attach(&id, other, mode, 1).await;
                    self.check(!is_attached, "a volume for one node is not attached to two");
                    self.detach(&id, other).await;
                }
                // Somebody has removed the finalizers of the PV.
                if self.rng.bool() {
                    let rpc = rpc!(delete_volume, FailedPrecondition);
                    let is_deleted = self.sidecars.call(rpc, &id, delete(&id)).await.is_ok();
                    self.check(!is_deleted, "nothing attached is deleted");
                }
                self.pause().await;
                self.sidecars.backend.set_in_use(&id, node, false);
            }
            self.detach(&id, node).await;
        }
    }

    async fn attach(&self, id: &str, node: &str, mode: Mode, attempts: u32) -> bool {
        let message = ControllerPublishVolumeRequest {
            volume_id: id.into(),
            node_id: node.into(),
            volume_capability: Some(used_as("", mode)),
            ..Default::default()
        };
        let rpc = rpc!(controller_publish_volume, FailedPrecondition, ResourceExhausted);
        let is_ok =
            self.sidecars.retry(rpc, &format!("{id} {node}"), message, attempts).await.is_some();
        let has_node = |item: Item| item.servers.iter().any(|server| server == node);
        self.check(!is_ok || self.sidecars.backend.now(id).is_some_and(has_node), TRUE_SUCCESS);
        is_ok
    }

    async fn detach(&self, id: &str, node: &str) {
        let (volume_id, node_id) = (id.into(), node.into());
        let message = ControllerUnpublishVolumeRequest { volume_id, node_id, ..Default::default() };
        let rpc = rpc!(controller_unpublish_volume);
        self.sidecars.retry(rpc, &format!("{id} {node}"), message, FOR_EVER).await;
        let mut versions = self.sidecars.backend.now(id).into_iter().chain(self.finally(id));
        self.check(versions.all(|item| item.servers.iter().all(|it| it != node)), TRUE_SUCCESS);
    }

    /// Expands and modifies the volume.
    async fn edit(mut self, id: String, size: i64) {
        self.pause().await;
        let (volume_id, capacity_range) = (id.clone(), range(size));
        let message =
            ControllerExpandVolumeRequest { volume_id, capacity_range, ..Default::default() };
        for _ in 0..self.rng.u8(1..=2) {
            self.sidecars
                .retry(rpc!(controller_expand_volume), &id, message.clone(), FOR_EVER)
                .await;
            let now = self.sidecars.backend.now(&id);
            self.check(now.is_some_and(|item| item.size == size as u64), TRUE_SUCCESS);
        }
        let (volume_id, mutable_parameters) = (id.clone(), map("iops", "200"));
        let message =
            ControllerModifyVolumeRequest { volume_id, mutable_parameters, ..Default::default() };
        self.sidecars.retry(rpc!(controller_modify_volume), &id, message, FOR_EVER).await;
    }

    /// Takes a snapshot, restores it if it becomes ready, and deletes it.
    async fn snapshot(mut self, name: String, source_volume_id: String) {
        let message =
            CreateSnapshotRequest { name: name.clone(), source_volume_id, ..Default::default() };
        let (patience, mut known) = (self.patience().min(12), None::<Snapshot>);
        self.pause().await;
        for failures in 0.. {
            let rpc = rpc!(create_snapshot, ResourceExhausted, Internal);
            match self.sidecars.call(rpc, &name, message.clone()).await {
                Ok(CreateSnapshotResponse { snapshot }) => {
                    let snapshot = snapshot.unwrap();
                    let is_same =
                        known.as_ref().is_none_or(|it| it.snapshot_id == snapshot.snapshot_id);
                    let is_only = is_same && self.named(&name).len() == 1;
                    self.check(is_only, "one volume or snapshot for each name");
                    let status =
                        self.sidecars.backend.now(&snapshot.snapshot_id).map(|it| it.status);
                    self.check(!snapshot.ready_to_use || status == Some("available"), TRUE_SUCCESS);
                    if known.insert(snapshot).ready_to_use || failures >= patience {
                        break;
                    }
                }
                Err(error) if is_final(&error) => {
                    let is_known = known.is_some() || self.named(&name).is_empty();
                    self.check(is_known, "nothing leaks after a final error");
                    if failures >= patience {
                        break;
                    }
                }
                Err(_) => {}
            }
            backoff(failures).await;
        }
        let Some(snapshot) = known else { return };
        let id = snapshot.snapshot_id.clone();
        if snapshot.ready_to_use {
            self.fork().pvc(format!("pvc-from-{name}"), Some(snapshot)).await;
        }
        let message = DeleteSnapshotRequest { snapshot_id: id.clone(), ..Default::default() };
        self.sidecars.retry(rpc!(delete_snapshot), &id, message, FOR_EVER).await;
        self.check(self.finally(&id).is_none(), TRUE_SUCCESS);
    }

    fn fork(&mut self) -> Self {
        Self { sidecars: self.sidecars.clone(), rng: self.rng.fork() }
    }

    /// The failures after which the user deletes the object.
    fn patience(&mut self) -> u32 {
        self.rng.choice([0, 2, FOR_EVER, FOR_EVER]).unwrap()
    }

    async fn pause(&mut self) {
        sleep(Duration::from_secs(self.rng.choice([0, 0, 1, 20]).unwrap())).await;
    }

    fn named(&self, name: &str) -> Vec<Item> {
        self.sidecars.backend.finally().into_iter().filter(|item| item.name == name).collect()
    }

    fn finally(&self, id: &str) -> Option<Item> {
        self.sidecars.backend.finally().into_iter().find(|item| item.id == id)
    }

    fn check(&self, holds: bool, invariant: &'static str) {
        self.sidecars.backend.check(holds, invariant);
    }
}

fn delete(id: &str) -> DeleteVolumeRequest {
    DeleteVolumeRequest { volume_id: id.into(), ..Default::default() }
}
