//! Opens directories in the node's mount namespace, so that the driver sees the current mounts.
//!
//! A bind mount in a container keeps the disk that was there when the container started, and mount
//! propagation does not remove that disk. So the driver opens its pools in the mount namespace of
//! the container runtime, which it finds through the node's `/proc`.

mod fstab;
mod pinned_path;

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Seek};
use std::os::unix::fs::DirBuilderExt;
use std::path::{self, Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use anyhow::Context;
use csi_identity::{Mount, Mounts};
use csi_node::At;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, ResolveFlags, fstatvfs, open, openat2};
use rustix::io::Errno;
use tonic::Status;

pub(crate) use self::pinned_path::PinnedPath;
use crate::os_util::is_present;

/// Where the node's `/proc` is.
#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct HostArgs {
    /// Open the pools through the node's /proc, which is mounted at DIR
    ///
    /// The driver then notices each disk that the node mounts or unmounts. The default is
    /// /host/proc. If /host/proc does not exist, the driver sees only the mounts of its own container.
    #[arg(long, value_name = "DIR")]
    host_proc: Option<PathBuf>,
}

/// A handle to the node's mount namespace, through which the driver opens the directories of pools.
pub(crate) struct HostMounts {
    /// The root directory of the mount namespace.
    root: PinnedPath,
    /// Whether the namespace is the node's. If this is false, the driver uses its own mounts.
    pub(crate) sees_node_mounts: bool,
    /// The open `mountinfo` file of the mount namespace.
    mount_table: Mutex<File>,
}

/// The filesystem that contains a directory, and the directory's path in that filesystem.
///
/// For a directory that does not exist, this is where the directory would be created.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct DirLocation {
    /// The path of the directory relative to the root of its filesystem: `/` for a whole disk.
    pub(crate) path_on_disk: PathBuf,
    /// As `statvfs` identifies it.
    pub(crate) file_system: u64,
    /// The directory and its parents, up to but excluding their mount point. Nothing is mounted on
    /// these directories. The value is `None` if the driver cannot see the node's mounts.
    pub(crate) dirs_below_mount_point: Option<Vec<PathBuf>>,
}

/// The location and the mount of a directory that may not exist yet.
pub(crate) struct ResolvedDir {
    pub(crate) location: DirLocation,
    pub(crate) mount: Mount,
    /// Whether the directory looks like the mount point of a disk that is not mounted yet. This is
    /// true if the directory, or its nearest existing parent, is empty and has nothing mounted.
    pub(crate) may_be_mount_point: bool,
    /// The directory or its nearest existing parent, and the rest of the path.
    existing: (PinnedPath, PathBuf),
}

impl HostArgs {
    pub(crate) fn find(&self) -> anyhow::Result<HostMounts> {
        let usual = Some(Path::new("/host/proc")).filter(|dir| is_present(&dir.join("self")));
        let Some(proc) = self.host_proc.as_deref().or(usual) else {
            return Ok(HostMounts::of(Path::new("/proc/self"), false)?);
        };
        let find = || match ancestor_outside(proc)? {
            Some(process) => HostMounts::of(&process, true),
            None => {
                let proc = proc.display();
                tracing::warn!(%proc, "cannot find the node's mounts; using the driver's own mounts");
                HostMounts::of(Path::new("/proc/self"), false)
            }
        };
        // `runc exec` ends right after it has started a process, which then gets another parent.
        let mut host = find();
        for _ in 0..10 {
            if host.is_ok() {
                break;
            }
            sleep(Duration::from_millis(20));
            host = find();
        }
        host.with_context(|| format!("cannot reach the node's mounts through {}", proc.display()))
    }
}

impl HostMounts {
    /// Opens a directory on the node. The returned path keeps the directory's disk in use.
    pub(crate) fn open_dir(&self, dir: &Path) -> io::Result<PinnedPath> {
        Ok(PinnedPath::new(self.open(dir, OFlags::DIRECTORY)?, dir))
    }

    /// Opens a directory on the node, or returns `None` if the directory does not exist.
    pub(crate) fn find_dir(&self, dir: &Path) -> Result<Option<PinnedPath>, Status> {
        match self.open_dir(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some).at(dir),
        }
    }

    /// Fails with UNAVAILABLE if the path `dir` no longer leads to the directory that was opened
    /// before, for example because a disk was mounted there.
    ///
    /// `before` is an earlier result of [`find_dir`](Self::find_dir).
    pub(crate) fn check_same_dir(
        &self,
        dir: &Path,
        before: Option<&PinnedPath>,
    ) -> Result<(), Status> {
        match (before, self.find_dir(dir)?) {
            (Some(before), Some(now)) if before.is_same_dir(&now).at(dir)? => Ok(()),
            (None, None) => Ok(()),
            _ => Err(Status::unavailable(format!(
                "{} has just been mounted or unmounted",
                dir.display()
            ))),
        }
    }

    /// A symbolic link with an absolute target means a path on the node.
    pub(crate) fn follow(&self, path: PinnedPath) -> PinnedPath {
        let target = self.sees_node_mounts.then(|| fs::read_link(&path).ok()).flatten();
        match target.as_ref().and_then(|target| target.strip_prefix("/").ok()) {
            Some(target) => self.root.join(target).with_display_path(path.display_path()),
            None => path,
        }
    }

    /// Returns the path of an open directory on the node, with all symlinks resolved.
    pub(crate) fn real_path(&self, dir: &PinnedPath) -> io::Result<PathBuf> {
        let (root, path) = (fs::read_link(&self.root)?, fs::read_link(dir)?);
        Ok(Path::new("/").join(path.strip_prefix(root).unwrap_or(&path)))
    }

    /// Finds the mount and the filesystem that contain a directory. The directory need not exist.
    pub(crate) fn resolve(&self, dir: &Path) -> Result<ResolvedDir, Status> {
        let absolute = path::absolute(dir).at(dir)?;
        let (existing, rest) = self.nearest(&absolute).at(dir)?;
        let path = self.real_path(&existing).at(dir)?.join(rest);
        let mounts = self.mounts().at("the node's mount table")?;
        let no_mount =
            || Status::internal(format!("cannot find the mount that contains {}", path.display()));
        let mount = mounts.above(&path).ok_or_else(no_mount)?.clone();
        let path_on_disk =
            mount.root.join(path.strip_prefix(&mount.point).map_err(|_| no_mount())?);
        let is_empty = existing.read_dir().at(dir)?.next().is_none();
        let may_be_mount_point = is_empty && !existing.is_mount_point().at(dir)?;
        let file_system = fstatvfs(existing.dir()).at(dir)?.f_fsid;
        let dirs_below_mount_point =
            path.ancestors().take_while(|dir| *dir != mount.point).map(Path::to_owned);
        let dirs_below_mount_point =
            self.sees_node_mounts.then(|| dirs_below_mount_point.collect());
        Ok(ResolvedDir {
            location: DirLocation { path_on_disk, file_system, dirs_below_mount_point },
            mount,
            may_be_mount_point,
            existing: (existing, rest.to_owned()),
        })
    }

    /// Returns a mount point at or above `dir` that `/etc/fstab` lists, but that has no disk now.
    ///
    /// Entries above the mount that currently contains the directory do not count.
    pub(crate) fn unmounted_fstab_entry(&self, dir: &Path) -> Option<PathBuf> {
        let text = io::read_to_string(self.open(Path::new("/etc/fstab"), OFlags::empty()).ok()?);
        let points = Vec::from_iter(fstab::mount_points(&text.ok()?));
        let is_plain =
            |dir: &&Path| !self.open_dir(dir).and_then(|dir| dir.is_mount_point()).unwrap_or(false);
        let target = self.open_dir(dir).and_then(|dir| self.real_path(&dir)).unwrap_or_default();
        let mut candidates =
            [dir, &target].into_iter().flat_map(|dir| dir.ancestors().take_while(is_plain));
        candidates.find(|dir| points.iter().any(|point| point == dir)).map(Path::to_owned)
    }

    fn of(process: &Path, sees_node_mounts: bool) -> io::Result<Self> {
        let root = PinnedPath::new(File::open(process.join("root"))?, Path::new("/"));
        let mount_table = Mutex::new(File::open(process.join("mountinfo"))?);
        Ok(Self { root, sees_node_mounts, mount_table })
    }

    fn mounts(&self) -> io::Result<Mounts> {
        let (mut table, mut text) = (self.mount_table.lock(), Vec::new());
        table.rewind()?;
        table.read_to_end(&mut text)?;
        Ok(Mounts::parse(&text))
    }

    /// Opens a file or directory, and resolves its path and symlinks in the node's root directory.
    fn open(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::CLOEXEC;
        if !self.sees_node_mounts {
            return Ok(open(path, flags, Mode::empty())?.into());
        }
        loop {
            match openat2(self.root.dir(), path, flags, Mode::empty(), ResolveFlags::IN_ROOT) {
                // The kernel could not follow `..` safely, because of a rename or a mount.
                Err(Errno::AGAIN) => sleep(Duration::from_millis(1)),
                file => return Ok(file?.into()),
            }
        }
    }

    /// The longest part of an absolute path that exists, and the rest.
    fn nearest<'a>(&self, dir: &'a Path) -> io::Result<(PinnedPath, &'a Path)> {
        for part in dir.ancestors() {
            match self.open_dir(part) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                found => return Ok((found?, dir.strip_prefix(part).unwrap_or(dir))),
            }
        }
        Err(ErrorKind::NotFound.into())
    }
}

impl ResolvedDir {
    /// Creates the directory as a private one, and its parents with the usual mode.
    pub(crate) fn create_dir(&self, shown: &Path) -> Result<PinnedPath, Status> {
        let (existing, rest) = &self.existing;
        fs::create_dir_all(existing.join(rest.parent().unwrap_or(rest))).at(shown)?;
        DirBuilder::new().recursive(true).mode(0o700).create(existing.join(rest)).at(shown)?;
        Ok(PinnedPath::new(File::open(existing.join(rest)).at(shown)?, shown))
    }
}

/// The nearest ancestor of this process that has other mounts. That is the container runtime, which
/// also resolves the `hostPath` volumes of pods. Process 1 may be in yet another namespace.
fn ancestor_outside(proc: &Path) -> io::Result<Option<PathBuf>> {
    let mut process = proc.join("self");
    let own = fs::read_link(process.join("ns/mnt"))?;
    loop {
        let status = fs::read(process.join("status"))?;
        let status = String::from_utf8_lossy(&status);
        match status.lines().find_map(|line| line.strip_prefix("PPid:")).map(str::trim) {
            None | Some("0") => return Ok(None),
            Some(parent) => process = proc.join(parent),
        }
        if fs::read_link(process.join("ns/mnt"))? != own {
            return Ok(Some(process));
        }
    }
}
