//! A CSI driver for local storage. Each volume is an image file on the node's disk, attached to a
//! loop device.
//!
//! An *image* is the file of one volume or snapshot. A *thick* volume has all its disk space
//! allocated in advance, and a *thin* volume allocates space when data is written. A *reflink* is a
//! copy that shares disk blocks with its source.
//!
//! # How the modules relate
//!
//! A *pool* is a named directory for images, usually on a disk of its own. A CSI call passes
//! through these layers, from top to bottom:
//!
//! | module | main type | job |
//! |---|---|---|
//! | `controller`, `node` | `Driver` | implements the traits of csi-volumes and csi-node |
//! | `pool_set` | `PoolSet` | holds all pools of the node, and finds the pool that has an image |
//! | `pool` | `Pool` | tracks the state of one configured pool, also while its disk is missing |
//! | `open_pool` | `OpenPool` | creates, copies, attaches and deletes images in a usable pool |
//! | `images` | `ImageDir` | reads and writes the files in one directory of images |
//!
//! A `Pool` exists for as long as the driver runs. Its thread creates an `OpenPool` when the right
//! disk is mounted, and closes the `OpenPool` when the disk fails or disappears. These modules
//! support the layers:
//!
//! | module | job |
//! |---|---|
//! | `host_mounts` | opens directories in the node's mount namespace instead of the container's |
//! | `disk_check` | decides whether a pool's directory has the right disk, and not an old copy |
//! | `space` | accounts for the free space of each filesystem, and reserves space |
//! | `loop_device` | attaches and detaches loop devices |
//! | `filesystem`, `mount_options` | formats new images, and tests the mount options of a PVC |
//! | `image_id`, `pool_setting` | parses volume IDs, snapshot IDs and `--pool` |
//! | `os_util` | wraps a few system calls, and knows nothing about pools |
//! | `startup` | waits for the disks, and for an earlier driver process to exit |
//! | `health_report`, `metrics` | reports the state of the pools |
//! | `logging` | sets up the log |
//! | `memory` | returns freed memory to the kernel |
//!
//! The commands for operators are in `list`, `disk_check/commands.rs` and `recovery`. They use
//! `prompt` to ask for consent.

mod controller;
mod disk_check;
mod filesystem;
mod health_report;
mod host_mounts;
mod image_id;
mod images;
mod list;
mod logging;
mod loop_device;
#[cfg(target_env = "gnu")]
mod memory;
mod metrics;
mod mount_options;
mod node;
mod open_pool;
mod os_util;
mod pool;
mod pool_set;
mod pool_setting;
mod prompt;
mod recovery;
mod space;
mod startup;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use clap::{Arg, Args as _, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use csi_controllers::{Controller, Local};
use csi_identity::{Check, Plugin, Readiness, VolumeExpansion};
use csi_node::NodeService;
use csi_volumes::{ControllerService, Kind};
use rustix::system::uname;

use crate::disk_check::commands::DiskCommand;
use crate::disk_check::records::RecordStore;
use crate::filesystem::FsType;
use crate::host_mounts::HostArgs;
use crate::images::{MIN_SIZE, SIZE_UNIT};
use crate::list::ListCommand;
use crate::logging::LogArgs;
use crate::loop_device::{LoopDevice, create_device_files, discard};
use crate::mount_options::MountOptionTester;
use crate::open_pool::PoolContext;
use crate::os_util::check_kernel_version;
use crate::pool_set::PoolSet;
use crate::pool_setting::PoolSetting;
use crate::recovery::RecoveryCommand;
use crate::space::Ledgers;

/// The name of the readiness check for [`LOOP_CONTROL`].
const LOOP_CHECK: &str = "loop devices";
const LOOP_CONTROL: &str = "/dev/loop-control";

/// The warning that ends each message in which the operator is told to stop a pod.
const SCALING_WARNING: &str = "before you scale a StatefulSet down, check that it has no \
                               `whenScaled: Delete`, which deletes its volumes";

/// The flags that `-h` shows.
const EVERYDAY_FLAGS: [&str; 9] = [
    "endpoint",
    "node-id",
    "register",
    "http-endpoint",
    "data-dir",
    "pool",
    "controllers",
    "verbose",
    "quiet",
];

/// Serve local volumes as image files on the node's disk
#[derive(Parser)]
#[command(version = env!("VERSION"), after_help = "Use --help to see all flags.", after_long_help = "")]
struct Args {
    #[command(flatten)]
    csi: csi_controllers::Args<Local>,
    /// Store the images of the default pool in this directory
    #[arg(long, env = "DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
    /// Add a pool for StorageClasses that have the parameter `pool: NAME`; repeatable
    ///
    /// This node uses the pool if a disk is mounted at DIR, or if DIR contains a directory named
    /// `volumes`.
    #[arg(long, value_name = "NAME=DIR")]
    pool: Vec<PoolSetting>,
    #[command(flatten)]
    host: HostArgs,
    /// Keep this percentage of a disk free if the kubelet uses the same disk
    #[arg(long, value_name = "PERCENT", default_value = "20", value_parser = clap::value_parser!(u8).range(..=100))]
    keep_free: u8,
    /// Allow new volumes, snapshots and expansions on Btrfs, tmpfs, ramfs and overlays, which can lose data
    #[arg(long)]
    allow_unsafe_filesystem: bool,
    /// Use this filesystem for volumes whose StorageClass does not specify a filesystem
    #[arg(long, value_name = "TYPE", default_value = "ext4")]
    fs_type: FsType,
    /// Set the name of the driver; each installation in a cluster needs its own name
    #[arg(long, default_value = "loop.csi.internal")]
    name: String,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<ExitCode> {
    let command = LogArgs::augment_args(Args::command()).mut_args(adjust_help);
    let command = command.subcommand(ListCommand::command()).disable_help_subcommand(true);
    let command = RecoveryCommand::augment_subcommands(DiskCommand::augment_subcommands(command));
    let matches =
        command.subcommand_negates_reqs(true).args_conflicts_with_subcommands(true).get_matches();
    LogArgs::from_arg_matches(&matches)?.init();
    match matches.subcommand() {
        Some((name, _)) if RecoveryCommand::has_subcommand(name) => {
            Ok(exit_code(RecoveryCommand::from_arg_matches(&matches)?.run()))
        }
        Some((name, _)) if DiskCommand::has_subcommand(name) => {
            Ok(exit_code(DiskCommand::from_arg_matches(&matches)?.run()))
        }
        Some((_, matches)) => Box::pin(ListCommand::from_arg_matches(matches)?.run()).await,
        None => serve(Args::from_arg_matches(&matches)?).await.map(|()| ExitCode::SUCCESS),
    }
}

/// Hides a flag from `-h` unless it is an everyday flag, and describes the defaults in which this
/// driver differs from the libraries.
fn adjust_help(flag: Arg) -> Arg {
    let name = flag.get_long().unwrap_or_default();
    let is_hidden = !EVERYDAY_FLAGS.contains(&name);
    let flag = match name {
        "register-when" => flag.help("Choose when to register the driver [default: serving]"),
        "state-dir" => {
            let help = flag.get_help().cloned().unwrap_or_default();
            flag.help(format!("{help} [default: the directory of the socket]"))
        }
        _ => flag,
    };
    flag.hide_short_help(is_hidden)
}

/// Converts the result of a CLI subcommand to an exit code, and prints the error if there is one.
///
/// The output has no backtrace, because most errors are messages for the operator and not bugs.
fn exit_code(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Opens the pools, and serves CSI calls until the process receives a signal to stop.
async fn serve(mut args: Args) -> anyhow::Result<()> {
    tracing::info!("starting csi-driver-loop {}", env!("VERSION"));
    #[cfg(target_env = "gnu")]
    tokio::spawn(memory::start_trimming());
    let options = &args.csi.plugin;
    let node = options.node_id.clone().context("the node's name is missing; set --node-id")?;
    check_kernel_version(&uname().release().to_string_lossy())?;
    let socket_dir = options.endpoint.path().parent().unwrap_or(Path::new("/")).to_owned();
    create_device_files();
    let records = RecordStore::load(&socket_dir);
    let host = Arc::new(args.host.find_mounts()?);
    let context = PoolContext {
        node,
        socket_dir: socket_dir.clone(),
        host,
        records,
        ledgers: Ledgers::default(),
        keep_free: args.keep_free,
        allows_unsafe_filesystem: args.allow_unsafe_filesystem,
    };
    let pools = PoolSet::start(args.data_dir, args.pool, context)?;
    if !startup::wait_for_pools(&pools, &args.name, options).await? {
        return Ok(());
    }
    // The kernel may have detached loop devices while no driver was running. Discards are still
    // turned off on those devices.
    let restore_discards = || LoopDevice::all().for_each(discard::restore);
    thread::Builder::new().name("loop-devices".into()).spawn(restore_discards)?;

    let driver = Driver {
        pools: pools.clone(),
        mount_option_tester: MountOptionTester::default(),
        default_fs_type: args.fs_type,
    };
    let volumes = ControllerService::new(driver.clone(), driver.volume_kind());
    let plugin = Plugin::new(&args.name, env!("CARGO_PKG_VERSION"))?
        .with(volumes.clones().capacity().volume_list().snapshot_list())
        .with(NodeService::new(driver.clone()))
        // Only the Node service expands volumes, so that a single external-resizer can serve all
        // nodes.
        .volume_expansion(VolumeExpansion::Online)
        // This is the kernel's limit for loop devices. With `preventPodSchedulingIfMissing`, the
        // scheduler retries a pod when the driver registers, but only if the registration raises a
        // limit. Otherwise the pod waits for five minutes.
        .max_volumes(1 << 20)
        // Pods need the registration to terminate, whatever the state of the pools.
        .wait_for_readiness(Duration::ZERO)
        // No check tests for a full disk, because pods must be able to terminate on a full disk.
        .check(LOOP_CHECK, Check::path(LOOP_CONTROL));
    tokio::spawn(health_report::start(pools.clone(), &plugin));
    // The registration does not wait for the check's first result, and would warn without one.
    if Path::new(LOOP_CONTROL).try_exists().unwrap_or(false) {
        plugin.readiness().set(LOOP_CHECK, Readiness::Ready);
    }

    let controllers = &mut args.csi.controllers;
    if controllers.controllers.contains(&Controller::Provisioner) {
        if controllers.state_dir.is_none() {
            startup::move_provisioner_state(&pools, &socket_dir);
            controllers.state_dir = Some(socket_dir);
        }
        // The metrics of each volume need the name of its PVC.
        args.csi.settings.extra_create_metadata = true;
    }
    let result = args.csi.serve(plugin).await;
    // A copy that did not finish in time would leave its volume frozen.
    pools.end_freezes();
    Ok(result?)
}

/// The implementation of the Controller and Node services. Clones of this value share their state.
#[derive(Clone)]
struct Driver {
    pools: PoolSet,
    mount_option_tester: MountOptionTester,
    /// The filesystem for volumes whose StorageClass specifies no filesystem.
    default_fs_type: FsType,
}

impl Driver {
    /// Returns the filesystems, access types and sizes that the driver's volumes can have.
    fn volume_kind(&self) -> Kind {
        let mut fs_types = FsType::value_variants().to_vec();
        // csi-volumes uses the first filesystem as the default.
        fs_types.sort_by_key(|fs_type| *fs_type != self.default_fs_type);
        let kind = Kind::disk(fs_types.into_iter().map(FsType::name)).raw_block();
        kind.min_size(MIN_SIZE).size_unit(SIZE_UNIT)
    }
}
