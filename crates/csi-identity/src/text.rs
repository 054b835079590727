//! Makes untrusted text safe for terminals, log lines and gRPC statuses.

/// The maximum length of the text that [`one_line`] returns, in bytes.
const MAX_LINE_LEN: usize = 1024;

/// Escapes control characters, so that text from a driver cannot add lines or send commands to a
/// terminal.
pub fn printable(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        let breaks_or_reorders_text =
            matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        let is_invalid_in_xml = matches!(character, '\u{fffe}' | '\u{ffff}');
        if character.is_control() || breaks_or_reorders_text || is_invalid_in_xml {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Joins the lines of a text and truncates the result, so that the text fits into a gRPC status and
/// a log line. Some gRPC clients reject long statuses.
pub(crate) fn one_line(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    let mut line = words.join(" ");
    line.truncate(line.floor_char_boundary(MAX_LINE_LEN));
    line
}
