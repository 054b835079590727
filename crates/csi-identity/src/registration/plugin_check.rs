//! Asks a driver what its callers will ask. Only what every cluster refuses prevents the
//! registration. The rest is a warning, and the kubelet decides.
//!
//! For example, a topology key in a domain that Kubernetes reserves causes only a warning. An
//! invalid driver is never offered, because kubelets before 1.36 do not retry a failed
//! registration.

use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use grpc_socket::{Channel, ConnectOptions, Endpoint, PathWatch};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Code;

use super::{PluginDetails, PluginError};
use crate::node::topology_warnings;
use crate::prober::Prober;
use crate::{CallError, Client, PluginInfo, PluginName, RegisterWhen, check_node};

/// A kubelet gives NodeGetInfo this much time.
const NODE_INFO_TIMEOUT: Duration = Duration::from_secs(120);

/// First pause before a driver is asked again. It may have created its socket just before it listens.
const MIN_PAUSE: Duration = Duration::from_millis(5);

#[derive(Clone, Debug)]
pub(super) struct PluginCheck {
    pub(super) plugin: Endpoint,
    pub(super) register_when: RegisterWhen,
    pub(super) timeout: Duration,
    /// The driver's socket on the host.
    pub(super) host_path: Endpoint,
    pub(super) prober: Arc<Prober>,
}

#[derive(PartialEq)]
struct Answers {
    plugin: PluginDetails,
    version: String,
    /// What would trouble callers other than the kubelet.
    warnings: Vec<String>,
}

impl Answers {
    fn log(&self) {
        tracing::info!(driver = %self.plugin.name, version = self.version, "driver responded");
        self.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    }
}

impl PluginCheck {
    /// Asks whenever the socket is new, the connection was lost, or the driver could not be
    /// registered.
    pub(super) async fn follow(
        self,
        results: mpsc::Sender<Result<PluginDetails, PluginError>>,
    ) -> Infallible {
        let path = self.plugin.path();
        let mut watch = PathWatch::new(path);
        let mut pause = MIN_PAUSE;
        let mut logged = None;
        loop {
            let file = file_id(path);
            let ask = async {
                // A new connection, because the last one may lead to a process that hangs.
                let channel = Channel::new(self.plugin.clone(), &ConnectOptions::default());
                let started = Instant::now();
                let result = self.run(&channel).await.map(|answers| {
                    let plugin = answers.plugin.clone();
                    if logged.as_ref() != Some(&answers) {
                        answers.log();
                        logged = Some(answers);
                    }
                    plugin
                });
                let max_pause = match result {
                    // Another socket wakes this up.
                    Err(PluginError::Down(_)) => Duration::from_secs(10),
                    _ => Duration::from_secs(1),
                };
                let is_ok = result.is_ok();
                let _ = results.send(result).await;
                if is_ok {
                    channel.closed().await;
                    // Some plugins close each connection after a call.
                    sleep_until(started + max_pause).await;
                    pause = MIN_PAUSE;
                } else {
                    sleep(pause).await;
                    pause = (pause * 2).min(max_pause);
                }
            };
            tokio::select! {
                () = ask => {}
                () = replaced(&mut watch, path, file) => pause = MIN_PAUSE,
            }
        }
    }

    async fn run(&self, channel: &Channel) -> Result<Answers, PluginError> {
        let metrics = &self.prober.metrics;
        let client = Client::with_channel(channel.clone(), self.timeout).count_in(metrics);
        let info =
            client.plugin_info().await.map_err(|error| call_failed("GetPluginInfo", &error))?;
        let name = info.name.parse::<PluginName>();
        let name = name.map_err(|error| PluginError::Invalid(error.to_string()))?;
        metrics.set_plugin(&info);
        let mut warnings = match PluginInfo::new(name.clone(), &info.vendor_version) {
            Ok(info) => info.warnings(),
            Err(error) => vec![error.to_string()],
        };

        warnings.extend(self.path_warnings(&name));

        // The kubelet makes neither of the next two calls.
        match client.capabilities().await {
            Ok(_) => {}
            Err(error @ CallError::Connect(_)) => {
                return Err(call_failed("GetPluginCapabilities", &error));
            }
            Err(error) => warnings.push(format!("GetPluginCapabilities failed: {error}")),
        }

        let started = Instant::now();
        let ready = client.probe().await.map(|ready| ready != Some(false));
        self.prober.publish(started, ready.as_ref().copied());
        match ready {
            Err(CallError::Status(status)) if status.code() == Code::Unimplemented => {
                warnings
                    .push("Probe is not implemented, so the upstream sidecars would exit".into());
            }
            Ok(false) if self.register_when == RegisterWhen::Ready => {
                return Err(PluginError::NotReady("driver is not ready yet".into()));
            }
            Err(_) if self.register_when == RegisterWhen::Serving => {}
            Err(error) => return Err(call_failed("Probe", &error)),
            Ok(_) => {}
        }

        let patient = Client::with_channel(channel.clone(), self.timeout.max(NODE_INFO_TIMEOUT));
        let node = patient.count_in(metrics).node_info().await.map_err(|error| match error {
            CallError::Status(_) => PluginError::Invalid(format!(
                "the kubelet needs NodeGetInfo, which failed: {error}"
            )),
            error => call_failed("NodeGetInfo", &error),
        })?;
        check_node(&node).map_err(|error| PluginError::Invalid(error.to_string()))?;
        warnings.extend(topology_warnings(&node));
        let plugin = PluginDetails { name, node };
        Ok(Answers { plugin, version: info.vendor_version, warnings })
    }

    /// The paths on the host are only a guess, made from the path of the driver's socket.
    fn path_warnings(&self, name: &PluginName) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(registry) = host_registry(&self.host_path)
            && let Err(error) = Endpoint::from_path(format!("{registry}/{}", socket_name(name)))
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
pub(super) fn host_registry(plugin: &Endpoint) -> Option<String> {
    let (root, _) = plugin.path().to_str()?.rsplit_once("/plugins/")?;
    Some(format!("{root}/plugins_registry"))
}

pub(super) fn socket_name(plugin: &PluginName) -> String {
    format!("{plugin}-reg.sock")
}

/// Waits until another file is at the path.
async fn replaced(watch: &mut PathWatch, path: &Path, file: Option<FileId>) {
    while file_id(path) == file {
        watch.changed().await;
    }
}

/// Device, inode and time of its last change, because inodes are used again.
type FileId = (u64, u64, i64, i64);

fn file_id(path: &Path) -> Option<FileId> {
    let file = fs::symlink_metadata(path).ok()?;
    Some((file.dev(), file.ino(), file.ctime(), file.ctime_nsec()))
}

fn call_failed(method: &str, error: &CallError) -> PluginError {
    match error {
        CallError::Connect(error) => PluginError::Down(error.to_string()),
        CallError::Status(_) => PluginError::NotReady(format!("{method} failed: {error}")),
        _ => PluginError::Down(format!("{method} failed: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubtful_paths_are_warnings() {
        let name = "x".repeat(63).parse().unwrap();
        for (host_path, expected) in [
            ("/var/lib/kubelet/plugins/a/csi.sock", ""),
            ("/var/lib/rancher/k3s/agent/kubelet/plugins/a/csi.sock", "may be too long"),
            ("/var/lib/kubelet/plugins_registry/a/csi.sock", "is in plugins_registry"),
        ] {
            let check = PluginCheck {
                plugin: "/csi/csi.sock".parse().unwrap(),
                register_when: RegisterWhen::Ready,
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
