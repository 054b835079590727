//! Resolves paths as another process resolves them, inside the mount namespace of that process.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use csi_identity::Mounts;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat, openat2};
use rustix::io::Errno;

use super::procfs::{self, FileId};

/// The `open` flags that give a file descriptor without read or write access (`O_PATH`). Unlike a
/// normal `open`, this also works for sockets.
const OPEN_FLAGS: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// The filesystem as another process sees it: the root directory and the mount table of that
/// process.
#[derive(Debug)]
pub(super) struct FilesystemView {
    root: OwnedFd,
    mounts: Mounts,
}

/// An `O_PATH` descriptor of a file, with the file's metadata. The file is not open for reading.
#[derive(Debug)]
pub(super) struct FileHandle {
    pub(super) id: FileId,
    pub(super) is_socket: bool,
    pub(super) is_deleted: bool,
    pub(super) modified: SystemTime,
    file: OwnedFd,
}

/// A file in a directory listing.
pub(super) struct DirectoryEntry {
    /// The absolute path of the file, in the mount namespace of the inspected process, such as the
    /// kubelet.
    pub(super) path: PathBuf,
    file_type: fs::FileType,
}

impl FileHandle {
    /// Returns the path `/proc/self/fd/N`, through which this process can reach the file while the
    /// handle exists. The path is always short enough for a socket address.
    pub(super) fn proc_fd_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }
}

impl FilesystemView {
    pub(super) fn new(root: &Path, mounts: Mounts) -> io::Result<Self> {
        let root = openat(CWD, root, OPEN_FLAGS | OFlags::DIRECTORY, Mode::empty())?;
        Ok(Self { root, mounts })
    }

    /// Opens a handle to the file that the inspected process sees at this absolute path. Symlinks
    /// are resolved inside the root directory of that process.
    pub(super) fn find(&self, path: &Path) -> io::Result<FileHandle> {
        let file = match openat2(&self.root, path, OPEN_FLAGS, Mode::empty(), ResolveFlags::IN_ROOT)
        {
            // Linux before 5.6 has no openat2, and some container runtimes block the call.
            Err(Errno::NOSYS | Errno::PERM) => openat(
                &self.root,
                path.strip_prefix("/").unwrap_or(path),
                OPEN_FLAGS,
                Mode::empty(),
            ),
            result => result,
        }?;
        let metadata = fs::metadata(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        Ok(FileHandle {
            id: FileId { device: self.mount_device(&file, metadata.dev()), inode: metadata.ino() },
            is_socket: metadata.file_type().is_socket(),
            is_deleted: metadata.nlink() == 0,
            modified: metadata.modified()?,
            file,
        })
    }

    /// Returns the path, in this mount namespace, of the directory that has `path` in the mount
    /// namespace `other`. `id` is the directory's device and inode. Returns `None` if no path here
    /// leads to that directory.
    pub(super) fn translate(&self, other: &Self, path: &Path, id: FileId) -> Option<PathBuf> {
        let candidates = procfs::translate_path(path, &other.mounts, &self.mounts);
        candidates.into_iter().find(|path| self.find(path).is_ok_and(|handle| handle.id == id))
    }

    /// Returns whether both paths exist and lead to the same file.
    pub(super) fn is_same_file(&self, first: &Path, second: &Path) -> bool {
        match (self.find(first), self.find(second)) {
            (Ok(first), Ok(second)) => first.id == second.id,
            _ => false,
        }
    }

    /// Returns the paths of the sockets in a directory and in its direct subdirectories.
    pub(super) fn find_sockets(&self, directory: &Path) -> Vec<PathBuf> {
        let mut sockets = Vec::new();
        for entry in self.list(directory) {
            if entry.file_type.is_socket() {
                sockets.push(entry.path);
            } else if entry.file_type.is_dir() {
                for child in self.list(&entry.path) {
                    if child.file_type.is_socket() {
                        sockets.push(child.path);
                    }
                }
            }
        }
        sockets
    }

    /// Returns an error if permission to list the directory is denied. A missing directory is no
    /// error.
    pub(super) fn check_access(&self, directory: &Path) -> io::Result<()> {
        match self.find(directory).and_then(|handle| fs::read_dir(handle.proc_fd_path())) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(error),
            _ => Ok(()),
        }
    }

    /// Lists a directory without its hidden files, sorted by path. The list is empty if the
    /// directory cannot be read.
    pub(super) fn list(&self, directory: &Path) -> Vec<DirectoryEntry> {
        let entries = self.find(directory).and_then(|handle| fs::read_dir(handle.proc_fd_path()));
        let Ok(entries) = entries else { return Vec::new() };
        let mut listing = Vec::new();
        for entry in entries.flatten() {
            if let Ok(file_type) = entry.file_type()
                && !entry.file_name().as_encoded_bytes().starts_with(b".")
            {
                listing.push(DirectoryEntry { path: directory.join(entry.file_name()), file_type });
            }
        }
        listing.sort_by(|left, right| left.path.cmp(&right.path));
        listing
    }

    /// Returns whether a path is on a shared mount, so that mounts below the path propagate between
    /// the node and containers. An unknown mount is assumed to be shared.
    pub(super) fn is_on_shared_mount(&self, path: &Path) -> bool {
        self.mounts.above(path).is_none_or(|mount| mount.is_shared)
    }

    /// Returns the device number of a file as inotify and the mount table report it. `stat_device`
    /// is the number from `stat`, which differs on Btrfs, and is returned only if the file's mount
    /// is unknown.
    fn mount_device(&self, file: &OwnedFd, stat_device: u64) -> u64 {
        let fdinfo = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()));
        let mount_id: Option<u64> =
            fdinfo.ok().and_then(|fdinfo| procfs::field_value(&fdinfo, "mnt_id")?.parse().ok());
        let mount = self.mounts.iter().find(|mount| Some(mount.id) == mount_id);
        mount.map_or(stat_device, |mount| mount.device)
    }
}
