//! A driver whose answers a test sets while it runs. Its volumes hold data only with `--disks`.
//!
//! While there is a file such as `answers/CreateVolume` with the number of a gRPC code, this call does
//! its work and then fails with the code. `calls` has the calls so far, `volumes/` the volumes, and
//! `attached/` those that are attached, with their node.

mod disks;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::SystemTime;

use clap::Parser;
use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::node_server::Node;
use csi_identity::proto::csi::v1::*;
use csi_identity::{ControllerCapability, NodeCapability, Plugin};
use csi_node::NodeService;
use kube::Config;
use kube::config::{KubeConfigOptions, Kubeconfig};
use tonic::{Code, Request, Response, Status};

use crate::disks::Disks;

const LARGEST_VOLUME: i64 = 10 << 30;
const TOPOLOGY_KEY: &str = "topology.scripted.example.org/node";

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    plugin: csi_identity::Options,
    #[command(flatten)]
    controllers: csi_controllers::Options,
    #[command(flatten)]
    settings: csi_controllers::Settings,
    /// How to reach the API server
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
    #[arg(long, default_value = "scripted.example.org")]
    name: String,
    /// Directory of the answers, calls and volumes
    #[arg(long)]
    dir: PathBuf,
    /// Have volumes that are attached to nodes, expanded without the kubelet, changed and copied
    #[arg(long)]
    network: bool,
    /// Make those volumes blank disks, which are formatted and mounted, and not expanded or copied
    #[arg(long, requires = "network")]
    disks: bool,
    /// Answer Controller calls at once, without the library's checks, threads and log
    #[arg(long)]
    bare: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).init();
    let mut args = Args::parse();
    if let Some(file) = args.kubeconfig {
        let (file, options) = (Kubeconfig::read_from(file)?, KubeConfigOptions::default());
        let config = Config::from_custom_kubeconfig(file, &options).await?;
        args.controllers.api_server = Some(config);
    }
    fs::create_dir_all(args.dir.join("volumes"))?;
    fs::create_dir_all(args.dir.join("attached"))?;
    let node = args.plugin.node_id.clone().unwrap_or_default();
    let disks = args.disks.then(|| Disks { dir: args.dir.clone(), node: node.clone() });

    let more = [
        ControllerCapability::PublishUnpublishVolume,
        ControllerCapability::ExpandVolume,
        ControllerCapability::ModifyVolume,
        ControllerCapability::CreateDeleteSnapshot,
        ControllerCapability::CloneVolume,
        ControllerCapability::ListVolumes,
        ControllerCapability::ListVolumesPublishedNodes,
    ];
    let has = |it: &_| {
        args.network && (!args.disks || *it == ControllerCapability::PublishUnpublishVolume)
    };
    let more = more.into_iter().filter(has);
    let capabilities = [ControllerCapability::CreateDeleteVolume].into_iter().chain(more).collect();
    let driver = Driver { dir: args.dir, disks: disks.clone(), capabilities };
    let plugin =
        Plugin::new(&args.name, env!("CARGO_PKG_VERSION"))?.topology(TOPOLOGY_KEY, &node)?;
    let plugin = if args.bare {
        plugin.controller(driver.clone())
    } else {
        plugin.controller_with(driver.capabilities.clone(), driver.clone())
    };
    let mounts = [NodeCapability::StageUnstageVolume, NodeCapability::GetVolumeStats];
    let plugin = match disks {
        Some(disks) => plugin.node_with(mounts, NodeService::new(disks)),
        None => plugin.node_with([], driver),
    };
    let controllers = csi_controllers::start_with(
        plugin.monitor(),
        &args.plugin,
        args.controllers,
        args.settings,
    )
    .await?;
    let stopped = plugin.run(args.plugin).await;
    controllers.stop().await;
    Ok(stopped?)
}

#[derive(Clone)]
struct Driver {
    dir: PathBuf,
    disks: Option<Disks>,
    capabilities: Vec<ControllerCapability>,
}

impl Driver {
    /// Writes the call down, and fails if the test wants that.
    fn answer<T>(&self, call: &str, answer: T) -> Result<Response<T>, Status> {
        let mut calls =
            OpenOptions::new().append(true).create(true).open(self.dir.join("calls"))?;
        writeln!(calls, "{call}")?;
        match fs::read_to_string(self.dir.join("answers").join(call)) {
            Ok(code) => {
                let code = code.trim().parse().map_or(Code::Unknown, Code::from_i32);
                Err(Status::new(code, "as the test wants it"))
            }
            Err(_) => Ok(Response::new(answer)),
        }
    }
}

#[tonic::async_trait]
impl Controller for Driver {
    async fn controller_get_capabilities(
        &self,
        _: Request<ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<ControllerGetCapabilitiesResponse>, Status> {
        use controller_service_capability::{Rpc, Type};
        let types = self.capabilities.iter().map(|&it| Some(Type::Rpc(Rpc { r#type: it.into() })));
        let capabilities = types.map(|r#type| ControllerServiceCapability { r#type }).collect();
        Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Result<Response<CreateVolumeResponse>, Status> {
        let request = request.into_inner();
        let capacity_bytes = request.capacity_range.unwrap_or_default().required_bytes;
        match &self.disks {
            Some(disks) => disks.create(&request.name, capacity_bytes.cast_unsigned())?,
            None => drop(File::create(self.dir.join("volumes").join(&request.name))?),
        }
        let volume = Volume {
            volume_id: request.name,
            capacity_bytes,
            content_source: request.volume_content_source,
            accessible_topology: request.accessibility_requirements.unwrap_or_default().requisite,
            ..Volume::default()
        };
        self.answer("CreateVolume", CreateVolumeResponse { volume: Some(volume) })
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        _ = fs::remove_file(self.dir.join("volumes").join(&request.get_ref().volume_id));
        self.answer("DeleteVolume", DeleteVolumeResponse {})
    }

    async fn controller_publish_volume(
        &self,
        request: Request<ControllerPublishVolumeRequest>,
    ) -> Result<Response<ControllerPublishVolumeResponse>, Status> {
        let request = request.into_inner();
        if let Some(disks) = &self.disks {
            disks.plug(&request.volume_id, &request.node_id)?;
        }
        fs::write(self.dir.join("attached").join(&request.volume_id), request.node_id)?;
        let publish_context = [("device".to_owned(), request.volume_id)].into();
        self.answer("ControllerPublishVolume", ControllerPublishVolumeResponse { publish_context })
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<ControllerUnpublishVolumeRequest>,
    ) -> Result<Response<ControllerUnpublishVolumeResponse>, Status> {
        let request = request.into_inner();
        if let Some(disks) = &self.disks {
            disks.unplug(&request.volume_id, &request.node_id)?;
        }
        _ = fs::remove_file(self.dir.join("attached").join(&request.volume_id));
        self.answer("ControllerUnpublishVolume", ControllerUnpublishVolumeResponse {})
    }

    async fn controller_expand_volume(
        &self,
        request: Request<ControllerExpandVolumeRequest>,
    ) -> Result<Response<ControllerExpandVolumeResponse>, Status> {
        let capacity_bytes = request.into_inner().capacity_range.unwrap_or_default().required_bytes;
        if capacity_bytes > LARGEST_VOLUME {
            return Err(Status::out_of_range("the largest volume has 10 GiB"));
        }
        let answer =
            ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required: false };
        self.answer("ControllerExpandVolume", answer)
    }

    async fn controller_modify_volume(
        &self,
        _: Request<ControllerModifyVolumeRequest>,
    ) -> Result<Response<ControllerModifyVolumeResponse>, Status> {
        self.answer("ControllerModifyVolume", ControllerModifyVolumeResponse {})
    }

    async fn list_volumes(
        &self,
        _: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        let mut entries = Vec::new();
        for file in fs::read_dir(self.dir.join("volumes"))? {
            let volume_id = file?.file_name().to_string_lossy().into_owned();
            let node = fs::read_to_string(self.dir.join("attached").join(&volume_id)).ok();
            let volume = Volume { volume_id, ..Volume::default() };
            let status = list_volumes_response::VolumeStatus {
                published_node_ids: node.into_iter().collect(),
            };
            let (volume, status) = (Some(volume), Some(status));
            entries.push(list_volumes_response::Entry { volume, status });
        }
        Ok(Response::new(ListVolumesResponse { entries, next_token: String::new() }))
    }

    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Result<Response<CreateSnapshotResponse>, Status> {
        let CreateSnapshotRequest { source_volume_id, name, .. } = request.into_inner();
        let snapshot = Snapshot {
            snapshot_id: name,
            source_volume_id,
            creation_time: Some(SystemTime::now().into()),
            ready_to_use: true,
            ..Snapshot::default()
        };
        self.answer("CreateSnapshot", CreateSnapshotResponse { snapshot: Some(snapshot) })
    }

    async fn delete_snapshot(
        &self,
        _: Request<DeleteSnapshotRequest>,
    ) -> Result<Response<DeleteSnapshotResponse>, Status> {
        self.answer("DeleteSnapshot", DeleteSnapshotResponse {})
    }
}

/// Pods get an empty directory.
#[tonic::async_trait]
impl Node for Driver {
    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        fs::create_dir_all(&request.get_ref().target_path)?;
        self.answer("NodePublishVolume", NodePublishVolumeResponse {})
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        _ = fs::remove_dir(&request.get_ref().target_path);
        self.answer("NodeUnpublishVolume", NodeUnpublishVolumeResponse {})
    }
}
