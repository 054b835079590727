//! Runs the `csi-identity` binary as its users do, and checks only what users can observe: exit
//! codes, output, sockets, HTTP responses, and what a kubelet receives.
//!
//! Set `CSI_IDENTITY_BIN=PATH` to test another build of the binary.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only inside test functions")]

mod checks;
mod cli_process;
mod commands;
mod config;
mod docs;
mod doctor;
mod files;
mod fragile_driver;
mod health;
mod https;
mod kubeconfig;
mod login;
mod readiness;
mod registration;
mod roles;
mod sidecars;
mod signals;
mod sockets;
mod status;
mod test_node;
mod version;
mod wrong_sockets;
