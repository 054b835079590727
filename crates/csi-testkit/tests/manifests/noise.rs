//! Changes a sample file in ways that must not change its meaning. The tests of classes and of the
//! CLI include this file too.

use fastrand::Rng;

/// Adds comments, anchors and blank lines to YAML whose values each fit into one line. Then applies
/// [`with_line_noise`].
pub(crate) fn with_yaml_noise(yaml: &str, random: &mut Rng) -> String {
    let mut text = String::new();
    for (index, line) in yaml.lines().enumerate() {
        let has_anchor = line.contains(['&', '*']);
        let field = line.split_once(": ").or(line.strip_suffix(':').map(|key| (key, "")));
        match field {
            Some((key, value)) if !has_anchor && !key.contains(['"', '#']) && random.bool() => {
                text += &format!("{key}: &anchor{index} {value}");
            }
            _ => text += line,
        }
        text += if random.u8(..4) == 0 { " # it's {a: [comment\n" } else { "\n" };
    }
    with_line_noise(&text, random)
}

/// Adds blank lines and blocks of comment lines. May also use CRLF, and add byte-order marks at the
/// start and after `---`, as in files that were joined.
pub(crate) fn with_line_noise(clean: &str, random: &mut Rng) -> String {
    let mark = if random.bool() { "\u{feff}" } else { "" };
    let mut text = mark.to_owned();
    for line in clean.lines() {
        match random.u8(..6) {
            0 => text += &"\n".repeat(random.usize(1..4)),
            1 => text += &format!("{}# - 类: \"&a *b\n", " ".repeat(random.usize(..12))),
            2 => text += &"# key: value\n".repeat(random.usize(30..130)),
            _ => {}
        }
        text += &format!("{line}\n{}", if line == "---" { mark } else { "" });
    }
    if random.bool() { text.replace('\n', "\r\n") } else { text }
}
