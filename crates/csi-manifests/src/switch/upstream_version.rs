//! Finds the upstream version of a sidecar, and the flags that give the csi-identity image the
//! defaults of that version.

use super::Options;
use crate::command_line::ContainerFlags;
use crate::image::parse_version;
use crate::recognition::{Implementation, Sidecar};
use crate::sidecars::{Flag, Job, Version};
use crate::workload::Container;

/// A flag or feature gate, with the default value that it has in an old sidecar version.
pub(super) struct FlagDefault {
    pub(super) flag: &'static Flag,
    value: &'static str,
}

/// Returns the upstream version of a sidecar, from `--sidecar-version` or else from the image tag.
///
/// Returns `None` if the flag is not given and the tag may not be the sidecar's version. For
/// example, the tag can be the version of a vendor's product.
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

/// Returns the flag defaults of an upstream sidecar version that differ from the defaults of
/// csi-identity.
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

/// Whether the sidecar relies on a default that differs between its versions: `flags` does not set
/// a flag or feature gate whose default has changed.
///
/// No upstream sidecar can set `--delete-static-volumes`, so that flag does not count. A provisioner
/// that sets all other flags has the gate `VolumeAttributesClass` of v4.0, and deletes such volumes.
pub(super) fn defaults_depend_on_version(job: Job, flags: &ContainerFlags) -> bool {
    Flag::of(job)
        .filter(|flag| flag.is_from_upstream(job))
        .any(|flag| flag.earlier_default.is_some() && !flags.sets(flag))
}

/// Formats flags with their default values as command-line arguments. All feature gates share one
/// `--feature-gates` argument.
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

/// Returns the version of the upstream sidecar according to the container's image tag, or `None` if
/// the tag may not be a sidecar version.
///
/// For a csi-identity image, the result is the newest known sidecar version, because csi-identity
/// has the defaults of that version.
pub(super) fn version_from_tag(container: &Container<'_>, sidecar: &Sidecar) -> Option<Version> {
    let image = container.image;
    let (_, newest) = sidecar.jobs[0].known_versions();
    match sidecar.origin {
        Implementation::Unversioned => None,
        Implementation::ReplacementImage => {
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
