//! The one decision whether a pool may use what is in its directory. It does no I/O.

use std::path::Path;

use super::evidence::{Evidence, Previous};
use super::generation::Generation;
use super::notes::{Note, Noted};
use crate::id::is_disk;
use crate::images::{ImageKind, Stamp};

/// Each refusal has its reason, and says what the operator can do.
#[derive(Debug, PartialEq)]
pub(crate) enum Verdict {
    /// The right disk, a complete and current copy of it, or a disk that is new to this node.
    Here,
    /// This node never had the pool, which is not a fault.
    Absent(String),
    /// The disk is not mounted. The directory is what lies under its mount point.
    Missing(String),
    /// An older state of the disk.
    Stale(String),
    /// A copy of the disk that may lack something.
    Unknown(String),
}

pub(crate) fn decide(evidence: &Evidence) -> Verdict {
    if let Some(verdict) = without_disk(evidence) {
        return verdict;
    }
    if evidence.is_confirmed {
        return Verdict::Here;
    }
    if evidence.generation.as_ref().is_some_and(|it| Some(&it.disk) != evidence.disk.as_ref()) {
        return Verdict::Unknown(refusal(
            evidence,
            "has a generation file that belongs to another disk",
        ));
    }
    // Without a birth, the note is from an earlier version, or the disk was full.
    match evidence.own_note().filter(|(_, note)| note.birth.is_some()) {
        Some((_, note)) => compare(evidence, note),
        None => Verdict::Here,
    }
}

/// Whether the note of an earlier disk in the same directory is obsolete, now that `new` is there.
///
/// A directory on the kubelet's disk that was emptied or renamed while no driver ran makes its note
/// obsolete, so its volumes are treated as deleted.
pub(crate) fn is_superseded((disk, old): &Noted, new: &Note, is_kubelets_disk: bool) -> bool {
    let is_same_place = (&old.place, old.file_system) == (&new.place, new.file_system);
    // Another disk can get the same file system ID, but the kubelet's disk has the notes too.
    let was_emptied =
        !new.has_images && !old.was_renamed && is_kubelets_disk && new.place != Path::new("/");
    // A backup was unpacked over a new disk, and has replaced the disk's ID.
    let has_all = match (&old.images, &new.images) {
        (Some(old), Some(new)) => old.keys().all(|key| new.contains_key(key)),
        _ => false,
    };
    !is_disk(disk) || !old.has_images || (is_same_place && (was_emptied || has_all))
}

/// The verdict if the directory only stands in for a disk that is not mounted.
fn without_disk(evidence: &Evidence) -> Option<Verdict> {
    let (dir, pool) = (evidence.dir.display(), &evidence.pool);
    // A directory that was never used does not outweigh a disk that was used.
    let has_used = evidence.notes_of_dir().any(|(_, note)| note.has_images);
    let relevant = evidence.notes_of_dir().filter(|(_, note)| note.has_images == has_used);
    let is_known = evidence.own_note().is_some_and(|(_, note)| {
        note.has_images && (note.dir != evidence.dir || is_original(evidence, note))
    });
    let is_missed = |(disk, note): &Noted| {
        let is_confirmed = evidence.is_confirmed && evidence.disk.as_ref() == Some(disk);
        let is_renamed = note.was_renamed && evidence.is_empty;
        !evidence.is_prepared
            || (!is_confirmed && (is_renamed || (!is_known && is_missed(note, evidence))))
    };
    if let Some((disk, note)) = relevant.clone().next().filter(|_| relevant.clone().all(is_missed))
    {
        let problem = match note.was_renamed {
            true => format!("the images in {dir} were moved; move them back"),
            false => format!(
                "the disk for {dir} is not mounted, or another mount hides it; mount the disk"
            ),
        };
        let choice = match relevant.clone().any(|it| evidence.disk.as_ref() == Some(&it.0)) {
            true => format!("confirm-disk {pool}` to use the directory as it is now"),
            false => format!("forget-disk {disk}` to continue without its volumes"),
        };
        return Some(Verdict::Missing(format!("{problem}, or run `csi-driver-loop {choice}")));
    }
    if let Some(point) = &evidence.late_mount
        && evidence.disk.is_none()
        && evidence.is_empty
        && !evidence.is_confirmed
    {
        return Some(Verdict::Missing(format!(
            "the disk for {dir} is not mounted; mount {}, or remove it from /etc/fstab",
            point.display()
        )));
    }
    let reason =
        format!("not on this node: no disk is mounted at {dir}, and {dir}/volumes does not exist");
    (!evidence.is_prepared).then_some(Verdict::Absent(reason))
}

/// Whether the directory is not the noted directory, and not a new disk in its place either.
fn is_missed(note: &Note, evidence: &Evidence) -> bool {
    let is_unmounted = match &note.mount_point {
        Some(point) if evidence.sees_host => evidence.unmounted.contains(point),
        // In a container, the directory is always a mount point. Under a mount point, the place is the
        // path of that point and then the noted place.
        _ => evidence.place.ends_with(note.place.strip_prefix("/").unwrap_or(&note.place)),
    };
    // A bind mount may have the same path on both disks.
    let is_other_disk = evidence.sees_host
        && note.mount_point.is_some()
        && evidence.file_system != note.file_system;
    (evidence.place != note.place || (is_unmounted && is_other_disk))
        && match evidence.is_empty {
            true => is_unmounted || note.has_images,
            false => is_unmounted && note.has_images,
        }
}

/// Compares a directory with the note for its disk ID.
fn compare(evidence: &Evidence, note: &Note) -> Verdict {
    let Some(Generation { number, .. }) = evidence.generation else {
        return Verdict::Unknown(refusal(
            evidence,
            "has no generation file, so it may be outdated",
        ));
    };
    if number < note.generation {
        let expected = note.generation;
        let problem = format!("is an old copy: expected generation {expected}, got {number}");
        return Verdict::Stale(refusal(evidence, &problem));
    }
    // A copy of the blocks keeps the birth. It is surely a copy if the previous disk still works.
    if is_original(evidence, note) && evidence.previous.values().all(|it| *it == Previous::Dead) {
        return Verdict::Here;
    }
    for (key, noted) in note.images.iter().flatten() {
        let name = ImageKind::of_key(key).map_or("", |(_, name)| name);
        let is_unwritten = evidence.previous.get(name) == Some(&Previous::Unwritten);
        let problem = match (noted, evidence.images.get(key)) {
            (Stamp::Incomplete, _) => continue,
            (_, None | Some(Stamp::Incomplete)) => format!("is a copy that lacks {key}"),
            (Stamp::Idle(..), Some(found)) if found != noted => {
                format!("is a copy in which {key} has another size or modification time")
            }
            (Stamp::Attached, _) if !is_unwritten => {
                format!("was copied while {key} was in use, and may lack its last writes")
            }
            _ => continue,
        };
        return Verdict::Unknown(refusal(evidence, &problem));
    }
    Verdict::Here
}

/// Whether the directory is the noted directory, or a copy of its blocks.
fn is_original(evidence: &Evidence, note: &Note) -> bool {
    evidence
        .generation
        .as_ref()
        .zip(note.birth)
        .is_some_and(|(found, noted)| found.birth.is_same(noted))
}

fn refusal(evidence: &Evidence, problem: &str) -> String {
    let (dir, pool) = (evidence.dir.display(), &evidence.pool);
    format!(
        "{dir} {problem}; mount the right disk, or run `csi-driver-loop confirm-disk {pool}` to use \
        this copy"
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::disk::generation::Birth;

    const BIRTH: Birth = Birth { time: Some(1), inode: 12 };
    const DISK: &str = "fast-1";
    const ONE: &str = "volumes/one";
    const IDLE: Stamp = Stamp::Idle(4096, 100);

    fn note() -> Note {
        Note {
            dir: "/mnt/fast".into(),
            place: "/".into(),
            has_images: true,
            mount_point: Some("/mnt/fast".into()),
            generation: 7,
            birth: Some(BIRTH),
            images: Some([(ONE.into(), IDLE)].into()),
            ..Note::default()
        }
    }

    /// The verdict for the noted disk after some changes.
    fn verdict(changes: &[Change]) -> &'static str {
        let generation =
            Generation { disk: DISK.into(), number: 7, birth: BIRTH, is_tentative: false };
        let (mut note, images) = (Some(note()), [(ONE.into(), IDLE)].into());
        let mut evidence = Evidence {
            dir: "/mnt/fast".into(),
            is_prepared: true,
            sees_host: true,
            place: "/".into(),
            disk: Some(DISK.into()),
            generation: Some(generation),
            images,
            ..Evidence::default()
        };
        changes.iter().for_each(|change| change(&mut evidence, &mut note));
        evidence.notes.extend(note.map(|note| (DISK.into(), Arc::new(note))));
        match decide(&evidence) {
            Verdict::Here => "here",
            Verdict::Absent(_) => "absent",
            Verdict::Missing(_) => "missing",
            Verdict::Stale(_) => "stale",
            Verdict::Unknown(_) => "unknown",
        }
    }

    type Change = fn(&mut Evidence, &mut Option<Note>);

    // What is in the directory
    const COPY: Change = |it, _| it.generation.as_mut().unwrap().birth.time = Some(2);
    const OLD_KERNEL: Change = |it, _| it.generation.as_mut().unwrap().birth.time = None;
    const OLDER: Change = |it, _| it.generation.as_mut().unwrap().number = 6;
    const NEWER: Change = |it, _| it.generation.as_mut().unwrap().number = 8;
    const NO_GENERATION: Change = |it, _| it.generation = None;
    const HALF_UNPACKED: Change = |it, _| it.disk = Some("fast-2".into());
    const NO_IMAGE: Change = |it, _| it.images.clear();
    const SHORT_IMAGE: Change = |it, _| _ = it.images.insert(ONE.into(), Stamp::Idle(0, 100));
    const OLDER_IMAGE: Change = |it, _| _ = it.images.insert(ONE.into(), Stamp::Idle(4096, 99));
    const BLANK: Change =
        |it, _| (it.is_empty, it.disk, it.generation, it.images) = (true, None, None, [].into());
    const OTHER_DISK: Change = |it, _| {
        it.disk = Some("slow-1".into());
        it.generation.as_mut().unwrap().disk = "slow-1".into();
    };
    // Where it is
    const UNMOUNTED: Change =
        |it, _| (it.place, it.unmounted) = ("/mnt/fast".into(), vec!["/mnt/fast".into()]);
    const IN_A_CONTAINER: Change = |it, _| it.sees_host = false;
    const BOUND: Change = |it, _| it.place = "/k8s".into();
    const UNPREPARED: Change = |it, _| it.is_prepared = false;
    const IN_FSTAB: Change = |it, _| it.late_mount = Some("/mnt/fast".into());
    const CONFIRMED: Change = |it, _| it.is_confirmed = true;
    // The volume on the previous disk
    const WRITTEN: Change = |it, _| _ = it.previous.insert("one".into(), Previous::Written);
    const UNWRITTEN: Change = |it, _| _ = it.previous.insert("one".into(), Previous::Unwritten);
    const DEAD: Change = |it, _| _ = it.previous.insert("one".into(), Previous::Dead);
    // What the node remembers
    const NEW_NODE: Change = |_, note| *note = None;
    const WAS_BOUND: Change = |_, note| note.as_mut().unwrap().place = "/k8s".into();
    const WAS_ON_ROOT: Change = |_, note| {
        let note = note.as_mut().unwrap();
        (note.place, note.mount_point) = ("/mnt/fast".into(), Some("/".into()));
    };
    const RENAMED: Change = |_, note| note.as_mut().unwrap().was_renamed = true;
    const SAME_PATH: Change =
        |it, note| (note.as_mut().unwrap().place, it.file_system) = (it.place.clone(), Some(9));
    const OTHER_POOL: Change = |_, note| note.as_mut().unwrap().dir = "/mnt/slow".into();
    const UNUSED: Change = |_, note| {
        let note = note.as_mut().unwrap();
        (note.has_images, note.images) = (false, Some([].into()));
    };
    const ATTACHED: Change =
        |_, note| note.as_mut().unwrap().images = Some([(ONE.into(), Stamp::Attached)].into());
    const CREATING: Change =
        |_, note| note.as_mut().unwrap().images = Some([(ONE.into(), Stamp::Incomplete)].into());
    const OLD_VERSION: Change = |_, note| {
        let note = note.as_mut().unwrap();
        (note.mount_point, note.generation, note.birth, note.images) = (None, 0, None, None);
    };

    #[test]
    fn the_right_disk_is_told_from_all_others() {
        let table: &[(&str, &[Change], &str)] = &[
            ("the disk", &[], "here"),
            ("after a power cut", &[ATTACHED, NEWER], "here"),
            ("back from another node", &[NEWER, NO_IMAGE], "here"),
            ("after a reboot into another kernel", &[ATTACHED, OLD_KERNEL], "here"),
            ("renamed and back", &[RENAMED], "here"),
            ("back on its bus", &[ATTACHED, DEAD], "here"),
            ("as another pool", &[OTHER_POOL], "here"),
            ("on a new node", &[NEW_NODE], "here"),
            ("after a rollback", &[OLD_VERSION, OLDER], "here"),
            ("from an earlier version", &[OLD_VERSION, NO_GENERATION], "here"),
            ("a blank disk", &[BLANK], "here"),
            ("another disk", &[OTHER_DISK], "here"),
            ("a current copy", &[COPY], "here"),
            ("a current copy over its source", &[COPY, WAS_ON_ROOT], "here"),
            ("a current copy that is bound in its place", &[COPY, BOUND], "here"),
            ("a copy after a kill", &[COPY, NEWER], "here"),
            ("a copy without an unfinished image", &[COPY, CREATING, NO_IMAGE], "here"),
            ("a copy of an unwritten volume", &[COPY, ATTACHED, UNWRITTEN], "here"),
            ("a confirmed old copy", &[COPY, OLDER, CONFIRMED], "here"),
            ("a confirmed copy under the disk", &[COPY, UNMOUNTED, CONFIRMED], "here"),
            ("a used directory in fstab", &[IN_FSTAB], "here"),
            ("an old copy", &[COPY, OLDER], "stale"),
            ("an old copy as another pool", &[COPY, OLDER, OTHER_POOL], "stale"),
            ("an old copy of the blocks", &[OLDER], "stale"),
            ("a copy of only the images", &[NO_GENERATION], "unknown"),
            ("a backup that is being unpacked", &[HALF_UNPACKED], "unknown"),
            ("a copy that lacks an image", &[COPY, NO_IMAGE], "unknown"),
            ("a copy that ran out of space", &[COPY, SHORT_IMAGE], "unknown"),
            ("a copy that was overtaken", &[COPY, OLDER_IMAGE], "unknown"),
            ("a copy from under a pod", &[COPY, ATTACHED], "unknown"),
            ("a copy of a dead disk under a pod", &[COPY, ATTACHED, DEAD], "unknown"),
            ("a copy of the blocks while a pod writes", &[ATTACHED, WRITTEN], "unknown"),
            ("the mount point", &[UNMOUNTED, BLANK, UNPREPARED], "missing"),
            ("the mount point of dataDir", &[UNMOUNTED, BLANK], "missing"),
            ("the same in a container", &[UNMOUNTED, BLANK, IN_A_CONTAINER], "missing"),
            ("the same for an unused disk", &[UNMOUNTED, BLANK, UNUSED], "missing"),
            (
                "the same for an unused bind mount",
                &[UNMOUNTED, BLANK, UNUSED, WAS_BOUND],
                "missing",
            ),
            ("the same although confirmed", &[UNMOUNTED, BLANK, CONFIRMED], "missing"),
            ("an empty disk over the images", &[BLANK, WAS_ON_ROOT], "missing"),
            ("renamed", &[RENAMED, BLANK], "missing"),
            ("a late bind mount of the same path", &[UNMOUNTED, BLANK, SAME_PATH], "missing"),
            ("a copy under the disk", &[COPY, UNMOUNTED], "missing"),
            ("a copy under a bind mount", &[COPY, OLDER, UNMOUNTED, WAS_BOUND], "missing"),
            (
                "the same in a container",
                &[COPY, OLDER, UNMOUNTED, WAS_BOUND, IN_A_CONTAINER],
                "stale",
            ),
            ("the same from an earlier version", &[COPY, UNMOUNTED, OLD_VERSION], "missing"),
            ("a late disk on a new node", &[NEW_NODE, UNMOUNTED, BLANK, IN_FSTAB], "missing"),
            ("a pool of other nodes", &[NEW_NODE, BLANK, UNPREPARED], "absent"),
        ];
        for (name, changes, expected) in table {
            assert_eq!(verdict(changes), *expected, "{name}");
        }
    }

    #[test]
    fn only_the_kubelets_disk_is_surely_the_same_when_it_is_empty() {
        let old = Note { place: "/loop".into(), file_system: Some(0x803), ..note() };
        let empty = Note { has_images: false, images: Some([].into()), ..old.clone() };
        let old = (DISK.to_owned(), Arc::new(old));
        assert!(is_superseded(&old, &empty, true));
        assert!(!is_superseded(&old, &empty, false));
        assert!(is_superseded(&old, &old.1, false));
    }
}
