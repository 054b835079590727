//! Collects what one rule finds in all objects.

use std::collections::{BTreeSet, HashSet};
use std::fmt;

use csi_manifests::installation::Driver;
use csi_manifests::workload::{Container, Workload};
use serde_json::Value;

use crate::verify::report::NOT_APPLICABLE;
use crate::verify::{Finding, Location, Notes, Problem, Row, Rule};
use csi_manifests::objects::label;

/// What a finding is about. It is displayed as the name that `--skip` takes.
#[derive(Clone, Debug, Default)]
pub(super) struct FindingCase {
    name: String,
    /// The addresses of an object and of its nested fields, outermost first. They are only compared.
    value_addresses: Vec<*const Value>,
    location: Option<Location>,
    hides_value: bool,
    /// The name in earlier releases, which `--skip` still takes.
    former_name: Option<String>,
    /// What to do, if it is not the rule's fix.
    advice: Option<String>,
    /// The YAML that the advice refers to.
    paste: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct RuleFindings {
    failed: Vec<(FindingCase, String)>,
    gaps: BTreeSet<String>,
    has_passed: bool,
}

impl FindingCase {
    pub(super) fn for_object(object: &Value) -> Self {
        Self::named(label(object), None).located_at(object)
    }

    /// Returns the case of a finding about one container.
    pub(super) fn for_container(workload: &Workload<'_>, container: &Container<'_>) -> Self {
        Self::for_object(workload.object).with_suffix(container.name).located_at(container.spec)
    }

    /// Returns the case of a finding about the service account of a workload.
    pub(super) fn for_service_account(workload: &Workload<'_>) -> Self {
        let Workload { object, pod, .. } = workload;
        Self::for_object(object)
            .located_at(&pod["serviceAccount"])
            .located_at(&pod["serviceAccountName"])
    }

    /// Returns the case of a finding about a driver as a whole.
    pub(super) fn for_driver(driver: Driver<'_>) -> Self {
        let pod = || driver.workloads().next().map(|workload| workload.object);
        Self::named(format!("CSIDriver/{}", driver.name), None)
            .located_at(driver.object.or_else(pod).unwrap_or(&Value::Null))
    }

    pub(super) fn named(name: String, location: Option<Location>) -> Self {
        Self { name, location, ..Self::default() }
    }

    /// Extends the name.
    pub(super) fn with_suffix(self, part: impl fmt::Display) -> Self {
        Self { name: format!("{}/{part}", self.name), ..self }
    }

    /// Points at a value in the object, if the object has that value.
    pub(super) fn located_at(mut self, value: &Value) -> Self {
        self.value_addresses.push(value);
        self
    }

    /// Like `at`, for a value that may be a password.
    pub(super) fn located_at_key(self, value: &Value) -> Self {
        Self { hides_value: true, ..self.located_at(value) }
    }

    /// Points at another object, and keeps the name.
    pub(super) fn located_in(self, object: &Value) -> Self {
        Self { value_addresses: Vec::new(), ..self }.located_at(object)
    }

    pub(super) fn with_fix(self, advice: impl Into<String>, paste: impl Into<String>) -> Self {
        Self { paste: Some(paste.into()), ..self.with_advice(advice) }
    }

    pub(super) fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }

    pub(super) fn with_former_name(self, name: &str) -> Self {
        Self { former_name: Some(name.to_owned()), ..self }
    }
}

impl fmt::Display for FindingCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Commas separate the values of --skip.
        f.write_str(&self.name.replace(',', "_"))
    }
}

impl RuleFindings {
    pub(super) fn pass(&mut self) {
        self.has_passed = true;
    }

    pub(super) fn fail(&mut self, case: FindingCase, message: impl Into<String>) {
        self.failed.push((case, message.into()));
    }

    pub(super) fn fail_if(&mut self, is_wrong: bool, case: FindingCase, message: &str) {
        if is_wrong { self.fail(case, message) } else { self.pass() }
    }

    pub(super) fn not_tested(&mut self, reason: impl Into<String>) {
        self.gaps.insert(reason.into());
    }

    /// A rule passes only if it could test everything that it applies to. An accepted case without a
    /// finding is mentioned, because it is misspelled or no longer needed.
    pub(super) fn into_row(
        mut self,
        rule: &'static Rule,
        accepted: &[&str],
        mut locate: impl FnMut(&[*const Value], bool) -> Option<Location>,
        notes: &mut Notes,
    ) -> Row {
        let mut unused = accepted.to_vec();
        let mut seen = HashSet::new();
        let mut findings = Vec::new();
        for (case, message) in self.failed {
            let name = case.to_string();
            let names_case =
                |entry: &&str| *entry == name || case.former_name.as_deref() == Some(entry);
            unused.retain(|entry| !names_case(entry));
            if accepted.iter().any(names_case) {
                self.gaps.insert(format!("the finding {name} is accepted"));
            } else if seen.insert((
                name.clone(),
                message.clone(),
                case.value_addresses.first().copied(),
            )) {
                findings.push(Finding {
                    case: format!("{}:{name}", rule.id),
                    location: case
                        .location
                        .or_else(|| locate(&case.value_addresses, !case.hides_value)),
                    fix: case.advice.unwrap_or_else(|| rule.fix.to_owned()),
                    paste: case.paste,
                    ..Finding::new(rule, message)
                });
            }
        }
        let remark = (!unused.is_empty())
            .then(|| format!("no finding has the accepted case {}", unused.join(" or ")));
        let gaps: Vec<_> = self.gaps.into_iter().chain(remark.clone()).collect();
        let result = match (Row::from_findings(&findings, "; ").map(|row| row.result), remark) {
            (Some(Err(Problem::Failed(seen))), Some(remark)) => {
                Err(Problem::Failed(format!("{seen} ({remark})")))
            }
            (Some(failed), _) => failed,
            _ if !gaps.is_empty() => Err(Problem::NotTested(gaps.join("; "))),
            _ if self.has_passed => Ok(()),
            _ => Err(Problem::NotTested(NOT_APPLICABLE.to_owned())),
        };
        notes.add(findings);
        notes.gaps.extend(gaps.into_iter().map(|reason| (rule.id, reason)));
        Row { rule, result }
    }
}
