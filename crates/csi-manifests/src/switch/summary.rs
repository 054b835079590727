//! Sorts the lines of the summary, so that the user first reads what needs attention.

/// What the user has to know about one workload.
#[derive(Default)]
pub(super) struct WorkloadNotes {
    /// What the user has to do or check.
    pub(super) actions: Vec<String>,
    /// The sidecars that stay, each with the reason.
    pub(super) unchanged: Vec<String>,
    pub(super) changes: Vec<String>,
}

pub(super) struct Summary {
    /// The lines about the options or the whole input.
    pub(super) general: Vec<String>,
    /// The title of each workload, and its notes.
    pub(super) workloads: Vec<(String, WorkloadNotes)>,
}

impl Summary {
    pub(super) fn lines(&self) -> Vec<String> {
        [
            self.general.clone(),
            self.section("Needs action:", |notes| &notes.actions),
            self.section("Not changed:", |notes| &notes.unchanged),
            self.section("Changed:", |notes| &notes.changes),
        ]
        .concat()
    }

    /// Returns no lines if no workload has a note of this kind.
    fn section(&self, heading: &str, select: fn(&WorkloadNotes) -> &[String]) -> Vec<String> {
        let mut lines = Vec::new();
        for (title, notes) in &self.workloads {
            if !select(notes).is_empty() {
                lines.push(format!("  {title}"));
                lines.extend(select(notes).iter().map(|note| format!("    {note}")));
            }
        }
        if !lines.is_empty() {
            lines.insert(0, heading.to_owned());
        }
        lines
    }
}
