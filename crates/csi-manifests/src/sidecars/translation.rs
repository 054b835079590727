//! Converts the arguments of an upstream sidecar to flags of `csi-identity agent`.
//!
//! The *agent* is that command, which does the work of the sidecars. A *job* is the role of a
//! sidecar, such as provisioner.

use std::collections::BTreeMap;

use super::flag_table::Flag;
use super::go::{self, Argument, Syntax};
use super::{CONTROLLERS, Job};

/// A function that checks one argument for the command `csi-identity agent`, such as `--timeout=1`,
/// and returns the reason if the argument is invalid.
pub type Validate<'a> = &'a dyn Fn(&str) -> Result<(), String>;

/// The sidecar roles and the flags with which the command `csi-identity agent` behaves like a given
/// upstream sidecar.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Translation {
    /// The sidecar roles, such as provisioner, that the command `csi-identity agent` takes over.
    pub jobs: Vec<Job>,
    /// The value of each flag for the command `csi-identity agent`, by the flag's name without
    /// dashes.
    pub flags: BTreeMap<&'static str, String>,
    /// The names of the flags on the sidecar's command line that have no effect in csi-identity.
    pub ignored: Vec<String>,
    /// The warnings about arguments that are wrong, but do not prevent the sidecar from starting.
    pub warnings: Vec<String>,
}

impl Translation {
    /// Converts the arguments of one upstream sidecar to equivalent flags for the command
    /// `csi-identity agent`.
    ///
    /// `env_variable` returns the value of an environment variable of the sidecar.
    ///
    /// # Errors
    ///
    /// Fails if a flag is unknown or has an invalid value.
    pub fn new(
        job: Job,
        arguments: &[String],
        env_variable: &dyn Fn(&str) -> Option<String>,
        validate: Validate<'_>,
    ) -> Result<Self, String> {
        let mut translation = Self { jobs: vec![job], ..Self::default() };
        let (flags, positional_words) = go::split_command_line(arguments, Syntax::for_job(job));
        for argument in &flags {
            translation.translate_argument(job, argument, validate)?;
        }
        if positional_words.iter().any(|word| !["", "--"].contains(word)) {
            let warning =
                format!("ignoring arguments, as the upstream sidecar does: {positional_words:?}");
            translation.warnings.push(warning);
        }
        translation.add_implicit_flags(job, env_variable);
        Ok(translation)
    }

    /// Returns the command-line arguments for the `csi-identity` binary. The first argument is the
    /// subcommand `agent`.
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments = vec!["agent".to_owned()];
        let controllers: Vec<_> =
            self.jobs.iter().filter(|job| job.is_controller()).map(|job| job.name()).collect();
        if !controllers.is_empty() {
            arguments.push(format!("--controllers={}", controllers.join(",")));
            if !self.is_on("leader-election") {
                arguments.push("--single-replica".into());
            }
        }
        for (name, value) in &self.flags {
            // The agent has no --mode. The CLI handles this flag of the registrar itself.
            if *name != "mode" {
                arguments.push(format!("--{name}={value}"));
            }
        }
        arguments
    }

    /// Whether the translated flags for `csi-identity agent` set this Boolean flag to true.
    pub fn is_on(&self, flag: &str) -> bool {
        self.flags.get(flag).is_some_and(|value| value == "true")
    }

    /// Converts one flag of an upstream sidecar to a flag for `csi-identity agent`, or records that
    /// the flag has no effect.
    ///
    /// An unknown flag or an invalid value is an error, with three exceptions: `flags.txt` marks
    /// the flag as tolerant of mistakes, the flag follows a positional argument, or a controller
    /// sidecar gets a flag of another controller sidecar.
    fn translate_argument(
        &mut self,
        job: Job,
        argument: &Argument,
        validate: Validate<'_>,
    ) -> Result<(), String> {
        let flags_with_name = || Flag::named(&argument.name);
        let is_lenient =
            argument.follows_positional || flags_with_name().any(|flag| flag.is_lenient);

        let Some(flag) = flags_with_name().find(|flag| flag.is_for(job)) else {
            let is_of_other_controller = job.is_controller()
                && flags_with_name()
                    .any(|flag| CONTROLLERS.iter().any(|other| flag.is_for(*other)));
            if !is_lenient && !is_of_other_controller {
                return Err(format!("unknown flag --{}", argument.name));
            }
            self.record_ignored(&argument.name);
            return Ok(());
        };
        if flag.agent == "-" {
            self.record_ignored(&argument.name);
            return Ok(());
        }
        match self.set_flag(flag, argument, validate) {
            Err(reason) if is_lenient => {
                self.warnings.push(reason + "; using the default");
                Ok(())
            }
            result => result,
        }
    }

    fn record_ignored(&mut self, flag_name: &str) {
        if !self.ignored.iter().any(|ignored| ignored == flag_name) {
            self.ignored.push(flag_name.to_owned());
        }
    }

    /// Validates the value of an upstream sidecar's flag, and stores the value under the name of
    /// the equivalent flag of `csi-identity agent`.
    ///
    /// The values of a repeated list flag are joined with commas. For other flags, the last value
    /// applies.
    fn set_flag(
        &mut self,
        flag: &Flag,
        argument: &Argument,
        validate: Validate<'_>,
    ) -> Result<(), String> {
        let Flag { name, kind, agent, .. } = *flag;
        let given_value = match argument.value.as_deref() {
            Some(value) => value,
            None if kind == "bool" => "true",
            None => return Err(format!("--{name} needs a value")),
        };
        let value =
            go::normalize_value(kind, given_value).unwrap_or_else(|| given_value.to_owned());
        let agent_flag = if agent == "*" { name } else { agent };

        // A zero timeout and an empty optional value both restore the default.
        if value == "0s" && ["timeout", "probe-timeout"].contains(&name) {
            self.warnings.push(format!("--{name} must be more than 0; using the default"));
            self.flags.remove(agent_flag);
            return Ok(());
        }
        if kind == "optional" && value.is_empty() {
            self.flags.remove(agent_flag);
            return Ok(());
        }

        validate_value(flag, &value, validate)
            .map_err(|reason| format!("invalid value {given_value:?} for --{name}: {reason}"))?;
        let earlier_entries = match self.flags.get(agent_flag) {
            Some(list) if kind == "list" => format!("{list},"),
            _ => String::new(),
        };
        self.flags.insert(agent_flag, earlier_entries + &value);
        Ok(())
    }

    /// Adjusts the flags for `csi-identity agent` to reproduce what the upstream sidecar does
    /// without any flag.
    ///
    /// Examples are the sidecar's default path for the CSI socket, and the environment variables
    /// that the sidecar reads.
    fn add_implicit_flags(&mut self, job: Job, env_variable: &dyn Fn(&str) -> Option<String>) {
        self.set_if_absent("endpoint", default_value(job, "csi-address"));

        let health_port = self.flags.remove("health-port").or(default_value(job, "health-port"));
        if let Some(port) = health_port
            && port != "0"
        {
            self.set_if_absent("http-endpoint", Some(format!(":{port}")));
        }

        let kubeconfig = env_variable("KUBECONFIG");
        if job == Job::Provisioner {
            self.set_if_absent("kubeconfig", kubeconfig);
        }
        if self.is_on("enable-capacity") {
            let owner_level = default_value(job, "capacity-ownerref-level");
            self.set_if_absent("capacity-ownerref-level", owner_level);
            self.set_if_absent("capacity-namespace", env_variable("NAMESPACE"));
        }

        if self.flags.contains_key("timeout") {
            for flag in ["resize-timeout", "modify-timeout"] {
                if self.flags.remove(flag).is_some() {
                    self.warnings.push(format!("--timeout overrides --{flag}"));
                }
            }
        }

        if job == Job::Registrar {
            let node_name = env_variable("NODE_NAME").or(env_variable("KUBE_NODE_NAME"));
            self.set_if_absent("node-name", node_name);
            // A short timeout is dropped, because some drivers query their backend for
            // GetPluginInfo.
            let timeout = self.flags.get("timeout").and_then(|value| go::parse_duration(value));
            if timeout.is_some_and(|timeout| timeout.as_secs() < 10) {
                self.flags.remove("timeout");
            }
        }
    }

    /// Sets a flag for `csi-identity agent`, unless the flag already has a value or `value` is
    /// `None`.
    fn set_if_absent(&mut self, flag: &'static str, value: Option<String>) {
        if let Some(value) = value {
            self.flags.entry(flag).or_insert(value);
        }
    }
}

/// Checks that csi-identity supports `value` for this flag of an upstream sidecar. `value` must be
/// in its canonical spelling, such as `true` for `True`.
fn validate_value(flag: &Flag, value: &str, validate: Validate<'_>) -> Result<(), String> {
    match flag.agent {
        "!" => Err("the feature is not supported".to_owned()),
        // The agent has no equivalent flag that could validate the value, so ports are checked
        // here.
        "*" => {
            let is_unexpanded = value.contains("$(");
            if flag.kind == "port" && !is_unexpanded && value.parse::<u16>().is_err() {
                return Err("expected a port".to_owned());
            }
            Ok(())
        }
        agent_flag => validate(&format!("--{agent_flag}={value}")),
    }
}

/// Returns the default value of a sidecar's flag, or `None` if the flag or its default is missing.
fn default_value(job: Job, flag_name: &str) -> Option<String> {
    let flag = Flag::of(job).find(|flag| flag.name == flag_name)?;
    flag.default.map(str::to_owned)
}
