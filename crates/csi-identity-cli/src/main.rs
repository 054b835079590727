//! The entry point of `csi-identity`, which parses the command line and runs one command.
//!
//! The binary replaces the sidecars of a CSI driver, serves the driver's Identity service, and
//! tests drivers. Each command has its own module. If the binary is started under the name of an
//! upstream sidecar, [`sidecars`] translates the command line into the `agent` command.

mod agent;
mod bench;
mod capabilities;
mod completions_and_man;
mod config;
mod controllers;
mod demo;
#[cfg_attr(not(target_os = "linux"), path = "doctor_unsupported.rs")]
mod doctor;
mod explain;
mod info;
mod kubelet;
mod manifest_files;
mod output;
mod probe;
mod query;
mod role;
mod serve;
mod short_help;
mod sidecars;
mod status;
mod switch;
mod verify;
mod wait_registered;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgAction, CommandFactory, FromArgMatches, Parser, Subcommand};

// With musl's own allocator, a busy controller spends a fifth of its time in the allocator.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: dlmalloc::GlobalDlmalloc = dlmalloc::GlobalDlmalloc;

type Cli = CommandLine<Command>;
/// The command line with only the agent. Its parser runs no code of the other commands, which would
/// stay in the agent's resident memory.
type AgentCli = CommandLine<AgentOnly>;

/// Replace the sidecars of a CSI driver, serve its Identity service, and test it
#[derive(Debug, Parser)]
#[command(name = "csi-identity", version = env!("VERSION"), propagate_version = true, after_help = EXIT_CODES)]
struct CommandLine<C: Subcommand> {
    #[command(subcommand)]
    command: C,
    /// Log debug messages; use twice to log the gRPC and HTTP transport too
    #[arg(short, long, global = true, action = ArgAction::Count, display_order = 900)]
    verbose: u8,
    /// Log only errors
    #[arg(short, long, global = true, conflicts_with = "verbose", display_order = 900)]
    quiet: bool,
    /// Write the log in this format
    #[arg(
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT",
        display_order = 901
    )]
    log_format: output::OutputFormat,
    // This holds the ignored flags and the warnings of a sidecar's command line, for the log.
    #[arg(skip)]
    sidecar: csi_manifests::sidecars::Translation,
}

/// The list of exit codes at the end of `csi-identity --help`.
const EXIT_CODES: &str = "\
Exit codes:
  0    success
  1    the driver is not ready, failed a check, or returned an error;
       doctor or status found a problem
  2    invalid arguments or configuration, or no connection
  130  stopped by a signal before it could finish";

#[derive(Debug, Subcommand)]
enum Command {
    Serve(Box<serve::ServeCommand>),
    Agent(Box<agent::AgentCommand>),
    Switch(switch::SwitchCommand),
    WaitRegistered(wait_registered::WaitRegisteredCommand),
    Info(info::InfoCommand),
    Capabilities(capabilities::CapabilitiesCommand),
    Probe(probe::ProbeCommand),
    Explain(explain::ExplainCommand),
    Status(status::StatusCommand),
    Doctor(doctor::DoctorCommand),
    Kubelet(kubelet::KubeletCommand),
    Verify(Box<verify::VerifyCommand>),
    Bench(bench::BenchCommand),
    Demo(demo::DemoCommand),
    Config(config::ConfigCommand),
    Completions(completions_and_man::CompletionsCommand),
    Man(completions_and_man::ManCommand),
}

#[derive(Debug, Subcommand)]
enum AgentOnly {
    Agent(Box<agent::AgentCommand>),
}

fn main() -> ExitCode {
    // The upstream sidecars exit with 1 after any error, and our own commands exit with 2.
    let (cli, failure_code) = match sidecars::parse_as_sidecar(std::env::args_os()) {
        Some(cli) => (cli, 1),
        None => (parse_args(std::env::args_os()), 2),
    };
    let Cli { command, verbose, quiet, log_format, sidecar } = cli;
    let quiet = quiet || matches!(command, Command::Demo(_) | Command::Config(_));
    output::init_logging(verbose, quiet, log_format);
    sidecars::log_ignored_flags(sidecar);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = match runtime {
        Ok(runtime) => runtime.block_on(run_command(command, &mut output::stdout())),
        Err(error) => Err(error.into()),
    };
    result.unwrap_or_else(|error| {
        // If stderr is closed, the exit code still reports the failure.
        let _ = writeln!(std::io::stderr(), "error: {error:#}");
        ExitCode::from(failure_code)
    })
}

/// Parses the command line. For the `agent` command, also copies `--v`, `--metrics-address` and
/// `--timeout` into the settings that they affect. Exits the process if the arguments are invalid,
/// or request the help or the version.
fn parse_args(args: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> Cli {
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    // The full parser handles the other commands, and words all errors and the help.
    let matches = AgentCli::command()
        .try_get_matches_from(&args)
        .or_else(|_| short_help::shorten(Cli::command()).try_get_matches_from(&args));
    let matches = matches.unwrap_or_else(|error| {
        if error.kind() == ErrorKind::DisplayVersion && has_value_after_version_flag(&args) {
            let message = "--version takes no value, and prints the version of csi-identity; \
                           `serve` sets a driver's version with --vendor-version\n";
            clap::Error::raw(ErrorKind::TooManyValues, message).exit();
        }
        error.exit()
    });
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if let Command::Agent(agent) = &mut cli.command
        && let Some((_, flags)) = matches.subcommand()
    {
        cli.verbose = cli.verbose.max(verbosity_for_klog_level(agent.v));
        agent.options.metrics_endpoint = agent.metrics_address.take();
        // Some controllers have another default timeout, so an explicit --timeout must be passed on
        // even if it equals the default of the agent.
        if flags.value_source("timeout") == Some(ValueSource::CommandLine) {
            agent.controllers.settings.timeout = Some(agent.options.timeout);
        }
    }
    cli
}

/// Returns whether a value follows `--version`, as in `serve --version 1.2.3`. clap would ignore
/// that value, and exit with 0 without running the command.
fn has_value_after_version_flag(args: &[OsString]) -> bool {
    let next = args.iter().skip_while(|arg| *arg != "--version" && *arg != "-V").nth(1);
    let next = next.map(|arg| arg.to_string_lossy());
    next.is_some_and(|arg| !arg.starts_with('-') && !Command::has_subcommand(&arg))
}

/// Converts a klog level, as in `--v=4`, to the equivalent number of `--verbose` flags.
fn verbosity_for_klog_level(level: u32) -> u8 {
    u8::from(level >= 4) + u8::from(level >= 6)
}

/// Runs a command and returns its exit code. Results are written to `out`, and logs to stderr.
async fn run_command(command: Command, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
    if matches!(command, Command::Demo(_) | Command::Verify(_)) {
        // A minimal image may lack /tmp. If this fails, the command reports its own error later.
        let _ = std::fs::create_dir_all(std::env::temp_dir());
    }
    match command {
        Command::Serve(command) => command.run().await,
        Command::Agent(command) => command.run().await,
        Command::Switch(command) => command.run(out),
        Command::WaitRegistered(command) => command.run(out).await,
        Command::Info(command) => command.run(out).await,
        Command::Capabilities(command) => command.run(out).await,
        Command::Probe(command) => command.run(out).await,
        Command::Explain(command) => command.run(out).await,
        Command::Status(command) => command.run(out).await,
        Command::Doctor(command) => command.run(out).await,
        Command::Kubelet(command) => command.run(out).await,
        Command::Verify(command) => command.run(out).await,
        Command::Bench(command) => command.run(out).await,
        Command::Demo(command) => command.run(out).await,
        Command::Config(command) => command.run(out),
        Command::Completions(command) => command.run(out),
        Command::Man(command) => command.run(out),
    }
}

/// Converts the result of `csi-identity serve` or `csi-identity agent` into an exit code: 1 if the
/// kubelet refused the driver, and 130 if a signal aborted the shutdown. Other errors are returned.
fn into_exit_code(result: Result<(), csi_identity::Error>) -> anyhow::Result<ExitCode> {
    use csi_identity::Error::{Aborted, Refused};
    match result {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error @ Refused(_)) => {
            tracing::error!("{error}");
            Ok(ExitCode::from(1))
        }
        Err(Aborted) => Ok(ExitCode::from(130)),
        Err(error) => Err(error.into()),
    }
}
