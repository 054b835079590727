//! `csi-identity demo`: runs a driver and a simulated kubelet, and prints what happens.

use std::fs::remove_file;
use std::io::Write;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use csi_identity::{Check, Client, Plugin};
use csi_testkit::Node;
use csi_testkit::kubelet::{Event, Fault};
use humantime::format_rfc3339_millis;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::output::{OutputFormat, format_for_terminal};

const DRIVER_NAME: &str = "disk.acme.io";

/// The timeout for each wait in the demo. The whole demo normally takes about 2 seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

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
        let mut printer = DemoPrinter {
            out,
            format: self.output,
            events: node.kubelet().events(),
            handled_events: 0,
            shows_calls: true,
        };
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
    let address = TcpListener::bind("127.0.0.1:0").await?.local_addr()?;
    let check = Check::tcp(&address.to_string())?.interval(Duration::from_millis(50));
    let plugin = Plugin::new(DRIVER_NAME, env!("CARGO_PKG_VERSION"))?.check("backend", check);
    let (stop, stopped) = oneshot::channel::<()>();
    let driver_task =
        tokio::spawn(plugin.run_until(node.options(DRIVER_NAME), async { _ = stopped.await }));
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

    printer.print_step("The driver stops. The kubelet deregisters it.")?;
    drop(stop);
    printer.print_events_until("deregistered").await?;
    driver_task.await??;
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

impl DemoPrinter<'_> {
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
        let expected_state = async {
            loop {
                let state = match client.probe().await {
                    Ok(Some(false)) => "not ready yet".to_owned(),
                    Ok(_) => "ready".to_owned(),
                    Err(error) => error.to_string(),
                };
                if state.starts_with(expected) {
                    return state;
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        let state = timeout(STEP_TIMEOUT, expected_state)
            .await
            .with_context(|| format!("Probe did not return {expected:?} in time"))?;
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
        let has_new_event = self.events.wait_for(|events| events.len() > self.handled_events);
        let events = timeout(STEP_TIMEOUT, has_new_event)
            .await
            .with_context(|| format!("the driver was not {awaited} in time"))??;
        let event = events[self.handled_events].clone();
        self.handled_events += 1;
        Ok(event)
    }
}
