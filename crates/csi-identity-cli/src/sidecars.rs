//! Runs `csi-identity agent` when the binary is started under the name of an upstream sidecar.
//!
//! A `Job` says which sidecar the binary replaces, such as csi-provisioner.
//!
//! The sidecar's flags are translated into flags of the agent, so a Helm chart only has to change
//! the image.

use std::cell::RefCell;
use std::error::Error as _;
use std::ffi::OsString;
use std::path::Path;
use std::process::exit;

use clap::error::ErrorKind;
use clap::{Arg, CommandFactory};
use csi_manifests::sidecars::{Flag, Job, Translation};

use crate::{AgentCli, Cli, Command};

/// Parses the command line of an upstream sidecar into the equivalent `csi-identity agent` command.
/// Returns `None` if the binary was not started under the name of a sidecar.
///
/// Exits the process if the arguments are invalid, or request the help or the version.
pub(crate) fn parse_as_sidecar(args: impl IntoIterator<Item = OsString>) -> Option<Cli> {
    let mut args = args.into_iter();
    let job = match Path::new(&args.next()?).file_name()?.to_str()? {
        "node-driver-registrar" => Job::Registrar,
        name => Job::all().find(|job| job.binary() == name)?,
    };
    let args: Vec<_> = args.map(|arg| arg.to_string_lossy().into_owned()).collect();
    let read_variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let usage_error = |reason: &str| help_command(job).error(ErrorKind::InvalidValue, reason);
    let translation = Translation::new(job, &args, &read_variable, &agent_argument_validator());
    let mut translation = translation.unwrap_or_else(|reason| usage_error(&reason).exit());
    for (name, flag) in [("h", "--help"), ("help", "--help"), ("version", "--version")] {
        if translation.flags.remove(name).is_some_and(|value| value != "false") {
            // clap prints the help or the version, and exits.
            help_command(job).get_matches_from([job.binary(), flag]);
        }
    }
    if job == Job::Registrar && !translation.flags.contains_key("kubelet-registration-path") {
        // If stderr is closed, the exit code still reports the failure.
        let _ = usage_error("--kubelet-registration-path is required").print();
        exit(1);
    }
    // Charts for node-driver-registrar before 2.9 run this mode as an exec probe. Since 2.9, the
    // mode does nothing and succeeds.
    if translation.flags.get("mode").is_some_and(|mode| mode == "kubelet-registration-probe") {
        exit(0);
    }
    let agent_args = [job.binary().to_owned()].into_iter().chain(translation.arguments());
    let mut cli = crate::parse_args(agent_args);
    if let Command::Agent(agent) = &mut cli.command {
        agent.options.healthz_of_registration = job == Job::Registrar;
        agent.replaces_upstream_registrar = job == Job::Registrar;
    }
    Some(Cli { sidecar: translation, ..cli })
}

/// Returns a function that checks whether `csi-identity agent` accepts a single command-line
/// argument, such as `--timeout=5s`.
pub(crate) fn agent_argument_validator() -> impl Fn(&str) -> Result<(), String> {
    let parser = RefCell::new(AgentCli::command().args_override_self(true));
    move |argument| {
        let line = ["csi-identity", "agent", "--endpoint=/csi.sock", argument];
        let Err(error) = parser.borrow_mut().try_get_matches_from_mut(line) else { return Ok(()) };
        Err(error.source().map_or("the value is not supported".to_owned(), ToString::to_string))
    }
}

/// Logs the flags of an upstream sidecar that this binary accepts but ignores, and the warnings
/// from parsing the sidecar's command line.
pub(crate) fn log_ignored_flags(translation: Translation) {
    if !translation.ignored.is_empty() {
        tracing::info!("flags without an effect: --{}", translation.ignored.join(" --"));
    }
    for warning in &translation.warnings {
        tracing::warn!("{warning}");
    }
}

/// Builds the clap command that prints the help, the version and the usage errors when this binary
/// runs in place of the upstream sidecar `job`.
fn help_command(job: Job) -> clap::Command {
    let cli = Cli::command();
    let flags = Flag::of(job).filter_map(|flag| {
        let help = flag_help(&cli, flag)?;
        let default = if help.contains("[default") { None } else { flag.default };
        let arg = Arg::new(flag.name).long(flag.name).value_name("VALUE").require_equals(true);
        Some(arg.help(help).default_values(default))
    });
    clap::Command::new(job.binary()).version(env!("CARGO_PKG_VERSION")).args(flags).after_help(
        "Flags of klog and of the Go runtime are accepted and ignored. Checks are read from \
         $CSI_IDENTITY_CONFIG or /etc/csi-identity/config.yaml.",
    )
}

/// Returns the help text for a flag of an upstream sidecar, which is usually the help of the
/// equivalent flag of `csi-identity agent`. Returns `None` if the flag has no equivalent.
fn flag_help(cli: &clap::Command, flag: &Flag) -> Option<String> {
    let mut agent_flags = cli.find_subcommand("agent")?.get_arguments().chain(cli.get_arguments());
    match flag.name {
        "health-port" => Some("Serve /healthz on this port unless --http-endpoint is set".into()),
        "mode" => Some("Exit with 0 at once if the value is kubelet-registration-probe".into()),
        _ => {
            let equivalent = agent_flags.find(|arg| arg.get_long() == Some(flag.agent))?;
            Some(equivalent.get_help()?.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Args;
    use csi_controllers::{ClusterFlags, ClusterOptions, Controller, Settings};
    use csi_identity::AgentOptions;

    use super::*;
    use crate::agent::AgentCommand;
    use crate::output::OutputFormat;

    /// Parses a command line, with words separated by spaces, as the command line of a sidecar.
    fn parse_line(command: &str) -> Option<Cli> {
        parse_as_sidecar(command.split(' ').map(OsString::from))
    }

    /// Parses the command line of an upstream sidecar, and returns the equivalent
    /// `csi-identity agent` command.
    fn parse_agent_command(command: &str) -> AgentCommand {
        match parse_line(command).map(|cli| cli.command) {
            Some(Command::Agent(agent)) => *agent,
            other => panic!("{command}: {other:?}"),
        }
    }

    #[test]
    fn the_file_name_of_the_executable_decides_whether_the_program_acts_as_an_upstream_sidecar() {
        assert!(parse_line("/usr/bin/csi-identity agent").is_none());
        assert!(parse_line("/livenessprobe/csi-identity agent").is_none());
        assert!(parse_line("/bin/livenessprobe").is_some());
    }

    #[test]
    fn sidecar_flags_are_parsed_with_the_syntax_of_the_go_flag_package() {
        let default = parse_agent_command("livenessprobe").options;
        assert_eq!(default.http_endpoint.as_deref(), Some(":9808"));
        for command in [
            "livenessprobe -probe-timeout=1m30s",
            "livenessprobe --probe-timeout 1.5m",
            "livenessprobe --probe-timeout=1s -probe-timeout 90s",
            "livenessprobe --logtostderr -vmodule x --skip_headers=false --probe-timeout=90s",
            "livenessprobe --probe-timeout=90s word --probe-timeout=1s",
            "livenessprobe --probe-timeout=90s -- --probe-timeout=1s",
        ] {
            let expected =
                AgentOptions { probe_timeout: Duration::from_secs(90), ..default.clone() };
            assert_eq!(parse_agent_command(command).options, expected, "{command}");
        }
    }

    #[test]
    fn klog_flags_set_the_log_level_and_the_log_format() {
        for (flags, expected) in [
            ("-v=2", (0, OutputFormat::Text)),
            ("--v 5 --logging-format=text", (1, OutputFormat::Text)),
            ("-v=9 -logging-format json", (2, OutputFormat::Json)),
        ] {
            let cli = parse_line(&format!("livenessprobe {flags}")).unwrap();
            assert_eq!((cli.verbose, cli.log_format), expected, "{flags}");
        }
    }

    #[test]
    fn each_sidecar_flag_has_the_same_type_and_default_as_the_equivalent_flag_of_the_agent_command()
    {
        let mut cli = Cli::command();
        cli.build();
        let agent = cli.find_subcommand("agent").unwrap();
        let flags = Job::all().flat_map(Flag::of);
        // Feature gates, and flags that are marked with `-`, `*` or `!`, have no equivalent flag.
        for flag in flags.filter(|flag| flag.kind != "gate" && !"-*!".contains(flag.agent)) {
            let agent_flag =
                agent.get_arguments().find(|agent_flag| agent_flag.get_long() == Some(flag.agent));
            let agent_flag = agent_flag.expect(flag.name);
            let is_boolean =
                agent_flag.get_value_parser().type_id() == std::any::TypeId::of::<bool>();
            assert_eq!(is_boolean, flag.kind == "bool", "{flag:?}");
            if let Some(default) = flag.default
                && let [agent_default] = agent_flag.get_default_values()
            {
                assert!(*agent_default == default || flag.name == "timeout", "{flag:?}");
            }
        }
    }

    #[test]
    fn each_sidecar_accepts_the_flags_of_its_own_controller_but_not_the_flags_of_other_controllers()
    {
        use Controller::*;
        let settings = Settings::augment_args(clap::Command::new(""));
        let settings = ClusterFlags::augment_args(settings);
        for (job, controller) in Job::all().zip([Provisioner, Attacher, Resizer, Snapshotter]) {
            for setting in settings.get_arguments() {
                for name in setting.get_long_and_visible_aliases().unwrap() {
                    let is_in_table = Flag::of(job).any(|flag| flag.name == name);
                    assert_eq!(is_in_table, controller.has_flag(setting), "{job:?} --{name}");
                }
            }
        }
    }

    /// The result of parsing the command line of a controller sidecar, such as csi-provisioner.
    struct ParsedController {
        cluster: ClusterOptions,
        settings: Settings,
        translation: Translation,
    }

    fn parse_controller_line(command: &str) -> ParsedController {
        let config = parse_agent_command(command).controllers.resolve_mode().unwrap();
        ParsedController {
            cluster: config.options.cluster.unwrap(),
            settings: config.settings,
            translation: parse_line(command).unwrap().sidecar,
        }
    }

    #[test]
    fn sidecar_flags_from_public_helm_charts_are_parsed_into_the_matching_controller_settings() {
        let ParsedController { cluster, settings, translation } = parse_controller_line(
            "csi-provisioner --timeout=60s --v=2 --feature-gates=Topology=true --feature-gates A=1 \
             --extra-create-metadata --leader-election=True --strict-topology=0 --logtostderr \
             --worker-threads=1 --immediate-topology --capacity-ownerref-level -1",
        );
        assert!(
            cluster.leader_election && settings.extra_create_metadata && !cluster.strict_topology
        );
        assert_eq!(settings.timeout, Some(Duration::from_secs(60)));
        assert_eq!(settings.feature_gates, ["Topology=true", "A=1"]);
        assert_eq!(settings.worker_threads.unwrap().get(), 1);
        assert_eq!(
            (settings.immediate_topology, settings.capacity_ownerref_level),
            (Some(true), Some(-1))
        );
        assert_eq!(
            (translation.ignored.concat(), translation.warnings.len()),
            ("logtostderr".into(), 0)
        );

        let ParsedController { cluster, settings, .. } =
            parse_controller_line("csi-resizer -workers 25 -handle-volume-inuse-error=false");
        assert!(!cluster.leader_election && !settings.handle_volume_inuse_error);
        assert_eq!(settings.worker_threads.unwrap().get(), 25);
    }

    #[test]
    fn an_invalid_value_of_a_lenient_sidecar_flag_causes_a_warning_instead_of_an_error() {
        let ParsedController { settings, translation, .. } = parse_controller_line(
            "csi-attacher --worker-threads=xx15x --resync=${TIME} --modify-timeout 1m",
        );
        assert_eq!((settings.worker_threads, settings.modify_timeout), (None, None));
        assert_eq!(
            (translation.warnings.len(), translation.ignored.concat()),
            (2, "modify-timeout".into())
        );
        assert!(translation.warnings[0].contains("--worker-threads"), "{translation:?}");
    }

    #[test]
    fn flags_after_a_positional_argument_are_read_by_csi_provisioner_but_ignored_by_csi_attacher() {
        for (name, expected) in [("csi-provisioner", "xfs"), ("csi-attacher", "")] {
            let ParsedController { settings, translation, .. } = parse_controller_line(&format!(
                "{name} --leader-election true --default-fstype=xfs"
            ));
            assert_eq!((&*settings.default_fstype, translation.warnings.len()), (expected, 1));
        }
    }
}
