//! Makes untrusted text safe for terminals, log lines and gRPC statuses.

/// The maximum length of a line, in bytes. It is also the API server's limit for the message of an
/// Event, and some gRPC clients reject longer statuses.
const MAX_LINE_LEN: usize = 1024;

/// The text that replaces the middle of a long line.
const OMISSION_MARK: &str = " [...] ";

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

/// Escapes a text like [`printable`], and shortens it to 1,024 bytes for a log line, an event or a
/// status.
#[doc(hidden)]
pub fn printable_line(text: &str) -> String {
    shorten(printable(text))
}

/// Shortens a text to [`MAX_LINE_LEN`]. The middle of the text is removed, because an error message
/// has its subject at the start and its cause at the end.
pub(crate) fn shorten(line: String) -> String {
    if line.len() <= MAX_LINE_LEN {
        return line;
    }
    let half = (MAX_LINE_LEN - OMISSION_MARK.len()) / 2;
    let head_end = line.floor_char_boundary(half);
    let tail_start = line.ceil_char_boundary(line.len() - half);
    [&line[..head_end], OMISSION_MARK, &line[tail_start..]].concat()
}

/// Returns a [`printable_line`] in which each run of whitespace, such as a line break, is one space.
pub(crate) fn one_line(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    printable_line(&words.join(" "))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn a_printable_line_has_escaped_control_characters_and_lacks_the_middle_of_a_long_text() {
        assert_eq!(printable_line("a\nb\u{1b}[0m ä"), r"a\nb\u{1b}[0m ä");
        assert_eq!(one_line("a\n  b\u{1b}[0m"), r"a b\u{1b}[0m");
        let line = printable_line(&format!("StorageClass {} does not exist", "x".repeat(60_000)));
        assert!(line.starts_with("StorageClass x") && line.ends_with("x does not exist"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_printable_line_has_at_most_1024_bytes_and_no_control_characters(text in "(?s).{0,1500}") {
            let line = printable_line(&text);
            prop_assert!(line.len() <= MAX_LINE_LEN && !line.contains(char::is_control));
            prop_assert_eq!(printable_line(&line), line);
        }
    }
}
