//! Implements the traits of csi-volumes, which provides the CSI Controller service: finds, creates,
//! copies and deletes volumes and snapshots.

use std::collections::HashMap;
use std::time::SystemTime;

use csi_identity::proto::csi::v1::Topology;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_node::check_mount_options;
use csi_volumes::{
    Access, Call, Capacity, Clones, NewSnapshot, NewVolume, Origin, Snapshot, SnapshotList,
    Snapshots, Space, Volume, VolumeList, Volumes,
};
use serde::Deserialize;
use tonic::Status;

use crate::Driver;
use crate::filesystem::FsType;
use crate::image_id::DEFAULT_POOL;
use crate::images::metadata::{ImageMetadata, ImageSource};
use crate::images::{Image, ImageKind};
use crate::open_pool::FoundImage;
use crate::open_pool::creation::NewImage;
use crate::space::MAX_FILE_SIZE;

/// The parameters of a StorageClass, and the PVC's name, which the provisioner adds to them.
#[derive(Deserialize)]
pub(crate) struct StorageClassParameters {
    #[serde(default)]
    thin: bool,
    #[serde(default)]
    pool: String,
    #[serde(rename = "csi.storage.k8s.io/pvc/namespace")]
    namespace: Option<String>,
    #[serde(rename = "csi.storage.k8s.io/pvc/name")]
    claim: Option<String>,
}

type NewLoopVolume = NewVolume<StorageClassParameters>;

#[tonic::async_trait]
impl Volumes for Driver {
    type Parameters = StorageClassParameters;

    async fn volume_id(&self, name: &str, _: &Call) -> Result<Option<String>, Status> {
        self.pools.id(ImageKind::Volume, name)
    }

    async fn find_volume(&self, id: &str, _: &Call) -> Result<Option<Volume>, Status> {
        Ok(self.pools.find(ImageKind::Volume, id)?.map(|found| found.image.into()))
    }

    async fn create_volume(&self, new: &NewLoopVolume, call: &Call) -> Result<Volume, Status> {
        self.create(new, None, call).await
    }

    async fn delete_volume(&self, id: &str, _: &Call) -> Result<(), Status> {
        let Some((store, name)) = self.pools.locate(ImageKind::Volume, id)? else { return Ok(()) };
        // Kubernetes may delete the volume of a killed pod before it is unmounted.
        if store.device(name)?.is_some() {
            return Err(Status::failed_precondition(format!("{id} is in use")));
        }
        store.delete(ImageKind::Volume, name)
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
        let Image { metadata, path, .. } =
            self.pools.existing(ImageKind::Volume, &volume.id)?.image;
        let reason = match metadata.fs {
            Some(_) if access.is_block && !metadata.was_raw => {
                "was created for another access type"
            }
            None if !access.is_block && FsType::of_image(&path).is_err() => {
                "is a raw block volume without ext4 or xfs"
            }
            _ => return Ok(()),
        };
        Err(Status::invalid_argument(format!("the volume {reason}")))
    }
}

#[tonic::async_trait]
impl Clones for Driver {
    async fn clone_volume(
        &self,
        new: &NewLoopVolume,
        from: &Volume,
        call: &Call,
    ) -> Result<Volume, Status> {
        let source = ImageSource::Volume(from.id.clone());
        self.create(new, Some((self.pools.existing(ImageKind::Volume, &from.id)?, source)), call)
            .await
    }
}

#[tonic::async_trait]
impl Snapshots for Driver {
    /// The parameters of a VolumeSnapshotClass. The driver defines no parameters, but accepts any,
    /// so that classes from earlier versions keep working.
    type SnapshotParameters = HashMap<String, String>;

    async fn snapshot_id(&self, name: &str, _: &str, _: &Call) -> Result<Option<String>, Status> {
        self.pools.id(ImageKind::Snapshot, name)
    }

    async fn find_snapshot(&self, id: &str, _: &Call) -> Result<Option<Snapshot>, Status> {
        Ok(self.pools.find(ImageKind::Snapshot, id)?.map(|found| found.image.into()))
    }

    async fn create_snapshot(
        &self,
        new: &NewSnapshot<Self::SnapshotParameters>,
        of: &Volume,
        call: &Call,
    ) -> Result<Snapshot, Status> {
        for key in new.parameters.keys().filter(|key| !key.starts_with("csi.storage.k8s.io/")) {
            tracing::warn!(key, "the parameter of the VolumeSnapshotClass has no effect");
        }
        self.pools.wait_for_ledgers();
        let from = self.pools.existing(ImageKind::Volume, &of.id)?;
        // It is never written again, so it can be thin.
        let mut metadata = ImageMetadata::new(
            from.image.metadata.fs,
            true,
            Some(ImageSource::Volume(of.id.clone())),
        );
        let parameter =
            |key| new.parameters.get(&format!("csi.storage.k8s.io/volumesnapshot/{key}"));
        metadata.claim = full_name(parameter("namespace"), parameter("name"));
        let (name, size) = (&*new.name, from.image.size);
        let image = NewImage { kind: ImageKind::Snapshot, name, size, metadata, from: Some(&from) };
        Ok(call.uninterrupted(async { from.store.create(image, |_| Ok(())) }).await?.into())
    }

    async fn delete_snapshot(&self, id: &str, _: &Call) -> Result<(), Status> {
        let found = self.pools.locate(ImageKind::Snapshot, id)?;
        found.map_or(Ok(()), |(store, name)| store.delete(ImageKind::Snapshot, name))
    }

    async fn restore_snapshot(
        &self,
        new: &NewLoopVolume,
        from: &Snapshot,
        call: &Call,
    ) -> Result<Volume, Status> {
        let source = ImageSource::Snapshot(from.id.clone());
        self.create(new, Some((self.pools.existing(ImageKind::Snapshot, &from.id)?, source)), call)
            .await
    }
}

#[tonic::async_trait]
impl Capacity for Driver {
    async fn capacity(
        &self,
        class: Option<&StorageClassParameters>,
        _: Option<&Topology>,
        _: &Call,
    ) -> Result<Space, Status> {
        let stores = match class {
            Some(class) => {
                vec![self.pools.pool_for_new_volume(class.pool()).map_err(Status::not_found)?]
            }
            None => self.pools.all().filter_map(|pool| pool.writable().ok()).collect(),
        };
        let (mut free, mut largest) = (0, 0);
        for store in stores {
            let available = store.space.free_space()?.capacity();
            free = free.max(available);
            largest = largest.max(available.min(store.space.largest_file()));
        }
        let is_thin = class.is_some_and(|class| class.thin);
        Ok(Space::new(free).largest_volume(if is_thin && free > 0 {
            MAX_FILE_SIZE
        } else {
            largest
        }))
    }
}

#[tonic::async_trait]
impl VolumeList for Driver {
    async fn list_volumes(&self, _: &Call) -> Result<Vec<Volume>, Status> {
        Ok(self.pools.list(ImageKind::Volume)?.into_iter().map(Volume::from).collect())
    }
}

#[tonic::async_trait]
impl SnapshotList for Driver {
    async fn list_snapshots(&self, _: Option<&str>, _: &Call) -> Result<Vec<Snapshot>, Status> {
        Ok(self.pools.list(ImageKind::Snapshot)?.into_iter().map(Snapshot::from).collect())
    }
}

impl Driver {
    /// Copying or preallocating a large image can take longer than a call that counts as stuck.
    async fn create(
        &self,
        new: &NewLoopVolume,
        from: Option<(FoundImage, ImageSource)>,
        call: &Call,
    ) -> Result<Volume, Status> {
        call.uninterrupted(async { self.create_image(new, from) }).await
    }

    fn create_image(
        &self,
        new: &NewLoopVolume,
        from: Option<(FoundImage, ImageSource)>,
    ) -> Result<Volume, Status> {
        let (StorageClassParameters { thin, namespace, claim, .. }, (from, source)) =
            (&new.parameters, from.unzip());
        let pool = new.parameters.pool();
        let store = self.pools.pool_for_new_volume(pool).map_err(|reason| {
            match self.pools.may_have_unlisted_images(pool) {
                true => Status::unavailable(reason),
                // With this code, the PVC gets another node.
                false => Status::resource_exhausted(reason),
            }
        })?;
        let wanted = new.fs_type.as_deref().and_then(FsType::named);
        let fs =
            wanted.map(|fs| from.as_ref().and_then(|from| from.image.metadata.fs).unwrap_or(fs));
        let mut metadata = ImageMetadata::new(fs, *thin, source);
        metadata.claim = full_name(namespace.as_ref(), claim.as_ref());
        metadata.mount_options = new.access.first().map(|access| access.mount_options.clone());
        metadata.single_pod =
            new.access.iter().any(|access| access.mode == Mode::SingleNodeSingleWriter);
        let (name, size) = (&*new.name, new.size);
        let image = NewImage { kind: ImageKind::Volume, name, size, metadata, from: from.as_ref() };
        let created = store.create(image, |reservation| {
            let volumes = store.images(ImageKind::Volume);
            let check =
                |fs| self.tried_options.check(volumes, reservation, name, fs, *thin, &new.access);
            fs.map_or(Ok(()), check)
        });
        Ok(created?.into())
    }
}

impl StorageClassParameters {
    fn pool(&self) -> &str {
        if self.pool.is_empty() { DEFAULT_POOL } else { &self.pool }
    }
}

/// An image gets its name when it is complete.
impl From<Image> for Volume {
    fn from(image: Image) -> Self {
        Self::finished(image.id, image.size).origin(match image.metadata.source {
            None => Origin::Empty,
            Some(ImageSource::Volume(id)) => Origin::Volume(id),
            Some(ImageSource::Snapshot(id)) => Origin::Snapshot(id),
        })
    }
}

impl From<Image> for Snapshot {
    fn from(image: Image) -> Self {
        let volume = image.metadata.source.as_ref().map_or("", ImageSource::id);
        Self::finished(
            &image.id,
            volume,
            image.size,
            image.metadata.created.unwrap_or_else(SystemTime::now),
        )
    }
}

fn full_name(namespace: Option<&String>, name: Option<&String>) -> Option<String> {
    Some(format!("{}/{}", namespace?, name?))
}
