//! Makes untrusted text safe for a terminal.

/// Escapes control characters, so that text from a driver stays in its line and cannot steer a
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

/// Makes a reason fit into a gRPC status and a log line. Some clients refuse long statuses.
pub(crate) fn one_line(text: &str) -> String {
    let mut line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    line.truncate(line.floor_char_boundary(1024));
    line
}
