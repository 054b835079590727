//! Reads the table in `flags.txt`, whose first lines explain the columns.

use super::{Job, Version};

/// One flag or feature gate in the table.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Flag {
    /// The name, without dashes.
    pub name: &'static str,
    /// The type of the value, such as `bool` or `time`. A feature gate has the type `gate`.
    pub kind: &'static str,
    /// The default in our images.
    pub default: Option<&'static str>,
    /// The equivalent flag of `agent`, or one of the signs `-`, `*` and `!`.
    pub agent: &'static str,
    pub(crate) is_lenient: bool,
    /// A value, and the range of versions that have it as their default.
    pub(crate) earlier: Option<(&'static str, &'static str)>,
    sidecars: &'static str,
}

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
    /// Returns the flags and feature gates of a sidecar, in any version or in our image.
    pub fn of(job: Job) -> impl Iterator<Item = &'static Self> {
        FLAG_TABLE.iter().filter(move |flag| flag.is_for(job))
    }

    /// Returns the flags of all sidecars that have this name.
    pub fn named(name: &str) -> impl Iterator<Item = &'static Self> {
        FLAG_TABLE.iter().filter(move |flag| flag.name == name && flag.kind != "gate")
    }

    /// Returns the feature gate of a sidecar that has this name.
    pub fn gate(job: Job, name: &str) -> Option<&'static Self> {
        Self::of(job).find(|flag| flag.name == name && flag.kind == "gate")
    }

    /// Whether any version of the sidecar, or our image of the sidecar, has this flag.
    pub fn is_for(&self, job: Job) -> bool {
        self.sidecars.contains([job_letter(job), job_letter(job).to_ascii_lowercase()])
    }

    /// Whether this version of the upstream sidecar has the flag.
    pub fn exists_upstream(&self, job: Job, version: Version) -> bool {
        let mut ranges = self.sidecars.split(',').filter_map(|it| it.strip_prefix(job_letter(job)));
        ranges.any(|range| range_contains(range, version))
    }

    /// Returns the default in a version of the upstream sidecar.
    pub fn default_in(&self, version: Version) -> Option<&'static str> {
        let earlier = self.earlier.filter(|(_, range)| range_contains(range, version));
        earlier.map(|(value, _)| value).or(self.default)
    }
}

fn job_letter(job: Job) -> char {
    char::from(job.name().as_bytes()[0].to_ascii_uppercase())
}

/// A range such as `6.3-8.2` may lack its start, its end, or both.
fn range_contains(range: &str, (major, minor, _): Version) -> bool {
    let has_reached = |limit: &str| {
        let limit = limit.split_once('.')?;
        Some((major, minor) >= (limit.0.parse().ok()?, limit.1.parse().ok()?))
    };
    let (start, end) = range.split_once('-').unwrap_or((range, ""));
    has_reached(start) != Some(false) && has_reached(end) != Some(true)
}
