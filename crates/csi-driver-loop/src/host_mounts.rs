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
    /// Whether the driver has access to the node's mount namespace. If this is false, the driver
    /// sees only the mounts of its own container.
    sees_node_mounts: bool,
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
    /// The ID of the filesystem, as `statvfs` reports it.
    pub(crate) filesystem_id: u64,
    /// The directory and each of its parents that is below the nearest mount point. For `/mnt/a/b`
    /// with a disk at `/mnt`, these are `/mnt/a/b` and `/mnt/a`. The value is `None` if the driver
    /// cannot see the node's mounts.
    pub(crate) dirs_below_mount_point: Option<Vec<PathBuf>>,
}

/// The filesystem and the mount that contain a directory, or that would contain the directory if it
/// were created.
pub(crate) struct ResolvedDir {
    pub(crate) location: DirLocation,
    pub(crate) mount: Mount,
    /// Whether the directory looks like the mount point of a disk that is not mounted yet. This is
    /// true if the directory, or its nearest existing parent, is empty and has nothing mounted.
    pub(crate) may_be_mount_point: bool,
    /// The requested directory if it exists, and otherwise its nearest existing parent.
    nearest_existing: PinnedPath,
    /// The end of the directory's path that does not exist yet, such as `b/c` for `/a/b/c` if only
    /// `/a` exists. The value is empty if the whole path exists.
    missing_part: PathBuf,
}

impl HostArgs {
    /// Finds the node's mount namespace, or falls back to the mount namespace of this process.
    pub(crate) fn find_mounts(&self) -> anyhow::Result<HostMounts> {
        let default_proc = Path::new("/host/proc");
        let default_proc = is_present(&default_proc.join("self")).then_some(default_proc);
        let Some(proc) = self.host_proc.as_deref().or(default_proc) else {
            return Ok(HostMounts::of_process(Path::new("/proc/self"), false)?);
        };
        // The search can fail once, because `runc exec` exits right after it has started a process.
        // That process then gets another parent.
        let mut host = HostMounts::of_container_runtime(proc);
        for _ in 0..10 {
            if host.is_ok() {
                break;
            }
            sleep(Duration::from_millis(20));
            host = HostMounts::of_container_runtime(proc);
        }
        host.with_context(|| format!("cannot reach the node's mounts through {}", proc.display()))
    }
}

impl HostMounts {
    /// Opens a directory in the node's mount namespace. The returned value holds the directory
    /// open, so a normal `umount` of its disk fails until the value is dropped.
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

    /// If `path` is a symlink with an absolute target, returns that target in the node's root
    /// directory instead of the container's. Returns any other path unchanged.
    pub(crate) fn follow_symlink(&self, path: PinnedPath) -> PinnedPath {
        if self.sees_node_mounts
            && let Ok(target) = fs::read_link(&path)
            && let Ok(target_below_root) = target.strip_prefix("/")
        {
            return self.root.join(target_below_root).with_display_path(path.display_path());
        }
        path
    }

    /// Returns the path of an open directory on the node, with all symlinks resolved.
    pub(crate) fn real_path(&self, dir: &PinnedPath) -> io::Result<PathBuf> {
        let root = fs::read_link(&self.root)?;
        let path = fs::read_link(dir)?;
        Ok(Path::new("/").join(path.strip_prefix(root).unwrap_or(&path)))
    }

    /// Finds the mount and the filesystem that contain a directory. The directory need not exist.
    pub(crate) fn resolve(&self, dir: &Path) -> Result<ResolvedDir, Status> {
        let absolute = path::absolute(dir).at(dir)?;
        let (nearest_existing, missing_part) = self.open_nearest_existing(&absolute).at(dir)?;
        let path = self.real_path(&nearest_existing).at(dir)?.join(missing_part);
        let mounts = self.read_mounts().at("the node's mount table")?;
        let no_mount =
            || Status::internal(format!("cannot find the mount that contains {}", path.display()));
        let mount = mounts.above(&path).ok_or_else(no_mount)?.clone();
        let path_in_mount = path.strip_prefix(&mount.point).map_err(|_| no_mount())?;
        let path_on_disk = mount.root.join(path_in_mount);
        let is_empty = nearest_existing.read_dir().at(dir)?.next().is_none();
        let may_be_mount_point = is_empty && !nearest_existing.is_mount_point().at(dir)?;
        let filesystem_id = fstatvfs(nearest_existing.handle()).at(dir)?.f_fsid;
        let dirs_below_mount_point = self.sees_node_mounts.then(|| {
            path.ancestors().take_while(|dir| *dir != mount.point).map(Path::to_owned).collect()
        });
        Ok(ResolvedDir {
            location: DirLocation { path_on_disk, filesystem_id, dirs_below_mount_point },
            mount,
            may_be_mount_point,
            nearest_existing,
            missing_part: missing_part.to_owned(),
        })
    }

    /// Returns a mount point at or above `dir` that `/etc/fstab` lists, but at which nothing is
    /// mounted now.
    ///
    /// The search goes upwards from `dir`, and stops at the first directory that has a mount.
    pub(crate) fn unmounted_fstab_entry(&self, dir: &Path) -> Option<PathBuf> {
        let fstab_file = self.open(Path::new("/etc/fstab"), OFlags::empty()).ok()?;
        let text = io::read_to_string(fstab_file).ok()?;
        let fstab_points = Vec::from_iter(fstab::mount_points(&text));
        let has_mount =
            |dir: &Path| self.open_dir(dir).and_then(|dir| dir.is_mount_point()).unwrap_or(false);
        let real_dir = self.open_dir(dir).and_then(|dir| self.real_path(&dir)).unwrap_or_default();
        for start in [dir, &real_dir] {
            for ancestor in start.ancestors().take_while(|ancestor| !has_mount(ancestor)) {
                if fstab_points.iter().any(|point| point == ancestor) {
                    return Some(ancestor.to_owned());
                }
            }
        }
        None
    }

    /// Opens the mount namespace of the container runtime. `proc` is the path of the node's
    /// `/proc`. Falls back to the mount namespace of this process if all its ancestor processes
    /// share that namespace.
    fn of_container_runtime(proc: &Path) -> io::Result<Self> {
        if let Some(process_dir) = find_ancestor_with_other_mounts(proc)? {
            return Self::of_process(&process_dir, true);
        }
        let proc = proc.display();
        tracing::warn!(%proc, "cannot find the node's mounts; using the driver's own mounts");
        Self::of_process(Path::new("/proc/self"), false)
    }

    /// Opens the mount namespace of the process that has the directory `process_dir` in `/proc`.
    fn of_process(process_dir: &Path, sees_node_mounts: bool) -> io::Result<Self> {
        let root = PinnedPath::new(File::open(process_dir.join("root"))?, Path::new("/"));
        let mount_table = Mutex::new(File::open(process_dir.join("mountinfo"))?);
        Ok(Self { root, sees_node_mounts, mount_table })
    }

    fn read_mounts(&self) -> io::Result<Mounts> {
        let mut table = self.mount_table.lock();
        let mut text = Vec::new();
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
            match openat2(self.root.handle(), path, flags, Mode::empty(), ResolveFlags::IN_ROOT) {
                // The kernel could not follow `..` safely, because of a rename or a mount.
                Err(Errno::AGAIN) => sleep(Duration::from_millis(1)),
                file => return Ok(file?.into()),
            }
        }
    }

    /// Opens the longest prefix of an absolute path that exists. Returns the opened directory and
    /// the rest of the path.
    fn open_nearest_existing<'a>(&self, dir: &'a Path) -> io::Result<(PinnedPath, &'a Path)> {
        for prefix in dir.ancestors() {
            match self.open_dir(prefix) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                opened => return Ok((opened?, dir.strip_prefix(prefix).unwrap_or(dir))),
            }
        }
        Err(ErrorKind::NotFound.into())
    }
}

impl ResolvedDir {
    /// Creates the directory with mode 0700 and opens it. Missing parents get the default mode.
    pub(crate) fn create_dir(&self, display_path: &Path) -> Result<PinnedPath, Status> {
        let Self { nearest_existing, missing_part, .. } = self;
        let missing_parents = missing_part.parent().unwrap_or(missing_part);
        fs::create_dir_all(nearest_existing.join(missing_parents)).at(display_path)?;
        let dir = nearest_existing.join(missing_part);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir).at(display_path)?;
        Ok(PinnedPath::new(File::open(&dir).at(display_path)?, display_path))
    }
}

/// Returns the `/proc` directory of the nearest ancestor process that has another mount namespace.
///
/// That ancestor is the container runtime, which also resolves the `hostPath` volumes of pods.
/// Process 1 may be in yet another namespace.
fn find_ancestor_with_other_mounts(proc: &Path) -> io::Result<Option<PathBuf>> {
    let mut process_dir = proc.join("self");
    let own_namespace = fs::read_link(process_dir.join("ns/mnt"))?;
    loop {
        let status = fs::read(process_dir.join("status"))?;
        let status = String::from_utf8_lossy(&status);
        let parent_pid = status.lines().find_map(|line| line.strip_prefix("PPid:"));
        match parent_pid.map(str::trim) {
            None | Some("0") => return Ok(None),
            Some(parent_pid) => process_dir = proc.join(parent_pid),
        }
        if fs::read_link(process_dir.join("ns/mnt"))? != own_namespace {
            return Ok(Some(process_dir));
        }
    }
}
