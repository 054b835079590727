//! `csi-identity explain`

use std::io::Write;
use std::process::ExitCode;

use anyhow::bail;
use csi_testkit::explain::Outcome;
use csi_testkit::{ObserveOptions, explain, explain_complete, observe};
use serde_json::{Value, json};

use crate::output::{Format, for_terminal, printable, write_json};
use crate::query::Query;

/// Predict how each caller will react to a driver's responses
///
/// The callers are the kubelet, the upstream sidecars, Nomad and csc. The command makes only calls
/// that change nothing.
#[derive(Debug, clap::Args)]
pub(crate) struct Explain {
    #[command(flatten)]
    query: Query,
    /// Assume that all services are on this socket, and report a declared service that is missing
    #[arg(long)]
    one_socket: bool,
}

impl Explain {
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let Query { endpoint, timeout, output } = self.query;
        let options = ObserveOptions { timeout, gentle: true, ..ObserveOptions::default() };
        let plugin = observe(&endpoint, &options).await?.plugin;
        if let Some(reason) = &plugin.unusable {
            bail!("{reason}");
        }
        let callers = if self.one_socket { explain_complete(&plugin) } else { explain(&plugin) };
        match output {
            Format::Text => {
                writeln!(out, "{plugin}\n")?;
                for caller in &callers {
                    let text = printable(&caller.text);
                    let line = format!("{:<27} {:<11} {text}", caller.name, caller.outcome);
                    writeln!(out, "{}", for_terminal(&line))?;
                }
            }
            Format::Json => {
                let callers = callers.iter().map(|caller| {
                    let outcome = caller.outcome.to_string();
                    json!({ "name": caller.name, "outcome": outcome, "text": caller.text })
                });
                let callers = callers.collect::<Value>();
                write_json(out, &json!({ "plugin": plugin.to_string(), "callers": callers }))?;
            }
        }
        let fails = |outcome| !matches!(outcome, Outcome::Works | Outcome::NotNeeded);
        Ok(ExitCode::from(u8::from(callers.iter().any(|caller| fails(caller.outcome)))))
    }
}
