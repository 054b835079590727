//! Reads the name and version in a reference to a container image.

pub(super) use crate::verify::reserved::Version;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Image<'a> {
    /// Everything before the tag and the digest.
    pub(super) repository: &'a str,
    /// The last part of the repository.
    pub(super) name: &'a str,
    pub(super) tag: &'a str,
}

impl<'a> Image<'a> {
    pub(super) fn parse(reference: &'a str) -> Self {
        let reference = reference.split('@').next().unwrap_or_default();
        // A colon before a slash belongs to the port of the registry.
        let tagged = reference.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
        let (repository, tag) = tagged.unwrap_or((reference, ""));
        Self { repository, name: repository.rsplit('/').next().unwrap_or_default(), tag }
    }

    /// Reads tags such as `v5.2.0` and `v5.2.0-eksbuild.3`.
    pub(super) fn version(&self) -> Option<Version> {
        let tag = self.tag.strip_prefix('v').unwrap_or(self.tag);
        let numbers = tag.split(['-', '_', '+']).next()?.split('.');
        match numbers.map(|number| number.parse().ok()).collect::<Option<Vec<_>>>()?[..] {
            [major, minor, patch] => Some((major, minor, patch)),
            _ => None,
        }
    }

    /// Returns the name without what mirrors and rebuilds put before it.
    pub(super) fn upstream_name(&self) -> &'a str {
        let prefixes = ["sig-storage-", "k8scsi-", "kubernetes-csi-", "longhornio-", "hardened-"];
        let name = prefixes.iter().find_map(|prefix| self.name.rsplit_once(prefix));
        name.map_or(self.name, |(_, name)| name)
    }

    /// Whether an image with a sidecar's name contains csi-identity. Upstream tags start with `v`.
    pub(super) fn is_ours(&self) -> bool {
        self.repository.contains("csi-identity") || self.tag.starts_with("0.")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn some_tags_have_no_version() {
        for tag in ["", ":latest", ":canary", ":v4.14", ":v1.2.3.4", ":v1.2.x", "@sha256:12"] {
            let reference = format!("mirror:5000/csi-attacher{tag}");
            let image = Image::parse(&reference);
            assert_eq!((image.name, image.version()), ("csi-attacher", None), "{tag}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn mirrors_suffixes_and_digests_hide_nothing(
            registry in "([a-z.]{1,9}(:[0-9]{2,4})?/([a-z]{1,5}/){0,2})?(mirrored-sig-storage-)?",
            version in (0..20u32, 0..20u32, 0..20u32),
            suffix in "([-_][a-z0-9.-]{1,9})?(@sha256:[0-9a-f]{8})?",
        ) {
            let (major, minor, patch) = version;
            let reference = format!("{registry}csi-resizer:v{major}.{minor}.{patch}{suffix}");
            let image = Image::parse(&reference);
            prop_assert_eq!((image.upstream_name(), image.version()), ("csi-resizer", Some(version)));
        }
    }
}
