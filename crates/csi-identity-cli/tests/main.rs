//! Runs the program as its users do and looks only at what they see: exit codes, output, sockets,
//! HTTP answers, and what a kubelet learns.
//!
//! `CSI_IDENTITY_BIN=PATH` tests another build of the program.

#![allow(clippy::unwrap_used, reason = "clippy.toml allows it only inside test functions")]

mod checks;
mod cli_process;
mod commands;
mod config;
mod docs;
mod doctor;
mod health;
mod kubeconfig;
mod readiness;
mod registration;
mod sidecars;
mod signals;
mod sockets;
mod status;
mod test_node;
mod version;
mod wrong_sockets;
