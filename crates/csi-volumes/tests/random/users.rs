//! Simulates users who create, use and delete PVCs, and checks the invariants after each call.

use std::pin::Pin;
use std::time::Duration;

use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_identity::proto::csi::v1::*;
use fastrand::Rng;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::backend::CloudObject;
use super::provisioning::{NO_LEAK, ONE_FOR_EACH_NAME, Provisioning, SUCCESS_MEANS_DONE};
use super::sidecars::{STUCK_STATUS, Sidecars, is_final, rpc};
use crate::{MIB, at_least, capability, create_request, from_snapshot, string_map};

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
/// A number of attempts or failures that is never reached, so that a call is retried until it
/// succeeds.
const UNLIMITED: u32 = u32::MAX;

/// Simulates all PVCs from their creation to their deletion. Then checks that every PVC was handled
/// in time, and that no volume or snapshot is left, except reported leaks.
pub(super) async fn run(sidecars: &Sidecars) {
    let backend = &sidecars.backend;
    let mut pvcs = JoinSet::new();
    let plan = backend.plan();
    for number in 0..plan.pvcs {
        let rng = Rng::with_seed(plan.seed * 10 + number);
        pvcs.spawn(User { sidecars: sidecars.clone(), rng }.run_pvc(format!("pvc-{number}"), None));
    }
    let recovery = plan.backoff[0] * 200 + plan.backoff[1] * 36;
    let has_ended = timeout(plan.fault_period + recovery, pvcs.join_all()).await.is_ok();
    backend.check(has_ended, "all work ends after the faults");
    sleep(recovery).await;
    backend.log(format!("left: {:?}", backend.final_objects()));
    backend.check(backend.unreported_objects().is_empty(), "nothing is left at the end");
}

/// A simulated user who makes random choices for a PVC, its pods or its snapshot.
struct User {
    sidecars: Sidecars,
    rng: Rng,
}

impl User {
    /// Creates a PVC, uses it with pods, may expand it and take a snapshot of it, and then deletes
    /// it. With `source`, the PVC is restored from that snapshot.
    fn run_pvc(
        mut self,
        name: String,
        source: Option<Snapshot>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let is_shared = self.rng.u8(..4) == 0;
            let mode = if is_shared { Mode::MultiNodeReaderOnly } else { Mode::SingleNodeWriter };
            let size = source.as_ref().map_or(0, |snapshot| snapshot.size_bytes) + 320 * MIB;
            let message = CreateVolumeRequest {
                capacity_range: at_least(size),
                volume_capabilities: vec![capability("", mode)],
                volume_content_source: source
                    .as_ref()
                    .and_then(|source| from_snapshot(&source.snapshot_id)),
                ..create_request(&name)
            };
            let Self { sidecars, rng } = self.fork();
            let mut provisioning = Provisioning { sidecars, rng, message };
            self.random_delay().await;
            let Some(id) = provisioning.run(self.choose_max_failures()).await else { return };
            let mut work = JoinSet::new();
            for node in &NODES[..if is_shared { 3 } else { 1 }] {
                work.spawn(self.fork().run_pods(id.clone(), is_shared.then_some(node), mode));
            }
            if self.rng.bool() {
                work.spawn(self.fork().expand_and_modify(id.clone(), size + 64 * MIB));
            }
            if source.is_none() && self.rng.bool() {
                work.spawn(self.fork().run_snapshot(format!("snapshot-of-{name}"), id.clone()));
            }
            work.join_all().await;
            if self.rng.f64() < self.sidecars.backend.plan().operator {
                provisioning.repeat(&id).await;
            }
            self.sidecars.backend.set_referenced(&id, false);
            self.sidecars.retry(rpc!(delete_volume), &id, delete_request(&id), UNLIMITED).await;
            self.check(self.final_object(&id).is_none(), SUCCESS_MEANS_DONE);
        })
    }

    /// Runs up to two pods one after another, each of which attaches and then detaches the volume.
    /// The pods run on `node`, or on random nodes if it is `None`.
    async fn run_pods(mut self, id: String, node: Option<&'static &'static str>, mode: Mode) {
        let backend = self.sidecars.backend.clone();
        if node.is_none() && backend.fault_happens(backend.plan().deleted_machine) {
            self.pod_on_deleted_machine(&id, mode).await;
        }
        for _ in 0..self.rng.u8(..3) {
            let index = self.rng.usize(..NODES.len());
            let node = node.copied().unwrap_or(NODES[index]);
            let other_node = NODES[(index + 1) % NODES.len()];
            self.random_delay().await;
            let attempts = self.choose_max_failures().min(12) + 1;
            if self.attach(&id, node, mode, attempts).await {
                self.sidecars.backend.set_in_use(&id, node, true);
                if mode == Mode::SingleNodeWriter && self.rng.bool() {
                    let is_attached = self.attach(&id, other_node, mode, 1).await;
                    self.check(!is_attached, "a volume for one node is not attached to two");
                    self.detach(&id, other_node).await;
                }
                // Somebody has removed the finalizers of the PV.
                if self.rng.bool() {
                    let rpc = rpc!(delete_volume, FailedPrecondition);
                    let is_deleted =
                        self.sidecars.call(rpc, &id, delete_request(&id)).await.is_ok();
                    self.check(!is_deleted, "nothing attached is deleted");
                }
                self.random_delay().await;
                self.sidecars.backend.set_in_use(&id, node, false);
                if backend.fault_happens(backend.plan().stuck_volume) {
                    backend.edit(&id, STUCK_STATUS, Duration::from_secs(200), |_| {});
                }
            }
            self.detach(&id, node).await;
        }
    }

    /// Simulates a pod whose machine is deleted: attaches the volume to a new machine, deletes the
    /// machine, and retries the detach until it succeeds.
    ///
    /// The cloud keeps showing the volume as attached, so the detach first fails with NOT_FOUND. A
    /// simulated administrator then removes the attachment by hand.
    async fn pod_on_deleted_machine(&self, id: &str, mode: Mode) {
        let backend = &self.sidecars.backend;
        let node = format!("spot-for-{id}");
        self.attach(id, &node, mode, UNLIMITED).await;
        backend.delete_server(&node);
        for failures in 0.. {
            let rpc = rpc!(controller_unpublish_volume, NotFound);
            match self.sidecars.call(rpc, &format!("{id} {node}"), detach_request(id, &node)).await
            {
                Ok(_) => break,
                Err(error) if error.code() == Code::NotFound => {
                    backend.edit(id, "detaching", Duration::ZERO, |item| item.servers.clear());
                }
                Err(_) => self.check(failures < 30, "a detach from a deleted machine ends"),
            }
            self.sidecars.backoff(failures).await;
        }
        self.check(
            self.final_object(id).is_none_or(|item| item.servers.is_empty()),
            SUCCESS_MEANS_DONE,
        );
    }

    /// Tries to attach a volume to a node up to `attempts` times, and returns whether that
    /// succeeded. After a success, the cloud must show the attachment.
    async fn attach(&self, id: &str, node: &str, mode: Mode, attempts: u32) -> bool {
        let message = ControllerPublishVolumeRequest {
            volume_id: id.into(),
            node_id: node.into(),
            volume_capability: Some(capability("", mode)),
            ..Default::default()
        };
        let rpc = rpc!(controller_publish_volume, FailedPrecondition, ResourceExhausted);
        let is_ok =
            self.sidecars.retry(rpc, &format!("{id} {node}"), message, attempts).await.is_some();
        let has_node = |item: CloudObject| item.servers.iter().any(|server| server == node);
        self.check(
            !is_ok || self.sidecars.backend.current_object(id).is_some_and(has_node),
            SUCCESS_MEANS_DONE,
        );
        is_ok
    }

    /// Retries a detach until it succeeds, and checks that the volume is then really detached from
    /// the node.
    async fn detach(&self, id: &str, node: &str) {
        let rpc = rpc!(controller_unpublish_volume);
        self.sidecars
            .retry(rpc, &format!("{id} {node}"), detach_request(id, node), UNLIMITED)
            .await;
        let mut versions =
            self.sidecars.backend.current_object(id).into_iter().chain(self.final_object(id));
        self.check(
            versions.all(|item| item.servers.iter().all(|server| server != node)),
            SUCCESS_MEANS_DONE,
        );
    }

    /// Expands the volume to `size` bytes and checks its new size, and then changes its IOPS.
    async fn expand_and_modify(mut self, id: String, size: i64) {
        self.random_delay().await;
        let volume_id = id.clone();
        let capacity_range = at_least(size);
        let message =
            ControllerExpandVolumeRequest { volume_id, capacity_range, ..Default::default() };
        for _ in 0..self.rng.u8(1..=2) {
            self.sidecars
                .retry(rpc!(controller_expand_volume), &id, message.clone(), UNLIMITED)
                .await;
            let now = self.sidecars.backend.current_object(&id);
            self.check(now.is_some_and(|item| item.size == size as u64), SUCCESS_MEANS_DONE);
        }
        let volume_id = id.clone();
        let mutable_parameters = string_map("iops", "200");
        let message =
            ControllerModifyVolumeRequest { volume_id, mutable_parameters, ..Default::default() };
        self.sidecars.retry(rpc!(controller_modify_volume), &id, message, UNLIMITED).await;
    }

    /// Takes a snapshot, restores it if it becomes ready, and deletes it.
    async fn run_snapshot(mut self, name: String, source_volume_id: String) {
        let backend = self.sidecars.backend.clone();
        let mut message =
            CreateSnapshotRequest { name: name.clone(), source_volume_id, ..Default::default() };
        if backend.fault_happens(backend.plan().wrong_secret) {
            message.secrets = string_map("token", "wrong");
        }
        let max_failures = self.choose_max_failures().min(12);
        let mut known = None::<Snapshot>;
        self.random_delay().await;
        for failures in 0.. {
            let rpc = rpc!(create_snapshot, ResourceExhausted, Internal, Unauthenticated);
            match self.sidecars.call(rpc, &name, message.clone()).await {
                Ok(CreateSnapshotResponse { snapshot }) => {
                    let snapshot = snapshot.unwrap();
                    let is_same = known
                        .as_ref()
                        .is_none_or(|known| known.snapshot_id == snapshot.snapshot_id);
                    self.check(is_same, ONE_FOR_EACH_NAME);
                    backend.check_no_other_object(
                        &name,
                        Some(&snapshot.snapshot_id),
                        ONE_FOR_EACH_NAME,
                    );
                    backend.set_referenced(&snapshot.snapshot_id, true);
                    let status = self
                        .sidecars
                        .backend
                        .current_object(&snapshot.snapshot_id)
                        .map(|item| item.status);
                    self.check(
                        !snapshot.ready_to_use || status == Some("available"),
                        SUCCESS_MEANS_DONE,
                    );
                    if known.insert(snapshot).ready_to_use || failures >= max_failures {
                        break;
                    }
                }
                Err(error) if is_final(&error) => {
                    backend.check_no_other_object(
                        &name,
                        known.as_ref().map(|known| &*known.snapshot_id),
                        NO_LEAK,
                    );
                    message.secrets.clear();
                    if failures >= max_failures {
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
            self.fork().run_pvc(format!("pvc-from-{name}"), Some(snapshot)).await;
        }
        backend.set_referenced(&id, false);
        let message = DeleteSnapshotRequest { snapshot_id: id.clone(), ..Default::default() };
        self.sidecars.retry(rpc!(delete_snapshot), &id, message, UNLIMITED).await;
        self.check(self.final_object(&id).is_none(), SUCCESS_MEANS_DONE);
    }

    /// Returns another simulated user with its own random number generator, for a task that runs
    /// concurrently.
    fn fork(&mut self) -> Self {
        Self { sidecars: self.sidecars.clone(), rng: self.rng.fork() }
    }

    /// Chooses at random after how many failed calls the simulated user gives up and deletes the
    /// PVC, pod or VolumeSnapshot.
    fn choose_max_failures(&mut self) -> u32 {
        self.rng.choice([0, 2, UNLIMITED, UNLIMITED]).unwrap()
    }

    /// Sleeps for a random time of up to 20 seconds.
    async fn random_delay(&mut self) {
        sleep(Duration::from_secs(self.rng.choice([0, 0, 1, 20]).unwrap())).await;
    }

    /// Returns the volume or snapshot with this ID as it will be after the cloud has finished its
    /// running changes.
    fn final_object(&self, id: &str) -> Option<CloudObject> {
        self.sidecars.backend.final_objects().into_iter().find(|item| item.id == id)
    }

    /// Records a violation of `invariant` unless `holds` is true.
    fn check(&self, holds: bool, invariant: &'static str) {
        self.sidecars.backend.check(holds, invariant);
    }
}

fn delete_request(id: &str) -> DeleteVolumeRequest {
    DeleteVolumeRequest { volume_id: id.into(), ..Default::default() }
}

fn detach_request(id: &str, node: &str) -> ControllerUnpublishVolumeRequest {
    ControllerUnpublishVolumeRequest {
        volume_id: id.into(),
        node_id: node.into(),
        ..Default::default()
    }
}
