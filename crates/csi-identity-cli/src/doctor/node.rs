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
    InotifyLimit, KubeletState, LostReason, LostRegistrar, SocketError, driver_name_from_socket,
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

/// The result of inspecting a node's processes and files, before any socket is called.
#[derive(Debug)]
pub(super) struct InspectedNode {
    /// The probable name of the Node object.
    pub(super) name: String,
    pub(super) kubelet: KubeletState,
    pub(super) registrations: Vec<FoundRegistrationSocket>,
    /// Sockets below `plugins`, where most drivers have theirs.
    pub(super) plugins: Vec<PathBuf>,
    pub(super) folders: Vec<(String, Duration)>,
    pub(super) used: BTreeSet<String>,
    /// A message for each check that `doctor` had to skip, with the reason.
    pub(super) unchecked: Vec<String>,
    registrars: Vec<Registrar>,
    view: FilesystemView,
}

/// A registration socket that was found on the node, but has not been called yet.
#[derive(Debug)]
pub(super) struct FoundRegistrationSocket {
    pub(super) path: PathBuf,
    pub(super) is_in_place: bool,
    pub(super) is_from_last_boot: bool,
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
    /// The directory exists, and has this path in the kubelet's mount namespace.
    At(PathBuf),
    /// The directory was deleted, although the registrar's container still has it mounted.
    Deleted,
}

/// Inspects the processes and files of the node whose filesystem is at `root`. This calls no
/// socket and changes nothing.
pub(super) fn inspect_node(root: &Path) -> anyhow::Result<InspectedNode> {
    let proc = root.join("proc");
    let processes =
        list_processes(&proc).with_context(|| format!("cannot read {}", proc.display()))?;
    let listeners = find_listeners(&processes);
    let process = find_kubelet(&processes, &listeners)?;
    let view = process
        .filesystem_view()
        .or_else(|_| FilesystemView::new(root, Mounts::default()))
        .with_context(|| format!("cannot open {}", root.display()))?;
    let directories = registrar_directories(&listeners, &view);
    let (mut kubelet, unchecked) = inspect_kubelet(process, &listeners, &directories, &view);
    let registry = kubelet.root.join(REGISTRY_DIRECTORY);
    // Without this, it would look as if there were no drivers.
    if let Err(error) = view.check_access(&registry) {
        bail!("cannot read {}: {error}; run this as root", registry.display());
    }
    if let Ok(root) = view.find(&kubelet.root) {
        kubelet.is_disk_full = is_disk_full(&root);
    }
    // The limits are for each user.
    if process.owner_uid().is_ok_and(|owner| owner == geteuid().as_raw()) {
        kubelet.used_up = exhausted_inotify_limit(view.find(&registry).ok());
    }
    let plugins = kubelet.root.join("plugins");
    let folders = view.list(&plugins).into_iter().filter_map(|(path, _)| {
        let age = view.find(&path).ok()?.modified.elapsed().unwrap_or_default();
        Some((path.file_name()?.to_str()?.to_owned(), Duration::from_secs(age.as_secs())))
    });
    Ok(InspectedNode {
        name: node_name(process),
        registrations: find_registration_sockets(&registry, &directories, &view, boot_time(&proc)),
        plugins: view.sockets(&plugins),
        folders: folders.collect(),
        used: drivers_in_use(&kubelet.root, &view),
        unchecked,
        registrars: find_registrars(&listeners, &registry, directories, &view),
        kubelet,
        view,
    })
}

impl InspectedNode {
    /// Returns a handle to the socket file that the kubelet would find at this path.
    pub(super) fn open_socket(&self, path: &Path) -> Result<FileHandle, SocketError> {
        let entry = self.view.find(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => SocketError::Missing,
            _ => SocketError::Failed(error.to_string()),
        })?;
        if entry.is_socket { Ok(entry) } else { Err(SocketError::NotASocket) }
    }

    /// Returns the running registrars that the kubelet cannot reach. `reachable_pids` are the
    /// processes that responded on a socket in the kubelet's `plugins_registry`.
    pub(super) fn lost_registrars(&self, found: &[u32]) -> Vec<LostRegistrar> {
        let is_found = |it: &&Registrar| it.pids.iter().any(|pid| found.contains(pid));
        let lost = self.registrars.iter().filter(|registrar| !is_found(registrar));
        lost.map(|registrar| LostRegistrar {
            driver: registrar.driver.clone(),
            pid: registrar.pids[0],
            reason: match registrar.directory {
                RegistrarDirectory::Deleted => LostReason::RegistryDeleted,
                RegistrarDirectory::At(_) => LostReason::SocketDeleted,
            },
        })
        .collect()
    }
}

/// The directory of each registrar's socket, if it can be seen.
fn registrar_directories(
    listeners: &[Listener<'_>],
    view: &FilesystemView,
) -> Vec<Option<RegistrarDirectory>> {
    let directory = |listener: &Listener<'_>| {
        let own_view = listener.owners.first()?.filesystem_view().ok()?;
        let path = listener.path.parent().filter(|_| is_registrar_socket(&listener.path))?;
        let entry = own_view.find(path).ok()?;
        if entry.is_deleted {
            return Some(RegistrarDirectory::Deleted);
        }
        Some(RegistrarDirectory::At(view.translate(&own_view, path, entry.id)?))
    };
    listeners.iter().map(directory).collect()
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
) -> (KubeletState, Vec<String>) {
    let arguments = process.read("cmdline");
    let flag =
        procfs::kubelet_flag(&arguments, "root-dir").map(Path::new).filter(|it| it.is_absolute());
    let listens = listeners.iter().map(|listener| &*listener.path);
    let listens =
        listens.filter(|path| is_kubelet_socket(path)).find_map(|it| it.parent()?.parent());
    let registrars = directories.iter().filter_map(|directory| match directory {
        Some(RegistrarDirectory::At(path)) => path.parent(),
        _ => None,
    });
    let candidates =
        flag.into_iter().chain(listens).chain(KNOWN_KUBELET_ROOTS.map(Path::new)).chain(registrars);

    let mut unchecked = Vec::new();
    let watches = process.inotify_watches().ok();
    let watched = watches.as_ref().map(|watches| {
        let is_watched = |root: &&Path| {
            view.find(&root.join(REGISTRY_DIRECTORY)).is_ok_and(|entry| watches.contains(&entry.id))
        };
        candidates.clone().find(is_watched)
    });
    if watches.is_none() {
        unchecked.push(format!(
            "which directory the kubelet watches: no permission to look at process {}",
            process.pid
        ));
    }
    let (root, evidence) = match (watched.flatten(), flag, listens) {
        (Some(root), _, _) => (root, "watches plugins_registry there"),
        (None, Some(root), _) => (root, "has this --root-dir"),
        (None, None, Some(root)) => (root, "listens on a socket there"),
        (None, None, None) => {
            (Path::new(KNOWN_KUBELET_ROOTS[0]), "has no --root-dir, so this is the default")
        }
    };
    let kubelet = KubeletState {
        pid: process.pid,
        root: root.to_owned(),
        evidence: evidence.to_owned(),
        is_watching: watched.map(|root| root.is_some()),
        used_up: None,
        is_disk_full: false,
        is_shared: view.is_shared(root),
    };
    (kubelet, unchecked)
}

/// Finds the registration sockets in the kubelet's `plugins_registry`, in the registries of all
/// well-known root directories, and in the directories that running registrars use.
fn find_registration_sockets(
    registry: &Path,
    directories: &[Option<RegistrarDirectory>],
    view: &FilesystemView,
    boot_time: SystemTime,
) -> Vec<FoundRegistrationSocket> {
    let used = directories.iter().filter_map(|directory| match directory {
        Some(RegistrarDirectory::At(path)) => Some(path.clone()),
        _ => None,
    });
    let usual = KNOWN_KUBELET_ROOTS.iter().map(|root| Path::new(root).join(REGISTRY_DIRECTORY));
    let mut seen = HashSet::new();
    let mut found = Vec::new();
    for directory in [registry.to_owned()].into_iter().chain(usual).chain(used) {
        // One may be a link to another one.
        if view.find(&directory).is_ok_and(|entry| seen.insert(entry.id)) {
            found.extend(view.sockets(&directory).into_iter().map(|path| {
                FoundRegistrationSocket {
                    is_in_place: directory == registry,
                    is_from_last_boot: view.find(&path).is_ok_and(|it| it.modified < boot_time),
                    path,
                }
            }));
        }
    }
    found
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
    let known = listeners.iter().zip(directories).filter_map(|(listener, directory)| {
        Some(Registrar {
            driver: driver_name_from_socket(&listener.path)?.to_owned(),
            pids: listener.owners.iter().map(|owner| owner.pid).collect(),
            directory: directory?,
        })
    });
    known
        .filter(|registrar| match &registrar.directory {
            RegistrarDirectory::At(path) => view.is_same_file(path, registry),
            RegistrarDirectory::Deleted => true,
        })
        .collect()
}

/// Returns the drivers whose volumes are used by pods on this node. The names come from the
/// `vol_data.json` files, which the kubelet writes to recover its state after a restart.
fn drivers_in_use(root: &Path, view: &FilesystemView) -> BTreeSet<String> {
    let mut drivers = BTreeSet::new();
    for (pod, _) in view.list(&root.join("pods")) {
        for (volume, _) in view.list(&pod.join("volumes/kubernetes.io~csi")) {
            let data = view.find(&volume.join("vol_data.json"));
            let data = data.and_then(|file| fs::read(file.proc_fd_path())).unwrap_or_default();
            if let Ok(data) = serde_json::from_slice::<serde_json::Value>(&data)
                && let Some(driver) = data["driverName"].as_str()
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
        // Some file systems do not count files.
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
    let arguments = kubelet.read("cmdline");
    let name = std::env::var("NODE_NAME").ok().filter(|name| !name.is_empty());
    let name =
        name.or_else(|| Some(procfs::kubelet_flag(&arguments, "hostname-override")?.to_owned()));
    name.unwrap_or_else(|| uname().nodename().to_string_lossy().to_lowercase())
}

/// Returns the time when the node booted, or the Unix epoch if `/proc/stat` cannot be read.
fn boot_time(proc: &Path) -> SystemTime {
    let stat = fs::read_to_string(proc.join("stat")).unwrap_or_default();
    let seconds = stat.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok());
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.unwrap_or_default())
}
