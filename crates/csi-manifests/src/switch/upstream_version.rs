//! Finds the upstream version of a sidecar, and the flags that give our image the defaults of that
//! version.

use super::Options;
use crate::flags::Flags;
use crate::image::parse_version;
use crate::sidecar::{Origin, Sidecar};
use crate::sidecars::{Flag, Job, Version};
use crate::workload::Container;

/// A flag or feature gate, with the default value that it has in an old sidecar version.
pub(super) struct FlagDefault {
    pub(super) flag: &'static Flag,
    value: &'static str,
}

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
    let stated_version = options.versions.get(&job).copied();
    let version = stated_version.or(version_from_tag(container, sidecar));
    if version.is_none_or(|version| version >= oldest) {
        return Ok(version);
    }
    let (major, minor, _) = oldest;
    let mut reason = format!("versions before v{major}.{minor} are not supported");
    if stated_version.is_none() {
        reason += "; if the tag is not the upstream version, add --sidecar-version";
    }
    Err(reason)
}

/// Returns the defaults of an upstream sidecar version that differ from the defaults of our image.
pub(super) fn earlier_defaults(job: Job, version: Version) -> Vec<FlagDefault> {
    let mut defaults = Vec::new();
    for flag in Flag::of(job) {
        if let Some(value) = flag.default_in(version)
            && flag.default != Some(value)
        {
            defaults.push(FlagDefault { flag, value });
        }
    }
    defaults
}

/// Whether a sidecar leaves a flag or feature gate unset whose default differs between versions.
pub(super) fn defaults_depend_on_version(job: Job, flags: &Flags) -> bool {
    Flag::of(job).any(|flag| flag.earlier_default.is_some() && !flags.sets(flag))
}

/// Formats defaults as command-line arguments. All feature gates share one `--feature-gates`.
pub(super) fn to_arguments(defaults: &[FlagDefault]) -> Vec<String> {
    let mut arguments = Vec::new();
    let mut gates = Vec::new();
    for FlagDefault { flag, value } in defaults {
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
            // A tag that starts with 0 can also be a vendor's tag, so the version must not be newer
            // than this release, unless the repository names csi-identity.
            let may_be_our_release = image.version() <= parse_version(env!("CARGO_PKG_VERSION"));
            let is_our_image = may_be_our_release || image.repository.contains("csi-identity");
            is_our_image.then_some(newest)
        }
        _ => {
            let version = image.version()?;
            let (major, ..) = version;
            let (newest_major, ..) = newest;
            let is_upstream_version = major <= newest_major && !image.has_vendor_name();
            is_upstream_version.then_some(version)
        }
    }
}
