//! Tests CSI drivers without a cluster.
//!
//! [`Node`] is a simulated kubelet for a driver's own tests. [`verify()`] judges a running driver by
//! the rules of CSI and of everybody who calls it:
//!
//! ```
//! use csi_identity::Plugin;
//! use csi_testkit::{Node, verify};
//!
//! # fn my_plugin() -> Result<Plugin, csi_identity::InvalidValue> {
//! #     Plugin::new("disk.acme.io", "1.2.3")
//! # }
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let node = Node::start().await?;
//! tokio::spawn(my_plugin()?.run(node.options("disk.acme.io")));
//! node.registered("disk.acme.io").await?;
//! verify(node.endpoint("disk.acme.io")).await?.assert_passed();
//! # Ok(())
//! # }
//! ```
//!
//! [`verify_volumes`] also creates volumes, and compares their data after crashes and reboots. It needs root.
//!
//! [`kubelet`] and [`explain()`] are for drivers in any language, through the `csi-identity` CLI.
//! `FakePlugin` is for tests of code that calls drivers, with the feature `fake-plugin`.

pub mod explain;
#[cfg(feature = "fake-plugin")]
mod fake_plugin;
mod home;
pub mod kubelet;
mod launch;
mod launcher;
mod node;
pub mod observation;
pub mod verify;

#[doc(hidden)]
pub use csi_manifests::sidecars;
pub use explain::{explain, explain_complete};
#[cfg(feature = "fake-plugin")]
pub use fake_plugin::{FakePlugin, Fault};
pub use launch::{DriverLog, Launch};
pub use node::Node;
pub use observation::{Observation, ObserveOptions, observe, observe_with};
pub use verify::volumes::verify_volumes;
pub use verify::{Report, verify};
