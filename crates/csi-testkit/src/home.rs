//! Creates a separate `HOME` directory for each container of a driver.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The subdirectories that are created as real directories when a separate `HOME` is built for a
/// driver, because drivers create their own directories in them. Other entries are symlinks into
/// the user's `HOME`.
const RECREATED_DIRECTORIES: [&str; 4] = [".config", ".local", ".local/share", ".local/state"];

/// Creates a `HOME` directory with symlinks to the entries of the user's real `HOME`.
///
/// Like a container image, the directory has the user's binaries and settings. Like a new
/// container, it lacks the cache and the files that the previous container created.
pub(crate) fn create(home: &Path) -> io::Result<()> {
    let real_home = env::var_os("HOME").and_then(|path| fs::canonicalize(path).ok());
    for directory in [""].into_iter().chain(RECREATED_DIRECTORIES).map(Path::new) {
        fs::create_dir(home.join(directory))?;
        let Some(real_home) = &real_home else { continue };
        let Ok(entries) = fs::read_dir(real_home.join(directory)) else { continue };
        for entry in entries.flatten() {
            let path = directory.join(entry.file_name());
            if path != Path::new(".cache") && !is_recreated_directory(&path) {
                symlink(entry.path(), home.join(path))?;
            }
        }
    }
    Ok(())
}

/// Returns the relative path of one file or directory that the driver has added to its separate
/// `HOME` directory, or `None` if the driver has added nothing. [`create`] builds that directory.
pub(crate) fn find_new_entry(home: &Path) -> Option<PathBuf> {
    [""].into_iter().chain(RECREATED_DIRECTORIES).find_map(|directory| {
        let entries = fs::read_dir(home.join(directory)).ok()?.flatten();
        let mut paths = entries.map(|entry| Path::new(directory).join(entry.file_name()));
        paths.find(|path| !is_recreated_directory(path) && !home.join(path).is_symlink())
    })
}

fn is_recreated_directory(path: &Path) -> bool {
    RECREATED_DIRECTORIES.iter().any(|directory| path == Path::new(directory))
}
