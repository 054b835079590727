//! The IDs of volumes and snapshots: `node-1/pvc-1`, or `node-1/fast-3f9a1c2e/pvc-1` in a named pool.
//!
//! The middle part names a disk and not a pool, so it stays right when pools are renamed or exchanged.
//! Versions without pools take such an ID for one of another node, and refuse to delete it.

use tonic::Status;

/// The pool in `--data-dir`.
pub(crate) const DEFAULT_POOL: &str = "default";

/// With a node of 63 bytes and the names that Kubernetes chooses, an ID has the 128 that CSI allows.
const MAX_DISK_ID_LENGTH: usize = 18;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ImageId<'a> {
    /// None for what was created in the default pool.
    pub(crate) disk: Option<&'a str>,
    pub(crate) name: &'a str,
}

impl<'a> ImageId<'a> {
    /// None if no image can have this ID. Fails for the ID of another node.
    pub(crate) fn parse(text: &'a str, node: &str) -> Result<Option<Self>, Status> {
        let Some(rest) = text.strip_prefix(node).and_then(|rest| rest.strip_prefix('/')) else {
            let Some((other, _)) = text.split_once('/') else { return Ok(None) };
            // Lets the provisioner try another node.
            return Err(Status::resource_exhausted(format!("{text} is on node {other}")));
        };
        let (disk, name) = rest.split_once('/').map_or((None, rest), |it| (Some(it.0), it.1));
        Ok((disk.is_none_or(is_disk_id) && is_valid_image_name(name))
            .then_some(Self { disk, name }))
    }

    /// A volume has to be unstaged also if its node was renamed.
    pub(crate) fn parse_for_any_node(text: &'a str, node: &str) -> Option<Self> {
        let other = |_| Self::parse(text, text.split('/').next().unwrap_or_default());
        Self::parse(text, node).or_else(other).ok()?
    }

    pub(crate) fn on(self, node: &str) -> String {
        match self.disk {
            Some(disk) => format!("{node}/{disk}/{}", self.name),
            None => format!("{node}/{}", self.name),
        }
    }
}

/// The ID of a new disk. It begins with the name of its first pool, for people.
pub(crate) fn new_disk_id(pool: &str) -> String {
    format!("{pool:.9}-{:08x}", fastrand::u32(..))
}

pub(crate) fn is_disk_id(text: &str) -> bool {
    text.len() <= MAX_DISK_ID_LENGTH && is_label(text)
}

pub(crate) fn is_valid_image_name(name: &str) -> bool {
    !name.starts_with('.') && !name.contains(['/', '\0']) && name.len() <= 200
}

pub(crate) fn is_label(text: &str) -> bool {
    let is_allowed = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '-';
    (1..=63).contains(&text.len()) && text.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn parsing_fails_for_an_id_of_another_node_and_returns_none_for_a_malformed_id() {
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
        fn a_formatted_id_fits_in_128_bytes_and_parses_to_the_same_value(
            node in "[a-z./-]{1,63}",
            pool in proptest::option::of("[a-z0-9-]{1,63}"),
            name in "[a-z][a-z0-9. -]{0,44}",
        ) {
            let disk = pool.as_deref().map(new_disk_id);
            let id = ImageId { disk: disk.as_deref(), name: &name };
            let text = id.on(&node);
            prop_assert!(text.len() <= 128);
            prop_assert_eq!(ImageId::parse(&text, &node).unwrap(), Some(id));
        }

        #[test]
        fn a_parsed_image_name_never_contains_a_slash_or_starts_with_a_dot(rest in "(/|\\.|a|\0|ä){0,8}") {
            if let Some(id) = ImageId::parse_for_any_node(&format!("n/{rest}"), "n") {
                prop_assert!(!id.name.contains(['/', '\0']) && !id.name.starts_with('.'));
            }
        }
    }
}
