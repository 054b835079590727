//! Builds the path for a volume ID, and rejects an ID that would lead out of the driver's
//! directory.

use std::path::{Path, PathBuf};

use tonic::Status;

/// Returns the path `dir/id` for the name or ID of a volume, after checking that `id` is a safe
/// file name.
///
/// # Errors
///
/// INVALID_ARGUMENT if `id` is empty, has more than 200 bytes, contains `/` or NUL, or begins with
/// a dot. So a driver can use names that begin with a dot for work in progress.
///
/// ```
/// # use std::path::Path;
/// assert_eq!(csi_volumes::path_in("/data", "pvc-1")?, Path::new("/data/pvc-1"));
/// assert!(csi_volumes::path_in("/data", "../etc").is_err());
/// # Ok::<(), tonic::Status>(())
/// ```
pub fn path_in(dir: impl AsRef<Path>, id: &str) -> Result<PathBuf, Status> {
    if id.is_empty() || id.len() > 200 || id.starts_with('.') || id.contains(['/', '\0']) {
        let expected = "1 to 200 bytes without '/', and no '.' at the start";
        return Err(Status::invalid_argument(format!("invalid name {id:?}: expected {expected}")));
    }
    Ok(dir.as_ref().join(id))
}
