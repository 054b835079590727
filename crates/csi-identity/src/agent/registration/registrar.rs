//! The I/O of the registration: serves the registration socket, and feeds the state machine.
//!
//! One loop waits for the next check of the driver, call of the kubelet, deletion of the socket, or
//! timer. It passes the event to the [`RegistrationMachine`], and then updates the socket and the
//! published status. The kubelet's GetInfo succeeds only if the socket still exists after that
//! update.

use std::future::pending;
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
use super::{
    AgentStatus, KubeletCall, RegistrationEvent, RegistrationMachine, RegistrationState,
    WantedSocket,
};
use crate::agent::deleted_mounts::is_deleted_directory;
use crate::agent::options::DEFAULT_READINESS_WAIT;
use crate::agent::prober::Prober;
use crate::client::is_sent_by_csi_identity;
use crate::{AgentOptions, Error, InvalidValue, PluginName};

/// Registers a driver with the kubelet, and keeps the driver registered.
#[derive(Debug)]
pub(crate) struct Registrar {
    driver_check: DriverCheck,
    options: AgentOptions,
    registration: RegistrationMachine,
    /// The published registration status.
    status: watch::Sender<AgentStatus>,
    /// A copy of the registration status for the `Monitor`, which outlives the registrar. The value
    /// becomes `None` when the registrar is dropped.
    monitor_status: watch::Sender<Option<AgentStatus>>,
    state_file: Option<StateFile>,
}

/// A registration socket that is being served. Dropping this value removes the socket file and
/// closes the connections.
struct RegistrationSocket {
    /// The sequence number of this registration socket, which grows by one for each new socket.
    number: u64,
    server: ServerFuture,
    /// The sender that starts a graceful shutdown of the server when it is dropped.
    stop: oneshot::Sender<()>,
}

/// The future that runs the gRPC server of a registration socket.
type ServerFuture = Pin<Box<dyn Future<Output = Result<(), ServeError>> + Send>>;

impl Registrar {
    pub(crate) fn new(
        driver_endpoint: Endpoint,
        options: AgentOptions,
        prober: Arc<Prober>,
        monitor_status: watch::Sender<Option<AgentStatus>>,
    ) -> Self {
        let host_path =
            options.kubelet_registration_path.clone().unwrap_or_else(|| driver_endpoint.clone());
        let watched_directory = host_registry_directory(&host_path)
            .unwrap_or_else(|| options.plugin_registration_path.display().to_string());
        let now = tokio::time::Instant::now().into_std();
        let registration =
            RegistrationMachine::new(options.expect_kubelet_within, watched_directory, now);
        monitor_status.send_replace(Some(registration.status().clone()));
        Self {
            driver_check: DriverCheck {
                endpoint: driver_endpoint,
                readiness_wait: options.readiness_wait(DEFAULT_READINESS_WAIT),
                timeout: options.timeout,
                host_path,
                prober,
                imitates_upstream: false,
            },
            monitor_status,
            status: watch::Sender::new(registration.status().clone()),
            state_file: options.state_file.clone().map(StateFile::new),
            registration,
            options,
        }
    }

    /// Sets how long the registration waits for the driver to become ready, unless
    /// `--register-when` overrides the time.
    pub(crate) fn wait_for_readiness(&mut self, timeout: Duration) {
        self.driver_check.readiness_wait = self.options.readiness_wait(timeout);
    }

    /// Makes the registrar call only GetPluginInfo, and stop with an error wherever
    /// node-driver-registrar exits because the registration has failed.
    pub(crate) fn imitate_upstream(&mut self) {
        self.driver_check.imitates_upstream = true;
        self.options.exit_on_refusal = true;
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
        let (driver_sender, mut driver_results) = mpsc::channel(1);
        let (call_sender, mut kubelet_calls) = mpsc::channel::<PendingCall>(16);
        let mut driver_checks = pin!(self.driver_check.clone().check_repeatedly(driver_sender));
        let mut shutdown = pin!(shutdown);
        let mut socket: Option<RegistrationSocket> = None;
        // These servers have lost their socket files, but still have calls in flight.
        let mut draining_servers = JoinSet::new();
        self.publish_status();
        loop {
            let deadline = self.registration.timer_deadline();
            let mut pending_reply = None;
            let event = tokio::select! {
                () = &mut shutdown => return Ok(()),
                error = &mut driver_checks => return Err(error.into()),
                Some(result) = driver_results.recv() => RegistrationEvent::Driver(result),
                Some(pending_call) = kubelet_calls.recv() => {
                    pending_reply = Some(pending_call.reply);
                    RegistrationEvent::Kubelet(pending_call.socket_number, pending_call.call)
                }
                event = wait_for_socket_deletion(&mut socket) => event,
                () = sleep_until_deadline(deadline) => RegistrationEvent::Timeout,
                Some(_) = draining_servers.join_next() => continue,
            };
            self.registration.handle(event, tokio::time::Instant::now().into_std());

            let wanted_number = self.registration.wanted_socket().map(|wanted| wanted.number);
            let current_number = socket.as_ref().map(|socket| socket.number);
            let mut creation_result = Ok(());
            if current_number == wanted_number {
                if let Some(reply) = pending_reply {
                    let _ = reply.send(());
                }
            } else {
                if let Some(old_socket) = socket.take() {
                    old_socket.remove(&mut draining_servers).await;
                }
                match self.create_socket(&call_sender) {
                    Ok(new_socket) => socket = new_socket,
                    Err(error) => creation_result = Err(error),
                }
            }

            // The status is published before an error is returned, so that it shows the reason.
            if *self.registration.status() != *self.status.borrow() {
                self.registration.status().log();
                self.publish_status();
            }
            creation_result?;
            let status = self.registration.status();
            if status.state == RegistrationState::Refused && self.options.exit_on_refusal {
                return Err(Error::Refused(status.reason.clone()));
            }
        }
    }

    /// Creates a registration socket if the registration's state machine says that one should
    /// exist, and reports the outcome to the state machine.
    ///
    /// Returns `None` if no socket should exist, or if the creation has failed and will be retried.
    /// Returns an error if the registration directory was deleted, because a retry cannot help.
    /// A registrar that imitates node-driver-registrar retries only if the socket is in use.
    fn create_socket(
        &mut self,
        calls: &mpsc::Sender<PendingCall>,
    ) -> Result<Option<RegistrationSocket>, Error> {
        let Some(WantedSocket { number, driver_name }) = self.registration.wanted_socket() else {
            return Ok(None);
        };
        let directory = &self.options.plugin_registration_path;
        let listener = match bind_registration_socket(directory, driver_name) {
            Ok(listener) => listener,
            Err(_) if is_deleted_directory(directory) => {
                let error = Error::RegistryRemoved(directory.clone());
                self.block(error.to_string());
                return Err(error);
            }
            Err(Error::Bind(BindError::InUse { .. })) => {
                let path = directory.join(registration_socket_name(driver_name));
                let path = path.display();
                self.block(format!(
                    "another registrar is using unix://{path}; taking over when it exits"
                ));
                return Ok(None);
            }
            Err(error) => {
                self.block(error.to_string());
                return if self.driver_check.imitates_upstream { Err(error) } else { Ok(None) };
            }
        };
        let service = KubeletService {
            socket_number: number,
            info: PluginInfo {
                r#type: "CSIPlugin".into(),
                name: driver_name.to_string(),
                // The kubelet expects a plain path, without the scheme `unix://`.
                endpoint: self.driver_check.host_path.path().display().to_string(),
                supported_versions: vec!["1.0.0".into()],
            },
            calls: calls.clone(),
        };
        let socket = RegistrationSocket::serve(number, listener, service);
        self.registration
            .handle(RegistrationEvent::SocketCreated, tokio::time::Instant::now().into_std());
        Ok(Some(socket))
    }

    /// Tells the state machine why the registration socket cannot be created.
    fn block(&mut self, reason: String) {
        self.registration.handle(
            RegistrationEvent::SocketBlocked(reason),
            tokio::time::Instant::now().into_std(),
        );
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
        self.monitor_status.send_replace(Some(status.clone()));
    }
}

impl Drop for Registrar {
    fn drop(&mut self) {
        self.monitor_status.send_replace(None);
    }
}

impl RegistrationSocket {
    /// Creates the gRPC server for a bound registration socket. The server runs only while the
    /// field `server` is polled.
    fn serve(number: u64, listener: Listener, service: KubeletService) -> Self {
        let options = ServeOptions {
            limits: Limits { max_connections: 32, ..Limits::default() },
            grace: Duration::from_secs(2),
            restore_socket: false,
        };
        let routes = Routes::new(RegistrationServer::new(service));
        let (stop, stop_receiver) = oneshot::channel::<()>();
        let shutdown = async { _ = stop_receiver.await };
        let server = grpc_socket::serve(listener, routes, options, shutdown);
        Self { number, server: Box::pin(server), stop }
    }

    /// Removes the file of the registration socket immediately. If calls are still in flight, the
    /// server finishes them in `draining_servers`.
    async fn remove(mut self, draining_servers: &mut JoinSet<Result<(), ServeError>>) {
        drop(self.stop);
        // Polling the server once makes it notice the shutdown and remove the file.
        let has_finished = timeout(Duration::ZERO, &mut self.server).await.is_ok();
        if !has_finished {
            draining_servers.spawn(self.server);
        }
    }
}

/// Binds the driver's registration socket in `directory`.
fn bind_registration_socket(directory: &Path, driver_name: &PluginName) -> Result<Listener, Error> {
    let path = directory.join(registration_socket_name(driver_name));
    let endpoint = Endpoint::from_path(&path).map_err(|_| {
        let expected = "an absolute path of at most 107 bytes";
        InvalidValue::new("registration socket", &path.to_string_lossy(), expected)
    })?;
    Ok(Listener::bind_watched(&endpoint, &BindOptions::default())?)
}

/// Runs the server of the registration socket until the socket file is deleted or the server fails,
/// and then sets `socket` to `None`. Waits forever if there is no socket.
async fn wait_for_socket_deletion(socket: &mut Option<RegistrationSocket>) -> RegistrationEvent {
    let Some(current_socket) = socket else { return pending().await };
    if let Err(error) = (&mut current_socket.server).await {
        tracing::warn!(%error, "replacing the registration socket");
    }
    *socket = None;
    RegistrationEvent::SocketDeleted
}

/// Sleeps until `deadline`, or forever if `deadline` is `None`.
async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline.into()).await,
        None => pending().await,
    }
}

/// A call of the kubelet that waits for the registrar to handle it.
#[derive(Debug)]
struct PendingCall {
    /// The sequence number of the registration socket that has received the call. It tells the
    /// current socket apart from removed sockets.
    socket_number: u64,
    call: KubeletCall,
    /// The channel that tells the gRPC handler to return success to the kubelet. The sender is
    /// dropped without a message if the kubelet's call has caused the removal of the registration
    /// socket.
    reply: oneshot::Sender<()>,
}

/// The gRPC service that the kubelet calls on the registration socket.
#[derive(Debug)]
struct KubeletService {
    /// The sequence number of the registration socket on which this service runs. It tells the
    /// current socket apart from removed sockets.
    socket_number: u64,
    /// The response to GetInfo.
    info: PluginInfo,
    /// The channel that passes the kubelet's calls to the registrar.
    calls: mpsc::Sender<PendingCall>,
}

impl KubeletService {
    /// Passes a call of the kubelet to the registrar, and waits until the registrar has handled the
    /// call. Returns UNAVAILABLE if the registrar removes the socket because of the call.
    async fn forward_to_registrar(&self, call: KubeletCall) -> Result<(), Status> {
        let (reply, reply_receiver) = oneshot::channel();
        let pending_call = PendingCall { socket_number: self.socket_number, call, reply };
        let _ = self.calls.send(pending_call).await;
        reply_receiver.await.map_err(|_| Status::unavailable("driver is down"))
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
        let call =
            if plugin_registered { KubeletCall::Accepted } else { KubeletCall::Refused(error) };
        // The error is ignored: a refusal always removes the socket, but this call should succeed.
        let _ = self.forward_to_registrar(call).await;
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
