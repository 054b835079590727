//! Converts the arguments of an upstream sidecar to flags of `csi-identity agent`.

use std::collections::BTreeMap;

use super::flag_table::Flag;
use super::go::{self, Argument, Syntax};
use super::{CONTROLLERS, Job};

/// A function that checks one argument of `csi-identity agent`, such as `--timeout=1`, and returns
/// the reason if the agent rejects the argument.
pub type Validate<'a> = &'a dyn Fn(&str) -> Result<(), String>;

/// The jobs and flags with which `csi-identity agent` behaves like an upstream sidecar.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Translation {
    /// The sidecars whose work the agent does.
    pub jobs: Vec<Job>,
    /// The value of each flag for the agent, by the flag's name without dashes.
    pub flags: BTreeMap<&'static str, String>,
    /// The names of the given flags that have no effect in csi-identity.
    pub ignored: Vec<String>,
    /// The warnings about arguments that are wrong, but do not prevent the sidecar from starting.
    pub warnings: Vec<String>,
}

impl Translation {
    /// Converts the arguments of one sidecar to flags of the agent.
    ///
    /// `env_variable` returns the value of an environment variable of the sidecar.
    ///
    /// # Errors
    ///
    /// Fails if a flag is unknown or has an invalid value.
    pub fn new(
        job: Job,
        arguments: &[String],
        variable: &dyn Fn(&str) -> Option<String>,
        validate: Validate<'_>,
    ) -> Result<Self, String> {
        let mut this = Self { jobs: vec![job], ..Self::default() };
        let (arguments, words) = go::split(arguments, Syntax::of(job));
        for argument in &arguments {
            let rows = || Flag::named(&argument.name);
            let is_lenient = argument.follows_word || rows().any(|flag| flag.is_lenient);
            let is_of_other_controller = job.is_controller()
                && rows().any(|flag| CONTROLLERS.iter().any(|other| flag.is_for(*other)));
            match rows().find(|flag| flag.is_for(job)) {
                Some(flag) if flag.agent != "-" => match this.set_flag(flag, argument, validate) {
                    Err(why) if is_lenient => this.warnings.push(why + "; using the default"),
                    result => result?,
                },
                None if !is_lenient && !is_of_other_controller => {
                    return Err(format!("unknown flag --{}", argument.name));
                }
                _ if this.ignored.contains(&argument.name) => {}
                _ => this.ignored.push(argument.name.clone()),
            }
        }
        if words.iter().any(|word| !["", "--"].contains(word)) {
            this.warnings
                .push(format!("ignoring arguments, as the upstream sidecar does: {words:?}"));
        }
        this.add_implicit_flags(job, variable);
        Ok(this)
    }

    /// Returns the command-line arguments for the `csi-identity` binary, starting with `agent`.
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments = vec!["agent".to_owned()];
        let controllers: Vec<_> =
            self.jobs.iter().filter(|job| job.is_controller()).map(|job| job.name()).collect();
        if !controllers.is_empty() {
            arguments.push(format!("--controllers={}", controllers.join(",")));
            arguments.extend((!self.is_on("leader-election")).then(|| "--single-replica".into()));
        }
        let flags = self.flags.iter().filter(|(name, _)| **name != "mode");
        arguments.extend(flags.map(|(name, value)| format!("--{name}={value}")));
        arguments
    }

    /// Whether a Boolean flag of the agent is set to true.
    pub fn is_on(&self, flag: &str) -> bool {
        self.flags.get(flag).is_some_and(|value| value == "true")
    }

    /// Validates the value of a sidecar's flag, and stores the value under the agent's flag name.
    ///
    /// The values of a repeated list flag are joined with commas. For other flags, the last value
    /// applies.
    fn set_flag(
        &mut self,
        flag: &Flag,
        given: &Argument,
        validate: Validate<'_>,
    ) -> Result<(), String> {
        let Flag { name, kind, agent, .. } = *flag;
        let text = given.value.as_deref().or((kind == "bool").then_some("true"));
        let text = text.ok_or_else(|| format!("--{name} needs a value"))?;
        let value = go::normalize(kind, text).unwrap_or_else(|| text.to_owned());
        let key = if agent == "*" { name } else { agent };
        let is_zero = value == "0s" && ["timeout", "probe-timeout"].contains(&name);
        if is_zero || (kind == "optional" && value.is_empty()) {
            let warning = || format!("--{name} must be more than 0; using the default");
            self.warnings.extend(is_zero.then(warning));
            self.flags.remove(key);
            return Ok(());
        }
        match agent {
            "!" => Err("the feature is not supported".to_owned()),
            "*" if kind != "port" || value.contains("$(") => Ok(()),
            "*" => value.parse::<u16>().map(drop).map_err(|_| "expected a port".to_owned()),
            _ => validate(&format!("--{agent}={value}")),
        }
        .map_err(|reason| format!("invalid value {text:?} for --{name}: {reason}"))?;
        let earlier = self.flags.get(key).filter(|_| kind == "list").map(|list| format!("{list},"));
        self.flags.insert(key, earlier.unwrap_or_default() + &value);
        Ok(())
    }

    /// Adjusts the agent's flags for behaviour that a sidecar has without being given a flag.
    ///
    /// Examples are the sidecar's default socket, and the environment variables that it reads.
    fn add_implicit_flags(&mut self, job: Job, variable: &dyn Fn(&str) -> Option<String>) {
        let default = |name| Flag::of(job).find(|flag| flag.name == name)?.default.map(From::from);
        self.set_if_absent("endpoint", default("csi-address"));
        let port = self.flags.remove("health-port").or(default("health-port"));
        self.set_if_absent(
            "http-endpoint",
            port.filter(|port| port != "0").map(|port| format!(":{port}")),
        );
        self.set_if_absent(
            "kubeconfig",
            variable("KUBECONFIG").filter(|_| job == Job::Provisioner),
        );
        if self.is_on("enable-capacity") {
            self.set_if_absent("capacity-ownerref-level", default("capacity-ownerref-level"));
            self.set_if_absent("capacity-namespace", variable("NAMESPACE"));
        }
        for flag in ["resize-timeout", "modify-timeout"] {
            if self.flags.contains_key("timeout") && self.flags.remove(flag).is_some() {
                self.warnings.push(format!("--timeout overrides --{flag}"));
            }
        }
        if job == Job::Registrar {
            // node-driver-registrar does not call Probe, and pods need the driver to terminate.
            self.set_if_absent("register-when", Some("serving".to_owned()));
            self.set_if_absent("node-name", variable("NODE_NAME").or(variable("KUBE_NODE_NAME")));
            // Here the timeout is for NodeGetInfo too, which takes longer in some clouds.
            let is_short =
                |time: &str| go::parse_duration(time).is_some_and(|time| time.as_secs() < 10);
            self.flags.retain(|name, value| *name != "timeout" || !is_short(value));
        }
    }

    /// Sets a flag of the agent, unless the flag already has a value or `value` is `None`.
    fn set_if_absent(&mut self, flag: &'static str, value: Option<String>) {
        if let Some(value) = value {
            self.flags.entry(flag).or_insert(value);
        }
    }
}
