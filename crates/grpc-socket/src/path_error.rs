//! Turns the vague error of a system call into a message that names the faulty element of a path.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::process::{getegid, geteuid};

/// Returns a human-readable explanation of the error that a system call has returned for `path`.
///
/// The explanation names the first path element that is missing or is not a directory. For a
/// permission error, it gives the owner and mode of the element that denies access, and the user
/// and group of this process.
pub(crate) fn explain_path_error(path: &Path, error: &io::Error) -> String {
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
    // The elements are checked in the kernel's order, from the root to the path itself.
    let mut elements: Vec<&Path> = path.ancestors().collect();
    elements.reverse();
    let mut last_reachable = Path::new("/");
    for element in elements {
        match fs::metadata(element) {
            Ok(metadata) if element != path && !metadata.is_dir() => {
                return format!("{} is not a directory", element.display());
            }
            Ok(_) => last_reachable = element,
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_denied => {
                return format!("{} does not exist", element.display());
            }
            Err(_) => break,
        }
    }
    match fs::metadata(last_reachable) {
        Ok(metadata) if is_denied => format!(
            "{} has owner {}:{} and mode {:04o}, and this process runs as {}:{}",
            last_reachable.display(),
            metadata.uid(),
            metadata.gid(),
            metadata.mode() & 0o7777,
            geteuid().as_raw(),
            getegid().as_raw(),
        ),
        _ => error.to_string(),
    }
}
