//! The lives of PVCs, and what has to be true after each call.

use std::pin::Pin;
use std::time::Duration;

use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_identity::proto::csi::v1::*;
use fastrand::Rng;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::backend::Item;
use super::provisioning::{NO_LEAK, ONE_FOR_EACH_NAME, Provisioning, TRUE_SUCCESS};
use super::sidecars::{STUCK, Sidecars, is_final, rpc};
use crate::{MIB, from_snapshot, map, range, request, used_as};

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const FOR_EVER: u32 = u32::MAX;

pub(super) async fn run(sidecars: &Sidecars) {
    let (backend, mut pvcs) = (&sidecars.backend, JoinSet::new());
    let plan = backend.plan();
    for number in 0..plan.pvcs {
        let rng = Rng::with_seed(plan.seed * 10 + number);
        pvcs.spawn(User { sidecars: sidecars.clone(), rng }.pvc(format!("pvc-{number}"), None));
    }
    let recovery = plan.backoff[0] * 200 + plan.backoff[1] * 36;
    let has_ended = timeout(plan.trouble + recovery, pvcs.join_all()).await.is_ok();
    backend.check(has_ended, "all work ends after the faults");
    sleep(recovery).await;
    backend.log(format!("left: {:?}", backend.finally()));
    backend.check(backend.unreported().is_empty(), "nothing is left at the end");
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
            let size = from.as_ref().map_or(0, |snapshot| snapshot.size_bytes) + 320 * MIB;
            let message = CreateVolumeRequest {
                capacity_range: range(size),
                volume_capabilities: vec![used_as("", mode)],
                volume_content_source: from
                    .as_ref()
                    .and_then(|source| from_snapshot(&source.snapshot_id)),
                ..request(&name)
            };
            let Self { sidecars, rng } = self.fork();
            let mut provisioning = Provisioning { sidecars, rng, message };
            self.pause().await;
            let Some(id) = provisioning.run(self.patience()).await else { return };
            let mut work = JoinSet::new();
            for node in &NODES[..if is_shared { 3 } else { 1 }] {
                work.spawn(self.fork().pods(id.clone(), is_shared.then_some(node), mode));
            }
            if self.rng.bool() {
                work.spawn(self.fork().edit(id.clone(), size + 64 * MIB));
            }
            if from.is_none() && self.rng.bool() {
                work.spawn(self.fork().snapshot(format!("snapshot-of-{name}"), id.clone()));
            }
            work.join_all().await;
            if self.rng.f64() < self.sidecars.backend.plan().operator {
                provisioning.repeat(&id).await;
            }
            self.sidecars.backend.set_referenced(&id, false);
            self.sidecars.retry(rpc!(delete_volume), &id, delete(&id), FOR_EVER).await;
            self.check(self.finally(&id).is_none(), TRUE_SUCCESS);
        })
    }

    /// Pods use the volume one after the other, on this node or on any.
    async fn pods(mut self, id: String, node: Option<&'static &'static str>, mode: Mode) {
        let backend = self.sidecars.backend.clone();
        if node.is_none() && backend.fails(backend.plan().deleted_machine) {
            self.pod_on_deleted_machine(&id, mode).await;
        }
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
                if backend.fails(backend.plan().stuck_volume) {
                    backend.edit(&id, STUCK, Duration::from_secs(200), |_| {});
                }
            }
            self.detach(&id, node).await;
        }
    }

    /// The cloud lists the machine until an operator sees the error and removes the attachment.
    async fn pod_on_deleted_machine(&self, id: &str, mode: Mode) {
        let (backend, node) = (&self.sidecars.backend, format!("spot-for-{id}"));
        self.attach(id, &node, mode, FOR_EVER).await;
        backend.delete_server(&node);
        for failures in 0.. {
            let rpc = rpc!(controller_unpublish_volume, NotFound);
            match self.sidecars.call(rpc, &format!("{id} {node}"), detach(id, &node)).await {
                Ok(_) => break,
                Err(error) if error.code() == Code::NotFound => {
                    backend.edit(id, "detaching", Duration::ZERO, |item| item.servers.clear());
                }
                Err(_) => self.check(failures < 30, "a detach from a deleted machine ends"),
            }
            self.sidecars.backoff(failures).await;
        }
        self.check(self.finally(id).is_none_or(|item| item.servers.is_empty()), TRUE_SUCCESS);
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
        let rpc = rpc!(controller_unpublish_volume);
        self.sidecars.retry(rpc, &format!("{id} {node}"), detach(id, node), FOR_EVER).await;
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
        let backend = self.sidecars.backend.clone();
        let mut message =
            CreateSnapshotRequest { name: name.clone(), source_volume_id, ..Default::default() };
        if backend.fails(backend.plan().wrong_secret) {
            message.secrets = map("token", "wrong");
        }
        let (patience, mut known) = (self.patience().min(12), None::<Snapshot>);
        self.pause().await;
        for failures in 0.. {
            let rpc = rpc!(create_snapshot, ResourceExhausted, Internal, Unauthenticated);
            match self.sidecars.call(rpc, &name, message.clone()).await {
                Ok(CreateSnapshotResponse { snapshot }) => {
                    let snapshot = snapshot.unwrap();
                    let is_same =
                        known.as_ref().is_none_or(|it| it.snapshot_id == snapshot.snapshot_id);
                    self.check(is_same, ONE_FOR_EACH_NAME);
                    backend.check_only(&name, Some(&snapshot.snapshot_id), ONE_FOR_EACH_NAME);
                    backend.set_referenced(&snapshot.snapshot_id, true);
                    let status =
                        self.sidecars.backend.now(&snapshot.snapshot_id).map(|it| it.status);
                    self.check(!snapshot.ready_to_use || status == Some("available"), TRUE_SUCCESS);
                    if known.insert(snapshot).ready_to_use || failures >= patience {
                        break;
                    }
                }
                Err(error) if is_final(&error) => {
                    backend.check_only(
                        &name,
                        known.as_ref().map(|known| &*known.snapshot_id),
                        NO_LEAK,
                    );
                    message.secrets.clear();
                    if failures >= patience {
                        break;
                    }
                }
                Err(_) => self.check(
                    message.secrets.is_empty() || failures < 20,
                    "a wrong secret is a final error",
                ),
            }
            self.sidecars.backoff(failures).await;
        }
        let Some(snapshot) = known else { return };
        let id = snapshot.snapshot_id.clone();
        if snapshot.ready_to_use {
            self.fork().pvc(format!("pvc-from-{name}"), Some(snapshot)).await;
        }
        backend.set_referenced(&id, false);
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

fn detach(id: &str, node: &str) -> ControllerUnpublishVolumeRequest {
    ControllerUnpublishVolumeRequest {
        volume_id: id.into(),
        node_id: node.into(),
        ..Default::default()
    }
}
