//! Formats the summary that the command `csi-identity switch` prints, with the notes that need the
//! user's attention first.

/// The messages about one workload in the report that `csi-identity switch` prints, by section.
#[derive(Default)]
pub(super) struct WorkloadNotes {
    /// The messages about steps that the user has to take or check after the sidecars are replaced.
    pub(super) actions: Vec<String>,
    /// The messages about what stays unchanged, such as a sidecar that cannot be replaced, with the
    /// reason.
    pub(super) unchanged: Vec<String>,
    /// The messages about the changes that `csi-identity switch` has made to the workload.
    pub(super) changes: Vec<String>,
}

/// The heading and the messages for one workload in the report that `csi-identity switch` prints.
pub(super) struct WorkloadSummary {
    /// The heading above the messages about a workload, such as `Deployment/csi-controller`.
    pub(super) title: String,
    pub(super) notes: WorkloadNotes,
}

/// The report that tells the user what the command `csi-identity switch` has changed, and what the
/// user still has to do.
pub(super) struct Summary {
    /// The messages that concern the command-line options or the whole input, and not one workload.
    pub(super) general: Vec<String>,
    pub(super) workloads: Vec<WorkloadSummary>,
}

impl Summary {
    /// Returns the lines of the report for the user: first the general messages, and then the
    /// sections "Needs action", "Not changed" and "Changed".
    pub(super) fn lines(&self) -> Vec<String> {
        [
            self.general.clone(),
            self.section("Needs action:", |notes| &notes.actions),
            self.section("Not changed:", |notes| &notes.unchanged),
            self.section("Changed:", |notes| &notes.changes),
        ]
        .concat()
    }

    /// Formats one section of the report for the user: `heading`, followed by the messages that
    /// `select_notes` picks for each workload.
    ///
    /// A section without messages has no lines, not even a heading.
    fn section(&self, heading: &str, select_notes: fn(&WorkloadNotes) -> &[String]) -> Vec<String> {
        let mut lines = Vec::new();
        for WorkloadSummary { title, notes } in &self.workloads {
            let selected = select_notes(notes);
            if !selected.is_empty() {
                lines.push(format!("  {title}"));
                lines.extend(selected.iter().map(|note| format!("    {note}")));
            }
        }
        if !lines.is_empty() {
            lines.insert(0, heading.to_owned());
        }
        lines
    }
}
