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
    /// The directory `/proc/PID` of the process.
    proc_directory: PathBuf,
}

/// A listening Unix socket, with the processes that have the socket open.
#[derive(Debug)]
pub(super) struct Listener<'a> {
    /// The path to which the Unix socket was bound, in the mount namespace of the listening
    /// process.
    pub(super) path: PathBuf,
    /// The processes that have the listening socket open. There are several after a fork, and none
    /// if the permission to inspect them is missing.
    pub(super) owners: Vec<&'a Process>,
}

/// Lists the processes in a /proc directory, sorted by PID.
pub(super) fn list_processes(proc: &Path) -> io::Result<Vec<Process>> {
    let mut processes = Vec::new();
    for entry in fs::read_dir(proc)? {
        let proc_directory = entry?.path();
        let pid = proc_directory.file_name().and_then(|name| name.to_str()?.parse().ok());
        // A process may exit at any time, so an unreadable name is no error.
        let name = fs::read_to_string(proc_directory.join("comm"));
        if let Some(pid) = pid
            && let Ok(name) = name
        {
            processes.push(Process { pid, name: name.trim_end().to_owned(), proc_directory });
        }
    }
    processes.sort_by_key(|process| process.pid);
    Ok(processes)
}

/// Finds the listening sockets of kubelets and registrars, sorted by path, and the processes that
/// own each socket.
pub(super) fn find_listeners(processes: &[Process]) -> Vec<Listener<'_>> {
    let mut visited_namespaces = HashSet::new();
    let mut listeners_by_inode = HashMap::new();
    for process in processes {
        // A pod can have its own network namespace, and each namespace has its own socket list.
        let Ok(namespace) = fs::read_link(process.proc_directory.join("ns/net")) else { continue };
        if !visited_namespaces.insert(namespace) {
            continue;
        }
        let socket_list = process.read_proc_file("net/unix");
        for socket in procfs::parse_listening_sockets(&socket_list) {
            if is_kubelet_socket(socket.path) || is_registrar_socket(socket.path) {
                let listener = Listener { path: socket.path.into(), owners: Vec::new() };
                listeners_by_inode.insert(socket.inode, listener);
            }
        }
    }
    for process in processes {
        let inodes: HashSet<_> = process.socket_inodes().collect();
        for inode in inodes {
            if let Some(listener) = listeners_by_inode.get_mut(&inode) {
                listener.owners.push(process);
            }
        }
    }
    let mut listeners: Vec<_> = listeners_by_inode.into_values().collect();
    listeners.sort_by(|left, right| left.path.cmp(&right.path));
    listeners
}

/// Returns whether a socket is the kubelet's pod-resources socket. Only the directory is compared,
/// because the kubelet renames the file after binding the socket.
pub(super) fn is_kubelet_socket(socket: &Path) -> bool {
    socket.parent().is_some_and(|directory| directory.ends_with("pod-resources"))
}

/// Returns whether a path looks like a registration socket. Registrars create these sockets in the
/// kubelet's `plugins_registry`, which most containers mount at `/registration`.
pub(super) fn is_registrar_socket(socket: &Path) -> bool {
    let is_in = |name| socket.parent().is_some_and(|directory| directory.ends_with(name));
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
    let kubelet_socket_owners: Vec<_> = listeners
        .iter()
        .filter(|listener| is_kubelet_socket(&listener.path))
        .flat_map(|listener| &listener.owners)
        .map(|owner| owner.pid)
        .collect();
    let is_kubelet = |process: &Process| {
        KUBELET_PROCESS_NAMES.contains(&process.name.as_str())
            || kubelet_socket_owners.contains(&process.pid)
    };
    let mut kubelets: Vec<_> = processes.iter().filter(|process| is_kubelet(process)).collect();
    if kubelets.len() > 1 {
        // Between fork and exec, a child process of the kubelet has the kubelet's name.
        let pids: Vec<_> = kubelets.iter().map(|process| process.pid).collect();
        kubelets
            .retain(|process| process.parent_pid().is_none_or(|parent| !pids.contains(&parent)));
    }
    match kubelets[..] {
        [kubelet] => Ok(kubelet),
        [] => bail!(
            "no kubelet found among {} processes; run this as root on a node, or in a pod with \
             hostPID",
            processes.len()
        ),
        [..] => bail!("{} kubelets found; run this inside one node", kubelets.len()),
    }
}

impl Process {
    /// Returns the text of a file in `/proc/PID`, or an empty string if the file cannot be read.
    pub(super) fn read_proc_file(&self, file: &str) -> String {
        let bytes = fs::read(self.proc_directory.join(file)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Opens the filesystem as this process sees it in its mount namespace.
    pub(super) fn filesystem_view(&self) -> io::Result<FilesystemView> {
        let mounts = fs::read(self.proc_directory.join("mountinfo"))?;
        FilesystemView::new(&self.proc_directory.join("root"), Mounts::parse(&mounts))
    }

    pub(super) fn owner_uid(&self) -> io::Result<u32> {
        use std::os::unix::fs::MetadataExt;
        fs::metadata(&self.proc_directory).map(|metadata| metadata.uid())
    }

    /// Returns the files and directories that the process watches with inotify.
    pub(super) fn inotify_watches(&self) -> io::Result<HashSet<FileId>> {
        let mut watches = HashSet::new();
        for entry in fs::read_dir(self.proc_directory.join("fdinfo"))? {
            // The file descriptor may have been closed since the directory was listed.
            if let Ok(text) = fs::read_to_string(entry?.path()) {
                watches.extend(procfs::parse_inotify_watches(&text));
            }
        }
        Ok(watches)
    }

    fn parent_pid(&self) -> Option<u32> {
        procfs::field_value(&self.read_proc_file("status"), "PPid")?.parse().ok()
    }

    /// Returns the inode numbers of the sockets that the process has open.
    fn socket_inodes(&self) -> impl Iterator<Item = u64> {
        let entries = fs::read_dir(self.proc_directory.join("fd")).into_iter().flatten().flatten();
        entries.filter_map(|entry| {
            let link = fs::read_link(entry.path()).ok()?;
            link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
        })
    }
}
