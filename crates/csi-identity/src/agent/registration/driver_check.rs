//! Asks a driver what its callers will ask. Only what every cluster refuses prevents the
//! registration. The rest is a warning, and the kubelet decides.
//!
//! For example, a topology key in a domain that Kubernetes reserves causes only a warning. An
//! invalid driver is never offered, because kubelets before 1.36 do not retry a failed
//! registration.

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

/// A kubelet gives NodeGetInfo this much time.
const NODE_INFO_TIMEOUT: Duration = Duration::from_secs(120);

/// First pause before a driver is asked again. It may have created its socket just before it listens.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(5);

/// A call that node-driver-registrar does not make delays the registration by at most this time.
/// Charts restart a registrar that has no socket.
const SLOW_CALL_THRESHOLD: Duration = Duration::from_secs(2);

type ResultSender = mpsc::Sender<Result<DriverDetails, DriverError>>;

/// What lasts from one attempt to the next.
struct CheckProgress {
    results: ResultSender,
    first_response: Option<Instant>,
    /// Whether the last Probe returned `ready: false`.
    is_starting: bool,
    /// Whether this attempt has offered the driver without waiting for a slow call.
    is_offered: bool,
}

impl CheckProgress {
    /// Waits for a call, and offers the driver to the kubelet if it takes longer than `patience`.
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

#[derive(Clone, Debug)]
pub(super) struct DriverCheck {
    pub(super) plugin: Endpoint,
    /// How long after its first response a driver that is not ready is registered.
    pub(super) readiness_wait: Duration,
    pub(super) timeout: Duration,
    /// The driver's socket on the host.
    pub(super) host_path: Endpoint,
    pub(super) prober: Arc<Prober>,
}

#[derive(PartialEq)]
struct DriverReport {
    plugin: DriverDetails,
    version: String,
    /// What would trouble callers other than the kubelet.
    warnings: Vec<String>,
}

impl DriverReport {
    fn log(&self) {
        tracing::info!(driver = %self.plugin.name, version = self.version, "driver responded");
        self.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    }
}

impl DriverCheck {
    /// Asks whenever the socket is new, the connection was lost, or the driver could not be
    /// registered.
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

    /// How much longer the registration waits for readiness.
    fn remaining_readiness_wait(&self, progress: &CheckProgress) -> Duration {
        let waited = progress.first_response.map(|time| time.elapsed());
        self.readiness_wait.saturating_sub(waited.unwrap_or_default())
    }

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

    /// The paths on the host are only a guess, made from the path of the driver's socket.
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
