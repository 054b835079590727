//! Escapes text from drivers and manifests, so that no report format reads it as markup.

use csi_identity::printable;

/// Escapes text for an XML element or attribute.
pub(super) fn xml(text: &str) -> String {
    let text = printable(text).replace('&', "&amp;").replace('<', "&lt;");
    text.replace('>', "&gt;").replace('"', "&quot;")
}

/// Escapes text for use inside one line of Markdown.
pub(super) fn markdown(text: &str) -> String {
    let text = printable(text);
    let mut escaped = String::new();
    for (index, character) in text.char_indices() {
        let is_in_word = || {
            text[..index].ends_with(char::is_alphanumeric)
                && text[index + 1..].starts_with(char::is_alphanumeric)
        };
        if r"\`*[]<>|&~#$".contains(character) || (character == '_' && !is_in_word()) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// Puts text into a Markdown code block, with a fence that is longer than any run of backticks in
/// the text.
pub(super) fn fenced(text: &str) -> String {
    let longest = text.split(|character| character != '`').map(str::len).max().unwrap_or_default();
    let fence = "`".repeat(longest.max(2) + 1);
    format!("{fence}\n{}\n{fence}\n", text.trim_matches('\n'))
}

/// Escapes the message of a GitHub Actions workflow command. The caller must already have escaped
/// the control characters in each line.
pub(super) fn github(text: &str) -> String {
    text.trim_end().replace('%', "%25").replace('\n', "%0A")
}

/// Escapes a property of a GitHub Actions workflow command, such as the file name.
pub(super) fn github_property(text: &str) -> String {
    github(&printable(text)).replace(':', "%3A").replace(',', "%2C")
}
