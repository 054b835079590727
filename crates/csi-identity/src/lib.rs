//! Everything a CSI driver needs around its storage code.
//!
//! A driver implements the Controller and Node services of the Container Storage Interface. This
//! crate does the rest: the Identity service, a Unix socket for every gRPC client there is,
//! registration with the kubelet, health over HTTP, and a clean stop.
//!
//! | to do this | use |
//! |---|---|
//! | answer GetPluginInfo, GetPluginCapabilities and Probe, and serve your services | [`Plugin`] |
//! | say what the driver depends on | [`Check`], [`Readiness`] |
//! | register a driver in another process, or call one | [`Agent`], [`Client`] |
//! | serve the Controller service, given how to find, create and delete a volume | the crate [`csi-volumes`] |
//! | serve the Node service, given where a volume is | the crate [`csi-node`] |
//! | start all of it with one call, and need no sidecars | the crate [`csi-controllers`] |
//! | test a driver without a cluster | the crate [`csi-testkit`] |
//!
//! The [tutorial] uses them together, from an empty folder to a pod with a volume.
//!
//! [`csi-volumes`]: https://docs.rs/csi-volumes
//! [`csi-node`]: https://docs.rs/csi-node
//! [`csi-controllers`]: https://docs.rs/csi-controllers
//! [`csi-testkit`]: https://docs.rs/csi-testkit
//! [tutorial]: https://github.com/csi-identity/csi-identity/blob/main/docs/driver.md
//!
//! # The Identity service
//!
//! ```no_run
#![doc = include_str!("../examples/identity.rs")]
//! ```
//!
//! # Storage calls
//!
//! [`Plugin::with`] adds the services of `csi-volumes` and `csi-node`. Below these, a driver can
//! implement the gRPC services itself:
//!
//! ```no_run
#![doc = include_str!("../examples/driver.rs")]
//! ```
//!
//! With [`Plugin::controller_with`] and [`Plugin::node_with`], the requests that they get are complete,
//! each volume has one operation at a time, and methods may block.
//!
//! # Two instances
//!
//! Most drivers run twice: as a Deployment with the Controller service, and as a DaemonSet with the
//! Node service. Both have to report the same capabilities, so each declares what it does not serve
//! itself: see [`Plugin::served_elsewhere`] and [`Plugin::accessibility_constraints`].
//!
//! # Readiness
//!
//! Probe answers from memory, so callers may ask as often as they like. What it answers is the worst
//! [`Readiness`] that the driver has set with [`Plugin::readiness`] or that a [`Check`] has found:
//!
//! | [`Readiness`] | Probe | the sidecars of Kubernetes |
//! |---|---|---|
//! | `Ready` | `ready: true` | start to work |
//! | `Starting` | `ready: false` | ask again every second |
//! | `NotReady` | FAILED_PRECONDITION, `NOT_READY: <reason>` | exit |
//!
//! The kubelet does not ask at all. [`Plugin::gate_on_readiness`] refuses its calls while the plugin
//! is not ready. With the feature gate `CSIVolumeHealth` it calls NodeGetStorageHealth, which names
//! each part that is not ready. A [`Fault`] is named there too, but leaves the plugin ready.
//!
//! # Registration and health
//!
//! On nodes, start the driver with `--register`, or set [`AgentOptions::register`]. The plugin is
//! then registered as soon as it is ready, and no other container is needed. [`Agent`] does the same
//! for a plugin in another process, in whatever language it is written, and can run
//! [checks](Agent::checks) for a plugin whose Probe checks nothing.
//!
//! With [`AgentOptions::http_endpoint`], `/metrics` has numbers for Prometheus. [`Metrics`] adds yours.
//! A [`Monitor`] shows readiness and registration to your own code.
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

mod agent;
mod agent_options;
mod capabilities;
mod checks;
mod client;
mod error;
mod files;
mod health;
mod info;
mod locks;
mod metrics;
mod monitor;
mod mounts;
mod node;
mod node_service;
mod plugin;
mod prober;
mod readiness;
mod registration;
mod service;
mod signals;
mod storage;
mod timeout;

pub use agent::Agent;
pub use agent_options::{AgentOptions, RegisterWhen, parse_duration};
pub use capabilities::{Service, VolumeExpansion};
pub use checks::{Check, Checks, OnFailure};
pub use client::{CallError, Client, code_name};
pub use csi_proto as proto;
pub use error::Error;
pub use files::read_limited;
pub use grpc_socket::{BindOptions, Endpoint, Listener, ServeOptions};
pub use info::{InvalidValue, PluginInfo, PluginName, is_semver};
pub use locks::{Lock, Locks};
pub use metrics::{Counted, Metrics};
pub use monitor::Monitor;
pub use mounts::{Mount, Mounts};
pub use node::{check_label, check_label_syntax, check_node, reserved_labels};
pub use plugin::{Declared, Options, Plugin, StorageService};
pub use readiness::{Fault, Readiness, ReadinessHandle};
pub use registration::{State, Status};
pub use storage::{ControllerCapability, NO_CAPACITY, NodeCapability};
#[doc(hidden)]
pub use timeout::run_with_timeout;
pub use tonic;
