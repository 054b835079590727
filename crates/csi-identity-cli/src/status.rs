//! `csi-identity status`: shows the state of the CSI drivers in a cluster.
//!
//! The crate csi-controllers reads the state from the API server. [`summary`] turns the state of
//! each driver into sentences, and [`text`] prints these sentences.

mod summary;
mod text;

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use csi_controllers::status::{self, Report};
use csi_identity::{PluginName, parse_duration};
use serde::Serialize;

use self::summary::DriverSummary;
use self::text::shell_word;
use crate::output::{OutputFormat, printable, write_json};

/// Show the drivers in a cluster: versions, readiness, and what is stuck
///
/// Finds the cluster as kubectl does, and changes nothing. For every driver, it shows the nodes, the
/// leaders, and the pods, volumes and snapshots that wait. It shows versions and readiness only for
/// drivers that run with --publish-identity.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes:
  0  no problem found
  1  a driver has a problem
  2  the arguments are invalid, or the cluster cannot be read")]
pub(crate) struct StatusCommand {
    /// Show the details of this driver, such as disk.acme.io [default: one line for each driver]
    driver: Option<PluginName>,
    /// Use this kubeconfig [default: $KUBECONFIG, ~/.kube/config, or the pod's service account]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Use this context of the kubeconfig [default: the current context]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Give up if a request, or a login without a terminal, takes longer than this
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = parse_duration)]
    timeout: Duration,
    /// Print the result in this format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    output: OutputFormat,
}

/// The document that `status --output json` prints.
#[derive(Serialize)]
struct JsonReport<'a> {
    drivers: &'a [DriverSummary<'a>],
    /// A message for each kind of data that could not be read from the cluster, with the reason.
    unchecked: &'a [String],
}

impl StatusCommand {
    /// Reads the cluster and prints the status. The exit code is 1 if any driver has a problem.
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let report =
            self.read_report().await.map_err(|error| anyhow!(printable(&format!("{error:#}"))))?;
        let is_named = self.driver.is_some();
        let mut drivers: Vec<_> =
            report.drivers.iter().map(|driver| DriverSummary::new(driver, is_named)).collect();
        // The drivers with problems come first.
        drivers.sort_by_key(|summary| summary.problems.is_empty());
        let unchecked = &report.unchecked;
        match (self.output, &drivers[..]) {
            (OutputFormat::Json, drivers) => write_json(out, &JsonReport { drivers, unchecked })?,
            (OutputFormat::Text, [driver]) if is_named => {
                text::write_details(out, driver, unchecked, &self.kubectl_flags())?;
            }
            (OutputFormat::Text, drivers) => text::write_table(out, drivers, unchecked)?,
        }
        if matches!(self.output, OutputFormat::Text) {
            text::write_lease_advice(out, &report.drivers, &self.kubectl_flags())?;
        }
        let has_problems = drivers.iter().any(|summary| !summary.problems.is_empty());
        Ok(if has_problems { ExitCode::from(1) } else { ExitCode::SUCCESS })
    }

    /// Logs in to the API server, and reads the state of the named driver or of all drivers.
    async fn read_report(&self) -> anyhow::Result<Report> {
        let config =
            csi_controllers::find_cluster(self.kubeconfig.as_deref(), self.context.as_deref())
                .map_err(|error| anyhow!("{error}; check --kubeconfig and --context"))?;
        let server = format!("API server {}", config.cluster_url);
        let start = Instant::now();
        let read = async |client| status::read(client, self.driver.as_ref(), self.timeout).await;
        let result = csi_controllers::read_with_login(config, self.timeout, read).await;
        let report = result.map_err(|error| {
            let has_timed_out = !io::stdin().is_terminal() && start.elapsed() >= self.timeout;
            let advice = if has_timed_out { "; raise --timeout, or use a terminal" } else { "" };
            anyhow!("{server}: {error}{advice}")
        })?;
        report.context(server)
    }

    /// Returns the flags `--kubeconfig` and `--context` that make kubectl use the same cluster as
    /// this command. Each flag starts with a space.
    fn kubectl_flags(&self) -> String {
        let mut flags = String::new();
        if let Some(kubeconfig) = &self.kubeconfig {
            flags += &format!(" --kubeconfig={}", shell_word(&kubeconfig.to_string_lossy()));
        }
        if let Some(context) = &self.context {
            flags += &format!(" --context={}", shell_word(context));
        }
        flags
    }
}
