//! Background checks of a driver's dependencies, whose results set the driver's readiness.
//!
//! A check runs once per interval. It starts in the failing state, and changes its state only after
//! enough consecutive runs have had the opposite result: `success_threshold` runs to pass, and
//! `failure_threshold` runs to fail. Only a result that matches the current state is published.
//!
//! Both a [`Plugin`](crate::Plugin) and an [`Agent`](crate::Agent) run checks, through [`Checks`].

mod actions;
mod blocking_call;
mod check_set;
mod command;
mod network;
#[cfg(feature = "https")]
mod tls;

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use grpc_socket::Endpoint;
use hyper::Uri;
use hyper::http::uri::Authority;
use tokio::time::{MissedTickBehavior, interval, timeout};

use self::actions::{CheckAction, CheckFunction};
use self::blocking_call::BlockingCallLock;
pub use self::check_set::Checks;
use self::network::HttpCheck;
use crate::{InvalidValue, Readiness};

/// The default time between two runs of a check.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);

/// The result of one run of a check. The error is the human-readable reason for the failure.
type CheckResult = Result<(), String>;

/// A background check of something that the driver depends on, such as a storage array.
///
/// The driver is considered to be starting until all checks have passed. After that, [`OnFailure`]
/// decides what a failed check means. A check runs once per interval, however often Probe is
/// called. A check that hangs is not started a second time.
///
/// ```
/// use std::time::Duration;
///
/// use csi_identity::{Check, OnFailure, Plugin};
///
/// let array = Check::http("http://array.acme.io/health")?.interval(Duration::from_secs(10));
/// // The daemon runs in the driver's container, so restarting the container restarts the daemon.
/// let daemon = Check::exec(["pidof", "diskd"]).on_failure(OnFailure::Error);
/// let plugin =
///     Plugin::new("disk.acme.io", "1.2.3")?.check("array", array).check("daemon", daemon);
/// # Ok::<(), csi_identity::InvalidValue>(())
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct Check {
    /// The actions that each run of the check performs. The list is never empty, and a run succeeds
    /// if any action succeeds.
    alternatives: Vec<CheckAction>,
    interval: Duration,
    timeout: Duration,
    failure_threshold: u32,
    success_threshold: u32,
    on_failure: OnFailure,
    /// Whether the driver stays ready when this check fails. The failure is then only reported as
    /// `Fault::Degraded`.
    is_optional: bool,
    /// The texts that a failure's reason must not show, each with the text to show instead.
    masks: Vec<(String, String)>,
}

/// The effect of a failed background check on a driver that has already been ready. Before the
/// driver is ready for the first time, a failed check only makes Probe return `ready: false`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFailure {
    /// A failed check makes Probe and `/livez` fail, so that Kubernetes restarts the driver.
    Error,
    /// A failed check makes Probe return `ready: false`, and causes no restart. This is the
    /// default.
    #[default]
    NotReady,
}

impl Check {
    /// Creates a check that passes if `host:port` accepts a TCP connection.
    ///
    /// # Errors
    ///
    /// Fails if the address lacks a host or a valid port.
    pub fn tcp(address: &str) -> Result<Self, InvalidValue> {
        match address.parse::<Authority>() {
            Ok(address) if address.port_u16().is_some() && is_valid_address(&address) => {
                Ok(Self::new(CheckAction::Tcp(address)))
            }
            _ => Err(InvalidValue::new("address", &without_secrets(address), "host:port")),
        }
    }

    /// Creates a check that passes if a GET request for `url` returns a status from 200 to 399. The
    /// check does not follow redirects.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid, contains a user name or password, or has a scheme other than
    /// `http://`. With the feature `https`, `https://` is accepted too.
    pub fn http(url: &str) -> Result<Self, InvalidValue> {
        let expected = if url.contains('@') {
            "a URL without a user name or password, because checks send no credentials"
        } else if cfg!(feature = "https") {
            "http://host[:port]/path or https://host[:port]/path"
        } else {
            "http://host[:port]/path; https needs the feature `https` of csi-identity"
        };
        let invalid = || InvalidValue::new("URL", &without_secrets(url), expected);
        let url = url.parse::<Uri>().map_err(|_| invalid())?;
        let address = url.authority().ok_or_else(invalid)?.clone();
        if !is_valid_address(&address) {
            return Err(invalid());
        }
        let is_https = cfg!(feature = "https") && url.scheme_str() == Some("https");
        if !is_https && url.scheme_str() != Some("http") {
            return Err(invalid());
        }
        let http = HttpCheck {
            url,
            address,
            expected_status: None,
            expected_text: None,
            #[cfg(feature = "https")]
            tls: is_https.then(tls::TlsSettings::default),
        };
        Ok(Self::new(CheckAction::Http(Box::new(http))))
    }

    /// Creates a check that passes if a command exits with 0. The command runs without a shell. At
    /// the timeout, the command's whole process group is killed.
    ///
    /// The last line of the command's stderr becomes the reason of a failure. Anyone who can reach
    /// the HTTP port can read that reason, so the line must not contain secrets.
    pub fn exec<T: Into<OsString>>(command: impl IntoIterator<Item = T>) -> Self {
        Self::new(CheckAction::Exec(command.into_iter().map(Into::into).collect()))
    }

    /// Creates a check that passes if a file, directory or device exists at `path`.
    pub fn path(path: impl Into<PathBuf>) -> Self {
        Self::new(CheckAction::Path(path.into()))
    }

    /// Creates a check that passes if a filesystem is mounted at `path`, and responds to `statfs`.
    /// The check fails if the server of a FUSE or NFS mount is gone.
    pub fn mount(path: impl Into<PathBuf>) -> Self {
        Self::new(CheckAction::Mount { path: path.into(), fs_type: None })
    }

    /// Creates a check that passes if the given function returns `Ok`. The function runs on its own
    /// thread, so it may block.
    ///
    /// ```
    /// use csi_identity::Check;
    ///
    /// # fn log_in_to_the_array() -> Result<(), String> { Ok(()) }
    /// let login = Check::function(log_in_to_the_array);
    /// ```
    pub fn function(check: impl Fn() -> Result<(), String> + Send + Sync + 'static) -> Self {
        Self::new(CheckAction::Function(CheckFunction(Arc::new(check))))
    }

    /// Creates a check that passes if a gRPC server on a Unix socket reports that it is ready. The
    /// check calls CSI's Probe, or `grpc.health.v1` if the server has no Probe.
    pub fn grpc(endpoint: Endpoint) -> Self {
        Self::new(CheckAction::Grpc { endpoint, health_service: None })
    }

    /// Makes the check pass if either `self` or `other` passes, for example for an array with two
    /// controllers. All alternatives run at the same time, with the interval, the timeout and the
    /// thresholds of `self`.
    ///
    /// ```
    /// use csi_identity::Check;
    ///
    /// let array = Check::tcp("192.0.2.10:3260")?.or(Check::tcp("192.0.2.11:3260")?);
    /// # Ok::<(), csi_identity::InvalidValue>(())
    /// ```
    pub fn or(mut self, other: Self) -> Self {
        self.alternatives.extend(other.alternatives);
        self.masks.extend(other.masks);
        self
    }

    /// Creates a check with one action and the default settings.
    fn new(action: CheckAction) -> Self {
        Self {
            alternatives: vec![action],
            interval: DEFAULT_INTERVAL,
            timeout: Duration::from_secs(5),
            failure_threshold: 3,
            success_threshold: 1,
            on_failure: OnFailure::default(),
            is_optional: false,
            masks: Vec::new(),
        }
    }

    /// Sets the HTTP status code that an [`http`](Self::http) check expects, such as 401 for a
    /// server that requires a login.
    pub fn status(mut self, expected: u16) -> Self {
        self.http_checks().for_each(|http| http.expected_status = Some(expected));
        self
    }

    /// Sets text that the response body of an [`http`](Self::http) check must contain. At most 64
    /// KiB are read.
    pub fn body(mut self, expected: &str) -> Self {
        self.http_checks().for_each(|http| http.expected_text = Some(expected.to_owned()));
        self
    }

    /// Makes an HTTPS check trust the certificates in this PEM file instead of the system's
    /// certificates. Each run of the check reads the file again. If the file holds the server's own
    /// certificate, the name in that certificate does not matter.
    #[cfg(feature = "https")]
    pub fn ca_file(self, file: impl Into<PathBuf>) -> Self {
        let file = file.into();
        self.with_tls(|tls| tls.ca_file = Some(file.clone()))
    }

    /// Returns mutable references to the CA file paths of this check, including the checks that
    /// were added with `or`, so that the caller can resolve relative paths.
    #[cfg(feature = "https")]
    #[doc(hidden)]
    pub fn ca_files(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.http_checks().filter_map(|http| http.tls.as_mut()?.ca_file.as_mut())
    }

    /// Checks that a CA file is usable for HTTPS checks.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or if the file contains no certificate in PEM format.
    #[cfg(feature = "https")]
    #[doc(hidden)]
    pub fn validate_ca_file(file: &std::path::Path) -> std::io::Result<()> {
        tls::read_certificates(file).map(drop)
    }

    /// Makes an HTTPS check expect this name in the certificate, instead of the URL's host.
    #[cfg(feature = "https")]
    pub fn server_name(self, name: &str) -> Self {
        self.with_tls(|tls| tls.server_name = Some(name.to_owned()))
    }

    /// Makes an HTTPS check accept any certificate. The check sends no credentials.
    #[cfg(feature = "https")]
    pub fn insecure_skip_verify(self) -> Self {
        self.with_tls(|tls| tls.skips_verification = true)
    }

    /// Sets the filesystem type that a [`mount`](Self::mount) check expects, such as `xfs`.
    pub fn fs_type(mut self, expected: &str) -> Self {
        for action in &mut self.alternatives {
            if let CheckAction::Mount { fs_type, .. } = action {
                *fs_type = Some(expected.to_owned());
            }
        }
        self
    }

    /// Makes a [`grpc`](Self::grpc) check query this service through `grpc.health.v1`, instead of
    /// calling Probe. An empty name means the whole server.
    pub fn health_service(mut self, name: &str) -> Self {
        for action in &mut self.alternatives {
            if let CheckAction::Grpc { health_service, .. } = action {
                *health_service = Some(name.to_owned());
            }
        }
        self
    }

    /// Sets the time between two runs of the check. The default is 5 seconds. As in a Kubernetes
    /// probe, zero means the default.
    pub fn interval(mut self, interval: Duration) -> Self {
        self.interval = if interval.is_zero() { DEFAULT_INTERVAL } else { interval };
        self
    }

    /// Sets the timeout of one run of the check. The default is 5 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets how many runs in a row must fail before the check fails. The default is 3.
    pub fn failure_threshold(mut self, failures: u32) -> Self {
        self.failure_threshold = failures;
        self
    }

    /// Sets how many runs in a row must succeed before the check passes. The default is 1.
    pub fn success_threshold(mut self, successes: u32) -> Self {
        self.success_threshold = successes;
        self
    }

    /// Sets the effect of a failed check on the driver. The default is [`OnFailure::NotReady`].
    pub fn on_failure(mut self, on_failure: OnFailure) -> Self {
        self.on_failure = on_failure;
        self
    }

    /// Keeps the driver ready when the check fails, and reports [`Fault::Degraded`](crate::Fault)
    /// instead. Use this method if the driver has several backends, and can work without the
    /// checked one. [`on_failure`](Self::on_failure) then has no effect.
    pub fn optional(mut self) -> Self {
        self.is_optional = true;
        self
    }

    /// Makes the reasons of failures show `shown` in place of `secret`, for example the name of the
    /// environment variable that an address comes from.
    #[doc(hidden)]
    pub fn mask(mut self, secret: &str, shown: &str) -> Self {
        if !secret.is_empty() && secret != shown {
            self.masks.push((secret.to_owned(), shown.to_owned()));
        }
        self
    }

    /// Replaces the secrets of [`mask`](Self::mask) in a message about this check.
    #[doc(hidden)]
    pub fn apply_masks(&self, message: &str) -> String {
        let mut masked = String::new();
        let mut rest = message;
        while let Some(character) = rest.chars().next() {
            // One secret can start with another, as an address starts with its host.
            let matches = self.masks.iter().filter(|(secret, _)| rest.starts_with(secret));
            if let Some((secret, shown)) = matches.max_by_key(|(secret, _)| secret.len()) {
                masked.push_str(shown);
                rest = &rest[secret.len()..];
            } else {
                masked.push(character);
                rest = &rest[character.len_utf8()..];
            }
        }
        masked
    }

    /// Returns the settings of each HTTP or HTTPS request that this check makes. There can be
    /// several requests after [`or`](Self::or).
    fn http_checks(&mut self) -> impl Iterator<Item = &mut HttpCheck> {
        self.alternatives.iter_mut().filter_map(|action| match action {
            CheckAction::Http(http) => Some(&mut **http),
            _ => None,
        })
    }

    /// Applies `change` to the TLS settings of each HTTPS request that this check makes.
    #[cfg(feature = "https")]
    fn with_tls(mut self, change: impl FnMut(&mut tls::TlsSettings)) -> Self {
        self.http_checks().filter_map(|http| http.tls.as_mut()).for_each(change);
        self
    }

    /// Runs the check once per interval until the future is dropped. Calls `publish` with each
    /// result, but a change between passing and failing is published only after `failure_threshold`
    /// or `success_threshold` runs in a row.
    async fn run(&self, mut publish: impl FnMut(CheckResult)) -> ! {
        let locks: Vec<BlockingCallLock> =
            self.alternatives.iter().map(|_| BlockingCallLock::default()).collect();
        let mut streak = ResultStreak::default();
        let mut ticks = interval(self.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            let result = self.run_once(&locks).await;
            let should_publish = self.record_result(&mut streak, result.is_ok());
            if should_publish {
                publish(result);
            }
        }
    }

    /// Runs the check once. If several checks were combined with [`or`](Self::or), they run
    /// concurrently, and the first success is enough. `locks` has one lock for each of them.
    async fn run_once(&self, locks: &[BlockingCallLock]) -> CheckResult {
        let mut runs = FuturesUnordered::new();
        for (index, (action, lock)) in self.alternatives.iter().zip(locks).enumerate() {
            runs.push(async move { (index, timeout(self.timeout, action.run(lock)).await) });
        }
        // The reasons keep the order of the alternatives, so that every run produces the same text.
        let mut reasons = vec![String::new(); self.alternatives.len()];
        while let Some((index, result)) = runs.next().await {
            reasons[index] = match result {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(reason)) => reason,
                Err(_elapsed) => self.timeout_reason(&self.alternatives[index]),
            };
        }
        Err(self.apply_masks(&reasons.join(", and ")))
    }

    /// Returns the failure reason for a check that has timed out.
    fn timeout_reason(&self, action: &CheckAction) -> String {
        let timeout = humantime::format_duration(self.timeout);
        match action.address() {
            Some(address) => format!("no result within {timeout} from {address}"),
            None => format!("no result within {timeout}"),
        }
    }

    /// Adds the result of a run to `streak`, and returns whether to publish that result. A change
    /// between passing and failing is published only after `failure_threshold` or
    /// `success_threshold` runs in a row.
    fn record_result(&self, streak: &mut ResultStreak, has_passed: bool) -> bool {
        if has_passed == streak.is_passing {
            streak.opposite_results = 0;
        } else {
            streak.opposite_results += 1;
        }
        let threshold = if has_passed { self.success_threshold } else { self.failure_threshold };
        if streak.opposite_results >= threshold {
            *streak = ResultStreak { is_passing: has_passed, opposite_results: 0 };
        }
        has_passed == streak.is_passing
    }

    /// Returns the readiness that a failure of this check causes. Until the driver's startup is
    /// over (`has_started` is false), the result is always `Readiness::waiting`.
    fn readiness_after_failure(&self, reason: String, has_started: bool) -> Readiness {
        if has_started && self.on_failure == OnFailure::Error {
            Readiness::broken(reason)
        } else {
            Readiness::waiting(reason)
        }
    }
}

/// Whether a background check counts as passing, and how many runs in a row have had the opposite
/// result.
#[derive(Debug, Default)]
struct ResultStreak {
    /// Whether the check currently counts as passing.
    is_passing: bool,
    /// The number of consecutive latest runs whose result differs from `is_passing`.
    opposite_results: u32,
}

/// Returns whether an address has a host, a valid port or no port, and no credentials.
fn is_valid_address(address: &Authority) -> bool {
    let after_host = address.as_str().strip_prefix(address.host());
    let has_no_port = matches!(after_host, Some("" | ":"));
    let has_valid_port = has_no_port || address.port_u16().is_some();
    // Credentials are rejected because the password would appear in the error of Probe.
    let has_credentials = address.as_str().contains('@');
    has_valid_port && !address.host().is_empty() && !has_credentials
}

/// Returns an invalid URL or address for an error message, without the parts that may be a user
/// name, a password or a query with a token.
fn without_secrets(url: &str) -> String {
    let is_scheme = |text: &str| text.chars().all(|character| character.is_ascii_alphabetic());
    let (mut shown, mut rest) = match url.split_once("://") {
        Some((scheme, rest)) if is_scheme(scheme) => (format!("{scheme}://"), rest),
        _ => (String::new(), url),
    };
    // A password may contain any character, so only the last `@` surely ends the password.
    if let Some((credentials, after_credentials)) = rest.rsplit_once('@') {
        if credentials.contains('?') {
            return shown + "***";
        }
        shown += "***@";
        rest = after_credentials;
    }
    match rest.split_once('?') {
        Some((before_query, _)) => format!("{shown}{before_query}?***"),
        None => shown + rest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_an_invalid_url_shows_neither_credentials_nor_the_query() {
        for (url, expected) in [
            (
                "http://admin:secret@array/health",
                "\"http://***@array/health\": expected a URL without",
            ),
            ("http://admin:se/cr@et@array/", "\"http://***@array/\""),
            ("admin:secret://x@array/", "\"***@array/\""),
            ("ftp://array/?token=secret", "\"ftp://array/?***\""),
            ("ftp://array/?user=a@b&token=secret", "\"ftp://***\""),
        ] {
            let error = Check::http(url).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        let error = Check::tcp("admin:secret@array:443").unwrap_err().to_string();
        assert_eq!(error, "invalid address \"***@array:443\": expected host:port");
    }

    #[test]
    fn health_check_switches_between_passing_and_failing_only_after_enough_equal_results_in_a_row()
    {
        let check = |failures, successes| {
            Check::path("/x").failure_threshold(failures).success_threshold(successes)
        };
        // Each character is one run. `+` is a success, and `-` is a failure. In the expected
        // string, `.` means that the result of the run is not published.
        for (check, results, expected) in [
            (check(3, 1), "+", "+"),
            (check(3, 1), "-+", "-+"),
            (check(3, 1), "+--+---+", "+..+..-+"),
            (check(1, 3), "+++-++-+++", "..+-..-..+"),
            (check(0, 0), "+-", "+-"),
        ] {
            let mut streak = ResultStreak::default();
            let mut published = String::new();
            for result in results.chars() {
                let should_publish = check.record_result(&mut streak, result == '+');
                published.push(if should_publish { result } else { '.' });
            }
            assert_eq!(published, expected, "{check:?}");
        }
    }

    #[test]
    fn failed_health_check_requests_a_restart_only_if_configured_to_and_the_driver_was_ready_before()
     {
        let path = || Check::path("/x");
        let error = |check: Check| check.on_failure(OnFailure::Error);
        let waiting = || Readiness::waiting("refused");
        let broken = || Readiness::broken("refused");
        for (check, has_started, expected) in [
            (error(path()), false, waiting()),
            (error(path()), true, broken()),
            (path(), true, waiting()),
        ] {
            assert_eq!(check.readiness_after_failure("refused".into(), has_started), expected);
        }
    }
}
