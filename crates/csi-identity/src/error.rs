//! The errors that stop a driver or an agent, and the error for invalid values.

use crate::text::shorten;

/// Error returned by [`Plugin::run`](crate::Plugin::run) and [`Agent::run`](crate::Agent::run).
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The driver was given a value that CSI or Kubernetes would reject.
    #[error(transparent)]
    Invalid(#[from] InvalidValue),
    /// The driver's socket cannot be bound.
    #[error(transparent)]
    Bind(#[from] grpc_socket::BindError),
    /// The gRPC server failed.
    #[error(transparent)]
    Serve(#[from] grpc_socket::ServeError),
    /// The handlers for SIGTERM and SIGINT cannot be installed.
    #[error("cannot listen for signals: {0}")]
    Signal(#[from] std::io::Error),
    /// The HTTP port cannot be opened.
    #[error("cannot serve HTTP on {address}")]
    Http {
        /// The requested address.
        address: String,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// The kubelet refused the driver, and
    /// [`AgentOptions::exit_on_refusal`](crate::AgentOptions::exit_on_refusal) is set.
    #[error("kubelet refused the driver: {0}")]
    Refused(String),
    /// A mounted directory was deleted: the kubelet's `plugins_registry`, or the directory of the
    /// driver's socket. Only a restarted container can mount the new directory.
    #[error("{} was removed while it was mounted here; restart the container", .0.display())]
    RegistryRemoved(std::path::PathBuf),
    /// A second SIGTERM or SIGINT arrived before all running calls had finished.
    #[error("stopped by a second signal")]
    Aborted,
}

/// Error returned for a value that CSI or Kubernetes would reject.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} {value:?}: expected {expected}")]
pub struct InvalidValue {
    /// The kind of value, such as `driver name`.
    what: &'static str,
    /// The rejected value, which is shortened for the log.
    value: String,
    /// A description of the valid values, such as `1 to 63 characters`.
    expected: &'static str,
}

impl InvalidValue {
    pub(crate) fn new(what: &'static str, value: &str, expected: &'static str) -> Self {
        Self { what, value: shorten(value.to_owned()), expected }
    }

    /// Makes the message quote `shown` instead of the rejected value, which may be a secret.
    #[doc(hidden)]
    pub fn quoting(self, shown: &str) -> Self {
        Self { value: shown.to_owned(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use crate::PluginName;

    #[test]
    fn the_error_for_a_long_value_is_short() {
        let error = "x".repeat(50_000).parse::<PluginName>().unwrap_err().to_string();
        assert!(error.len() < 1200 && error.contains("x [...] x"), "{error}");
    }
}
