//! Prints the report of `doctor`: each problem with its fix, the evidence, and the skipped checks.

use std::io::{self, Write};

use serde_json::json;

use super::diagnosis::Finding;
use super::observations::NodeObservations;
use crate::output::{OutputFormat, printable, write_json};

/// Writes the findings of `doctor` as text or JSON. `driver` is the driver that the user named.
pub(super) fn write_report(
    out: &mut dyn Write,
    format: OutputFormat,
    facts: &NodeObservations,
    driver: Option<&str>,
    findings: &[Finding],
) -> io::Result<()> {
    let of_cluster = facts.cluster.iter().flat_map(|cluster| &cluster.unchecked);
    let mut unchecked: Vec<_> = facts.unchecked.iter().chain(of_cluster).cloned().collect();
    if !findings.is_empty() {
        // One mistake hides others of the same driver.
        unchecked.insert(
            0,
            "problems that this one may hide; run doctor again after the fix".to_owned(),
        );
    }
    let notes = facts.compatibility_notes();
    if format == OutputFormat::Json {
        let kubelet = json!({ "pid": facts.kubelet.pid, "root_dir": facts.kubelet.root });
        return write_json(
            out,
            &json!({
                "findings": findings,
                "kubelet": kubelet,
                "drivers": facts.driver_names(),
                "notes": notes,
                "unchecked": unchecked,
            }),
        );
    }
    let mut line = |text: &str| writeln!(out, "{}", printable(text));
    match findings {
        [] => {
            let drivers = facts.driver_names().into_iter().collect::<Vec<_>>().join(", ");
            line(&format!("No problem found with {} on this node.", driver.unwrap_or(&drivers)))?;
            line("")?;
            line(&format!("- {}", facts.kubelet_evidence()))?;
        }
        [first, others @ ..] => {
            line(&first.problem)?;
            line(&first.fix)?;
            line("")?;
            for evidence in &first.evidence {
                line(&format!("- {evidence}"))?;
            }
            for other in others {
                line("")?;
                line(&format!("Also: {}", other.problem))?;
                line(&other.fix)?;
            }
        }
    }
    for (title, texts) in [("Good to know", notes), ("Not checked", unchecked)] {
        if !texts.is_empty() {
            line("")?;
            line(&format!("{title}:"))?;
            texts.iter().try_for_each(|text| line(&format!("- {text}")))?;
        }
    }
    Ok(())
}
