//! Lists the rules for `verify --list`, `explain` and the reference page.

use super::escape::markdown;
use super::{RULES, Rule, manifests, volumes};

/// A selection of rules, grouped by subject, that can be printed as a list or a reference page.
#[derive(Clone, Debug)]
pub struct Listing(Vec<(&'static str, Vec<&'static Rule>)>);

impl Listing {
    /// Selects the rules for which `is_wanted` returns true, from all rules for drivers, manifests
    /// and volumes.
    pub fn new(is_wanted: impl Fn(&Rule) -> bool) -> Self {
        let mut subjects =
            Vec::from(RULES.map(|(subject, rules)| (subject, Vec::from_iter(rules))));
        subjects.push(("Manifests, with --manifests", manifests::rules().collect()));
        subjects.push(("Volumes, with --volumes", volumes::rules().collect()));
        subjects.retain_mut(|(_, rules)| {
            rules.retain(|rule| is_wanted(rule));
            !rules.is_empty()
        });
        Self(subjects)
    }

    /// Returns the selected rules.
    pub fn rules(&self) -> impl Iterator<Item = &'static Rule> {
        self.0.iter().flat_map(|(_, rules)| rules).copied()
    }

    /// Returns a list with the ID, severity and title of each selected rule.
    pub fn text(&self) -> String {
        let mut out = String::new();
        for (subject, rules) in &self.0 {
            out += &format!("{subject}\n");
            for Rule { id, severity, title, .. } in rules {
                out += &format!("  {id}  {severity:<6}  {title}\n");
            }
        }
        out
    }

    /// Returns a Markdown page that explains each selected rule.
    pub fn markdown(&self) -> String {
        let mut out = String::from(
            "# Rules\n\n`csi-identity verify --list --format markdown` generates this page.\n",
        );
        for (subject, rules) in &self.0 {
            out += &format!("\n## {subject}\n");
            for Rule { id, severity, title, source, reason, fix, .. } in rules {
                let [title, source, reason, fix] =
                    [title, source, reason, fix].map(|text| markdown(text));
                out += &format!("\n### {id}: {title}\n\n{severity}. {reason}\n\n");
                out += &format!("Fix: {fix}\n\nSource: {source}.\n");
            }
        }
        out
    }
}
