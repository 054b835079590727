//! `csi-identity bench`: measures the throughput and latency of a driver's Identity RPCs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::ensure;
use csi_identity::{CallError, Client, Endpoint, code_name, parse_duration};
use futures_util::future::join_all;
use hdrhistogram::Histogram;
use serde::Serialize;
use tokio::signal::ctrl_c;
use tokio::time::sleep;

use crate::output::{OutputFormat, printable, write_json};
use crate::query::no_response_error;

/// Measure how fast a driver responds
///
/// The command keeps --concurrency calls running, and starts a new call after each response. To
/// find the driver's limit, leave one CPU core free for this command.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  csi-identity bench -e unix:///run/csi/csi.sock --concurrency 16 --connections 2 -o json

Ctrl-C ends the measurement early and prints the result.

Exit codes:
  0  every call succeeded
  1  some calls failed
  2  no connection")]
pub(crate) struct BenchCommand {
    /// Call the driver on this socket, such as unix:///run/csi/csi.sock
    #[arg(short, long, env = "CSI_ENDPOINT", value_parser = Endpoint::parse_for_client)]
    endpoint: Endpoint,
    /// Choose the RPC to call
    #[arg(long, value_enum, default_value = "all")]
    rpc: RpcSelection,
    /// Keep this many calls running, on all connections together
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    concurrency: u16,
    /// Open this many connections
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    connections: u16,
    /// Measure for this long
    #[arg(long, default_value = "5s", value_name = "DURATION", value_parser = parse_duration)]
    duration: Duration,
    /// Warm up for this long before measuring
    #[arg(long, default_value = "500ms", value_name = "DURATION", value_parser = parse_duration)]
    warmup: Duration,
    /// Wait at most this long for a call
    #[arg(long, default_value = "3s", value_name = "DURATION", value_parser = parse_duration)]
    timeout: Duration,
    /// Print the result in this format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    output: OutputFormat,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum RpcSelection {
    Info,
    Capabilities,
    Probe,
    /// Call all three RPCs in turn
    All,
}

/// An RPC of the Identity service. The report shows the `Debug` output as the name of the RPC.
#[derive(Clone, Copy, Debug)]
enum IdentityRpc {
    GetPluginInfo,
    GetPluginCapabilities,
    Probe,
}

impl RpcSelection {
    fn rpcs(self) -> &'static [IdentityRpc] {
        match self {
            Self::Info => &[IdentityRpc::GetPluginInfo],
            Self::Capabilities => &[IdentityRpc::GetPluginCapabilities],
            Self::Probe => &[IdentityRpc::Probe],
            Self::All => &[
                IdentityRpc::GetPluginInfo,
                IdentityRpc::GetPluginCapabilities,
                IdentityRpc::Probe,
            ],
        }
    }
}

impl IdentityRpc {
    /// Calls this RPC once, and discards the response.
    async fn call(self, client: &Client) -> Result<(), CallError> {
        match self {
            Self::GetPluginInfo => client.plugin_info().await.map(drop),
            Self::GetPluginCapabilities => client.capabilities().await.map(drop),
            Self::Probe => client.probe().await.map(drop),
        }
    }
}

impl BenchCommand {
    /// Runs the benchmark: keeps `--concurrency` calls in flight for `--duration`, and prints the
    /// report. Calls that start during the warm-up are not counted.
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let new_client = || Client::new(self.endpoint.clone(), self.timeout);
        let clients: Vec<_> = (0..self.connections).map(|_| new_client()).collect();
        // Any gRPC status shows that the driver can be reached.
        match new_client().probe().await {
            Ok(_) | Err(CallError::Status(_)) => {}
            Err(error) => return Err(no_response_error(&self.endpoint, error)),
        }
        let rpcs = self.rpc.rpcs();
        let stats = rpcs.iter().map(|_| CallStats::new()).collect::<Result<Vec<_>, _>>()?;
        let stats = RefCell::new(stats);
        let start = Instant::now();
        let measurement_start = start + self.warmup;
        let callers = (0..usize::from(self.concurrency)).map(async |caller_index| {
            let client = &clients[caller_index % clients.len()];
            // Each caller makes its first call, even if a busy machine delays the caller.
            let mut idle_since = start;
            // The callers start with different RPCs, so that every RPC is in flight all the time.
            for (index, rpc) in rpcs.iter().enumerate().cycle().skip(caller_index % rpcs.len()) {
                if idle_since >= measurement_start + self.duration {
                    return;
                }
                let call_start = Instant::now();
                let result = rpc.call(client).await;
                if call_start >= measurement_start {
                    stats.borrow_mut()[index].record(&result, call_start.elapsed());
                }
                if let Err(CallError::Connect(_) | CallError::Lost(_)) = result {
                    sleep(Duration::from_millis(250)).await;
                }
                idle_since = Instant::now();
            }
        });
        tokio::select! {
            _ = join_all(callers) => {}
            _ = ctrl_c() => {}
        }
        let seconds = measurement_start.elapsed().min(self.duration).as_secs_f64();
        let report = self.build_report(stats.into_inner(), seconds)?;
        match self.output {
            OutputFormat::Text => report.write_text(out)?,
            OutputFormat::Json => write_json(out, &report)?,
        }
        Ok(if report.total.failed_calls > 0 { ExitCode::from(1) } else { ExitCode::SUCCESS })
    }

    /// Builds the report from the statistics of each selected RPC and the measured time in seconds.
    /// Fails if no call was measured.
    fn build_report(&self, stats: Vec<CallStats>, seconds: f64) -> anyhow::Result<BenchReport> {
        let mut total = CallStats::new()?;
        let mut rows = BTreeMap::new();
        for (rpc, stats) in self.rpc.rpcs().iter().zip(stats) {
            total.merge(&stats)?;
            rows.insert(format!("{rpc:?}"), stats.summarize(seconds));
        }
        ensure!(!total.outcomes.is_empty(), "no call was measured; try a longer --duration");
        Ok(BenchReport {
            endpoint: self.endpoint.to_string(),
            concurrency: self.concurrency,
            connections: self.connections,
            measured_seconds: seconds,
            total: total.summarize(seconds),
            rpcs: rows,
            first_error: total.first_error,
        })
    }
}

/// The outcomes and latencies of the gRPC calls in a benchmark. The memory use does not grow with
/// the number of calls.
struct CallStats {
    /// The number of calls with each outcome, which is a gRPC code, `timed_out` or
    /// `connection_failed`.
    outcomes: BTreeMap<String, u64>,
    /// The latencies of the calls in nanoseconds, with three significant digits.
    latencies: Histogram<u64>,
    first_error: Option<String>,
}

impl CallStats {
    fn new() -> anyhow::Result<Self> {
        let minute_in_nanoseconds = 60_000_000_000;
        let latencies = Histogram::new_with_bounds(1, minute_in_nanoseconds, 3)?;
        Ok(Self { outcomes: BTreeMap::new(), latencies, first_error: None })
    }

    /// Counts the outcome and the latency of one call.
    fn record(&mut self, result: &Result<(), CallError>, latency: Duration) {
        let outcome = match result {
            Ok(()) => "OK".to_owned(),
            Err(CallError::Status(status)) => code_name(status.code()),
            Err(CallError::Timeout(_)) => "timed_out".to_owned(),
            Err(CallError::Connect(_) | CallError::Lost(_)) => "connection_failed".to_owned(),
        };
        *self.outcomes.entry(outcome).or_default() += 1;
        // The latency of a failed connection says nothing about the driver.
        if !matches!(result, Err(CallError::Connect(_) | CallError::Lost(_))) {
            self.latencies.saturating_record(latency.as_nanos().try_into().unwrap_or(u64::MAX));
        }
        if let Err(error) = result
            && self.first_error.is_none()
        {
            self.first_error = Some(error.to_string());
        }
    }

    /// Adds the calls of `other` to these statistics.
    fn merge(&mut self, other: &Self) -> anyhow::Result<()> {
        for (outcome, calls) in &other.outcomes {
            *self.outcomes.entry(outcome.clone()).or_default() += calls;
        }
        self.latencies.add(&other.latencies)?;
        self.first_error = self.first_error.take().or_else(|| other.first_error.clone());
        Ok(())
    }

    /// Computes the call rate and the latency percentiles for a measurement that took `seconds`.
    fn summarize(&self, seconds: f64) -> CallSummary {
        let calls: u64 = self.outcomes.values().sum();
        let count = |outcome| self.outcomes.get(outcome).copied().unwrap_or(0);
        let answered_calls = calls - count("timed_out") - count("connection_failed");
        let seconds_at = |quantile| {
            let nanoseconds = self.latencies.value_at_quantile(quantile) as f64;
            (!self.latencies.is_empty()).then_some(nanoseconds / 1e9)
        };
        CallSummary {
            calls,
            failed_calls: calls - count("OK"),
            answered_calls_per_second: answered_calls as f64 / seconds,
            p50_seconds: seconds_at(0.5),
            p90_seconds: seconds_at(0.9),
            p99_seconds: seconds_at(0.99),
            p99_9_seconds: seconds_at(0.999),
            max_seconds: seconds_at(1.0),
            outcomes: self.outcomes.clone(),
        }
    }
}

/// The result of a benchmark, as `bench` prints it. The field names are the keys of the JSON
/// output.
#[derive(Serialize)]
struct BenchReport {
    endpoint: String,
    concurrency: u16,
    connections: u16,
    measured_seconds: f64,
    total: CallSummary,
    rpcs: BTreeMap<String, CallSummary>,
    first_error: Option<String>,
}

/// The call counts and latency percentiles of one RPC, or of all RPCs together.
#[derive(Serialize)]
struct CallSummary {
    calls: u64,
    failed_calls: u64,
    answered_calls_per_second: f64,
    p50_seconds: Option<f64>,
    p90_seconds: Option<f64>,
    p99_seconds: Option<f64>,
    p99_9_seconds: Option<f64>,
    max_seconds: Option<f64>,
    outcomes: BTreeMap<String, u64>,
}

impl BenchReport {
    /// Writes the report as a table with one row for each RPC, followed by the failures.
    fn write_text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(
            out,
            "{:<21} {:>9} {:>11} {:>9} {:>9} {:>9} {:>9} {:>9}",
            "", "calls", "answered/s", "p50 ms", "p90 ms", "p99 ms", "p99.9 ms", "max ms"
        )?;
        let mut rows: Vec<_> = self.rpcs.iter().map(|(rpc, row)| (rpc.as_str(), row)).collect();
        rows.push(("total", &self.total));
        for (name, row) in &rows {
            write!(out, "{name:<21} {:>9} {:>11.1}", row.calls, row.answered_calls_per_second)?;
            for seconds in [
                row.p50_seconds,
                row.p90_seconds,
                row.p99_seconds,
                row.p99_9_seconds,
                row.max_seconds,
            ] {
                let text =
                    seconds.map_or("-".to_owned(), |seconds| format!("{:.3}", seconds * 1e3));
                write!(out, " {text:>9}")?;
            }
            writeln!(out)?;
        }
        if self.total.failed_calls > 0 {
            writeln!(out)?;
            for (outcome, calls) in &self.total.outcomes {
                writeln!(out, "{calls:>9} {outcome}")?;
            }
        }
        if let Some(error) = &self.first_error {
            writeln!(out, "first error: {}", printable(error))?;
        }
        Ok(())
    }
}
