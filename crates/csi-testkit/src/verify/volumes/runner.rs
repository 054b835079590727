//! Runs the rules one after the other, and cleans up after each case.

use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;
use std::{env, io};

use csi_identity::ControllerCapability::{CreateDeleteVolume, PublishUnpublishVolume};
use csi_identity::Endpoint;
use csi_identity::NodeCapability::StageUnstageVolume;

use super::Options;
use super::claims::Cluster;
use super::driver::{Capability, Driver};
use super::machine::Machine;
use super::outcome::Stop;
use super::report::{Evidence, Report, proofs};
use super::rules::{self, Case, Check};
use crate::verify::{self, Problem, Row};

pub(super) fn run(
    plugin: Endpoint,
    options: Options,
    is_stopped: Arc<AtomicBool>,
) -> io::Result<Report> {
    if !rustix::process::geteuid().is_root() {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "checks with volumes need root",
        ));
    }
    let (start, prefix) = (Instant::now(), format!("csi-verify-{:08x}", fastrand::u32(..)));
    let root = options.kubelet_dir.clone().unwrap_or_else(env::temp_dir).join(&prefix);
    let machine = Machine::new(root, options.command.is_some())?;
    let cluster =
        Cluster::new(Driver::connect(plugin.clone(), options, is_stopped)?, machine, prefix);
    let Driver { options, info, declared, .. } = &cluster.driver;
    let (name, prefix) = (info.name.escape_debug(), &cluster.prefix);
    (options.progress)(&format!(
        "creating and deleting volumes of {name}; their names begin with {prefix}"
    ));

    let is_wanted = |check: &&Check| {
        check.rule.applies(options.profile) && !options.skip.iter().any(|id| id == check.rule.id)
    };
    let (mut rows, mut evidence, mut obstacle) = (Vec::new(), Vec::new(), None);
    for check in rules::all() {
        // If plain use fails, all other findings would be false alarms.
        let is_base = check.rule.id == rules::BASE;
        if !is_wanted(&check) && !is_base {
            continue;
        }
        let began = Instant::now();
        let cases = check.cases.iter().filter(|case| is_wanted(&check) || **case == Case::Files);
        let seen: Vec<_> =
            cases.map(|case| try_case(&cluster, check, *case, obstacle.as_ref())).collect();
        if is_base && let Err(problem) = &seen[0].result {
            obstacle = Some(match problem {
                Problem::Failed(_) => format!("plain use fails; see {}", rules::BASE),
                Problem::NotTested(reason) => reason.clone(),
            });
        }
        let row = Row { rule: &check.rule, result: sum_up(&seen) };
        if is_wanted(&check) || matches!(row.result, Err(Problem::Failed(_))) {
            if cluster.driver.go_on().is_ok() {
                let (id, title, took) =
                    (check.rule.id, check.rule.title, began.elapsed().as_secs_f64());
                (options.progress)(&format!("{id} {:<10} {took:>5.1}s  {title}", row.outcome()));
            }
            rows.push(row);
            evidence.extend(seen);
        }
    }
    let plugin =
        format!("{name} {} at {}", info.vendor_version.escape_debug(), plugin.path().display());
    Ok(Report {
        rules: verify::Report { plugin, rows, strict: false, took: start.elapsed() },
        capabilities: proofs(declared, &evidence),
        left: take(&mut *cluster.left.lock()),
        was_stopped: cluster.driver.go_on().is_err(),
    })
}

fn try_case(
    cluster: &Cluster,
    check: &'static Check,
    case: Case,
    obstacle: Option<&String>,
) -> Evidence {
    let result = match (cluster.driver.go_on(), obstacle) {
        (Ok(()), Some(reason)) if case != Case::Inline => Err(Stop::NotTested(reason.clone())),
        (Ok(()), _) => {
            let result = (check.test)(cluster, case);
            match (result, cluster.clean_up()) {
                (Ok(()) | Err(Stop::NotTested(_)), Err(error)) => Err(error.when("at the end")),
                (result, _) => result,
            }
        }
        (stopped, _) => stopped,
    };
    let mut subjects = take(&mut *cluster.subjects.lock());
    if subjects.is_empty() && case != Case::Inline && !matches!(result, Err(Stop::NotTested(_))) {
        subjects = usual(cluster);
    }
    let label = if check.cases.len() > 1 { case.label() } else { "" };
    Evidence { rule: &check.rule, label, subjects, result: result.map_err(Problem::from) }
}

/// What each volume goes through.
fn usual(cluster: &Cluster) -> BTreeSet<Capability> {
    let all = [CreateDeleteVolume.into(), PublishUnpublishVolume.into(), StageUnstageVolume.into()];
    all.into_iter().filter(|it: &Capability| cluster.driver.has(*it)).collect()
}

/// A rule fails if a case does, and otherwise passes if one does.
fn sum_up(cases: &[Evidence]) -> Result<(), Problem> {
    let failures = cases.iter().filter_map(|case| match &case.result {
        Err(Problem::Failed(seen)) => Some(case.labelled(seen)),
        _ => None,
    });
    match failures.collect::<Vec<_>>().join(". ") {
        seen if !seen.is_empty() => Err(Problem::Failed(seen)),
        _ if cases.iter().any(|case| case.result.is_ok()) => Ok(()),
        _ => cases[0].result.clone(),
    }
}
