//! Runs a function in a private mount namespace, where its mounts and unmounts affect nobody else.

use std::path::Path;
use std::{fs, io, panic, thread};

use csi_identity::Mounts;
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount,
};
use rustix::thread::UnshareFlags;

/// Runs `function` on a new thread that has a private copy of the driver's mounts.
///
/// Child processes that the function starts share that copy. The kernel removes the copy
/// afterwards, even if the driver is killed.
pub(crate) fn run_in_private_namespace<T: Send>(
    function: impl FnOnce() -> T + Send,
) -> io::Result<T> {
    let run = || {
        #[expect(deprecated, reason = "only unsound with `FILES`; its successor is unsafe")]
        rustix::thread::unshare(UnshareFlags::NEWNS)?;
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        Ok(function())
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("own-mounts".into()).spawn_scoped(scope, run)?;
        thread.join().unwrap_or_else(|error| panic::resume_unwind(error))
    })
}

/// Runs `function` in a private mount namespace in which only the root filesystem is mounted.
///
/// Files that were opened before the call still work.
pub(crate) fn run_with_only_root_mount<T: Send>(
    function: impl FnOnce() -> T + Send,
) -> io::Result<T> {
    let mounts = Mounts::read()?;
    let root_id = mounts.at(Path::new("/")).map(|root| root.id);
    run_in_private_namespace(|| {
        let children_of_root = mounts
            .iter()
            .filter(|mount| Some(mount.parent) == root_id && Some(mount.id) != root_id);
        for mount in children_of_root.rev() {
            // Several mounts can be stacked at one path.
            while unmount(&mount.point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_ok() {}
        }
        function()
    })
}

/// Runs `function` in a private mount namespace whose `/proc` contains only `table`, as
/// `/proc/mounts` and `/proc/self/mounts`.
pub(crate) fn run_with_mount_table<T: Send>(
    table: &str,
    function: impl FnOnce() -> T + Send,
) -> io::Result<T> {
    run_in_private_namespace(|| {
        mount("tmpfs", "/proc", "tmpfs", MountFlags::empty(), None)?;
        fs::create_dir("/proc/self")?;
        fs::write("/proc/self/mounts", table)?;
        fs::write("/proc/mounts", table)?;
        Ok(function())
    })?
}
