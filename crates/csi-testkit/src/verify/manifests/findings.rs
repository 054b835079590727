//! Collects what one rule finds in all objects.

use crate::verify::Problem;

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The case of each finding, and what was seen.
    failed: Vec<(String, String)>,
    not_tested: Vec<String>,
    has_passed: bool,
}

impl Findings {
    pub(super) fn pass(&mut self) {
        self.has_passed = true;
    }

    pub(super) fn fail(&mut self, case: impl Into<String>, seen: impl Into<String>) {
        let finding = (case.into(), seen.into());
        if !self.failed.contains(&finding) {
            self.failed.push(finding);
        }
    }

    pub(super) fn fail_if(&mut self, is_wrong: bool, case: impl Into<String>, seen: &str) {
        if is_wrong { self.fail(case, seen) } else { self.pass() }
    }

    pub(super) fn not_tested(&mut self, reason: impl Into<String>) {
        let reason = reason.into();
        if !self.not_tested.contains(&reason) {
            self.not_tested.push(reason);
        }
    }

    /// A rule passes only if it could test everything that it applies to. An accepted case without a
    /// finding is mentioned, because it is misspelled or no longer needed.
    pub(super) fn into_result(mut self, accepted: &[&str]) -> Result<(), Problem> {
        let is_found = |case: &str| self.failed.iter().any(|(found, _)| found == case);
        let unused: Vec<_> = accepted.iter().copied().filter(|case| !is_found(case)).collect();
        let remark = (!unused.is_empty())
            .then(|| format!("no finding has the accepted case {}", unused.join(" or ")));
        self.not_tested.extend(remark.clone());
        let mut failed = Vec::new();
        for (case, seen) in std::mem::take(&mut self.failed) {
            if accepted.contains(&case.as_str()) {
                self.not_tested(format!("the finding {case} is accepted"));
            } else {
                failed.push(format!("{case}: {seen}"));
            }
        }
        if !failed.is_empty() {
            let remark = remark.map(|remark| format!(" ({remark})")).unwrap_or_default();
            Err(Problem::Failed(failed.join("; ") + &remark))
        } else if !self.not_tested.is_empty() {
            Err(Problem::NotTested(self.not_tested.join("; ")))
        } else if self.has_passed {
            Ok(())
        } else {
            Err(Problem::NotTested("the manifests have nothing that the rule applies to".into()))
        }
    }
}
