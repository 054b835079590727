//! Finds leaks by comparing what the storage system has before, during and after a run.
//!
//! The lists come from ListVolumes, ListSnapshots and the user's `--list-command`. The tag is a
//! random string that is in the name of every volume and snapshot of the run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use csi_identity::ControllerCapability::{ListSnapshots, ListVolumes};

use super::case_error::{CaseError, CaseResult, not_tested};
use super::driver::TestedDriver;
use super::lookups::ListedVolume;
use super::user_commands;

/// The way in which existing volumes or snapshots are listed: with an RPC, or with the user's
/// command. Snapshots sort first, because they are deleted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ListSource {
    /// The list comes from the driver's RPC ListSnapshots.
    Snapshots,
    /// The list comes from the driver's RPC ListVolumes.
    Volumes,
    /// The list is the output of the shell command that the user has given with `--list-command`.
    Command,
}

/// One entry of a list: the ID of a volume or snapshot, or one line of the output of
/// `--list-command`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListEntry {
    pub(super) source: ListSource,
    pub(super) id: String,
}

/// The information about a listed volume or snapshot that did not exist before the test run.
#[derive(Clone, Debug)]
pub(super) struct NewEntry {
    /// Whether the listed volume or snapshot contains the random string that is in all names of
    /// this test run, so that nobody else can have created it.
    pub(super) is_from_this_run: bool,
    /// The index of the test case after which the volume or snapshot was first listed.
    pub(super) case_index: usize,
}

/// The volumes and snapshots that the storage system listed before the test run, and those that
/// have appeared since.
pub(super) struct StorageInventory {
    /// The random string that is in the name of every volume and snapshot of this test run.
    tag: String,
    /// The ways of listing volumes and snapshots, such as ListVolumes, that worked at the start of
    /// the test run.
    sources: Vec<ListSource>,
    /// The volumes and snapshots that the storage system listed before the test run.
    before: BTreeSet<ListEntry>,
    /// The volumes and snapshots that the storage system lists now, but did not list before the
    /// test run.
    pub(super) new_entries: BTreeMap<ListEntry, NewEntry>,
}

impl StorageInventory {
    /// Lists the volumes and snapshots that exist before the test run. Fails if `--list-command`
    /// fails. A list RPC that fails is only left out, because other rules report that failure.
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
            if !is_available {
                continue;
            }
            match driver.with_retries(|| inventory.list(driver, source)) {
                Ok(entries) => {
                    inventory.sources.push(source);
                    inventory.before.extend(entries.into_keys());
                }
                Err(CaseError::Interrupted) => return Err(CaseError::Interrupted),
                Err(error) if source == ListSource::Command => return Err(error),
                Err(error) => {
                    (driver.options.progress)(&format!("this list cannot show leaks: {error}"));
                }
            }
        }
        Ok(inventory)
    }

    /// Returns the ways of listing volumes that worked at the start of the test run: ListVolumes,
    /// the user's `--list-command`, both or none.
    pub(super) fn sources_of_volumes(&self) -> BTreeSet<ListSource> {
        self.sources.iter().copied().filter(|source| *source != ListSource::Snapshots).collect()
    }

    /// Lists the volumes and snapshots again after the test case with this index, and records which
    /// of them are new. If one way of listing fails, the others are still used, and the first error
    /// is returned.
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

    /// Lists volumes or snapshots from one source, such as ListVolumes. Each entry maps to true if
    /// it contains the random string that is in all names of this test run.
    fn list(
        &self,
        driver: &TestedDriver,
        source: ListSource,
    ) -> CaseResult<BTreeMap<ListEntry, bool>> {
        let entry = |id: String, has_tag_in_context: bool| {
            let is_from_this_run = has_tag_in_context || id.contains(&self.tag);
            (ListEntry { source, id }, is_from_this_run)
        };
        Ok(match source {
            ListSource::Snapshots => {
                let snapshots = driver.list_snapshots("")?.into_iter();
                snapshots.map(|snapshot| entry(snapshot.snapshot_id, false)).collect()
            }
            ListSource::Volumes => {
                let volumes =
                    driver.list_volumes()?.into_iter().map(|ListedVolume { volume, .. }| {
                        let mut context = volume.volume_context.values();
                        entry(volume.volume_id, context.any(|value| value.contains(&self.tag)))
                    });
                volumes.collect()
            }
            ListSource::Command => {
                let lines = list_command_lines(driver)?.into_iter();
                lines.map(|line| entry(line, false)).collect()
            }
        })
    }
}

/// Runs `--list-command`, and returns its lines in a form that can be compared between calls.
fn list_command_lines(driver: &TestedDriver) -> CaseResult<Vec<String>> {
    let command = driver.options.list_command.as_deref().unwrap_or_default();
    let output = user_commands::list(command, driver.options.timeout).or_else(|error| {
        not_tested(format!("--list-command failed: {}", driver.text_for_report(&error.to_string())))
    })?;
    let mut counts = BTreeMap::<_, u32>::new();
    let mut lines = Vec::new();
    for line in output.lines().filter(|line| !line.trim().is_empty()) {
        // Spaces are normalized, because the width of a table's columns changes with its rows.
        let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
        // Equal lines get numbers, because they stand for several volumes with one name.
        let count = counts.entry(line.clone()).or_default();
        *count += 1;
        lines.push(if *count == 1 { line } else { format!("{line} (number {count})") });
    }
    Ok(lines)
}

impl ListEntry {
    /// Whether this entry of a volume or snapshot list refers to the given ID or name.
    pub(super) fn mentions(&self, id: &str) -> bool {
        let is_whole = |(start, _): (usize, &str)| {
            !self.id[..start].ends_with(char::is_alphanumeric)
                && !self.id[start + id.len()..]
                    .starts_with(|character: char| character.is_alphanumeric() || character == '-')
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
