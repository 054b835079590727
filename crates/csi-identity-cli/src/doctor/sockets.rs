//! Calls the sockets of a node's registrars and drivers concurrently, as a kubelet would call them.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use csi_identity::{Client, Endpoint};
use futures_util::future::join_all;
use grpc_socket::{Authority, Channel, ConnectOptions};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::filesystem_view::FileHandle;
use super::node::{FoundRegistrationSocket, InspectedNode};
use super::observations::{
    DriverResponses, DriverSocket, NodeObservations, RegistrationSocket, SocketError,
};

/// The timeout for a registrar's GetInfo, which is the same as the kubelet's timeout.
const GET_INFO_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for each call to a driver. The kubelet waits two minutes for NodeGetInfo, which is
/// too long for an interactive command.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(2);

/// A registration socket with the result of its GetInfo call, and the PID of the process that
/// listens on the socket.
struct QueriedRegistrar {
    socket: RegistrationSocket,
    /// The PID of the listening process, or `None` if the process could not be identified.
    pid: Option<u32>,
}

/// Makes gRPC calls on all registration sockets and CSI sockets of the node, and returns the
/// results. The registration sockets come first, because their responses name the CSI sockets.
/// `call_timeout` replaces both [`GET_INFO_TIMEOUT`] and [`DRIVER_TIMEOUT`].
pub(super) async fn query_sockets(
    node: &InspectedNode,
    call_timeout: Option<Duration>,
) -> NodeObservations {
    let registrar_timeout = call_timeout.unwrap_or(GET_INFO_TIMEOUT);
    let driver_timeout = call_timeout.unwrap_or(DRIVER_TIMEOUT);
    let queries = node
        .registration_sockets
        .iter()
        .map(|socket| query_registrar(node, socket, registrar_timeout));
    let registrars = join_all(queries).await;

    let reachable_pids: Option<Vec<_>> = registrars
        .iter()
        .filter(|registrar| registrar.socket.response.is_ok())
        .filter(|registrar| registrar.socket.is_in_kubelet_registry)
        .map(|registrar| registrar.pid)
        .collect();
    let lost_registrars = match reachable_pids {
        Some(pids) => node.lost_registrars(&pids),
        // The unidentified process could be any registrar, so no registrar is reported as lost.
        None => Vec::new(),
    };
    let registrations: Vec<_> = registrars.into_iter().map(|registrar| registrar.socket).collect();

    let endpoints = registrations.iter().filter_map(RegistrationSocket::endpoint);
    let mut paths: Vec<_> = endpoints.map(Path::to_owned).collect();
    paths.extend_from_slice(&node.driver_socket_paths);
    paths.retain(|path| path.is_absolute());
    paths.sort();
    paths.dedup();
    let driver_sockets =
        join_all(paths.into_iter().map(|path| query_driver(node, path, driver_timeout))).await;
    NodeObservations {
        kubelet: node.kubelet.clone(),
        registrations,
        lost_registrars,
        driver_sockets,
        plugin_directories: node.plugin_directories.clone(),
        drivers_in_use: node.drivers_in_use.clone(),
        unchecked: node.unchecked.clone(),
        cluster: None,
    }
}

/// Calls GetInfo on a registration socket, and identifies the listening process. The call is made
/// twice: with `localhost` as the `:authority` header, and with the value that kubelets send.
async fn query_registrar(
    node: &InspectedNode,
    found: &FoundRegistrationSocket,
    call_timeout: Duration,
) -> QueriedRegistrar {
    let with_result = |response, authority_error| RegistrationSocket {
        path: found.path.clone(),
        is_in_kubelet_registry: found.is_in_kubelet_registry,
        is_older_than_boot: found.is_older_than_boot,
        response,
        authority_error,
    };
    let handle = match node.open_socket(&found.path) {
        Ok(handle) => handle,
        Err(error) => return QueriedRegistrar { socket: with_result(Err(error), None), pid: None },
    };
    let client = new_client(&handle, Authority::Localhost, call_timeout);
    let kubelet_client = new_client(&handle, Authority::EncodedPath, call_timeout);
    let (response, response_to_kubelet, pid) = tokio::join!(
        client.registration_info(),
        kubelet_client.registration_info(),
        listener_pid(&handle, call_timeout),
    );
    let authority_error = match (&response, response_to_kubelet) {
        (Ok(_), Err(error)) => Some(error.to_string()),
        _ => None,
    };
    let socket = with_result(response.map_err(SocketError::from), authority_error);
    QueriedRegistrar { socket, pid }
}

/// Calls GetPluginInfo, Probe and NodeGetInfo on a driver's socket. A second GetPluginInfo call
/// tests the `:authority` header that kubelets before 1.26 send.
async fn query_driver(node: &InspectedNode, path: PathBuf, call_timeout: Duration) -> DriverSocket {
    let handle = match node.open_socket(&path) {
        Ok(handle) => handle,
        Err(error) => return DriverSocket { path, responses: Err(error) },
    };
    let started = Instant::now();
    let client = new_client(&handle, Authority::Localhost, call_timeout);
    let old_kubelet_client = new_client(&handle, Authority::Path, call_timeout);
    let timed_plugin_info = async {
        let plugin_info = client.plugin_info().await.map_err(SocketError::from);
        (plugin_info, started.elapsed())
    };
    let ((plugin_info, plugin_info_latency), probe, node_info, response_to_old_kubelet) = tokio::join!(
        timed_plugin_info,
        client.probe(),
        client.node_info(),
        old_kubelet_client.plugin_info(),
    );
    let responses = match plugin_info {
        Err(error @ (SocketError::Missing | SocketError::NotASocket | SocketError::NoListener)) => {
            Err(error)
        }
        plugin_info => Ok(DriverResponses {
            // If both calls fail, the `:authority` header is not the cause.
            accepts_old_kubelets: response_to_old_kubelet.is_ok() || plugin_info.is_err(),
            name: plugin_info.map(|info| info.name),
            plugin_info_latency,
            is_ready: probe.map(|ready| ready != Some(false)).map_err(SocketError::from),
            node_info: node_info.map_err(SocketError::from),
        }),
    };
    DriverSocket { path, responses }
}

/// Creates a gRPC client for a socket, which sends the given `:authority` header.
fn new_client(socket: &FileHandle, authority: Authority, call_timeout: Duration) -> Client {
    let options = ConnectOptions { authority, ..ConnectOptions::default() };
    let endpoint = Endpoint::from_path(socket.proc_fd_path()).expect("it is a short absolute path");
    Client::with_channel(Channel::new(endpoint, &options), call_timeout)
}

/// Returns the PID of the process that listens on a socket. Returns `None` if the connection
/// fails, or if the process is in a PID namespace that `doctor` cannot see.
async fn listener_pid(socket: &FileHandle, max_wait: Duration) -> Option<u32> {
    let connecting = UnixStream::connect(socket.proc_fd_path());
    let Ok(Ok(stream)) = timeout(max_wait, connecting).await else { return None };
    let pid = stream.peer_cred().ok()?.pid()?;
    u32::try_from(pid).ok().filter(|pid| *pid > 0)
}
