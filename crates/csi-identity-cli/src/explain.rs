//! `csi-identity explain`: predicts how callers react to a driver, or describes a rule of `verify`.
//!
//! The *callers* are the programs that call a driver: the kubelet, the upstream sidecars, Nomad and
//! csc.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use csi_identity::{Endpoint, parse_duration};
use csi_testkit::explain::Outcome;
use csi_testkit::verify::Rule;
use csi_testkit::{ObserveOptions, explain, explain_complete, observe};
use serde_json::{Value, json};

use crate::output::{OutputFormat, format_for_terminal, printable, write_json};
use crate::verify::selection::parse_rule;

/// Predict how the kubelet and the sidecars will react to a driver's responses, or explain a rule of the command verify
///
/// The callers are the kubelet, the upstream sidecars, Nomad and csc. The command makes only calls
/// that change nothing. It exits with 1 if a caller fails, except csc, which no cluster needs.
#[derive(Debug, clap::Args)]
pub(crate) struct ExplainCommand {
    /// Explain this rule, such as CSI-ID-301, and call no driver
    #[arg(value_parser = parse_rule, conflicts_with_all = ["one_socket", "timeout"])]
    rule: Option<&'static Rule>,
    /// Call the driver on this socket, such as unix:///run/csi/csi.sock
    #[arg(short, long, env = "CSI_ENDPOINT", required_unless_present = "rule")]
    endpoint: Option<Endpoint>,
    /// Wait at most this long for a response
    #[arg(long, default_value = "5s", value_parser = parse_duration, value_name = "DURATION")]
    timeout: Duration,
    /// Print the result in this format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    output: OutputFormat,
    /// Report each service that GetPluginCapabilities declares, but the endpoint does not serve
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
        let options = ObserveOptions { timeout, gentle: true, ..ObserveOptions::default() };
        let driver = observe(&endpoint, &options).await?.plugin;
        if let Some(reason) = &driver.unusable {
            bail!("{reason}");
        }
        let callers = if self.one_socket { explain_complete(&driver) } else { explain(&driver) };
        match output {
            OutputFormat::Text => {
                writeln!(out, "{driver}\n")?;
                for caller in &callers {
                    let text = printable(&caller.text);
                    let line = format!("{:<27} {:<11} {text}", caller.name, caller.outcome);
                    writeln!(out, "{}", format_for_terminal(&line))?;
                }
            }
            OutputFormat::Json => {
                let callers = callers.iter().map(|caller| {
                    let outcome = caller.outcome.to_string();
                    json!({ "name": caller.name, "outcome": outcome, "text": caller.text })
                });
                let callers = callers.collect::<Value>();
                write_json(out, &json!({ "plugin": driver.to_string(), "callers": callers }))?;
            }
        }
        // No cluster needs csc, so its failure does not affect the exit code.
        let has_failure = callers.iter().any(|caller| {
            caller.name != "csc" && !matches!(caller.outcome, Outcome::Works | Outcome::NotNeeded)
        });
        Ok(if has_failure { ExitCode::from(1) } else { ExitCode::SUCCESS })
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
