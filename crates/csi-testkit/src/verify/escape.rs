//! Keeps text from drivers and manifests as text, in each format.

/// Escapes control characters with [`csi_identity::printable`].
// Unlike a re-export, a function lets the comparison of releases see that this path still exists.
pub fn printable(text: &str) -> String {
    csi_identity::printable(text)
}

pub(super) fn xml(text: &str) -> String {
    let text = printable(text).replace('&', "&amp;").replace('<', "&lt;");
    text.replace('>', "&gt;").replace('"', "&quot;")
}

/// For text within a line.
pub(super) fn markdown(text: &str) -> String {
    let text = printable(text);
    let mut escaped = String::new();
    for (index, c) in text.char_indices() {
        let is_in_word = || {
            text[..index].ends_with(char::is_alphanumeric)
                && text[index + 1..].starts_with(char::is_alphanumeric)
        };
        if r"\`*[]<>|&~#$".contains(c) || (c == '_' && !is_in_word()) {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    escaped
}

/// A Markdown block that its content cannot close.
pub(super) fn fenced(text: &str) -> String {
    let longest = text.split(|c| c != '`').map(str::len).max().unwrap_or_default();
    let fence = "`".repeat(longest.max(2) + 1);
    format!("{fence}\n{}\n{fence}\n", text.trim_matches('\n'))
}

/// For the message of a workflow command, whose lines are printable already.
pub(super) fn github(text: &str) -> String {
    text.trim_end().replace('%', "%25").replace('\n', "%0A")
}

pub(super) fn github_property(text: &str) -> String {
    github(&printable(text)).replace(':', "%3A").replace(',', "%2C")
}
