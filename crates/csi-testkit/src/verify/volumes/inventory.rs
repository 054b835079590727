//! Finds leaks by comparing what the storage system has before, during and after a run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use csi_identity::ControllerCapability::{ListSnapshots, ListVolumes};

use super::case_error::{CaseError, CaseResult, not_tested};
use super::driver::TestedDriver;
use super::user_commands;

/// Where a list comes from. Snapshots come first, because they are deleted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ListSource {
    Snapshots,
    Volumes,
    Command,
}

/// An ID, or a line of the user's command.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListEntry {
    pub(super) source: ListSource,
    pub(super) id: String,
}

/// An entry that was not there before the run.
#[derive(Clone, Debug)]
pub(super) struct NewEntry {
    /// Whether it has the random part of our names, so that nobody else can have created it.
    pub(super) is_from_this_run: bool,
    /// The number of the case after which it was first listed.
    pub(super) case_index: usize,
}

pub(super) struct StorageInventory {
    /// The part that all our names share.
    tag: String,
    sources: Vec<ListSource>,
    before: BTreeSet<ListEntry>,
    pub(super) new_entries: BTreeMap<ListEntry, NewEntry>,
}

impl StorageInventory {
    /// Fails only if the user's command does. Other rules report a list call that fails.
    pub(super) fn take(driver: &TestedDriver, tag: &str) -> CaseResult<Self> {
        let mut inventory = Self {
            tag: tag.to_owned(),
            sources: Vec::new(),
            before: BTreeSet::new(),
            new_entries: BTreeMap::new(),
        };
        for (source, is_available) in [
            (ListSource::Snapshots, driver.declares(ListSnapshots)),
            (ListSource::Volumes, driver.declares(ListVolumes)),
            (ListSource::Command, driver.options.list_command.is_some()),
        ] {
            match is_available.then(|| driver.with_retries(|| inventory.list(driver, source))) {
                None => {}
                Some(Ok(entries)) => {
                    inventory.sources.push(source);
                    inventory.before.extend(entries.into_keys());
                }
                Some(Err(CaseError::Interrupted)) => return Err(CaseError::Interrupted),
                Some(Err(stop)) if source == ListSource::Command => return Err(stop),
                Some(Err(stop)) => {
                    (driver.options.progress)(&format!("this list cannot show leaks: {stop}"));
                }
            }
        }
        Ok(inventory)
    }

    pub(super) fn sources_of_volumes(&self) -> BTreeSet<ListSource> {
        self.sources.iter().copied().filter(|source| *source != ListSource::Snapshots).collect()
    }

    /// Lists everything again, after the case with this number. One list that fails does not stop
    /// the others.
    pub(super) fn update(&mut self, driver: &TestedDriver, case_index: usize) -> CaseResult {
        let mut result = Ok(());
        for source in self.sources.clone() {
            result = result.and(self.list(driver, source).map(|mut entries| {
                entries.retain(|entry, _| !self.before.contains(entry));
                self.new_entries
                    .retain(|entry, _| entry.source != source || entries.contains_key(entry));
                for (entry, is_from_this_run) in entries {
                    self.new_entries
                        .entry(entry)
                        .or_insert(NewEntry { is_from_this_run, case_index });
                }
            }));
        }
        result
    }

    /// Each entry, and whether it is surely ours.
    fn list(
        &self,
        driver: &TestedDriver,
        source: ListSource,
    ) -> CaseResult<BTreeMap<ListEntry, bool>> {
        let entry = |id: String, has_our_context: bool| {
            let is_from_this_run = has_our_context || id.contains(&self.tag);
            (ListEntry { source, id }, is_from_this_run)
        };
        Ok(match source {
            ListSource::Snapshots => {
                let snapshots = driver.list_snapshots("")?.into_iter();
                snapshots.map(|snapshot| entry(snapshot.snapshot_id, false)).collect()
            }
            ListSource::Volumes => {
                let volumes = driver.list_volumes()?.into_iter().map(|(volume, _)| {
                    let mut context = volume.volume_context.values();
                    entry(volume.volume_id, context.any(|value| value.contains(&self.tag)))
                });
                volumes.collect()
            }
            ListSource::Command => {
                let command = driver.options.list_command.as_deref().unwrap_or_default();
                let output =
                    user_commands::list(command, driver.options.timeout).or_else(|error| {
                        not_tested(format!(
                            "--list-command failed: {}",
                            driver.text_for_report(&error.to_string())
                        ))
                    })?;
                // Equal lines stand for several volumes with one name.
                let mut counts = BTreeMap::<_, u32>::new();
                let lines = output.lines().filter(|line| !line.trim().is_empty()).map(|line| {
                    // The width of a table's columns changes with its rows.
                    let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
                    let count = counts.entry(line.clone()).or_default();
                    *count += 1;
                    entry(
                        if *count == 1 { line } else { format!("{line} (number {count})") },
                        false,
                    )
                });
                lines.collect()
            }
        })
    }
}

impl ListEntry {
    /// Whether the entry is about the volume or snapshot with this ID or name.
    pub(super) fn mentions(&self, id: &str) -> bool {
        let is_whole = |(start, _): (usize, &str)| {
            !self.id[..start].ends_with(char::is_alphanumeric)
                && !self.id[start + id.len()..]
                    .starts_with(|c: char| c.is_alphanumeric() || c == '-')
        };
        self.id == id
            || (self.source == ListSource::Command && self.id.match_indices(id).any(is_whole))
    }
}

impl fmt::Display for ListSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Snapshots => "ListSnapshots",
            Self::Volumes => "ListVolumes",
            Self::Command => "the output of --list-command",
        })
    }
}

impl fmt::Display for ListEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.source {
            ListSource::Snapshots => write!(f, "snapshot {}", self.id),
            ListSource::Volumes => write!(f, "volume {}", self.id),
            ListSource::Command => write!(f, "listed by --list-command: {}", self.id),
        }
    }
}
