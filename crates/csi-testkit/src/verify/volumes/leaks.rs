//! Finds the volumes and snapshots that a run has leaked, and deletes the leaks that surely belong
//! to the run.
//!
//! A leak is an entry that is new in the storage system's lists, and that is not in the ledger, the
//! run's own record of its undeleted volumes and snapshots. Somebody else may have created such an
//! entry. A leak is therefore deleted only if a list of the driver shows the run's tag in its ID or
//! volume context. The tag is a random string that is in all names of the run.

use std::collections::{BTreeMap, BTreeSet};

use csi_identity::ControllerCapability::{CreateDeleteSnapshot, CreateDeleteVolume};
use parking_lot::Mutex;

use super::case_error::{CaseError, CaseResult, ensure, not_tested};
use super::evidence::CaseRecord;
use super::inventory::{ListEntry, ListSource, NewEntry, StorageInventory};
use super::journal::RunJournal;
use super::resources::{Testbed, VolumeSpec};

/// The message that explains why leaked volumes cannot be found if neither ListVolumes nor
/// `--list-command` is available.
pub(super) const NEEDS_LIST: &str = "the driver does not list its volumes; add --list-command";

/// The leaked volumes and snapshots, each with the test case after which it was first listed.
type Leaks = BTreeMap<ListEntry, NewEntry>;

/// The search for leaked volumes and snapshots during one test run.
pub(super) struct LeakSearch<'a> {
    pub(super) testbed: &'a Testbed,
    pub(super) journal: &'a Mutex<RunJournal>,
    pub(super) inventory: StorageInventory,
}

impl LeakSearch<'_> {
    /// Lists the storage system's volumes and snapshots again, and returns those that have leaked.
    /// The leaks are also stored with the results so far, so that a report has them even if the run
    /// is killed.
    pub(super) fn update(&mut self) -> CaseResult<Leaks> {
        let case_index = self.journal.lock().records.len();
        let updated = self.inventory.update(&self.testbed.driver, case_index);
        // The ledger already reports the IDs that it has, and some of these volumes may belong to
        // somebody else.
        let undeleted = self.testbed.ledger.ids();
        let mut leaks = self.inventory.new_entries.clone();
        leaks.retain(|entry, _| !undeleted.iter().any(|id| entry.mentions(id)));
        self.journal.lock().leaked = leaks.iter().map(describe_leak).collect();
        updated.map(|()| leaks)
    }

    /// Deletes the volumes and snapshots that the test run has leaked, at the end of the run.
    /// Returns the result of the rule that forbids leaks. If `precondition` is an error, this only
    /// cleans up and returns that error.
    pub(super) fn finish(&mut self, precondition: CaseResult) -> CaseResult {
        let is_current = precondition.clone().and_then(|()| self.wait_for_lists());
        let leaks = self.testbed.driver.during_cleanup(|| self.find_and_delete_leaks());
        let mut journal = self.journal.lock();
        let mut leaks = leaks.or_else(|error| {
            let reason =
                format!("leaks could not be found, because a list fails at the end: {error}");
            journal.unchecked = Some(reason.clone());
            not_tested(reason)
        })?;
        precondition?;

        // A leak from a failed case is not reported again, because that case's finding explains it.
        let origin = |leak: &NewEntry| journal.records.get(leak.case_index);
        leaks.retain(|_, leak| !origin(leak).is_some_and(CaseRecord::fails_run));
        if leaks.is_empty() {
            let left = journal.ledger.left().len();
            let is_explained = journal.records.iter().any(CaseRecord::fails_run);
            ensure!(left == 0 || is_explained, "{left} volumes or snapshots could not be deleted");
            return is_current;
        }

        let mut counts = Vec::new();
        for (source, capability) in [
            (ListSource::Volumes, CreateDeleteVolume),
            (ListSource::Snapshots, CreateDeleteSnapshot),
            (ListSource::Command, CreateDeleteVolume),
        ] {
            let count = leaks.keys().filter(|entry| entry.source == source).count();
            if count > 0 {
                self.testbed.mark_tested_if_declared(capability);
                counts.push(format!("{count} in {source}"));
            }
        }
        let cases: BTreeSet<_> =
            leaks.values().filter_map(origin).map(CaseRecord::selector).collect();
        let mut message =
            format!("the storage has new entries after the run: {}", counts.join(", "));
        if !cases.is_empty() {
            message +=
                &format!("; they were first listed after {}", Vec::from_iter(cases).join(", "));
        }
        if leaks.values().any(|leak| !leak.is_from_this_run) {
            message += "; check that nobody else has used the storage during the run";
        }
        Err(CaseError::failed(message))
    }

    /// Waits until ListVolumes and `--list-command` are up to date, by creating one more volume and
    /// waiting until they show it. They then also show every volume that has leaked earlier. This
    /// also detects a list that is always empty.
    fn wait_for_lists(&mut self) -> CaseResult {
        let testbed = self.testbed;
        let mut missing = self.inventory.sources_of_volumes();
        if missing.is_empty() {
            return not_tested(NEEDS_LIST);
        }
        let earlier = self.inventory.new_entries.clone();
        let marker = testbed.new_volume(VolumeSpec::default());
        let waited = marker.create_with_retries().and_then(|()| {
            testbed.driver.wait_until(|| {
                self.update()?;
                for (entry, new_entry) in &self.inventory.new_entries {
                    // The output of --list-command may have neither the volume's name nor its ID.
                    let is_anonymous =
                        entry.source == ListSource::Command && !new_entry.is_from_this_run;
                    let is_marker = entry.mentions(&marker.id()) || entry.mentions(marker.name());
                    if is_marker || (is_anonymous && !earlier.contains_key(entry)) {
                        missing.remove(&entry.source);
                    }
                }
                Ok(missing.is_empty())
            })
        });
        if let Err(error) = testbed.clean_up().and(waited) {
            return not_tested(error.to_string());
        }
        let Some(source) = missing.last() else { return Ok(()) };
        let reason = format!("a new volume does not appear in {source}");
        if *source == ListSource::Command {
            self.journal.lock().unchecked = Some(format!("leaks could not be found: {reason}"));
        }
        not_tested(reason)
    }

    /// Returns all leaked volumes and snapshots, and deletes those that this test run has surely
    /// created. Afterwards, the stored results list only the leaks that still exist.
    fn find_and_delete_leaks(&mut self) -> CaseResult<Leaks> {
        let testbed = self.testbed;
        let mut found = Leaks::new();
        // A cloud may list a deleted volume for a while.
        testbed.driver.wait_until(|| {
            found = self.update()?;
            Ok(found.is_empty())
        })?;
        let deletable = |leaks: &Leaks| -> Vec<ListEntry> {
            let own_leaks = leaks.iter().filter(|(entry, leak)| {
                leak.is_from_this_run && entry.source != ListSource::Command
            });
            own_leaks.map(|(entry, _)| entry.clone()).collect()
        };
        let mut own_leaks = deletable(&found);
        if !own_leaks.is_empty() {
            // There are two rounds, because a source may be deletable only after its restore or
            // clone.
            for _ in 0..2 {
                own_leaks.retain(|entry| {
                    testbed.delete(entry.source == ListSource::Snapshots, &entry.id).is_err()
                });
            }
            // If the last list fails, the journal keeps the result of the previous list.
            let _ = testbed
                .driver
                .wait_until(|| Ok(deletable(&self.update()?).len() <= own_leaks.len()));
        }
        Ok(found)
    }
}

/// Returns the report's line about one leaked volume or snapshot.
fn describe_leak((entry, leak): (&ListEntry, &NewEntry)) -> String {
    let doubt =
        if leak.is_from_this_run { "" } else { " (new, but it may belong to somebody else)" };
    format!("{entry}{doubt}")
}
