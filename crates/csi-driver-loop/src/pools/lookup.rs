//! Decides where an image is, or that it is surely gone. It does no I/O.
//!
//! "Gone" makes DeleteVolume succeed, and Kubernetes then forgets the volume. So every disk that could
//! have the image has to have said that it does not.

use crate::disk::notes::Note;
use crate::id::Id;
use crate::images::Stamp;

/// What is known about one image.
#[derive(Default)]
pub(super) struct Search<'a> {
    /// The pools that have the image, and its size and modification time there unless it is damaged.
    pub(super) holders: Vec<(&'a str, Option<(u64, i64)>)>,
    /// The pool that the ID leads to.
    pub(super) home: Home,
    /// Why pools that may have the image have not said so.
    pub(super) doubts: Vec<String>,
    /// The disks that the node remembers and that no pool has open: the ID, the note, and the reason.
    pub(super) absent: Vec<(&'a str, &'a Note, String)>,
}

#[derive(Default)]
pub(super) enum Home {
    #[default]
    Open,
    /// The operator has given up the disk in the ID.
    Forgotten,
    /// With the reason.
    Unavailable(String),
}

#[derive(Debug, PartialEq)]
pub(super) enum Outcome {
    /// In the only pool that has it.
    Found,
    Gone,
    Unknown(String),
}

/// `key` is the name of the image in notes.
pub(super) fn decide(id: Id, key: &str, search: &Search) -> Outcome {
    let stamp = |note: &Note| note.images.as_ref().map(|images| images.get(key).copied());
    let mut relevant = search.absent.iter().filter(|(disk, note, _)| match id.disk {
        Some(wanted) => *disk == wanted || stamp(note).flatten().is_some(),
        // Earlier versions have noted no names.
        None => note.has_plain_ids && stamp(note) != Some(None),
    });
    match search.holders[..] {
        [] => {}
        [(pool, found)] => {
            // Somebody has copied the image off a disk that is absent now.
            let is_newer = |note: &Note| match stamp(note).flatten() {
                // A file that is still being copied is new, but too short.
                Some(Stamp::Idle(size, time)) => found.is_some_and(|it| it.0 < size || it.1 < time),
                other => other == Some(Stamp::Attached),
            };
            let Some((.., reason)) = relevant.find(|(_, note, _)| is_newer(note)) else {
                return Outcome::Found;
            };
            return Outcome::Unknown(format!(
                "{key} in pool {pool} may be an old or incomplete copy; {reason}"
            ));
        }
        [(first, _), (second, _), ..] => {
            let reason =
                format!("pools {first} and {second} both have {key}; remove the older image");
            return Outcome::Unknown(reason);
        }
    }
    let home = if let Home::Unavailable(reason) = &search.home { Some(reason) } else { None };
    match relevant.next().map(|(.., reason)| reason).or(home).or(search.doubts.first()) {
        Some(reason) => Outcome::Unknown(reason.clone()),
        None => Outcome::Gone,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "volumes/one";

    #[test]
    fn an_image_is_gone_only_if_no_disk_can_have_it() {
        let with = |stamps: Option<&[(&str, Stamp)]>| {
            let images = stamps.map(|all| all.iter().map(|it| (it.0.to_owned(), it.1)).collect());
            Note { has_images: true, has_plain_ids: true, images, ..Note::default() }
        };
        let has_it = with(Some(&[(KEY, Stamp::Idle(4096, 100))]));
        let in_use = with(Some(&[(KEY, Stamp::Attached)]));
        let creating = with(Some(&[(KEY, Stamp::Incomplete)]));
        let (has_others, earlier) = (with(Some(&[("volumes/two", Stamp::Attached)])), with(None));
        let absent =
            |note| Search { absent: vec![("fast-1", note, "absent".into())], ..Search::default() };
        let held = |time, search| Search { holders: vec![("slow", Some((4096, time)))], ..search };
        let home = |home| Search { home, ..Search::default() };
        let twice = Search { holders: vec![("a", None), ("b", None)], ..Search::default() };
        let silent = Search { doubts: vec!["silent".into()], ..Search::default() };
        // For an ID without a disk, and for an ID with the disk fast-1
        for (name, search, expected) in [
            ("in one pool", held(100, Search::default()), ["found", "found"]),
            ("in two pools", twice, ["unknown", "unknown"]),
            ("nowhere", Search::default(), ["gone", "gone"]),
            ("on a forgotten disk", home(Home::Forgotten), ["gone", "gone"]),
            ("its pool is down", home(Home::Unavailable("down".into())), ["unknown", "unknown"]),
            ("a pool is silent", silent, ["unknown", "unknown"]),
            ("on an absent disk", absent(&has_it), ["unknown", "unknown"]),
            ("half created there", absent(&creating), ["unknown", "unknown"]),
            ("not on the absent disk", absent(&has_others), ["gone", "unknown"]),
            ("noted by an earlier version", absent(&earlier), ["unknown", "unknown"]),
            ("saved from the absent disk", held(100, absent(&has_it)), ["found", "found"]),
            ("saved before its last write", held(99, absent(&has_it)), ["unknown", "unknown"]),
            (
                "half copied",
                Search { holders: vec![("slow", Some((0, 200)))], ..absent(&has_it) },
                ["unknown", "unknown"],
            ),
            ("saved while in use", held(200, absent(&in_use)), ["unknown", "unknown"]),
        ] {
            let outcome = |disk| match decide(Id { disk, name: "one" }, KEY, &search) {
                Outcome::Found => "found",
                Outcome::Gone => "gone",
                Outcome::Unknown(_) => "unknown",
            };
            assert_eq!([None, Some("fast-1")].map(outcome), expected, "{name}");
        }
    }
}
