//! Reads configuration files, with a size limit.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// Reads a whole file of at most `max_mib` MiB. The file may be a pipe or a device.
///
/// Use it for paths that a user gives, so that a wrong path cannot exhaust the memory.
///
/// # Errors
///
/// Returns [`ErrorKind::FileTooLarge`] if the file is larger, and otherwise the errors of
/// [`std::fs::read`]. The messages do not contain the path.
#[doc(hidden)]
pub fn read_limited(path: impl AsRef<Path>, max_mib: u32) -> io::Result<Vec<u8>> {
    let max_bytes = u64::from(max_mib) << 20;
    let mut bytes = Vec::new();
    File::open(path)?.take(max_bytes + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let message = format!("the file is too large: expected at most {max_mib} MiB");
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_limited_reads_a_file_of_exactly_the_size_limit_and_rejects_a_larger_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();
        assert_eq!(read_limited(&file, 1).unwrap().len(), 1 << 20);
        file.as_file().set_len((1 << 20) + 1).unwrap();
        let error = read_limited(&file, 1).unwrap_err();
        assert_eq!(error.to_string(), "the file is too large: expected at most 1 MiB");
        assert_eq!(read_limited("/dev/zero", 1).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }
}
