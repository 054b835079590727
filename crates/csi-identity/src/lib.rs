//! Everything a CSI driver needs around its storage code.
//!
//! A driver implements the Controller and Node services of the Container Storage Interface (CSI).
//! This crate provides the rest: the Identity service, a Unix socket that works with every gRPC
//! client, registration with the kubelet, health checks over HTTP, and graceful shutdown. CSI calls
//! a driver a *plugin*, so the main type is [`Plugin`].
//!
//! Create a driver with [`Plugin::new`], add storage with [`Plugin::with`], and start it with
//! [`Plugin::run`]. To replace the controller sidecars too, pass the driver to `Args::serve` of
//! [`csi-controllers`] instead of calling `run`.
//!
//! | to do this | use |
//! |---|---|
//! | serve GetPluginInfo, GetPluginCapabilities and Probe, next to your services | [`Plugin`] |
//! | say what the driver depends on | [`Check`], [`Readiness`] |
//! | register a driver in another process, or call one | [`Agent`], [`Client`] |
//! | serve the Controller service, given how to find, create and delete a volume | the crate [`csi-volumes`] |
//! | serve the Node service, given where a volume is | the crate [`csi-node`] |
//! | run the driver and its controllers without sidecars | the crate [`csi-controllers`] |
//! | test a driver without a cluster | the crate [`csi-testkit`] |
//!
//! The [tutorial] uses them together, from an empty directory to a pod with a volume.
//!
//! [`csi-volumes`]: https://docs.rs/csi-volumes
//! [`csi-node`]: https://docs.rs/csi-node
//! [`csi-controllers`]: https://docs.rs/csi-controllers
//! [`csi-testkit`]: https://docs.rs/csi-testkit
//! [tutorial]: https://github.com/csi-identity/csi-identity/blob/main/docs/tutorials/driver.md
//!
//! # The Identity service
//!
//! ```no_run
#![doc = include_str!("../examples/identity.rs")]
//! ```
//!
//! # Adding a service
//!
//! Use [`Plugin::with`]. It takes the services of `csi-volumes` and `csi-node`, which implement the
//! gRPC calls for you:
//!
//! ```
//! use csi_identity::{InvalidValue, Plugin, StorageService};
//!
//! fn driver(
//!     controller: impl StorageService, // a `ControllerService` of csi-volumes
//!     node: impl StorageService,       // a `NodeService` of csi-node
//! ) -> Result<Plugin, InvalidValue> {
//!     Ok(Plugin::new("disk.acme.io", "1.2.3")?.with(controller).with(node))
//! }
//! ```
//!
//! The other methods are for special cases:
//!
//! | case | use |
//! |---|---|
//! | you implement the gRPC calls yourself | [`Plugin::controller_with`], [`Plugin::node_with`] |
//! | your service also validates requests and locks volumes | [`Plugin::controller`], [`Plugin::node`] |
//!
//! This driver implements the gRPC calls itself:
//!
//! ```no_run
#![doc = include_str!("../examples/driver.rs")]
//! ```
//!
//! The library rejects requests that lack a required field, and allows one operation at a time on
//! each volume. Your methods may block.
//!
//! # Running a driver
//!
//! Use [`Plugin::run`], which stops at SIGTERM or SIGINT. Use [`Plugin::run_until`] only if your
//! code handles signals itself. [`Plugin::serve`] is for tests that bind their own socket.
//!
//! # Two instances
//!
//! Most drivers run twice: as a Deployment with the Controller service, and as a DaemonSet with the
//! Node service. Both instances must report the same capabilities. Use [`Plugin::served_elsewhere`]
//! and [`Plugin::accessibility_constraints`] to declare what the other instance provides.
//!
//! # Readiness
//!
//! Probe returns a stored result, so frequent calls are cheap. The result is the worst
//! [`Readiness`] that the driver has set with [`Plugin::readiness`] or that a [`Check`] has found:
//!
//! | [`Readiness`] | Probe | the upstream sidecars |
//! |---|---|---|
//! | `Ready` | `ready: true` | start to work |
//! | [`waiting`](Readiness::waiting): starting, or a dependency is down | `ready: false` | retry every second |
//! | [`broken`](Readiness::broken): only a restart helps | FAILED_PRECONDITION, `NOT_READY: <reason>` | exit |
//!
//! Add a check with [`Plugin::check`]. Use [`Plugin::checks`] only if the checks change while the
//! driver runs.
//!
//! The kubelet never calls Probe. Use [`Plugin::gate_on_readiness`] to reject storage calls while
//! the driver is not ready. With the feature gate `CSIVolumeHealth`, the kubelet calls
//! NodeGetStorageHealth, which lists each part that is not ready. The list also includes each
//! [`Fault`], although a fault leaves the driver ready.
//!
//! # Registration and health
//!
//! On nodes, start the driver with `--register`, or set [`AgentOptions::register`]. The driver then
//! registers with the kubelet as soon as it is ready, and needs no other container. [`Agent`]
//! registers a driver that runs in another process and is written in any language. An agent can
//! also run [checks](Agent::checks) for a driver whose Probe checks nothing.
//!
//! If [`AgentOptions::http_endpoint`] is set, an HTTP server offers `/healthz`, `/livez` and
//! `/readyz`. These endpoints call Probe over the driver's socket, even if the driver runs in the
//! same process. `/metrics` serves Prometheus metrics. Add your own with [`Metrics`]. A [`Monitor`]
//! lets your code watch readiness and registration.
//!
//! # Features
//!
//! | feature | what it adds |
//! |---|---|
//! | `clap` (default) | [`Options`] as command-line flags |
//! | `https` | checks of `https://` URLs, with rustls and its provider ring |
//!
//! # Logs
//!
//! Events are logged with [`tracing`](https://docs.rs/tracing). Install a subscriber to see them.
//!
//! # Compatibility
//!
//! The documented API keeps working in later versions, except for the changes that the upgrade steps
//! in the [changelog] list. Items that this documentation does not show can change in any release.
//! The crates of this project therefore require each other's exact version, so update them together.
//!
//! Our API contains types of other crates, such as [`tonic::Status`], and these crates have their own
//! incompatible releases. This crate re-exports them: [`tonic`], [`tokio`], [`grpc_socket`], and
//! `clap` with its feature. [`proto`] re-exports `prost` and `prost_types`, and `csi-controllers`
//! re-exports `kube`.
//!
//! Before 1.0, this crate moves to a new major version of these crates only in a new minor version,
//! such as 0.3. A change from tonic 0.14 to 0.15 is a major version in this sense. The [changelog]
//! announces each such move. Write `csi_identity::tonic` instead of adding your own dependency,
//! and your driver always uses the same version as this crate.
//!
//! [changelog]: https://github.com/csi-identity/csi-identity/blob/main/CHANGELOG.md

mod agent;
mod backoff;
mod checks;
mod client;
mod error;
mod files;
mod identity;
mod metrics;
mod plugin;
mod signals;
mod storage;
mod text;
mod timeout;

pub use agent::Agent;
pub use agent::monitor::Monitor;
pub use agent::options::{AgentOptions, RegisterWhen, parse_duration};
pub use agent::probe_schedule::ProbeOutcome;
pub use agent::registration::{AgentStatus, RegistrationState};
pub use backoff::Backoff;
pub use checks::{Check, Checks, OnFailure};
#[cfg(feature = "clap")]
pub use clap;
pub use client::{CallError, Client, code_name, is_final_code};
pub use csi_proto as proto;
pub use error::{Error, InvalidValue};
pub use files::{decode_text, read_limited, read_text};
pub use grpc_socket;
pub use grpc_socket::{BindOptions, Endpoint, Listener, ServeOptions};
pub use identity::capabilities::{Service, VolumeExpansion};
pub use identity::info::{PluginInfo, PluginName, is_semver};
pub use identity::readiness::{Fault, Readiness, ReadinessHandle};
pub use metrics::{Counted, Metrics};
pub use plugin::{Declared, Options, Plugin, StorageService};
pub use signals::until_signal;
pub use storage::locks::{Lock, Locks};
pub use storage::managed_service::{ControllerCapability, NO_CAPACITY, NodeCapability};
pub use storage::mounts::{Mount, Mounts};
pub use storage::node_info::{check_label, check_label_syntax, check_node, reserved_labels};
pub use text::{printable, printable_line};
pub use timeout::run_with_timeout;
pub use tokio;
pub use tonic;
