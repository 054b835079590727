//! Makes untrusted text safe for terminals, log lines and gRPC statuses.

/// Escapes control characters, so that text from a driver cannot add lines or send commands to a
/// terminal.
pub fn printable(text: &str) -> String {
    let escape = |c: char| {
        let reorders = matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        let is_invalid_xml = matches!(c, '\u{fffe}' | '\u{ffff}');
        if c.is_control() || reorders || is_invalid_xml {
            c.escape_default().to_string()
        } else {
            c.into()
        }
    };
    text.chars().map(escape).collect()
}

/// Joins the lines of a text and truncates the result, so that the text fits into a gRPC status and
/// a log line. Some gRPC clients reject long statuses.
pub(crate) fn one_line(text: &str) -> String {
    let mut line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    line.truncate(line.floor_char_boundary(1024));
    line
}
