//! Tests drivers, the checks of this crate and the simulated kubelet, on real sockets.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only inside test functions")]

mod helpers;
mod kubelet;
mod manifests;
mod node;
mod registration;
mod verify;
