//! Tests CSI drivers without a cluster.
//!
//! # Verify a driver
//!
//! Start the driver, pass its endpoint to [`verify()`], and call [`Report::assert_passed`].
//! `verify` checks the driver's responses against the rules of CSI, gRPC and Kubernetes. [`Node`]
//! is a simulated node, whose kubelet registers the driver.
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
//!
//! let report = verify(node.endpoint("disk.acme.io")).await?;
//! report.assert_passed();
//! # Ok(())
//! # }
//! ```
//!
//! # Read the result
//!
//! If the driver fails, `assert_passed` panics with a text that explains each problem and its fix.
//! To read the result in code, call [`Report::with`], and then read the verdict and the findings:
//!
//! ```no_run
//! use csi_testkit::verify::{Notes, Verdict};
//!
//! # async fn test(endpoint: csi_identity::Endpoint) -> std::io::Result<()> {
//! let report = csi_testkit::verify(endpoint).await?;
//! let notes = Notes::default();
//! let result = report.with(&notes);
//! for finding in result.findings() {
//!     println!("{}: {} ({})", finding.rule.id, finding.message, finding.fix);
//! }
//! assert_eq!(result.verdict(), Verdict::Passed);
//! # Ok(())
//! # }
//! ```
//!
//! The types of a result relate as follows:
//!
//! - A [`Report`] has one [`Row`](verify::Row) for each rule. If the rule did not pass, the row has
//!   a [`Problem`](verify::Problem), which sums up the reason in one text.
//! - [`Notes`](verify::Notes) hold the information that does not fit into the rows, such as
//!   locations in manifests and the driver's log. A [`Detail`](verify::Detail) is the part of the
//!   notes that sums up one failed rule. `verify` has no such information, so the example uses
//!   empty notes.
//! - [`Annotated`](verify::Annotated), the value that `with` returns, combines the report and the
//!   notes. Read every result through this type. It returns the [`Verdict`](verify::Verdict) of the
//!   run, and one [`Finding`](verify::Finding) for each problem.
//!
//! # Verify manifests and volumes
//!
//! Two more functions apply further rules. Both return notes, and you read their results in the
//! same way.
//!
//! - [`check_with_notes`](verify::manifests::check_with_notes) checks the driver's Kubernetes
//!   manifests. Read `report.with(&notes)`.
//! - [`verify_volumes`] creates volumes, and compares their data after crashes and reboots. It
//!   needs root. Read `report.rules.with(&report.notes)`.
//!
//! # Other tools
//!
//! - [`observe`] and [`Report::new`] are the two steps of `verify`. Call them yourself only if you
//!   need other options or another [`Profile`](verify::Profile).
//! - [`observe_role`] replaces `observe` for a driver that is in use. It calls only the services
//!   that Kubernetes calls on the socket.
//! - [`explain()`] predicts how each sidecar reacts to the driver.
//! - [`kubelet`] is the simulated kubelet of [`Node`]. The `csi-identity` CLI offers this kubelet
//!   and `explain` to drivers in any language.
//! - `FakePlugin` is a driver with deliberate faults, for tests of code that calls drivers. It
//!   needs the feature `fake-plugin`.

pub mod explain;
#[cfg(feature = "fake-plugin")]
mod fake_plugin;
mod home;
pub mod kubelet;
mod launch;
mod launcher;
mod node;
pub mod observation;
mod temporary;
pub mod verify;

pub use explain::{explain, explain_complete};
#[cfg(feature = "fake-plugin")]
pub use fake_plugin::{FakePlugin, Fault};
pub use launch::{DriverLog, Launch};
pub use node::Node;
pub use observation::{Observation, ObserveOptions, Role, observe, observe_role, observe_with};
pub use verify::volumes::verify_volumes;
pub use verify::{Report, verify};
