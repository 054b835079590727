//! `csi-identity explain`: predicts how callers react to a driver, or describes a rule of `verify`.
//!
//! The *callers* are the programs that call a driver: the kubelet, the upstream sidecars, Nomad and
//! csc.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use csi_identity::{Endpoint, parse_duration};
use csi_testkit::explain::{Caller, Outcome, UntestedCaller, explain_all};
use csi_testkit::verify::Rule;
use csi_testkit::{Launch, ObserveOptions, observe_role};
use serde_json::{Value, json};

use crate::output::{OutputFormat, format_for_terminal, printable, write_json};
use crate::role::{self, RoleArg};
use crate::verify::selection::parse_rule;

/// Predict how the kubelet and the sidecars will react to a driver's responses, or explain a rule of the command verify
///
/// The callers are the kubelet, the upstream sidecars, Nomad and csc. The exit code is 1 if the
/// driver ends, or if a caller other than csc fails.
#[derive(Debug, clap::Args)]
pub(crate) struct ExplainCommand {
    /// Explain this rule, such as CSI-ID-301, and call no driver
    #[arg(value_parser = parse_rule, conflicts_with_all = ["role", "one_socket", "timeout"])]
    rule: Option<&'static Rule>,
    /// Call the driver on this socket, such as unix:///run/csi/csi.sock
    #[arg(short, long, env = "CSI_ENDPOINT", required_unless_present = "rule", value_parser = Endpoint::parse_for_client)]
    endpoint: Option<Endpoint>,
    /// Call this role's services [default: only Identity]
    #[arg(long, value_enum, conflicts_with = "one_socket")]
    role: Option<RoleArg>,
    /// Wait at most this long for a response
    #[arg(long, default_value = "5s", value_parser = parse_duration, value_name = "DURATION")]
    timeout: Duration,
    /// Print the result in this format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    output: OutputFormat,
    /// Call both roles' services, if this one socket serves the whole driver
    #[arg(long)]
    one_socket: bool,
}

impl ExplainCommand {
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let Self { rule, endpoint, timeout, output, .. } = self;
        if let Some(rule) = rule {
            explain_rule(rule, output, out)?;
            return Ok(ExitCode::SUCCESS);
        }
        let endpoint = endpoint.context("expected a rule or --endpoint")?;
        let role = role::resolve(self.role, self.one_socket);
        let controller = self.one_socket.then(|| endpoint.clone());
        let options = ObserveOptions { controller, timeout, gentle: true, ..Default::default() };
        let observation = observe_role(&endpoint, role, &options, &Launch::default()).await?;
        let driver = &observation.plugin;
        let end = driver.end();
        if let (Some(reason), None) = (&driver.unusable, end) {
            bail!("{reason}");
        }
        let callers = explain_all(&observation);
        let uncalled = role::uncalled_services(role);
        match output {
            OutputFormat::Text => {
                writeln!(out, "{driver}\n")?;
                for (name, outcome, text) in callers.iter().map(columns) {
                    let line = format!("{name:<27} {outcome:<11} {}", printable(text));
                    writeln!(out, "{}", format_for_terminal(&line))?;
                }
                if let Some(line) = end.map(|end| format!("failed: {end}")).as_deref().or(uncalled)
                {
                    writeln!(out, "\n{}", format_for_terminal(line))?;
                }
            }
            OutputFormat::Json => {
                let callers = callers.iter().map(columns).map(
                    |(name, outcome, text)| json!({ "name": name, "outcome": outcome, "text": text }),
                );
                let report = json!({
                    "plugin": driver.to_string(), "callers": callers.collect::<Value>(),
                    "ended": end, "uncalled": uncalled,
                });
                write_json(out, &report)?;
            }
        }
        // No cluster needs csc, so its failure does not affect the exit code.
        let has_failure = callers.iter().flatten().any(|caller| {
            caller.name != "csc" && !matches!(caller.outcome, Outcome::Works | Outcome::NotNeeded)
        });
        if has_failure || end.is_some() {
            return Ok(ExitCode::from(1));
        }
        if let Some(reason) = role::missing_service(self.role, &observation) {
            bail!(reason);
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the name of a caller, the word for its outcome, and the explanation.
fn columns(caller: &Result<Caller, UntestedCaller>) -> (&str, String, &str) {
    match caller {
        Ok(caller) => (caller.name, caller.outcome.to_string(), &caller.text),
        Err(caller) => (caller.name, "not tested".to_owned(), &caller.reason),
    }
}

/// Prints the description of one rule that `csi-identity verify` checks: its severity, its reason,
/// the fix for a violation, and its source.
fn explain_rule(rule: &Rule, format: OutputFormat, out: &mut dyn Write) -> std::io::Result<()> {
    let Rule { id, title, severity, source, reason, fix, .. } = rule;
    if format == OutputFormat::Json {
        let rule = json!({
            "id": id, "title": title, "severity": severity.to_string(),
            "reason": reason, "fix": fix, "source": source,
        });
        return write_json(out, &rule);
    }
    let text = format!(
        "{id} ({severity}): {title}\n  why     {reason}\n  fix     {fix}\n  source  {source}\n"
    );
    write!(out, "{}", format_for_terminal(&text))
}
