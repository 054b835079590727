//! Runs the rules one after the other, and cleans up after each case.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;
use std::{env, io};

use csi_identity::Endpoint;
use parking_lot::Mutex;

use super::Options;
use super::case::TestCase;
use super::case_error::{CaseError, CaseResult, not_tested};
use super::driver::{TestedDriver, to_io_error};
use super::evidence::CaseRecord;
use super::host::HostNode;
use super::inventory::StorageInventory;
use super::journal::RunJournal;
use super::leaks::{self, LeakSearch};
use super::plan::{PlannedCase, estimate_resource_count, plan};
use super::resources::Testbed;
use super::rules::{BASIC_RULE, LEAK_RULE, PREREQUISITE_RULES};

/// Starts the driver, runs all planned test cases, and stores their results in `journal`. Fails
/// only if the tests cannot begin.
pub(super) fn run(
    endpoint: Endpoint,
    options: Options,
    journal: &Mutex<RunJournal>,
    is_stopped: Arc<AtomicBool>,
) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        let message = "checks with volumes need root";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    let tag = format!("verify-{:08x}", fastrand::u32(..));
    let root = options.kubelet_dir.clone().unwrap_or_else(env::temp_dir).join(format!("csi-{tag}"));
    let host = HostNode::new(root, options.command.is_some())?;
    let end = Arc::clone(&journal.lock().end);
    let driver = TestedDriver::connect(endpoint.clone(), options, is_stopped, end)?;
    let testbed = Testbed::new(driver, host, tag, Arc::clone(&journal.lock().ledger));
    let driver = &testbed.driver;
    let name = driver.info.name.escape_debug();
    let version = driver.info.vendor_version.escape_debug();
    journal.lock().driver = format!("{name} {version} at {}", endpoint.path().display());
    journal.lock().declared.clone_from(&driver.declared);

    let inventory = StorageInventory::take(driver, &testbed.tag).map_err(to_io_error)?;
    let plan = plan(&driver.options);
    print_plan(&testbed, &plan, &inventory);
    let mut search = LeakSearch { testbed: &testbed, journal, inventory };
    for cases in plan.chunk_by(PlannedCase::has_same_rule) {
        let began = Instant::now();
        for planned in cases {
            let record = run_case(planned, &mut search);
            journal.lock().records.push(record);
        }
        let row = journal.lock().row(cases[0].check.rule.id);
        let is_selected = cases.iter().any(|case| case.is_selected);
        if let Some(row) = row
            && is_selected
            && driver.fail_if_stopped().is_ok()
        {
            let seconds = began.elapsed().as_secs_f64();
            let line = format!(
                "{} {:<10} {seconds:>5.1}s  {}",
                row.rule.id,
                row.result_label(),
                row.rule.title
            );
            (driver.options.progress)(&line);
        }
    }
    // If the user has skipped the rule about leaks, the leaks are still listed and deleted.
    if !plan.iter().any(|planned| planned.check.rule.id == LEAK_RULE) {
        let has_volumes = journal.lock().records.first().is_some_and(|base| base.result.is_ok());
        let _ = search.finish(if has_volumes { driver.fail_if_stopped() } else { not_tested("") });
    }
    Ok(())
}

/// Tells the user what the run will create, which classes and secrets it uses, and whether it can
/// find leaks.
fn print_plan(testbed: &Testbed, plan: &[PlannedCase], inventory: &StorageInventory) {
    let TestedDriver { options, info, settings, .. } = &testbed.driver;
    (options.progress)(&format!(
        "creating and deleting volumes of {}: about {} volumes and snapshots, up to five at a time, \
         with names like pvc-{}-1",
        info.name.escape_debug(),
        estimate_resource_count(plan, &testbed.driver),
        testbed.tag,
    ));
    settings.remarks.iter().for_each(|remark| (options.progress)(remark));
    if inventory.sources_of_volumes().is_empty() {
        (options.progress)(&format!("leaks cannot be found: {}", leaks::NEEDS_LIST));
    }
}

/// Runs one test case and its cleanup, and returns the record of the case.
fn run_case(planned: &PlannedCase, search: &mut LeakSearch) -> CaseRecord {
    let LeakSearch { testbed, journal, .. } = *search;
    let PlannedCase { check, case, is_selected } = *planned;
    let driver = &testbed.driver;
    let log_start = driver.log_end();
    let mut log = Vec::new();
    let mut result = driver
        .fail_if_stopped()
        .and_then(|()| check_preconditions(testbed, planned, &journal.lock().records));
    if check.rule.id == LEAK_RULE {
        result = search.finish(result);
    } else if result.is_ok() {
        let mut tested = (check.test.run)(testbed, case).map_err(CaseError::into_final);
        if matches!(&tested, Err(CaseError::Failed(cause)) if cause.rpc() == Some("CreateSnapshot"))
        {
            tested = testbed.skip_if_snapshot_class_is_missing().and(tested);
        }
        log = driver.log_lines(log_start);
        result = match (tested, testbed.clean_up()) {
            (Ok(()) | Err(CaseError::NotTested(_) | CaseError::NoCapacity(_)), Err(error)) => {
                log = driver.log_lines(log_start);
                Err(error.in_situation("during the cleanup"))
            }
            (tested, _) => tested,
        };
        // An error is ignored, because the search at the end has retries. This update only finds
        // out which case has leaked.
        let _ = search.update();
    }
    // Without a driver, neither a failure nor a success says anything about the rule.
    let result = driver.skip_if_ended().and(result);
    let mut record = CaseRecord {
        rule: &check.rule,
        case,
        is_one_of_several: check.test.cases.len() > 1,
        is_selected,
        result,
        duplicate_of: None,
        evidence: take(&mut *testbed.evidence.lock()),
    };
    if record.evidence.log.is_empty() {
        record.evidence.log = log;
    }
    record.duplicate_of = earlier_rule_with_same_cause(&record, &journal.lock().records);
    record
}

/// Returns an error that skips the planned test case if it cannot run with the user's options, or
/// if it would only repeat the failure of an `earlier` test case.
fn check_preconditions(
    testbed: &Testbed,
    planned: &PlannedCase,
    earlier: &[CaseRecord],
) -> CaseResult {
    let PlannedCase { check, case, .. } = *planned;
    for record in earlier {
        let id = record.rule.id;
        let is_named = check.test.relies_on.contains(&id);
        let is_needed = is_named || PREREQUISITE_RULES.contains(&id);
        // The rule about leaks depends on every case of the rules that it names.
        if !(record.case.covers(case) || (is_named && check.rule.id == LEAK_RULE)) {
            continue;
        }
        match &record.result {
            Err(CaseError::Failed(_)) if is_needed && id != check.rule.id => {
                let cause = record.duplicate_of.map_or_else(|| record.selector(), str::to_owned);
                return not_tested(format!("{cause} has to pass first"));
            }
            Err(error @ (CaseError::NotTested(_) | CaseError::NoCapacity(_)))
                if (id, record.case) == (BASIC_RULE, TestCase::Filesystem) =>
            {
                return Err(error.clone());
            }
            _ => {}
        }
    }
    if check.test.kills_driver && !testbed.driver.can_be_killed() {
        return not_tested("needs --command or --restart-command, to kill the driver");
    }
    if case.uses_snapshot() { testbed.skip_if_snapshot_class_is_missing() } else { Ok(()) }
}

/// Returns the ID of an earlier rule that has already failed the driver because of the same bug as
/// the test case `new`, or `None` if there is no such rule.
fn earlier_rule_with_same_cause(new: &CaseRecord, earlier: &[CaseRecord]) -> Option<&'static str> {
    let violation = new.violation()?;
    let mut reported = earlier.iter().filter(|old| old.fails_run() && old.duplicate_of.is_none());
    let same =
        reported.find(|old| old.violation().is_some_and(|old| violation.has_cause_of(old)))?;
    (same.rule.id != new.rule.id).then_some(same.rule.id)
}
