//! Lists the processes of a node, and finds the kubelet and the registrars among them.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::bail;
use csi_identity::Mounts;

use super::filesystem_view::FilesystemView;
use super::procfs::{self, FileId};

/// The process names of the kubelet, and of the binaries that embed a kubelet.
const KUBELET_PROCESS_NAMES: [&str; 5] =
    ["kubelet", "kubelite", "k3s-server", "k3s-agent", "hyperkube"];

/// A process of the node, which is inspected through its directory in /proc.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) pid: u32,
    /// The name of the process, from `/proc/PID/comm`.
    name: String,
    /// Its directory in /proc.
    folder: PathBuf,
}

/// A listening Unix socket, with the processes that have the socket open.
#[derive(Debug)]
pub(super) struct Listener<'a> {
    /// The path to which the socket was bound, in the mount namespace of its process.
    pub(super) path: PathBuf,
    /// The processes that have the socket open. A fork gives several owners, and the list is empty
    /// if `doctor` may not inspect the owners.
    pub(super) owners: Vec<&'a Process>,
}

/// Lists the processes in a /proc directory, sorted by PID.
pub(super) fn list_processes(proc: &Path) -> io::Result<Vec<Process>> {
    let mut processes = Vec::new();
    for entry in fs::read_dir(proc)? {
        let folder = entry?.path();
        let pid = folder.file_name().and_then(|name| name.to_str()?.parse().ok());
        // A process may end at any time.
        if let (Some(pid), Ok(name)) = (pid, fs::read_to_string(folder.join("comm"))) {
            processes.push(Process { pid, name: name.trim_end().to_owned(), folder });
        }
    }
    processes.sort_by_key(|process| process.pid);
    Ok(processes)
}

/// Finds the listening sockets of kubelets and registrars, sorted by path, and the processes that
/// own each socket.
pub(super) fn find_listeners(processes: &[Process]) -> Vec<Listener<'_>> {
    let mut namespaces = HashSet::new();
    let mut found = HashMap::new();
    for process in processes {
        // Pods have their own network, and each network its own list of sockets.
        if let Ok(namespace) = fs::read_link(process.folder.join("ns/net"))
            && namespaces.insert(namespace)
        {
            let text = process.read("net/unix");
            let sockets = procfs::parse_listening_sockets(&text);
            found.extend(
                sockets
                    .filter(|(_, path)| is_kubelet_socket(path) || is_registrar_socket(path))
                    .map(|(inode, path)| (inode, Listener { path: path.into(), owners: vec![] })),
            );
        }
    }
    for process in processes {
        let sockets: HashSet<_> = process.socket_inodes().collect();
        for inode in sockets {
            if let Some(listener) = found.get_mut(&inode) {
                listener.owners.push(process);
            }
        }
    }
    let mut listeners: Vec<_> = found.into_values().collect();
    listeners.sort_by(|a, b| a.path.cmp(&b.path));
    listeners
}

/// Returns whether a socket is the kubelet's pod-resources socket. Only the directory is compared,
/// because the kubelet renames the file after binding the socket.
pub(super) fn is_kubelet_socket(socket: &Path) -> bool {
    socket.parent().is_some_and(|folder| folder.ends_with("pod-resources"))
}

/// Returns whether a path looks like a registration socket. Registrars create these sockets in the
/// kubelet's `plugins_registry`, which most containers mount at `/registration`.
pub(super) fn is_registrar_socket(socket: &Path) -> bool {
    let is_in = |name| socket.parent().is_some_and(|folder| folder.ends_with(name));
    socket.as_os_str().as_encoded_bytes().ends_with(b"-reg.sock")
        || is_in("registration")
        || is_in("plugins_registry")
}

/// Finds the kubelet by its process name or its pod-resources socket. Fails unless there is exactly
/// one kubelet.
pub(super) fn find_kubelet<'a>(
    processes: &'a [Process],
    listeners: &[Listener<'a>],
) -> anyhow::Result<&'a Process> {
    let listens = |process: &Process| {
        let mut theirs = listeners.iter().filter(|listener| is_kubelet_socket(&listener.path));
        theirs.any(|listener| listener.owners.iter().any(|owner| owner.pid == process.pid))
    };
    let is_kubelet = |it: &&Process| KUBELET_PROCESS_NAMES.contains(&&*it.name) || listens(it);
    let mut found: Vec<_> = processes.iter().filter(is_kubelet).collect();
    if found.len() > 1 {
        // A program that a kubelet starts has its name for a moment.
        let pids: Vec<_> = found.iter().map(|process| process.pid).collect();
        found.retain(|process| process.parent_pid().is_none_or(|parent| !pids.contains(&parent)));
    }
    match found[..] {
        [kubelet] => Ok(kubelet),
        [] => bail!(
            "no kubelet found among {} processes; run this as root on a node, or in a pod with \
             hostPID",
            processes.len()
        ),
        [..] => bail!("{} kubelets found; run this inside one node", found.len()),
    }
}

impl Process {
    /// A file in its directory. Empty if it cannot be read.
    pub(super) fn read(&self, file: &str) -> String {
        let bytes = fs::read(self.folder.join(file)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Opens the filesystem as this process sees it in its mount namespace.
    pub(super) fn filesystem_view(&self) -> io::Result<FilesystemView> {
        let mounts = fs::read(self.folder.join("mountinfo"))?;
        FilesystemView::new(&self.folder.join("root"), Mounts::parse(&mounts))
    }

    pub(super) fn owner_uid(&self) -> io::Result<u32> {
        use std::os::unix::fs::MetadataExt;
        fs::metadata(&self.folder).map(|folder| folder.uid())
    }

    /// Returns the files and directories that the process watches with inotify.
    pub(super) fn inotify_watches(&self) -> io::Result<HashSet<FileId>> {
        let mut watches = HashSet::new();
        for entry in fs::read_dir(self.folder.join("fdinfo"))? {
            // It may be closed by now.
            if let Ok(text) = fs::read_to_string(entry?.path()) {
                watches.extend(procfs::parse_inotify_watches(&text));
            }
        }
        Ok(watches)
    }

    fn parent_pid(&self) -> Option<u32> {
        procfs::field_value(&self.read("status"), "PPid")?.parse().ok()
    }

    /// Returns the inode numbers of the sockets that the process has open.
    fn socket_inodes(&self) -> impl Iterator<Item = u64> {
        let entries = fs::read_dir(self.folder.join("fd")).into_iter().flatten().flatten();
        entries.filter_map(|entry| {
            let link = fs::read_link(entry.path()).ok()?;
            link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
        })
    }
}
