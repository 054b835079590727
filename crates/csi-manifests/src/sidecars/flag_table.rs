//! Reads the table of sidecar flags in `flags.txt`, whose first lines explain the columns.

use std::sync::LazyLock;

use super::{Job, Version};

/// A command-line flag or feature gate of the sidecars, with its type, versions and defaults.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Flag {
    /// The name of the flag or feature gate, without leading dashes.
    pub name: &'static str,
    /// The type of the value, such as `bool` or `time`. A feature gate has the type `gate`.
    pub kind: &'static str,
    /// The default value of the flag in csi-identity's replacement for the sidecar, or `None` if
    /// `flags.txt` lists no default.
    pub default: Option<&'static str>,
    /// The name of the flag of the command `csi-identity agent` that corresponds to this sidecar
    /// flag.
    ///
    /// Instead of a name, the value can be `-` (the flag has no effect in csi-identity), `*`
    /// (special code translates the flag), or `!` (csi-identity supports only the default value).
    pub agent: &'static str,
    /// Whether csi-identity only logs a warning for an invalid value of this flag, instead of
    /// failing to start.
    pub(crate) is_lenient: bool,
    /// The default that the flag had in older versions of the upstream sidecar, or `None` if the
    /// default has never changed.
    pub(crate) earlier_default: Option<EarlierDefault>,
    /// The sidecars that have the flag, as a comma-separated list such as `P2.1,A,r`. Each entry is
    /// the first letter of a sidecar (`P` for provisioner), optionally with the versions that have
    /// the flag (`2.1` for v2.1 and later). A lower-case letter means that only csi-identity's
    /// replacement for that sidecar has the flag.
    sidecars: &'static str,
}

/// The default value that a flag has in a range of older upstream versions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EarlierDefault {
    value: &'static str,
    /// The range of sidecar versions that have this default, without its end: `8.2-8.7` is from
    /// v8.2 until before v8.7, and `-5.0` is everything before v5.0.
    version_range: &'static str,
}

/// All command-line flags and feature gates of the sidecars, parsed from the file `flags.txt`.
static FLAG_TABLE: LazyLock<Vec<Flag>> = LazyLock::new(|| {
    let mut flags = Vec::new();
    for row in include_str!("flags.txt").lines().filter(|row| !row.starts_with('#')) {
        let columns: Vec<_> = row.split_whitespace().collect();
        let [names, kind, sidecars, default, earlier, agent] =
            columns.try_into().expect("each row has six columns");
        let earlier_default = earlier
            .split_once('@')
            .map(|(value, version_range)| EarlierDefault { value, version_range });
        for name in names.split('|') {
            flags.push(Flag {
                name,
                kind: kind.trim_end_matches('?'),
                default: if default == "-" { None } else { Some(default) },
                agent: if agent == "=" { name } else { agent },
                is_lenient: kind.ends_with('?'),
                earlier_default,
                sidecars,
            });
        }
    }
    flags
});

impl Flag {
    /// Returns all flags and feature gates that a sidecar has in any upstream version, or in
    /// csi-identity's replacement for that sidecar.
    pub fn of(job: Job) -> impl Iterator<Item = &'static Self> {
        FLAG_TABLE.iter().filter(move |flag| flag.is_for(job))
    }

    /// Returns all sidecar flags with this name. Feature gates are not included.
    ///
    /// The result can have several entries, because sidecars can have different defaults for a
    /// flag.
    pub fn named(name: &str) -> impl Iterator<Item = &'static Self> {
        FLAG_TABLE.iter().filter(move |flag| flag.name == name && flag.kind != "gate")
    }

    /// Returns a sidecar's feature gate with this name, or `None` if the sidecar has no such gate.
    pub fn gate(job: Job, name: &str) -> Option<&'static Self> {
        Self::of(job).find(|flag| flag.name == name && flag.kind == "gate")
    }

    /// Whether any upstream version of the sidecar `job`, or csi-identity's replacement for that
    /// sidecar, has this flag.
    pub fn is_for(&self, job: Job) -> bool {
        let letter = job_letter(job);
        self.sidecars.contains([letter, letter.to_ascii_lowercase()])
    }

    /// Whether any version of the upstream sidecar has the flag.
    pub(crate) fn is_from_upstream(&self, job: Job) -> bool {
        self.sidecars.contains(job_letter(job))
    }

    /// Whether this version of the upstream sidecar has the flag.
    pub fn exists_upstream(&self, job: Job, version: Version) -> bool {
        self.sidecars
            .split(',')
            .filter_map(|entry| entry.strip_prefix(job_letter(job)))
            .any(|range| range_contains(range, version))
    }

    /// Returns the flag's default value in this version of the upstream sidecar.
    pub fn default_in(&self, version: Version) -> Option<&'static str> {
        match self.earlier_default {
            Some(earlier) if range_contains(earlier.version_range, version) => Some(earlier.value),
            _ => self.default,
        }
    }
}

/// Returns the capital letter that stands for a sidecar in `flags.txt`, such as `P` for the
/// provisioner.
fn job_letter(job: Job) -> char {
    char::from(job.name().as_bytes()[0].to_ascii_uppercase())
}

/// Whether a version is in a range such as `6.3-8.2`, which includes its start but not its end.
///
/// The range may lack its start, its end, or both.
fn range_contains(range: &str, version: Version) -> bool {
    let (major, minor, _) = version;
    let (start, end) = range.split_once('-').unwrap_or((range, ""));
    let has_started = parse_range_bound(start).is_none_or(|start| (major, minor) >= start);
    let has_ended = parse_range_bound(end).is_some_and(|end| (major, minor) >= end);
    has_started && !has_ended
}

/// Parses the start or end of a version range, such as `6.3`, into its major and minor number.
fn parse_range_bound(bound: &str) -> Option<(u32, u32)> {
    let (major, minor) = bound.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}
