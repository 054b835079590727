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
        point: &MountPoint,
        view: PathStat,
        timeout: Duration,
    ) -> Result<(), Status> {
        let is_wrong = match (self, point.path.parent()) {
            (Self::Process(pid), _) => {
                call_on_mount(point, timeout, move |path| process_sees_other_file(pid, path, view))?
                    == Some(true)
            }
            (Self::Invisible, Some(dir)) => find_mount(MountPoint::id_of_mount_containing(dir)?)?
                .is_some_and(|mount| !mount.is_shared),
            _ => false,
        };
        if !is_wrong {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "the kubelet does not see the mount at {}; the driver's container needs the kubelet's \
             directory at the same path, with mountPropagation: Bidirectional",
            point.path.display()
        )))
    }
}

/// Returns whether a process sees another file or other mount flags at `path` than `expected`.
///
/// Returns `None` if the driver may not inspect the process, or if the process lacks the parent
/// directory, as a proxy does.
fn process_sees_other_file(pid: i32, path: &Path, view: PathStat) -> Option<bool> {
    let root = open(format!("/proc/{pid}/root"), PATH_ONLY, Mode::empty()).ok()?;
    // Links on the way have to stay in its root.
    let dir = match openat2(root, path.parent()?, PATH_ONLY, Mode::empty(), ResolveFlags::IN_ROOT) {
        // The seccomp profile of an old container runtime returns EPERM for calls it does not know.
        Err(Errno::NOSYS | Errno::PERM) => {
            optional_checks::PROPAGATION.log_skipped();
            return None;
        }
        dir => dir.ok()?,
    };
    let file = openat(dir, path.file_name()?, PATH_ONLY | OFlags::NOFOLLOW, Mode::empty());
    Some(file.and_then(PathStat::from_file) != Ok(view))
}
