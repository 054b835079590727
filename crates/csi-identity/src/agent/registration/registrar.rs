//! The I/O of the registration: serves the registration socket, and feeds the state machine.
//!
//! One loop waits for the next check of the driver, call of the kubelet, deletion of the socket, or
//! timer. It passes the event to the [`RegistrationMachine`], and then updates the socket and the
//! published status. The kubelet's GetInfo succeeds only if the socket still exists after that
//! update.

use std::fs;
use std::future::pending;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use csi_proto::pluginregistration::v1::registration_server::{Registration, RegistrationServer};
use csi_proto::pluginregistration::v1::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use grpc_socket::{BindError, BindOptions, Endpoint, Limits, Listener, ServeError, ServeOptions};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::driver_check::{DriverCheck, host_registry_directory, registration_socket_name};
use super::state_file::StateFile;
use super::{AgentStatus, KubeletCall, RegistrationEvent, RegistrationMachine, RegistrationState};
use crate::agent::options::DEFAULT_READINESS_WAIT;
use crate::agent::prober::Prober;
use crate::client::is_sent_by_csi_identity;
use crate::{AgentOptions, Error, PluginName};

/// Registers a driver with the kubelet, and keeps the driver registered.
#[derive(Debug)]
pub(crate) struct Registrar {
    check: DriverCheck,
    options: AgentOptions,
    registration: RegistrationMachine,
    /// The published registration status.
    status: watch::Sender<AgentStatus>,
    /// The same for a `Monitor`, which outlives the registrar.
    monitored: watch::Sender<Option<AgentStatus>>,
    state_file: Option<StateFile>,
}

/// A registration socket that is being served. Dropping this value removes the socket file and
/// closes the connections.
struct RegistrationSocket {
    /// The number that the state machine has given to this socket.
    number: u64,
    server: ServerFuture,
    /// The sender that starts a graceful shutdown of the server when it is dropped.
    stop: oneshot::Sender<()>,
}

/// The future that runs the gRPC server of a registration socket.
type ServerFuture = Pin<Box<dyn Future<Output = Result<(), ServeError>> + Send>>;

impl Registrar {
    pub(crate) fn new(
        plugin: Endpoint,
        options: AgentOptions,
        prober: Arc<Prober>,
        monitored: watch::Sender<Option<AgentStatus>>,
    ) -> Self {
        let host_path = options.kubelet_registration_path.clone().unwrap_or_else(|| plugin.clone());
        let directory = host_registry_directory(&host_path)
            .unwrap_or_else(|| options.plugin_registration_path.display().to_string());
        let registration = RegistrationMachine::new(options.expect_kubelet_within, directory);
        monitored.send_replace(Some(registration.status().clone()));
        Self {
            check: DriverCheck {
                plugin,
                readiness_wait: options.readiness_wait(DEFAULT_READINESS_WAIT),
                timeout: options.timeout,
                host_path,
                prober,
            },
            monitored,
            status: watch::Sender::new(registration.status().clone()),
            state_file: options.state_file.clone().map(StateFile::new),
            registration,
            options,
        }
    }

    pub(crate) fn wait_for_readiness(&mut self, limit: Duration) {
        self.check.readiness_wait = self.options.readiness_wait(limit);
    }

    pub(crate) fn status(&self) -> watch::Receiver<AgentStatus> {
        self.status.subscribe()
    }

    /// Keeps the driver registered until `shutdown` completes. Then removes the registration
    /// socket, so that the kubelet deregisters the driver.
    pub(crate) async fn run(
        mut self,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), Error> {
        let (plugin_sender, mut plugin_answers) = mpsc::channel(1);
        let (call_sender, mut calls) = mpsc::channel::<PendingCall>(16);
        let mut plugin = pin!(self.check.clone().check_repeatedly(plugin_sender));
        let mut shutdown = pin!(shutdown);
        let mut socket: Option<RegistrationSocket> = None;
        // Their sockets are removed, but calls are still in flight.
        let mut old_servers = JoinSet::new();
        self.publish_status();
        loop {
            let wake_at = self.registration.timer_deadline();
            let mut answer = None;
            let event = tokio::select! {
                () = &mut shutdown => return Ok(()),
                never = &mut plugin => match never {},
                Some(plugin) = plugin_answers.recv() => RegistrationEvent::Driver(plugin),
                Some(call) = calls.recv() => {
                    answer = Some(call.answer);
                    RegistrationEvent::Kubelet(call.socket, call.call)
                }
                event = wait_for_socket_deletion(&mut socket) => event,
                () = sleep_until_deadline(wake_at) => RegistrationEvent::Timeout,
                Some(_) = old_servers.join_next() => continue,
            };
            self.registration.handle(event, Instant::now());

            let wanted = self.registration.wanted_socket().map(|(number, _)| number);
            let mut result = Ok(());
            if socket.as_ref().map(|socket| socket.number) == wanted {
                if let Some(answer) = answer {
                    let _ = answer.send(());
                }
            } else {
                if let Some(mut old) = socket.take() {
                    drop(old.stop);
                    // Removes the file at once.
                    if timeout(Duration::ZERO, &mut old.server).await.is_err() {
                        old_servers.spawn(old.server);
                    }
                }
                result = self.create_socket(&call_sender).map(|new| socket = new);
            }
            // The status is published before an error is returned, so that it shows the reason.
            if *self.registration.status() != *self.status.borrow() {
                self.registration.status().log();
                self.publish_status();
            }
            result?;
            let status = self.registration.status();
            if status.state == RegistrationState::Refused && self.options.exit_on_refusal {
                return Err(Error::Refused(status.reason.clone()));
            }
        }
    }

    /// Creates the registration socket that the state machine wants, and tells the state machine
    /// the outcome.
    ///
    /// Returns `None` if no socket is wanted, or if the creation has failed and will be retried.
    /// Returns an error if the registration directory was deleted, because a retry cannot help.
    fn create_socket(
        &mut self,
        calls: &mpsc::Sender<PendingCall>,
    ) -> Result<Option<RegistrationSocket>, Error> {
        let Some((number, plugin)) = self.registration.wanted_socket() else { return Ok(None) };
        let directory = &self.options.plugin_registration_path;
        let listener = match bind_registration_socket(directory, &plugin.name) {
            Ok(listener) => listener,
            Err(reason) => {
                // Where a directory is mounted, its path leads to it even after it was deleted.
                let is_removed = fs::metadata(directory).is_ok_and(|it| it.nlink() == 0);
                let removed = Error::RegistryRemoved(directory.clone());
                let reason = if is_removed { removed.to_string() } else { reason };
                self.registration.handle(RegistrationEvent::SocketBlocked(reason), Instant::now());
                return if is_removed { Err(removed) } else { Ok(None) };
            }
        };
        let service = KubeletService {
            socket: number,
            info: PluginInfo {
                r#type: "CSIPlugin".into(),
                name: plugin.name.to_string(),
                // The kubelet does not understand a scheme.
                endpoint: self.check.host_path.path().display().to_string(),
                supported_versions: vec!["1.0.0".into()],
            },
            calls: calls.clone(),
        };
        let options = ServeOptions {
            limits: Limits { max_connections: 32, ..Limits::default() },
            grace: Duration::from_secs(2),
            restore_socket: false,
        };
        let routes = Routes::new(RegistrationServer::new(service));
        let (stop, stopped) = oneshot::channel::<()>();
        let server = grpc_socket::serve(listener, routes, options, async { _ = stopped.await });
        self.registration.handle(RegistrationEvent::SocketCreated, Instant::now());
        Ok(Some(RegistrationSocket { number, server: Box::pin(server), stop }))
    }

    /// Writes the registration status to the state file, and sends the status to all receivers.
    fn publish_status(&mut self) {
        let status = self.registration.status();
        if let Some(file) = &mut self.state_file
            && let Err(error) = file.write(status)
        {
            tracing::warn!(%error, "cannot write the state file");
        }
        self.status.send_replace(status.clone());
        self.monitored.send_replace(Some(status.clone()));
    }
}

impl Drop for Registrar {
    fn drop(&mut self) {
        self.monitored.send_replace(None);
    }
}

fn bind_registration_socket(directory: &Path, plugin: &PluginName) -> Result<Listener, String> {
    let endpoint = Endpoint::from_path(directory.join(registration_socket_name(plugin)))
        .map_err(|error| error.to_string())?;
    Listener::bind_watched(&endpoint, &BindOptions::default()).map_err(|error| match error {
        BindError::InUse { .. } => {
            format!("another registrar is using {endpoint}; taking over when it exits")
        }
        error => error.to_string(),
    })
}

/// Runs the server of the registration socket until the socket file is deleted or the server fails,
/// and then sets `socket` to `None`. Waits forever if there is no socket.
async fn wait_for_socket_deletion(socket: &mut Option<RegistrationSocket>) -> RegistrationEvent {
    let Some(running) = socket else { return pending().await };
    if let Err(error) = (&mut running.server).await {
        tracing::warn!(%error, "replacing the registration socket");
    }
    *socket = None;
    RegistrationEvent::SocketDeleted
}

async fn sleep_until_deadline(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at.into()).await,
        None => pending().await,
    }
}

/// A call of the kubelet that waits for the registrar to handle it.
#[derive(Debug)]
struct PendingCall {
    socket: u64,
    call: KubeletCall,
    answer: oneshot::Sender<()>,
}

/// The gRPC service that the kubelet calls on the registration socket.
#[derive(Debug)]
struct KubeletService {
    socket: u64,
    /// The response to GetInfo.
    info: PluginInfo,
    /// The channel that passes the kubelet's calls to the registrar.
    calls: mpsc::Sender<PendingCall>,
}

impl KubeletService {
    /// Passes a call of the kubelet to the registrar, and waits until the registrar has handled the
    /// call. Returns UNAVAILABLE if the registrar removes the socket because of the call.
    async fn forward_to_registrar(&self, call: KubeletCall) -> Result<(), Status> {
        let (answer, answered) = oneshot::channel();
        let _ = self.calls.send(PendingCall { socket: self.socket, call, answer }).await;
        answered.await.map_err(|_| Status::unavailable("driver is down"))
    }
}

#[tonic::async_trait]
impl Registration for KubeletService {
    async fn get_info(
        &self,
        request: Request<InfoRequest>,
    ) -> Result<Response<PluginInfo>, Status> {
        if !is_sent_by_csi_identity(&request) {
            self.forward_to_registrar(KubeletCall::GetInfo).await?;
        }
        Ok(Response::new(self.info.clone()))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let RegistrationStatus { plugin_registered, error } = request.into_inner();
        let call = match plugin_registered {
            true => KubeletCall::Accepted,
            false => KubeletCall::Refused(error),
        };
        // The error is ignored: a refusal always removes the socket, but this call should succeed.
        let _ = self.forward_to_registrar(call).await;
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
