//! Measures how many blocks each volume shares with other files, so that the ledger stops reserving
//! space for blocks that were overwritten, or whose snapshot was deleted.

use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use fiemap::{Fiemap, FiemapExtentFlags};

use super::Store;
use crate::images::ImageKind;
use crate::space::needs::Footprint;

/// File systems free the blocks of a deleted file late, Btrfs with its next commit.
const AFTERMATH: Duration = Duration::from_secs(90);
const INTERVAL: Duration = Duration::from_secs(3);
/// What is not measured in this time counts as shared until the next attempt.
const TIME_LIMIT: Duration = Duration::from_secs(2);
/// Measuring takes at most this share of the time.
const DUTY: u32 = 20;

impl Store {
    /// Measures again for a while after each change on the file system.
    pub(super) fn follow_sharing(&self) {
        let (start, (last, next)) = (Instant::now(), *self.measured.lock());
        if start < next {
            return;
        }
        if self.space.last_change().is_some_and(|change| change + AFTERMATH > last) {
            self.measure_sharing(|_| true);
            *self.measured.lock() = (start, start + INTERVAL.max(start.elapsed() * DUTY));
        }
    }

    pub(super) fn measure_sharing(&self, is_wanted: impl Fn(&Footprint) -> bool) {
        let (deadline, mut results) = (Instant::now() + TIME_LIMIT, Vec::new());
        let mut candidates = self.index.candidates();
        candidates.retain(|it| is_wanted(&it.footprint));
        if !self.space.may_share_with(&self.space) {
            return candidates
                .into_iter()
                .for_each(|candidate| self.index.set_shared(candidate, 0));
        }
        // If the time does not suffice for all volumes, each gets its turn.
        fastrand::shuffle(&mut candidates);
        for candidate in candidates.into_iter().take_while(|_| Instant::now() < deadline) {
            let file = File::open(self.images(ImageKind::Volume).path(&candidate.name));
            match file.and_then(|file| shared(&file, candidate.footprint.size, deadline)) {
                Ok(shared) if Some(shared) != candidate.footprint.shared => {
                    results.push((candidate, shared));
                }
                // Without FIEMAP, as on ZFS, the ledger goes by the families.
                _ => {}
            }
        }
        if !results.is_empty() {
            // The free space has to show the new blocks before the need for them ends.
            self.space.settle();
        }
        results
            .into_iter()
            .for_each(|(candidate, shared)| self.index.set_shared(candidate, shared));
    }
}

fn shared(file: &File, size: u64, deadline: Instant) -> io::Result<u64> {
    let mut total = 0;
    for extent in Fiemap::new(file) {
        let extent = extent?;
        if Instant::now() > deadline {
            return Ok(total + size.saturating_sub(extent.fe_logical));
        }
        if extent.fe_flags.contains(FiemapExtentFlags::SHARED) {
            total += extent.fe_length;
        }
    }
    Ok(total)
}
