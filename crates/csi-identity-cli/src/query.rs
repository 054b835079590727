//! Defines the flags and the output that `info`, `capabilities` and `probe` have in common.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use csi_identity::{CallError, Client, Endpoint, code_name, parse_duration};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::output::{OutputFormat, printable, write_json};

#[derive(Debug, clap::Args)]
pub(crate) struct QueryFlags {
    /// Call the driver on this socket, such as unix:///run/csi/csi.sock
    #[arg(short, long, env = "CSI_ENDPOINT", value_parser = Endpoint::parse_for_client)]
    pub(crate) endpoint: Endpoint,
    /// Wait at most this long for a response
    #[arg(long, default_value = "5s", value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) timeout: Duration,
    /// Print the result in this format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    pub(crate) output: OutputFormat,
}

impl QueryFlags {
    pub(crate) fn client(&self) -> Client {
        Client::new(self.endpoint.clone(), self.timeout)
    }

    /// Prints the result of a call in the selected format, and returns the exit code. A gRPC error
    /// from the driver is printed and gives exit code 1. If the driver did not respond, an error is
    /// returned instead.
    pub(crate) fn print<T>(
        &self,
        out: &mut dyn Write,
        result: Result<T, CallError>,
        to_text: impl FnOnce(&T) -> String,
        to_json: impl FnOnce(&T) -> Value,
    ) -> anyhow::Result<ExitCode> {
        match (result, self.output) {
            (Ok(response), OutputFormat::Text) => out.write_all(to_text(&response).as_bytes())?,
            (Ok(response), OutputFormat::Json) => write_json(out, &to_json(&response))?,
            (Err(CallError::Status(status)), format) => {
                self.print_status(out, &status, format)?;
                return Ok(ExitCode::from(1));
            }
            (Err(error), _) => return Err(no_response_error(&self.endpoint, error)),
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Prints the code and message of a gRPC error, and warns if the user has called a registration
    /// socket by mistake.
    fn print_status(
        &self,
        out: &mut dyn Write,
        status: &Status,
        format: OutputFormat,
    ) -> std::io::Result<()> {
        let code = code_name(status.code());
        let message = status.message();
        match format {
            OutputFormat::Text if message.is_empty() => writeln!(out, "{code}")?,
            OutputFormat::Text => writeln!(out, "{code}: {}", printable(message))?,
            OutputFormat::Json => write_json(out, &json!({ "code": code, "message": message }))?,
        }
        let path = self.endpoint.path().to_string_lossy();
        if status.code() == Code::Unimplemented && path.ends_with("-reg.sock") {
            tracing::warn!("{path} is a registration socket; use the driver's own socket");
        }
        Ok(())
    }
}

/// Converts the error of a call that got no response into an error that names the driver's socket.
pub(crate) fn no_response_error(endpoint: &Endpoint, error: CallError) -> anyhow::Error {
    match error {
        // A connection error already names the socket.
        CallError::Connect(error) => error.into(),
        error => anyhow::Error::new(error).context(endpoint.to_string()),
    }
}
