//! Checks that a driver can be registered, by making the calls that Kubernetes will make.
//!
//! Each attempt calls GetPluginInfo, GetPluginCapabilities, Probe and NodeGetInfo, and sends the
//! result to the registrar. A failed attempt is retried with a backoff. After a successful attempt,
//! the next attempt starts when the connection is lost or the driver's socket is replaced.
//!
//! A response prevents the registration only if every cluster would reject that response. Other
//! findings, such as a topology key in a domain that Kubernetes reserves, cause only a warning, and
//! the kubelet decides. To *offer* a driver to the kubelet means to create its registration socket.
//! An invalid driver is never offered, because kubelets before 1.36 do not retry a failed
//! registration.
//!
//! Under the name of node-driver-registrar, the check imitates that sidecar, whose exit is all that
//! shows a failed registration to a rolling update. The check waits until the driver listens, calls
//! GetPluginInfo once, and ends. An error, a timeout or an invalid name stops the registrar. Other
//! calls could overlap with the kubelet's NodeGetInfo, which creates objects in some drivers.

use std::fmt;
use std::future::pending;
use std::ops::ControlFlow;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use csi_proto::csi::v1::{GetPluginInfoResponse, NodeGetInfoResponse};
use grpc_socket::{Channel, ConnectOptions, Endpoint, PathWatch};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Code;

use super::{DriverDetails, DriverError};
use crate::agent::probe_schedule::ProbeOutcome;
use crate::agent::prober::Prober;
use crate::backoff::{FileId, file_id};
use crate::storage::node_info::topology_warnings;
use crate::{Backoff, CallError, Client, InvalidValue, PluginInfo, PluginName, check_node};

/// The minimum timeout of NodeGetInfo. The kubelet waits equally long for this call.
const NODE_INFO_TIMEOUT: Duration = Duration::from_secs(120);

/// The delay before the driver is called again after the first failed attempt to validate it for
/// registration. The delay is short, because a starting driver may create its socket just before it
/// listens.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The minimum time for which the registration waits for GetPluginCapabilities, Probe or
/// NodeGetInfo, before it continues without the response. node-driver-registrar does not make these
/// calls, and Helm charts restart a registrar that has no socket, so the calls must not delay the
/// registration for long.
const SLOW_CALL_THRESHOLD: Duration = Duration::from_secs(2);

/// How long node-driver-registrar waits for its connection, before the timeout of GetPluginInfo
/// starts.
const UPSTREAM_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The channel that tells the registrar the driver's name and node information, or the reason why
/// the driver cannot be registered.
type ResultSender = mpsc::Sender<Result<DriverDetails, DriverError>>;

/// The state that is kept between repeated attempts to validate a driver before its registration
/// with the kubelet.
struct CheckProgress {
    results: ResultSender,
    /// The time of the driver's first valid GetPluginInfo response. The timeout for the driver to
    /// become ready is counted from this time.
    first_response: Option<Instant>,
    /// Whether the latest attempt to validate the driver has failed because Probe returned
    /// `ready: false` or NOT_READY.
    is_starting: bool,
    /// The latest error of Probe that the registrar has received, and has therefore logged.
    reported_probe_error: Option<String>,
    /// Whether the registration with the kubelet has already been started while the driver is still
    /// being validated, for example because a call to the driver was slow.
    is_offered: bool,
}

impl CheckProgress {
    /// Waits for a call to the driver, and returns the result of the call.
    ///
    /// If the call takes longer than both `max_wait` and [`SLOW_CALL_THRESHOLD`], the registration
    /// with the kubelet starts without the driver's node information, while the call continues.
    async fn offer_if_slow<T>(
        &mut self,
        name: &PluginName,
        method: &str,
        max_wait: Duration,
        call: impl Future<Output = T>,
    ) -> T {
        let mut call = pin!(call);
        if !self.is_offered {
            if let Ok(result) = timeout(max_wait.max(SLOW_CALL_THRESHOLD), &mut call).await {
                return result;
            }
            tracing::warn!("{method} is slow; registering the driver without its result");
            self.is_offered = true;
            let _ = self.results.send(Ok(DriverDetails { name: name.clone(), node: None })).await;
        }
        call.await
    }
}

/// The check that decides whether a driver can be registered with the kubelet.
#[derive(Clone, Debug)]
pub(super) struct DriverCheck {
    /// The driver's socket, at the path that this process uses.
    pub(super) endpoint: Endpoint,
    /// How long to wait for the driver to become ready, counted from the driver's first response.
    /// After this time, the driver is registered even if it is not ready.
    pub(super) readiness_wait: Duration,
    /// The timeout of each call to the driver. NodeGetInfo gets at least [`NODE_INFO_TIMEOUT`].
    pub(super) timeout: Duration,
    /// The driver's socket, at the path that the kubelet uses on the host.
    pub(super) host_path: Endpoint,
    pub(super) prober: Arc<Prober>,
    /// Whether the registration behaves like node-driver-registrar, and stops instead of retrying.
    pub(super) imitates_upstream: bool,
}

/// The reason why one attempt to validate a driver has failed.
enum CheckError {
    /// The attempt is repeated.
    Retry(DriverError),
    /// The registration stops, as node-driver-registrar would.
    Stop(InvalidValue),
}

impl From<DriverError> for CheckError {
    fn from(error: DriverError) -> Self {
        Self::Retry(error)
    }
}

/// The name, node information, version and warnings of a driver that has passed the validation
/// before its registration.
#[derive(PartialEq)]
struct DriverReport {
    details: DriverDetails,
    /// The vendor version from GetPluginInfo.
    version: String,
    /// The problems that do not prevent the registration, but may affect other clients of the
    /// driver, such as the sidecars.
    warnings: Vec<String>,
}

impl DriverReport {
    fn log(&self) {
        tracing::info!(driver = %self.details.name, version = self.version, "driver responded");
        for warning in &self.warnings {
            tracing::warn!("{warning}");
        }
    }
}

impl DriverCheck {
    /// Checks whether the driver can be registered with the kubelet, and sends each result to
    /// `results`. Checks again whenever the driver's CSI socket is replaced, the connection is
    /// lost, or the previous check has failed.
    ///
    /// A check that imitates node-driver-registrar does nothing after its first success. Only such
    /// a check returns, and only if that sidecar would exit.
    pub(super) async fn check_repeatedly(self, results: ResultSender) -> InvalidValue {
        let path = self.endpoint.path();
        let mut watch = PathWatch::new(path);
        let mut retry_delay = MIN_RETRY_DELAY;
        let mut logged_report = None;
        let mut socket_found_at = Instant::now();
        let mut progress = CheckProgress {
            results,
            first_response: None,
            is_starting: false,
            reported_probe_error: None,
            is_offered: false,
        };
        loop {
            let socket_id = file_id(path);
            let check_and_wait = async {
                // Each attempt connects again, because the old connection may lead to a process
                // that hangs.
                let channel = Channel::new(self.endpoint.clone(), &ConnectOptions::default());
                let started_at = Instant::now();
                let result = match self.check_once(&channel, &mut progress).await {
                    Ok(report) => {
                        let details = report.details.clone();
                        if logged_report.as_ref() != Some(&report) {
                            report.log();
                            logged_report = Some(report);
                        }
                        Ok(details)
                    }
                    Err(CheckError::Retry(error)) => Err(error),
                    Err(CheckError::Stop(error)) => return ControlFlow::Break(Err(error)),
                };
                let _ = progress.results.send(result.clone()).await;
                match result {
                    Ok(_) if self.imitates_upstream => return ControlFlow::Break(Ok(())),
                    Ok(_) => {
                        channel.closed().await;
                        // Some drivers close the connection after each call. This sleep limits the
                        // checks of these drivers to one per second.
                        sleep_until(started_at + Duration::from_secs(1)).await;
                        retry_delay = MIN_RETRY_DELAY;
                    }
                    Err(error) => {
                        retry_delay = if progress.is_starting {
                            let waited = socket_found_at.elapsed();
                            retry_delay.min(self.prober.max_pause_while_starting(waited))
                        } else {
                            limit_retry_delay(retry_delay, &error)
                        };
                        self.sleep_before_retry(retry_delay, &progress).await;
                        retry_delay *= 2;
                    }
                }
                ControlFlow::Continue(())
            };
            tokio::select! {
                flow = check_and_wait => match flow {
                    ControlFlow::Continue(()) => {}
                    ControlFlow::Break(Ok(())) => return pending().await,
                    ControlFlow::Break(Err(error)) => return error,
                },
                () = wait_until_replaced(&mut watch, path, socket_id) => {
                    retry_delay = MIN_RETRY_DELAY;
                    socket_found_at = Instant::now();
                }
            }
        }
    }

    /// Sleeps for `retry_delay`, but wakes up early when the timeout for the driver to become ready
    /// expires. At that moment, the driver must be registered even if it is not ready.
    async fn sleep_before_retry(&self, retry_delay: Duration, progress: &CheckProgress) {
        let remaining_wait = self.remaining_readiness_wait(progress);
        if remaining_wait.is_zero() {
            sleep(retry_delay).await;
        } else {
            sleep(retry_delay.min(remaining_wait)).await;
        }
    }

    /// Returns how much longer the registration waits for the driver to become ready.
    fn remaining_readiness_wait(&self, progress: &CheckProgress) -> Duration {
        let waited = progress.first_response.map(|time| time.elapsed());
        self.readiness_wait.saturating_sub(waited.unwrap_or_default())
    }

    /// Calls GetPluginInfo, GetPluginCapabilities, Probe and NodeGetInfo once. Returns the driver's
    /// name, node information, version and warnings, or the reason why the driver cannot be
    /// registered. A check that imitates node-driver-registrar makes only the first call.
    async fn check_once(
        &self,
        channel: &Channel,
        progress: &mut CheckProgress,
    ) -> Result<DriverReport, CheckError> {
        progress.is_starting = false;
        progress.is_offered = false;
        let metrics = &self.prober.metrics;
        let client = Client::with_channel(channel.clone(), self.timeout).count_in(metrics);
        let (name, info) = self.check_plugin_info(channel).await?;
        metrics.set_plugin(&info);
        progress.first_response.get_or_insert_with(Instant::now);
        let mut warnings = match PluginInfo::new(name.clone(), &info.vendor_version) {
            Ok(info) => info.warnings(),
            Err(error) => vec![error.to_string()],
        };
        warnings.extend(self.path_warnings(&name));

        let node = if self.imitates_upstream {
            // The published readiness may be from before the driver's start.
            self.prober.probe_if_in_use();
            None
        } else {
            // The kubelet calls neither GetPluginCapabilities nor Probe, but the sidecars call both.
            self.check_capabilities(&client, &name, progress, &mut warnings).await?;
            self.check_probe(&client, &name, progress, &mut warnings).await?;
            self.check_node_info(channel, &name, progress, &mut warnings).await?
        };

        let details = DriverDetails { name, node };
        Ok(DriverReport { details, version: info.vendor_version, warnings })
    }

    /// Calls GetPluginInfo, and returns the driver's validated name with the response.
    async fn check_plugin_info(
        &self,
        channel: &Channel,
    ) -> Result<(PluginName, GetPluginInfoResponse), CheckError> {
        let mut timeout = self.timeout;
        if self.imitates_upstream {
            timeout = timeout.saturating_add(UPSTREAM_CONNECT_TIMEOUT);
        }
        let client = Client::with_channel(channel.clone(), timeout).count_in(&self.prober.metrics);
        let info = match client.plugin_info().await {
            Ok(info) => info,
            Err(error @ (CallError::Status(_) | CallError::Timeout(_) | CallError::Lost(_)))
                if self.imitates_upstream =>
            {
                let result = error.to_string();
                let error = InvalidValue::new("result of GetPluginInfo", &result, "a driver name");
                return Err(CheckError::Stop(error));
            }
            Err(error) => return Err(to_driver_error("GetPluginInfo", &error).into()),
        };
        match info.name.parse::<PluginName>() {
            Ok(name) => Ok((name, info)),
            Err(error) if self.imitates_upstream => Err(CheckError::Stop(error)),
            Err(error) => Err(DriverError::Invalid(error.to_string()).into()),
        }
    }

    /// Calls GetPluginCapabilities. A failed call only adds a warning, unless the client cannot
    /// connect to the driver.
    async fn check_capabilities(
        &self,
        client: &Client,
        name: &PluginName,
        progress: &mut CheckProgress,
        warnings: &mut Vec<String>,
    ) -> Result<(), DriverError> {
        let max_wait = self.remaining_readiness_wait(progress);
        let call = client.capabilities();
        match progress.offer_if_slow(name, "GetPluginCapabilities", max_wait, call).await {
            Ok(_) => {}
            Err(error @ CallError::Connect(_)) => {
                return Err(to_driver_error("GetPluginCapabilities", &error));
            }
            Err(error) => warnings.push(format!("GetPluginCapabilities failed: {error}")),
        }
        Ok(())
    }

    /// Calls Probe, and fails if the driver is not ready. Once the timeout for the driver to become
    /// ready has expired, this method only adds a warning and succeeds, so that the driver is
    /// registered anyway.
    async fn check_probe(
        &self,
        client: &Client,
        name: &PluginName,
        progress: &mut CheckProgress,
        warnings: &mut Vec<String>,
    ) -> Result<(), DriverError> {
        let started_at = Instant::now();
        let max_wait = self.remaining_readiness_wait(progress);
        let result = progress.offer_if_slow(name, "Probe", max_wait, client.probe()).await;
        // CSI defines a missing `ready` field as ready.
        let result = result.map(|ready| ready.unwrap_or(true));
        self.prober.publish(started_at, result.as_ref().copied());
        let outcome = ProbeOutcome::of(result.as_ref().copied());
        let probe_error = match result {
            Ok(true) => return Ok(()),
            Err(CallError::Status(status)) if status.code() == Code::Unimplemented => {
                warnings
                    .push("Probe is not implemented, so the upstream sidecars would exit".into());
                return Ok(());
            }
            Ok(false) => None,
            Err(error) => Some(error),
        };
        if self.remaining_readiness_wait(progress).is_zero() {
            if let Some(error) = &probe_error
                && progress.reported_probe_error != Some(error.to_string())
            {
                self.prober.log_driver_error(error);
            }
            warnings.push(
                "the driver is not ready; registering it anyway, so that pods can terminate".into(),
            );
            return Ok(());
        }
        progress.is_starting = outcome == ProbeOutcome::NotReady;
        if let Some(error) = probe_error {
            progress.reported_probe_error = Some(error.to_string());
            return Err(to_driver_error("Probe", &error));
        }
        Err(DriverError::NotReady("driver is not ready yet".into()))
    }

    /// Calls NodeGetInfo, and returns the validated response. An invalid response is an error. But
    /// if the registration has already started because a call was slow, an invalid response only
    /// adds a warning and gives `None`.
    async fn check_node_info(
        &self,
        channel: &Channel,
        name: &PluginName,
        progress: &mut CheckProgress,
        warnings: &mut Vec<String>,
    ) -> Result<Option<NodeGetInfoResponse>, DriverError> {
        let client = Client::with_channel(channel.clone(), self.timeout.max(NODE_INFO_TIMEOUT));
        let call = get_valid_node_info(client.count_in(&self.prober.metrics));
        match progress.offer_if_slow(name, "NodeGetInfo", SLOW_CALL_THRESHOLD, call).await {
            Ok(node) => {
                warnings.extend(topology_warnings(&node));
                Ok(Some(node))
            }
            // The kubelet makes its own NodeGetInfo call, so the kubelet decides.
            Err(DriverError::Invalid(reason)) if progress.is_offered => {
                warnings.push(reason);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns warnings about socket paths on the host that would cause trouble for the kubelet.
    /// They are not errors, because the kubelet's directories are only guessed from the path of the
    /// driver's socket.
    fn path_warnings(&self, name: &PluginName) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(registry) = host_registry_directory(&self.host_path)
            && let Err(error) =
                Endpoint::from_path(format!("{registry}/{}", registration_socket_name(name)))
        {
            warnings.push(format!("the driver name may be too long for the kubelet: {error}"));
        }
        if self.host_path.path().iter().any(|part| part == "plugins_registry") {
            warnings.push(format!(
                "the driver's socket {} is in plugins_registry, so the kubelet keeps mistaking it \
                 for a registration socket",
                self.host_path.path().display()
            ));
        }
        warnings
    }
}

/// Guesses the kubelet's `plugins_registry` directory on the host from the host path of a driver's
/// socket. Returns `None` if the socket is not below a `plugins` directory.
pub(super) fn host_registry_directory(host_path: &Endpoint) -> Option<String> {
    let (kubelet_root, _) = host_path.path().to_str()?.rsplit_once("/plugins/")?;
    Some(format!("{kubelet_root}/plugins_registry"))
}

/// Returns the file name of a driver's registration socket.
pub(crate) fn registration_socket_name(driver_name: &impl fmt::Display) -> String {
    format!("{driver_name}-reg.sock")
}

/// Limits the delay before the next call to a driver that could not be registered. The limits
/// depend on whether the driver is down or has returned an error.
fn limit_retry_delay(delay: Duration, error: &DriverError) -> Duration {
    if matches!(error, DriverError::Down(_)) {
        // A long delay does no harm, because a new socket starts the next attempt immediately.
        delay.min(Duration::from_secs(10))
    } else {
        delay.clamp(Duration::from_millis(200), Backoff::AFTER_ERROR)
    }
}

/// Calls NodeGetInfo, and checks that Kubernetes accepts the node ID and the topology in the
/// response.
async fn get_valid_node_info(client: Client) -> Result<NodeGetInfoResponse, DriverError> {
    let node = client.node_info().await.map_err(|error| match error {
        CallError::Status(_) => {
            DriverError::Invalid(format!("the kubelet needs NodeGetInfo, which failed: {error}"))
        }
        error => to_driver_error("NodeGetInfo", &error),
    })?;
    check_node(&node).map_err(|error| DriverError::Invalid(error.to_string()))?;
    Ok(node)
}

/// Waits until the file at `path` differs from `old_file`, because the file was created, replaced
/// or deleted.
async fn wait_until_replaced(watch: &mut PathWatch, path: &Path, old_file: Option<FileId>) {
    while file_id(path) == old_file {
        watch.changed().await;
    }
}

/// Converts a failed call of `method` into the reason why the driver cannot be registered.
fn to_driver_error(method: &str, error: &CallError) -> DriverError {
    match error {
        CallError::Connect(error) => DriverError::Down(error.to_string()),
        CallError::Status(_) => DriverError::NotReady(format!("{method} failed: {error}")),
        _ => DriverError::Down(format!("{method} failed: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registration_warns_if_its_socket_path_is_too_long_or_the_csi_socket_is_in_plugins_registry()
    {
        let name = "x".repeat(63).parse().unwrap();
        for (host_path, expected) in [
            ("/var/lib/kubelet/plugins/a/csi.sock", ""),
            ("/var/lib/rancher/k3s/agent/kubelet/plugins/a/csi.sock", "may be too long"),
            ("/var/lib/kubelet/plugins_registry/a/csi.sock", "is in plugins_registry"),
        ] {
            let check = DriverCheck {
                endpoint: "/csi/csi.sock".parse().unwrap(),
                readiness_wait: Duration::ZERO,
                timeout: Duration::from_secs(1),
                host_path: host_path.parse().unwrap(),
                prober: Arc::default(),
                imitates_upstream: false,
            };
            let warnings = check.path_warnings(&name).concat();
            assert_eq!(warnings.is_empty(), expected.is_empty(), "{warnings}");
            assert!(warnings.contains(expected), "{warnings}");
        }
    }
}
