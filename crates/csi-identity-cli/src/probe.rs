//! `csi-identity probe`: calls a driver's Probe, and prints whether the driver is ready.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use csi_identity::CallError;
use serde_json::json;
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
    /// Retry until the driver is ready or --timeout has passed
    #[arg(long)]
    wait: bool,
}

impl ProbeCommand {
    pub(crate) async fn run(self, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
        let answer = if self.wait {
            wait_until_ready(&self.query).await
        } else {
            self.query.client().probe_with_faults().await
        };
        let not_ready = matches!(answer, Ok((Some(false), _)));
        let code = self.query.print(
            out,
            answer,
            |(ready, faults)| {
                let state = match ready {
                    Some(true) => "ready",
                    Some(false) => "not ready: starting, or waiting for a dependency",
                    None => "ready (unset, which means ready)",
                };
                let faults = faults.as_ref().map(|faults| format!("faults: {faults}\n"));
                format!("{state}\n{}", faults.unwrap_or_default())
            },
            |(ready, faults)| match faults {
                Some(faults) => json!({ "ready": ready, "faults": faults }),
                None => json!({ "ready": ready }),
            },
        )?;
        Ok(if not_ready { ExitCode::from(1) } else { code })
    }
}

/// Calls Probe until the driver is ready or returns a gRPC error. After the timeout, returns the
/// driver's last response, or the last connection error if the driver never responded.
async fn wait_until_ready(query: &QueryFlags) -> Result<(Option<bool>, Option<String>), CallError> {
    let client = query.client();
    let mut last = Err(CallError::Timeout(query.timeout));
    let waiting = async {
        loop {
            let pause = match client.probe_with_faults().await {
                answer @ Ok((Some(false), _)) => {
                    last = answer;
                    Duration::from_secs(1)
                }
                answer @ (Ok(_) | Err(CallError::Status(_))) => return answer,
                Err(error) => {
                    tracing::debug!("{error}");
                    if last.is_err() {
                        last = Err(error);
                    }
                    Duration::from_millis(100)
                }
            };
            sleep(pause).await;
        }
    };
    match timeout(query.timeout, waiting).await {
        Ok(answer) => answer,
        Err(_) => {
            tracing::warn!("gave up after {}", humantime::format_duration(query.timeout));
            last
        }
    }
}
