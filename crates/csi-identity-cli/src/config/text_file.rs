//! Handles what editors put into text files: encodings, comments in JSON, and no-break spaces.

use anyhow::{Context, bail};

/// Decodes the content of a text file in UTF-8 or UTF-16, with or without a byte-order mark.
pub(crate) fn decode(bytes: Vec<u8>) -> anyhow::Result<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<_> = bytes.as_chunks().0.iter().map(|pair| unit(*pair)).collect();
        String::from_utf16(&units).context("the file is no valid UTF-16; save it as UTF-8")
    };
    match *bytes {
        [0xff, 0xfe, ref rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, ref rest @ ..] => utf16(rest, u16::from_be_bytes),
        // YAML starts with an ASCII character.
        [_, 0, ..] => utf16(&bytes, u16::from_le_bytes),
        [0, _, ..] => utf16(&bytes, u16::from_be_bytes),
        _ => match String::from_utf8(bytes) {
            Ok(text) => Ok(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text)),
            Err(error) => {
                let read = &error.as_bytes()[..error.utf8_error().valid_up_to()];
                let line = 1 + read.iter().filter(|byte| **byte == b'\n').count();
                bail!("line {line} is not UTF-8; save the file as UTF-8")
            }
        },
    }
}

/// Replaces each line that starts with `//` by an empty line, if the text is a JSON object.
///
/// Guides print JSON with these comments. Other text is returned unchanged, because a line that
/// starts with `//` can be part of a YAML value.
pub(super) fn without_json_comments(text: String) -> String {
    let lines =
        text.lines().map(|line| if line.trim_start().starts_with("//") { "" } else { line });
    let rest = lines.collect::<Vec<_>>().join("\n");
    if rest.trim_start().starts_with('{') { rest } else { text }
}

/// Returns an error message with the position of the first non-ASCII space. Comments at the end of
/// a line are skipped.
///
/// YAML does not treat a no-break space as whitespace, so the error of the parser points elsewhere.
pub(super) fn find_non_ascii_space(text: &str) -> Option<String> {
    text.lines().enumerate().find_map(|(number, line)| {
        let line = line.split(" #").next()?;
        let column = line.chars().position(|c| c != ' ' && c.is_whitespace() && !c.is_ascii())?;
        let (line, column) = (number + 1, column + 1);
        Some(format!("line {line} column {column}: expected a normal space, got a no-break space"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn removing_comment_lines_keeps_the_json_value(value: String, comment in "[^\n]*") {
            let json = serde_json::json!({"url": format!("//{value}")});
            let text = without_json_comments(format!("//{comment}\n{json:#}\n  //{comment}"));
            assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap(), json);
        }
    }

    #[test]
    fn utf8_and_utf16_are_decoded_with_or_without_a_byte_order_mark() {
        let text = "name: é\n";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for (mark, bytes) in [
            (&b""[..], text.as_bytes()),
            (b"\xef\xbb\xbf", text.as_bytes()),
            (b"\xff\xfe", &little),
            (b"\xfe\xff", &big),
            (b"", &little),
            (b"", &big),
        ] {
            assert_eq!(decode([mark, bytes].concat()).unwrap(), text);
        }
        let error = decode(b"a: 1\nb: \xe9\n".to_vec()).unwrap_err().to_string();
        assert_eq!(error, "line 2 is not UTF-8; save the file as UTF-8");
    }
}
