//! What the Controller service has to know about images: how to find, create, copy and delete them.

use std::collections::HashMap;
use std::fs::File;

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
use crate::images::{Facts, Image, Source};
use crate::loop_device::Device;

/// Files cannot be larger on ext4.
const MAX_THIN_SIZE: u64 = (16 << 40) - 4096;

/// The parameters of a StorageClass.
#[derive(Deserialize)]
pub(crate) struct Class {
    #[serde(default)]
    thin: bool,
}

type New = NewVolume<Class>;

#[tonic::async_trait]
impl Volumes for Driver {
    type Parameters = Class;

    async fn volume_id(&self, name: &str, _: &Call) -> Result<Option<String>, Status> {
        self.volumes.id(name).map(Some)
    }

    async fn find_volume(&self, id: &str, _: &Call) -> Result<Option<Volume>, Status> {
        Ok(self.volumes.find(id)?.map(Volume::from))
    }

    async fn create_volume(&self, new: &New, _: &Call) -> Result<Volume, Status> {
        self.create(new, None)
    }

    async fn delete_volume(&self, id: &str, _: &Call) -> Result<(), Status> {
        let Some(name) = self.volumes.name(id)? else { return Ok(()) };
        // Kubernetes may delete the volume of a killed pod before it is unmounted.
        if Device::of(&self.volumes.path(name))?.is_some() {
            return Err(Status::failed_precondition(format!("{id} is in use")));
        }
        self.volumes.delete(name)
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
        let Image { facts, path, .. } = self.volumes.existing(&volume.id)?;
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
        self.create(new, Some((self.volumes.existing(&from.id)?, Source::Volume(from.id.clone()))))
    }
}

#[tonic::async_trait]
impl Snapshots for Driver {
    /// There are none, but classes that earlier versions have accepted must keep working.
    type SnapshotParameters = HashMap<String, String>;

    async fn snapshot_id(&self, name: &str, _: &str, _: &Call) -> Result<Option<String>, Status> {
        self.snapshots.id(name).map(Some)
    }

    async fn find_snapshot(&self, id: &str, _: &Call) -> Result<Option<Snapshot>, Status> {
        Ok(self.snapshots.find(id)?.map(Snapshot::from))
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
        let from = self.volumes.existing(&of.id)?;
        self.check_space(from.size, from.facts.thin)?;
        // It is never written again, so it can be thin.
        let facts = Facts::new(from.facts.fs, true, Some(Source::Volume(of.id.clone())));
        let copy = |from: &Image, to: &File| copy(from, to, &self.freezes);
        Ok(self.snapshots.create(&new.name, from.size, facts, Some(&from), copy)?.into())
    }

    async fn delete_snapshot(&self, id: &str, _: &Call) -> Result<(), Status> {
        self.snapshots.name(id)?.map_or(Ok(()), |name| self.snapshots.delete(name))
    }

    async fn restore_snapshot(
        &self,
        new: &New,
        from: &Snapshot,
        _: &Call,
    ) -> Result<Volume, Status> {
        let source = Source::Snapshot(from.id.clone());
        self.create(new, Some((self.snapshots.existing(&from.id)?, source)))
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
        let (free, is_thin) = (self.free_space()?, class.is_some_and(|it| it.thin));
        Ok(Space::new(free).largest_volume(if is_thin && free > 0 { MAX_THIN_SIZE } else { free }))
    }
}

#[tonic::async_trait]
impl VolumeList for Driver {
    async fn list_volumes(&self, _: &Call) -> Result<Vec<Volume>, Status> {
        Ok(self.volumes.list()?.into_iter().map(Volume::from).collect())
    }
}

#[tonic::async_trait]
impl SnapshotList for Driver {
    async fn list_snapshots(&self, _: Option<&str>, _: &Call) -> Result<Vec<Snapshot>, Status> {
        Ok(self.snapshots.list()?.into_iter().map(Snapshot::from).collect())
    }
}

impl Driver {
    fn create(&self, new: &New, from: Option<(Image, Source)>) -> Result<Volume, Status> {
        let (thin, (from, source)) = (new.parameters.thin, from.unzip());
        let wanted = new.fs_type.as_deref().and_then(FileSystem::named);
        let fs = wanted.map(|fs| from.as_ref().and_then(|from| from.facts.fs).unwrap_or(fs));
        self.check_space(new.size, thin)?;
        if let Some(fs) = fs {
            self.tried_options.check(&self.volumes, &new.name, fs, thin, &new.access)?;
        }
        self.place.set_used(true);
        let facts = Facts::new(fs, thin, source);
        let copy = |from: &Image, to: &File| copy(from, to, &self.freezes);
        Ok(self.volumes.create(&new.name, new.size, facts, from.as_ref(), copy)?.into())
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
