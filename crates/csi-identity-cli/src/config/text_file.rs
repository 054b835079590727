//! Handles what editors put into a configuration file: comments in JSON, and no-break spaces.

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
}
