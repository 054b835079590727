//! Slow storage, in the situations that the randomized test does not reach. Time is simulated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use csi_identity::VolumeExpansion;
use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_volumes::{
    Access, Attachment, Call, Expansion, NewSnapshot, NewVolume, Remote, Snapshot, Snapshots,
    Volume, VolumeList, Volumes,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Request;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// The ID of a volume is `POOL/NAME`. A creation takes two steps if the class has `steps`.
#[derive(Clone, Default)]
struct Array(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    volumes: BTreeMap<String, Volume>,
    snapshot: Option<Snapshot>,
    /// How long the next calls of a method take.
    delays: HashMap<&'static str, Duration>,
    is_uninterrupted: bool,
    attach_context: HashMap<String, String>,
    calls: Vec<&'static str>,
}

type Class = HashMap<String, String>;

impl Array {
    /// With the volume `fast/a`.
    fn with_volume() -> Self {
        let (array, zone) =
            (Self::default(), Topology { segments: [("zone".into(), "a".into())].into() });
        let volume = Volume::finished("fast/a", 32 << 20).nodes([""; 0]).topologies([zone]);
        array.0.lock().volumes.insert("fast/a".into(), volume);
        array
    }

    fn service(&self) -> ControllerService<Self> {
        let kind = Kind::disk(["ext4"]).multi_node();
        ControllerService::new(self.clone(), kind)
            .attachment()
            .expansion()
            .snapshots()
            .volume_list()
    }

    fn remote(&self) -> ControllerService<Self> {
        self.service().remote(Remote::default().lag(Duration::ZERO))
    }

    fn delay(&self, method: &'static str, time: Duration) {
        self.0.lock().delays.insert(method, time);
    }

    fn count(&self, method: &str) -> usize {
        self.0.lock().calls.iter().filter(|it| **it == method).count()
    }

    async fn enter(&self, method: &'static str, call: &Call) {
        self.0.lock().calls.push(method);
        let wait = sleep(self.0.lock().delays.get(method).copied().unwrap_or_default());
        let is_uninterrupted = self.0.lock().is_uninterrupted;
        if is_uninterrupted { call.uninterrupted(wait).await } else { wait.await }
    }

    fn edit(&self, volume: &Volume, change: impl FnOnce(&mut Volume)) {
        change(self.0.lock().volumes.get_mut(&volume.id).unwrap());
    }
}

#[tonic::async_trait]
impl Volumes for Array {
    type Parameters = Class;

    async fn volume_id_for(
        &self,
        new: &NewVolume<Class>,
        _: &Call,
    ) -> Result<Option<String>, Status> {
        Ok(Some(format!("{}/{}", new.parameters["pool"], new.name)))
    }

    async fn find_volume(&self, id: &str, call: &Call) -> Result<Option<Volume>, Status> {
        self.enter("find", call).await;
        Ok(self.0.lock().volumes.get(id).cloned())
    }

    async fn create_volume(&self, new: &NewVolume<Class>, call: &Call) -> Result<Volume, Status> {
        let id = self.volume_id_for(new, call).await?.unwrap();
        let is_last = new.unfinished.is_some() || !new.parameters.contains_key("steps");
        let volume =
            if is_last { Volume::finished(&id, new.size) } else { Volume::unfinished(&id) };
        self.0.lock().volumes.insert(id, volume.clone());
        Ok(volume)
    }

    async fn delete_volume(&self, id: &str, _: &Call) -> Result<(), Status> {
        self.0.lock().volumes.remove(id);
        Ok(())
    }

    fn volume_context(&self, new: &NewVolume<Class>) -> Class {
        map("pool", &new.parameters["pool"])
    }
}

#[tonic::async_trait]
impl Attachment for Array {
    async fn attach_volume(
        &self,
        volume: &Volume,
        node: &str,
        _: &Access,
        call: &Call,
    ) -> Result<Class, Status> {
        self.enter("attach", call).await;
        self.edit(volume, |it| it.nodes.get_or_insert_default().push(node.into()));
        Ok(self.0.lock().attach_context.clone())
    }

    async fn detach_volume(&self, volume: &Volume, node: &str, call: &Call) -> Result<(), Status> {
        self.enter("detach", call).await;
        self.edit(volume, |it| it.nodes.get_or_insert_default().retain(|it| it != node));
        Ok(())
    }

    async fn publish_context(
        &self,
        volume: &Volume,
        _: &str,
        _: &Access,
        call: &Call,
    ) -> Result<Class, Status> {
        let mut context = volume.context.clone();
        context.insert("seconds".into(), call.time_left().as_secs().to_string());
        Ok(context)
    }
}

#[tonic::async_trait]
impl Expansion for Array {
    async fn expand_volume(&self, volume: &Volume, size: u64, _: &Call) -> Result<u64, Status> {
        self.edit(volume, |it| it.size = size);
        Ok(size)
    }
}

#[tonic::async_trait]
impl VolumeList for Array {
    async fn list_volumes(&self, call: &Call) -> Result<Vec<Volume>, Status> {
        self.enter("list", call).await;
        Ok(self.0.lock().volumes.values().cloned().collect())
    }
}

#[tonic::async_trait]
impl Snapshots for Array {
    type SnapshotParameters = ();

    async fn find_snapshot(&self, _: &str, _: &Call) -> Result<Option<Snapshot>, Status> {
        Ok(self.0.lock().snapshot.clone())
    }

    async fn create_snapshot(
        &self,
        new: &NewSnapshot,
        of: &Volume,
        call: &Call,
    ) -> Result<Snapshot, Status> {
        self.enter("snapshot", call).await;
        let snapshot = Snapshot::uploading(&new.name, &of.id, of.size, SystemTime::now());
        Ok(self.0.lock().snapshot.insert(snapshot).clone())
    }

    async fn delete_snapshot(&self, _: &str, _: &Call) -> Result<(), Status> {
        self.0.lock().snapshot = None;
        Ok(())
    }

    async fn restore_snapshot(
        &self,
        new: &NewVolume<Class>,
        _: &Snapshot,
        call: &Call,
    ) -> Result<Volume, Status> {
        self.create_volume(new, call).await
    }
}

fn within_15_s<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(15));
    request
}

fn in_pool(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest { parameters: map("pool", "fast"), ..request(name) }
}

async fn attach(service: &impl Controller, id: &str, node: &str) -> Result<Class, Status> {
    let message = ControllerPublishVolumeRequest {
        volume_id: id.into(),
        node_id: node.into(),
        volume_capability: Some(used_as("", Mode::MultiNodeReaderOnly)),
        volume_context: map("cache", "writeback"),
        ..Default::default()
    };
    Ok(service.controller_publish_volume(within_15_s(message)).await?.into_inner().publish_context)
}

async fn detach(service: &impl Controller, node: &str) -> Result<(), Status> {
    let (volume_id, node_id) = ("fast/a".into(), node.into());
    let message = ControllerUnpublishVolumeRequest { volume_id, node_id, ..Default::default() };
    service.controller_unpublish_volume(within_15_s(message)).await.map(drop)
}

async fn is_snapshot_ready(service: &impl Controller) -> Result<bool, Status> {
    let (name, source_volume_id) = ("monday".into(), "fast/a".into());
    let message = CreateSnapshotRequest { name, source_volume_id, ..Default::default() };
    Ok(service
        .create_snapshot(within_15_s(message))
        .await?
        .into_inner()
        .snapshot
        .unwrap()
        .ready_to_use)
}

#[tokio::test(start_paused = true)]
async fn a_creation_gets_its_parameters_in_each_step() {
    let array = Array::default();
    let mut message = in_pool("b");
    message.parameters.insert("steps".into(), "2".into());
    let create = async || array.remote().create_volume(within_15_s(message.clone())).await;
    assert_fails(create().await, Code::Aborted, "fast/b is still being created");
    for _ in 0..2 {
        let volume = create().await.unwrap().into_inner().volume.unwrap();
        assert_eq!((&*volume.volume_id, volume.volume_context), ("fast/b", map("pool", "fast")));
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_in_an_excluded_zone_already_exists() {
    let service = Array::with_volume().service();
    for (zone, expected) in [("a", None), ("b", Some(Code::AlreadyExists))] {
        let requisite = vec![Topology { segments: [("zone".into(), zone.into())].into() }];
        let accessibility_requirements = Some(TopologyRequirement { requisite, preferred: vec![] });
        let message = CreateVolumeRequest { accessibility_requirements, ..in_pool("a") };
        let result = service.create_volume(within_15_s(message)).await;
        assert_eq!(result.err().map(|error| error.code()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_attach_has_the_same_context_without_a_request() {
    let array = Array::with_volume();
    for _ in 0..2 {
        let context = attach(&array.remote(), "fast/a", "node-1").await.unwrap();
        assert_eq!((&*context["cache"], &*context["seconds"]), ("writeback", "15"));
    }
    assert_eq!(array.count("attach"), 1);

    array.0.lock().attach_context = map("lun", "3");
    assert_fails(
        attach(&array.remote(), "fast/a", "node-2").await,
        Code::Internal,
        "publish_context",
    );
}

#[tokio::test(start_paused = true)]
async fn attaches_of_one_volume_take_turns_unless_the_storage_is_remote() {
    for (service, seconds) in [(Array::service as fn(&Array) -> _, 4), (Array::remote, 2)] {
        let array = Array::with_volume();
        array.delay("attach", Duration::from_secs(2));
        let (service, start) = (service(&array), Instant::now());
        let (first, second) =
            (attach(&service, "fast/a", "node-1"), attach(&service, "fast/a", "node-2"));
        tokio::try_join!(first, second).unwrap();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_can_get_one_call_at_a_time() {
    let remote = Remote::default().lag(Duration::ZERO);
    for (remote, seconds) in [(remote.clone(), 2), (remote.one_call_per_node(), 4)] {
        let array = Array::with_volume();
        array.0.lock().volumes.insert("b".into(), Volume::finished("b", 0).nodes([""; 0]));
        array.delay("attach", Duration::from_secs(2));
        let (service, start) = (array.service().remote(remote), Instant::now());
        tokio::try_join!(attach(&service, "fast/a", "node-1"), attach(&service, "b", "node-1"))
            .unwrap();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_can_move_while_the_driver_waits_for_a_snapshot() {
    let array = Array::with_volume();
    let service = array.service();
    attach(&service, "fast/a", "node-1").await.unwrap();
    array.delay("snapshot", HOUR);
    tokio::select! {
        biased;
        _ = is_snapshot_ready(&service) => panic!("the snapshot takes an hour"),
        detached = async { sleep(HOUR / 2).await; detach(&service, "node-1").await } => detached.unwrap(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_whose_upload_fails_is_not_taken_again() {
    let array = Array::with_volume();
    let service = array.remote();
    assert!(!is_snapshot_ready(&service).await.unwrap());
    array.0.lock().snapshot = Some(Snapshot::failed("monday", "the bucket is full"));
    assert_fails(is_snapshot_ready(&service).await, Code::Internal, "the bucket is full");

    let restarted = array.remote();
    assert!(!is_snapshot_ready(&restarted).await.unwrap());
    assert_fails(is_snapshot_ready(&restarted).await, Code::Internal, "the bucket is full");
    assert_eq!(array.count("snapshot"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_lookup_that_hangs_ends_at_the_deadline() {
    let array = Array::with_volume();
    let (service, start) = (array.service(), Instant::now());
    array.delay("find", HOUR);
    assert_fails(detach(&service, "node-1").await, Code::DeadlineExceeded, "find_volume(fast/a)");
    assert_eq!(start.elapsed().as_secs(), 15);
    array.delay("find", Duration::ZERO);
    detach(&service, "node-1").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_remote_change_that_may_be_interrupted_is_cancelled() {
    for (is_remote, is_uninterrupted, seconds) in
        [(false, false, 3600), (true, false, 60), (true, true, 3600)]
    {
        let array = Array::with_volume();
        array.0.lock().is_uninterrupted = is_uninterrupted;
        array.delay("attach", HOUR);
        let (service, start) =
            (if is_remote { array.remote() } else { array.service() }, Instant::now());
        let result = attach(&service, "fast/a", "node-1").await;
        assert_eq!((start.elapsed().as_secs(), result.is_ok()), (seconds, seconds == 3600));
    }
}

#[tokio::test]
async fn offline_expansion_needs_a_detached_volume() {
    let array = Array::with_volume();
    let service = array.remote();
    let build = |plugin: Plugin, _| plugin.with(service).volume_expansion(VolumeExpansion::Offline);
    let served = Served::start_with(build).await;
    let (volume_id, capacity_range) = ("fast/a".into(), range(64 * MIB));
    let message = ControllerExpandVolumeRequest { volume_id, capacity_range, ..Default::default() };
    let expand = async || served.client.clone().controller_expand_volume(message.clone()).await;
    attach(&array.remote(), "fast/a", "node-1").await.unwrap();
    assert_fails(expand().await, Code::FailedPrecondition, "node-1");
    detach(&array.remote(), "node-1").await.unwrap();
    assert_eq!(expand().await.unwrap().get_ref().capacity_bytes, 64 * MIB);
}

#[tokio::test(start_paused = true)]
async fn the_pages_of_a_list_cost_one_list_of_the_backend() {
    let array = Array::default();
    let volume = |id: String| (id.clone(), Volume::finished(id, 0).nodes(["node-1"]));
    array.0.lock().volumes.extend((0..200).map(|number| volume(number.to_string())));
    let (service, mut starting_token, mut count) = (array.remote(), String::new(), 0);
    for _ in 0..4 {
        let message = ListVolumesRequest { starting_token, max_entries: 50 };
        let page = service.list_volumes(within_15_s(message)).await.unwrap().into_inner();
        (count, starting_token) = (count + page.entries.len(), page.next_token);
    }
    assert_eq!((count, &*starting_token, &*array.0.lock().calls), (200, "", &["list"][..]));
}
