//! Reads users' files, with a size limit, and decodes their text.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs::DecoderResult;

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
/// Returns [`ErrorKind::InvalidData`] for any other content. The message names the line.
#[doc(hidden)]
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let mut decoder = encoding_rs::UTF_8.new_decoder();
    let capacity = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
    let mut text = String::with_capacity(capacity.unwrap_or_default());
    let (result, _) = decoder.decode_to_string_without_replacement(bytes, &mut text, true);
    // No text has a zero character, but the decoder accepts it, as in UTF-16 without a mark.
    let valid_text = text.split('\0').next().unwrap_or_default();
    if result != DecoderResult::InputEmpty || valid_text.len() < text.len() {
        let line = valid_text.split('\n').count();
        let message = format!(
            "expected text in UTF-8, or in UTF-16 with a byte-order mark, got other bytes in \
             line {line}"
        );
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    text.shrink_to_fit();
    Ok(text)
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
        for (what, bytes, line) in [
            ("Latin-1", &b"\xef\xbf\xbd\r\n\na\xe9\n"[..], 3),
            ("UTF-16 without a mark", b"a\0\n\0", 1),
            ("truncated UTF-16", b"\xff\xfe\n\0b", 2),
            ("UTF-32", b"\xff\xfe\0\0a\0\0\0", 1),
        ] {
            let error = decode_text(bytes).expect_err(what).to_string();
            let expected = "expected text in UTF-8, or in UTF-16 with a byte-order mark";
            assert_eq!(error, format!("{expected}, got other bytes in line {line}"));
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
