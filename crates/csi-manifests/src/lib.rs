//! Reads the Kubernetes manifests of a CSI driver, and replaces their sidecars with csi-identity.
//!
//! To replace the sidecars, read the manifests into [`switch::Documents`], call
//! [`switch::switch`], and print the documents. The command `csi-identity switch` works this way.
//!
//! ```no_run
//! # fn main() -> std::io::Result<()> {
//! use csi_manifests::switch::{Documents, Options, switch};
//!
//! let mut documents = Documents::default();
//! documents.read(&std::fs::read_to_string("driver.yaml")?)?;
//!
//! let mut options = Options::default();
//! options.image = "registry.example.org/csi-identity:TAG".to_owned();
//!
//! // This validator accepts every value. The CLI passes the parser of `csi-identity agent`
//! // instead, so that a sidecar stays unchanged if our image would reject its arguments.
//! let accept_all = |_argument: &str| -> Result<(), String> { Ok(()) };
//! let summary = switch(&mut documents, &options, &accept_all)?;
//!
//! print!("{documents}");
//! eprintln!("{}", summary.join("\n"));
//! # Ok(())
//! # }
//! ```
//!
//! The module [`sidecars`] describes the six upstream sidecars and their flags. To convert the
//! arguments of one sidecar to arguments of `csi-identity agent`, use [`sidecars::Translation`].
//!
//! To check manifests for mistakes, use [`csi-testkit`](https://docs.rs/csi-testkit).

pub mod sidecars;
pub mod switch;

mod files;
mod location;
mod variables;

// The hidden modules model the deployment of a driver. csi-testkit builds its rules on them, and
// requires the exact version of this crate, because they may change in any release.
#[doc(hidden)]
pub mod command_line;
#[doc(hidden)]
pub mod image;
#[doc(hidden)]
pub mod index;
#[doc(hidden)]
pub mod input;
#[doc(hidden)]
pub mod installation;
#[doc(hidden)]
pub mod objects;
#[doc(hidden)]
pub mod paths;
#[doc(hidden)]
pub mod rbac;
#[doc(hidden)]
pub mod recognition;
#[doc(hidden)]
pub mod required_permissions;
#[doc(hidden)]
pub mod reserved_parameters;
#[doc(hidden)]
pub mod running_driver;
#[doc(hidden)]
pub mod workload;
#[doc(hidden)]
pub mod yaml;

pub use location::Location;
