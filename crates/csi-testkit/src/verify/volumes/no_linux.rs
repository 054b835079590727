//! Replaces `linux.rs` on other systems, where the rules with volumes can be listed but not run.

use std::io;
use std::path::{Path, PathBuf};

pub(super) fn require_linux() -> io::Result<()> {
    unsupported()
}

pub(super) fn separate_mounts(_: &Path) -> io::Result<()> {
    unsupported()
}

pub(super) fn stop_propagation(_: &Path) -> io::Result<()> {
    unsupported()
}

pub(super) fn unmount_lazily(_: &Path) -> io::Result<()> {
    unsupported()
}

pub(super) fn sysfs_directory(_: u64) -> Option<PathBuf> {
    None
}

pub(super) fn sync_filesystem(_: &Path) -> io::Result<()> {
    unsupported()
}

pub(super) fn is_noexec(_: &Path) -> io::Result<bool> {
    unsupported()
}

pub(super) fn root_of_server(_: &csi_identity::Endpoint) -> Option<String> {
    None
}

pub(super) fn filesystem_magic(_: &Path) -> io::Result<u32> {
    unsupported()
}

fn unsupported<T>() -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "testing with volumes needs Linux"))
}
