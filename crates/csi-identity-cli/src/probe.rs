//! `csi-identity probe`: calls a driver's Probe, and prints whether the driver is ready.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use csi_identity::{CallError, Client};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::query::QueryFlags;

/// Check whether a driver is ready
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes:
  0  the driver is ready
  1  the driver is not ready, or returned an error
  2  the driver did not respond")]
pub(crate) struct ProbeCommand {
    #[command(flatten)]
    query: QueryFlags,
    /// Retry until the driver is ready or --timeout has passed, even if the driver is missing or
    /// returns errors
    #[arg(long)]
    wait: bool,
}

/// A driver's successful response to Probe.
struct ProbeResponse {
    /// The field `ready` of the Probe response. `None` means that the driver is ready, as in the
    /// CSI specification.
    ready: Option<bool>,
    /// The parts of the driver's storage that do not work, as text from the gRPC metadata of the
    /// Probe response. `None` if the driver reports no failure.
    faults: Option<String>,
}

impl ProbeCommand {
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let result = if self.wait {
            wait_until_ready(&self.query).await
        } else {
            call_probe(&self.query.client()).await
        };
        let is_not_ready = result.as_ref().is_ok_and(ProbeResponse::is_not_ready);
        let code = self.query.print(out, result, ProbeResponse::to_text, ProbeResponse::to_json)?;
        Ok(if is_not_ready { ExitCode::from(1) } else { code })
    }
}

impl ProbeResponse {
    fn is_not_ready(&self) -> bool {
        self.ready == Some(false)
    }

    fn to_text(&self) -> String {
        let state = match self.ready {
            Some(true) => "ready",
            Some(false) => "not ready: starting, or waiting for a dependency",
            None => "ready (unset, which means ready)",
        };
        let faults = self.faults.as_ref().map(|faults| format!("faults: {faults}\n"));
        format!("{state}\n{}", faults.unwrap_or_default())
    }

    fn to_json(&self) -> Value {
        match &self.faults {
            Some(faults) => json!({ "ready": self.ready, "faults": faults }),
            None => json!({ "ready": self.ready }),
        }
    }
}

async fn call_probe(client: &Client) -> Result<ProbeResponse, CallError> {
    let (ready, faults) = client.probe_with_faults().await?;
    Ok(ProbeResponse { ready, faults })
}

/// Calls Probe until the driver is ready. After the timeout, returns the driver's last response or
/// error, or the last connection error if the driver never responded.
async fn wait_until_ready(query: &QueryFlags) -> Result<ProbeResponse, CallError> {
    let client = query.client();
    let mut last_result = Err(CallError::Timeout(query.timeout));
    let is_from_driver = |result: &Result<ProbeResponse, CallError>| {
        matches!(result, Ok(_) | Err(CallError::Status(_)))
    };
    let final_result = async {
        loop {
            let result = call_probe(&client).await;
            match &result {
                Ok(response) if !response.is_not_ready() => return result,
                Ok(_) => {}
                Err(error) => tracing::debug!("{error}"),
            }
            let has_responded = is_from_driver(&result);
            if has_responded || !is_from_driver(&last_result) {
                last_result = result;
            }
            sleep(Duration::from_millis(if has_responded { 1000 } else { 100 })).await;
        }
    };
    match timeout(query.timeout, final_result).await {
        Ok(result) => result,
        Err(_) => {
            tracing::warn!("gave up after {}", humantime::format_duration(query.timeout));
            last_result
        }
    }
}
