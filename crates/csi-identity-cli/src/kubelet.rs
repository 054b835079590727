//! `csi-identity kubelet`: runs a simulated kubelet, and prints its events.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::ValueHint;
use csi_identity::{check_label_syntax, parse_duration};
use csi_testkit::kubelet::{
    Event, EventKind, Fault, Kubelet as SimulatedKubelet, NodeObjects, Options, Version, trace,
};
use humantime::format_duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::output::{OutputFormat, format_for_terminal, printable};
use crate::serve::parse_key_value;

/// Run a simulated kubelet that registers CSI drivers
///
/// The command finds registration sockets in DIR/plugins_registry and makes the same calls as a
/// real kubelet. It prints each step. At the end, it prints the Node and the CSINode as YAML.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Faults:
  refuse=TEXT             refuse every driver with this text
  refuse-first=N          refuse the first N registrations of each driver
  never-notify            never tell the registrar the result
  restart-every=DURATION  restart at this interval
  drop-connection         lose the connection to the registrar before telling it the result

Examples:
  csi-identity kubelet --root-dir /tmp/node
  csi-identity kubelet --root-dir /tmp/node --once --expect disk.acme.io --emulate 1.28")]
pub(crate) struct KubeletCommand {
    /// Use this root directory; a real node has /var/lib/kubelet
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    root_dir: PathBuf,
    /// Set the name of the Node [default: name of this host]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Behave like this kubelet version, 1.20 or later
    #[arg(long, value_name = "VERSION", default_value_t = Version::LATEST)]
    emulate: Version,
    /// Give the Node this label at the start; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    node_label: Vec<(String, String)>,
    /// Simulate a fault from the list below; repeatable
    #[arg(long)]
    fault: Vec<Fault>,
    /// Write the simulated Node and CSINode objects to this file after each change, as YAML
    #[arg(long, value_name = "FILE")]
    objects: Option<PathBuf>,
    /// Write a diagram of all calls to this Markdown file at the end
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Stop as soon as a driver is registered (exit code 0) or refused (exit code 1)
    #[arg(long)]
    once: bool,
    /// Wait for this driver; repeat the flag to wait for several drivers
    #[arg(long, value_name = "DRIVER", requires = "once")]
    expect: Vec<String>,
    /// Wait at most this long for a driver
    #[arg(long, value_name = "DURATION", requires = "once", default_value = "30s", value_parser = parse_duration)]
    timeout: Duration,
    /// Print the events in this format; json prints one object per line
    #[arg(short, long, value_name = "FORMAT", default_value_t, value_enum)]
    output: OutputFormat,
}

impl KubeletCommand {
    /// Runs the simulated kubelet until a signal arrives. With the flag `--once`, the kubelet also
    /// stops when it has registered or refused a driver, or when `--timeout` has passed.
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let kubelet = self.start_kubelet()?;
        let mut event_log = kubelet.events();
        let mut printed_events = 0;
        let mut awaited_drivers = self.expect.iter().cloned().collect();
        let timeout = sleep(self.timeout);
        tokio::pin!(timeout);
        let is_success = loop {
            let new_events = tokio::select! {
                events = event_log.wait_for(|events| events.len() > printed_events) => {
                    events?[printed_events..].to_vec()
                }
                () = &mut timeout, if self.once => {
                    let drivers = Vec::from_iter(awaited_drivers).join(", ");
                    let drivers = if drivers.is_empty() { "a driver" } else { &drivers };
                    let timeout = format_duration(self.timeout);
                    tracing::error!("gave up waiting for {drivers} after {timeout}");
                    break false;
                }
                // A signal is the normal way to stop, unless --once still waits for a driver.
                _ = terminate.recv() => break !self.once,
                _ = interrupt.recv() => break !self.once,
            };
            printed_events += new_events.len();
            self.print_events(out, &new_events)?;
            if let Some(file) = &self.objects {
                write_atomically(file, &to_yaml(&kubelet.node())?)?;
            }
            let outcome = new_events
                .iter()
                .find_map(|event| registration_outcome(event, &mut awaited_drivers));
            if self.once
                && let Some(is_registered) = outcome
            {
                break is_registered;
            }
        };
        if self.objects.is_none() && self.output == OutputFormat::Text {
            write!(out, "---\n{}", to_yaml(&kubelet.node())?)?;
        }
        if let Some(file) = &self.trace {
            std::fs::write(file, trace(&event_log.borrow()))
                .with_context(|| format!("cannot write {}", file.display()))?;
        }
        Ok(if is_success { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Prints each event as a line of text or JSON, and flushes the output.
    fn print_events(&self, out: &mut dyn Write, events: &[Event]) -> std::io::Result<()> {
        for event in events {
            match self.output {
                OutputFormat::Text => {
                    writeln!(out, "{}", format_for_terminal(&printable(&event.to_string())))?;
                }
                OutputFormat::Json => writeln!(out, "{}", event.to_json())?,
            }
        }
        out.flush()
    }

    /// Starts the simulated kubelet with the options from the command line.
    fn start_kubelet(&self) -> anyhow::Result<SimulatedKubelet> {
        let host_name = || rustix::system::uname().nodename().to_string_lossy().to_lowercase();
        let node_labels: BTreeMap<_, _> = self.node_label.iter().cloned().collect();
        let mut options = Options::new(std::path::absolute(&self.root_dir)?);
        options.node_name = self.node_name.clone().unwrap_or_else(host_name);
        options.node_labels = node_labels;
        options.version = self.emulate;
        options.faults = self.fault.clone();
        SimulatedKubelet::start(options)
            .with_context(|| format!("cannot use root directory {}", self.root_dir.display()))
    }
}

/// Decides whether `csi-identity kubelet --once` stops after this event, and removes a newly
/// registered driver from `awaited_drivers`.
///
/// Returns `Some(true)` when all awaited drivers are registered, `Some(false)` if an awaited driver
/// was refused, and `None` to keep waiting. If the set is empty from the start, the first driver
/// that is registered or refused decides.
fn registration_outcome(event: &Event, awaited_drivers: &mut BTreeSet<String>) -> Option<bool> {
    let driver = event.driver.as_deref().unwrap_or_default();
    let is_expected = awaited_drivers.is_empty() || awaited_drivers.contains(driver);
    match event.kind {
        EventKind::Registered if is_expected => {
            awaited_drivers.remove(driver);
            awaited_drivers.is_empty().then_some(true)
        }
        // These events follow a refusal, after the kubelet has notified the registrar.
        EventKind::NextRetry { .. } | EventKind::NoRetry if is_expected => Some(false),
        _ => None,
    }
}

/// Formats the Node and the CSINode as two YAML documents.
fn to_yaml(node: &NodeObjects) -> anyhow::Result<String> {
    Ok(serde_saphyr::to_string_multiple(&node.to_json())?)
}

/// Replaces a file by renaming a temporary file, so that readers never see a half-written file.
fn write_atomically(path: &Path, text: &str) -> anyhow::Result<()> {
    let mut temporary_path = path.as_os_str().to_owned();
    temporary_path.push(".tmp");
    std::fs::write(&temporary_path, text)
        .and_then(|()| std::fs::rename(&temporary_path, path))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Parses `KEY=VALUE`, and checks that both parts are valid in a Kubernetes label.
fn parse_label(label: &str) -> Result<(String, String), String> {
    let (key, value) = parse_key_value(label)?;
    check_label_syntax(&key, &value).map_err(|error| error.to_string())?;
    Ok((key, value))
}
