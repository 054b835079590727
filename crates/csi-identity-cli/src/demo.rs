//! `csi-identity demo`: runs a driver and a simulated kubelet, and prints what happens.

use std::fs::remove_file;
use std::io::Write;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use csi_identity::{Check, Client, Plugin};
use csi_testkit::Node;
use csi_testkit::kubelet::{Event, Fault};
use humantime::format_rfc3339_millis;
use serde_json::json;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::output::{OutputFormat, format_for_terminal};

const DRIVER_NAME: &str = "disk.acme.io";

/// The timeout for each wait in the demo. The whole demo normally takes about 2 seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Show a CSI driver and a kubelet at work
///
/// Both run in this process and use a temporary directory. Add --verbose to see every call.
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
    printer.print_step("A simulated kubelet starts. It watches a directory for driver sockets.")?;
    printer.print_events_until("started").await?;

    printer.print_step(
        "A driver starts. Its backend is still down, so Probe reports that it is not ready.",
    )?;
    // This socket never listens. It keeps other processes from getting the backend's port.
    let reservation = TcpSocket::new_v4()?;
    reservation.set_reuseaddr(true)?;
    reservation.bind(([127, 0, 0, 1], 0).into()).context("cannot bind a port on 127.0.0.1")?;
    let address = reservation.local_addr()?;
    let check = Check::tcp(&address.to_string())?.interval(Duration::from_millis(50));
    let plugin = Plugin::new(DRIVER_NAME, env!("CARGO_PKG_VERSION"))?.check("backend", check);
    let (stop, stopped) = oneshot::channel::<()>();
    let mut driver_task =
        tokio::spawn(plugin.run_until(node.options(DRIVER_NAME), async { _ = stopped.await }));
    tokio::select! {
        result = run_steps_with_driver(node, address, printer) => result?,
        result = &mut driver_task => {
            result?.context("the driver failed")?;
            bail!("the driver stopped before the end of the demo");
        }
    }

    printer.print_step("The driver stops. The kubelet deregisters it.")?;
    drop(stop);
    driver_task.await?.context("the driver failed")?;
    printer.print_events_until("deregistered").await
}

/// Runs the steps of the demo during which the driver runs. The driver's backend is at `address`.
async fn run_steps_with_driver(
    node: &Node,
    address: SocketAddr,
    printer: &mut DemoPrinter<'_>,
) -> anyhow::Result<()> {
    let client = Client::new(node.endpoint(DRIVER_NAME), STEP_TIMEOUT);
    printer.probe_until(&client, "not ready").await?;

    printer.print_step("The backend comes up. The driver registers with the kubelet.")?;
    let backend = TcpListener::bind(address).await?;
    printer.probe_until(&client, "ready").await?;
    printer.print_events_until("registered").await?;

    printer.print_step("The backend goes down and comes back. The driver stays registered.")?;
    drop(backend);
    printer.probe_until(&client, "not ready").await?;
    let _backend = TcpListener::bind(address).await?;
    printer.probe_until(&client, "ready").await?;

    printer
        .print_step("Somebody deletes the registration socket. The driver creates a new one.")?;
    let registry = node.options(DRIVER_NAME).agent.plugin_registration_path;
    remove_file(registry.join(format!("{DRIVER_NAME}-reg.sock")))?;
    printer.print_events_until("registered").await?;

    printer.print_step("The kubelet restarts and refuses the driver once. The driver retries.")?;
    node.kubelet().set_faults(vec![Fault::RefuseFirst(1)]);
    node.kubelet().restart();
    printer.print_events_until("refused").await?;
    printer.print_events_until("registered").await?;
    Ok(())
}

/// Prints the steps of the demo, the results of Probe, and the events of the simulated kubelet.
struct DemoPrinter<'a> {
    out: &'a mut dyn Write,
    format: OutputFormat,
    events: watch::Receiver<Vec<Event>>,
    /// The number of events of the simulated kubelet that the demo has already printed or skipped.
    handled_events: usize,
    /// Whether the demo prints the kubelet's GetInfo and NodeGetInfo calls. This becomes `false`
    /// after the first registration, because later registrations repeat the same calls.
    shows_calls: bool,
}

impl<'a> DemoPrinter<'a> {
    fn new(out: &'a mut dyn Write, format: OutputFormat, node: &Node) -> Self {
        Self { out, format, events: node.kubelet().events(), handled_events: 0, shows_calls: true }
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

    /// Calls Probe repeatedly until the description of the result starts with `expected`, such as
    /// "ready" or "not ready". Then prints that description.
    async fn probe_until(&mut self, client: &Client, expected: &str) -> anyhow::Result<()> {
        let mut state = "no response".to_owned();
        let expected_state = async {
            loop {
                state = match client.probe().await {
                    Ok(Some(false)) => "not ready yet".to_owned(),
                    Ok(_) => "ready".to_owned(),
                    Err(error) => error.to_string(),
                };
                if state.starts_with(expected) {
                    return;
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(STEP_TIMEOUT, expected_state).await.with_context(|| {
            format!("Probe did not return {expected:?} in time; last result: {state}")
        })?;
        let time = format_rfc3339_millis(SystemTime::now()).to_string();
        match self.format {
            OutputFormat::Text => {
                writeln!(self.out, "  {} {:<12} {state}", &time[11..23], "Probe")?;
            }
            OutputFormat::Json => {
                let event = json!({"time": time, "event": "Probe", "message": state});
                writeln!(self.out, "{event}")?;
            }
        }
        Ok(self.out.flush()?)
    }

    /// Prints the kubelet's events, up to and including the next event that has the name
    /// `last_event`.
    async fn print_events_until(&mut self, last_event: &str) -> anyhow::Result<()> {
        let is_verbose = tracing::enabled!(tracing::Level::DEBUG);
        loop {
            let event = self.next_event(last_event).await?;
            let is_shown = match event.name() {
                "started" | "discovered" | "removed" | "registered" | "refused"
                | "deregistered" => true,
                "GetInfo" | "NodeGetInfo" => self.shows_calls,
                _ => false,
            };
            if is_shown || is_verbose {
                match self.format {
                    OutputFormat::Text => {
                        writeln!(self.out, "  {}", format_for_terminal(&event.to_string()))?;
                    }
                    OutputFormat::Json => writeln!(self.out, "{}", event.to_json())?,
                }
                self.out.flush()?;
            }
            if event.name() == "registered" {
                self.shows_calls = false;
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
