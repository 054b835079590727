//! Runs the provisioner, attacher, resizer and snapshotter of a CSI driver inside the driver's
//! process.
//!
//! These controllers replace the upstream sidecars external-provisioner, external-attacher,
//! external-resizer and csi-snapshotter. They use the same names, annotations, finalizers and
//! fields, so a cluster can switch from the sidecars to this crate and back.
//!
//! To start the controllers, flatten [`Args`] into your arguments and call [`Args::serve`]:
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
//! The type parameter says where volumes can be used. `--controllers` selects the controllers that
//! this process runs:
//!
//! | volumes | who manages them | flags |
//! |---|---|---|
//! | [`Shared`] | the replica that holds a Lease | `--controllers=provisioner,attacher` |
//! | [`Local`] | the driver on each node | `--controllers=provisioner --state-dir=DIR` |
//!
//! The state directory must outlive the container. It records the volumes that are being created,
//! so that a restart leaks no volume. With `Shared`, these records are only in memory, so a restart
//! can leak the volume of a PVC that is deleted during its creation.
//!
//! The controllers call the driver over its socket, and run in a separate thread. The driver
//! therefore keeps mounting volumes while the API server is unreachable, and after a panic in a
//! controller.
//!
//! # Other tasks
//!
//! | task | use |
//! |---|---|
//! | change a setting in code | the fields of [`Args`], such as [`Settings`] |
//! | publish the driver's version and readiness | [`IdentityOptions`] |
//! | run controllers for a driver in another process | [`start_with`] |
//! | read what `csi-identity status` shows | [`connect`] and [`status::read`] |
//! | list the PVs and snapshots in the cluster | [`connect`] and [`inventory()`] |
//!
//! Some signatures contain types of [`kube`] and [`k8s_openapi`]. Use these re-exports to get the
//! matching versions. The [front page of `csi-identity`](csi_identity#compatibility) explains how a
//! new major version of these crates affects compatibility.
//!
//! # Features
//!
//! Both features are on by default. To turn one feature off, set `default-features = false` and
//! list the other feature.
//!
//! | feature | what it does | without it |
//! |---|---|---|
//! | `ring` | installs ring as the crypto provider of rustls, unless the process has one | your build must install a provider |
//! | `v1_33` | chooses this version feature of `k8s-openapi` | your build must choose one from `v1_33` to `v1_37` |

// To follow a new PVC, read `driver_args`, `controller_thread`, `supervisor`,
// `runtime::shared_watches` and `provisioner::pvcs`, in this order.
mod api;
mod attacher;
mod config;
mod controller_thread;
mod driver_args;
mod inventory;
mod node_status;
mod provisioner;
mod resizer;
mod runtime;
mod snapshotter;
pub mod status;
mod supervisor;
#[doc(hidden)]
pub mod test_support;
mod volumes;

pub use api::client::{ConnectError, connect};
pub use config::controller::Controller;
pub use config::flags::{ClusterOptions, Options, Settings};
pub use controller_thread::{Controllers, StartError, start_with};
pub use driver_args::{Args, Local, ServeError, Shared, VolumeScope};
pub use inventory::{ClusterObject, inventory};
pub use k8s_openapi;
pub use kube;
pub use node_status::IdentityOptions;

// These items are only for the binaries and tests of this project.
#[doc(hidden)]
pub use {
    api::client::{find_cluster, read_with_login},
    config::flags::ClusterFlags,
    controller_thread::validate_options,
    provisioner::PROVISIONER_STATE_DIR,
};
