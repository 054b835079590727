//! Creates temporary files and directories, with errors that name the directory in `TMPDIR`.

use std::path::Path;
use std::{env, io};

use tempfile::TempDir;

/// Calls `create` with the directory for temporary files, and adds the remedy to its error.
pub(crate) fn in_tmpdir<T>(create: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let parent = env::temp_dir();
    create(&parent).map_err(|error| {
        let message = format!("expected a writable TMPDIR, got {}: {error}", parent.display());
        io::Error::new(error.kind(), message)
    })
}

/// Creates a directory in `TMPDIR`. Its path may be too long for sockets.
pub(crate) fn directory() -> io::Result<TempDir> {
    in_tmpdir(|parent| tempfile::tempdir_in(parent))
}

/// Creates a directory for sockets, whose paths add up to `added_len` bytes to it. The directory is
/// outside of `TMPDIR` if that path does not suit sockets.
pub(crate) fn socket_directory(added_len: usize) -> io::Result<TempDir> {
    // An unusable TMPDIR is reported, whatever the length of its path.
    directory()?;
    tempfile::tempdir_in(grpc_socket::temp_dir("/.tmp123456".len() + added_len))
}
