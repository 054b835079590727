//! Checks that a driver can be registered, by making the calls that Kubernetes will make.
//!
//! Each attempt calls GetPluginInfo, GetPluginCapabilities, Probe and NodeGetInfo, and sends the
//! result to the registrar. A failed attempt is retried with a backoff. After a successful attempt,
//! the next attempt starts when the connection is lost or the driver's socket is replaced.
//!
//! A response prevents the registration only if every cluster would reject that response. Other
//! findings, such as a topology key in a domain that Kubernetes reserves, cause only a warning, and
//! the kubelet decides. An invalid driver is never offered to the kubelet, because kubelets before
//! 1.36 do not retry a failed registration.

use std::convert::Infallible;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use csi_proto::csi::v1::NodeGetInfoResponse;
use grpc_socket::{Channel, ConnectOptions, Endpoint, PathWatch};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Code;

use super::{DriverDetails, DriverError};
use crate::agent::prober::Prober;
use crate::backoff::{FileId, file_id};
use crate::storage::node_info::topology_warnings;
use crate::{Backoff, CallError, Client, PluginInfo, PluginName, check_node};

/// The minimum timeout of NodeGetInfo. The kubelet waits equally long for this call.
const NODE_INFO_TIMEOUT: Duration = Duration::from_secs(120);

/// The delay before the first retry of a failed check. The delay is short, because a starting
/// driver may create its socket just before it listens.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The minimum time after which the driver is registered without the result of a slow call.
/// node-driver-registrar does not make these calls, and Helm charts restart a registrar that has no
/// socket, so the calls must not delay the registration for long.
const SLOW_CALL_THRESHOLD: Duration = Duration::from_secs(2);

/// The channel that passes the result of each check of the driver to the registrar.
type ResultSender = mpsc::Sender<Result<DriverDetails, DriverError>>;

/// The state that the driver check keeps from one attempt to the next attempt.
struct CheckProgress {
    results: ResultSender,
    /// The time of the driver's first valid GetPluginInfo response. The wait for readiness starts
    /// at this time.
    first_response: Option<Instant>,
    /// Whether the latest attempt has failed because Probe returned `ready: false`.
    is_starting: bool,
    /// Whether the current attempt has already offered the driver to the kubelet, because a call
    /// was slow.
    is_offered: bool,
}

impl CheckProgress {
    /// Waits for a call to the driver, and returns the result of the call.
    ///
    /// If the call takes longer than `max_wait` and [`SLOW_CALL_THRESHOLD`], the driver is offered
    /// to the kubelet without node information while the call continues.
    async fn offer_if_slow<T>(
        &mut self,
        name: &PluginName,
        method: &str,
        patience: Duration,
        call: impl Future<Output = T>,
    ) -> T {
        let mut call = pin!(call);
        if !self.is_offered {
            if let Ok(result) = timeout(patience.max(SLOW_CALL_THRESHOLD), &mut call).await {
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
    pub(super) plugin: Endpoint,
    /// How long to wait for the driver to become ready, counted from the driver's first response.
    /// After this time, the driver is registered even if it is not ready.
    pub(super) readiness_wait: Duration,
    /// The timeout of each call to the driver. NodeGetInfo gets at least [`NODE_INFO_TIMEOUT`].
    pub(super) timeout: Duration,
    /// The driver's socket, at the path that the kubelet uses on the host.
    pub(super) host_path: Endpoint,
    pub(super) prober: Arc<Prober>,
}

/// The findings of a successful check of the driver.
#[derive(PartialEq)]
struct DriverReport {
    plugin: DriverDetails,
    /// The vendor version from GetPluginInfo.
    version: String,
    /// The problems that do not prevent the registration, but may affect other callers of the
    /// driver.
    warnings: Vec<String>,
}

impl DriverReport {
    fn log(&self) {
        tracing::info!(driver = %self.plugin.name, version = self.version, "driver responded");
        self.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    }
}

impl DriverCheck {
    /// Checks the driver, and sends each result to `results`. Checks again whenever the driver's
    /// socket is replaced, the connection is lost, or the previous check has failed.
    pub(super) async fn check_repeatedly(self, results: ResultSender) -> Infallible {
        let path = self.plugin.path();
        let mut watch = PathWatch::new(path);
        let mut pause = MIN_RETRY_DELAY;
        let mut logged = None;
        let mut progress =
            CheckProgress { results, first_response: None, is_starting: false, is_offered: false };
        loop {
            let file = file_id(path);
            let ask = async {
                // A new connection, because the last one may lead to a process that hangs.
                let channel = Channel::new(self.plugin.clone(), &ConnectOptions::default());
                let started = Instant::now();
                let result = self.check_once(&channel, &mut progress).await.map(|answers| {
                    let plugin = answers.plugin.clone();
                    if logged.as_ref() != Some(&answers) {
                        answers.log();
                        logged = Some(answers);
                    }
                    plugin
                });
                let _ = progress.results.send(result.clone()).await;
                pause = match result {
                    Ok(_) => {
                        channel.closed().await;
                        // Some plugins close each connection after a call.
                        sleep_until(started + Duration::from_secs(1)).await;
                        return pause = MIN_RETRY_DELAY;
                    }
                    // Another socket wakes this up.
                    Err(DriverError::Down(_)) => pause.min(Duration::from_secs(10)),
                    Err(_) if progress.is_starting => pause.min(Backoff::WHILE_STARTING),
                    Err(_) => pause.clamp(Duration::from_millis(200), Backoff::AFTER_ERROR),
                };
                let rest = self.remaining_readiness_wait(&progress);
                sleep(if rest.is_zero() { pause } else { pause.min(rest) }).await;
                pause *= 2;
            };
            tokio::select! {
                () = ask => {}
                () = wait_until_replaced(&mut watch, path, file) => pause = MIN_RETRY_DELAY,
            }
        }
    }

    /// Returns how much longer the registration waits for the driver to become ready.
    fn remaining_readiness_wait(&self, progress: &CheckProgress) -> Duration {
        let waited = progress.first_response.map(|time| time.elapsed());
        self.readiness_wait.saturating_sub(waited.unwrap_or_default())
    }

    /// Calls GetPluginInfo, GetPluginCapabilities, Probe and NodeGetInfo once. Returns the
    /// findings, or the reason why the driver cannot be registered.
    async fn check_once(
        &self,
        channel: &Channel,
        progress: &mut CheckProgress,
    ) -> Result<DriverReport, DriverError> {
        progress.is_starting = false;
        progress.is_offered = false;
        let metrics = &self.prober.metrics;
        let client = Client::with_channel(channel.clone(), self.timeout).count_in(metrics);
        let info =
            client.plugin_info().await.map_err(|error| to_driver_error("GetPluginInfo", &error))?;
        let name = info.name.parse::<PluginName>();
        let name = name.map_err(|error| DriverError::Invalid(error.to_string()))?;
        metrics.set_plugin(&info);
        progress.first_response.get_or_insert_with(Instant::now);
        let mut warnings = match PluginInfo::new(name.clone(), &info.vendor_version) {
            Ok(info) => info.warnings(),
            Err(error) => vec![error.to_string()],
        };

        warnings.extend(self.path_warnings(&name));

        // The kubelet makes neither of the next two calls.
        let rest = self.remaining_readiness_wait(progress);
        match progress
            .offer_if_slow(&name, "GetPluginCapabilities", rest, client.capabilities())
            .await
        {
            Ok(_) => {}
            Err(error @ CallError::Connect(_)) => {
                return Err(to_driver_error("GetPluginCapabilities", &error));
            }
            Err(error) => warnings.push(format!("GetPluginCapabilities failed: {error}")),
        }

        let started = Instant::now();
        let rest = self.remaining_readiness_wait(progress);
        let ready = progress.offer_if_slow(&name, "Probe", rest, client.probe()).await;
        let ready = ready.map(|ready| ready != Some(false));
        self.prober.publish(started, ready.as_ref().copied());
        match ready {
            Err(CallError::Status(status)) if status.code() == Code::Unimplemented => {
                warnings
                    .push("Probe is not implemented, so the upstream sidecars would exit".into());
            }
            Ok(true) => {}
            _ if self.remaining_readiness_wait(progress).is_zero() => warnings.push(
                "the driver is not ready; registering it anyway, so that pods can terminate".into(),
            ),
            Ok(false) => {
                progress.is_starting = true;
                return Err(DriverError::NotReady("driver is not ready yet".into()));
            }
            Err(error) => return Err(to_driver_error("Probe", &error)),
        }

        let patient = Client::with_channel(channel.clone(), self.timeout.max(NODE_INFO_TIMEOUT));
        let node = get_valid_node_info(patient.count_in(metrics));
        let node =
            match progress.offer_if_slow(&name, "NodeGetInfo", SLOW_CALL_THRESHOLD, node).await {
                // The kubelet is already making its own call, and decides.
                Err(DriverError::Invalid(reason)) if progress.is_offered => {
                    warnings.push(reason);
                    None
                }
                result => Some(result?),
            };
        warnings.extend(node.iter().flat_map(topology_warnings));
        let plugin = DriverDetails { name, node };
        Ok(DriverReport { plugin, version: info.vendor_version, warnings })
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

/// The kubelet's `plugins_registry` on the host, as the path of a driver's socket tells it.
pub(super) fn host_registry_directory(plugin: &Endpoint) -> Option<String> {
    let (root, _) = plugin.path().to_str()?.rsplit_once("/plugins/")?;
    Some(format!("{root}/plugins_registry"))
}

pub(super) fn registration_socket_name(plugin: &PluginName) -> String {
    format!("{plugin}-reg.sock")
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

/// Waits until another file is at the path.
async fn wait_until_replaced(watch: &mut PathWatch, path: &Path, file: Option<FileId>) {
    while file_id(path) == file {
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
    fn a_too_long_host_path_or_a_driver_socket_in_plugins_registry_causes_a_warning() {
        let name = "x".repeat(63).parse().unwrap();
        for (host_path, expected) in [
            ("/var/lib/kubelet/plugins/a/csi.sock", ""),
            ("/var/lib/rancher/k3s/agent/kubelet/plugins/a/csi.sock", "may be too long"),
            ("/var/lib/kubelet/plugins_registry/a/csi.sock", "is in plugins_registry"),
        ] {
            let check = DriverCheck {
                plugin: "/csi/csi.sock".parse().unwrap(),
                readiness_wait: Duration::ZERO,
                timeout: Duration::from_secs(1),
                host_path: host_path.parse().unwrap(),
                prober: Arc::default(),
            };
            let warnings = check.path_warnings(&name).concat();
            assert_eq!(warnings.is_empty(), expected.is_empty(), "{warnings}");
            assert!(warnings.contains(expected), "{warnings}");
        }
    }
}
