//! Rules about whether each sidecar accepts its command line, and works in a current cluster.

use super::{BREAKS, ManifestCheck};
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::{FindingCase, RuleFindings};
use crate::verify::rules::checks;
use csi_manifests::flags::{HIDDEN, Setting};
use csi_manifests::image::parse_version;
use csi_manifests::installation::Parser;
use csi_manifests::objects::text;
use csi_manifests::sidecar::{Job, Origin, Sidecar};
use csi_manifests::sidecars::go::{self, Argument};
use csi_manifests::sidecars::{Flag, Translation};
use csi_manifests::workload::Container;

/// The flags that the upstream sidecars removed before the oldest versions in the table of flags.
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
        test: |all, findings| {
            for workload in &all.workloads {
                for (container, sidecar) in workload.sidecars() {
                    let case = FindingCase::for_container(workload, container);
                    match (sidecar.origin, &sidecar.jobs[..]) {
                        (Origin::BuiltIn, _) | (_, []) => {}
                        _ if sidecar.flags.is_hidden() => findings.not_tested(format!(
                            "the manifests do not show all flags of {}",
                            workload.label
                        )),
                        (Origin::Other, _) => findings.not_tested(format!(
                            "the rules do not know the sidecar version in {}",
                            text(&container.spec["image"])
                        )),
                        (Origin::Agent | Origin::StandIn, _) => {
                            check_csi_identity_arguments(
                                &case, container, sidecar, all.parser, findings,
                            );
                        }
                        (_, &[job, ..]) => {
                            check_upstream_arguments(&case, container, sidecar, job, findings);
                        }
                    }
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
        test: |all, findings| {
            for workload in &all.workloads {
                for (job, api) in [
                    (Job::Attacher, "a beta API that Kubernetes 1.22 has removed"),
                    (Job::Snapshotter, "an API that the snapshot CRDs no longer serve"),
                ] {
                    for (container, sidecar) in workload.doing(job) {
                        findings.fail_if(
                            sidecar.origin == Origin::Other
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
fn is_misspelling(word: &str, of: &str) -> bool {
    word != of
        && strsim::osa_distance(&word.to_lowercase(), &of.to_lowercase()) <= (of.len() / 6).min(2)
}

/// Checks the arguments of a container that runs csi-identity, as the agent or under a sidecar's
/// name. The CLI's own parser checks them.
fn check_csi_identity_arguments(
    case: &FindingCase,
    container: &Container<'_>,
    sidecar: &Sidecar,
    parser: Option<Parser>,
    findings: &mut RuleFindings,
) {
    let is_agent = sidecar.origin == Origin::Agent;
    let is_known = container.image.is_ours()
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
        if !argument.contains(HIDDEN) && !argument.contains("${") {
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
    let Err(reason) = result else { return findings.pass() };
    // What follows the name of a malformed flag may be a password.
    let reason = sidecar.flags.values.iter().fold(reason, |reason, flag| {
        match go::leading_name(&flag.name) {
            word if word == flag.name => reason,
            word => reason.replace(&flag.name, &format!("{word}...")),
        }
    });
    let named = reason.split([' ', '\'', ':', '=', '[']).find(|word| word.starts_with('-'));
    let case = case.clone().located_at_key(container.argument(named.unwrap_or_default()));
    findings.fail(case, format!("{} rejects its arguments: {reason}", container.name));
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
    let has_version = sidecar.origin != Origin::Unversioned && !container.image.has_vendor_name();
    let exists = |flag: &Flag| match sidecar.origin {
        Origin::Upstream(version) if has_version => flag.exists_upstream(job, version),
        _ => true,
    };
    let release = format!("the {} {}", job.name(), container.image.tag);
    let release = release.trim_end();
    // A vendor's build, which has a suffix in its tag, may have flags of its own.
    let may_have_more =
        !has_version || sidecar.has_unknown_version() || container.image.tag.contains(['-', '_']);
    let is_wrong = |kind, value: &str| {
        !value.contains(HIDDEN)
            && !value.contains("${")
            && go::normalize(kind, value.trim_start_matches('-')).is_none()
    };
    let has_endpoint = sidecar.flags.get("http-endpoint").given().is_some();
    for Argument { name, value, .. } in &sidecar.flags.values {
        let value = value.as_deref().unwrap_or("true");
        let argument = container.argument(name);
        // What follows the name may be a password.
        let word = go::leading_name(name);
        let is_removed = has_version && REMOVED_FLAGS.contains(&word);
        let has_one_dash = name.len() > 1 && text(argument).starts_with(&format!("-{name}"));
        let is_typo =
            || name.starts_with('-') || Flag::of(job).any(|known| is_misspelling(name, known.name));
        let problem = match Flag::named(name).find(|flag| flag.is_for(job)) {
            // pflag reads -v5 as -v=5.
            None if job == Job::Provisioner
                && has_one_dash
                && name.trim_end_matches(char::is_numeric) == "v" =>
            {
                continue;
            }
            None if word != name => format!("needs = after the flag {word}"),
            None if may_have_more && !is_removed && !is_typo() => {
                findings.not_tested(format!(
                    "the rules do not know whether {release} has the flag {name}"
                ));
                continue;
            }
            flag if !flag.is_some_and(exists) => format!("does not know the flag {name}"),
            Some(flag) if is_wrong(flag.kind, value) => {
                format!("rejects the value {value:?} for {name}")
            }
            _ if job == Job::Provisioner && has_one_dash => {
                format!("needs two dashes before {name}")
            }
            Some(flag)
                if has_endpoint
                    && ["metrics-address", "health-port"].contains(&word)
                    && !value.contains(HIDDEN)
                    && value != flag.default.unwrap_or_default() =>
            {
                format!("accepts only one of {name} and http-endpoint")
            }
            _ => continue,
        };
        findings.fail(
            case.clone().with_suffix(word).located_at_key(argument),
            format!("{release} {problem}"),
        );
    }
    let has_gates = job.is_controller()
        && Flag::of(job).any(|flag| flag.name == "feature-gates" && exists(flag));
    for (name, value) in
        sidecar.flags.gates().filter(|(name, _)| has_gates && !name.contains(HIDDEN))
    {
        let is_meant =
            |gate: &Flag| (gate.name == name && !may_have_more) || is_misspelling(name, gate.name);
        let problem = match Flag::gate(job, name) {
            // The sidecars also accept the gates of Kubernetes' libraries, which the table does not
            // list.
            None if !Job::all()
                .flat_map(Flag::of)
                .filter(|flag| flag.kind == "gate")
                .any(is_meant) =>
            {
                findings.not_tested(format!(
                    "the rules do not know whether {release} has the feature gate {name}"
                ));
                continue;
            }
            gate if !gate.is_some_and(exists) => "does not know",
            _ if is_wrong("gate", value) => "needs =true or =false after",
            _ => continue,
        };
        let case = case.clone().with_suffix(name).located_at(container.argument("feature-gates"));
        findings.fail(case, format!("{release} {problem} the feature gate {name}"));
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
    let is_since = |job, first| {
        sidecar.does(job)
            && match sidecar.origin {
                Origin::Upstream(version) => version >= first,
                other => other == Origin::Unversioned,
            }
    };
    let is_provisioner = is_since(Job::Provisioner, (2, 2, 0));
    let is_snapshotter = is_since(Job::Snapshotter, (5, 0, 0));
    let level = sidecar.flags.get("capacity-ownerref-level").or(Setting::Given("1"));
    let has_owner = level.given().is_some_and(|level| !level.starts_with('-'));
    for (applies, flag, variable, field) in [
        (is_provisioner || is_snapshotter, "node-deployment", "NODE_NAME", "spec.nodeName"),
        (is_provisioner, "enable-capacity", "NAMESPACE", "metadata.namespace"),
        (is_provisioner && has_owner, "enable-capacity", "POD_NAME", "metadata.name"),
    ] {
        if applies
            && sidecar.flags.switch(flag, false) == Some(true)
            && container.variable(variable) == Setting::Absent
        {
            let entry =
                format!("- name: {variable}\n  valueFrom: {{fieldRef: {{fieldPath: {field}}}}}");
            let case = case.clone().with_suffix(variable).located_at(container.argument(flag));
            findings.fail(
                case.with_fix("Add this entry to env:", entry),
                format!("--{flag} needs the variable {variable}"),
            );
        }
    }
}
