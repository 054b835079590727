//! Asks the sockets of drivers what a kubelet asks, all of them at the same time.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use csi_identity::{Client, Endpoint};
use futures_util::future::join_all;
use grpc_socket::{Authority, Channel, ConnectOptions};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::filesystem_view::Entry;
use super::node::{Node, RegistrationSocket};
use super::observations::{Answers, Facts, Fault, Plugin, Registration};

/// How long a registrar may take for GetInfo, as in a kubelet.
const GET_INFO_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a driver may take. A kubelet waits two minutes for NodeGetInfo, people do not.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks registrars first, because they know where the drivers are.
pub(super) async fn ask(node: &Node) -> Facts {
    let registrations = node.registrations.iter().map(|socket| ask_registrar(node, socket));
    let (registrations, pids): (Vec<_>, Vec<_>) = join_all(registrations).await.into_iter().unzip();

    let answering = registrations.iter().zip(pids).filter(|(it, _)| it.answer.is_ok());
    // If the process behind a socket is unknown, every registrar could be it.
    let found: Option<Vec<_>> =
        answering.filter(|(it, _)| it.is_in_place).map(|(_, pid)| pid).collect();
    let lost = found.map_or(Vec::new(), |found| node.lost_registrars(&found));

    let offered = registrations.iter().filter_map(Registration::endpoint);
    let mut paths: Vec<_> = offered.map(Path::to_owned).chain(node.plugins.clone()).collect();
    paths.retain(|path| path.is_absolute());
    paths.sort();
    paths.dedup();
    let plugins = join_all(paths.into_iter().map(|path| ask_plugin(node, path))).await;
    Facts {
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

/// Also returns the process that listens.
async fn ask_registrar(node: &Node, socket: &RegistrationSocket) -> (Registration, Option<u32>) {
    let mut registration = Registration {
        path: socket.path.clone(),
        is_in_place: socket.is_in_place,
        is_from_last_boot: socket.is_from_last_boot,
        answer: Err(Fault::Missing),
        refuses_kubelets: None,
    };
    let entry = match node.socket(&socket.path) {
        Ok(entry) => entry,
        Err(fault) => {
            registration.answer = Err(fault);
            return (registration, None);
        }
    };
    let plain = client(&entry, Authority::Localhost, GET_INFO_TIMEOUT);
    let kubelet = client(&entry, Authority::EncodedPath, GET_INFO_TIMEOUT);
    let (answer, as_kubelet, pid) =
        tokio::join!(plain.registration_info(), kubelet.registration_info(), peer(&entry));
    if answer.is_ok() {
        registration.refuses_kubelets = as_kubelet.err().map(|error| error.to_string());
    }
    registration.answer = answer.map_err(Fault::from);
    (registration, pid)
}

async fn ask_plugin(node: &Node, path: PathBuf) -> Plugin {
    let entry = match node.socket(&path) {
        Ok(entry) => entry,
        Err(fault) => return Plugin { path, answer: Err(fault) },
    };
    let started = Instant::now();
    let plain = client(&entry, Authority::Localhost, PLUGIN_TIMEOUT);
    let old_kubelet = client(&entry, Authority::Path, PLUGIN_TIMEOUT);
    let info = async { (plain.plugin_info().await.map_err(Fault::from), started.elapsed()) };
    let ((info, name_took), ready, node, as_old_kubelet) =
        tokio::join!(info, plain.probe(), plain.node_info(), old_kubelet.plugin_info());
    let answer = match info {
        Err(fault @ (Fault::Missing | Fault::NotASocket | Fault::Dead)) => Err(fault),
        info => Ok(Answers {
            accepts_old_kubelets: as_old_kubelet.is_ok() || info.is_err(),
            name: info.map(|info| info.name),
            name_took,
            is_ready: ready.map(|ready| ready != Some(false)).map_err(Fault::from),
            node: node.map_err(Fault::from),
        }),
    };
    Plugin { path, answer }
}

fn client(socket: &Entry, authority: Authority, limit: Duration) -> Client {
    // The limit of the call ends first, and is what people read.
    let options = ConnectOptions { timeout: limit * 2, authority };
    let endpoint = Endpoint::from_path(socket.address()).expect("it is a short absolute path");
    Client::with_channel(Channel::new(endpoint, &options), limit)
}

/// The process that listens on a socket. None if it is in another container or does not answer.
async fn peer(socket: &Entry) -> Option<u32> {
    let stream =
        timeout(GET_INFO_TIMEOUT, UnixStream::connect(socket.address())).await.ok()?.ok()?;
    u32::try_from(stream.peer_cred().ok()?.pid()?).ok().filter(|pid| *pid > 0)
}
