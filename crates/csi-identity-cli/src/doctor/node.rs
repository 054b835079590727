//! Inspects a node through /proc to find the kubelet, its root directory, registrars and sockets.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use csi_identity::Mounts;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::fs::statvfs;
use rustix::io::Errno;
use rustix::process::geteuid;
use rustix::system::uname;

use super::filesystem_view::{FileHandle, FilesystemView};
use super::observations::{
    InotifyLimit, KubeletState, LostReason, LostRegistrar, PluginDirectory, SocketError,
    driver_name_from_socket,
};
use super::process::{
    Listener, Process, find_kubelet, find_listeners, is_kubelet_socket, is_registrar_socket,
    list_processes,
};
use super::procfs;

/// The kubelet root directories that the manifests of drivers commonly use. The first entry is the
/// default of Kubernetes.
const KNOWN_KUBELET_ROOTS: [&str; 6] = [
    "/var/lib/kubelet",
    "/var/lib/k0s/kubelet",
    "/var/lib/rancher/k3s/agent/kubelet",
    "/var/snap/microk8s/common/var/lib/kubelet",
    "/opt/rke/var/lib/kubelet",
    "/cm/local/apps/kubernetes/var/kubelet",
];

/// The subdirectory of the kubelet's root directory that the kubelet watches for registration
/// sockets.
const REGISTRY_DIRECTORY: &str = "plugins_registry";

/// What `csi-identity doctor` learns about a node from its processes and files alone, before any
/// gRPC call.
#[derive(Debug)]
pub(super) struct InspectedNode {
    /// The name of the Node object, as guessed from `$NODE_NAME`, the kubelet's flags or the host
    /// name.
    pub(super) name: String,
    pub(super) kubelet: KubeletState,
    pub(super) registration_sockets: Vec<FoundRegistrationSocket>,
    /// The sockets below the kubelet's `plugins` directory, where most drivers listen.
    pub(super) driver_socket_paths: Vec<PathBuf>,
    pub(super) plugin_directories: Vec<PluginDirectory>,
    /// The names of the drivers whose volumes are used by pods on this node.
    pub(super) drivers_in_use: BTreeSet<String>,
    /// A message for each check that `csi-identity doctor` had to skip, with the reason.
    pub(super) unchecked: Vec<String>,
    registrars: Vec<Registrar>,
    /// The filesystem as the kubelet sees it.
    kubelet_view: FilesystemView,
}

/// A kubelet plugin registration socket that was found in the node's filesystem, before any gRPC
/// call on the socket.
#[derive(Debug)]
pub(super) struct FoundRegistrationSocket {
    pub(super) path: PathBuf,
    /// Whether the socket is in the `plugins_registry` directory of the running kubelet.
    pub(super) is_in_kubelet_registry: bool,
    /// Whether the socket file was created before the node last booted.
    pub(super) is_older_than_boot: bool,
}

/// A running registrar: the processes that listen on the registration socket of one driver.
#[derive(Debug)]
struct Registrar {
    driver: String,
    pids: Vec<u32>,
    directory: RegistrarDirectory,
}

/// The directory in which a registrar has created its socket.
#[derive(Debug)]
enum RegistrarDirectory {
    /// The directory of the registration socket exists, and has this path in the kubelet's mount
    /// namespace.
    At(PathBuf),
    /// The directory of the registration socket was deleted on the node, although the registrar's
    /// container still has the directory mounted.
    Deleted,
}

/// Inspects the processes and files of the node whose filesystem is at `root`. This makes no gRPC
/// call and changes nothing.
pub(super) fn inspect_node(root: &Path) -> anyhow::Result<InspectedNode> {
    let proc = root.join("proc");
    let processes =
        list_processes(&proc).with_context(|| format!("cannot read {}", proc.display()))?;
    let listeners = find_listeners(&processes);
    let kubelet_process = find_kubelet(&processes, &listeners)?;
    let view = kubelet_process
        .filesystem_view()
        .or_else(|_| FilesystemView::new(root, Mounts::default()))
        .with_context(|| format!("cannot open {}", root.display()))?;
    let directories: Vec<_> =
        listeners.iter().map(|listener| registrar_directory(listener, &view)).collect();
    let mut kubelet = inspect_kubelet(kubelet_process, &listeners, &directories, &view);
    let mut unchecked = Vec::new();
    if kubelet.watches_registry.is_none() {
        unchecked.push(format!(
            "which directory the kubelet watches: no permission to look at process {}",
            kubelet.pid
        ));
    }

    let registry = kubelet.root.join(REGISTRY_DIRECTORY);
    // An unreadable directory would otherwise look like a node without drivers.
    if let Err(error) = view.check_access(&registry) {
        bail!("cannot read {}: {error}; run this as root", registry.display());
    }
    if let Ok(kubelet_root) = view.find(&kubelet.root) {
        kubelet.is_disk_full = is_disk_full(&kubelet_root);
    }
    // The inotify limits are per user, so the test is valid only if the kubelet has our user ID.
    if kubelet_process.owner_uid().is_ok_and(|uid| uid == geteuid().as_raw()) {
        kubelet.exhausted_limit = exhausted_inotify_limit(view.find(&registry).ok());
    }

    let plugins = kubelet.root.join("plugins");
    Ok(InspectedNode {
        name: node_name(kubelet_process),
        registration_sockets: find_registration_sockets(
            &registry,
            &directories,
            &view,
            boot_time(&proc),
        ),
        driver_socket_paths: view.find_sockets(&plugins),
        plugin_directories: plugin_directories(&plugins, &view),
        drivers_in_use: drivers_in_use(&kubelet.root, &view),
        unchecked,
        registrars: find_registrars(&listeners, &registry, directories, &view),
        kubelet,
        kubelet_view: view,
    })
}

impl InspectedNode {
    /// Returns a handle to the socket file that the kubelet would find at this path.
    pub(super) fn open_socket(&self, path: &Path) -> Result<FileHandle, SocketError> {
        let file = self.kubelet_view.find(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => SocketError::Missing,
            _ => SocketError::Failed(error.to_string()),
        })?;
        if file.is_socket { Ok(file) } else { Err(SocketError::NotASocket) }
    }

    /// Returns the running registrars that the kubelet cannot reach. `reachable_pids` are the
    /// processes that responded on a socket in the kubelet's `plugins_registry`.
    pub(super) fn lost_registrars(&self, reachable_pids: &[u32]) -> Vec<LostRegistrar> {
        let mut lost = Vec::new();
        for registrar in &self.registrars {
            if registrar.pids.iter().any(|pid| reachable_pids.contains(pid)) {
                continue;
            }
            let reason = match registrar.directory {
                RegistrarDirectory::Deleted => LostReason::RegistryDeleted,
                RegistrarDirectory::At(_) => LostReason::SocketDeleted,
            };
            let driver = registrar.driver.clone();
            lost.push(LostRegistrar { driver, pid: registrar.pids[0], reason });
        }
        lost
    }
}

/// Returns the directory of a registrar's socket, as the kubelet sees it. Returns `None` if the
/// listener is not a registrar, or if the directory cannot be located.
fn registrar_directory(
    listener: &Listener<'_>,
    kubelet_view: &FilesystemView,
) -> Option<RegistrarDirectory> {
    let registrar_view = listener.owners.first()?.filesystem_view().ok()?;
    if !is_registrar_socket(&listener.path) {
        return None;
    }
    let path = listener.path.parent()?;
    let directory = registrar_view.find(path).ok()?;
    if directory.is_deleted {
        return Some(RegistrarDirectory::Deleted);
    }
    let path_for_kubelet = kubelet_view.translate(&registrar_view, path, directory.id)?;
    Some(RegistrarDirectory::At(path_for_kubelet))
}

/// Returns the paths of the registrars' socket directories that were located and still exist.
fn existing_directories(directories: &[Option<RegistrarDirectory>]) -> impl Iterator<Item = &Path> {
    directories.iter().filter_map(|directory| match directory {
        Some(RegistrarDirectory::At(path)) => Some(path.as_path()),
        Some(RegistrarDirectory::Deleted) | None => None,
    })
}

/// Determines the kubelet's root directory, and whether the kubelet watches `plugins_registry`.
///
/// The best evidence for the root directory is an inotify watch of the kubelet. The fallbacks are
/// the flag `--root-dir`, the location of the kubelet's own socket, and the default path.
fn inspect_kubelet(
    process: &Process,
    listeners: &[Listener<'_>],
    directories: &[Option<RegistrarDirectory>],
    view: &FilesystemView,
) -> KubeletState {
    let cmdline = process.read_proc_file("cmdline");
    let root_from_flag =
        procfs::kubelet_flag(&cmdline, "root-dir").map(Path::new).filter(|path| path.is_absolute());
    let root_from_socket = listeners
        .iter()
        .filter(|listener| is_kubelet_socket(&listener.path))
        .find_map(|listener| listener.path.parent()?.parent());
    let mut candidates = root_from_flag
        .into_iter()
        .chain(root_from_socket)
        .chain(KNOWN_KUBELET_ROOTS.map(Path::new))
        .chain(existing_directories(directories).filter_map(Path::parent));

    let mut watched_root = None;
    let mut watches_registry = None;
    if let Ok(watches) = process.inotify_watches() {
        watched_root = candidates.find(|root| {
            let registry = view.find(&root.join(REGISTRY_DIRECTORY));
            registry.is_ok_and(|registry| watches.contains(&registry.id))
        });
        watches_registry = Some(watched_root.is_some());
    }
    let (root, root_evidence) = if let Some(root) = watched_root {
        (root, "watches plugins_registry there")
    } else if let Some(root) = root_from_flag {
        (root, "has this --root-dir")
    } else if let Some(root) = root_from_socket {
        (root, "listens on a socket there")
    } else {
        (Path::new(KNOWN_KUBELET_ROOTS[0]), "has no --root-dir, so this is the default")
    };
    KubeletState {
        pid: process.pid,
        root: root.to_owned(),
        root_evidence: root_evidence.to_owned(),
        watches_registry,
        exhausted_limit: None,
        is_disk_full: false,
        is_root_shared: view.is_on_shared_mount(root),
    }
}

/// Finds the registration sockets in the running kubelet's `plugins_registry`, in the
/// `plugins_registry` of other common kubelet root directories, and in the directories that running
/// registrars use.
fn find_registration_sockets(
    registry: &Path,
    registrar_directories: &[Option<RegistrarDirectory>],
    view: &FilesystemView,
    boot_time: SystemTime,
) -> Vec<FoundRegistrationSocket> {
    let mut directories = vec![registry.to_owned()];
    directories.extend(KNOWN_KUBELET_ROOTS.map(|root| Path::new(root).join(REGISTRY_DIRECTORY)));
    directories.extend(existing_directories(registrar_directories).map(Path::to_owned));

    let mut visited = HashSet::new();
    let mut sockets = Vec::new();
    for directory in directories {
        // Symlinks can make several paths lead to the same directory.
        let is_first_visit = view.find(&directory).is_ok_and(|handle| visited.insert(handle.id));
        if !is_first_visit {
            continue;
        }
        for path in view.find_sockets(&directory) {
            sockets.push(FoundRegistrationSocket {
                is_in_kubelet_registry: directory == registry,
                is_older_than_boot: view.find(&path).is_ok_and(|file| file.modified < boot_time),
                path,
            });
        }
    }
    sockets
}

/// Returns the running registrars that created their socket in the kubelet's `plugins_registry` or
/// in a deleted directory. A socket whose file name has no driver name is skipped.
///
/// `directories` has one entry for each listener.
fn find_registrars(
    listeners: &[Listener<'_>],
    registry: &Path,
    directories: Vec<Option<RegistrarDirectory>>,
    view: &FilesystemView,
) -> Vec<Registrar> {
    let mut registrars = Vec::new();
    for (listener, directory) in listeners.iter().zip(directories) {
        let Some(driver) = driver_name_from_socket(&listener.path) else { continue };
        let Some(directory) = directory else { continue };
        if let RegistrarDirectory::At(path) = &directory
            && !view.is_same_file(path, registry)
        {
            continue;
        }
        let pids = listener.owners.iter().map(|owner| owner.pid).collect();
        registrars.push(Registrar { driver: driver.to_owned(), pids, directory });
    }
    registrars
}

/// Returns the name and the age, in whole seconds, of each entry in the kubelet's `plugins`
/// directory. An empty directory is left out, because the kubelet creates it before a pod starts.
fn plugin_directories(plugins: &Path, view: &FilesystemView) -> Vec<PluginDirectory> {
    let mut directories = Vec::new();
    for entry in view.list(plugins) {
        let Ok(handle) = view.find(&entry.path) else { continue };
        if view.list(&entry.path).is_empty() {
            continue;
        }
        let age = handle.modified.elapsed().unwrap_or_default();
        if let Some(name) = entry.path.file_name().and_then(|name| name.to_str()) {
            let age = Duration::from_secs(age.as_secs());
            directories.push(PluginDirectory { name: name.to_owned(), age });
        }
    }
    directories
}

/// Returns the drivers whose volumes are used by pods on this node. The names come from the
/// `vol_data.json` files, which the kubelet writes to recover its state after a restart.
fn drivers_in_use(kubelet_root: &Path, view: &FilesystemView) -> BTreeSet<String> {
    let mut drivers = BTreeSet::new();
    for pod in view.list(&kubelet_root.join("pods")) {
        for volume in view.list(&pod.path.join("volumes/kubernetes.io~csi")) {
            let file = view.find(&volume.path.join("vol_data.json"));
            let bytes = file.and_then(|file| fs::read(file.proc_fd_path())).unwrap_or_default();
            if let Ok(volume_data) = serde_json::from_slice::<serde_json::Value>(&bytes)
                && let Some(driver) = volume_data["driverName"].as_str()
            {
                drivers.insert(driver.to_owned());
            }
        }
    }
    drivers
}

/// Returns whether the directory's filesystem has no free blocks or no free inodes, so that
/// drivers cannot create their sockets.
fn is_disk_full(directory: &FileHandle) -> bool {
    statvfs(directory.proc_fd_path()).is_ok_and(|disk| {
        // Some filesystems do not count inodes, and report a total of 0.
        disk.f_bfree == 0 || (disk.f_files > 0 && disk.f_ffree == 0)
    })
}

/// Returns the inotify limit that the current user has reached, if any. The function finds out by
/// creating an inotify instance and a watch on `directory`.
fn exhausted_inotify_limit(directory: Option<FileHandle>) -> Option<InotifyLimit> {
    let inotify = match inotify::init(CreateFlags::CLOEXEC) {
        Ok(inotify) => inotify,
        Err(Errno::MFILE) => return Some(InotifyLimit::Instances),
        Err(_) => return None,
    };
    let watch = inotify::add_watch(&inotify, directory?.proc_fd_path(), WatchFlags::DELETE_SELF);
    (watch == Err(Errno::NOSPC)).then_some(InotifyLimit::Watches)
}

/// Returns the name of the Node object: `$NODE_NAME`, or else the kubelet's `--hostname-override`,
/// or else the host name in lower case.
fn node_name(kubelet: &Process) -> String {
    let cmdline = kubelet.read_proc_file("cmdline");
    if let Ok(name) = std::env::var("NODE_NAME")
        && !name.is_empty()
    {
        return name;
    }
    match procfs::kubelet_flag(&cmdline, "hostname-override") {
        Some(name) => name.to_owned(),
        None => uname().nodename().to_string_lossy().to_lowercase(),
    }
}

/// Returns the time when the node booted, or the Unix epoch if `/proc/stat` cannot be read.
fn boot_time(proc: &Path) -> SystemTime {
    let stat = fs::read_to_string(proc.join("stat")).unwrap_or_default();
    let seconds = stat.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok());
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.unwrap_or_default())
}
