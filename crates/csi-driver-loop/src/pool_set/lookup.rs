//! Decides from the results of a search where an image is, or that the image is certainly gone.
//! This module does no I/O.
//!
//! "Gone" makes DeleteVolume succeed, and Kubernetes then forgets the volume. So the driver must
//! have checked every disk that could have the image.
//!
//! A pool is *open* while CSI calls can use it, and *closed* otherwise. A *disk record* is the
//! description of a disk that the node saves next to the driver's socket, including the list of the
//! disk's images. A disk is *absent* if it has a record, but no open pool uses it.

use crate::SCALING_WARNING;
use crate::disk_check::records::DiskRecord;
use crate::image_id::ImageId;
use crate::images::{ImageState, SizeAndTime};

/// The results of searching for one image, both in the node's pools and in the saved image lists of
/// disks that are not available now.
#[derive(Default)]
pub(super) struct SearchResults<'a> {
    /// The places where the image was found: one entry for each usable pool that has the image.
    pub(super) copies: Vec<ImageCopy<'a>>,
    /// The usable pools that had the image until somebody removed its files by hand.
    pub(super) removed: Vec<RemovedImage<'a>>,
    /// Whether the driver can search the pool that the image's CSI ID points to.
    pub(super) expected_pool: ExpectedPool,
    /// The error messages of pools that may have the image, but could not be checked.
    pub(super) unchecked_errors: Vec<String>,
    /// The disks that the node has used before and still remembers, but that no pool can use now.
    pub(super) absent_disks: Vec<AbsentDisk<'a>>,
}

/// An image that a search has found in one pool. Several pools can have the same image if somebody
/// has copied its files.
pub(super) struct ImageCopy<'a> {
    pub(super) pool: &'a str,
    /// The size and modification time of the image file, or `None` if the image is damaged.
    pub(super) size_and_time: Option<SizeAndTime>,
}

/// An image whose files somebody has removed from a pool by hand, with the state that the image
/// last had in that pool.
pub(super) struct RemovedImage<'a> {
    pub(super) pool: &'a str,
    pub(super) last_state: ImageState,
}

/// A disk that the node has used before and still remembers, but that no pool can use now, for
/// example because the disk is not mounted.
pub(super) struct AbsentDisk<'a> {
    pub(super) id: &'a str,
    pub(super) record: &'a DiskRecord,
    /// The message that tells the operator why the disk is not in use.
    pub(super) reason: String,
}

/// Whether the driver can search the pool that an image's CSI ID points to. That pool has the disk
/// that the ID names, or is the default pool if the ID names no disk.
#[derive(Default)]
pub(super) enum ExpectedPool {
    #[default]
    Open,
    /// The image's CSI ID names a disk that the node has given up, for example after the command
    /// `forget-disk`. The images of that disk count as deleted.
    Forgotten,
    /// The pool that should have the image is not usable, or its disk may not be mounted yet. The
    /// value is the error message.
    Unavailable(String),
}

/// The conclusion of a search for an image: found, certainly gone, or unknown.
#[derive(Debug, PartialEq)]
pub(super) enum LookupOutcome {
    /// Exactly one pool has the image, and no other disk is known to have newer data.
    Found,
    /// The image certainly does not exist: the driver has searched every disk that could have it.
    Gone,
    /// The driver cannot tell whether the image exists, or which copy of it is up to date. The
    /// value is the error message.
    Unknown(String),
}

/// Decides from the results of a search whether an image was found, certainly does not exist, or
/// may exist somewhere else.
///
/// `key` is the kind and name of the image, such as `volumes/pvc-1`.
pub(super) fn decide(id: ImageId, key: &str, results: &SearchResults) -> LookupOutcome {
    let mut absent_disks = Vec::from_iter(&results.absent_disks);
    absent_disks.retain(|disk| disk.may_have_image(id, key));
    match &results.copies[..] {
        [] => decide_without_copy(&absent_disks, results),
        [copy] => decide_with_one_copy(copy, key, &absent_disks, results),
        [first, second, ..] => LookupOutcome::Unknown(format!(
            "pools {} and {} both have {key}; move one .img file to another directory, keep the .json \
             file with the other, and delete nothing until a pod has shown the right data",
            first.pool, second.pool
        )),
    }
}

/// Decides whether an image that the search has found in no pool certainly does not exist.
/// `absent_disks` are the disks that may have the image, but are not available now.
fn decide_without_copy(absent_disks: &[&AbsentDisk], results: &SearchResults) -> LookupOutcome {
    if let Some(disk) = absent_disks.first() {
        return LookupOutcome::Unknown(disk.reason.clone());
    }
    if let ExpectedPool::Unavailable(reason) = &results.expected_pool {
        return LookupOutcome::Unknown(reason.clone());
    }
    match results.unchecked_errors.first() {
        Some(error) => LookupOutcome::Unknown(error.clone()),
        None => LookupOutcome::Gone,
    }
}

/// Decides whether an image that the search has found in exactly one pool is up to date.
///
/// The image can be outdated if somebody has moved or copied it there from another disk.
/// `absent_disks` are the disks that may also have the image, but are not available now.
fn decide_with_one_copy(
    copy: &ImageCopy,
    key: &str,
    absent_disks: &[&AbsentDisk],
    results: &SearchResults,
) -> LookupOutcome {
    let newer_on_absent_disk = absent_disks.iter().find(|disk| {
        disk.record
            .image_state(key)
            .is_some_and(|state| state.may_be_newer_than(copy.size_and_time))
    });
    let newer_in_former_pool = results
        .removed
        .iter()
        .find(|removed| removed.last_state.may_be_newer_than(copy.size_and_time));
    let advice = if let Some(disk) = newer_on_absent_disk {
        disk.reason.clone()
    } else if let Some(RemovedImage { pool, .. }) = newer_in_former_pool {
        format!(
            "stop its pods, and run `csi-driver-loop confirm-disk {pool}` to use it; \
             {SCALING_WARNING}"
        )
    } else {
        return LookupOutcome::Found;
    };
    let pool = copy.pool;
    LookupOutcome::Unknown(format!(
        "the driver cannot tell whether the copy of {key} in pool {pool} is up to date; {advice}"
    ))
}

impl AbsentDisk<'_> {
    /// Returns whether this disk, which is not available now, may have the image with the given ID.
    /// `key` is the kind and name of the image, such as `volumes/pvc-1`.
    fn may_have_image(&self, id: ImageId, key: &str) -> bool {
        let is_recorded = self.record.image_state(key).is_some();
        match id.disk {
            Some(disk_id) => self.id == disk_id || is_recorded,
            // If the record has no list of images, its disk may have any image.
            None => self.record.has_plain_ids && (self.record.images.is_none() || is_recorded),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "volumes/one";

    /// Returns the node's saved description of a disk that has one image with the given name and
    /// state. For `None`, the description has no list of images.
    fn record_with(image: Option<(&str, ImageState)>) -> DiskRecord {
        let images = image.map(|(key, state)| [(key.to_owned(), state)].into());
        DiskRecord { has_images: true, has_plain_ids: true, images, ..DiskRecord::default() }
    }

    #[test]
    fn a_volume_lookup_reports_the_volume_as_deleted_only_if_no_disk_can_still_have_its_image() {
        let has_image = record_with(Some((KEY, ImageState::Idle(4096, 100))));
        let in_use = record_with(Some((KEY, ImageState::Attached)));
        let creating = record_with(Some((KEY, ImageState::Incomplete)));
        let has_other_image = record_with(Some(("volumes/two", ImageState::Attached)));
        let without_image_list = record_with(None);
        let absent = |record| SearchResults {
            absent_disks: vec![AbsentDisk { id: "fast-1", record, reason: "absent".into() }],
            ..SearchResults::default()
        };
        let copy = |size, modified| ImageCopy {
            pool: "slow",
            size_and_time: Some(SizeAndTime { size, modified }),
        };
        let with_copy =
            |modified, results| SearchResults { copies: vec![copy(4096, modified)], ..results };
        let removed = |last_state| SearchResults {
            removed: vec![RemovedImage { pool: "fast", last_state }],
            ..SearchResults::default()
        };
        let expected_pool =
            |expected_pool| SearchResults { expected_pool, ..SearchResults::default() };
        let damaged_copy = |pool| ImageCopy { pool, size_and_time: None };
        let two_copies = SearchResults {
            copies: vec![damaged_copy("a"), damaged_copy("b")],
            ..SearchResults::default()
        };
        let unchecked =
            SearchResults { unchecked_errors: vec!["silent".into()], ..SearchResults::default() };
        // Each case has two expected outcomes: for an ID without a disk, and for an ID with the
        // disk fast-1.
        for (name, results, expected) in [
            ("in one pool", with_copy(100, SearchResults::default()), ["found", "found"]),
            ("in two pools", two_copies, ["unknown", "unknown"]),
            ("nowhere", SearchResults::default(), ["gone", "gone"]),
            ("on a forgotten disk", expected_pool(ExpectedPool::Forgotten), ["gone", "gone"]),
            (
                "its pool is down",
                expected_pool(ExpectedPool::Unavailable("down".into())),
                ["unknown", "unknown"],
            ),
            ("a pool is silent", unchecked, ["unknown", "unknown"]),
            ("on an absent disk", absent(&has_image), ["unknown", "unknown"]),
            ("half created there", absent(&creating), ["unknown", "unknown"]),
            ("not on the absent disk", absent(&has_other_image), ["gone", "unknown"]),
            (
                "recorded without a list of images",
                absent(&without_image_list),
                ["unknown", "unknown"],
            ),
            ("saved from the absent disk", with_copy(100, absent(&has_image)), ["found", "found"]),
            (
                "saved before its last write",
                with_copy(99, absent(&has_image)),
                ["unknown", "unknown"],
            ),
            (
                "half copied",
                SearchResults { copies: vec![copy(0, 200)], ..absent(&has_image) },
                ["unknown", "unknown"],
            ),
            ("moved", with_copy(100, removed(ImageState::Idle(4096, 100))), ["found", "found"]),
            (
                "moved while in use",
                with_copy(200, removed(ImageState::Unconfirmed)),
                ["unknown", "unknown"],
            ),
            ("saved while in use", with_copy(200, absent(&in_use)), ["unknown", "unknown"]),
        ] {
            let outcome = |disk| match decide(ImageId { disk, name: "one" }, KEY, &results) {
                LookupOutcome::Found => "found",
                LookupOutcome::Gone => "gone",
                LookupOutcome::Unknown(_) => "unknown",
            };
            assert_eq!([None, Some("fast-1")].map(outcome), expected, "{name}");
        }
    }

    #[test]
    fn the_advice_to_stop_the_pods_of_a_moved_image_warns_of_scaling_down() {
        let results = SearchResults {
            copies: vec![ImageCopy { pool: "slow", size_and_time: None }],
            removed: vec![RemovedImage { pool: "fast", last_state: ImageState::Attached }],
            ..SearchResults::default()
        };
        let outcome = format!("{:?}", decide_with_one_copy(&results.copies[0], KEY, &[], &results));
        assert!(outcome.contains("stop its pods") && outcome.contains("whenScaled"), "{outcome}");
    }
}
