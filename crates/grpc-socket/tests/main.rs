//! Integration tests on real Unix sockets, and their shared helpers.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

mod authority;
mod connect;
mod listener;
mod response;
mod serve;

use std::time::Duration;

use csi_proto::pluginregistration::v1::registration_client::RegistrationClient;
use csi_proto::pluginregistration::v1::registration_server::{Registration, RegistrationServer};
use csi_proto::pluginregistration::v1::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use grpc_socket::{
    Authority, BindOptions, Channel, ConnectOptions, Endpoint, Listener, ServeError, ServeOptions,
};
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use tempfile::TempDir;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tonic::service::Routes;
use tonic::transport::server::UdsConnectInfo;
use tonic::{Request, Response, Status};

/// The longest time that a test waits for something before the test fails.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Awaits a future, and panics after [`TEST_TIMEOUT`] so that a test cannot hang.
async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future).await.expect("takes too long")
}

/// Creates a temporary directory for sockets in a directory that all users share, such as `/tmp`.
/// `TMPDIR` may be too long, or closed to the user of [`run_unprivileged`].
fn temp_dir() -> TempDir {
    // No `TMPDIR` is short enough for this length.
    tempfile::tempdir_in(grpc_socket::temp_dir(usize::MAX)).unwrap()
}

/// Returns the endpoint `test.sock` in a temporary directory.
fn endpoint(directory: &TempDir) -> Endpoint {
    Endpoint::from_path(directory.path().join("test.sock")).unwrap()
}

fn bind(endpoint: &Endpoint) -> Listener {
    Listener::bind(endpoint, &BindOptions::default()).unwrap()
}

fn client(endpoint: &Endpoint, authority: Authority) -> RegistrationClient<Channel> {
    let options = ConnectOptions { authority, ..ConnectOptions::default() };
    RegistrationClient::new(Channel::new(endpoint.clone(), &options))
}

/// Runs test code as a non-root user, in a separate thread and runtime. If the tests run as root,
/// that thread switches to another user.
fn run_unprivileged<T: Send>(test: impl AsyncFnOnce() -> T + Send) -> T {
    let run = || {
        if rustix::process::geteuid().is_root() {
            let uid = Uid::from_raw(54321);
            let gid = Gid::from_raw(54321);
            set_thread_groups(&[]).unwrap();
            set_thread_res_gid(gid, gid, gid).unwrap();
            set_thread_res_uid(uid, uid, uid).unwrap();
        }
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(test())
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}

/// A gRPC service for tests. GetInfo returns the client's process ID, and NotifyRegistrationStatus
/// waits until the test allows the response.
#[derive(Clone, Default)]
struct TestService {
    /// The number of NotifyRegistrationStatus calls that are waiting for their response.
    pending_calls: watch::Sender<usize>,
    /// Whether the test has allowed the blocked NotifyRegistrationStatus calls to return.
    may_respond: watch::Sender<bool>,
}

impl TestService {
    /// Waits until exactly `count` NotifyRegistrationStatus calls are waiting for their response.
    async fn wait_for_pending_calls(&self, count: usize) {
        with_timeout(self.pending_calls.subscribe().wait_for(|current| *current == count))
            .await
            .unwrap();
    }
}

/// A guard that decrements the number of pending calls when its call finishes or is cancelled.
struct PendingCallGuard<'a>(&'a watch::Sender<usize>);

impl Drop for PendingCallGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

#[tonic::async_trait]
impl Registration for TestService {
    async fn get_info(
        &self,
        request: Request<InfoRequest>,
    ) -> Result<Response<PluginInfo>, Status> {
        let client: &UdsConnectInfo = request.extensions().get().unwrap();
        let name = client.peer_cred.unwrap().pid().unwrap().to_string();
        Ok(Response::new(PluginInfo { name, ..PluginInfo::default() }))
    }

    async fn notify_registration_status(
        &self,
        _: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        self.pending_calls.send_modify(|count| *count += 1);
        let _guard = PendingCallGuard(&self.pending_calls);
        self.may_respond.subscribe().wait_for(|may_respond| *may_respond).await.unwrap();
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

/// A gRPC server that serves a [`TestService`] in a background task, on a socket in a temporary
/// directory.
struct TestServer {
    endpoint: Endpoint,
    service: TestService,
    stop: oneshot::Sender<()>,
    result: JoinHandle<Result<(), ServeError>>,
    directory: TempDir,
}

impl TestServer {
    fn start(options: ServeOptions) -> Self {
        Self::start_in(temp_dir(), options)
    }

    fn start_in(directory: TempDir, options: ServeOptions) -> Self {
        let endpoint = endpoint(&directory);
        let service = TestService::default();
        let routes = Routes::new(RegistrationServer::new(service.clone()));
        let (stop, stop_receiver) = oneshot::channel();
        let serving = grpc_socket::serve(bind(&endpoint), routes, options, async {
            let _ = stop_receiver.await;
        });
        let result = tokio::spawn(serving);
        Self { endpoint, service, stop, result, directory }
    }

    fn client(&self) -> RegistrationClient<Channel> {
        client(&self.endpoint, Authority::Localhost)
    }

    /// Starts a NotifyRegistrationStatus call, and returns once the call is waiting inside the
    /// service.
    async fn start_pending_call(&self, authority: Authority) -> JoinHandle<Result<(), Status>> {
        let mut client = client(&self.endpoint, authority);
        let count = *self.service.pending_calls.borrow();
        let call = tokio::spawn(async move {
            client.notify_registration_status(RegistrationStatus::default()).await.map(drop)
        });
        self.service.wait_for_pending_calls(count + 1).await;
        call
    }
}
