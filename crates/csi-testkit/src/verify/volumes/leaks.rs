//! The end of a run: finds what is left, and deletes what is surely ours.

use std::collections::{BTreeMap, BTreeSet};

use csi_identity::ControllerCapability::{CreateDeleteSnapshot, CreateDeleteVolume};
use parking_lot::Mutex;

use super::case_error::{Step, Stop, ensure, not_tested};
use super::evidence::Evidence;
use super::inventory::{Entry, Inventory, Newcomer, Source};
use super::journal::Journal;
use super::resources::{Spec, Testbed};

pub(super) const NEEDS_LIST: &str = "the driver does not list its volumes; add --list-command";

type Leaks = BTreeMap<Entry, Newcomer>;

pub(super) struct LeakSearch<'a> {
    pub(super) testbed: &'a Testbed,
    pub(super) journal: &'a Mutex<Journal>,
    pub(super) inventory: Inventory,
}

impl LeakSearch<'_> {
    /// Lists everything again, and returns the leaks. The journal has them too, for a run that is killed.
    pub(super) fn update(&mut self) -> Step<Leaks> {
        let case = self.journal.lock().evidence.len();
        let updated = self.inventory.update(&self.testbed.driver, case);
        // The ledger reports these, and some of them may belong to somebody else.
        let undeleted = self.testbed.ledger.ids();
        let mut leaks = self.inventory.new.clone();
        leaks.retain(|entry, _| !undeleted.iter().any(|id| entry.mentions(id)));
        self.journal.lock().leaked = leaks.iter().map(describe).collect();
        updated.map(|()| leaks)
    }

    /// Tests the rule about leaks. With an `obstacle`, it only cleans up.
    pub(super) fn finish(&mut self, obstacle: Step) -> Step {
        let is_current = obstacle.clone().and_then(|()| self.wait_for_lists());
        let leaks = self.testbed.driver.cleaning(|| self.settle());
        let mut journal = self.journal.lock();
        let mut leaks = leaks.or_else(|stop| {
            let reason =
                format!("leaks could not be found, because a list fails at the end: {stop}");
            journal.unchecked = Some(reason.clone());
            not_tested(reason)
        })?;
        obstacle?;

        // A finding already says why its own case has left something.
        let origin = |leak: &Newcomer| journal.evidence.get(leak.case);
        leaks.retain(|_, leak| !origin(leak).is_some_and(Evidence::fails_run));
        if leaks.is_empty() {
            let left = journal.ledger.left().len();
            let is_explained = journal.evidence.iter().any(Evidence::fails_run);
            ensure!(left == 0 || is_explained, "{left} volumes or snapshots could not be deleted");
            return is_current;
        }

        let mut counts = Vec::new();
        for (source, capability) in [
            (Source::Volumes, CreateDeleteVolume),
            (Source::Snapshots, CreateDeleteSnapshot),
            (Source::Command, CreateDeleteVolume),
        ] {
            let count = leaks.keys().filter(|entry| entry.source == source).count();
            if count > 0 {
                self.testbed.uses(capability);
                counts.push(format!("{count} in {source}"));
            }
        }
        let cases: BTreeSet<_> =
            leaks.values().filter_map(origin).map(Evidence::selector).collect();
        let mut seen = format!("the storage has new entries after the run: {}", counts.join(", "));
        if !cases.is_empty() {
            seen += &format!("; they were first listed after {}", Vec::from_iter(cases).join(", "));
        }
        if leaks.values().any(|leak| !leak.is_ours) {
            seen += "; check that nobody else has used the storage during the run";
        }
        Err(Stop::failed(seen))
    }

    /// Creates one more volume, and waits until the lists have it. Then a list that lags has every
    /// leak too, and a list that is always empty is found out.
    fn wait_for_lists(&mut self) -> Step {
        let testbed = self.testbed;
        let mut missing = self.inventory.sources_of_volumes();
        if missing.is_empty() {
            return not_tested(NEEDS_LIST);
        }
        let earlier = self.inventory.new.clone();
        let marker = testbed.volume(Spec::default());
        let waited = marker.provide().and_then(|()| {
            testbed.driver.eventually(|| {
                self.update()?;
                for (entry, newcomer) in &self.inventory.new {
                    // A command may print neither our names nor the driver's IDs.
                    let is_anonymous = entry.source == Source::Command && !newcomer.is_ours;
                    let is_marker = entry.mentions(&marker.id()) || entry.mentions(marker.name());
                    if is_marker || (is_anonymous && !earlier.contains_key(entry)) {
                        missing.remove(&entry.source);
                    }
                }
                Ok(missing.is_empty())
            })
        });
        if let Err(stop) = testbed.clean_up().and(waited) {
            return not_tested(stop.to_string());
        }
        let Some(source) = missing.last() else { return Ok(()) };
        let reason = format!("a new volume does not appear in {source}");
        if *source == Source::Command {
            self.journal.lock().unchecked = Some(format!("leaks could not be found: {reason}"));
        }
        not_tested(reason)
    }

    /// Returns what the run has leaked. Afterwards, the journal has the part that is still there.
    fn settle(&mut self) -> Step<Leaks> {
        let testbed = self.testbed;
        let mut found = Leaks::new();
        // A cloud lists a deleted volume for a while.
        testbed.driver.eventually(|| {
            found = self.update()?;
            Ok(found.is_empty())
        })?;
        let deletable = |leaks: &Leaks| -> Vec<Entry> {
            let ours = leaks
                .iter()
                .filter(|(entry, leak)| leak.is_ours && entry.source != Source::Command);
            ours.map(|(entry, _)| entry.clone()).collect()
        };
        let mut ours = deletable(&found);
        if !ours.is_empty() {
            // A source may be deletable only after its restore or clone.
            for _ in 0..2 {
                ours.retain(|entry| {
                    testbed.delete(entry.source == Source::Snapshots, &entry.id).is_err()
                });
            }
            // If the last list fails, the journal still has the one before.
            let _ =
                testbed.driver.eventually(|| Ok(deletable(&self.update()?).len() <= ours.len()));
        }
        Ok(found)
    }
}

fn describe((entry, leak): (&Entry, &Newcomer)) -> String {
    let doubt = if leak.is_ours { "" } else { " (new, but it may belong to somebody else)" };
    format!("{entry}{doubt}")
}
