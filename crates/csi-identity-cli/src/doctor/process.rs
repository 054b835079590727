//! The processes of a node: its kubelet, and those that listen on sockets for it.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::bail;
use csi_identity::Mounts;

use super::filesystem_view::FilesystemView;
use super::procfs::{self, FileId};

/// Programs with a kubelet in them.
const KUBELET_PROCESS_NAMES: [&str; 5] =
    ["kubelet", "kubelite", "k3s-server", "k3s-agent", "hyperkube"];

#[derive(Debug)]
pub(super) struct Process {
    pub(super) pid: u32,
    name: String,
    /// Its directory in /proc.
    folder: PathBuf,
}

/// A socket that processes listen on. There are several after a fork, and none that can be seen
/// without the right to.
#[derive(Debug)]
pub(super) struct Listener<'a> {
    /// Where the socket was created, in the view of its process.
    pub(super) path: PathBuf,
    pub(super) owners: Vec<&'a Process>,
}

/// All processes in a `/proc`.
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

/// Sockets of kubelets and registrars.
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

/// A kubelet has a socket in this directory of its root directory. Its file is renamed afterwards.
pub(super) fn is_kubelet_socket(socket: &Path) -> bool {
    socket.parent().is_some_and(|folder| folder.ends_with("pod-resources"))
}

/// Registrars have their sockets in the kubelet's `plugins_registry`, which most see as
/// `/registration`.
pub(super) fn is_registrar_socket(socket: &Path) -> bool {
    let is_in = |name| socket.parent().is_some_and(|folder| folder.ends_with(name));
    socket.as_os_str().as_encoded_bytes().ends_with(b"-reg.sock")
        || is_in("registration")
        || is_in("plugins_registry")
}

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

    pub(super) fn filesystem_view(&self) -> io::Result<FilesystemView> {
        let mounts = fs::read(self.folder.join("mountinfo"))?;
        FilesystemView::new(&self.folder.join("root"), Mounts::parse(&mounts))
    }

    pub(super) fn owner_uid(&self) -> io::Result<u32> {
        use std::os::unix::fs::MetadataExt;
        fs::metadata(&self.folder).map(|folder| folder.uid())
    }

    /// The files and directories that it watches.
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

    /// Inodes of its sockets.
    fn socket_inodes(&self) -> impl Iterator<Item = u64> {
        let entries = fs::read_dir(self.folder.join("fd")).into_iter().flatten().flatten();
        entries.filter_map(|entry| {
            let link = fs::read_link(entry.path()).ok()?;
            link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
        })
    }
}
