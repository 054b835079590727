//! Rules about whether each sidecar accepts its command line, and works in a current cluster.

use super::{BREAKS, ManifestCheck};
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::{FindingCase, RuleFindings};
use crate::verify::rules::checks;
use csi_identity::Endpoint;
use csi_manifests::command_line::{HIDDEN, Setting};
use csi_manifests::image::parse_version;
use csi_manifests::installation::ArgumentValidator;
use csi_manifests::objects::{entries, text};
use csi_manifests::recognition::{Implementation, Job, Sidecar};
use csi_manifests::sidecars::go::{self, Argument};
use csi_manifests::sidecars::{Flag, Translation};
use csi_manifests::workload::{Container, Workload};
use std::path::Path;

/// The flags that only very old upstream sidecars had. The table of known sidecar flags lacks them,
/// because it starts with later versions.
const REMOVED_FLAGS: [&str; 5] = [
    "connection-timeout",
    "csiTimeout",
    "enable-leader-election",
    "leader-election-type",
    "provisioner",
];

pub(super) static RULES: &[ManifestCheck] = checks![
    "--manifests",
    Rule {
        id: "CSI-ID-320",
        title: "Each sidecar knows its flags, and has the variables that they require",
        severity: BREAKS,
        source: "the main function of each upstream sidecar",
        reason: "The sidecar exits when it starts.",
        fix: "Correct or remove the flag, or use a version of the sidecar that has it.",
        test: |installation, findings| {
            for workload in &installation.workloads {
                for (container, sidecar) in workload.sidecars() {
                    let case = FindingCase::for_container(workload, container);
                    check_arguments(workload, container, sidecar, installation.parser, findings);
                    check_required_variables(&case, container, sidecar, findings);
                }
            }
        },
    },
    Rule {
        id: "CSI-ID-326",
        title: "The sidecars use APIs that current clusters have",
        severity: Advice,
        source: "the release notes of external-attacher and external-snapshotter",
        reason: "The sidecar cannot watch its objects, except in an old cluster.",
        fix: "Upgrade the sidecar, and check its RBAC permissions again.",
        test: |installation, findings| {
            for workload in &installation.workloads {
                for (job, api) in [
                    (Job::Attacher, "a beta API that Kubernetes 1.22 has removed"),
                    (Job::Snapshotter, "an API that the snapshot CRDs no longer serve"),
                ] {
                    for (container, sidecar) in workload.containers_with_job(job) {
                        findings.fail_if(
                            sidecar.origin == Implementation::Unsupported
                                && !sidecar.flags.is_hidden()
                                && !container.image.has_vendor_name(),
                            FindingCase::for_container(workload, container)
                                .located_at(&container.spec["image"]),
                            &format!("the {} {} uses {api}", job.name(), container.image.tag),
                        );
                    }
                }
            }
        },
    },
];

/// Whether `word` differs from the name of a known flag only by a typing error.
fn is_misspelling(word: &str, known: &str) -> bool {
    let distance = strsim::osa_distance(&word.to_lowercase(), &known.to_lowercase());
    word != known && distance <= (known.len() / 6).min(2)
}

/// Whether an argument has a part that the manifests do not show, such as the value of a variable.
fn has_hidden_part(argument: &str) -> bool {
    argument.contains(HIDDEN) || argument.contains("${")
}

/// Whether Go's flag parser rejects `value` for a flag of the type `kind`. Returns false if the
/// manifests do not show the whole value, for example because it comes from a variable.
fn is_invalid_value(kind: &str, value: &str) -> bool {
    !has_hidden_part(value) && go::normalize_value(kind, value.trim_start_matches('-')).is_none()
}

/// Reports the command line arguments that one sidecar would reject. The sidecar's image decides
/// whether the flags of csi-identity or of an upstream sidecar apply.
fn check_arguments(
    workload: &Workload<'_>,
    container: &Container<'_>,
    sidecar: &Sidecar,
    parser: Option<ArgumentValidator>,
    findings: &mut RuleFindings,
) {
    if sidecar.origin == Implementation::LinkedLibraries {
        return;
    }
    let Some(&job) = sidecar.jobs.first() else { return };
    if sidecar.flags.is_hidden() {
        findings.not_tested(format!(
            "the manifests do not show all flags of {}",
            workload.kind_and_name
        ));
        return;
    }
    let case = FindingCase::for_container(workload, container);
    match sidecar.origin {
        Implementation::Unsupported => findings.not_tested(format!(
            "the rules do not know the sidecar version in {}",
            text(&container.spec["image"])
        )),
        Implementation::Agent | Implementation::ReplacementImage => {
            check_csi_identity_arguments(&case, container, sidecar, parser, findings);
        }
        _ => check_upstream_arguments(&case, container, sidecar, job, findings),
    }
}

/// Checks the arguments of a container that runs the `csi-identity` binary in place of upstream
/// sidecars. The check uses the binary's own command line parser.
fn check_csi_identity_arguments(
    case: &FindingCase,
    container: &Container<'_>,
    sidecar: &Sidecar,
    parser: Option<ArgumentValidator>,
    findings: &mut RuleFindings,
) {
    let is_agent = sidecar.origin == Implementation::Agent;
    let is_known = container.image.is_csi_identity()
        && container.image.version() <= parse_version(env!("CARGO_PKG_VERSION"));
    if is_agent && (parser.is_none() || !(is_known || container.is_switched)) {
        return findings.not_tested(format!(
            "the rules do not know the flags of {}",
            text(&container.spec["image"])
        ));
    }
    let parse = parser.unwrap_or(|_, _| Ok(()));
    let mut shown: Vec<String> = Vec::new();
    for argument in container.arguments() {
        if !has_hidden_part(argument) {
            shown.push(argument.clone());
        } else if !argument.starts_with('-') {
            // The hidden argument may be the value of the previous flag, which is then left out
            // too.
            shown.pop_if(|flag| flag.starts_with('-') && !flag.contains('='));
        }
    }
    let result = if is_agent {
        parse(&shown, shown.len() == container.arguments().len())
    } else {
        let validate = |argument: &str| parse(&["agent".to_owned(), argument.to_owned()], false);
        Translation::new(sidecar.jobs[0], &shown, &|_| None, &validate).map(drop)
    };
    let Err(mut reason) = result else {
        return check_endpoint_variable(case, container, sidecar, findings);
    };
    // The text after the name of a malformed flag may be a password, so it is removed.
    for flag in &sidecar.flags.values {
        let word = go::leading_flag_name(&flag.name);
        if word != flag.name {
            reason = reason.replace(&flag.name, &format!("{word}..."));
        }
    }
    let rejected_flag = reason.split([' ', '\'', ':', '=', '[']).find(|word| word.starts_with('-'));
    let case = case
        .clone()
        .located_at_key(container.argument_with_flag(rejected_flag.unwrap_or_default()));
    findings.fail(case, format!("{} rejects its arguments: {reason}", container.name));
}

/// Reports a missing or invalid `CSI_ENDPOINT`, if the container is an agent without a flag for its
/// endpoint, and the manifests cannot hide the endpoint.
fn check_endpoint_variable(
    case: &FindingCase,
    container: &Container<'_>,
    sidecar: &Sidecar,
    findings: &mut RuleFindings,
) {
    if sidecar.origin != Implementation::Agent || container.agent_endpoint_flag() != Setting::Absent
    {
        return findings.pass();
    }
    let address = match container.variable("CSI_ENDPOINT") {
        Setting::Given(address) => address,
        Setting::Absent => "",
        Setting::Hidden => HIDDEN,
    };
    if has_hidden_part(address) {
        return findings.pass();
    }
    let mut variables = entries(&container.spec["env"]).iter();
    let Some(variable) = variables.rfind(|variable| variable["name"] == "CSI_ENDPOINT") else {
        return findings.fail_if(
            !may_get_hidden_flags(container),
            case.clone().with_advice("Add --endpoint or CSI_ENDPOINT, with the driver's socket."),
            &format!("{} has no endpoint", container.name),
        );
    };
    match address.parse::<Endpoint>() {
        Ok(_) => findings.pass(),
        Err(error) => {
            let case = case.clone().located_at(variable);
            findings.fail(case, format!("{} rejects CSI_ENDPOINT: {error}", container.name));
        }
    }
}

/// Whether a script starts the agent, or an argument has a part that the manifests do not show.
fn may_get_hidden_flags(container: &Container<'_>) -> bool {
    let binary = container.spec["command"][0].as_str();
    binary.is_some_and(|path| !Path::new(path).ends_with("csi-identity"))
        || container.arguments().iter().any(|argument| has_hidden_part(argument))
}

/// Checks the flags and feature gates of an upstream sidecar against the table of known flags.
fn check_upstream_arguments(
    case: &FindingCase,
    container: &Container<'_>,
    sidecar: &Sidecar,
    job: Job,
    findings: &mut RuleFindings,
) {
    findings.pass();
    let has_version =
        sidecar.origin != Implementation::Unversioned && !container.image.has_vendor_name();
    // A vendor's build, which has a suffix in its tag, may have additional flags.
    let may_have_more_flags =
        !has_version || sidecar.has_unknown_version() || container.image.tag.contains(['-', '_']);
    let release = format!("the {} {}", job.name(), container.image.tag).trim_end().to_owned();
    let upstream =
        UpstreamSidecar { container, sidecar, job, release, has_version, may_have_more_flags };
    upstream.check_flags(case, findings);
    upstream.check_feature_gates(case, findings);
}

/// A container that runs an upstream sidecar, with the version information from its image tag.
struct UpstreamSidecar<'a> {
    container: &'a Container<'a>,
    sidecar: &'a Sidecar,
    job: Job,
    /// The sidecar's name and tag for messages, such as `the provisioner v6.4.1`.
    release: String,
    /// Whether the tag of the image is an upstream version.
    has_version: bool,
    /// Whether the image may have flags that the table of known flags lacks.
    may_have_more_flags: bool,
}

/// The result of checking one flag of an upstream sidecar.
enum FlagCheck {
    Accepted,
    /// The table of known flags lacks the flag, but this build of the sidecar may have it.
    Unknown,
    /// The sidecar rejects the flag. The text is the error message without the sidecar's name at
    /// its start.
    Rejected(String),
}

impl UpstreamSidecar<'_> {
    /// Whether this version of the sidecar has a flag. Returns true if the version is unknown.
    fn has_flag(&self, flag: &Flag) -> bool {
        match self.sidecar.origin {
            Implementation::Upstream(version) if self.has_version => {
                flag.exists_upstream(self.job, version)
            }
            _ => true,
        }
    }

    /// Reports each flag that the sidecar would reject at its start.
    fn check_flags(&self, case: &FindingCase, findings: &mut RuleFindings) {
        let release = &self.release;
        for Argument { name, value, .. } in &self.sidecar.flags.values {
            match self.check_flag(name, value.as_deref().unwrap_or("true")) {
                FlagCheck::Accepted => {}
                FlagCheck::Unknown => findings.not_tested(format!(
                    "the rules do not know whether {release} has the flag {name}"
                )),
                FlagCheck::Rejected(problem) => {
                    // The text after the name of a malformed flag may be a password.
                    let case = case.clone().with_suffix(go::leading_flag_name(name));
                    let case = case.located_at_key(self.container.argument_with_flag(name));
                    findings.fail(case, format!("{release} {problem}"));
                }
            }
        }
    }

    /// Decides whether the sidecar accepts one flag with this value.
    fn check_flag(&self, name: &str, value: &str) -> FlagCheck {
        let word = go::leading_flag_name(name);
        let argument = text(self.container.argument_with_flag(name));
        let has_one_dash = name.len() > 1 && argument.starts_with(&format!("-{name}"));
        // The provisioner parses its flags with pflag, where one dash starts a short flag.
        let is_read_as_short_flag = self.job == Job::Provisioner && has_one_dash;
        let unknown_flag = || FlagCheck::Rejected(format!("does not know the flag {name}"));

        let Some(flag) = Flag::named(name).find(|flag| flag.is_for(self.job)) else {
            // pflag reads -v5 as -v=5.
            if is_read_as_short_flag && name.trim_end_matches(char::is_numeric) == "v" {
                return FlagCheck::Accepted;
            }
            if word != name {
                return FlagCheck::Rejected(format!("needs = after the flag {word}"));
            }
            let is_removed = self.has_version && REMOVED_FLAGS.contains(&word);
            let is_typo = name.starts_with('-')
                || Flag::of(self.job).any(|known| is_misspelling(name, known.name));
            if self.may_have_more_flags && !is_removed && !is_typo {
                return FlagCheck::Unknown;
            }
            return unknown_flag();
        };
        if !self.has_flag(flag) {
            return unknown_flag();
        }
        if is_invalid_value(flag.kind, value) {
            return FlagCheck::Rejected(format!("rejects the value {value:?} for {name}"));
        }
        if is_read_as_short_flag {
            return FlagCheck::Rejected(format!("needs two dashes before {name}"));
        }
        let conflicts_with_endpoint = self.sidecar.flags.get("http-endpoint").given().is_some()
            && ["metrics-address", "health-port"].contains(&word)
            && !value.contains(HIDDEN)
            && value != flag.default.unwrap_or_default();
        if conflicts_with_endpoint {
            return FlagCheck::Rejected(format!("accepts only one of {name} and http-endpoint"));
        }
        FlagCheck::Accepted
    }

    /// Reports each entry of `--feature-gates` that the sidecar would reject at its start.
    fn check_feature_gates(&self, case: &FindingCase, findings: &mut RuleFindings) {
        let has_gates = self.job.is_controller()
            && Flag::of(self.job).any(|flag| flag.name == "feature-gates" && self.has_flag(flag));
        if !has_gates {
            return;
        }
        let release = &self.release;
        for (name, value) in self.sidecar.flags.feature_gates() {
            if name.contains(HIDDEN) {
                continue;
            }
            let gate = Flag::gate(self.job, name);
            // The sidecars also accept the gates of Kubernetes' libraries, which the table does not
            // list.
            if gate.is_none() && !self.is_meant_as_sidecar_gate(name) {
                findings.not_tested(format!(
                    "the rules do not know whether {release} has the feature gate {name}"
                ));
                continue;
            }
            let problem = if !gate.is_some_and(|gate| self.has_flag(gate)) {
                "does not know"
            } else if is_invalid_value("gate", value) {
                "needs =true or =false after"
            } else {
                continue;
            };
            let case = case
                .clone()
                .with_suffix(name)
                .located_at(self.container.argument_with_flag("feature-gates"));
            findings.fail(case, format!("{release} {problem} the feature gate {name}"));
        }
    }

    /// Whether an unknown feature gate is surely a mistake, because it is misspelled or belongs to
    /// another sidecar.
    fn is_meant_as_sidecar_gate(&self, name: &str) -> bool {
        let mut gates = Job::all().flat_map(Flag::of).filter(|flag| flag.kind == "gate");
        gates.any(|gate| {
            (gate.name == name && !self.may_have_more_flags) || is_misspelling(name, gate.name)
        })
    }
}

/// Reports each environment variable that a flag of the sidecar requires, but that the container
/// does not define.
fn check_required_variables(
    case: &FindingCase,
    container: &Container<'_>,
    sidecar: &Sidecar,
    findings: &mut RuleFindings,
) {
    let is_at_least = |job, min_version| {
        sidecar.has_job(job)
            && match sidecar.origin {
                Implementation::Upstream(version) => version >= min_version,
                other => other == Implementation::Unversioned,
            }
    };
    let is_provisioner = is_at_least(Job::Provisioner, (2, 2, 0));
    let is_snapshotter = is_at_least(Job::Snapshotter, (5, 0, 0));
    let level = sidecar.flags.get("capacity-ownerref-level").or(Setting::Given("1"));
    let has_owner = level.given().is_some_and(|level| !level.starts_with('-'));
    for (applies, flag, variable, field) in [
        (is_provisioner || is_snapshotter, "node-deployment", "NODE_NAME", "spec.nodeName"),
        (is_provisioner, "enable-capacity", "NAMESPACE", "metadata.namespace"),
        (is_provisioner && has_owner, "enable-capacity", "POD_NAME", "metadata.name"),
    ] {
        if applies
            && sidecar.flags.bool_value(flag, false) == Some(true)
            && container.variable(variable) == Setting::Absent
        {
            let entry =
                format!("- name: {variable}\n  valueFrom: {{fieldRef: {{fieldPath: {field}}}}}");
            let case =
                case.clone().with_suffix(variable).located_at(container.argument_with_flag(flag));
            findings.fail(
                case.with_fix("Add this entry to env:", entry),
                format!("--{flag} needs the variable {variable}"),
            );
        }
    }
}
