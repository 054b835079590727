//! Lets tests log in, and run the controllers and their API client without a thread or TCP.
//!
//! This module is only for this project's tests, and can change in any release. Tokio's paused
//! clock waits neither for threads nor for TCP, so a test would otherwise see false timeouts.

use std::time::Duration;

use csi_identity::Monitor;
use kube::{Client, Config};

pub use crate::api::client::Dialer;
use crate::api::client::{ApiServer, FEW_CONCURRENT_REQUESTS};
use crate::controller_thread::prepare_without_thread;
pub use crate::runtime::clock::now;
use crate::{ConnectError, Controllers, Options, Settings, StartError};

/// Creates a client like [`connect`](crate::connect), which gets its connections from `dialer`.
///
/// # Errors
///
/// Fails like [`connect`](crate::connect).
pub fn connect(config: Config, dialer: Dialer) -> kube::Result<Client> {
    ApiServer::new(config, Some(dialer))?.new_client(FEW_CONCURRENT_REQUESTS, None)
}

/// Creates a client like [`connect`](crate::connect), and loads the credentials immediately. If the kubeconfig has
/// a login plugin (`exec`), that plugin runs now, and is killed if it takes longer than `timeout`.
///
/// Dropping the future kills the plugin too. If the plugin fails or is killed at a password prompt,
/// the terminal's echo is turned on again.
///
/// # Errors
///
/// Fails like [`connect`](crate::connect), and if the credentials cannot be read or the login plugin fails.
pub async fn log_in(config: Config, timeout: Duration) -> Result<Client, ConnectError> {
    ApiServer::new(config, None)?.log_in(timeout).await
}

/// Returns a handle to the controllers, and the future that runs them until the handle stops them.
/// The connections to the API server come from `dialer`.
///
/// # Errors
///
/// Fails if the options contradict each other.
pub fn controllers(
    monitor: Monitor,
    plugin: csi_identity::Options,
    options: Options,
    settings: Settings,
    dialer: Dialer,
) -> Result<(Controllers, impl Future<Output = Result<(), StartError>>), StartError> {
    prepare_without_thread(monitor, plugin, options, settings, Some(dialer))
}
