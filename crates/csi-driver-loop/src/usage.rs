//! What the images of a pool take and may still take.

use std::collections::HashSet;

use tonic::Status;

use crate::images::{Entry, Images};
use crate::space::reserved;

/// All sizes are bytes.
pub(crate) struct Usage {
    pub(crate) volumes: Vec<Volume>,
    pub(crate) snapshots: usize,
    /// What `du` shows, so shared blocks count for each image.
    pub(crate) allocated: u64,
    /// That, and all that volumes may still take.
    pub(crate) promised: u64,
    /// Free, but not for new volumes.
    pub(crate) reserved: u64,
    /// Whether the ID of some image names no disk.
    pub(crate) has_plain_ids: bool,
}

pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) claim: Option<String>,
    pub(crate) size: u64,
    pub(crate) allocated: u64,
}

impl Usage {
    pub(crate) fn of(volumes: &Images, snapshots: &Images) -> Result<Self, Status> {
        let ((volumes, of_volumes), (snapshots, of_snapshots)) =
            (volumes.scan()?, snapshots.scan()?);
        let is_plain = |it: &Entry| it.facts.as_ref().is_none_or(|facts| facts.disk.is_none());
        let volume = |Entry { name, size, allocated, facts }| Volume {
            name,
            claim: facts.and_then(|facts| facts.claim),
            size,
            allocated,
        };
        let (allocated, reserved) = (of_volumes + of_snapshots, reserved(&volumes, &snapshots));
        let thin = volumes.iter().filter(|it| it.facts.as_ref().is_none_or(|facts| facts.thin));
        let sharing = volumes.iter().chain(&snapshots).filter_map(|it| {
            let source = it.facts.as_ref().filter(|facts| facts.shares_blocks)?.source.as_ref()?;
            Some([&*it.name, source.name()])
        });
        // A write to a shared block takes a new one.
        let sharing = HashSet::<_>::from_iter(sharing.flatten());
        let own = |it: &Entry| if sharing.contains(&*it.name) { 0 } else { it.allocated };
        let unwritten = thin.map(|it| it.size.saturating_sub(own(it)));
        Ok(Self {
            snapshots: snapshots.len(),
            allocated,
            promised: unwritten.fold(allocated + reserved, u64::saturating_add),
            reserved,
            has_plain_ids: volumes.iter().chain(&snapshots).any(is_plain),
            volumes: volumes.into_iter().map(volume).collect(),
        })
    }
}
