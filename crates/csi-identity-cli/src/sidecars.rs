//! The flags of the Kubernetes sidecars that `csi-identity agent` replaces.
//!
//! Called as `csi-node-driver-registrar` or `livenessprobe`, by a link for example, the program
//! takes that sidecar's flags. So a chart only has to change the image.

mod controllers;
mod go;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::exit;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, Parser};
use csi_identity::{AgentOptions, Endpoint, RegisterWhen, parse_duration};

pub(crate) use self::go::{Notes, switch};
use crate::agent::Agent;
use crate::controllers::Controllers;
use crate::output::Format;
use crate::{Cli, Command};

/// Register a CSI driver with the kubelet
#[derive(Debug, Parser)]
#[command(name = "csi-node-driver-registrar", version, args_override_self = true)]
struct Registrar {
    /// Call the driver on this socket
    #[arg(long, default_value = "/run/csi/socket")]
    csi_address: Endpoint,
    /// Tell the kubelet this host path of the driver's socket
    #[arg(long)]
    kubelet_registration_path: Endpoint,
    /// Create the registration socket in this directory, which is the kubelet's plugins_registry
    #[arg(long, default_value = "/registration")]
    plugin_registration_path: PathBuf,
    /// Wait at most this long for a call to the driver; a value below 10s is raised to 10s
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    timeout: Duration,
    /// Serve /healthz on this address, such as :9809
    #[arg(long, default_value = "")]
    http_endpoint: String,
    /// Serve /healthz on this port unless --http-endpoint is set; 0 turns it off
    #[arg(long, default_value_t = 0)]
    health_port: u16,
    /// Exit with 0 at once if the value is kubelet-registration-probe
    #[arg(long, default_value = "")]
    mode: String,
    #[command(flatten)]
    log: Log,
}

/// Report the health of a CSI driver over HTTP
#[derive(Debug, Parser)]
#[command(name = "livenessprobe", version, args_override_self = true)]
struct LivenessProbe {
    /// Call the driver on this socket
    #[arg(long, default_value = "/run/csi/socket")]
    csi_address: Endpoint,
    /// Wait at most this long for a Probe call
    #[arg(long, default_value = "3s", value_parser = parse_duration)]
    probe_timeout: Duration,
    /// Serve /healthz on this port unless --http-endpoint is set
    #[arg(long, default_value_t = 9808)]
    health_port: u16,
    #[command(flatten)]
    http: Http,
    #[command(flatten)]
    log: Log,
}

#[derive(Debug, Args)]
struct Http {
    /// Serve health checks and metrics on this address, such as :9808
    #[arg(long, default_value = "")]
    http_endpoint: String,
    /// Serve the metrics on this additional address
    #[arg(long, default_value = "")]
    metrics_address: String,
    /// Serve the metrics at this HTTP path
    #[arg(long, default_value = "/metrics")]
    metrics_path: String,
}

impl Http {
    fn options(self, health_port: u16) -> AgentOptions {
        AgentOptions {
            http_endpoint: address(self.http_endpoint, health_port),
            metrics_endpoint: Some(self.metrics_address).filter(|address| !address.is_empty()),
            metrics_path: self.metrics_path,
            ..AgentOptions::default()
        }
    }
}

#[derive(Debug, Args)]
struct Log {
    /// Set the log level: 4 adds debug messages, and 6 adds the transport
    #[arg(long, default_value_t = 0)]
    v: u32,
    /// Write the log in this format
    #[arg(long, value_enum, default_value_t)]
    logging_format: Format,
}

/// What to run if the program was called by the name of a sidecar. Like [`Cli::parse`], this exits
/// if the arguments are wrong.
pub(crate) fn parse(args: impl IntoIterator<Item = OsString>) -> Option<Cli> {
    let mut args = args.into_iter();
    let program = args.next()?;
    let (args, mut notes) =
        (args.map(|it| it.to_string_lossy().into_owned()).collect(), Notes::default());
    let (agent, log) = match Path::new(&program).file_name()?.to_str()? {
        "csi-node-driver-registrar" | "node-driver-registrar" => {
            parse_as::<Registrar>(Registrar::command(), args, &mut notes).into()
        }
        "livenessprobe" => {
            parse_as::<LivenessProbe>(LivenessProbe::command(), args, &mut notes).into()
        }
        program => controllers::parse(program, args, &mut notes)?,
    };
    Some(Cli {
        command: Command::Agent(Box::new(agent)),
        verbose: verbosity(log.v),
        quiet: false,
        log_format: log.logging_format,
        notes,
    })
}

/// How often `--verbose` has the effect of a log level of klog.
pub(crate) fn verbosity(level: u32) -> u8 {
    match level {
        0..=3 => 0,
        4..=5 => 1,
        _ => 2,
    }
}

fn parse_as<T: Parser>(command: clap::Command, args: Vec<String>, notes: &mut Notes) -> T {
    let help = "Flags of klog and of the Go runtime are accepted and ignored. Checks are read from \
                $CSI_IDENTITY_CONFIG or /etc/csi-identity/config.yaml.";
    let command = command.mut_args(switch).after_help(help).no_binary_name(true);
    let args = go::translate(&command, args, notes);
    let matches = command.try_get_matches_from(args);
    matches.and_then(|matches| T::from_arg_matches(&matches)).unwrap_or_else(|error| {
        // If the output is closed, the exit code still says it.
        let _ = error.print();
        let is_understood = error.kind() == ErrorKind::MissingRequiredArgument;
        exit(if is_understood { 1 } else { error.exit_code() })
    })
}

impl From<Registrar> for (Agent, Log) {
    fn from(flags: Registrar) -> Self {
        // Charts for releases before 2.9 run this as an exec probe, and it has done nothing since.
        if flags.mode == "kubelet-registration-probe" {
            exit(0);
        }
        let default = AgentOptions::default();
        let options = AgentOptions {
            kubelet_registration_path: Some(flags.kubelet_registration_path),
            plugin_registration_path: flags.plugin_registration_path,
            // Here it is the limit for NodeGetInfo too, which takes longer in some clouds.
            timeout: flags.timeout.max(default.timeout),
            http_endpoint: address(flags.http_endpoint, flags.health_port),
            healthz_of_registration: true,
            // node-driver-registrar does not call Probe, and pods need the driver to terminate.
            register_when: RegisterWhen::Serving,
            ..default
        };
        let controllers = Controllers::of_registrar();
        (Agent { controllers, ..agent(flags.csi_address, options) }, flags.log)
    }
}

impl From<LivenessProbe> for (Agent, Log) {
    fn from(flags: LivenessProbe) -> Self {
        let options = AgentOptions {
            probe_timeout: flags.probe_timeout,
            ..flags.http.options(flags.health_port)
        };
        (agent(flags.csi_address, options), flags.log)
    }
}

fn agent(endpoint: Endpoint, options: AgentOptions) -> Agent {
    Agent { endpoint, config: None, v: 0, options, controllers: Controllers::default() }
}

fn address(http_endpoint: String, health_port: u16) -> Option<String> {
    match (http_endpoint.is_empty(), health_port) {
        (false, _) => Some(http_endpoint),
        (true, 0) => None,
        (true, port) => Some(format!(":{port}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(command: &str) -> Option<Cli> {
        super::parse(command.split(' ').map(OsString::from))
    }

    fn agent(command: &str) -> Agent {
        match parse(command).map(|cli| cli.command) {
            Some(Command::Agent(agent)) => *agent,
            other => panic!("{command}: {other:?}"),
        }
    }

    #[test]
    fn the_name_of_the_program_counts() {
        assert!(parse("/usr/bin/csi-identity agent").is_none());
        assert!(parse("/livenessprobe/csi-identity agent").is_none());
        assert!(parse("/bin/livenessprobe").is_some());
    }

    #[test]
    fn flags_are_read_as_go_reads_them() {
        let default = agent("livenessprobe").options;
        assert_eq!(default.http_endpoint.as_deref(), Some(":9808"));
        for same in [
            "livenessprobe -probe-timeout=1m30s",
            "livenessprobe --probe-timeout 1.5m",
            "livenessprobe --probe-timeout=1s -probe-timeout 90s",
            "livenessprobe --logtostderr -vmodule x --skip_headers=false --probe-timeout=90s",
            "livenessprobe --probe-timeout=90s word --probe-timeout=1s",
            "livenessprobe --probe-timeout=90s -- --probe-timeout=1s",
        ] {
            let expected =
                AgentOptions { probe_timeout: Duration::from_secs(90), ..default.clone() };
            assert_eq!(agent(same).options, expected, "{same}");
        }
    }

    #[test]
    fn verbosity_and_format_of_the_log() {
        for (flags, expected) in [
            ("-v=2", (0, Format::Text)),
            ("--v 5 --logging-format=text", (1, Format::Text)),
            ("-v=9 -logging-format json", (2, Format::Json)),
        ] {
            let cli = parse(&format!("livenessprobe {flags}")).unwrap();
            assert_eq!((cli.verbose, cli.log_format), expected, "{flags}");
        }
    }
}
