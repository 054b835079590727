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
    /// The request did not come with the credentials of a process, so nothing can be checked.
    Unknown,
    /// The caller is outside the driver's PID namespace, because the driver's pod has no `hostPID`.
    Invisible,
    /// The caller has this PID, so the driver can inspect its mounts through `/proc`.
    Process(i32),
}

impl RpcCaller {
    /// Identifies the caller by the peer credentials of the request's Unix socket.
    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        let connection = request.extensions().get::<UdsConnectInfo>();
        match connection.and_then(|connection| connection.peer_cred?.pid()) {
            None => Self::Unknown,
            Some(0) => Self::Invisible,
            Some(pid) => Self::Process(pid),
        }
    }

    /// Fails if the caller does not see the same mount at this mount point as the driver does.
    ///
    /// For an invisible caller, only the mount propagation of the parent directory is checked.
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

/// Returns whether a process sees another file or other mount flags at `path` than `expected`.
///
/// Returns `None` if the driver may not inspect the process, or if the process lacks the parent
/// directory, as a proxy does.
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
