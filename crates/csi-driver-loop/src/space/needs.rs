//! How much more space the existing volumes may need. It does no I/O.
//!
//! A thick volume needs new blocks for its holes, and for the blocks that it shares with another
//! file. Thin volumes have no guarantee, and snapshots are never written.

use std::collections::HashMap;

/// What the ledger has to know about an image. Sizes are bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Footprint {
    /// The same for all images that have got blocks from each other.
    pub(crate) family: u64,
    /// Whether it may share blocks outside its family. Versions before 0.2.0 recorded no families.
    pub(crate) is_stray: bool,
    /// Whether it is a thick volume.
    pub(crate) is_thick: bool,
    pub(crate) size: u64,
    /// With the blocks that it shares.
    pub(crate) allocated: u64,
    /// None if it has not been measured.
    pub(crate) shared: Option<u64>,
}

#[derive(Default)]
struct Family {
    members: usize,
    thick_members: usize,
    most_shared: u64,
}

/// `frees_single_blocks` says whether the last owner of a shared block can overwrite it in place.
pub(crate) fn needed(images: &[Footprint], frees_single_blocks: bool) -> u64 {
    let mut families = HashMap::<u64, Family>::new();
    for image in images {
        families.entry(image.family).or_default().members += 1;
    }
    let mut total = 0_u64;
    for image in images.iter().filter(|image| image.is_thick) {
        let family = families.entry(image.family).or_default();
        let may_share = family.members > 1 || image.is_stray;
        let shared = image.shared.unwrap_or(if may_share { image.allocated } else { 0 });
        let shared = shared.min(image.size);
        family.thick_members += 1;
        family.most_shared = family.most_shared.max(shared);
        total = total.saturating_add(shared + image.size.saturating_sub(image.allocated));
    }
    if !frees_single_blocks || images.iter().any(|image| image.is_stray) {
        return total;
    }
    // If only thick volumes share a block, the last volume that writes to it needs no new block.
    let closed = families.values().filter(|it| it.members > 1 && it.members == it.thick_members);
    total.saturating_sub(closed.map(|family| family.most_shared).sum())
}

/// By how much the needs rise if `copy` gets all blocks of `source`, which is one of `images`.
pub(crate) fn cost_of_sharing(
    mut images: Vec<Footprint>,
    source: Footprint,
    copy: Footprint,
    frees_single_blocks: bool,
) -> u64 {
    let before = needed(&images, frees_single_blocks);
    // A pod may fill the source's holes until the copy is made.
    let (allocated, shared) = (source.size, Some(source.size));
    if let Some(index) = images.iter().position(|image| *image == source) {
        images.swap_remove(index);
    }
    images.push(Footprint { allocated, shared, ..source });
    images.push(Footprint { family: source.family, allocated, shared, ..copy });
    needed(&images, frees_single_blocks).saturating_sub(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn thick(shared: u64) -> Footprint {
        let shared = Some(shared);
        Footprint { is_thick: true, size: 100, allocated: 100, shared, ..Footprint::default() }
    }

    fn snapshot() -> Footprint {
        Footprint { is_thick: false, ..thick(100) }
    }

    #[test]
    fn volumes_need_space_for_their_holes_and_shared_blocks() {
        let unmeasured = Footprint { shared: None, ..thick(0) };
        let stray = Footprint { family: 1, is_stray: true, ..snapshot() };
        // On XFS and on Btrfs
        for (name, images, expected) in [
            ("alone", vec![thick(0)], [0, 0]),
            ("with holes", vec![Footprint { allocated: 70, ..thick(0) }], [30, 30]),
            ("two snapshots", vec![thick(100), snapshot(), snapshot()], [100, 100]),
            ("partly overwritten", vec![thick(40), snapshot()], [40, 40]),
            ("restored", vec![thick(100), snapshot(), thick(100)], [200, 200]),
            ("cloned", vec![thick(100), thick(100)], [100, 200]),
            ("cloned next to an old snapshot", vec![thick(100), thick(100), stray], [200, 200]),
            ("shared with a foreign file", vec![thick(100)], [100, 100]),
            ("not measured", vec![unmeasured, snapshot()], [100, 100]),
            ("not measured, and alone", vec![unmeasured], [0, 0]),
        ] {
            assert_eq!([true, false].map(|it| needed(&images, it)), expected, "{name}");
        }
    }

    #[test]
    fn a_copy_costs_what_it_adds_to_the_needs() {
        let larger = Footprint { size: 150, ..thick(0) };
        for (name, images, copy, expected) in [
            ("first snapshot", vec![thick(0)], snapshot(), [100, 100]),
            ("second snapshot", vec![thick(70), snapshot()], snapshot(), [30, 30]),
            ("snapshot of a clone", vec![thick(100), thick(100)], snapshot(), [100, 0]),
            ("clone", vec![thick(0)], thick(0), [100, 200]),
            ("larger restore", vec![snapshot()], larger, [150, 150]),
            ("thin restore", vec![snapshot()], snapshot(), [0, 0]),
        ] {
            let cost = |it| cost_of_sharing(images.clone(), images[0], copy, it);
            assert_eq!([true, false].map(cost), expected, "{name}");
        }
    }
}
