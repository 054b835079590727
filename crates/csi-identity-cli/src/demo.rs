//! `csi-identity demo`: shows the three calls of the Identity service, and a driver's registration.

use std::io::Write;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use csi_identity::{
    CallError, Check, Client, Plugin, Readiness, ReadinessHandle, Service, VolumeExpansion,
};
use csi_testkit::Node;
use csi_testkit::kubelet::{Event, Fault};
use humantime::format_rfc3339_millis;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::output::{OutputFormat, format_for_terminal, wrap_line};
use crate::{capabilities, info};

const DRIVER_NAME: &str = "disk.acme.io";

/// The timeout for each wait in the demo. The whole demo normally takes about 2 seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of columns at which the demo wraps its lines.
const MAX_WIDTH: usize = 100;

/// The commands that the demo suggests at its end.
const NEXT_STEPS: &str = "\
Try it yourself. In the repository, `cargo run --` can replace `csi-identity`.
  csi-identity serve -e /tmp/csi.sock --name disk.acme.io --vendor-version 1.2.3 &
  csi-identity probe -e /tmp/csi.sock --wait    # then try `info` and `capabilities`
  csi-identity verify -e /tmp/csi.sock          # or check the socket of your own driver";

/// Show the three calls of the Identity service, and how a driver registers
///
/// A driver and a simulated kubelet run in this process, and use a temporary directory. Add
/// --verbose to see all events of the kubelet, and the driver's log.
#[derive(Debug, clap::Args)]
pub(crate) struct DemoCommand {
    /// Print the steps in this format; json prints one object per line
    #[arg(short, long, value_name = "FORMAT", default_value_t, value_enum)]
    output: OutputFormat,
}

impl DemoCommand {
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let node = Node::start().await?;
        let mut printer = DemoPrinter::new(out, self.output, &node);
        match run_steps(&node, &mut printer).await {
            Ok(()) => Ok(ExitCode::SUCCESS),
            Err(error) => {
                tracing::error!("{error:#}");
                Ok(ExitCode::FAILURE)
            }
        }
    }
}

/// Runs the scenario of the demo, from the start of the kubelet to the deregistration of the
/// driver.
async fn run_steps(node: &Node, printer: &mut DemoPrinter<'_>) -> anyhow::Result<()> {
    printer.print_step(
        "A simulated kubelet and a driver start. The driver's storage backend is still down.",
    )?;
    printer.print_events_until("started").await?;

    // This socket never listens. It keeps other processes from getting the backend's port.
    let reservation = TcpSocket::new_v4()?;
    reservation.set_reuseaddr(true)?;
    reservation.bind(([127, 0, 0, 1], 0).into()).context("cannot bind a port on 127.0.0.1")?;
    let address = reservation.local_addr()?;
    let check = Check::tcp(&address.to_string())?.interval(Duration::from_millis(50));
    let plugin = Plugin::new(DRIVER_NAME, "1.2.3")?
        .served_elsewhere(Service::Controller)
        .volume_expansion(VolumeExpansion::Online)
        .check("backend", check);
    let readiness = plugin.readiness();
    let (stop, stopped) = oneshot::channel::<()>();
    let mut driver_task =
        tokio::spawn(plugin.run_until(node.options(DRIVER_NAME), async { _ = stopped.await }));
    tokio::select! {
        result = run_steps_with_driver(node, address, &readiness, printer) => result?,
        result = &mut driver_task => {
            result?.context("the driver failed")?;
            bail!("the driver stopped before the end of the demo");
        }
    }

    drop(stop);
    driver_task.await?.context("the driver failed")?;
    printer.print_events_until("deregistered").await?;
    printer.print_step(NEXT_STEPS)
}

/// Runs the steps of the demo during which the driver runs. The driver's backend is at `address`.
async fn run_steps_with_driver(
    node: &Node,
    address: SocketAddr,
    readiness: &ReadinessHandle,
    printer: &mut DemoPrinter<'_>,
) -> anyhow::Result<()> {
    let client = Client::new(node.endpoint(DRIVER_NAME), STEP_TIMEOUT);
    let get_info = async || client.plugin_info().await.map(|info| info::to_text(&info));
    let probe = async || Ok(format!("ready: {}", client.probe().await?.unwrap_or(true)));
    let get_reason = async || {
        let state = readiness.get();
        let reason = state.reason().unwrap_or_default();
        // With the error's number, the reason would not fit on one line.
        Ok(reason.split(" (os error").next().unwrap_or(reason).to_owned())
    };

    printer.print_step("1. Who is the driver? Kubernetes will know it by this name.")?;
    printer.call_until("GetPluginInfo", get_info, "vendor_version").await?;

    printer.print_step("2. What can it do? Kubernetes uses only what the driver declares.")?;
    printer.print_response(
        "GetPluginCapabilities",
        &capabilities::to_text(&client.capabilities().await?),
    )?;

    printer
        .print_step("3. Is it ready? Not yet, which is not an error. The registration waits.")?;
    printer.call_until("Probe", probe, "ready: false").await?;
    printer.call_until("reason", get_reason, &address.to_string()).await?;

    printer.print_step(
        "The backend comes up. The driver registers, and stays registered during a short outage.",
    )?;
    let backend = TcpListener::bind(address).await?;
    printer.call_until("Probe", probe, "ready: true").await?;
    printer.print_events_until("registered").await?;
    drop(backend);
    printer.call_until("Probe", probe, "ready: false").await?;
    let _backend = TcpListener::bind(address).await?;
    printer.call_until("Probe", probe, "ready: true").await?;

    printer.print_step("The kubelet restarts and refuses the driver once. The driver retries.")?;
    node.kubelet().set_faults(vec![Fault::RefuseFirst(1)]);
    node.kubelet().restart();
    printer.print_events_until("refused").await?;
    printer.print_events_until("registered").await?;

    printer.print_step(
        "The driver breaks. Only a restart helps, so Probe fails. The driver is stopped.",
    )?;
    readiness.set("worker", Readiness::broken("the thread has crashed"));
    printer.call_until("Probe", probe, "NOT_READY").await
}

/// Prints the steps of the demo, the driver's responses, and the events of the simulated kubelet.
struct DemoPrinter<'a> {
    out: &'a mut dyn Write,
    format: OutputFormat,
    events: watch::Receiver<Vec<Event>>,
    /// The number of events of the simulated kubelet that the demo has already printed or skipped.
    handled_events: usize,
}

impl<'a> DemoPrinter<'a> {
    fn new(out: &'a mut dyn Write, format: OutputFormat, node: &Node) -> Self {
        Self { out, format, events: node.kubelet().events(), handled_events: 0 }
    }

    /// Prints the sentence that introduces the next step of the demo.
    fn print_step(&mut self, text: &str) -> anyhow::Result<()> {
        let blank_line = if self.handled_events == 0 { "" } else { "\n" };
        match self.format {
            OutputFormat::Text => writeln!(self.out, "{blank_line}{text}")?,
            OutputFormat::Json => {
                writeln!(self.out, "{}", json!({"event": "step", "message": text}))?;
            }
        }
        Ok(self.out.flush()?)
    }

    /// Repeats a call until the text of its response or error contains `expected`, and prints that
    /// text.
    async fn call_until(
        &mut self,
        method: &str,
        call: impl AsyncFn() -> Result<String, CallError>,
        expected: &str,
    ) -> anyhow::Result<()> {
        let mut text = "no response".to_owned();
        let expected_result = async {
            loop {
                text = call().await.unwrap_or_else(|error| error.to_string());
                if text.contains(expected) {
                    return;
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(STEP_TIMEOUT, expected_result).await.with_context(|| {
            format!("{method} did not return {expected:?} in time; last result: {text}")
        })?;
        self.print_response(method, &text)
    }

    /// Prints the driver's response to a call.
    fn print_response(&mut self, method: &str, text: &str) -> anyhow::Result<()> {
        let time = format_rfc3339_millis(SystemTime::now()).to_string();
        self.print_event(&json!({"time": time, "event": method, "message": text.trim_end()}))
    }

    /// Prints an event as JSON, or prints its fields `event` and `message` as two columns.
    fn print_event(&mut self, event: &Value) -> anyhow::Result<()> {
        match self.format {
            OutputFormat::Text => {
                let mut label = event["event"].as_str().unwrap_or_default();
                for line in event["message"].as_str().unwrap_or_default().split('\n') {
                    let row = wrap_line(&format!("  {label:<21}  {line}"), MAX_WIDTH);
                    writeln!(self.out, "{}", format_for_terminal(&row))?;
                    label = "";
                }
            }
            OutputFormat::Json => writeln!(self.out, "{event}")?,
        }
        Ok(self.out.flush()?)
    }

    /// Waits for the kubelet's next event that has the name `last_event`, and prints that event.
    /// With `--verbose` or as JSON, the events before it are printed too.
    async fn print_events_until(&mut self, last_event: &str) -> anyhow::Result<()> {
        let shows_all =
            self.format == OutputFormat::Json || tracing::enabled!(tracing::Level::DEBUG);
        loop {
            let event = self.next_event(last_event).await?;
            if shows_all || event.name() == last_event {
                self.print_event(&event.to_json())?;
            }
            if event.name() == last_event {
                return Ok(());
            }
        }
    }

    /// Waits for the next event of the simulated kubelet. `awaited` is used only in the timeout
    /// error, "the driver was not `awaited` in time".
    async fn next_event(&mut self, awaited: &str) -> anyhow::Result<Event> {
        let last = self.events.borrow().last().map(Event::to_string).unwrap_or_default();
        let has_new_event = self.events.wait_for(|events| events.len() > self.handled_events);
        let events = timeout(STEP_TIMEOUT, has_new_event).await.with_context(|| {
            format!("the driver was not {awaited} in time; last event: {last}")
        })??;
        let event = events[self.handled_events].clone();
        self.handled_events += 1;
        Ok(event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_demo_names_the_cause_if_its_driver_cannot_start() {
        let node = Node::start().await.unwrap();
        std::fs::write(node.endpoint(DRIVER_NAME).path(), "").unwrap();
        let mut out = Vec::new();
        let mut printer = DemoPrinter::new(&mut out, OutputFormat::Text, &node);
        let error = format!("{:#}", run_steps(&node, &mut printer).await.unwrap_err());
        assert!(
            error.starts_with("the driver failed") && error.contains("not a socket"),
            "{error}"
        );
    }
}
