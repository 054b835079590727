//! A CSI driver for local storage. Each volume is an image file on the node's disk, attached to a
//! loop device.
//!
//! | file | what it does |
//! |---|---|
//! | `controller.rs` | how `csi-volumes` finds, creates, copies and deletes volumes and snapshots |
//! | `node.rs` | where `csi-node` finds the volumes that it mounts |
//! | `images.rs` | image files, and what is known about them |
//! | `copy.rs`, `freeze.rs` | copies of volumes that are in use |
//! | `mount_options.rs` | whether the mount options of a claim work |
//! | `space.rs` | how much of the disk new volumes may take |
//! | `thick.rs`, `discard.rs` | volumes keep the space that they have taken |
//! | `loop_device.rs`, `file_system.rs` | images as disks, and their first file system |
//! | `data_dir.rs` | the directory belongs to one driver at a time, and its disk is there |

mod controller;
mod copy;
mod data_dir;
mod discard;
mod file_system;
mod freeze;
mod images;
mod loop_device;
mod mount_options;
mod node;
mod space;
mod system;
mod thick;

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::Context;
use clap::{Parser, ValueEnum};
use csi_controllers::Local;
use csi_identity::{Check, Plugin, VolumeExpansion};
use csi_node::{At, NodeService};
use csi_volumes::{ControllerService, Kind};
use rustix::system::uname;
use tonic::Status;

use crate::data_dir::Place;
use crate::file_system::FileSystem;
use crate::freeze::Freezes;
use crate::images::{Images, SIZE_UNIT};
use crate::loop_device::{Device, Devices, create_device_files};
use crate::mount_options::TriedOptions;
use crate::space::{Disk, keep_blocks};
use crate::system::check_kernel;
use crate::thick::Thick;

/// Serve local volumes as image files on the node's disk
#[derive(Parser)]
#[command(version)]
struct Args {
    #[command(flatten)]
    csi: csi_controllers::Args<Local>,
    /// Directory for the images
    #[arg(long, env = "DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
    /// Percentage of the disk that volumes leave free, if the kubelet uses the same disk
    #[arg(long, value_name = "PERCENT", default_value = "20", value_parser = clap::value_parser!(u8).range(..=100))]
    keep_free: u8,
    /// File system of volumes whose StorageClass does not choose one
    #[arg(long, value_name = "TYPE", default_value = "ext4")]
    fs_type: FileSystem,
    /// Name of the driver, different for each installation in a cluster
    #[arg(long, default_value = "loop.csi.internal")]
    name: String,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let log = tracing_subscriber::fmt().with_writer(io::stderr);
    log.with_ansi(io::stderr().is_terminal()).init();
    let mut args = Args::parse();
    let options = &args.csi.plugin;
    let node = options.node_id.clone().context("the node's name is missing; set --node-id")?;
    check_kernel(&uname().release().to_string_lossy())?;
    let Some(_lock) = data_dir::lock(&args.data_dir, &args.name, options).await? else {
        return Ok(());
    };

    let kubelet_dir = options.endpoint.path().parent().unwrap_or(Path::new("/"));
    let place = Place::find(&args.data_dir, kubelet_dir)?;
    let disk = Disk::new(&args.data_dir, kubelet_dir, args.keep_free)?;
    let driver = Driver {
        volumes: Images::open(args.data_dir.join("volumes"), &node)?,
        snapshots: Images::open(args.data_dir.join("snapshots"), &node)?,
        freezes: Freezes::new(args.data_dir.join("freezes")),
        thick: Thick::start(disk.clone())?,
        tried_options: TriedOptions::default(),
        disk,
        place,
        fs_type: args.fs_type,
    };
    keep_blocks([&driver.volumes, &driver.snapshots])?;
    create_device_files();
    driver.recover_devices()?;
    driver.volumes.recover()?;
    driver.snapshots.recover()?;
    let is_empty = driver.volumes.names()?.is_empty() && driver.snapshots.names()?.is_empty();
    driver.place.set_used(!is_empty);

    let volumes = ControllerService::new(driver.clone(), driver.kind());
    let plugin = Plugin::new(&args.name, env!("CARGO_PKG_VERSION"))?
        .with(volumes.clones().capacity().volume_list().snapshot_list())
        .with(NodeService::new(driver.clone()))
        // On the node alone, so that the one resizer of the sidecars can do it for all nodes.
        .volume_expansion(VolumeExpansion::Online)
        // The kernel's limit for loop devices. With `preventPodSchedulingIfMissing`, the scheduler
        // retries a pod at the registration only if that raises a limit, and else after five minutes.
        .max_volumes(1 << 20)
        // Not whether the disk is full: pods have to end then too.
        .check("loop devices", Check::path("/dev/loop-control"));
    args.csi.controllers.state_dir.get_or_insert(args.data_dir);
    let stopped = args.csi.serve(plugin).await;
    // A copy that did not finish in time would leave its volume frozen.
    driver.freezes.stop(&driver.volumes.dir);
    Ok(stopped?)
}

/// The driver. Its clones share their state.
#[derive(Clone)]
struct Driver {
    volumes: Images,
    snapshots: Images,
    freezes: Freezes,
    thick: Thick,
    tried_options: TriedOptions,
    disk: Disk,
    place: Place,
    fs_type: FileSystem,
}

impl Driver {
    fn kind(&self) -> Kind {
        let mut all = FileSystem::value_variants().to_vec();
        all.sort_by_key(|fs| *fs != self.fs_type);
        let disk = Kind::disk(all.into_iter().map(FileSystem::name)).raw_block();
        disk.min_size(1 << 20).size_unit(SIZE_UNIT)
    }

    /// Ends what was interrupted on the loop devices, and takes over those that stay attached.
    fn recover_devices(&self) -> Result<(), Status> {
        let (devices, mut attached) = (Devices::read(), Vec::new());
        for name in self.volumes.names()? {
            let image = self.volumes.path(&name);
            let Ok(Some(device)) = devices.of(&image) else { continue };
            let facts = self.volumes.get(&name).ok().flatten().map(|volume| volume.facts);
            if facts.as_ref().is_some_and(|facts| !facts.thin) {
                self.thick.keep(&image, device);
            }
            // It was attached and not yet mounted. Raw block volumes stay until they are unstaged.
            if !device.is_temporary()
                && facts.is_some_and(|facts| facts.fs.is_some())
                && let Err(error) = device.detach()
            {
                // The other volumes of the node are worth more than this one.
                tracing::warn!(volume = name, error = error.message(), "cannot detach volume");
            }
            attached.push(image);
        }
        // The kernel has detached these while no driver was running.
        let restore = || Device::all().for_each(discard::restore);
        thread::Builder::new().name("loop-devices".into()).spawn(restore).at("thread")?;
        self.recover_freezes(&attached)
    }

    fn recover_freezes(&self, attached: &[PathBuf]) -> Result<(), Status> {
        let is_first = self.freezes.create_dir();
        if self.volumes.was_copying(is_first)? || self.snapshots.was_copying(is_first)? {
            for image in attached {
                if let Err(error) = self.freezes.thaw_without_note(image) {
                    tracing::warn!(image = %image.display(), error = error.message(), "cannot thaw");
                }
            }
        }
        for image in self.freezes.images(&self.volumes.dir) {
            let freezes = self.freezes.clone();
            // A freeze that is still under way must not delay the other volumes.
            let recover = move || match freezes.recover(&image) {
                Ok(()) => tracing::info!(image = %image.display(), "interrupted freeze ended"),
                Err(error) => {
                    tracing::warn!(image = %image.display(), error = error.message(), "cannot thaw");
                }
            };
            thread::Builder::new().name("thaw".into()).spawn(recover).at("thread")?;
        }
        Ok(())
    }

    /// Bytes for new volumes. What existing ones may still need is not among them.
    fn free_space(&self) -> Result<u64, Status> {
        self.disk.free_space(&self.volumes, &self.snapshots)
    }

    /// Fails before anything is written, if the disk has no room for so many more bytes.
    fn check_space(&self, size: u64, thin: bool) -> Result<(), Status> {
        let (free, needed) = (self.free_space()?, if thin { 1 } else { size });
        if needed <= free {
            return Ok(());
        }
        let reason = format!("{size} bytes are needed, but only {free} are free");
        Err(Status::resource_exhausted(reason))
    }
}
