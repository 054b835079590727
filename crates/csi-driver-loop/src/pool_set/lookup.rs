//! Decides from the results of a search where an image is, or that the image is certainly gone.
//! This module does no I/O.
//!
//! "Gone" makes DeleteVolume succeed, and Kubernetes then forgets the volume. So the driver must
//! have checked every disk that could have the image.

use crate::disk_check::records::DiskRecord;
use crate::image_id::ImageId;
use crate::images::ImageState;

/// The results of searching all pools and disk records for one image.
#[derive(Default)]
pub(super) struct SearchResults<'a> {
    /// The pools that have the image, and its size and modification time there unless it is damaged.
    pub(super) holders: Vec<(&'a str, Option<(u64, i64)>)>,
    /// The open pools from which somebody has removed the image, and its last state there.
    pub(super) removed: Vec<(&'a str, ImageState)>,
    /// The state of the pool that should have the image according to the image's ID.
    pub(super) expected_pool: ExpectedPool,
    /// The errors of pools that may have the image, but could not be checked.
    pub(super) uncertain: Vec<String>,
    /// The disks that the node remembers and that no pool has open: the ID, the record, and the reason.
    pub(super) absent: Vec<(&'a str, &'a DiskRecord, String)>,
}

/// The state of the pool that should have an image according to the image's ID.
#[derive(Default)]
pub(super) enum ExpectedPool {
    #[default]
    Open,
    /// The operator has run `forget-disk` for the disk that the image's ID names.
    Forgotten,
    /// The pool cannot be searched, or may not have its disk yet. The value is the error message.
    Unavailable(String),
}

/// The conclusion of a search for an image: found, certainly gone, or unknown.
#[derive(Debug, PartialEq)]
pub(super) enum LookupOutcome {
    /// Exactly one pool has the image, and no other disk is known to have newer data.
    Found,
    /// No pool has the image, and no unchecked disk can have it.
    Gone,
    /// The driver cannot tell where the current image is. The value is the error message.
    Unknown(String),
}

/// `key` is the name of the image in records.
pub(super) fn decide(id: ImageId, key: &str, search: &SearchResults) -> LookupOutcome {
    let mut relevant = search.absent.iter().filter(|(disk, record, _)| match id.disk {
        Some(wanted) => *disk == wanted || record.state(key).is_some(),
        // Earlier versions have recorded no names.
        None => record.has_plain_ids && (record.images.is_none() || record.state(key).is_some()),
    });
    match search.holders[..] {
        [] => {}
        [(pool, found)] => {
            // Somebody has moved the image, or has copied it off a disk that is absent now.
            let is_newer = |source: ImageState| match source {
                // A file that is still being copied is new, but too short.
                ImageState::Idle(size, time) => {
                    found.is_some_and(|found| found.0 < size || found.1 < time)
                }
                other => other.may_lack_writes(),
            };
            let absent = relevant.find(|(_, record, _)| record.state(key).is_some_and(is_newer));
            let step = match (absent, search.removed.iter().find(|(_, state)| is_newer(*state))) {
                (Some((.., reason)), _) => reason.clone(),
                (_, Some((source, _))) => format!(
                    "stop its pods, and run `csi-driver-loop confirm-disk {source}` to use it"
                ),
                _ => return LookupOutcome::Found,
            };
            return LookupOutcome::Unknown(format!(
                "the driver cannot tell whether the copy of {key} in pool {pool} is up to date; {step}"
            ));
        }
        [(first, _), (second, _), ..] => {
            let reason =
                format!("pools {first} and {second} both have {key}; remove the older image");
            return LookupOutcome::Unknown(reason);
        }
    }
    let expected_pool = if let ExpectedPool::Unavailable(reason) = &search.expected_pool {
        Some(reason)
    } else {
        None
    };
    match relevant.next().map(|(.., reason)| reason).or(expected_pool).or(search.uncertain.first())
    {
        Some(reason) => LookupOutcome::Unknown(reason.clone()),
        None => LookupOutcome::Gone,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "volumes/one";

    #[test]
    fn lookup_reports_an_image_as_gone_only_if_no_disk_can_have_the_image() {
        let with = |states: Option<&[(&str, ImageState)]>| {
            let images = states.map(|all| all.iter().map(|it| (it.0.to_owned(), it.1)).collect());
            DiskRecord { has_images: true, has_plain_ids: true, images, ..DiskRecord::default() }
        };
        let has_it = with(Some(&[(KEY, ImageState::Idle(4096, 100))]));
        let in_use = with(Some(&[(KEY, ImageState::Attached)]));
        let creating = with(Some(&[(KEY, ImageState::Incomplete)]));
        let (has_others, earlier) =
            (with(Some(&[("volumes/two", ImageState::Attached)])), with(None));
        let absent = |record| SearchResults {
            absent: vec![("fast-1", record, "absent".into())],
            ..SearchResults::default()
        };
        let held =
            |time, search| SearchResults { holders: vec![("slow", Some((4096, time)))], ..search };
        let removed =
            |state| SearchResults { removed: vec![("fast", state)], ..SearchResults::default() };
        let expected_pool =
            |expected_pool| SearchResults { expected_pool, ..SearchResults::default() };
        let twice =
            SearchResults { holders: vec![("a", None), ("b", None)], ..SearchResults::default() };
        let silent = SearchResults { uncertain: vec!["silent".into()], ..SearchResults::default() };
        // For an ID without a disk, and for an ID with the disk fast-1
        for (name, search, expected) in [
            ("in one pool", held(100, SearchResults::default()), ["found", "found"]),
            ("in two pools", twice, ["unknown", "unknown"]),
            ("nowhere", SearchResults::default(), ["gone", "gone"]),
            ("on a forgotten disk", expected_pool(ExpectedPool::Forgotten), ["gone", "gone"]),
            (
                "its pool is down",
                expected_pool(ExpectedPool::Unavailable("down".into())),
                ["unknown", "unknown"],
            ),
            ("a pool is silent", silent, ["unknown", "unknown"]),
            ("on an absent disk", absent(&has_it), ["unknown", "unknown"]),
            ("half created there", absent(&creating), ["unknown", "unknown"]),
            ("not on the absent disk", absent(&has_others), ["gone", "unknown"]),
            ("recorded by an earlier version", absent(&earlier), ["unknown", "unknown"]),
            ("saved from the absent disk", held(100, absent(&has_it)), ["found", "found"]),
            ("saved before its last write", held(99, absent(&has_it)), ["unknown", "unknown"]),
            (
                "half copied",
                SearchResults { holders: vec![("slow", Some((0, 200)))], ..absent(&has_it) },
                ["unknown", "unknown"],
            ),
            ("moved", held(100, removed(ImageState::Idle(4096, 100))), ["found", "found"]),
            (
                "moved while in use",
                held(200, removed(ImageState::Unconfirmed)),
                ["unknown", "unknown"],
            ),
            ("saved while in use", held(200, absent(&in_use)), ["unknown", "unknown"]),
        ] {
            let outcome = |disk| match decide(ImageId { disk, name: "one" }, KEY, &search) {
                LookupOutcome::Found => "found",
                LookupOutcome::Gone => "gone",
                LookupOutcome::Unknown(_) => "unknown",
            };
            assert_eq!([None, Some("fast-1")].map(outcome), expected, "{name}");
        }
    }
}
