//! Formats and parses the CSI IDs of volumes and snapshots.
//!
//! An ID is `node-1/pvc-1` in the default pool, and `node-1/fast-3f9a1c2e/pvc-1` in a named pool.
//! The code calls the first form a *plain ID*.
//!
//! The middle part is the ID of a disk and not the name of a pool, so it stays right when pools are
//! renamed or exchanged. Driver versions without pools read an ID with a middle part as the ID of
//! another node, and refuse to delete the image.

use tonic::Status;

/// The name of the pool whose directory the flag `--data-dir` sets.
pub(crate) const DEFAULT_POOL: &str = "default";

/// The maximum length of a disk ID, in bytes.
///
/// With a node name of 63 bytes and a volume name that Kubernetes chooses, a volume ID then fits in
/// the 128 bytes that CSI allows.
const MAX_DISK_ID_LENGTH: usize = 18;

/// The CSI ID of a volume or snapshot, without the node name at its start.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ImageId<'a> {
    /// The ID of the disk on which the image was created, or `None` for the default pool.
    pub(crate) disk: Option<&'a str>,
    pub(crate) name: &'a str,
}

impl<'a> ImageId<'a> {
    /// Parses the ID of a volume or snapshot on `node`.
    ///
    /// Returns `None` if the ID is malformed, so that no image can have it. Fails with
    /// RESOURCE_EXHAUSTED if the ID belongs to another node.
    pub(crate) fn parse(text: &'a str, node: &str) -> Result<Option<Self>, Status> {
        let Some(rest) = text.strip_prefix(node).and_then(|rest| rest.strip_prefix('/')) else {
            let Some((other_node, _)) = text.split_once('/') else { return Ok(None) };
            // This code lets the provisioner try another node.
            return Err(Status::resource_exhausted(format!("{text} is on node {other_node}")));
        };
        let id = match rest.split_once('/') {
            Some((disk, name)) => Self { disk: Some(disk), name },
            None => Self { disk: None, name: rest },
        };
        let is_valid = id.disk.is_none_or(is_disk_id) && is_valid_image_name(id.name);
        Ok(is_valid.then_some(id))
    }

    /// Parses an ID like [`parse`](Self::parse), but also accepts the name of another node.
    ///
    /// The driver must be able to unstage a volume after its node was renamed.
    pub(crate) fn parse_for_any_node(text: &'a str, node: &str) -> Option<Self> {
        if let Ok(id) = Self::parse(text, node) {
            return id;
        }
        let node_in_id = text.split('/').next().unwrap_or_default();
        Self::parse(text, node_in_id).ok().flatten()
    }

    /// Returns the full CSI ID, which starts with the name of the node.
    pub(crate) fn to_csi_id(self, node: &str) -> String {
        match self.disk {
            Some(disk) => format!("{node}/{disk}/{}", self.name),
            None => format!("{node}/{}", self.name),
        }
    }
}

/// Generates a random ID for a new disk. The ID starts with the pool's name, so that operators can
/// recognize the disk.
pub(crate) fn new_disk_id(pool: &str) -> String {
    format!("{pool:.9}-{:08x}", fastrand::u32(..))
}

/// Returns whether a text is a valid disk ID, such as `fast-3f9a1c2e`.
pub(crate) fn is_disk_id(text: &str) -> bool {
    text.len() <= MAX_DISK_ID_LENGTH && is_label(text)
}

/// Returns whether a volume or snapshot name is safe to use as a file name: at most 200 bytes,
/// without a slash or NUL, and without a dot at the start.
pub(crate) fn is_valid_image_name(name: &str) -> bool {
    !name.starts_with('.') && !name.contains(['/', '\0']) && name.len() <= 200
}

/// Returns whether a text consists of 1 to 63 lower-case letters, digits and dashes.
pub(crate) fn is_label(text: &str) -> bool {
    let is_allowed = |character: char| {
        character.is_ascii_lowercase() || character.is_ascii_digit() || character == '-'
    };
    (1..=63).contains(&text.len()) && text.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn parsing_a_volume_id_fails_if_it_names_another_node_and_returns_none_if_it_is_malformed() {
        for text in ["node-10/pvc-1", "node-10/fast-1/pvc-1"] {
            let error = ImageId::parse(text, "node-1").unwrap_err();
            assert_eq!(error.message(), format!("{text} is on node node-10"));
            assert_eq!(ImageId::parse_for_any_node(text, "node-1").unwrap().name, "pvc-1");
        }
        for text in ["", "pvc-1", "node-1/../pvc-1", "node-1/a/b/c", "node-1/.a", "node-1//a"] {
            assert_eq!(ImageId::parse(text, "node-1").unwrap(), None, "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_volume_id_fits_in_128_bytes_and_is_unchanged_after_formatting_and_parsing(
            node in "[a-z./-]{1,63}",
            pool in proptest::option::of("[a-z0-9-]{1,63}"),
            name in "[a-z][a-z0-9. -]{0,44}",
        ) {
            let disk = pool.as_deref().map(new_disk_id);
            let id = ImageId { disk: disk.as_deref(), name: &name };
            let text = id.to_csi_id(&node);
            prop_assert!(text.len() <= 128);
            prop_assert_eq!(ImageId::parse(&text, &node).unwrap(), Some(id));
        }

        #[test]
        fn the_file_name_parsed_from_a_volume_id_never_contains_a_slash_or_starts_with_a_dot(rest in "(/|\\.|a|\0|ä){0,8}") {
            if let Some(id) = ImageId::parse_for_any_node(&format!("n/{rest}"), "n") {
                prop_assert!(!id.name.contains(['/', '\0']) && !id.name.starts_with('.'));
            }
        }
    }
}
