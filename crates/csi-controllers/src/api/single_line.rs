//! Makes text from users, drivers and servers safe for a log line, an event or a status.

/// The API server's size limit for the message of an Event.
const MAX_BYTES: usize = 1024;
const OMISSION_MARK: &str = " [...] ";

/// Escapes line breaks and other control characters, and shortens a long text to [`MAX_BYTES`].
///
/// The middle of the text is removed, because an error message has its subject at the start and its
/// cause at the end.
pub(crate) fn to_single_line(text: &str) -> String {
    let mut line = String::new();
    for character in text.chars() {
        if character.is_control() || matches!(character, '\u{2028}' | '\u{2029}') {
            line.extend(character.escape_default());
        } else {
            line.push(character);
        }
    }
    if line.len() <= MAX_BYTES {
        return line;
    }
    let half = (MAX_BYTES - OMISSION_MARK.len()) / 2;
    let head_end = line.floor_char_boundary(half);
    let tail_start = line.ceil_char_boundary(line.len() - half);
    [&line[..head_end], OMISSION_MARK, &line[tail_start..]].concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn formatting_a_message_as_one_line_escapes_control_characters_and_cuts_the_middle_of_long_text()
     {
        assert_eq!(to_single_line("a\nb\u{1b}[0m ä"), r"a\nb\u{1b}[0m ä");
        let line = to_single_line(&format!("StorageClass {} does not exist", "x".repeat(60_000)));
        assert!(line.starts_with("StorageClass x") && line.ends_with("x does not exist"));
    }

    proptest! {
        #[test]
        fn formatting_any_message_as_one_line_gives_at_most_1024_bytes_and_no_control_characters(text in "(?s).{0,1500}") {
            let line = to_single_line(&text);
            prop_assert!(line.len() <= MAX_BYTES && !line.contains(char::is_control));
            prop_assert_eq!(to_single_line(&line), line);
        }
    }
}
