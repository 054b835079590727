//! Finds leaks by comparing what the storage system has before, during and after a run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use csi_identity::ControllerCapability::{ListSnapshots, ListVolumes};

use super::case_error::{Step, Stop, not_tested};
use super::driver::Driver;
use super::user_commands;

/// Where a list comes from. Snapshots come first, because they are deleted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Snapshots,
    Volumes,
    Command,
}

/// An ID, or a line of the user's command.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) source: Source,
    pub(super) id: String,
}

/// An entry that was not there before the run.
#[derive(Clone, Debug)]
pub(super) struct Newcomer {
    /// Whether it has the random part of our names, so that nobody else can have created it.
    pub(super) is_ours: bool,
    /// The number of the case after which it was first listed.
    pub(super) case: usize,
}

pub(super) struct Inventory {
    /// The part that all our names share.
    tag: String,
    sources: Vec<Source>,
    before: BTreeSet<Entry>,
    pub(super) new: BTreeMap<Entry, Newcomer>,
}

impl Inventory {
    /// Fails only if the user's command does. Other rules report a list call that fails.
    pub(super) fn take(driver: &Driver, tag: &str) -> Step<Self> {
        let mut inventory = Self {
            tag: tag.to_owned(),
            sources: Vec::new(),
            before: BTreeSet::new(),
            new: BTreeMap::new(),
        };
        for (source, is_available) in [
            (Source::Snapshots, driver.has(ListSnapshots)),
            (Source::Volumes, driver.has(ListVolumes)),
            (Source::Command, driver.options.list_command.is_some()),
        ] {
            match is_available.then(|| driver.retried(|| inventory.list(driver, source))) {
                None => {}
                Some(Ok(entries)) => {
                    inventory.sources.push(source);
                    inventory.before.extend(entries.into_keys());
                }
                Some(Err(Stop::Interrupted)) => return Err(Stop::Interrupted),
                Some(Err(stop)) if source == Source::Command => return Err(stop),
                Some(Err(stop)) => {
                    (driver.options.progress)(&format!("this list cannot show leaks: {stop}"));
                }
            }
        }
        Ok(inventory)
    }

    pub(super) fn sources_of_volumes(&self) -> BTreeSet<Source> {
        self.sources.iter().copied().filter(|source| *source != Source::Snapshots).collect()
    }

    /// Lists everything again, after the case with this number. One list that fails does not stop
    /// the others.
    pub(super) fn update(&mut self, driver: &Driver, case: usize) -> Step {
        let mut result = Ok(());
        for source in self.sources.clone() {
            result = result.and(self.list(driver, source).map(|mut entries| {
                entries.retain(|entry, _| !self.before.contains(entry));
                self.new.retain(|entry, _| entry.source != source || entries.contains_key(entry));
                for (entry, is_ours) in entries {
                    self.new.entry(entry).or_insert(Newcomer { is_ours, case });
                }
            }));
        }
        result
    }

    /// Each entry, and whether it is surely ours.
    fn list(&self, driver: &Driver, source: Source) -> Step<BTreeMap<Entry, bool>> {
        let entry = |id: String, has_our_context: bool| {
            let is_ours = has_our_context || id.contains(&self.tag);
            (Entry { source, id }, is_ours)
        };
        Ok(match source {
            Source::Snapshots => {
                let snapshots = driver.list_snapshots("")?.into_iter();
                snapshots.map(|snapshot| entry(snapshot.snapshot_id, false)).collect()
            }
            Source::Volumes => {
                let volumes = driver.list_volumes()?.into_iter().map(|(volume, _)| {
                    let mut context = volume.volume_context.values();
                    entry(volume.volume_id, context.any(|value| value.contains(&self.tag)))
                });
                volumes.collect()
            }
            Source::Command => {
                let command = driver.options.list_command.as_deref().unwrap_or_default();
                let output =
                    user_commands::list(command, driver.options.timeout).or_else(|error| {
                        not_tested(format!(
                            "--list-command failed: {}",
                            driver.shown(&error.to_string())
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

impl Entry {
    /// Whether the entry is about the volume or snapshot with this ID or name.
    pub(super) fn mentions(&self, id: &str) -> bool {
        let is_whole = |(start, _): (usize, &str)| {
            !self.id[..start].ends_with(char::is_alphanumeric)
                && !self.id[start + id.len()..]
                    .starts_with(|c: char| c.is_alphanumeric() || c == '-')
        };
        self.id == id || (self.source == Source::Command && self.id.match_indices(id).any(is_whole))
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Snapshots => "ListSnapshots",
            Self::Volumes => "ListVolumes",
            Self::Command => "the output of --list-command",
        })
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.source {
            Source::Snapshots => write!(f, "snapshot {}", self.id),
            Source::Volumes => write!(f, "volume {}", self.id),
            Source::Command => write!(f, "listed by --list-command: {}", self.id),
        }
    }
}
