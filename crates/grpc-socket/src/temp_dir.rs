//! Chooses a temporary directory whose path is short enough for sockets.

use std::path::{Path, PathBuf};
use std::{env, fs};

use rustix::fs::{Access, access};

use crate::endpoint::MAX_PATH_LEN;

/// The directories that can replace an unsuitable `TMPDIR`, the shortest first.
const FALLBACKS: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];

/// Returns a directory for temporary sockets, whose paths add up to `added_len` bytes to it.
///
/// The result is [`env::temp_dir`] as an absolute path, if that path is short enough and needs no
/// quoting in a URL or a shell. Otherwise, the result is the first writable one of `/tmp`,
/// `/var/tmp` and `/dev/shm`, if there is one. Other users can write there too, so create a
/// directory of your own in it.
///
/// ```
/// let parent = grpc_socket::temp_dir("/.tmp123456/greeter.sock".len());
/// let directory = tempfile::tempdir_in(parent)?;
/// grpc_socket::Endpoint::from_path(directory.path().join("greeter.sock"))?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn temp_dir(added_len: usize) -> PathBuf {
    let preferred = env::temp_dir();
    choose(fs::canonicalize(&preferred).unwrap_or(preferred), added_len, &FALLBACKS)
}

/// Returns `preferred` if it suits sockets or if no fallback is writable, and otherwise the first
/// writable fallback.
fn choose(preferred: PathBuf, added_len: usize, fallbacks: &[&str]) -> PathBuf {
    let bytes = preferred.as_os_str().as_encoded_bytes();
    let is_plain = bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(byte));
    let is_short = bytes.len().saturating_add(added_len) <= MAX_PATH_LEN;
    if preferred.is_absolute() && is_plain && is_short {
        return preferred;
    }
    let is_writable = |path: &&Path| access(*path, Access::WRITE_OK | Access::EXEC_OK).is_ok();
    fallbacks.iter().map(Path::new).find(is_writable).map_or(preferred, Path::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_replaced_only_if_it_does_not_suit_sockets() {
        let writable = tempfile::tempdir_in(temp_dir(0)).unwrap();
        let fallback = writable.path().to_str().unwrap();
        let missing = format!("{fallback}/missing");
        for (preferred, added_len, expected) in [
            ("/a/b-1.c_", MAX_PATH_LEN - 9, "/a/b-1.c_"),
            ("/a/b-1.c_", MAX_PATH_LEN - 8, fallback),
            ("/a", usize::MAX, fallback),
            ("/a b", 0, fallback),
            ("/100%", 0, fallback),
            ("", 0, fallback),
        ] {
            let chosen = choose(preferred.into(), added_len, &[&missing, fallback]);
            assert_eq!(chosen, Path::new(expected), "{preferred} and {added_len} bytes");
        }
        assert_eq!(choose("/a b".into(), 0, &[&missing]), Path::new("/a b"));
    }
}
