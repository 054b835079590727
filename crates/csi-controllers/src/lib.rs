//! Turns Kubernetes claims into volumes of a CSI driver, inside the driver's process.
//!
//! Kubernetes does this with a container for each job next to the driver: external-provisioner,
//! external-attacher, external-resizer and csi-snapshotter. These controllers use the same names,
//! annotations, finalizers and fields, so a cluster can switch from those containers to this crate
//! and back.
//!
//! ```no_run
//! use clap::Parser;
//! use csi_controllers::Shared;
//! use csi_identity::Plugin;
//!
//! #[derive(Parser)]
//! struct Args {
//!     #[command(flatten)]
//!     csi: csi_controllers::Args<Shared>,
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let plugin = Plugin::new("disk.acme.io", "1.2.3")?; // and its storage services
//! Args::parse().csi.serve(plugin).await?;
//! # Ok(())
//! # }
//! ```
//!
//! The type says where volumes can be used, and `--controllers` which controllers this process runs:
//!
//! | volumes | who manages them | flags |
//! |---|---|---|
//! | [`Shared`] | the replica that holds a Lease | `--controllers=provisioner,attacher` |
//! | [`Local`] | the driver on each node | `--controllers=provisioner --state-dir=DIR` |
//!
//! The directory has to outlive the container: it records the volumes that are being created, so that a
//! restart leaves none behind.
//!
//! The controllers call the driver over its socket, as the containers do, and run in a separate
//! thread: if the API server is away, or after a panic here, volumes are still mounted.
//!
//! [`IdentityOptions`] publishes the driver's version and readiness in the cluster, and [`status`]
//! reads what `csi-identity status` shows.
//!
//! [`start_with`] and [`run_with`] are the lower level, for controllers without a plugin in the process.
//!
//! # Features
//!
//! Both are on by default. Turn them off with `default-features = false`, and name the one that you keep.
//!
//! | feature | what it does | without it |
//! |---|---|---|
//! | `ring` | installs ring as the crypto provider of rustls, unless the process has one | your build has a provider |
//! | `v1_33` | chooses this version feature of `k8s-openapi` | your build chooses one from `v1_33` to `v1_37` |

mod api;
mod attacher;
mod config;
mod identity;
mod inventory;
mod options;
mod provisioner;
mod replica;
mod resizer;
mod runtime;
mod serve;
mod settings;
mod snapshotter;
mod start;
pub mod status;
mod volumes;

pub use api::client::{ConnectError, connect, find_cluster, log_in};
pub use identity::IdentityOptions;
pub use inventory::{Known, inventory};
pub use options::{ClusterOptions, Controller, Options};
#[doc(hidden)]
pub use provisioner::PROVISIONER_STATE_DIR;
pub use serve::{Args, Local, Reach, ServeError, Shared};
pub use settings::Settings;
pub use start::{Controllers, StartError, run, run_with, start, start_with};
