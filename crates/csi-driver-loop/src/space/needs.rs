//! How much more space the existing volumes may need. It does no I/O.
//!
//! A thick volume needs space for its holes. While it may share blocks, it also needs its whole size:
//! a filesystem can allocate much more than the shared bytes that a pod overwrites. Thin volumes have
//! no guarantee, and snapshots are never written.

use std::collections::HashMap;

/// What the ledger has to know about an image. Sizes are bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Footprint {
    /// The same for all images that have got blocks from each other.
    pub(crate) family: u64,
    pub(crate) copy_on_write: CopyOnWrite,
    /// Whether it is a thick volume.
    pub(crate) is_thick: bool,
    pub(crate) size: u64,
    /// With the blocks that it shares.
    pub(crate) allocated: u64,
}

/// When overwriting an image needs new blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum CopyOnWrite {
    /// The filesystem has no reflinks.
    Never,
    /// While its family has another image.
    #[default]
    WhileShared,
    /// On Btrfs without the attribute C, or if an earlier version has recorded no family.
    Always,
}

pub(crate) fn needed(images: &[Footprint]) -> u64 {
    needs(images).fold(0, u64::saturating_add)
}

/// The need of each image.
pub(crate) fn needs(images: &[Footprint]) -> impl Iterator<Item = u64> {
    let mut members = HashMap::<u64, usize>::new();
    for image in images {
        *members.entry(image.family).or_default() += 1;
    }
    images.iter().map(move |image| {
        let holes = image.size.saturating_sub(image.allocated);
        match image.copy_on_write {
            _ if !image.is_thick => 0,
            CopyOnWrite::Never => holes,
            CopyOnWrite::WhileShared if members[&image.family] == 1 => holes,
            _ => holes.saturating_add(image.size),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thick_volume_needs_space_for_its_holes_plus_its_size_while_it_shares_blocks() {
        let thick = Footprint { is_thick: true, size: 100, allocated: 100, ..Footprint::default() };
        let snapshot = Footprint { is_thick: false, ..thick };
        let with = |copy_on_write| Footprint { copy_on_write, ..thick };
        for (name, images, expected) in [
            ("alone", vec![thick], 0),
            ("with holes", vec![Footprint { allocated: 70, ..thick }], 30),
            ("two snapshots", vec![thick, snapshot, snapshot], 100),
            ("another family", vec![thick, Footprint { family: 1, ..snapshot }], 0),
            ("cloned", vec![thick, thick], 200),
            ("copied to ext4", vec![with(CopyOnWrite::Never), snapshot], 0),
            ("on Btrfs without the attribute", vec![with(CopyOnWrite::Always)], 100),
        ] {
            assert_eq!(needed(&images), expected, "{name}");
        }
    }
}
