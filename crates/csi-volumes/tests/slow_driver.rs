//! Defines a fake driver with configurable delays for tests with simulated time, and helpers that
//! call its service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_volumes::{
    Access, Attachment, Call, Expansion, NewSnapshot, NewVolume, Remote, Snapshot, Snapshots,
    Volume, VolumeList, Volumes,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;
use tonic::Request;

use super::*;

pub(crate) const HOUR: Duration = Duration::from_secs(3600);

/// A fake driver whose methods can be slow, fail, or return stale results.
///
/// The ID of a volume is `POOL/NAME`. A creation takes two calls if the StorageClass has the
/// parameter `steps`.
#[derive(Clone, Default)]
pub(crate) struct SlowDriver(Arc<Mutex<SlowDriverState>>);

/// The volumes of a [`SlowDriver`], and the settings with which a test controls its behavior.
/// Dropping this value fails the test if a delay, an error or a stale result was never used.
#[derive(Default)]
pub(crate) struct SlowDriverState {
    pub(crate) volumes: BTreeMap<String, Volume>,
    /// The only snapshot of the fake driver. `find_snapshot` returns it for any snapshot ID.
    pub(crate) snapshot: Option<Snapshot>,
    /// The time for which the fake driver sleeps in each of its methods, by a short method name
    /// such as `attach`.
    delays: HashMap<&'static str, Duration>,
    /// The methods that have not been called since the test has set their delay.
    unused_delays: BTreeSet<&'static str>,
    /// The names of the fields with a lasting fault that has fired.
    fired_faults: BTreeSet<&'static str>,
    /// Whether the fake driver protects the sleeps that simulate slow methods from cancellation, by
    /// running them inside `Call::uninterrupted`.
    pub(crate) is_uninterrupted: bool,
    /// The publish context that `attach_volume` returns.
    pub(crate) attach_context: HashMap<String, String>,
    /// The ID of each volume by its name, if the fake backend chooses the IDs. Each new volume then
    /// gets the lowest free number. With `None`, an ID is `POOL/NAME`.
    pub(crate) ids: Option<HashMap<String, String>>,
    /// Whether `create_volume` always returns a half-created volume, even when it is called again
    /// to complete that volume.
    pub(crate) starts_unfinished: bool,
    /// Whether a volume stays busy after `attach_volume`, as if the attach never ended.
    pub(crate) attaches_slowly: bool,
    /// Whether `detach_volume` also ends a stuck attach, so that the volume is no longer reported
    /// as busy.
    pub(crate) detach_ends_attach: bool,
    /// The stale results that the next calls of `find_volume` return, starting with the last entry.
    pub(crate) stale_lookups: Vec<Option<Volume>>,
    /// The number of the first call of `find_volume` that gets HTTP 429, as do all later calls.
    pub(crate) first_limited_lookup: Option<usize>,
    /// The errors that the next calls of `attach_volume` return, starting with the last entry. Each
    /// of those calls still attaches the volume.
    pub(crate) attach_errors: Vec<Status>,
    /// The error that every call of `detach_volume` returns instead of detaching the volume.
    pub(crate) detach_error: Option<Status>,
    /// The error that every call of `delete_volume` returns after it has deleted the volume.
    pub(crate) delete_error: Option<Status>,
    /// The error that the next call of `find_volume` for a missing volume returns.
    pub(crate) missing_volume_error: Option<Status>,
    /// The result that the next call of `expand_volume` returns instead of growing the volume.
    pub(crate) expand_result: Option<Result<u64, Status>>,
    /// The zone in which the driver creates every volume, regardless of the request.
    pub(crate) zone: Option<Topology>,
    /// The error that the next `create_volume` returns. One second after that error, a volume in an
    /// error state appears in the fake backend.
    pub(crate) creation_error: Option<Status>,
    /// Whether the search for a snapshot by its name finds nothing, as with a stale list.
    pub(crate) has_stale_lists: bool,
    /// The short names, such as `attach`, of the driver methods that have been called, in order.
    pub(crate) calls: Vec<&'static str>,
}

impl Drop for SlowDriverState {
    fn drop(&mut self) {
        if thread::panicking() {
            return;
        }
        assert!(self.unused_delays.is_empty(), "{:?} was never delayed", self.unused_delays);
        for (fault, is_set) in [
            ("stale_lookups", !self.stale_lookups.is_empty()),
            ("first_limited_lookup", self.first_limited_lookup.is_some()),
            ("attach_errors", !self.attach_errors.is_empty()),
            ("detach_error", self.detach_error.is_some()),
            ("delete_error", self.delete_error.is_some()),
            ("missing_volume_error", self.missing_volume_error.is_some()),
            ("expand_result", self.expand_result.is_some()),
            ("creation_error", self.creation_error.is_some()),
            ("has_stale_lists", self.has_stale_lists),
        ] {
            assert!(!is_set || self.fired_faults.contains(fault), "{fault} never fired");
        }
    }
}

pub(crate) type StringMap = HashMap<String, String>;

impl SlowDriver {
    pub(crate) fn state(&self) -> MutexGuard<'_, SlowDriverState> {
        self.0.lock()
    }

    /// Creates a fake driver with one usable, detached volume. The volume has the ID `fast/a`, and
    /// is in the zone `a`.
    pub(crate) fn with_volume() -> Self {
        let driver = Self::default();
        let zone = Topology { segments: [("zone".into(), "a".into())].into() };
        let volume = Volume::finished("fast/a", 32 << 20).nodes([""; 0]).topologies([zone]);
        driver.state().volumes.insert("fast/a".into(), volume);
        driver
    }

    /// Returns a new Controller service for this fake driver, as after a restart. The service has
    /// the default settings, so it does not poll for the results of attaches and other changes.
    pub(crate) fn service(&self) -> ControllerService<Self> {
        let kind = Kind::disk(["ext4"]).multi_node();
        ControllerService::new(self.clone(), kind)
            .attachment()
            .expansion()
            .snapshots()
            .volume_list()
    }

    /// Returns a new Controller service that treats this fake driver like a cloud (remote storage):
    /// after each change, it polls until the driver shows the result. The service expects no
    /// outdated reads.
    pub(crate) fn remote_service(&self) -> ControllerService<Self> {
        self.service().remote(Remote::default().lag(Duration::ZERO))
    }

    /// Makes every later call of this driver method take `time`.
    pub(crate) fn delay(&self, method: &'static str, time: Duration) {
        self.state().delays.insert(method, time);
        self.state().unused_delays.insert(method);
    }

    /// Returns how often this driver method has been called.
    pub(crate) fn call_count(&self, method: &str) -> usize {
        self.state().calls.iter().filter(|name| **name == method).count()
    }

    /// Records a call of a driver method, and sleeps for the delay that the test has set for that
    /// method.
    async fn simulate_call(&self, method: &'static str, call: &Call) {
        self.state().calls.push(method);
        self.state().unused_delays.remove(method);
        let wait = sleep(self.state().delays.get(method).copied().unwrap_or_default());
        let is_uninterrupted = self.state().is_uninterrupted;
        if is_uninterrupted { call.uninterrupted(wait).await } else { wait.await }
    }

    /// Applies `change` to the driver's stored copy of a volume.
    fn edit_volume(&self, volume: &Volume, change: impl FnOnce(&mut Volume)) {
        change(self.state().volumes.get_mut(&volume.id).unwrap());
    }
}

#[tonic::async_trait]
impl Volumes for SlowDriver {
    type Parameters = StringMap;

    async fn volume_id_for(
        &self,
        new: &NewVolume<StringMap>,
        _: &Call,
    ) -> Result<Option<String>, Status> {
        match &self.state().ids {
            Some(ids) => Ok(ids.get(&new.name).cloned()),
            None => Ok(Some(format!("{}/{}", new.parameters["pool"], new.name))),
        }
    }

    async fn find_volume(&self, id: &str, call: &Call) -> Result<Option<Volume>, Status> {
        self.simulate_call("find", call).await;
        let number = self.call_count("find");
        let mut state = self.state();
        if state.first_limited_lookup.is_some_and(|first| number >= first) {
            state.fired_faults.insert("first_limited_lookup");
            return Err(csi_volumes::http_error(429, "slow down"));
        }
        if !state.volumes.contains_key(id)
            && let Some(error) = state.missing_volume_error.take()
        {
            return Err(error);
        }
        Ok(state.stale_lookups.pop().unwrap_or_else(|| state.volumes.get(id).cloned()))
    }

    async fn create_volume(
        &self,
        new: &NewVolume<StringMap>,
        call: &Call,
    ) -> Result<Volume, Status> {
        let mut id = self.volume_id_for(new, call).await?.unwrap_or_default();
        if let Some(error) = self.state().creation_error.take() {
            let driver = self.clone();
            tokio::spawn(async move {
                sleep(Duration::from_secs(1)).await;
                driver.state().volumes.insert(id.clone(), Volume::failed(id, "").nodes([""; 0]));
            });
            return Err(error);
        }
        let SlowDriverState { volumes, ids, starts_unfinished, zone, .. } = &mut *self.state();
        if let Some(ids) = ids {
            id = (1..99)
                .map(|number| number.to_string())
                .find(|id| !volumes.contains_key(id))
                .unwrap();
            ids.entry(new.name.clone()).or_insert(id.clone());
        }
        let is_last_step = new.unfinished.is_some() || !new.parameters.contains_key("steps");
        let volume = if is_last_step && !*starts_unfinished {
            Volume::finished(&id, new.size).nodes([""; 0]).topologies(zone.clone())
        } else {
            Volume::unfinished(&id)
        };
        volumes.insert(id, volume.clone());
        Ok(volume)
    }

    async fn delete_volume(&self, id: &str, _: &Call) -> Result<(), Status> {
        let SlowDriverState { volumes, ids, delete_error, fired_faults, .. } = &mut *self.state();
        volumes.remove(id);
        if let Some(ids) = ids {
            ids.retain(|_, known| known != id);
        }
        if let Some(error) = delete_error {
            fired_faults.insert("delete_error");
            return Err(error.clone());
        }
        Ok(())
    }

    fn volume_context(&self, new: &NewVolume<StringMap>) -> StringMap {
        string_map("pool", &new.parameters["pool"])
    }
}

#[tonic::async_trait]
impl Attachment for SlowDriver {
    async fn attach_volume(
        &self,
        volume: &Volume,
        node: &str,
        _: &Access,
        call: &Call,
    ) -> Result<StringMap, Status> {
        self.simulate_call("attach", call).await;
        self.edit_volume(volume, |stored| stored.nodes.get_or_insert_default().push(node.into()));
        let is_busy = self.state().attaches_slowly;
        self.edit_volume(volume, |stored| *stored = stored.clone().busy(is_busy));
        let mut state = self.state();
        match state.attach_errors.pop() {
            Some(error) => Err(error),
            None => Ok(state.attach_context.clone()),
        }
    }

    async fn attached_nodes(&self, _: &Volume, _: &Call) -> Result<Vec<String>, Status> {
        Err(Status::not_found("no such server"))
    }

    async fn detach_volume(&self, volume: &Volume, node: &str, call: &Call) -> Result<(), Status> {
        self.simulate_call("detach", call).await;
        let detach_error = self.state().detach_error.clone();
        if let Some(error) = detach_error {
            self.state().fired_faults.insert("detach_error");
            return Err(error);
        }
        if self.state().detach_ends_attach {
            self.edit_volume(volume, |volume| *volume = Volume::finished(&volume.id, volume.size));
        }
        self.edit_volume(volume, |stored| {
            stored.nodes.get_or_insert_default().retain(|listed| listed != node);
        });
        Ok(())
    }

    async fn publish_context(
        &self,
        volume: &Volume,
        _: &str,
        _: &Access,
        call: &Call,
    ) -> Result<StringMap, Status> {
        let mut context = volume.context.clone();
        context.insert("seconds".into(), call.time_left().as_secs().to_string());
        Ok(context)
    }
}

#[tonic::async_trait]
impl Expansion for SlowDriver {
    async fn expand_volume(&self, volume: &Volume, size: u64, call: &Call) -> Result<u64, Status> {
        self.simulate_call("expand", call).await;
        if let Some(result) = self.state().expand_result.take() {
            return result;
        }
        self.edit_volume(volume, |stored| stored.size = size);
        Ok(size)
    }
}

#[tonic::async_trait]
impl VolumeList for SlowDriver {
    async fn list_volumes(&self, call: &Call) -> Result<Vec<Volume>, Status> {
        self.simulate_call("list", call).await;
        Ok(self.state().volumes.values().cloned().collect())
    }
}

#[tonic::async_trait]
impl Snapshots for SlowDriver {
    type SnapshotParameters = ();

    async fn snapshot_id(&self, name: &str, _: &str, _: &Call) -> Result<Option<String>, Status> {
        if self.state().has_stale_lists {
            self.state().fired_faults.insert("has_stale_lists");
            return Ok(None);
        }
        Ok(Some(name.to_owned()))
    }

    async fn find_snapshot(&self, _: &str, _: &Call) -> Result<Option<Snapshot>, Status> {
        Ok(self.state().snapshot.clone())
    }

    async fn create_snapshot(
        &self,
        new: &NewSnapshot,
        source: &Volume,
        call: &Call,
    ) -> Result<Snapshot, Status> {
        self.simulate_call("snapshot", call).await;
        let snapshot = Snapshot::uploading(&new.name, &source.id, source.size, SystemTime::now());
        Ok(self.state().snapshot.get_or_insert(snapshot).clone())
    }

    async fn delete_snapshot(&self, _: &str, _: &Call) -> Result<(), Status> {
        self.state().snapshot = None;
        Ok(())
    }

    async fn restore_snapshot(
        &self,
        new: &NewVolume<StringMap>,
        _: &Snapshot,
        call: &Call,
    ) -> Result<Volume, Status> {
        self.create_volume(new, call).await
    }
}

pub(crate) fn with_15_s_timeout<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(15));
    request
}

/// Returns a CreateVolume request with the StorageClass parameter `pool: fast`.
pub(crate) fn request_in_pool(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest { parameters: string_map("pool", "fast"), ..create_request(name) }
}

/// Attaches a volume to a node as ReadOnlyMany, and returns the publish context.
pub(crate) async fn attach(
    service: &impl Controller,
    id: &str,
    node: &str,
) -> Result<StringMap, Status> {
    let message = ControllerPublishVolumeRequest {
        volume_id: id.into(),
        node_id: node.into(),
        volume_capability: Some(capability("", Mode::MultiNodeReaderOnly)),
        volume_context: string_map("cache", "writeback"),
        ..Default::default()
    };
    Ok(service
        .controller_publish_volume(with_15_s_timeout(message))
        .await?
        .into_inner()
        .publish_context)
}

/// Detaches the test volume, which has the ID `fast/a`, from a node.
pub(crate) async fn detach(service: &impl Controller, node: &str) -> Result<(), Status> {
    let volume_id = "fast/a".into();
    let node_id = node.into();
    let message = ControllerUnpublishVolumeRequest { volume_id, node_id, ..Default::default() };
    service.controller_unpublish_volume(with_15_s_timeout(message)).await.map(drop)
}

/// Calls CreateSnapshot with the name `monday` for the volume with the ID `fast/a`, and returns
/// whether the snapshot is ready to use.
pub(crate) async fn snapshot_and_check_ready(service: &impl Controller) -> Result<bool, Status> {
    let name = "monday".into();
    let source_volume_id = "fast/a".into();
    let message = CreateSnapshotRequest { name, source_volume_id, ..Default::default() };
    let response = service.create_snapshot(with_15_s_timeout(message)).await?;
    Ok(response.into_inner().snapshot.unwrap().ready_to_use)
}
