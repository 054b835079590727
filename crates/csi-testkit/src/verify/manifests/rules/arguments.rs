//! Whether each sidecar accepts its command line, and works in a current cluster.

use super::{BREAKS, Check, is_misspelling};
use crate::sidecars::go::{self, Argument};
use crate::sidecars::{Flag, Translation};
use crate::verify::Severity::Advice;
use crate::verify::manifests::findings::{Case, Findings};
use crate::verify::manifests::flags::{HIDDEN, Setting};
use crate::verify::manifests::image::parse_version;
use crate::verify::manifests::installation::Parser;
use crate::verify::manifests::sidecar::{Job, Origin, REPLACES, Sidecar};
use crate::verify::manifests::workload::Container;
use crate::verify::objects::text;
use crate::verify::rules::checks;

pub(super) static RULES: &[Check] = checks![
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
                    let case = workload.case(container);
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
                            report_ours(&case, container, sidecar, all.parser, findings)
                        }
                        (_, &[job, ..]) => {
                            report_upstream(&case, container, sidecar, job, findings)
                        }
                    }
                    report_variables(&case, container, sidecar, findings);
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
                            sidecar.origin == Origin::Other && !sidecar.flags.is_hidden(),
                            workload.case(container).at(&container.spec["image"]),
                            &format!("the {} {} uses {api}", job.name(), container.image.tag),
                        );
                    }
                }
            }
        },
    },
];

fn report_ours(
    case: &Case,
    container: &Container<'_>,
    sidecar: &Sidecar,
    parser: Option<Parser>,
    findings: &mut Findings,
) {
    let is_agent = sidecar.origin == Origin::Agent;
    let is_marked = container.variable(REPLACES).given().is_some();
    let is_known = container.image.is_ours()
        && container.image.version() <= parse_version(env!("CARGO_PKG_VERSION"));
    if is_agent && (parser.is_none() || !(is_known || is_marked)) {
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
    let named = reason.split([' ', '\'', ':', '=', '[']).find(|word| word.starts_with('-'));
    let case = case.clone().at_key(container.argument(named.unwrap_or_default()));
    findings.fail(case, format!("{} rejects its arguments: {reason}", container.name));
}

fn report_upstream(
    case: &Case,
    container: &Container<'_>,
    sidecar: &Sidecar,
    job: Job,
    findings: &mut Findings,
) {
    findings.pass();
    let exists = |flag: &Flag| match sidecar.origin {
        Origin::Upstream(version) => flag.exists_upstream(job, version),
        _ => true,
    };
    let release = format!("the {} {}", job.name(), container.image.tag);
    let release = release.trim_end();
    // A vendor's build, which has a suffix in its tag, may have flags of its own.
    let may_have_more = sidecar.has_unknown_version() || container.image.tag.contains(['-', '_']);
    let is_wrong = |kind, value: &str| {
        !value.contains(HIDDEN)
            && !value.contains("${")
            && go::normalize(kind, value.trim_start_matches('-')).is_none()
    };
    let is_given = |name| sidecar.flags.get(name).given().is_some();
    for Argument { name, value, .. } in &sidecar.flags.values {
        let value = value.as_deref().unwrap_or("true");
        let argument = container.argument(name);
        // What follows a space may be a password.
        let word = name.split(' ').next().unwrap_or_default();
        let has_one_dash = name.len() > 1 && text(argument).starts_with(&format!("-{name}"));
        let is_typo =
            || name.starts_with('-') || Flag::of(job).any(|known| is_misspelling(name, known.name));
        let problem = match Flag::named(name).find(|flag| flag.is_for(job)) {
            None if word != name => format!("needs = instead of a space after the flag {word}"),
            None if may_have_more && !is_typo() => {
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
            _ if name == "metrics-address"
                && is_given("metrics-address")
                && is_given("http-endpoint") =>
            {
                "accepts only one of metrics-address and http-endpoint".to_owned()
            }
            _ => continue,
        };
        findings.fail(case.clone().part(word).at_key(argument), format!("{release} {problem}"));
    }
    let has_gates = job.is_controller()
        && Flag::of(job).any(|flag| flag.name == "feature-gates" && exists(flag));
    for (name, value) in
        sidecar.flags.gates().filter(|(name, _)| has_gates && !name.contains(HIDDEN))
    {
        let is_meant =
            |gate: &Flag| (gate.name == name && !may_have_more) || is_misspelling(name, gate.name);
        let problem = match Flag::gate(job, name) {
            // The sidecars also accept the gates of Kubernetes' libraries, which the table does not list.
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
        let case = case.clone().part(name).at(container.argument("feature-gates"));
        findings.fail(case, format!("{release} {problem} the feature gate {name}"));
    }
}

fn report_variables(
    case: &Case,
    container: &Container<'_>,
    sidecar: &Sidecar,
    findings: &mut Findings,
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
            let case = case.clone().part(variable).at(container.argument(flag));
            findings.fail(
                case.fix("Add this entry to env:", entry),
                format!("--{flag} needs the variable {variable}"),
            );
        }
    }
}
