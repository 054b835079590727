//! The flags and feature gates that break a deployment when the version of an upstream controller changes.

use std::ops::Range;

use super::flags::Flags;
use super::image::Version;
use super::sidecar::Job::{self, Attacher, Provisioner, Resizer, Snapshotter};

const LAST: Version = (u32::MAX, 0, 0);

/// Flags of old releases that no version with known permissions has.
const REMOVED: [&str; 5] = [
    "connection-timeout",
    "csiTimeout",
    "enable-leader-election",
    "leader-election-type",
    "provisioner",
];

/// The versions that have a flag, from each controller's main function.
const FLAGS: [(Job, &str, Range<Version>); 7] = [
    (Provisioner, "http-endpoint", (2, 1, 0)..LAST),
    (Attacher, "http-endpoint", (3, 1, 0)..LAST),
    (Attacher, "feature-gates", (4, 10, 0)..LAST),
    (Resizer, "http-endpoint", (1, 1, 0)..LAST),
    (Resizer, "feature-gates", (1, 2, 0)..LAST),
    (Snapshotter, "enable-volume-group-snapshots", (7, 0, 0)..(8, 2, 0)),
    (Snapshotter, "feature-gates", (8, 2, 0)..LAST),
];

/// The versions that have a feature gate, from each controller's pkg/features/features.go.
const GATES: [(Job, &str, Range<Version>); 5] = [
    (Provisioner, "CrossNamespaceVolumeDataSource", (3, 4, 0)..LAST),
    (Provisioner, "HonorPVReclaimPolicy", (3, 1, 0)..(6, 2, 0)),
    (Provisioner, "VolumeAttributesClass", (4, 0, 0)..LAST),
    (Resizer, "RecoverVolumeExpansionFailure", (1, 4, 0)..(2, 3, 0)),
    (Resizer, "VolumeAttributesClass", (1, 10, 0)..LAST),
];

/// Returns what is set although this version lacks it, as "flag" or "feature gate" and its name.
/// Names that are not in the tables are not judged.
pub(super) fn unknown(
    job: Job,
    version: Version,
    flags: &Flags,
) -> Vec<(&'static str, &'static str)> {
    let lacking = |(owner, name, versions): (Job, &'static str, Range<Version>)| {
        (owner == job && !versions.contains(&version)).then_some(name)
    };
    let has_gate = |name: &&str| {
        let mut entries = flags.all("feature-gates").flat_map(|gates| gates.split(','));
        entries.any(|entry| entry.split_once('=').is_some_and(|(gate, _)| gate.trim() == *name))
    };
    let names = REMOVED.into_iter().chain(FLAGS.into_iter().filter_map(lacking));
    let set = names.filter(|name| flags.all(name).next().is_some());
    let gates = GATES.into_iter().filter_map(lacking).filter(has_gate);
    set.map(|name| ("flag", name)).chain(gates.map(|name| ("feature gate", name))).collect()
}
