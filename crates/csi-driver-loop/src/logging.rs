//! Sets up the log, with the same flags for its level as the `csi-identity` CLI.

use std::io::{self, IsTerminal};

use clap::ArgAction;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

// A doc comment here would replace the description of the driver in the help.
#[derive(clap::Args)]
pub(crate) struct LogArgs {
    /// Log debug messages; use twice to log the gRPC and HTTP transport too
    #[arg(short, long, global = true, action = ArgAction::Count, display_order = 900)]
    verbose: u8,
    /// Log only errors
    #[arg(short, long, global = true, conflicts_with = "verbose", display_order = 900)]
    quiet: bool,
}

impl LogArgs {
    /// Starts writing the log to stderr.
    pub(crate) fn init(&self) {
        let (own_level, dependency_level) = match (self.quiet, self.verbose) {
            (true, _) => (Level::ERROR, Level::ERROR),
            (false, 0) => (Level::INFO, Level::WARN),
            (false, 1) => (Level::DEBUG, Level::WARN),
            (false, _) => (Level::DEBUG, Level::DEBUG),
        };
        let own_crates = ["csi_", "grpc_socket"].map(|prefix| (prefix, own_level));
        let filter = Targets::new().with_targets(own_crates).with_default(dependency_level);
        let log = tracing_subscriber::fmt::layer().with_writer(io::stderr);
        tracing_subscriber::registry()
            .with(log.with_ansi(io::stderr().is_terminal()))
            .with(filter)
            .init();
    }
}
