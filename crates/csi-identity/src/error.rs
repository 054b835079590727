//! Why a plugin or an agent stopped.

use crate::InvalidValue;

/// Error returned by [`Plugin::run`](crate::Plugin::run) and [`Agent::run`](crate::Agent::run).
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The plugin was given a value that CSI or Kubernetes would reject.
    #[error(transparent)]
    Invalid(#[from] InvalidValue),
    /// The plugin's socket cannot be bound.
    #[error(transparent)]
    Bind(#[from] grpc_socket::BindError),
    /// The server failed.
    #[error(transparent)]
    Serve(#[from] grpc_socket::ServeError),
    /// The process cannot receive SIGTERM and SIGINT.
    #[error("cannot listen for signals: {0}")]
    Signal(#[from] std::io::Error),
    /// The HTTP port cannot be opened.
    #[error("cannot serve HTTP on {address}")]
    Http {
        /// The address that was asked for.
        address: String,
        /// What the system says.
        source: std::io::Error,
    },
    /// The kubelet refused the plugin, and
    /// [`AgentOptions::exit_on_refusal`](crate::AgentOptions::exit_on_refusal) is set.
    #[error("kubelet refused the plugin: {0}")]
    Refused(String),
    /// The kubelet has another plugins_registry now. Only a new mount helps, so the container has
    /// to be restarted.
    #[error("{} was removed while it was mounted here; restart the container", .0.display())]
    RegistryRemoved(std::path::PathBuf),
    /// A second signal arrived before all calls had finished.
    #[error("stopped by a second signal")]
    Aborted,
}
