//! Runs the *login plugin* of a kubeconfig: the command in `exec`, which prints credentials.
//!
//! kube can run the plugin too, but kube blocks a thread without a timeout, and runs the plugin
//! again for each client.

use std::io::{self, ErrorKind, IsTerminal};
use std::process::{Output, Stdio};
use std::time::Duration;

use csi_identity::decode_text;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::config::{ExecConfig, ExecInteractiveMode};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::timeout;

use super::MAX_CONFIG_FILE_MIB;
use super::terminal::EchoGuard;
use crate::api::client::error::ConnectError;
use crate::api::client::yaml;

/// The credentials that a kubeconfig's login plugin (`exec`) prints, in the `status` of an
/// ExecCredential.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ExecCredentialStatus {
    pub(super) token: Option<String>,
    pub(super) client_certificate_data: Option<String>,
    pub(super) client_key_data: Option<String>,
    expiration_timestamp: Option<Time>,
}

impl ExecCredentialStatus {
    /// Returns the time until the credentials expire, or `None` if they have no expiry.
    pub(super) fn lifetime(&self) -> Option<Duration> {
        let remaining = self.expiration_timestamp.as_ref()?.0.duration_since(Timestamp::now());
        Some(remaining.try_into().unwrap_or_default())
    }

    /// Parses the output of a kubeconfig's login plugin (`exec`), which is JSON or YAML. Returns
    /// `None` if the output is invalid.
    fn parse(output: &[u8]) -> Option<Self> {
        let json = serde_json::from_slice::<Value>(output);
        let as_yaml = || yaml::parse_documents(&decode_text(output).ok()?).ok()?.into_iter().next();
        let mut credential = json.ok().or_else(as_yaml)?;
        serde_json::from_value(credential.get_mut("status")?.take()).ok()
    }
}

/// Runs a kubeconfig's login plugin (`exec`), and returns the credentials that the plugin prints.
/// The plugin is killed after `plugin_timeout`.
///
/// Errors never contain the plugin's arguments or output, because both can be secret.
pub(super) async fn run_login_plugin(
    exec: &ExecConfig,
    plugin_timeout: Duration,
) -> Result<ExecCredentialStatus, ConnectError> {
    let command = build_command(exec)?;
    let echo_guard = EchoGuard::new();
    let Ok(result) = timeout(plugin_timeout, run_with_output_limit(command)).await else {
        return Err(ConnectError(format!("no response within {plugin_timeout:?}")));
    };
    let output = result.map_err(|error| describe_io_error(exec, &error))?;
    if !output.status.success() {
        return Err(ConnectError(format!("failed with {}", output.status)));
    }
    // The plugin has left its prompt. If the echo is off now, a pager such as less needs that.
    echo_guard.dismiss();
    ExecCredentialStatus::parse(&output.stdout).ok_or_else(|| {
        ConnectError("invalid output: expected an ExecCredential with a status".to_owned())
    })
}

/// Builds the command that runs a kubeconfig's login plugin (`exec`). Fails if the plugin needs a
/// terminal and stdin is not a terminal.
///
/// The plugin inherits stderr, so that the user sees the plugin's prompts and errors.
fn build_command(exec: &ExecConfig) -> Result<Command, ConnectError> {
    let is_interactive = match (&exec.interactive_mode, io::stdin().is_terminal()) {
        (Some(ExecInteractiveMode::Never), _) => false,
        (Some(ExecInteractiveMode::Always), false) => {
            return Err(ConnectError("it needs a terminal (interactiveMode: Always)".to_owned()));
        }
        (_, is_terminal) => is_terminal,
    };
    let mut exec_info = json!({
        "apiVersion": exec.api_version,
        "kind": "ExecCredential",
        "spec": {"interactive": is_interactive},
    });
    if exec.provide_cluster_info {
        exec_info["spec"]["cluster"] = json!(exec.cluster);
    }
    let variables = exec
        .env
        .iter()
        .flatten()
        .filter_map(|variable| variable.get("name").zip(variable.get("value")));
    let mut command = Command::new(exec.command.as_deref().unwrap_or_default());
    command
        .args(exec.args.iter().flatten())
        .envs(variables)
        .env("KUBERNETES_EXEC_INFO", exec_info.to_string())
        .stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    for name in exec.drop_env.iter().flatten() {
        command.env_remove(name);
    }
    Ok(command)
}

/// Explains why a login plugin could not be started, or why its output could not be read.
fn describe_io_error(exec: &ExecConfig, error: &io::Error) -> ConnectError {
    ConnectError(match (error.kind(), &exec.install_hint) {
        (ErrorKind::NotFound, Some(hint)) => {
            format!("not found: {}", hint.split_whitespace().collect::<Vec<_>>().join(" "))
        }
        (ErrorKind::FileTooLarge, _) => {
            format!("its output is too large: expected at most {MAX_CONFIG_FILE_MIB} MiB")
        }
        _ => format!("cannot run it: {error}"),
    })
}

/// Runs a command and collects its stdout. Fails with `FileTooLarge` if the output exceeds
/// [`MAX_CONFIG_FILE_MIB`].
async fn run_with_output_limit(mut command: Command) -> io::Result<Output> {
    let max_bytes = u64::from(MAX_CONFIG_FILE_MIB) << 20;
    let mut child = command.spawn()?;
    let mut stdout = Vec::new();
    if let Some(pipe) = child.stdout.take() {
        pipe.take(max_bytes + 1).read_to_end(&mut stdout).await?;
    }
    if stdout.len() as u64 > max_bytes {
        return Err(ErrorKind::FileTooLarge.into());
    }
    Ok(Output { status: child.wait().await?, stdout, stderr: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_a_kubeconfig_exec_plugin_is_accepted_only_as_yaml_or_json_with_a_valid_status()
    {
        let yaml = "kind: ExecCredential\nstatus:\n  token: a\n  expirationTimestamp: 2001-01-01T00:00:00Z";
        let status = ExecCredentialStatus::parse(yaml.as_bytes()).unwrap();
        assert_eq!((status.lifetime(), status.token), (Some(Duration::ZERO), Some("a".to_owned())));
        assert_eq!(
            ExecCredentialStatus::parse(br#"{"status": {"token": "a"}}"#).unwrap().lifetime(),
            None
        );
        for invalid in
            ["", "[]", "{}", "Password:", r#"{"status": {"expirationTimestamp": "soon"}}"#]
        {
            assert!(ExecCredentialStatus::parse(invalid.as_bytes()).is_none(), "{invalid}");
        }
    }
}
