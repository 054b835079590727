//! Reads users' files, with a size limit, and decodes their text.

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

/// Reads a whole text file of at most `max_mib` MiB.
///
/// # Errors
///
/// Returns the errors of [`read_limited`] and [`decode_text`].
#[doc(hidden)]
pub fn read_text(path: impl AsRef<Path>, max_mib: u32) -> io::Result<String> {
    decode_text(&read_limited(path, max_mib)?)
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark, which PowerShell writes. The mark is removed.
///
/// # Errors
///
/// Returns [`ErrorKind::InvalidData`] for any other content.
#[doc(hidden)]
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let (text, _, had_errors) = encoding_rs::UTF_8.decode(bytes);
    // No text has a zero character, but the decoder accepts it, as in UTF-16 without a mark.
    if had_errors || text.contains('\0') {
        let message = "expected text in UTF-8, or in UTF-16 with a byte-order mark";
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_utf8_and_utf16_with_a_byte_order_mark_are_decoded() {
        for bytes in [
            &b"a\xc3\xa9"[..],
            b"\xef\xbb\xbfa\xc3\xa9",
            b"\xff\xfea\0\xe9\0",
            b"\xfe\xff\0a\0\xe9",
        ] {
            assert_eq!(decode_text(bytes).unwrap(), "aé");
        }
        for (what, bytes) in [
            ("Latin-1", &b"a\xe9"[..]),
            ("UTF-16 without a mark", b"a\0b\0"),
            ("truncated UTF-16", b"\xff\xfea\0b"),
            ("UTF-32", b"\xff\xfe\0\0a\0\0\0"),
        ] {
            let error = decode_text(bytes).expect_err(what).to_string();
            assert_eq!(error, "expected text in UTF-8, or in UTF-16 with a byte-order mark");
        }
    }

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
