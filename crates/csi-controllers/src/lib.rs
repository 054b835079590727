//! Turns Kubernetes claims into volumes of a CSI driver, inside the driver's process.
//!
//! Kubernetes does this with a container for each job beside the driver: external-provisioner,
//! external-resizer and csi-snapshotter. These controllers use the same names, annotations,
//! finalizers and fields, so a cluster can switch from those containers to this crate and back.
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
//! The driver then does its own provisioning with `--controllers=provisioner`.
//!
//! They call the driver over its socket, as the containers do, and run in a thread of their own: if
//! the API server is away, or after a panic here, volumes are still mounted.
//!
//! By default, the driver on each node manages the volumes of that node. For network storage, set
//! [`Options::cluster`]: then one replica manages all volumes of the driver.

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
