//! What the Controller service has to know about images: how to find, create, copy and delete them.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;

use csi_identity::proto::csi::v1::Topology;
use csi_node::check_mount_options;
use csi_volumes::{
    Access, Call, Capacity, Clones, NewSnapshot, NewVolume, Origin, Snapshot, SnapshotList,
    Snapshots, Space, Volume, VolumeList, Volumes,
};
use serde::Deserialize;
use tonic::Status;

use crate::Driver;
use crate::copy::copy;
use crate::file_system::FileSystem;
use crate::id::DEFAULT;
use crate::images::{Facts, Image, Source};
use crate::loop_device::Device;
use crate::pools::Found;
use crate::store::{Sort, Store};

/// Files cannot be larger on ext4.
const MAX_THIN_SIZE: u64 = (16 << 40) - 4096;

/// The parameters of a StorageClass.
#[derive(Deserialize)]
pub(crate) struct Class {
    #[serde(default)]
    thin: bool,
    #[serde(default)]
    pool: String,
    #[serde(rename = "csi.storage.k8s.io/pvc/namespace")]
    namespace: Option<String>,
    #[serde(rename = "csi.storage.k8s.io/pvc/name")]
    claim: Option<String>,
}

type New = NewVolume<Class>;

#[tonic::async_trait]
impl Volumes for Driver {
    type Parameters = Class;

    async fn volume_id(&self, name: &str, _: &Call) -> Result<Option<String>, Status> {
        self.pools.id(Sort::Volume, name)
    }

    async fn find_volume(&self, id: &str, _: &Call) -> Result<Option<Volume>, Status> {
        Ok(self.pools.find(Sort::Volume, id)?.map(|found| found.image.into()))
    }

    async fn create_volume(&self, new: &New, _: &Call) -> Result<Volume, Status> {
        self.create(new, None)
    }

    async fn delete_volume(&self, id: &str, _: &Call) -> Result<(), Status> {
        let Some((store, name)) = self.pools.locate(Sort::Volume, id)? else { return Ok(()) };
        // Kubernetes may delete the volume of a killed pod before it is unmounted.
        if Device::of(&store.volumes.path(name))?.is_some() {
            return Err(Status::failed_precondition(format!("{id} is in use")));
        }
        store.delete(Sort::Volume, name)
    }

    async fn check_access(
        &self,
        access: &Access,
        volume: Option<&Volume>,
        _: &Call,
    ) -> Result<(), Status> {
        if let Some(fs_type) = &access.fs_type {
            check_mount_options(fs_type, &access.mount_options)?;
        }
        let Some(volume) = volume else { return Ok(()) };
        let Image { facts, path, .. } = self.pools.existing(Sort::Volume, &volume.id)?.image;
        let reason = match facts.fs {
            Some(_) if access.is_block && !facts.was_raw => "was created for another access type",
            None if !access.is_block && FileSystem::of_image(&path).is_err() => {
                "is a raw block volume without ext4 or xfs"
            }
            _ => return Ok(()),
        };
        Err(Status::invalid_argument(format!("the volume {reason}")))
    }
}

#[tonic::async_trait]
impl Clones for Driver {
    async fn clone_volume(&self, new: &New, from: &Volume, _: &Call) -> Result<Volume, Status> {
        let source = Source::Volume(from.id.clone());
        self.create(new, Some((self.pools.existing(Sort::Volume, &from.id)?, source)))
    }
}

#[tonic::async_trait]
impl Snapshots for Driver {
    /// There are none, but classes that earlier versions have accepted must keep working.
    type SnapshotParameters = HashMap<String, String>;

    async fn snapshot_id(&self, name: &str, _: &str, _: &Call) -> Result<Option<String>, Status> {
        self.pools.id(Sort::Snapshot, name)
    }

    async fn find_snapshot(&self, id: &str, _: &Call) -> Result<Option<Snapshot>, Status> {
        Ok(self.pools.find(Sort::Snapshot, id)?.map(|found| found.image.into()))
    }

    async fn create_snapshot(
        &self,
        new: &NewSnapshot<Self::SnapshotParameters>,
        of: &Volume,
        _: &Call,
    ) -> Result<Snapshot, Status> {
        for key in new.parameters.keys().filter(|key| !key.starts_with("csi.storage.k8s.io/")) {
            tracing::warn!(key, "the parameter of the VolumeSnapshotClass has no effect");
        }
        let Found { store, image: from } = self.pools.existing(Sort::Volume, &of.id)?;
        store.check_space(from.size, from.facts.thin)?;
        // It is never written again, so it can be thin.
        let facts = Facts::new(from.facts.fs, true, Some(Source::Volume(of.id.clone())));
        let copy = |from: &Image, to: &File| copy(from, to, &store.freezes);
        let create = |facts| store.snapshots.create(&new.name, from.size, facts, Some(&from), copy);
        Ok(store.create(facts, create)?.into())
    }

    async fn delete_snapshot(&self, id: &str, _: &Call) -> Result<(), Status> {
        let found = self.pools.locate(Sort::Snapshot, id)?;
        found.map_or(Ok(()), |(store, name)| store.delete(Sort::Snapshot, name))
    }

    async fn restore_snapshot(
        &self,
        new: &New,
        from: &Snapshot,
        _: &Call,
    ) -> Result<Volume, Status> {
        let source = Source::Snapshot(from.id.clone());
        self.create(new, Some((self.pools.existing(Sort::Snapshot, &from.id)?, source)))
    }
}

#[tonic::async_trait]
impl Capacity for Driver {
    async fn capacity(
        &self,
        class: Option<&Class>,
        _: Option<&Topology>,
        _: &Call,
    ) -> Result<Space, Status> {
        let stores = match class {
            Some(class) => vec![self.pools.for_new(class.pool()).map_err(Status::not_found)?],
            None => self.pools.all().filter_map(|pool| pool.writable().ok()).collect(),
        };
        let room = |store: &Arc<Store>| match store.disk.room()?.is_full() {
            true => Ok(0),
            false => store.free_space(),
        };
        let rooms: Result<Vec<_>, _> = stores.iter().map(room).collect();
        let free = rooms?.into_iter().max().unwrap_or_default();
        let is_thin = class.is_some_and(|it| it.thin);
        Ok(Space::new(free).largest_volume(if is_thin && free > 0 { MAX_THIN_SIZE } else { free }))
    }
}

#[tonic::async_trait]
impl VolumeList for Driver {
    async fn list_volumes(&self, _: &Call) -> Result<Vec<Volume>, Status> {
        Ok(self.pools.list(Sort::Volume)?.into_iter().map(Volume::from).collect())
    }
}

#[tonic::async_trait]
impl SnapshotList for Driver {
    async fn list_snapshots(&self, _: Option<&str>, _: &Call) -> Result<Vec<Snapshot>, Status> {
        Ok(self.pools.list(Sort::Snapshot)?.into_iter().map(Snapshot::from).collect())
    }
}

impl Driver {
    fn create(&self, new: &New, from: Option<(Found, Source)>) -> Result<Volume, Status> {
        let (Class { thin, namespace, claim, .. }, (from, source)) =
            (&new.parameters, from.unzip());
        // With this code, the claim gets another node.
        let store =
            self.pools.for_new(new.parameters.pool()).map_err(Status::resource_exhausted)?;
        let (freezes, from) = from.as_ref().map(|it| (&it.store.freezes, &it.image)).unzip();
        let wanted = new.fs_type.as_deref().and_then(FileSystem::named);
        let fs = wanted.map(|fs| from.and_then(|from| from.facts.fs).unwrap_or(fs));
        store.check_there()?;
        store.check_space(new.size, *thin)?;
        if let Some(fs) = fs {
            self.tried_options.check(&store.volumes, &new.name, fs, *thin, &new.access)?;
        }
        let mut facts = Facts::new(fs, *thin, source);
        facts.claim = namespace.as_ref().zip(claim.as_ref()).map(|it| format!("{}/{}", it.0, it.1));
        let copy = |from: &Image, to: &File| copy(from, to, freezes.unwrap_or(&store.freezes));
        let create = |facts| store.volumes.create(&new.name, new.size, facts, from, copy);
        Ok(store.create(facts, create)?.into())
    }
}

impl Class {
    fn pool(&self) -> &str {
        if self.pool.is_empty() { DEFAULT } else { &self.pool }
    }
}

/// An image gets its name when it is complete.
impl From<Image> for Volume {
    fn from(image: Image) -> Self {
        Self::finished(image.id, image.size).origin(match image.facts.source {
            None => Origin::Empty,
            Some(Source::Volume(id)) => Origin::Volume(id),
            Some(Source::Snapshot(id)) => Origin::Snapshot(id),
        })
    }
}

impl From<Image> for Snapshot {
    fn from(image: Image) -> Self {
        let volume = image.facts.source.as_ref().map_or("", Source::id);
        Self::finished(&image.id, volume, image.size, image.facts.created)
    }
}
