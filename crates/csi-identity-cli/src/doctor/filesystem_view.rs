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

/// The flags that open a file only as a reference, without reading it. This also works for sockets.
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

    /// Opens a handle to the file at an absolute path. Symlinks are resolved inside the other
    /// process's root directory.
    pub(super) fn find(&self, path: &Path) -> io::Result<FileHandle> {
        let file = match openat2(&self.root, path, OPEN_FLAGS, Mode::empty(), ResolveFlags::IN_ROOT)
        {
            // Linux before 5.6, and container runtimes that do not know the call.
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
            id: FileId { device: self.device(&file, metadata.dev()), inode: metadata.ino() },
            is_socket: metadata.file_type().is_socket(),
            is_deleted: metadata.nlink() == 0,
            modified: metadata.modified()?,
            file,
        })
    }

    /// Translates the path of a directory from the view `other` into this view. `id` identifies the
    /// directory, so that a path that leads to another file is rejected.
    pub(super) fn translate(&self, other: &Self, path: &Path, id: FileId) -> Option<PathBuf> {
        let mut paths = procfs::translate_path(path, &other.mounts, &self.mounts).into_iter();
        paths.find(|path| self.find(path).is_ok_and(|entry| entry.id == id))
    }

    /// Returns whether both paths exist and lead to the same file.
    pub(super) fn is_same_file(&self, a: &Path, b: &Path) -> bool {
        matches!((self.find(a), self.find(b)), (Ok(a), Ok(b)) if a.id == b.id)
    }

    /// Paths of the sockets in a directory, and in directories in it.
    pub(super) fn sockets(&self, directory: &Path) -> Vec<PathBuf> {
        let mut sockets = Vec::new();
        for (path, file_type) in self.list(directory) {
            if file_type.is_socket() {
                sockets.push(path);
            } else if file_type.is_dir() {
                let inner = self.list(&path).into_iter();
                sockets.extend(inner.filter(|(_, it)| it.is_socket()).map(|(path, _)| path));
            }
        }
        sockets
    }

    /// Returns an error if permission to list the directory is denied. A missing directory is no
    /// error.
    pub(super) fn check_access(&self, directory: &Path) -> io::Result<()> {
        match self.find(directory).and_then(|entry| fs::read_dir(entry.proc_fd_path())) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(error),
            _ => Ok(()),
        }
    }

    /// Lists a directory without its hidden files, sorted by path. The list is empty if the
    /// directory cannot be read.
    pub(super) fn list(&self, directory: &Path) -> Vec<(PathBuf, fs::FileType)> {
        let entries = self.find(directory).and_then(|entry| fs::read_dir(entry.proc_fd_path()));
        let mut found = Vec::new();
        for entry in entries.into_iter().flatten().flatten() {
            if let Ok(file_type) = entry.file_type()
                && !entry.file_name().as_encoded_bytes().starts_with(b".")
            {
                found.push((directory.join(entry.file_name()), file_type));
            }
        }
        found.sort_by(|a, b| a.0.cmp(&b.0));
        found
    }

    /// Whether mounts below a path reach containers, and the other way round.
    pub(super) fn is_shared(&self, path: &Path) -> bool {
        self.mounts.above(path).is_none_or(|mount| mount.is_shared)
    }

    /// The device as inotify and the list of mounts have it. For Btrfs, `stat` has another one.
    fn device(&self, file: &OwnedFd, from_stat: u64) -> u64 {
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()));
        let mount =
            info.ok().and_then(|info| procfs::field_value(&info, "mnt_id")?.parse::<u64>().ok());
        let mount = self.mounts.iter().find(|it| Some(it.id) == mount);
        mount.map_or(from_stat, |mount| mount.device)
    }
}
