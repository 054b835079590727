//! Runs the rules one after the other, and cleans up after each case.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;
use std::{env, io};

use csi_identity::Endpoint;
use parking_lot::Mutex;

use super::Options;
use super::case::Case;
use super::case_error::{Step, Stop, not_tested};
use super::driver::{Driver, fatal};
use super::evidence::Evidence;
use super::host::Machine;
use super::inventory::Inventory;
use super::journal::Journal;
use super::leaks::{self, LeakSearch};
use super::plan::{Planned, estimate, plan};
use super::resources::Testbed;
use super::rules::{BASE, FOUNDATIONS, LEAKS};

pub(super) fn run(
    endpoint: Endpoint,
    options: Options,
    journal: &Mutex<Journal>,
    is_stopped: Arc<AtomicBool>,
) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        let message = "checks with volumes need root";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    let tag = format!("verify-{:08x}", fastrand::u32(..));
    let root = options.kubelet_dir.clone().unwrap_or_else(env::temp_dir).join(format!("csi-{tag}"));
    let machine = Machine::new(root, options.command.is_some())?;
    let driver = Driver::connect(endpoint.clone(), options, is_stopped)?;
    let testbed = Testbed::new(driver, machine, tag, Arc::clone(&journal.lock().ledger));
    let driver = &testbed.driver;
    let name = driver.info.name.escape_debug();
    let version = driver.info.vendor_version.escape_debug();
    journal.lock().driver = format!("{name} {version} at {}", endpoint.path().display());
    journal.lock().declared.clone_from(&driver.declared);

    let inventory = Inventory::take(driver, &testbed.tag).map_err(fatal)?;
    let plan = plan(&driver.options);
    announce(&testbed, &plan, &inventory);
    let mut search = LeakSearch { testbed: &testbed, journal, inventory };
    for cases in plan.chunk_by(Planned::has_rule_of) {
        let began = Instant::now();
        for planned in cases {
            let evidence = try_case(planned, &mut search);
            journal.lock().evidence.push(evidence);
        }
        let row = journal.lock().row(cases[0].check.rule.id);
        let is_selected = cases.iter().any(|case| case.is_selected);
        if let Some(row) = row.filter(|_| is_selected && driver.go_on().is_ok()) {
            let seconds = began.elapsed().as_secs_f64();
            let line = format!(
                "{} {:<10} {seconds:>5.1}s  {}",
                row.rule.id,
                row.outcome(),
                row.rule.title
            );
            (driver.options.progress)(&line);
        }
    }
    // The user may accept leaks, and still needs their list.
    if !plan.iter().any(|planned| planned.check.rule.id == LEAKS) {
        let has_volumes = journal.lock().evidence.first().is_some_and(|base| base.result.is_ok());
        let _ = search.finish(if has_volumes { driver.go_on() } else { not_tested("") });
    }
    Ok(())
}

fn announce(testbed: &Testbed, plan: &[Planned], inventory: &Inventory) {
    let Driver { options, info, settings, .. } = &testbed.driver;
    (options.progress)(&format!(
        "creating and deleting volumes of {}: about {} volumes and snapshots, up to five at a time, \
         with names like pvc-{}-1",
        info.name.escape_debug(),
        estimate(plan, &testbed.driver),
        testbed.tag,
    ));
    settings.remarks.iter().for_each(|remark| (options.progress)(remark));
    if inventory.sources_of_volumes().is_empty() {
        (options.progress)(&format!("leaks cannot be found: {}", leaks::NEEDS_LIST));
    }
}

fn try_case(planned: &Planned, search: &mut LeakSearch) -> Evidence {
    let LeakSearch { testbed, journal, .. } = *search;
    let Planned { check, case, is_selected } = *planned;
    let driver = &testbed.driver;
    let log_start = driver.log_end();
    let mut log = Vec::new();
    let mut result =
        driver.go_on().and_then(|()| obstacle(testbed, planned, &journal.lock().evidence));
    if check.rule.id == LEAKS {
        result = search.finish(result);
    } else if result.is_ok() {
        let mut tested = (check.test.run)(testbed, case).map_err(Stop::settled);
        if matches!(&tested, Err(Stop::Failed(cause)) if cause.rpc() == Some("CreateSnapshot")) {
            tested = testbed.needs_snapshot_class().and(tested);
        }
        log = driver.log_lines(log_start);
        result = match (tested, testbed.clean_up()) {
            (Ok(()) | Err(Stop::NotTested(_) | Stop::NoCapacity(_)), Err(error)) => {
                log = driver.log_lines(log_start);
                Err(error.when("during the cleanup"))
            }
            (tested, _) => tested,
        };
        // The list at the end has retries. This one only tells which case has leaked.
        let _ = search.update();
    }
    let mut evidence = Evidence {
        rule: &check.rule,
        case,
        is_one_of_several: check.test.cases.len() > 1,
        is_selected,
        result,
        duplicate_of: None,
        shown: take(&mut *testbed.shown.lock()),
    };
    if evidence.shown.log.is_empty() {
        evidence.shown.log = log;
    }
    evidence.duplicate_of = earlier_finding(&evidence, &journal.lock().evidence);
    evidence
}

/// Ends a case that cannot run, or that would only show an earlier finding again.
fn obstacle(testbed: &Testbed, planned: &Planned, earlier: &[Evidence]) -> Step {
    let Planned { check, case, .. } = *planned;
    for evidence in earlier {
        let id = evidence.rule.id;
        let is_named = check.test.relies_on.contains(&id);
        let is_needed = is_named || FOUNDATIONS.contains(&id);
        // The rule about leaks is about the cases of all other rules.
        if !(evidence.case.covers(case) || (is_named && check.rule.id == LEAKS)) {
            continue;
        }
        match &evidence.result {
            Err(Stop::Failed(_)) if is_needed && id != check.rule.id => {
                let cause =
                    evidence.duplicate_of.map_or_else(|| evidence.selector(), str::to_owned);
                return not_tested(format!("{cause} has to pass first"));
            }
            Err(stop @ (Stop::NotTested(_) | Stop::NoCapacity(_)))
                if (id, evidence.case) == (BASE, Case::Files) =>
            {
                return Err(stop.clone());
            }
            _ => {}
        }
    }
    if check.test.kills && !testbed.driver.can_be_killed() {
        return not_tested("needs --command or --restart-command, to kill the driver");
    }
    if case.uses_snapshot() { testbed.needs_snapshot_class() } else { Ok(()) }
}

/// Another rule that already fails the run for the same cause.
fn earlier_finding(new: &Evidence, earlier: &[Evidence]) -> Option<&'static str> {
    let finding = new.finding()?;
    let mut reported = earlier.iter().filter(|old| old.fails_run() && old.duplicate_of.is_none());
    let same = reported.find(|old| old.finding().is_some_and(|old| finding.has_cause_of(old)))?;
    (same.rule.id != new.rule.id).then_some(same.rule.id)
}
