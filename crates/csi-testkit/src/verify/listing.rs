//! Lists the rules for `verify --list`.

use super::Rule;

pub(super) fn as_text(subjects: &[(&str, Vec<&Rule>)]) -> String {
    let mut out = String::new();
    for (subject, rules) in subjects {
        out += &format!("{subject}\n");
        for Rule { id, severity, title, .. } in rules {
            out += &format!("  {id}  {severity:<6}  {title}\n");
        }
    }
    out
}

pub(super) fn as_markdown(subjects: &[(&str, Vec<&Rule>)]) -> String {
    let mut out = String::from("# Rules\n");
    for (subject, rules) in subjects {
        out += &format!("\n## {subject}\n");
        for Rule { id, severity, title, source, reason, fix, .. } in rules {
            out += &format!("\n### {id}: {title}\n\n{severity}. {reason}\n\n");
            out += &format!("Fix: {fix}\n\nSource: {source}.\n");
        }
    }
    out
}
