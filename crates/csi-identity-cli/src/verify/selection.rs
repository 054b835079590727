//! Implements `--only` and `--skip`, which select the rules and cases that `verify` tests.
//!
//! A *rule* is one conformance requirement, with an ID such as `CSI-ID-301`. A *case* is one
//! situation in which a rule is tested, such as `snapshot`. The *basic rules* call the driver
//! without creating volumes.

use anyhow::bail;
use csi_testkit::Report;
use csi_testkit::verify::{Listing, Problem, RULES, Rule, manifests, volumes};

#[derive(Debug, clap::Args)]
#[command(about = None, long_about = None)]
pub(super) struct RuleSelection {
    /// Check only these rules, such as CSI-ID-243; with --volumes, add :CASE to run only one test case of a rule
    #[arg(long, value_name = "RULE[:CASE],...", value_delimiter = ',', value_parser = parse_selector)]
    pub(super) only: Vec<String>,
    /// Skip these rules, or only some cases of a rule
    ///
    /// A finding shows its case, such as CSI-ID-243:running-pod. The cases raw-block, snapshot, clone
    /// and inline can also be given alone, for all rules.
    #[arg(long, value_name = "RULE[:CASE],...", value_delimiter = ',', value_parser = parse_selector)]
    pub(super) skip: Vec<String>,
}

impl RuleSelection {
    /// Returns whether the flags `--only` and `--skip` select this conformance rule. Only plain
    /// rule IDs count. Values of the form `RULE:CASE`, which name one test case of a rule, are
    /// ignored.
    pub(super) fn includes(&self, rule: &Rule) -> bool {
        let is_listed_in = |list: &[String]| list.iter().any(|selector| selector == rule.id);
        (self.only.is_empty() || is_listed_in(&self.only)) && !is_listed_in(&self.skip)
    }

    /// Adds a remark to the message of a finding if `--only` or `--skip` excludes its basic rule.
    /// Such a finding reports the driver's end, which fails every run.
    pub(super) fn remark_if_excluded(&self, rule: &Rule, message: &mut String) {
        if basic_rules().any(|basic| basic.id == rule.id) && !self.includes(rule) {
            message.push_str(" (--only and --skip cannot hide this finding)");
        }
    }

    /// Returns the rules that `csi-identity verify --list` shows: the rules that `--only` and
    /// `--skip` select by ID, and the rules that have a test case that `--only` names.
    pub(super) fn listing(&self) -> Listing {
        Listing::new(|rule| {
            let cases = volumes::cases(Some(rule.id));
            let selects_a_case = |selector: &String| match selector.split_once(':') {
                Some((id, _)) => id == rule.id,
                None => cases.iter().any(|case| case.contains(selector)),
            };
            self.includes(rule) || self.only.iter().any(selects_a_case)
        })
    }

    /// Returns whether `--only` and `--skip` select any conformance rule that calls the driver
    /// without creating volumes.
    pub(super) fn includes_basic_rules(&self) -> bool {
        basic_rules().any(|rule| self.includes(rule))
    }

    /// Returns why the run is incomplete if `--only` names a basic rule that has no result.
    pub(super) fn untested_rule(&self, report: &Report) -> Option<String> {
        if self.only.is_empty() {
            return None;
        }
        basic_rules().filter(|rule| self.includes(rule)).find_map(|rule| {
            let reason = match report.rows.iter().find(|row| row.rule.id == rule.id) {
                Some(row) => match &row.result {
                    Err(Problem::NotTested(reason)) => reason,
                    _ => return None,
                },
                None => "--profile excludes it",
            };
            Some(format!("--only names {}, which was not tested: {reason}", rule.id))
        })
    }

    /// Fails if `--only` names a rule that cannot be tested without another flag, such as
    /// `--volumes`. The rules in `--skip` are not validated, so that one skip list works with any
    /// flags.
    pub(super) fn validate(
        &self,
        has_driver: bool,
        has_volumes: bool,
        has_manifests: bool,
    ) -> anyhow::Result<()> {
        for selector in &self.only {
            let id = selector.split(':').next().unwrap_or_default();
            let has_id = |rule: &Rule| rule.id == id;
            let (has_required_flag, required_flag) = if basic_rules().any(has_id) {
                (has_driver, "--endpoint or --command")
            } else if manifests::rules().any(has_id) {
                if id != selector {
                    bail!("--only takes {id} without a case; --skip takes its cases");
                }
                (has_manifests, "--manifests")
            } else {
                (has_volumes, "--volumes")
            };
            if !has_required_flag {
                bail!("{selector} needs {required_flag}");
            }
        }
        Ok(())
    }
}

/// Finds a rule of `csi-identity verify` by its ID, such as `CSI-ID-301`, or by its number, such as
/// `301`.
pub(crate) fn parse_rule(id: &str) -> Result<&'static Rule, &'static str> {
    let listing = Listing::new(|rule| refers_to_rule(id, rule.id));
    listing.rules().next().ok_or("no such rule; `verify --list` shows all")
}

/// Returns whether the user's text is the rule ID `id` in any letter case, or the number in that
/// ID.
fn refers_to_rule(text: &str, id: &str) -> bool {
    id.eq_ignore_ascii_case(text) || id.strip_prefix("CSI-ID-") == Some(text)
}

/// Returns the rules of `csi-identity verify` that call the driver without creating volumes.
fn basic_rules() -> impl Iterator<Item = &'static Rule> {
    RULES.iter().flat_map(|(_, rules)| *rules)
}

/// Validates one value of `--only` or `--skip`: a rule ID, a test case such as `snapshot`, or both
/// as `RULE:CASE`. Returns the value with the full rule ID, such as `CSI-ID-301` for `301`.
fn parse_selector(text: &str) -> Result<String, String> {
    if volumes::cases(None).contains(&text) {
        return Ok(text.to_owned());
    }
    let (id, case) = match text.split_once(':') {
        Some((id, case)) => (id, Some(case)),
        None => (text, None),
    };
    let id = parse_rule(id)?.id;
    let Some(case) = case else { return Ok(id.to_owned()) };
    // The cases of a rule about manifests are the user's objects, so any case is accepted.
    let is_about_manifests = manifests::rules().any(|rule| rule.id == id);
    let cases = volumes::cases(Some(id));
    if is_about_manifests || cases.contains(&case) {
        return Ok(format!("{id}:{case}"));
    }
    if cases.is_empty() {
        return Err(format!("{id} has no cases"));
    }
    Err(format!("expected one of these cases of {id}: {}", cases.join(", ")))
}
