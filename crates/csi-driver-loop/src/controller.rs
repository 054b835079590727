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
use crate::pool_set::ImageLocation;
use crate::space::MAX_FILE_SIZE;

/// The parameters of a StorageClass, plus the namespace and name of the PVC, which the provisioner
/// adds to each CreateVolume request.
#[derive(Deserialize)]
pub(crate) struct StorageClassParameters {
    #[serde(default)]
    thin: bool,
    #[serde(default)]
    pool: String,
    #[serde(rename = "csi.storage.k8s.io/pvc/namespace")]
    pvc_namespace: Option<String>,
    #[serde(rename = "csi.storage.k8s.io/pvc/name")]
    pvc_name: Option<String>,
}

type NewLoopVolume = NewVolume<StorageClassParameters>;

#[tonic::async_trait]
impl Volumes for Driver {
    type Parameters = StorageClassParameters;

    async fn volume_id(&self, name: &str, _: &Call) -> Result<Option<String>, Status> {
        self.pools.id_for_name(ImageKind::Volume, name)
    }

    async fn find_volume(&self, id: &str, _: &Call) -> Result<Option<Volume>, Status> {
        Ok(self.pools.find(ImageKind::Volume, id)?.map(|found| found.image.into()))
    }

    async fn create_volume(&self, new: &NewLoopVolume, call: &Call) -> Result<Volume, Status> {
        self.create_uninterrupted(new, None, call).await
    }

    async fn delete_volume(&self, id: &str, _: &Call) -> Result<(), Status> {
        let Some(ImageLocation { pool, name }) = self.pools.locate(ImageKind::Volume, id)? else {
            return Ok(());
        };
        // Kubernetes may delete the volume of a killed pod before the volume is unmounted.
        if pool.loop_device(name)?.is_some() {
            return Err(Status::failed_precondition(format!("{id} is in use")));
        }
        pool.delete(ImageKind::Volume, name)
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
            self.pools.get_complete(ImageKind::Volume, &volume.id)?.image;
        let reason = match metadata.fs {
            Some(_) if access.is_block && !metadata.was_raw => {
                "was created for another access type"
            }
            None if !access.is_block && FsType::detect(&path).is_err() => {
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
        source: &Volume,
        call: &Call,
    ) -> Result<Volume, Status> {
        let source = self.pools.get_complete(ImageKind::Volume, &source.id)?;
        self.create_uninterrupted(new, Some(source), call).await
    }
}

#[tonic::async_trait]
impl Snapshots for Driver {
    /// The parameters of a VolumeSnapshotClass. The driver defines no parameters, but accepts any,
    /// because existing classes may have some.
    type SnapshotParameters = HashMap<String, String>;

    async fn snapshot_id(&self, name: &str, _: &str, _: &Call) -> Result<Option<String>, Status> {
        self.pools.id_for_name(ImageKind::Snapshot, name)
    }

    async fn find_snapshot(&self, id: &str, _: &Call) -> Result<Option<Snapshot>, Status> {
        Ok(self.pools.find(ImageKind::Snapshot, id)?.map(|found| found.image.into()))
    }

    async fn create_snapshot(
        &self,
        new: &NewSnapshot<Self::SnapshotParameters>,
        volume: &Volume,
        call: &Call,
    ) -> Result<Snapshot, Status> {
        for key in new.parameters.keys().filter(|key| !key.starts_with("csi.storage.k8s.io/")) {
            tracing::warn!(key, "the parameter of the VolumeSnapshotClass has no effect");
        }
        self.pools.wait_for_ledgers();
        let source = self.pools.get_complete(ImageKind::Volume, &volume.id)?;
        // A snapshot is never written again, so it can be thin.
        let is_thin = true;
        let source_id = ImageSource::Volume(volume.id.clone());
        let mut metadata = ImageMetadata::new(source.image.metadata.fs, is_thin, Some(source_id));
        let parameter =
            |key| new.parameters.get(&format!("csi.storage.k8s.io/volumesnapshot/{key}"));
        metadata.created_for = namespaced_name(parameter("namespace"), parameter("name"));
        let new_image = NewImage {
            kind: ImageKind::Snapshot,
            name: &new.name,
            size: source.image.size,
            metadata,
            source: Some(&source),
        };
        let image = call.uninterrupted(async { source.pool.create(new_image, |_| Ok(())) }).await?;
        Ok(image.into())
    }

    async fn delete_snapshot(&self, id: &str, _: &Call) -> Result<(), Status> {
        let Some(ImageLocation { pool, name }) = self.pools.locate(ImageKind::Snapshot, id)? else {
            return Ok(());
        };
        pool.delete(ImageKind::Snapshot, name)
    }

    async fn restore_snapshot(
        &self,
        new: &NewLoopVolume,
        snapshot: &Snapshot,
        call: &Call,
    ) -> Result<Volume, Status> {
        let source = self.pools.get_complete(ImageKind::Snapshot, &snapshot.id)?;
        self.create_uninterrupted(new, Some(source), call).await
    }
}

#[tonic::async_trait]
impl Capacity for Driver {
    async fn capacity(
        &self,
        parameters: Option<&StorageClassParameters>,
        _: Option<&Topology>,
        _: &Call,
    ) -> Result<Space, Status> {
        let pools = match parameters {
            Some(parameters) => {
                let pool = self.pools.pool_for_new_volume(parameters.pool_name());
                vec![pool.map_err(Status::not_found)?]
            }
            None => {
                let writable = self.pools.all().filter_map(|pool| pool.writable_pool().ok());
                writable.filter(|pool| pool.check_filesystem_is_allowed().is_ok()).collect()
            }
        };
        if pools.is_empty() {
            // A waiting PVC gets this message, because CreateVolume is never called for it.
            self.pools.pool_for_new_volume(DEFAULT_POOL).map_err(Status::not_found)?;
        }
        let mut free = 0;
        let mut largest_volume = 0;
        for pool in pools {
            let capacity = pool.space.free_space()?.capacity();
            free = free.max(capacity);
            largest_volume = largest_volume.max(capacity.min(pool.space.max_file_size()));
        }
        let is_thin = parameters.is_some_and(|parameters| parameters.thin);
        if is_thin && free > 0 {
            largest_volume = MAX_FILE_SIZE;
        }
        Ok(Space::new(free).largest_volume(largest_volume))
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
    /// Creates a volume, empty or as a copy of `source`, and keeps the crate csi-volumes from
    /// cancelling the creation or reporting it as stuck. Copying or preallocating a large image can
    /// take a long time.
    async fn create_uninterrupted(
        &self,
        new: &NewLoopVolume,
        source: Option<FoundImage>,
        call: &Call,
    ) -> Result<Volume, Status> {
        call.uninterrupted(async { self.create_in_pool(new, source) }).await
    }

    /// Creates a volume in the pool of its StorageClass, either empty or as a copy of `source`.
    fn create_in_pool(
        &self,
        new: &NewLoopVolume,
        source: Option<FoundImage>,
    ) -> Result<Volume, Status> {
        let StorageClassParameters { thin, pvc_namespace, pvc_name, .. } = &new.parameters;
        let pool_name = new.parameters.pool_name();
        let pool = self.pools.pool_for_new_volume(pool_name).map_err(|reason| {
            if self.pools.may_have_unlisted_images(pool_name) {
                Status::unavailable(reason)
            } else {
                // With this code, the scheduler chooses another node for the PVC.
                Status::resource_exhausted(reason)
            }
        })?;
        let requested_fs_type = new.fs_type.as_deref().and_then(FsType::from_name);
        let source_fs_type = source.as_ref().and_then(|source| source.image.metadata.fs);
        // A filesystem volume keeps the filesystem of its source. A raw block volume has none.
        let fs_type = requested_fs_type.map(|requested| source_fs_type.unwrap_or(requested));
        let mut metadata = ImageMetadata::new(fs_type, *thin, source.as_ref().map(source_id));
        metadata.created_for = namespaced_name(pvc_namespace.as_ref(), pvc_name.as_ref());
        metadata.mount_options = new.access.first().map(|access| access.mount_options.clone());
        metadata.single_pod =
            new.access.iter().any(|access| access.mode == Mode::SingleNodeSingleWriter);
        let new_image = NewImage {
            kind: ImageKind::Volume,
            name: &new.name,
            size: new.size,
            metadata,
            source: source.as_ref(),
        };
        let image = pool.create(new_image, |reservation| {
            let Some(fs_type) = fs_type else { return Ok(()) };
            let volumes = pool.images(ImageKind::Volume);
            let tester = &self.mount_option_tester;
            tester.check(volumes, reservation, &new.name, fs_type, *thin, &new.access)
        })?;
        Ok(image.into())
    }
}

impl StorageClassParameters {
    fn pool_name(&self) -> &str {
        if self.pool.is_empty() { DEFAULT_POOL } else { &self.pool }
    }
}

impl From<Image> for Volume {
    fn from(image: Image) -> Self {
        let origin = match image.metadata.source {
            None => Origin::Empty,
            Some(ImageSource::Volume(id)) => Origin::Volume(id),
            Some(ImageSource::Snapshot(id)) => Origin::Snapshot(id),
        };
        // Every volume is finished, because an image file gets its name only when it is complete.
        Self::finished(image.id, image.size).origin(origin)
    }
}

impl From<Image> for Snapshot {
    fn from(image: Image) -> Self {
        let volume_id = image.metadata.source.as_ref().map_or("", ImageSource::id);
        let created = image.metadata.created.unwrap_or_else(SystemTime::now);
        Self::finished(&image.id, volume_id, image.size, created)
    }
}

/// Returns the ID of the source of a clone or restore, in the form that metadata files store.
fn source_id(source: &FoundImage) -> ImageSource {
    let id = source.image.id.clone();
    match source.kind {
        ImageKind::Volume => ImageSource::Volume(id),
        ImageKind::Snapshot => ImageSource::Snapshot(id),
    }
}

/// Returns `namespace/name`, or `None` if the namespace or the name is `None`.
fn namespaced_name(namespace: Option<&String>, name: Option<&String>) -> Option<String> {
    Some(format!("{}/{}", namespace?, name?))
}
