//! Reads the table of sidecar flags in `flags.txt`, whose first lines explain the columns.

use super::{Job, Version};

/// A command-line flag or feature gate of the sidecars, with its type, versions and defaults.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Flag {
    /// The name of the flag or feature gate, without leading dashes.
    pub name: &'static str,
    /// The type of the value, such as `bool` or `time`. A feature gate has the type `gate`.
    pub kind: &'static str,
    /// The default value in the csi-identity images, or `None` if the table lists no default.
    pub default: Option<&'static str>,
    /// The name of the equivalent flag of `csi-identity agent`, or one of three markers.
    ///
    /// `-` means that the flag has no effect, `*` means that special code handles the flag, and `!`
    /// means that only the default value is supported.
    pub agent: &'static str,
    /// Whether an invalid value causes only a warning in our images, and not an error.
    pub(crate) is_lenient: bool,
    /// A value, and the range of versions that have it as their default.
    pub(crate) earlier: Option<(&'static str, &'static str)>,
    /// The sidecars and versions that have the flag, in the notation of `flags.txt`: `P2.1,A,r`.
    sidecars: &'static str,
}

/// All flags and feature gates in `flags.txt`.
static FLAG_TABLE: std::sync::LazyLock<Vec<Flag>> = std::sync::LazyLock::new(|| {
    let mut flags = Vec::new();
    for row in include_str!("flags.txt").lines().filter(|row| !row.starts_with('#')) {
        let columns: Vec<_> = row.split_whitespace().collect();
        let [names, kind, sidecars, default, earlier, agent] =
            columns.try_into().expect("each row has six columns");
        flags.extend(names.split('|').map(|name| Flag {
            name,
            kind: kind.trim_end_matches('?'),
            default: Some(default).filter(|default| *default != "-"),
            agent: if agent == "=" { name } else { agent },
            is_lenient: kind.ends_with('?'),
            earlier: earlier.split_once('@'),
            sidecars,
        }));
    }
    flags
});

impl Flag {
    /// Returns all flags and feature gates that a sidecar has in any upstream version, or in our
    /// image of that sidecar.
    pub fn of(job: Job) -> impl Iterator<Item = &'static Self> {
        FLAG_TABLE.iter().filter(move |flag| flag.is_for(job))
    }

    /// Returns all flags with this name, without feature gates.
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

    /// Whether any upstream version of the sidecar, or our image of the sidecar, has this flag.
    pub fn is_for(&self, job: Job) -> bool {
        self.sidecars.contains([job_letter(job), job_letter(job).to_ascii_lowercase()])
    }

    /// Whether this version of the upstream sidecar has the flag.
    pub fn exists_upstream(&self, job: Job, version: Version) -> bool {
        let mut ranges = self.sidecars.split(',').filter_map(|it| it.strip_prefix(job_letter(job)));
        ranges.any(|range| range_contains(range, version))
    }

    /// Returns the flag's default value in this version of the upstream sidecar.
    pub fn default_in(&self, version: Version) -> Option<&'static str> {
        let earlier = self.earlier.filter(|(_, range)| range_contains(range, version));
        earlier.map(|(value, _)| value).or(self.default)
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
fn range_contains(range: &str, (major, minor, _): Version) -> bool {
    let has_reached = |limit: &str| {
        let limit = limit.split_once('.')?;
        Some((major, minor) >= (limit.0.parse().ok()?, limit.1.parse().ok()?))
    };
    let (start, end) = range.split_once('-').unwrap_or((range, ""));
    has_reached(start) != Some(false) && has_reached(end) != Some(true)
}
