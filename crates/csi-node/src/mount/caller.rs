//! Checks that the kubelet sees a mount. Otherwise the pod would get an empty directory of the
//! node.

use std::path::Path;
use std::time::Duration;

use rustix::fs::{Mode, OFlags, ResolveFlags, open, openat, openat2};
use rustix::io::Errno;
use tonic::transport::server::UdsConnectInfo;
use tonic::{Request, Status};

use crate::kernel::inspect::call_on_mount;
use crate::kernel::mount_point::{MountPoint, PATH_ONLY, PathStat, find_mount};
use crate::kernel::optional_checks;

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
    // Symlinks in the path must be resolved inside the root directory of that process.
    let parent =
        match openat2(root, path.parent()?, PATH_ONLY, Mode::empty(), ResolveFlags::IN_ROOT) {
            // The seccomp profile of an old container runtime returns EPERM for unknown calls.
            Err(Errno::NOSYS | Errno::PERM) => {
                optional_checks::PROPAGATION.log_skipped();
                return None;
            }
            result => result.ok()?,
        };
    let file = openat(parent, path.file_name()?, PATH_ONLY | OFlags::NOFOLLOW, Mode::empty());
    Some(file.and_then(PathStat::from_file) != Ok(expected))
}
