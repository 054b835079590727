//! `csi-identity wait-registered`: polls an agent until the kubelet has registered its driver.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use csi_identity::{AgentStatus, RegistrationState, parse_duration};
use humantime::format_duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Wait until the kubelet has registered a driver
///
/// Use this command in init containers and hooks that need the driver. It queries the agent on this
/// node, over HTTP or through the agent's state file.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  csi-identity wait-registered --http-endpoint :21808 --timeout 2m
  csi-identity wait-registered --state-file /csi/registration.json

Exit codes:
  0  registered
  1  not registered within --timeout
  2  no response from the agent within --timeout")]
pub(crate) struct WaitRegisteredCommand {
    /// Query the agent at this HTTP address, such as :21808
    #[arg(long, value_name = "ADDRESS", required_unless_present = "state_file")]
    http_endpoint: Option<String>,
    /// Read this state file of the agent
    #[arg(long, value_name = "FILE", conflicts_with = "http_endpoint")]
    state_file: Option<PathBuf>,
    /// Wait at most this long; no limit by default
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
}

impl WaitRegisteredCommand {
    /// Polls `csi-identity agent` until the kubelet has registered the driver or the timeout has
    /// passed, and logs each change of the registration state.
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let mut last_result = Err(anyhow!("the agent did not answer"));
        let mut last_logged = String::new();
        let registration = async {
            loop {
                let report = self.query_agent().await;
                let message = match &report {
                    Ok(RegistrationReport { registered: true, text }) => return text.clone(),
                    Ok(RegistrationReport { text, .. }) => text.clone(),
                    Err(error) => format!("{error:#}"),
                };
                if message != last_logged {
                    tracing::info!("not registered yet: {message}");
                    last_logged = message;
                }
                // A report from the agent is more useful than a later connection error.
                if report.is_ok() || last_result.is_err() {
                    last_result = report;
                }
                sleep(Duration::from_millis(250)).await;
            }
        };
        let max_wait = self.timeout.unwrap_or(Duration::MAX);
        if let Ok(text) = timeout(max_wait, registration).await {
            writeln!(out, "{text}")?;
            return Ok(ExitCode::SUCCESS);
        }
        let max_wait = format_duration(max_wait);
        let report = last_result.with_context(|| format!("no answer within {max_wait}"))?;
        writeln!(out, "not registered within {max_wait}: {}", report.text)?;
        Ok(ExitCode::from(1))
    }

    /// Gets the current state of the kubelet registration from the state file or HTTP endpoint of
    /// `csi-identity agent`.
    async fn query_agent(&self) -> anyhow::Result<RegistrationReport> {
        if let Some(file) = &self.state_file {
            let status = AgentStatus::read(file)
                .with_context(|| format!("cannot read {}", file.display()))?;
            let registered = status.state == RegistrationState::Registered;
            return Ok(RegistrationReport { registered, text: status.to_string() });
        }
        let Some(address) = &self.http_endpoint else {
            bail!("expected --http-endpoint or --state-file")
        };
        let report = match timeout(Duration::from_secs(5), query_over_http(address)).await {
            Ok(report) => report,
            Err(elapsed) => Err(elapsed.into()),
        };
        report.with_context(|| format!("cannot query {address}"))
    }
}

/// The response of `csi-identity agent` that says whether the kubelet has registered the driver.
struct RegistrationReport {
    registered: bool,
    /// The registration state as text, such as `waiting_for_kubelet`, followed by the reason.
    text: String,
}

/// Requests `/registrationz` from `csi-identity agent` with a minimal HTTP/1.0 client. An address
/// without a host, such as `:21808`, means localhost.
async fn query_over_http(address: &str) -> anyhow::Result<RegistrationReport> {
    let localhost = format!("localhost{address}");
    let address = if address.starts_with(':') { &localhost } else { address };
    let mut connection = TcpStream::connect(address).await?;
    connection.write_all(b"GET /registrationz HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    connection.take(64 * 1024).read_to_string(&mut response).await?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let text = body.trim().to_owned();
    match head.split(' ').nth(1) {
        // Another server may return 200 for every path, so the body is checked too.
        Some("200") if text.starts_with("registered") => {
            Ok(RegistrationReport { registered: true, text })
        }
        Some("404" | "503") => Ok(RegistrationReport { registered: false, text }),
        _ => bail!("expected an agent, got {:?}", head.lines().next().unwrap_or_default()),
    }
}
