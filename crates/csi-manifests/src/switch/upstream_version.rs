//! Finds the upstream version of a sidecar, and the flags that give our image the defaults of that
//! version.

use super::Options;
use crate::flags::Flags;
use crate::image::parse_version;
use crate::sidecar::{Origin, Sidecar};
use crate::sidecars::{Flag, Job, Version};
use crate::workload::Container;

/// Returns the upstream version of a sidecar, from `--sidecar-version` or else from the image tag.
///
/// Returns `None` if the tag may be something else, such as the version of a vendor's product.
///
/// # Errors
///
/// Returns the reason if the version is too old to replace.
pub(super) fn find_upstream_version(
    container: &Container<'_>,
    sidecar: &Sidecar,
    options: &Options,
) -> Result<Option<Version>, String> {
    let job = sidecar.jobs[0];
    let (oldest, _) = job.known_versions();
    let stated = options.versions.get(&job).copied();
    let version = stated.or(version_from_tag(container, sidecar));
    if version.is_none_or(|version| version >= oldest) {
        return Ok(version);
    }
    let mut reason = format!("versions before v{}.{} are not supported", oldest.0, oldest.1);
    if stated.is_none() {
        reason += "; if the tag is not the upstream version, add --sidecar-version";
    }
    Err(reason)
}

/// Returns the defaults of an upstream sidecar version that differ from the defaults of our image.
pub(super) fn earlier_defaults(job: Job, version: Version) -> Vec<(&'static Flag, &'static str)> {
    let defaults = Flag::of(job).filter_map(|flag| Some((flag, flag.default_in(version)?)));
    defaults.filter(|(flag, value)| flag.default != Some(value)).collect()
}

/// Whether a sidecar leaves a flag or feature gate unset whose default differs between versions.
pub(super) fn defaults_depend_on_version(job: Job, flags: &Flags) -> bool {
    Flag::of(job).any(|flag| flag.earlier.is_some() && !flags.sets(flag))
}

/// Formats defaults as command-line arguments. All feature gates share one `--feature-gates`.
pub(super) fn to_arguments(values: &[(&Flag, &str)]) -> Vec<String> {
    let mut arguments = Vec::new();
    let mut gates = Vec::new();
    for (flag, value) in values {
        match flag.kind {
            "gate" => gates.push(format!("{}={value}", flag.name)),
            _ => arguments.push(format!("--{}={value}", flag.name)),
        }
    }
    if !gates.is_empty() {
        arguments.push(format!("--feature-gates={}", gates.join(",")));
    }
    arguments
}

/// Returns the upstream version that a sidecar's image tag shows, or `None` if the tag may have
/// another meaning.
///
/// A csi-identity image counts as the newest known version, because it has that version's defaults.
fn version_from_tag(container: &Container<'_>, sidecar: &Sidecar) -> Option<Version> {
    let image = container.image;
    let (_, newest) = sidecar.jobs[0].known_versions();
    match sidecar.origin {
        Origin::Unversioned => None,
        Origin::StandIn => {
            // A vendor's tag can start with 0 too.
            let is_released = image.version() <= parse_version(env!("CARGO_PKG_VERSION"));
            (is_released || image.repository.contains("csi-identity")).then_some(newest)
        }
        _ => image.version().filter(|version| version.0 <= newest.0 && !image.has_vendor_name()),
    }
}
