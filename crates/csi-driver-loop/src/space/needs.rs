//! Calculates how much more disk space the existing volumes may need. This module does no I/O.
//!
//! A thick volume needs space for its holes. While the volume may share blocks with another image,
//! it also needs its whole size, because a filesystem can allocate much more than the shared bytes
//! that a pod overwrites. Thin volumes have no guarantee, and snapshots are never written.
//!
//! The *need* of an image is the free space that must stay reserved for that image. A *family* is a
//! group of images that may share disk blocks through reflinks.

use std::collections::{HashMap, HashSet};

/// The properties of an image that determine how much more disk space the image may need.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Footprint {
    /// A number that identifies the image file. A file has two footprints during an expansion, and
    /// while it moves to another pool. Both footprints count as one member of the family.
    pub(crate) image: u64,
    /// A number that is the same for all images that may share disk blocks through reflinks.
    pub(crate) family: u64,
    pub(crate) copy_on_write: CopyOnWrite,
    /// Whether the image is a thick volume, and not a thin volume or a snapshot.
    pub(crate) is_thick: bool,
    /// The size of the image, in bytes.
    pub(crate) size: u64,
    /// The number of bytes that the image uses on the disk, including blocks that it shares.
    pub(crate) allocated: u64,
}

/// The condition under which overwriting the data of an image needs new disk blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum CopyOnWrite {
    /// Overwriting never needs new blocks, because the filesystem has no reflinks.
    Never,
    /// Overwriting needs new blocks while another image may share blocks with this image.
    #[default]
    WhileShared,
    /// Overwriting may need new blocks at any time. This applies on Btrfs unless copy-on-write is
    /// turned off (`chattr +C`). It also applies to a reflink copy whose metadata does not say
    /// which images share its blocks.
    Always,
}

/// Returns how many more bytes of disk space all the given images may need together.
pub(crate) fn total_need(images: &[Footprint]) -> u64 {
    need_per_image(images).fold(0, u64::saturating_add)
}

/// Returns how many more bytes of disk space each image may need, in the order of `images`.
pub(crate) fn need_per_image(images: &[Footprint]) -> impl Iterator<Item = u64> {
    let mut first_members = HashMap::new();
    let mut sharing_families = HashSet::new();
    for Footprint { image, family, .. } in images {
        if *first_members.entry(family).or_insert(image) != image {
            sharing_families.insert(family);
        }
    }
    images.iter().map(move |image| {
        if !image.is_thick {
            return 0;
        }
        let holes = image.size.saturating_sub(image.allocated);
        let needs_new_blocks = match image.copy_on_write {
            CopyOnWrite::Never => false,
            CopyOnWrite::WhileShared => sharing_families.contains(&image.family),
            CopyOnWrite::Always => true,
        };
        if needs_new_blocks { holes.saturating_add(image.size) } else { holes }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thick_volume_reserves_free_space_for_its_holes_and_also_for_its_full_size_if_it_has_reflinks()
     {
        let thick = Footprint { is_thick: true, size: 100, allocated: 100, ..Footprint::default() };
        let snapshot = Footprint { image: 1, is_thick: false, ..thick };
        let expansion = Footprint { size: 20, allocated: 20, ..thick };
        let thick_with = |copy_on_write| Footprint { copy_on_write, ..thick };
        for (name, images, expected) in [
            ("alone", vec![thick], 0),
            ("with holes", vec![Footprint { allocated: 70, ..thick }], 30),
            ("two snapshots", vec![thick, snapshot, Footprint { image: 2, ..snapshot }], 100),
            ("another family", vec![thick, Footprint { family: 1, ..snapshot }], 0),
            ("expanded alone", vec![thick, expansion], 0),
            ("expanded with a snapshot", vec![thick, expansion, snapshot], 120),
            ("cloned", vec![thick, Footprint { image: 1, ..thick }], 200),
            ("moving to another pool", vec![thick, thick], 0),
            ("copied to ext4", vec![thick_with(CopyOnWrite::Never), snapshot], 0),
            ("on Btrfs without the attribute", vec![thick_with(CopyOnWrite::Always)], 100),
        ] {
            assert_eq!(total_need(&images), expected, "{name}");
        }
    }
}
