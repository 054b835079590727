//! Notices that a mounted directory was deleted on the host.
//!
//! The mount still leads to the deleted directory, in which no file can be created. Only a
//! restarted container mounts the directory that has replaced the deleted directory.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::sleep;

/// How often the directory of a socket is checked. inotify reports the deletion of a directory only
/// after its last mount is gone.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns whether `directory` is a mount of a directory that was deleted. Such a directory has a
/// link count of zero.
pub(super) fn is_deleted_directory(directory: &Path) -> bool {
    fs::metadata(directory).is_ok_and(|metadata| metadata.is_dir() && metadata.nlink() == 0)
}

/// Waits until the path `socket` leads into a deleted directory while `is_socket_needed` returns
/// true. Returns that directory.
pub(super) async fn wait_for_deleted_directory(
    socket: &Path,
    is_socket_needed: impl Fn() -> bool,
) -> PathBuf {
    loop {
        sleep(POLL_INTERVAL).await;
        if is_socket_needed()
            && let Some(existing_part) = socket.ancestors().find(|path| path.exists())
            && is_deleted_directory(existing_part)
        {
            return existing_part.to_owned();
        }
    }
}
