//! Formats the summary that the command `csi-identity switch` prints, with the notes that need the
//! user's attention first.

const HEADINGS: [&str; 3] = ["Needs action:", "Not changed:", "Changed:"];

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

/// The report that tells the user what the command `csi-identity switch` has changed, and what the
/// user still has to do.
pub(super) struct Summary {
    /// The messages that concern the command-line options or the whole input, and not one workload.
    general: Vec<String>,
    /// The lines below each of the `HEADINGS`.
    sections: [Vec<String>; 3],
}

impl Summary {
    pub(super) fn new(general: Vec<String>) -> Self {
        Self { general, sections: Default::default() }
    }

    /// Adds the messages about a workload below its title, such as `Deployment/csi-controller`.
    pub(super) fn add(&mut self, title: &str, notes: WorkloadNotes) {
        let WorkloadNotes { actions, unchanged, changes } = notes;
        for (lines, messages) in self.sections.iter_mut().zip([actions, unchanged, changes]) {
            if !messages.is_empty() {
                lines.push(["  ", title].concat());
                lines.extend(messages.iter().map(|message| ["    ", message].concat()));
            }
        }
    }

    /// Returns the general messages, followed by each section that has messages.
    pub(super) fn into_lines(self) -> Vec<String> {
        let mut all_lines = self.general;
        for (heading, lines) in HEADINGS.into_iter().zip(self.sections) {
            if !lines.is_empty() {
                all_lines.push(heading.to_owned());
                all_lines.extend(lines);
            }
        }
        all_lines
    }
}
