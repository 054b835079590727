//! Handles what editors put into text files: encodings, comments in JSON, and no-break spaces.

use anyhow::{Context, bail};

/// Decodes the content of a text file in UTF-8 or UTF-16, with or without a byte-order mark.
pub(crate) fn decode(bytes: Vec<u8>) -> anyhow::Result<String> {
    match *bytes {
        [0xff, 0xfe, ref rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, ref rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        // YAML starts with an ASCII character, so a zero byte reveals UTF-16 and its byte order.
        [_, 0, ..] => decode_utf16(&bytes, u16::from_le_bytes),
        [0, _, ..] => decode_utf16(&bytes, u16::from_be_bytes),
        _ => decode_utf8(bytes),
    }
}

/// Decodes UTF-16 text. `to_code_unit` determines the byte order.
fn decode_utf16(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> anyhow::Result<String> {
    let (pairs, _) = bytes.as_chunks();
    let code_units: Vec<_> = pairs.iter().map(|pair| to_code_unit(*pair)).collect();
    String::from_utf16(&code_units).context("the file is no valid UTF-16; save it as UTF-8")
}

/// Decodes UTF-8 text and removes a byte-order mark. An error names the first invalid line.
fn decode_utf8(bytes: Vec<u8>) -> anyhow::Result<String> {
    match String::from_utf8(bytes) {
        Ok(text) => Ok(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text)),
        Err(error) => {
            let valid_bytes = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            let line = 1 + valid_bytes.iter().filter(|byte| **byte == b'\n').count();
            bail!("line {line} is not UTF-8; save the file as UTF-8")
        }
    }
}

/// Replaces each line that starts with `//` by an empty line, if the text is a JSON object.
///
/// Users copy JSON with `//` comments from tutorials. Other text is returned unchanged, because a
/// line that starts with `//` can be part of a YAML value.
pub(super) fn without_json_comments(text: String) -> String {
    let lines =
        text.lines().map(|line| if line.trim_start().starts_with("//") { "" } else { line });
    let uncommented = lines.collect::<Vec<_>>().join("\n");
    if uncommented.trim_start().starts_with('{') { uncommented } else { text }
}

/// Returns an error message with the position of the first non-ASCII space. Comments at the end of
/// a line are skipped.
///
/// YAML does not treat a no-break space as whitespace, so the error of the parser points elsewhere.
pub(super) fn find_non_ascii_space(text: &str) -> Option<String> {
    let is_non_ascii_space = |character: char| character.is_whitespace() && !character.is_ascii();
    text.lines().enumerate().find_map(|(line_index, line)| {
        let before_comment = line.split(" #").next()?;
        let column = before_comment.chars().position(is_non_ascii_space)? + 1;
        let line = line_index + 1;
        Some(format!("line {line} column {column}: expected a normal space, got a no-break space"))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn removing_comment_lines_from_a_json_config_file_does_not_change_its_values(value: String, comment in "[^\n]*") {
            let json = serde_json::json!({"url": format!("//{value}")});
            let text = without_json_comments(format!("//{comment}\n{json:#}\n  //{comment}"));
            assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap(), json);
        }
    }

    #[test]
    fn text_files_in_utf8_and_utf16_are_decoded_with_or_without_a_byte_order_mark() {
        let text = "name: é\n";
        let little_endian: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for (byte_order_mark, bytes) in [
            (&b""[..], text.as_bytes()),
            (b"\xef\xbb\xbf", text.as_bytes()),
            (b"\xff\xfe", &little_endian),
            (b"\xfe\xff", &big_endian),
            (b"", &little_endian),
            (b"", &big_endian),
        ] {
            assert_eq!(decode([byte_order_mark, bytes].concat()).unwrap(), text);
        }
        let error = decode(b"a: 1\nb: \xe9\n".to_vec()).unwrap_err().to_string();
        assert_eq!(error, "line 2 is not UTF-8; save the file as UTF-8");
    }
}
