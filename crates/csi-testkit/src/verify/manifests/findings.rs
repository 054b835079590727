//! Collects the findings of one rule in all objects, and turns them into a row of the report.
//!
//! The case of a finding is the name by which `--skip` can suppress (accept) the finding.
//! [`FindingCase`] holds that name, with the location and the fix. A gap is a reason why the rule
//! could not test an object.

use std::collections::{BTreeSet, HashSet};
use std::fmt;

use csi_manifests::installation::Driver;
use csi_manifests::workload::{Container, Workload};
use serde_json::Value;

use crate::verify::report::NOT_APPLICABLE;
use crate::verify::{Finding, Location, Notes, Problem, Row, Rule};
use csi_manifests::objects::kind_and_name;

/// The details of one finding in the manifests: the name by which `--skip` can suppress the
/// finding, its location in the YAML, and its fix. `Display` shows the name.
#[derive(Clone, Debug, Default)]
pub(super) struct FindingCase {
    /// The name by which `--skip` can suppress the finding, such as `Deployment/controller/leases`.
    name: String,
    /// The memory addresses of an object and of its nested fields, outermost first. They identify
    /// the location of the finding, and are only compared, never dereferenced.
    value_addresses: Vec<*const Value>,
    /// The file position of the finding, if it is already known. If this is `None`, the position is
    /// looked up later from the YAML values in `value_addresses`.
    location: Option<Location>,
    /// Whether the report shows only the key at the location, because the value may be a password.
    hides_value: bool,
    /// The advice on how to fix this particular finding, or `None` to show the rule's default
    /// advice.
    advice: Option<String>,
    /// The YAML that the user can paste into the manifests to follow the advice.
    paste: Option<String>,
}

/// The results that one rule has collected from all objects in the manifests.
#[derive(Debug, Default)]
pub(super) struct RuleFindings {
    /// The findings of the rule, each with its `--skip` name and location, and its message.
    failed: Vec<(FindingCase, String)>,
    /// The reasons why the rule could not test some objects.
    gaps: BTreeSet<String>,
    /// Whether at least one object has passed the rule.
    has_passed: bool,
}

impl FindingCase {
    /// Returns the `--skip` name and the YAML location for a finding about one Kubernetes object.
    pub(super) fn for_object(object: &Value) -> Self {
        Self::named(kind_and_name(object), None).located_at(object)
    }

    /// Returns the `--skip` name and the YAML location for a finding about one container.
    pub(super) fn for_container(workload: &Workload<'_>, container: &Container<'_>) -> Self {
        Self::for_object(workload.object).with_suffix(container.name).located_at(container.spec)
    }

    /// Returns the `--skip` name and the YAML location for a finding about the service account of a
    /// workload.
    pub(super) fn for_service_account(workload: &Workload<'_>) -> Self {
        let Workload { object, pod_spec, .. } = workload;
        Self::for_object(object)
            .located_at(&pod_spec["serviceAccount"])
            .located_at(&pod_spec["serviceAccountName"])
    }

    /// Returns the `--skip` name and the YAML location for a finding about a driver as a whole.
    pub(super) fn for_driver(driver: Driver<'_>) -> Self {
        let pod = || driver.workloads().next().map(|workload| workload.object);
        Self::named(format!("CSIDriver/{}", driver.name), None)
            .located_at(driver.object.or_else(pod).unwrap_or(&Value::Null))
    }

    /// Returns the details of a finding with this `--skip` name and file position. Use this for a
    /// finding that is not about a parsed Kubernetes object.
    pub(super) fn named(name: String, location: Option<Location>) -> Self {
        Self { name, location, ..Self::default() }
    }

    /// Appends `/suffix` to the name by which `--skip` can suppress the finding.
    pub(super) fn with_suffix(self, suffix: impl fmt::Display) -> Self {
        Self { name: format!("{}/{suffix}", self.name), ..self }
    }

    /// Makes the finding point to this YAML value inside its Kubernetes object. The location does
    /// not change if the object lacks the value.
    pub(super) fn located_at(mut self, value: &Value) -> Self {
        self.value_addresses.push(value);
        self
    }

    /// Makes the finding point to a YAML value that may be a password. The report then shows only
    /// the key, without the value.
    pub(super) fn located_at_key(self, value: &Value) -> Self {
        Self { hides_value: true, ..self.located_at(value) }
    }

    /// Makes the finding point to another Kubernetes object. The finding keeps its `--skip` name.
    pub(super) fn located_in(self, object: &Value) -> Self {
        Self { value_addresses: Vec::new(), ..self }.located_at(object)
    }

    /// Sets the advice on how to fix this finding, and the YAML that the user can paste. The advice
    /// replaces the rule's default advice.
    pub(super) fn with_fix(self, advice: impl Into<String>, paste: impl Into<String>) -> Self {
        Self { paste: Some(paste.into()), ..self.with_advice(advice) }
    }

    /// Sets the advice on how to fix this finding, which replaces the rule's default advice.
    pub(super) fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }
}

impl fmt::Display for FindingCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The name must not contain commas, because they separate the values of --skip.
        f.write_str(&self.name.replace(',', "_"))
    }
}

impl RuleFindings {
    /// Records that an object has passed the rule.
    pub(super) fn pass(&mut self) {
        self.has_passed = true;
    }

    /// Records a finding.
    pub(super) fn fail(&mut self, case: FindingCase, message: impl Into<String>) {
        self.failed.push((case, message.into()));
    }

    /// Records a finding if `is_wrong` is true, and a pass otherwise.
    pub(super) fn fail_if(&mut self, is_wrong: bool, case: FindingCase, message: &str) {
        if is_wrong { self.fail(case, message) } else { self.pass() }
    }

    /// Records why the rule could not test an object.
    pub(super) fn not_tested(&mut self, reason: impl Into<String>) {
        self.gaps.insert(reason.into());
    }

    /// Returns the rule's result for the report. Adds the rule's findings to `notes`, and also the
    /// reasons why some objects could not be tested.
    ///
    /// `accepted` has the names of the findings that the user has suppressed with `--skip`. The
    /// result warns about a name that matches no finding, because the name is misspelled or no
    /// longer needed. The rule passes only if it could test every object that it applies to.
    pub(super) fn into_row(
        mut self,
        rule: &'static Rule,
        accepted: &[&str],
        locate: impl Fn(&[*const Value], bool) -> Option<Location>,
        notes: &mut Notes,
    ) -> Row {
        let mut unused = accepted.to_vec();
        let mut reported = HashSet::new();
        let mut findings = Vec::new();
        for (case, message) in self.failed {
            let name = case.to_string();
            unused.retain(|entry| *entry != name);
            if accepted.contains(&name.as_str()) {
                self.gaps.insert(format!("the finding {name} is accepted"));
            } else if reported.insert((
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
        let remark = if unused.is_empty() {
            None
        } else {
            Some(format!("no finding has the accepted case {}", unused.join(" or ")))
        };
        let gaps: Vec<_> = self.gaps.into_iter().chain(remark.clone()).collect();
        let result = if let Some(mut row) = Row::from_findings(&findings, "; ") {
            if let Some(remark) = remark
                && let Err(Problem::Failed(message)) = &mut row.result
            {
                *message = format!("{message} ({remark})");
            }
            row.result
        } else if !gaps.is_empty() {
            Err(Problem::NotTested(gaps.join("; ")))
        } else if self.has_passed {
            Ok(())
        } else {
            Err(Problem::NotTested(NOT_APPLICABLE.to_owned()))
        };
        notes.add(findings);
        notes.gaps.extend(gaps.into_iter().map(|reason| (rule.id, reason)));
        Row { rule, result }
    }
}
