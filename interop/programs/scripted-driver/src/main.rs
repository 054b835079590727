//! A driver whose responses a test controls through files while the driver runs. Its volumes hold
//! data only with `--disks`.
//!
//! | file | what it is |
//! |---|---|
//! | `answers/CreateVolume` | the numeric gRPC code with which this call fails after its work |
//! | `calls` | the calls that have reached the driver so far |
//! | `volumes/ID` | a volume, with its size |
//! | `unfinished/ID` | marks a volume whose CreateVolume has failed |
//! | `attached/ID` | the node that the volume is attached to |
//! | `snapshots/ID` | a snapshot, with the ID of its volume |

mod disks;
mod volumes;

use std::path::PathBuf;
use std::{env, fs, io};

use anyhow::Context;
use clap::Parser;
use csi_controllers::{Local, Shared, VolumeScope};
use csi_identity::proto::csi::v1::node_server::Node;
use csi_identity::proto::csi::v1::*;
use csi_identity::{Check, Plugin};
use csi_node::NodeService;
use csi_volumes::{ControllerService, Kind};
use tonic::{Request, Response, Status};

use crate::disks::Disks;
use crate::volumes::Driver;

const LARGEST_VOLUME: u64 = 10 << 30;
const TOPOLOGY_KEY: &str = "topology.scripted.example.org/node";

#[derive(Parser)]
struct Args<R: VolumeScope> {
    #[command(flatten)]
    csi: csi_controllers::Args<R>,
    #[arg(long, default_value = "scripted.example.org")]
    name: String,
    /// Report this segment, instead of one with the node ID
    #[arg(long, value_name = "KEY=VALUE")]
    topology: Option<String>,
    /// Directory of the answers, calls and volumes
    #[arg(long)]
    dir: PathBuf,
    /// Have volumes that are attached to nodes, expanded without the kubelet, changed and copied
    #[arg(long)]
    network: bool,
    /// Make those volumes blank disks, which are formatted and mounted, and not expanded or copied
    #[arg(long, requires = "network")]
    disks: bool,
    /// Be ready only while this address accepts connections, and reject storage calls otherwise
    #[arg(long, value_name = "HOST:PORT")]
    array: Option<String>,
    /// Answer Controller calls at once, without the library's locks, threads and log
    #[arg(long)]
    bare: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).init();
    match env::args().any(|flag| flag == "--network") {
        true => serve(Args::<Shared>::parse()).await,
        false => serve(Args::<Local>::parse()).await,
    }
}

async fn serve(args: Args<impl VolumeScope>) -> anyhow::Result<()> {
    for folder in ["volumes", "unfinished", "attached", "snapshots"] {
        fs::create_dir_all(args.dir.join(folder))?;
    }
    let node = args.csi.plugin.node_id.clone().unwrap_or_default();
    let disks = args.disks.then(|| Disks { dir: args.dir.clone(), node: node.clone() });
    let driver = Driver { dir: args.dir, disks: disks.clone() };

    let kind = if args.disks { Kind::disk(["ext4", "xfs"]) } else { Kind::directory() };
    let volumes = ControllerService::new(driver.clone(), kind.raw_block().max_size(LARGEST_VOLUME));
    let volumes = match (args.network, args.disks) {
        (false, _) => volumes,
        (true, true) => volumes.attachment(),
        (true, false) => {
            volumes.attachment().expansion().modification().snapshots().clones().volume_list()
        }
    };
    let (key, value) = match &args.topology {
        Some(segment) => segment.split_once('=').context("expected --topology KEY=VALUE")?,
        None => (TOPOLOGY_KEY, node.as_str()),
    };
    let plugin = Plugin::new(&args.name, env!("CARGO_PKG_VERSION"))?.topology(key, value)?;
    let plugin = if args.bare { plugin.controller(volumes) } else { plugin.with(volumes) };
    let plugin = match disks {
        Some(disks) => plugin.with(NodeService::new(disks)),
        None => plugin.node_with([], driver),
    };
    let plugin = match &args.array {
        Some(address) => plugin.check("array", Check::tcp(address)?).gate_on_readiness(),
        None => plugin,
    };
    Ok(args.csi.serve(plugin).await?)
}

/// The Node service without `--disks`, which gives each pod an empty directory.
#[tonic::async_trait]
impl Node for Driver {
    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        fs::create_dir_all(&request.get_ref().target_path)?;
        self.answer("NodePublishVolume", Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        _ = fs::remove_dir_all(&request.get_ref().target_path);
        self.answer("NodeUnpublishVolume", Response::new(NodeUnpublishVolumeResponse {}))
    }
}
