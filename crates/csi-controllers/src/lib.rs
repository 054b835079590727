//! Turns Kubernetes claims into volumes of a CSI driver, inside the driver's process.
//!
//! Kubernetes does this with a container for each job next to the driver: external-provisioner,
//! external-attacher, external-resizer and csi-snapshotter. These controllers use the same names,
//! annotations, finalizers and fields, so a cluster can switch from those containers to this crate
//! and back.
//!
//! ```no_run
//! use clap::Parser;
//! use csi_identity::Plugin;
//!
//! #[derive(Parser)]
//! struct Args {
//!     #[command(flatten)]
//!     plugin: csi_identity::Options,
//!     #[command(flatten)]
//!     controllers: csi_controllers::Options,
//!     #[command(flatten)]
//!     settings: csi_controllers::Settings,
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let args = Args::parse();
//! let plugin = Plugin::new("disk.acme.io", "1.2.3")?; // and its storage services
//! csi_controllers::start_with(plugin.monitor(), &args.plugin, args.controllers, args.settings).await?;
//! plugin.run(args.plugin).await?;
//! # Ok(())
//! # }
//! ```
//!
//! With `--controllers=provisioner --state-dir=DIR`, the driver on each node then creates and deletes
//! the volumes of that node. The directory has to outlive the container: it records the volumes that
//! are being created, so that a restart leaves none behind.
//!
//! For network storage, set [`Options::cluster`] to [`ClusterOptions`] with `--leader-election`. Then
//! one replica manages all volumes of the driver, and needs no directory. The attacher works only in
//! this mode.
//!
//! The controllers call the driver over its socket, as the containers do, and run in a separate
//! thread: if the API server is away, or after a panic here, volumes are still mounted.
//!
//! [`IdentityOptions`] publishes the driver's version and readiness in the cluster, and [`status`]
//! reads what `csi-identity status` shows.

mod api;
mod attacher;
mod config;
mod identity;
mod options;
mod provisioner;
mod replica;
mod resizer;
mod runtime;
mod settings;
mod snapshotter;
mod start;
pub mod status;
mod volumes;

pub use api::client::{ConnectError, connect, find_cluster, log_in};
pub use identity::IdentityOptions;
pub use options::{ClusterOptions, Controller, Options};
pub use settings::Settings;
pub use start::{Controllers, StartError, run, run_with, start, start_with};
