//! Whether the kubelet sees a mount. If it does not, the pod gets an empty directory of the node.

use std::path::Path;
use std::time::Duration;

use rustix::fs::{Mode, OFlags, ResolveFlags, open, openat, openat2};
use rustix::io::Errno;
use tonic::transport::server::UdsConnectInfo;
use tonic::{Request, Status};

use crate::kernel::inspect::call_on_mount;
use crate::kernel::mount_point::{MountPoint, PATH_ONLY, PathStat, find_mount};
use crate::kernel::optional_checks;

/// The process that has called.
#[derive(Clone, Copy)]
pub(crate) enum RpcCaller {
    Unknown,
    /// Outside of our container, whose pod has no `hostPID`.
    Invisible,
    Process(i32),
}

impl RpcCaller {
    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        let connection = request.extensions().get::<UdsConnectInfo>();
        match connection.and_then(|connection| connection.peer_cred?.pid()) {
            None => Self::Unknown,
            Some(0) => Self::Invisible,
            Some(pid) => Self::Process(pid),
        }
    }

    /// Fails if the caller has something else than we at this path.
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

/// None if we may not look, or if the process lacks the directory, as a proxy does.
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
