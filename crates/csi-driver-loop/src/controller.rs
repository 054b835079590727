//! The Controller service: creates, copies, lists and deletes images.

use std::collections::HashMap;
use std::fs::File;
use std::time::SystemTime;

use clap::ValueEnum;
use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::validate_volume_capabilities_response::Confirmed;
use csi_identity::proto::csi::v1::volume_capability::AccessType;
use csi_identity::proto::csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use csi_identity::proto::csi::v1::{
    CapacityRange, CreateSnapshotRequest, CreateSnapshotResponse, CreateVolumeRequest,
    CreateVolumeResponse, DeleteSnapshotRequest, DeleteSnapshotResponse, DeleteVolumeRequest,
    DeleteVolumeResponse, GetCapacityRequest, GetCapacityResponse, GetSnapshotRequest,
    GetSnapshotResponse, ListSnapshotsRequest, ListSnapshotsResponse, ListVolumesRequest,
    ListVolumesResponse, Snapshot, TopologyRequirement, ValidateVolumeCapabilitiesRequest,
    ValidateVolumeCapabilitiesResponse, Volume, VolumeCapability, VolumeContentSource,
    list_snapshots_response, list_volumes_response,
};
use csi_node::check_mount_options;
use tonic::{Request, Response, Status};

use crate::Driver;
use crate::copy::copy;
use crate::file_system::FileSystem;
use crate::images::{Facts, Image, Source, round_down, round_up};
use crate::loop_device::Device;

/// For claims without a size.
const DEFAULT_SIZE: u64 = 1 << 30;

/// Files cannot be larger on ext4.
const MAX_THIN_SIZE: i64 = (16 << 40) - 4096;

#[tonic::async_trait]
impl Controller for Driver {
    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Result<Response<CreateVolumeResponse>, Status> {
        let request = request.into_inner();
        let Parameters { fs_type, thin } = Parameters::read(&request.parameters)?;
        let fs_type = fs_type.unwrap_or(self.fs_type);
        let fs = file_system(&request.volume_capabilities, fs_type)?;
        let source = request.volume_content_source.and_then(|source| source.r#type);
        let source = source.map(Source::from);
        if let Some(volume) = self.volumes.get(&request.name)? {
            let size = choose_size(request.capacity_range, volume.size, 0).ok();
            if volume.facts.source != source || size != Some(volume.size) {
                let reason =
                    format!("{} already exists with a different size or source", volume.id);
                return Err(Status::already_exists(reason));
            }
            return Ok(Response::new(CreateVolumeResponse {
                volume: Some(self.to_volume(volume)),
            }));
        }

        self.check_topology(request.accessibility_requirements)?;
        let from = source.as_ref().map(|source| self.source(source)).transpose()?;
        let from_fs = from.as_ref().and_then(|from| from.facts.fs);
        let fs = fs.map(|fs| from_fs.unwrap_or(fs));
        let min_size = match &from {
            Some(from) => from.size,
            None => fs.map_or(1 << 20, FileSystem::min_size),
        };
        let size = choose_size(request.capacity_range, min_size, DEFAULT_SIZE)?;
        self.check_space(size, thin)?;
        if let Some(fs) = fs {
            let uses = &request.volume_capabilities;
            self.tried_options.check(&self.volumes, &request.name, fs, thin, uses)?;
        }
        let facts =
            Facts { fs, thin, source, created: SystemTime::now(), reserved: 0, was_raw: false };
        self.place.set_used(true);
        let copy = |from: &Image, to: &File| copy(from, to, &self.freezes);
        let volume = self.volumes.create(&request.name, size, facts, from.as_ref(), copy)?;
        Ok(Response::new(CreateVolumeResponse { volume: Some(self.to_volume(volume)) }))
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        let id = &request.get_ref().volume_id;
        if let Some(name) = self.volumes.name(id)? {
            // Kubernetes may delete the volume of a killed pod before it is unmounted.
            if Device::of(&self.volumes.path(name))?.is_some() {
                return Err(Status::failed_precondition(format!("{id} is in use")));
            }
            self.volumes.delete(name)?;
        }
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<ValidateVolumeCapabilitiesResponse>, Status> {
        let request = request.into_inner();
        let Some(volume) = self.volumes.find(&request.volume_id)? else {
            return Err(Status::not_found(format!("volume {} not found", request.volume_id)));
        };
        let message = match file_system(&request.volume_capabilities, self.fs_type) {
            Err(error) => error.message().to_owned(),
            Ok(None) if volume.facts.fs.is_some() && !volume.facts.was_raw => {
                "the volume was created for another access type".to_owned()
            }
            Ok(Some(_))
                if volume.facts.fs.is_none() && FileSystem::of_image(&volume.path).is_err() =>
            {
                "the volume is a raw block volume without ext4 or xfs".to_owned()
            }
            Ok(_) => String::new(),
        };
        let confirmed = message.is_empty().then(|| Confirmed {
            volume_capabilities: request.volume_capabilities,
            volume_context: request.volume_context,
            parameters: request.parameters,
            ..Confirmed::default()
        });
        Ok(Response::new(ValidateVolumeCapabilitiesResponse { confirmed, message }))
    }

    async fn get_capacity(
        &self,
        request: Request<GetCapacityRequest>,
    ) -> Result<Response<GetCapacityResponse>, Status> {
        let request = request.into_inner();
        let is_here = request.accessible_topology.is_none_or(|place| place == self.topology);
        let free = if is_here { self.free_space()?.cast_signed() } else { 0 };
        // A wrong parameter is reported to those who create a volume.
        let is_thin = Parameters::read(&request.parameters).is_ok_and(|it| it.thin);
        Ok(Response::new(GetCapacityResponse {
            available_capacity: free,
            // The scheduler looks at this one.
            maximum_volume_size: Some(if is_thin && free > 0 { MAX_THIN_SIZE } else { free }),
            ..GetCapacityResponse::default()
        }))
    }

    async fn list_volumes(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        let request = request.into_inner();
        let volumes = self.volumes.list()?;
        let (volumes, next_token) = page(volumes, &request.starting_token, request.max_entries)?;
        let entries = volumes.into_iter().map(|volume| list_volumes_response::Entry {
            volume: Some(self.to_volume(volume)),
            status: None,
        });
        Ok(Response::new(ListVolumesResponse { entries: entries.collect(), next_token }))
    }

    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Result<Response<CreateSnapshotResponse>, Status> {
        let request = request.into_inner();
        let source = Source::Volume(request.source_volume_id);
        let snapshot = match self.snapshots.get(&request.name)? {
            Some(snapshot) if snapshot.facts.source.as_ref() == Some(&source) => snapshot,
            Some(snapshot) => {
                let reason = format!("{} exists with another source", snapshot.id);
                return Err(Status::already_exists(reason));
            }
            None => {
                let from = self.source(&source)?;
                self.check_space(from.size, from.facts.thin)?;
                let facts = Facts {
                    fs: from.facts.fs,
                    // It is never written again.
                    thin: true,
                    source: Some(source),
                    created: SystemTime::now(),
                    reserved: 0,
                    was_raw: false,
                };
                let copy = |from: &Image, to: &File| copy(from, to, &self.freezes);
                self.snapshots.create(&request.name, from.size, facts, Some(&from), copy)?
            }
        };
        Ok(Response::new(CreateSnapshotResponse { snapshot: Some(to_snapshot(snapshot)) }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<DeleteSnapshotRequest>,
    ) -> Result<Response<DeleteSnapshotResponse>, Status> {
        if let Some(name) = self.snapshots.name(&request.get_ref().snapshot_id)? {
            self.snapshots.delete(name)?;
        }
        Ok(Response::new(DeleteSnapshotResponse {}))
    }

    async fn get_snapshot(
        &self,
        request: Request<GetSnapshotRequest>,
    ) -> Result<Response<GetSnapshotResponse>, Status> {
        let id = request.into_inner().snapshot_id;
        let snapshot = self.source(&Source::Snapshot(id))?;
        Ok(Response::new(GetSnapshotResponse { snapshot: Some(to_snapshot(snapshot)) }))
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Result<Response<ListSnapshotsResponse>, Status> {
        let request = request.into_inner();
        let matches = |wanted: &str, id: Option<&str>| wanted.is_empty() || id == Some(wanted);
        let mut snapshots = self.snapshots.list()?;
        snapshots.retain(|snapshot| {
            matches(&request.snapshot_id, Some(&snapshot.id))
                && matches(
                    &request.source_volume_id,
                    snapshot.facts.source.as_ref().map(Source::id),
                )
        });
        let (snapshots, next_token) =
            page(snapshots, &request.starting_token, request.max_entries)?;
        let entries = snapshots.into_iter().map(|snapshot| list_snapshots_response::Entry {
            snapshot: Some(to_snapshot(snapshot)),
        });
        Ok(Response::new(ListSnapshotsResponse { entries: entries.collect(), next_token }))
    }
}

impl Driver {
    /// Finds what a volume or snapshot is copied from.
    fn source(&self, source: &Source) -> Result<Image, Status> {
        let image = match source {
            Source::Volume(id) => self.volumes.find(id)?,
            Source::Snapshot(id) => self.snapshots.find(id)?,
        };
        image.ok_or_else(|| Status::not_found(format!("source {} not found", source.id())))
    }

    /// Fails if a volume has to be on other nodes.
    fn check_topology(&self, wanted: Option<TopologyRequirement>) -> Result<(), Status> {
        let wanted = wanted.unwrap_or_default().requisite;
        if wanted.is_empty() || wanted.contains(&self.topology) {
            return Ok(());
        }
        Err(Status::resource_exhausted("the volume's topology excludes this node"))
    }

    /// Fails before anything is written, if the disk has no room for so many more bytes.
    pub(crate) fn check_space(&self, size: u64, thin: bool) -> Result<(), Status> {
        let (free, needed) = (self.free_space()?, if thin { 1 } else { size });
        if needed <= free {
            return Ok(());
        }
        Err(Status::resource_exhausted(format!(
            "{size} bytes are needed, but only {free} are free"
        )))
    }

    fn to_volume(&self, image: Image) -> Volume {
        Volume {
            volume_id: image.id,
            capacity_bytes: image.size.cast_signed(),
            content_source: image.facts.source.map(VolumeContentSource::from),
            accessible_topology: vec![self.topology.clone()],
            ..Volume::default()
        }
    }
}

fn to_snapshot(image: Image) -> Snapshot {
    Snapshot {
        snapshot_id: image.id,
        source_volume_id: image
            .facts
            .source
            .map(|source| source.id().to_owned())
            .unwrap_or_default(),
        size_bytes: image.size.cast_signed(),
        creation_time: Some(image.facts.created.into()),
        ready_to_use: true,
        ..Snapshot::default()
    }
}

/// The file system that a volume needs for these uses. None for raw block volumes.
fn file_system(
    uses: &[VolumeCapability],
    default: FileSystem,
) -> Result<Option<FileSystem>, Status> {
    let mut found = None;
    for capability in uses {
        let mode = capability.access_mode.unwrap_or_default().mode().as_str_name();
        if !mode.starts_with("SINGLE_NODE") {
            return Err(Status::invalid_argument(format!(
                "access mode {mode} does not work: a volume can only be used on its node"
            )));
        }
        if let Some(AccessType::Mount(mount)) = &capability.access_type {
            let fs = match &*mount.fs_type {
                "" => default,
                name => read_fs_type(name)?,
            };
            check_mount_options(fs.name(), &mount.mount_flags)?;
            found = Some(fs);
        }
    }
    Ok(found)
}

fn read_fs_type(name: &str) -> Result<FileSystem, Status> {
    FileSystem::from_str(name, true).map_err(|_| {
        Status::invalid_argument(format!("invalid fs_type {name:?}: expected ext4 or xfs"))
    })
}

/// The size for a request: `default` if it asks for none, but at least `min`.
pub(crate) fn choose_size(
    range: Option<CapacityRange>,
    min: u64,
    default: u64,
) -> Result<u64, Status> {
    let range = range.unwrap_or_default();
    let limit = match range.limit_bytes {
        0 => u64::MAX,
        limit => limit.max(0).cast_unsigned(),
    };
    let size = match range.required_bytes {
        0 if default > limit => round_down(limit),
        0 => default,
        size => size.max(0).cast_unsigned(),
    };
    let size = round_up(size.max(min));
    if size > limit {
        let reason = format!("the volume needs {size} bytes, but at most {limit} are allowed");
        return Err(Status::out_of_range(reason));
    }
    Ok(size)
}

/// The parameters of a StorageClass.
#[derive(Default)]
struct Parameters {
    fs_type: Option<FileSystem>,
    thin: bool,
}

impl Parameters {
    fn read(parameters: &HashMap<String, String>) -> Result<Self, Status> {
        let mut read = Self::default();
        for (key, value) in parameters {
            // The provisioner takes the file system from here, and passes on its old name too.
            let name = key.strip_prefix("csi.storage.k8s.io/").unwrap_or(key);
            if name.eq_ignore_ascii_case("fstype") {
                read.fs_type = Some(read_fs_type(value)?);
            } else if key == "thin" {
                read.thin = value.to_lowercase().parse().map_err(|_| {
                    let reason = format!("invalid thin {value:?}: expected \"true\" or \"false\"");
                    Status::invalid_argument(reason)
                })?;
            } else if name == key {
                // With the prefix, it is the name of the claim or of the volume.
                let expected = "expected csi.storage.k8s.io/fstype or thin";
                return Err(Status::invalid_argument(format!(
                    "unknown parameter {key:?}; {expected}"
                )));
            }
        }
        Ok(read)
    }
}

/// One page of a sorted list, and the token for the next.
///
/// The token has the last name of the page, so the list may change in the meantime.
fn page(images: Vec<Image>, token: &str, max: i32) -> Result<(Vec<Image>, String), Status> {
    let after = match token.strip_prefix("after:") {
        Some(name) => name,
        None if token.is_empty() => "",
        None => return Err(Status::aborted(format!("invalid starting_token {token:?}"))),
    };
    let max = usize::try_from(max).ok().filter(|max| *max > 0).unwrap_or(usize::MAX);
    let mut rest = images.into_iter().filter(|image| *image.name > *after);
    let page: Vec<_> = rest.by_ref().take(max).collect();
    let next = page.last().filter(|_| rest.next().is_some());
    let next = next.map(|last| format!("after:{}", last.name)).unwrap_or_default();
    Ok((page, next))
}

impl From<Type> for Source {
    fn from(source: Type) -> Self {
        match source {
            Type::Volume(source) => Self::Volume(source.volume_id),
            Type::Snapshot(source) => Self::Snapshot(source.snapshot_id),
        }
    }
}

impl From<Source> for VolumeContentSource {
    fn from(source: Source) -> Self {
        let source = match source {
            Source::Volume(volume_id) => Type::Volume(VolumeSource { volume_id }),
            Source::Snapshot(snapshot_id) => Type::Snapshot(SnapshotSource { snapshot_id }),
        };
        Self { r#type: Some(source) }
    }
}
