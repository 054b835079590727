//! Makes one attempt to register a driver, with the calls, order and timeouts of a real kubelet.
//!
//! The attempt connects to the registration socket, calls GetInfo and validates the response. It
//! then calls NodeGetInfo of the driver, updates the Node and the CSINode, and sends the result to
//! the registrar. Each step emits an event.

use std::error::Error;
use std::iter;
use std::path::Path;
use std::time::{Duration, Instant};

use csi_identity::Endpoint;
use csi_proto::csi::v1::node_client::NodeClient;
use csi_proto::csi::v1::{NodeGetInfoRequest, NodeGetInfoResponse};
use csi_proto::pluginregistration::v1::registration_client::RegistrationClient;
use csi_proto::pluginregistration::v1::{InfoRequest, PluginInfo, RegistrationStatus};
use grpc_socket::{Authority, Channel, ConnectOptions};
use humantime::format_duration;
use tokio::time::sleep;
use tonic::{Response, Status};

use super::{EventKind, Fault, SharedKubelet};

const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
const REDIAL_DELAY: Duration = Duration::from_secs(1);
const GET_INFO_TIMEOUT: Duration = Duration::from_secs(1);
const NODE_GET_INFO_TIMEOUT: Duration = Duration::from_secs(120);
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(5);

type RegistrarClient = RegistrationClient<Channel>;

/// Registers the driver behind a registration socket, and records the success or failure, which
/// decides the backoff before a retry. `generation` is a serial number that distinguishes this
/// socket from earlier sockets at the same path.
pub(super) async fn register(kubelet: &SharedKubelet, socket: &Path, generation: u64) {
    let mut attempt = RegistrationAttempt { kubelet, socket, generation, driver: None };
    if attempt.run().await.is_ok() {
        kubelet.state().sockets.record_success(socket);
        return;
    }
    let backoff = kubelet.state().sockets.record_failure(socket, Instant::now());
    attempt.emit_event(match backoff {
        Some(backoff) => EventKind::NextRetry { pause: backoff },
        None => EventKind::NoRetry,
    });
}

/// One running attempt to register the driver behind a registration socket.
struct RegistrationAttempt<'a> {
    kubelet: &'a SharedKubelet,
    socket: &'a Path,
    /// The serial number that distinguishes this socket from earlier sockets at the same path.
    generation: u64,
    /// The name of the driver, once GetInfo has returned.
    driver: Option<String>,
}

/// The error of a failed registration. It has no data, because the reason is already in the
/// kubelet's list of events.
struct Refused;

impl RegistrationAttempt<'_> {
    /// Runs all steps of the registration, and sends the result to the registrar.
    async fn run(&mut self) -> Result<(), Refused> {
        let mut registrar = self.dial().await?;
        let info = self.get_info(&mut registrar).await?;
        let retries = self.kubelet.options.version.retries_registration();
        if let Err(reason) = self.validate_and_install(&info).await {
            if retries {
                self.kubelet.state().sockets.deregister(self.socket);
            }
            let refused = self.refuse(reason.clone());
            let _ = self.notify(registrar, Some(reason)).await;
            return Err(refused);
        }
        let notified = self.notify(registrar, None).await;
        if notified.is_err() && retries {
            self.kubelet.deregister(self.socket, &info.name);
        } else {
            self.emit_event(EventKind::Registered);
        }
        notified.map_err(|status| {
            self.refuse(format!("failed to send registration status: {}", status.message()))
        })
    }

    /// Connects to the registration socket.
    async fn dial(&self) -> Result<RegistrarClient, Refused> {
        let started = Instant::now();
        let authority = self.kubelet.options.version.registration_authority();
        let result = connect_with_retries(self.socket, authority).await;
        self.emit_call_event(started, EventKind::Dial(result.clone().map(drop)));
        result
            .map(RegistrarClient::new)
            .map_err(|status| self.refuse(format!("dial failed: {}", status.message())))
    }

    /// Calls GetInfo of the registrar, and stores the driver's name for later events.
    async fn get_info(&mut self, registrar: &mut RegistrarClient) -> Result<PluginInfo, Refused> {
        let started = Instant::now();
        let result = call_with_timeout(GET_INFO_TIMEOUT, registrar.get_info(InfoRequest {})).await;
        self.driver = result.as_ref().ok().map(|info| info.name.clone());
        self.emit_call_event(started, EventKind::GetInfo(result.clone()));
        result.map_err(|status| {
            self.refuse(format!("failed to get plugin info: {}", status.message()))
        })
    }

    /// Emits the event that the registration has failed for this reason.
    fn refuse(&self, reason: String) -> Refused {
        self.emit_event(EventKind::Refused { reason });
        Refused
    }

    /// Validates the response of GetInfo, and adds the driver to the Node and the CSINode. The
    /// error is the message that a real kubelet sends to the registrar.
    async fn validate_and_install(&self, info: &PluginInfo) -> Result<(), String> {
        if info.r#type != "CSIPlugin" {
            return Err(format!("no handler registered for plugin type: {}", info.r#type));
        }
        let version = self
            .validate(info)
            .map_err(|reason| format!("plugin validation failed with err: {reason}"))?;
        self.kubelet.state().sockets.register(self.socket, self.generation, &info.name);
        self.kubelet.state().versions.insert(info.name.clone(), version);
        let result = self.install(info).await;
        if result.is_err() {
            self.kubelet.state().uninstall(&info.name);
        }
        result.map_err(|reason| format!("plugin registration failed with err: {reason}"))
    }

    /// Returns the CSI version to use. Fails if the driver supports no CSI 1.x, or if a driver with
    /// this name and at least this version is already registered.
    fn validate(&self, info: &PluginInfo) -> Result<Vec<u64>, String> {
        let version = highest_version(&info.supported_versions).ok_or_else(|| {
            format!("none of the versions specified {:?} are supported", info.supported_versions)
        })?;
        // A real kubelet also says "higher" if the versions are equal.
        if self.kubelet.state().versions.get(&info.name).is_some_and(|other| *other >= version) {
            return Err("another driver with the same name is already registered with a higher \
                        supported version"
                .to_owned());
        }
        self.emit_event(EventKind::Validated);
        Ok(version)
    }

    /// Calls NodeGetInfo of the driver, and writes the response to the Node and the CSINode.
    async fn install(&self, info: &PluginInfo) -> Result<(), String> {
        if info.name.is_empty() {
            return Err("driver name is empty".to_owned());
        }
        let endpoint = match info.endpoint.as_str() {
            "" => self.socket,
            endpoint => Path::new(endpoint),
        };
        let started = Instant::now();
        let result = self.node_get_info(endpoint).await;
        let kind = EventKind::NodeGetInfo { endpoint: endpoint.into(), result: result.clone() };
        self.emit_call_event(started, kind);
        let node = result.map_err(|status| status.message().to_owned())?;
        self.apply_refusal_faults(&info.name)?;

        let labels = self.kubelet.state().node.add_topology_labels(&node);
        let labels = labels.map_err(|reason| format!("error updating Node object: {reason}"))?;
        self.emit_event(EventKind::Node { node_id: node.node_id.clone(), labels });
        let driver = self.kubelet.state().node.add_driver(&info.name, &node);
        let driver = driver.map_err(|reason| format!("error updating CSINode object: {reason}"))?;
        self.emit_event(EventKind::CsiNode(driver));
        Ok(())
    }

    async fn node_get_info(&self, endpoint: &Path) -> Result<NodeGetInfoResponse, Status> {
        let authority = self.kubelet.options.version.plugin_authority();
        let channel = connect(endpoint, authority, NODE_GET_INFO_TIMEOUT).await?;
        let mut node = NodeClient::new(channel);
        call_with_timeout(NODE_GET_INFO_TIMEOUT, node.node_get_info(NodeGetInfoRequest::default()))
            .await
    }

    /// Fails if the simulated kubelet is configured to refuse this registration, with
    /// [`Fault::Refuse`] or [`Fault::RefuseFirst`].
    fn apply_refusal_faults(&self, driver: &str) -> Result<(), String> {
        let mut state = self.kubelet.state();
        for fault in state.faults.clone() {
            match fault {
                Fault::Refuse(reason) => return Err(reason),
                Fault::RefuseFirst(count) => {
                    let refused = state.refusal_counts.entry(driver.to_owned()).or_default();
                    if *refused < count {
                        *refused += 1;
                        return Err(format!("refused {refused} of {count} times, as requested"));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Sends the result of the registration to the registrar, and then closes the connection, as a
    /// real kubelet does.
    async fn notify(
        &self,
        mut registrar: RegistrarClient,
        error: Option<String>,
    ) -> Result<(), Status> {
        let faults = self.kubelet.state().faults.clone();
        if faults.contains(&Fault::NeverNotify) {
            return Ok(());
        }
        let started = Instant::now();
        let result = if faults.contains(&Fault::DropConnection) {
            drop(registrar);
            Err(Status::unavailable("connection dropped, as requested"))
        } else {
            let status = RegistrationStatus {
                plugin_registered: error.is_none(),
                error: error.clone().unwrap_or_default(),
            };
            call_with_timeout(NOTIFY_TIMEOUT, registrar.notify_registration_status(status))
                .await
                .map(drop)
        };
        self.emit_call_event(started, EventKind::Notified { error, result: result.clone() });
        result
    }

    fn emit_event(&self, kind: EventKind) {
        self.kubelet.emit_event(Some(self.socket), self.driver.as_deref(), None, kind);
    }

    /// Emits an event with the duration of a call that began at `started`.
    fn emit_call_event(&self, started: Instant, kind: EventKind) {
        let duration = Some(started.elapsed());
        self.kubelet.emit_event(Some(self.socket), self.driver.as_deref(), duration, kind);
    }
}

/// Connects to a socket. Like gRPC, this retries one second after each failure, until
/// [`DIAL_TIMEOUT`] has passed.
async fn connect_with_retries(socket: &Path, authority: Authority) -> Result<Channel, Status> {
    let give_up_at = Instant::now() + DIAL_TIMEOUT - REDIAL_DELAY;
    loop {
        match connect(socket, authority, DIAL_TIMEOUT).await {
            Err(_) if Instant::now() < give_up_at => sleep(REDIAL_DELAY).await,
            result => return result,
        }
    }
}

/// Connects to a socket once. Like a real kubelet, this treats the endpoint as a file path, so
/// `unix:///csi.sock` is not found.
async fn connect(path: &Path, authority: Authority, timeout: Duration) -> Result<Channel, Status> {
    let endpoint =
        Endpoint::from_path(path).map_err(|error| Status::unavailable(error.to_string()))?;
    let channel = Channel::new(endpoint, &ConnectOptions { authority, timeout });
    let connected = channel.connect().await;
    connected.map(|()| channel).map_err(|error| Status::unavailable(error.to_string()))
}

/// Waits for the response of a call. Returns DEADLINE_EXCEEDED after the timeout, and an error with
/// advice if the server resets the call.
async fn call_with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if is_protocol_error(&status) => Err(Status::internal(
            "the server reset the call: it does not accept a socket path as :authority, like every \
             plain tonic server; serve it with grpc-socket",
        )),
        Ok(Err(status)) => Err(status),
        Err(_) => {
            let timeout = format_duration(timeout);
            Err(Status::deadline_exceeded(format!("no answer within {timeout}")))
        }
    }
}

/// Whether the server has reset the call with the HTTP/2 error PROTOCOL_ERROR.
fn is_protocol_error(status: &Status) -> bool {
    let causes = iter::successors(status.source(), |&cause| cause.source());
    causes
        .filter_map(|cause| cause.downcast_ref::<h2::Error>())
        .any(|error| error.reason() == Some(h2::Reason::PROTOCOL_ERROR))
}

/// Returns the highest CSI version in a driver's list that kubelets support, as numbers such as
/// `[1, 2, 0]`. Kubelets support only the versions 1.x.
pub fn highest_version(versions: &[String]) -> Option<Vec<u64>> {
    let numbers = |version: &String| -> Vec<u64> {
        let version = version.trim_start_matches('v');
        version.split('.').map_while(|number| number.parse().ok()).collect()
    };
    versions.iter().map(numbers).filter(|numbers| numbers.len() > 1 && numbers[0] == 1).max()
}
