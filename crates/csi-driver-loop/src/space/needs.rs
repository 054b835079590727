//! How much more space the existing volumes may need. It does no I/O.
//!
//! A thick volume needs new blocks for its holes, and for the blocks that it shares with another
//! file. Thin volumes have no guarantee, and snapshots are never written.
//!
//! Each owner of a shared block counts, because all owners may write to that block at the same time.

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

pub(crate) fn needed(images: &[Footprint]) -> u64 {
    let mut members = HashMap::<u64, usize>::new();
    for image in images {
        *members.entry(image.family).or_default() += 1;
    }
    let need = |image: &Footprint| image.need(members[&image.family] > 1);
    images.iter().map(need).fold(0, u64::saturating_add)
}

impl Footprint {
    /// By how much the needs rise if a new image gets all blocks of this image. `thick_size` is the
    /// size of the new image, unless that is thin.
    pub(crate) fn cost_of_sharing(&self, thick_size: Option<u64>) -> u64 {
        // A pod may fill the holes until the copy is made.
        let own = if self.is_thick { self.size.saturating_sub(self.need(false)) } else { 0 };
        own.saturating_add(thick_size.unwrap_or(0))
    }

    fn need(&self, has_relatives: bool) -> u64 {
        if !self.is_thick {
            return 0;
        }
        let unmeasured = if has_relatives || self.is_stray { self.allocated } else { 0 };
        self.shared.unwrap_or(unmeasured).min(self.size) + self.size.saturating_sub(self.allocated)
    }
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
        for (name, images, expected) in [
            ("alone", vec![thick(0)], 0),
            ("with holes", vec![Footprint { allocated: 70, ..thick(0) }], 30),
            ("two snapshots", vec![thick(100), snapshot(), snapshot()], 100),
            ("partly overwritten", vec![thick(40), snapshot()], 40),
            ("cloned", vec![thick(100), thick(100)], 200),
            ("shared with a foreign file", vec![thick(100)], 100),
            ("not measured", vec![unmeasured, snapshot()], 100),
            ("not measured, and alone", vec![unmeasured], 0),
            (
                "restored by an earlier version",
                vec![Footprint { is_stray: true, ..unmeasured }],
                100,
            ),
        ] {
            assert_eq!(needed(&images), expected, "{name}");
        }
    }

    #[test]
    fn a_copy_costs_what_it_adds_to_the_needs() {
        for (name, source, thick_size, expected) in [
            ("first snapshot", thick(0), None, 100),
            ("second snapshot", thick(70), None, 30),
            ("clone", thick(0), Some(100), 200),
            ("larger restore", snapshot(), Some(150), 150),
            ("thin restore", snapshot(), None, 0),
        ] {
            assert_eq!(source.cost_of_sharing(thick_size), expected, "{name}");
        }
    }
}
