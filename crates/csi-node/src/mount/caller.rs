//! Checks that the kubelet sees a mount. Otherwise the pod would get an empty directory of the
//! node.

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Mode, OFlags, open, openat, readlinkat};
use rustix::io::Errno;
use tonic::transport::server::UdsConnectInfo;
use tonic::{Request, Status};

use crate::kernel::inspect::call_on_mount;
use crate::kernel::mount_point::{MountPoint, PATH_ONLY, PathStat, find_mount};

/// The number of symlinks that Linux follows in one path.
const MAX_SYMLINKS: u32 = 40;

/// The process that sent a gRPC request, usually the kubelet.
#[derive(Clone, Copy)]
pub(crate) enum RpcCaller {
    /// The process that sent the gRPC request is unknown, because the connection has no peer
    /// credentials. The mounts of that process cannot be checked.
    Unknown,
    /// The process that sent the gRPC request is outside the driver's PID namespace, because the
    /// driver's pod has no `hostPID`.
    Invisible,
    /// The process that sent the gRPC request has this PID, so the driver can inspect its mounts
    /// through `/proc`.
    Process(i32),
}

impl RpcCaller {
    /// Identifies the process that sent a gRPC request, by the peer credentials of the Unix socket.
    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        let connection = request.extensions().get::<UdsConnectInfo>();
        match connection.and_then(|connection| connection.peer_cred?.pid()) {
            None => Self::Unknown,
            Some(0) => Self::Invisible,
            Some(pid) => Self::Process(pid),
        }
    }

    /// Fails if the process that sent the gRPC request, usually the kubelet, does not see the same
    /// mount at `mount_point` as the driver does.
    ///
    /// If that process is outside the driver's PID namespace, this method only checks that the
    /// parent directory has shared mount propagation.
    pub(crate) fn check_sees_mount(
        self,
        mount_point: &MountPoint,
        expected: PathStat,
        timeout: Duration,
    ) -> Result<(), Status> {
        let is_hidden_from_caller = match (self, mount_point.path.parent()) {
            (Self::Process(pid), _) => {
                let compare = move |path: &Path| process_sees_other_file(pid, path, expected);
                call_on_mount(mount_point, timeout, compare)? == Some(true)
            }
            (Self::Invisible, Some(parent)) => {
                let parent_mount = find_mount(MountPoint::id_of_mount_containing(parent)?)?;
                parent_mount.is_some_and(|mount| !mount.is_shared)
            }
            _ => false,
        };
        if !is_hidden_from_caller {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "the kubelet does not see the mount at {}; the driver's container needs the kubelet's \
             directory at the same path, with mountPropagation: Bidirectional",
            mount_point.path.display()
        )))
    }
}

/// Returns whether the file at `path`, as the process `pid` sees it, differs from `expected` in its
/// device, inode or mount flags.
///
/// Returns `None` if the driver has no permission to inspect the process, or if the parent
/// directory of `path` does not exist for that process, for example in a gRPC proxy.
fn process_sees_other_file(pid: i32, path: &Path, expected: PathStat) -> Option<bool> {
    let root = open(format!("/proc/{pid}/root"), PATH_ONLY, Mode::empty()).ok()?;
    let parent = open_directory_in_root(root, path.parent()?)?;
    let file = openat(parent, path.file_name()?, PATH_ONLY | OFlags::NOFOLLOW, Mode::empty());
    Some(file.and_then(PathStat::from_file) != Ok(expected))
}

/// Opens a directory as a process with the root directory `root` would, so that absolute symlinks
/// start at `root`. `openat2` does the same, but old kernels and seccomp profiles lack that call.
fn open_directory_in_root(root: OwnedFd, path: &Path) -> Option<OwnedFd> {
    // These are the directories from `root` down to the current directory.
    let mut directories = vec![root];
    let mut remaining = path.to_owned();
    let mut symlink_count = 0;
    while let Some(component) = remaining.components().next() {
        let mut rest: PathBuf = remaining.iter().skip(1).collect();
        match component {
            Component::RootDir => directories.truncate(1),
            Component::ParentDir if directories.len() > 1 => drop(directories.pop()),
            Component::Normal(name) => match readlinkat(directories.last()?, name, []) {
                Ok(target) if symlink_count < MAX_SYMLINKS => {
                    symlink_count += 1;
                    rest = Path::new(OsStr::from_bytes(target.as_bytes())).join(rest);
                }
                // The file is no symlink.
                Err(Errno::INVAL) => {
                    let flags = PATH_ONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW;
                    directories.push(openat(directories.last()?, name, flags, Mode::empty()).ok()?);
                }
                _ => return None,
            },
            _ => {}
        }
        remaining = rest;
    }
    directories.pop()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::process::{self, Command};
    use std::{env, fs};

    use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

    use super::*;
    use crate::kernel::namespace::run_in_private_namespace;

    /// The environment variable that tells the test that it already runs under `strace`.
    const IS_TRACED: &str = "CSI_NODE_TEST_IS_TRACED";

    fn mount_tmpfs(path: &Path) {
        mount("tmpfs", path, "tmpfs", MountFlags::empty(), None).unwrap();
    }

    /// Returns whether the main thread of this process sees the mount that this thread has at
    /// `path`.
    fn main_thread_sees(path: &Path) -> bool {
        let caller = RpcCaller::Process(process::id().try_into().unwrap());
        let mount_point = MountPoint::at(path).unwrap().unwrap();
        let stat = PathStat::at(path).unwrap();
        caller.check_sees_mount(&mount_point, stat, Duration::from_secs(60)).is_ok()
    }

    #[test]
    #[ignore = "needs root and strace"]
    fn without_openat2_a_mount_is_refused_only_if_the_caller_does_not_see_it() {
        if env::var_os(IS_TRACED).is_none() {
            for errno in ["ENOSYS", "EPERM"] {
                let output = Command::new("unshare")
                    .args(["--mount", "strace", "-f", "-o/dev/null", "-etrace=openat2"])
                    .arg(format!("-einject=openat2:error={errno}"))
                    .arg(env::current_exe().unwrap())
                    .args(["--ignored", "without_openat2"])
                    .env(IS_TRACED, "1")
                    .output()
                    .unwrap();
                assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
            }
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::create_dir_all(root.join("disk/kubelet/target")).unwrap();
        symlink(root.join("disk/kubelet"), root.join("absolute")).unwrap();
        symlink("disk/../absolute/.", root.join("relative")).unwrap();
        let above_root = format!("{}{}/relative", "../".repeat(64), root.display());
        symlink(above_root, root.join("above-root")).unwrap();
        for parent in ["disk/kubelet", "absolute", "relative", "above-root"] {
            let target = root.join(parent).join("target");
            // No mount is shared, which is correct if the caller has the driver's namespace.
            mount_tmpfs(&target);
            assert!(main_thread_sees(&target), "{parent}");
            unmount(&target, UnmountFlags::DETACH).unwrap();

            let mount_and_check = || {
                mount_tmpfs(&target);
                main_thread_sees(&target)
            };
            assert!(!run_in_private_namespace(mount_and_check).unwrap(), "{parent}");
        }
    }
}
