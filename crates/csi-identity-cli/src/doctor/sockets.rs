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

/// Calls all registration sockets and driver sockets of the node, and returns the observations.
/// The registrars are called first, because their responses name the drivers' sockets.
pub(super) async fn query_sockets(node: &InspectedNode) -> NodeObservations {
    let registrations = node.registrations.iter().map(|socket| query_registrar(node, socket));
    let (registrations, pids): (Vec<_>, Vec<_>) = join_all(registrations).await.into_iter().unzip();

    let answering = registrations.iter().zip(pids).filter(|(it, _)| it.answer.is_ok());
    // If the process behind a socket is unknown, every registrar could be it.
    let found: Option<Vec<_>> =
        answering.filter(|(it, _)| it.is_in_place).map(|(_, pid)| pid).collect();
    let lost = found.map_or(Vec::new(), |found| node.lost_registrars(&found));

    let offered = registrations.iter().filter_map(RegistrationSocket::endpoint);
    let mut paths: Vec<_> = offered.map(Path::to_owned).chain(node.plugins.clone()).collect();
    paths.retain(|path| path.is_absolute());
    paths.sort();
    paths.dedup();
    let plugins = join_all(paths.into_iter().map(|path| query_driver(node, path))).await;
    NodeObservations {
        kubelet: node.kubelet.clone(),
        registrations,
        lost,
        plugins,
        folders: node.folders.clone(),
        used: node.used.clone(),
        unchecked: node.unchecked.clone(),
        cluster: None,
    }
}

/// Calls GetInfo on a registration socket, and identifies the listening process. The call is made
/// twice: with `localhost` as the `:authority` header, and with the value that kubelets send.
async fn query_registrar(
    node: &InspectedNode,
    socket: &FoundRegistrationSocket,
) -> (RegistrationSocket, Option<u32>) {
    let mut registration = RegistrationSocket {
        path: socket.path.clone(),
        is_in_place: socket.is_in_place,
        is_from_last_boot: socket.is_from_last_boot,
        answer: Err(SocketError::Missing),
        refuses_kubelets: None,
    };
    let entry = match node.open_socket(&socket.path) {
        Ok(entry) => entry,
        Err(fault) => {
            registration.answer = Err(fault);
            return (registration, None);
        }
    };
    let plain = new_client(&entry, Authority::Localhost, GET_INFO_TIMEOUT);
    let kubelet = new_client(&entry, Authority::EncodedPath, GET_INFO_TIMEOUT);
    let (answer, as_kubelet, pid) =
        tokio::join!(plain.registration_info(), kubelet.registration_info(), listener_pid(&entry));
    if answer.is_ok() {
        registration.refuses_kubelets = as_kubelet.err().map(|error| error.to_string());
    }
    registration.answer = answer.map_err(SocketError::from);
    (registration, pid)
}

/// Calls GetPluginInfo, Probe and NodeGetInfo on a driver's socket. A second GetPluginInfo call
/// tests the `:authority` header that kubelets before 1.26 send.
async fn query_driver(node: &InspectedNode, path: PathBuf) -> DriverSocket {
    let entry = match node.open_socket(&path) {
        Ok(entry) => entry,
        Err(fault) => return DriverSocket { path, answer: Err(fault) },
    };
    let started = Instant::now();
    let plain = new_client(&entry, Authority::Localhost, DRIVER_TIMEOUT);
    let old_kubelet = new_client(&entry, Authority::Path, DRIVER_TIMEOUT);
    let info = async { (plain.plugin_info().await.map_err(SocketError::from), started.elapsed()) };
    let ((info, name_took), ready, node, as_old_kubelet) =
        tokio::join!(info, plain.probe(), plain.node_info(), old_kubelet.plugin_info());
    let answer = match info {
        Err(fault @ (SocketError::Missing | SocketError::NotASocket | SocketError::NoListener)) => {
            Err(fault)
        }
        info => Ok(DriverResponses {
            accepts_old_kubelets: as_old_kubelet.is_ok() || info.is_err(),
            name: info.map(|info| info.name),
            name_took,
            is_ready: ready.map(|ready| ready != Some(false)).map_err(SocketError::from),
            node: node.map_err(SocketError::from),
        }),
    };
    DriverSocket { path, answer }
}

/// Creates a gRPC client for a socket, which sends the given `:authority` header.
fn new_client(socket: &FileHandle, authority: Authority, limit: Duration) -> Client {
    // The limit of the call ends first, and is what people read.
    let options = ConnectOptions { timeout: limit * 2, authority };
    let endpoint = Endpoint::from_path(socket.proc_fd_path()).expect("it is a short absolute path");
    Client::with_channel(Channel::new(endpoint, &options), limit)
}

/// Returns the PID of the process that listens on a socket. Returns `None` if the connection
/// fails, or if the process is in a PID namespace that `doctor` cannot see.
async fn listener_pid(socket: &FileHandle) -> Option<u32> {
    let stream =
        timeout(GET_INFO_TIMEOUT, UnixStream::connect(socket.proc_fd_path())).await.ok()?.ok()?;
    u32::try_from(stream.peer_cred().ok()?.pid()?).ok().filter(|pid| *pid > 0)
}
