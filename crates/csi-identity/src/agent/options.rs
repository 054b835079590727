//! The agent's settings for registration and health checks, and their command-line flags.

use std::path::PathBuf;
use std::time::Duration;

use grpc_socket::Endpoint;

use crate::InvalidValue;

/// How long the registration with the kubelet waits by default for the driver to become ready.
pub(crate) const DEFAULT_READINESS_WAIT: Duration = Duration::from_secs(30);

/// Settings for registration and health checks. Both are off by default.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::Args))]
pub struct AgentOptions {
    /// Register the driver with the kubelet
    #[cfg_attr(feature = "clap", arg(long))]
    pub register: bool,
    /// Tell the kubelet this host path of the driver's socket instead of the endpoint; implies
    /// --register
    #[cfg_attr(feature = "clap", arg(long, value_name = "PATH"))]
    pub kubelet_registration_path: Option<Endpoint>,
    /// Create the registration socket in this directory, which is the kubelet's plugins_registry
    #[cfg_attr(feature = "clap", arg(long, value_name = "DIR", default_value = "/registration"))]
    pub plugin_registration_path: PathBuf,
    /// Choose when to register the driver [default: when it is ready, but after 30s at the latest]
    #[cfg_attr(
        feature = "clap",
        arg(long, value_name = "WHEN", default_value = "default", hide_default_value = true)
    )]
    pub register_when: RegisterWhen,
    /// Report a problem if no kubelet calls within this time
    #[cfg_attr(feature = "clap", arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout))]
    pub expect_kubelet_within: Duration,
    /// Wait at most this long for a call to the driver
    #[cfg_attr(feature = "clap", arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_timeout))]
    pub timeout: Duration,
    /// Exit with 1 if the kubelet refuses the driver, instead of retrying
    #[cfg_attr(feature = "clap", arg(long))]
    pub exit_on_refusal: bool,
    /// Write the state of the registration to this file, as JSON
    #[cfg_attr(feature = "clap", arg(long, value_name = "FILE"))]
    pub state_file: Option<PathBuf>,
    /// Serve health checks and metrics over HTTP on this address, such as :21808
    #[cfg_attr(feature = "clap", arg(long, value_name = "ADDRESS"))]
    pub http_endpoint: Option<String>,
    /// Serve the metrics at this HTTP path
    #[cfg_attr(feature = "clap", arg(long, value_name = "PATH", default_value = "/metrics"))]
    pub metrics_path: String,
    /// Wait at most this long for a Probe call
    #[cfg_attr(feature = "clap", arg(long, value_name = "DURATION", default_value = "3s", value_parser = parse_timeout))]
    pub probe_timeout: Duration,
    /// A second address on which the agent serves HTTP, like the `--metrics-address` of
    /// livenessprobe.
    #[cfg_attr(feature = "clap", arg(skip))]
    pub metrics_endpoint: Option<String>,
    /// Whether `/healthz` only checks that the registration socket exists, as in
    /// node-driver-registrar, instead of calling Probe.
    #[cfg_attr(feature = "clap", arg(skip))]
    pub healthz_of_registration: bool,
}

/// The condition that a driver must meet before the agent registers the driver with the kubelet.
///
/// The kubelet cannot unmount the volumes of an unregistered driver, so the default waits for only
/// a limited time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum RegisterWhen {
    /// Wait until Probe reports that the driver is ready, but for at most 30 s, or for the time
    /// given to [`Plugin::wait_for_readiness`](crate::Plugin::wait_for_readiness). This is the value
    /// without the flag `--register-when`.
    #[default]
    #[cfg_attr(feature = "clap", value(name = "default", hide = true))]
    Ready,
    /// Wait until Probe reports that the driver is ready, however long that takes. This is the
    /// value of `--register-when=ready`.
    #[cfg_attr(
        feature = "clap",
        value(name = "ready", help = "Wait until Probe reports that the driver is ready")
    )]
    ReadyWithoutTimeout,
    /// Register as soon as the driver responds, even if it is not ready
    Serving,
}

impl Default for AgentOptions {
    fn default() -> Self {
        Self {
            register: false,
            kubelet_registration_path: None,
            plugin_registration_path: "/registration".into(),
            register_when: RegisterWhen::default(),
            expect_kubelet_within: Duration::from_secs(30),
            timeout: Duration::from_secs(10),
            exit_on_refusal: false,
            state_file: None,
            http_endpoint: None,
            metrics_path: "/metrics".into(),
            probe_timeout: Duration::from_secs(3),
            metrics_endpoint: None,
            healthz_of_registration: false,
        }
    }
}

impl AgentOptions {
    /// Returns whether these options turn off both the registration with the kubelet and the HTTP
    /// server, so that no `Agent` has to run.
    #[doc(hidden)]
    pub fn is_idle(&self) -> bool {
        !self.registers() && self.http_endpoint.is_none() && self.metrics_endpoint.is_none()
    }

    /// Returns how long the registration waits for the driver to become ready. The result is
    /// `default`, unless the flag `--register-when` is `serving` (no wait) or `ready` (no limit).
    pub(crate) fn readiness_wait(&self, default: Duration) -> Duration {
        match self.register_when {
            RegisterWhen::Serving => Duration::ZERO,
            RegisterWhen::ReadyWithoutTimeout => Duration::MAX,
            RegisterWhen::Ready => default,
        }
    }

    /// Returns whether the options turn on the registration with the kubelet.
    pub(crate) fn registers(&self) -> bool {
        self.register || self.kubelet_registration_path.is_some()
    }
}

/// Parses a duration such as `500ms`, `5s` or `2m`, for a driver's command-line flags.
///
/// ```
/// assert_eq!(csi_identity::parse_duration("1m 30s")?.as_secs(), 90);
/// # Ok::<(), csi_identity::InvalidValue>(())
/// ```
///
/// # Errors
///
/// Fails if the text is not a duration with units. It also rejects `M`, which would mean months.
pub fn parse_duration(text: &str) -> Result<Duration, InvalidValue> {
    let invalid = |expected| InvalidValue::new("duration", text, expected);
    // humantime would parse `M` as months, but users mean minutes.
    if text.contains('M') {
        return Err(invalid("m for minutes, such as 5m"));
    }
    humantime::parse_duration(text)
        .map_err(|_| invalid("numbers with units, such as 500ms, 5s or 2m"))
}

/// Parses the duration of a timeout flag, and rejects zero.
#[cfg(feature = "clap")]
fn parse_timeout(text: &str) -> Result<Duration, InvalidValue> {
    match parse_duration(text)? {
        Duration::ZERO => Err(InvalidValue::new("duration", text, "more than 0")),
        timeout => Ok(timeout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "clap")]
    #[test]
    fn only_the_flag_register_when_ready_makes_the_registration_wait_without_a_timeout() {
        use clap::{Args, FromArgMatches};

        for (flags, expected) in [
            (&["--register-when=ready"][..], Duration::MAX),
            (&["--register-when=serving"], Duration::ZERO),
            (&[], DEFAULT_READINESS_WAIT),
        ] {
            let command = AgentOptions::augment_args(clap::Command::new("").no_binary_name(true));
            let options = AgentOptions::from_arg_matches(&command.get_matches_from(flags)).unwrap();
            assert_eq!(options.readiness_wait(DEFAULT_READINESS_WAIT), expected, "{flags:?}");
        }
    }

    #[test]
    fn parse_duration_accepts_numbers_with_units_and_rejects_months_and_bare_numbers() {
        for (text, seconds) in [("5s", 5), ("5m", 300), ("5min", 300), ("1m 30s", 90), ("0s", 0)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for (text, expected) in [
            ("5M", "invalid duration \"5M\": expected m for minutes, such as 5m"),
            ("1M30s", "invalid duration \"1M30s\": expected m for minutes, such as 5m"),
            ("5", "invalid duration \"5\": expected numbers with units, such as 500ms, 5s or 2m"),
        ] {
            assert_eq!(parse_duration(text).unwrap_err().to_string(), expected);
        }
    }
}
