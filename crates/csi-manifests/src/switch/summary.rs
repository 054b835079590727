//! Formats the summary of `switch`, with the notes that need the user's attention first.

/// The lines that the summary of `switch` shows about one workload, by section.
#[derive(Default)]
pub(super) struct WorkloadNotes {
    /// The notes about steps that the user has to take or check.
    pub(super) actions: Vec<String>,
    /// The notes about what stays unchanged, such as a sidecar and the reason why it stays.
    pub(super) unchanged: Vec<String>,
    /// The notes about the changes that `switch` has made.
    pub(super) changes: Vec<String>,
}

/// The title and the notes of one workload in the summary.
pub(super) struct WorkloadSummary {
    /// The heading above the workload's notes, such as `Deployment/csi-controller`.
    pub(super) title: String,
    pub(super) notes: WorkloadNotes,
}

/// The report that tells the user what `switch` has changed, and what the user has to do.
pub(super) struct Summary {
    /// The notes that concern the options or the whole input, and not one workload.
    pub(super) general: Vec<String>,
    pub(super) workloads: Vec<WorkloadSummary>,
}

impl Summary {
    /// Returns the lines to print: the general notes, the required actions, what has not changed,
    /// and the changes.
    pub(super) fn lines(&self) -> Vec<String> {
        [
            self.general.clone(),
            self.section("Needs action:", |notes| &notes.actions),
            self.section("Not changed:", |notes| &notes.unchanged),
            self.section("Changed:", |notes| &notes.changes),
        ]
        .concat()
    }

    /// Formats one section of the summary: the heading, and the selected notes of each workload.
    ///
    /// A section without notes has no lines, not even a heading.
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
