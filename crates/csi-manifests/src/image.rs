//! Reads the name and version in a reference to a container image.

use crate::sidecars::{Job, Version};

/// The characters that separate the words in the name of an image.
const WORD_SEPARATORS: [char; 3] = ['-', '_', '.'];

/// The parts of an image reference such as `registry.k8s.io/sig-storage/csi-attacher:v4.8.0`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Image<'a> {
    /// The reference without its tag and digest, such as
    /// `registry.k8s.io/sig-storage/csi-attacher`.
    pub repository: &'a str,
    /// The last path segment of the repository, such as `csi-attacher`.
    pub name: &'a str,
    /// The tag, such as `v4.8.0`, or the empty string if the reference has no tag.
    pub tag: &'a str,
}

impl<'a> Image<'a> {
    /// Splits an image reference into its parts, and discards the digest.
    pub fn parse(reference: &'a str) -> Self {
        let without_digest = reference.split('@').next().unwrap_or_default();
        // A colon before a slash starts the port of the registry, and not a tag.
        let (repository, tag) = match without_digest.rsplit_once(':') {
            Some((repository, tag)) if !tag.contains('/') => (repository, tag),
            _ => (without_digest, ""),
        };
        let name = repository.rsplit('/').next().unwrap_or_default();
        Self { repository, name, tag }
    }

    /// Returns the sidecar version in the image tag, or `None` if the tag is not a version.
    ///
    /// An OpenShift image gives `None` too, because its tag is the version of OpenShift.
    pub fn version(&self) -> Option<Version> {
        let mut words = self.name.split(WORD_SEPARATORS);
        let is_openshift = words.any(|word| ["ose", "origin"].contains(&word));
        if is_openshift { None } else { parse_version(self.tag) }
    }

    /// Returns which CSI sidecar this image is, even if the image name has an added prefix or a
    /// platform suffix, as in `mirrored-sig-storage-csi-resizer-arm64`. Returns `None` for other
    /// images.
    pub fn job_of_mirrored_name(&self) -> Option<Job> {
        let platforms =
            ["amd64", "arm", "aarch64", "ppc64", "s390x", "linux", "rhel", "ubi", "fips"];
        let is_platform = |word: &str| platforms.iter().any(|platform| word.starts_with(platform));
        let mut words: Vec<_> = self.name.split(WORD_SEPARATORS).collect();
        while words.last().is_some_and(|word| is_platform(word)) {
            words.pop();
        }
        // The length of the prefix is unknown, so each word may be the start of the sidecar's name.
        (0..words.len()).find_map(|start| job_named(&words[start..].join("-")))
    }

    /// Whether the image name looks like a storage vendor's own build of a sidecar, and not like an
    /// upstream image or its mirror. The tag of a vendor's build may be the version of the vendor's
    /// product instead of the sidecar's version.
    pub fn has_vendor_name(&self) -> bool {
        let upstream_prefixes = ["csi-", "external-", "node-", "liveness"];
        let mirror_words = ["sig-storage", "k8s", "mirror", "google"];
        !upstream_prefixes.iter().any(|prefix| self.name.starts_with(prefix))
            && !mirror_words.iter().any(|word| self.name.contains(word))
    }

    /// Whether the image has the name of an upstream (kubernetes-csi) sidecar, and a tag of
    /// `v1.0.0` or later.
    pub fn is_upstream_release(&self) -> bool {
        job_named(self.name).is_some() && self.has_upstream_tag()
    }

    /// Whether the name and tag show that this is an image of csi-identity.
    pub fn is_csi_identity(&self) -> bool {
        self.name.ends_with("csi-identity")
            || (self.repository.contains("csi-identity") && !self.has_upstream_tag())
            || (job_named(self.name).is_some() && self.tag.starts_with("0."))
    }

    /// Whether the image tag looks like a release of an upstream (kubernetes-csi) sidecar: `v1.0.0`
    /// or later. The tags of csi-identity do not start with `v`.
    fn has_upstream_tag(&self) -> bool {
        self.tag.starts_with('v') && self.version() >= Some((1, 0, 0))
    }
}

/// Parses the version in an image tag such as `v5.2.0` or `v5.2.0-eksbuild.3`.
pub fn parse_version(tag: &str) -> Option<Version> {
    let without_prefix = tag.strip_prefix('v').unwrap_or(tag);
    let without_suffix = without_prefix.split(['-', '_', '+']).next()?;
    let parts: Vec<_> = without_suffix.split('.').collect();
    let [major, minor, patch] = parts[..] else { return None };
    Some((major.parse().ok()?, minor.parse().ok()?, patch.parse().ok()?))
}

/// Returns the sidecar whose upstream image or binary has this name, such as `csi-attacher`.
pub fn job_named(name: &str) -> Option<Job> {
    let name = name.strip_suffix(".exe").unwrap_or(name);
    let prefixes = ["csi-external-", "csi-", "external-"];
    let without_prefix = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix));
    // The name of a controller needs a prefix, because other software is also called "provisioner".
    Job::all().find(|job| {
        without_prefix == Some(job.name()) || (name == job.name() && !job.is_controller())
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn an_image_tag_without_major_minor_and_patch_number_is_not_parsed_as_a_version() {
        for tag in ["", ":latest", ":canary", ":v4.14", ":v1.2.3.4", ":v1.2.x", "@sha256:12"] {
            let reference = format!("mirror:5000/csi-attacher{tag}");
            let image = Image::parse(&reference);
            assert_eq!((image.name, image.version()), ("csi-attacher", None), "{tag}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_sidecar_and_its_version_are_recognized_in_an_image_that_a_mirror_registry_has_renamed(
            registry in "([a-z.]{1,9}(:[0-9]{2,4})?/([a-z]{1,5}/){0,2})?(mirrored-sig-storage-|google_containers_)?",
            platform in "(-linux)?(-arm64|-rhel9)?",
            version in (0..20u32, 0..20u32, 0..20u32),
            suffix in "([-_][a-z0-9.-]{1,9})?(@sha256:[0-9a-f]{8})?",
        ) {
            let (major, minor, patch) = version;
            let reference = format!("{registry}csi-resizer{platform}:v{major}.{minor}.{patch}{suffix}");
            let image = Image::parse(&reference);
            prop_assert_eq!(
                (image.job_of_mirrored_name(), image.version()),
                (Some(Job::Resizer), Some(version))
            );
        }
    }
}
