//! Defines a fake driver with all capabilities, which keeps its volumes and snapshots in memory.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::SystemTime;

use csi_identity::proto::csi::v1::Topology;
use csi_volumes::*;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use tokio::sync::Barrier;
use tonic::{Code, Status};

/// A fake driver with all capabilities, which keeps its volumes in memory. The ID of a volume is
/// `id-` followed by its name.
#[derive(Clone, Default)]
pub(crate) struct MemoryDriver(Arc<Mutex<MemoryState>>);

/// The volumes and snapshots of a [`MemoryDriver`], and the failures that a test has told this fake
/// driver to simulate.
#[derive(Default)]
pub(crate) struct MemoryState {
    pub(crate) volumes: BTreeMap<String, Volume>,
    pub(crate) snapshots: BTreeMap<String, Snapshot>,
    /// The current attachments, each as a volume ID and a node ID.
    pub(crate) attached: Vec<(String, String)>,
    /// The IOPS that `modify_volume` has set, by volume ID.
    pub(crate) speeds: HashMap<String, u32>,
    /// The request of each call of `create_volume`, in order.
    pub(crate) requests: Vec<NewVolume<StorageClassParameters>>,
    /// The fault that the next creation of a volume or snapshot simulates.
    pub(crate) fault: Option<CreationFault>,
    /// The method that always fails with INTERNAL.
    pub(crate) broken_method: Option<Method>,
    has_broken_method_failed: bool,
}

impl MemoryState {
    pub(crate) fn assert_faults_have_fired(&self) {
        assert!(self.fault.is_none(), "the creation fault never fired");
        if let Some(method) = self.broken_method {
            assert!(self.has_broken_method_failed, "{method:?} was never called");
        }
    }

    /// Returns an error with this message if `method` is the broken method.
    fn fail_if_broken(&mut self, method: Method, message: &str) -> Result<(), Status> {
        if self.broken_method == Some(method) {
            self.has_broken_method_failed = true;
            return Err(Status::internal(message));
        }
        Ok(())
    }
}

/// A method of the fake driver that a test can break.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Method {
    FindVolume,
    DeleteVolume,
    CheckAccess,
}

/// A way in which the fake driver misbehaves in its next creation.
pub(crate) enum CreationFault {
    /// The creation leaves an unfinished volume or snapshot, and returns this error code.
    FailsHalfway(Code),
    /// The creation leaves a finished volume, but still returns this error code.
    FailsAtTheEnd(Code),
    /// The creation returns an unfinished volume, without an error.
    StaysUnfinished,
    /// The creation waits twice at this barrier, so that the test can make another call in between.
    WaitsAtBarrier(Arc<Barrier>),
    /// The creation returns a volume whose ID differs from the ID that the driver's `volume_id`
    /// method has returned for the same name.
    ReturnsOtherId,
}

#[derive(Clone, Deserialize)]
pub(crate) struct StorageClassParameters {
    #[serde(default)]
    pub(crate) thin: bool,
}

/// The parameters of the fake driver's VolumeAttributesClass.
#[derive(Deserialize)]
pub(crate) struct Speed {
    iops: u32,
}

impl MemoryDriver {
    pub(crate) fn state(&self) -> MutexGuard<'_, MemoryState> {
        self.0.lock()
    }
}

#[tonic::async_trait]
impl Volumes for MemoryDriver {
    type Parameters = StorageClassParameters;

    async fn volume_id(&self, name: &str, _: &Call) -> Result<Option<String>, Status> {
        Ok(Some(format!("id-{name}")))
    }

    async fn find_volume(&self, id: &str, _: &Call) -> Result<Option<Volume>, Status> {
        let mut state = self.state();
        state.fail_if_broken(Method::FindVolume, "damaged")?;
        Ok(state.volumes.get(id).cloned())
    }

    async fn create_volume(
        &self,
        new: &NewVolume<StorageClassParameters>,
        _: &Call,
    ) -> Result<Volume, Status> {
        let id = format!("id-{}", new.name);
        let fault = self.state().fault.take();
        self.state().requests.push(new.clone());
        let finished = Volume::finished(&id, new.size).origin(new.origin.clone());
        let (volume, error) = match fault {
            Some(CreationFault::FailsHalfway(code)) => (Volume::unfinished(&id), Some(code)),
            Some(CreationFault::FailsAtTheEnd(code)) => (finished, Some(code)),
            Some(CreationFault::StaysUnfinished) => (Volume::unfinished(&id), None),
            Some(CreationFault::ReturnsOtherId) => (Volume::finished("other", new.size), None),
            Some(CreationFault::WaitsAtBarrier(barrier)) => {
                barrier.wait().await;
                barrier.wait().await;
                (finished, None)
            }
            None => (finished, None),
        };
        self.state().volumes.insert(id, volume.clone());
        match error {
            Some(code) => Err(Status::new(code, "the cloud fails")),
            None => Ok(volume),
        }
    }

    async fn delete_volume(&self, id: &str, _: &Call) -> Result<(), Status> {
        let mut state = self.state();
        state.fail_if_broken(Method::DeleteVolume, "cannot delete")?;
        state.volumes.remove(id).map(drop).ok_or_else(|| Status::internal("no such disk"))
    }

    async fn check_access(
        &self,
        access: &Access,
        _: Option<&Volume>,
        _: &Call,
    ) -> Result<(), Status> {
        self.state().fail_if_broken(Method::CheckAccess, "cannot check")?;
        match access.mount_options.first() {
            Some(option) => Err(Status::invalid_argument(format!("unknown option {option}"))),
            None => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl Expansion for MemoryDriver {
    async fn expand_volume(&self, volume: &Volume, size: u64, _: &Call) -> Result<u64, Status> {
        self.state().volumes.get_mut(&volume.id).unwrap().size = size;
        Ok(size)
    }
}

#[tonic::async_trait]
impl Clones for MemoryDriver {
    async fn clone_volume(
        &self,
        new: &NewVolume<StorageClassParameters>,
        _: &Volume,
        call: &Call,
    ) -> Result<Volume, Status> {
        self.create_volume(new, call).await
    }
}

#[tonic::async_trait]
impl Snapshots for MemoryDriver {
    type SnapshotParameters = ();

    async fn find_snapshot(&self, id: &str, _: &Call) -> Result<Option<Snapshot>, Status> {
        Ok(self.state().snapshots.get(id).cloned())
    }

    async fn create_snapshot(
        &self,
        new: &NewSnapshot,
        source: &Volume,
        _: &Call,
    ) -> Result<Snapshot, Status> {
        let mut state = self.state();
        if let Some(CreationFault::FailsHalfway(code)) = state.fault.take() {
            state.snapshots.insert(new.name.clone(), Snapshot::unfinished(&new.name));
            return Err(Status::new(code, "the cloud fails"));
        }
        let snapshot = Snapshot::finished(&new.name, &source.id, source.size, SystemTime::now());
        state.snapshots.insert(new.name.clone(), snapshot.clone());
        Ok(snapshot)
    }

    async fn delete_snapshot(&self, id: &str, _: &Call) -> Result<(), Status> {
        self.state().snapshots.remove(id).map(drop).ok_or_else(|| Status::internal("no snapshot"))
    }

    /// Creates the restored volume, but does not store which snapshot it came from. Some real
    /// backends do not store that either.
    async fn restore_snapshot(
        &self,
        new: &NewVolume<StorageClassParameters>,
        _: &Snapshot,
        _: &Call,
    ) -> Result<Volume, Status> {
        let volume = Volume::finished(format!("id-{}", new.name), new.size);
        self.state().volumes.insert(volume.id.clone(), volume.clone());
        Ok(volume)
    }
}

#[tonic::async_trait]
impl Attachment for MemoryDriver {
    async fn attach_volume(
        &self,
        volume: &Volume,
        node: &str,
        _: &Access,
        call: &Call,
    ) -> Result<HashMap<String, String>, Status> {
        self.detach_volume(volume, node, call).await?;
        self.state().attached.push((volume.id.clone(), node.to_owned()));
        Ok(call.secrets.clone())
    }

    async fn detach_volume(&self, volume: &Volume, node: &str, _: &Call) -> Result<(), Status> {
        self.state()
            .attached
            .retain(|attachment| *attachment != (volume.id.clone(), node.to_owned()));
        Ok(())
    }

    async fn attached_nodes(&self, volume: &Volume, _: &Call) -> Result<Vec<String>, Status> {
        let attached = self.state().attached.clone().into_iter();
        Ok(attached.filter(|(id, _)| *id == volume.id).map(|(_, node)| node).collect())
    }
}

#[tonic::async_trait]
impl Modification for MemoryDriver {
    type Attributes = Speed;

    async fn modify_volume(&self, volume: &Volume, speed: &Speed, _: &Call) -> Result<(), Status> {
        if speed.iops == 0 {
            return Err(Status::invalid_argument("too slow"));
        }
        self.state().speeds.insert(volume.id.clone(), speed.iops);
        Ok(())
    }
}

#[tonic::async_trait]
impl Capacity for MemoryDriver {
    async fn capacity(
        &self,
        class: Option<&StorageClassParameters>,
        _: Option<&Topology>,
        _: &Call,
    ) -> Result<Space, Status> {
        Ok(Space::new(if class.is_some_and(|class| class.thin) { u64::MAX } else { 100 }))
    }
}

#[tonic::async_trait]
impl VolumeList for MemoryDriver {
    async fn list_volumes(&self, _: &Call) -> Result<Vec<Volume>, Status> {
        Ok(self.state().volumes.values().rev().cloned().collect())
    }
}

#[tonic::async_trait]
impl SnapshotList for MemoryDriver {
    async fn list_snapshots(&self, _: Option<&str>, _: &Call) -> Result<Vec<Snapshot>, Status> {
        Ok(self.state().snapshots.values().cloned().collect())
    }
}
