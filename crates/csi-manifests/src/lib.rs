//! Reads the Kubernetes manifests of a CSI driver, and replaces their sidecars with csi-identity.
//!
//! - [`sidecars`] describes the six upstream sidecars and their flags.
//! - [`switch`] changes manifests, as the command `csi-identity switch` does.
//!
//! To check manifests for mistakes, use [`csi-testkit`](https://docs.rs/csi-testkit).

pub mod sidecars;
pub mod switch;

mod location;
mod yaml_outline;

// The model of a deployment, on which csi-testkit builds its rules. Other crates should not use it.
#[doc(hidden)]
pub mod declared;
#[doc(hidden)]
pub mod flags;
#[doc(hidden)]
pub mod image;
#[doc(hidden)]
pub mod index;
#[doc(hidden)]
pub mod input;
#[doc(hidden)]
pub mod installation;
#[doc(hidden)]
pub mod needs;
#[doc(hidden)]
pub mod objects;
#[doc(hidden)]
pub mod paths;
#[doc(hidden)]
pub mod rbac;
#[doc(hidden)]
pub mod reserved;
#[doc(hidden)]
pub mod sidecar;
#[doc(hidden)]
pub mod workload;

pub use location::Location;
