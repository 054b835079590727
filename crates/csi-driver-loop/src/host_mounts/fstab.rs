//! Parses `/etc/fstab`, which lists the disks that a node mounts at boot.

use std::path::PathBuf;

/// Returns the mount points in the text of an `/etc/fstab`, except `/` and entries with `noauto`.
pub(super) fn mount_points(text: &str) -> impl Iterator<Item = PathBuf> {
    text.lines().filter_map(parse_mount_point)
}

/// Returns the mount point in a line of `/etc/fstab`, if the line mounts a disk below `/` at boot.
fn parse_mount_point(line: &str) -> Option<PathBuf> {
    let mut fields = line.split([' ', '\t']).filter(|field| !field.is_empty());
    let source = fields.next()?;
    let escaped_point = fields.next()?;
    let options = fields.nth(1);
    let is_comment = source.starts_with('#');
    let is_manual = options.is_some_and(|list| list.split(',').any(|option| option == "noauto"));
    let point = PathBuf::from(escaped_point.replace(r"\040", " ").replace(r"\011", "\t"));
    let is_below_root = point.is_absolute() && point.parent().is_some();
    (!is_comment && !is_manual && is_below_root).then_some(point)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn fstab_parsing_skips_comments_root_swap_and_noauto_entries() {
        let text = "# /dev/sdz /old ext4\nUUID=1 / ext4 defaults 0 1\n/swap none swap sw\n\n\
                    \tLABEL=a\t/mnt/my\\040disk  xfs nofail\n/dev/sr0 /cd auto user,noauto\nalone";
        assert_eq!(Vec::from_iter(mount_points(text)), [PathBuf::from("/mnt/my disk")]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn fstab_parsing_finds_a_valid_entry_between_lines_of_random_text(noise in "\\PC{0,40}", point in "/[a-z][a-z ]{0,9}") {
            let text = format!("{noise}\nUUID=1 {} xfs\n{noise}", point.replace(' ', r"\040"));
            prop_assert!(mount_points(&text).any(|found| found.as_os_str() == &*point));
        }
    }
}
