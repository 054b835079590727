//! Decides whether a pool may use the contents of its directory. This module does no I/O.
//!
//! The first matching row counts, and each refusal names the step that resolves it.
//!
//! | the directory | verdict |
//! |---|---|
//! | is under the recorded mount point, which has no disk | missing |
//! | has lost all its images, and is not a blank disk at the same mount point | missing |
//! | has no record, and `/etc/fstab` expects a disk for it | missing |
//! | belongs to a named pool, is no mount point, and has no `volumes` | absent |
//! | has the disk ID of another directory, but none of its images | cloned |
//! | has an older generation than the record | stale |
//! | is a copy in which an image is missing, differs or was in use | stale |
//! | is anything else | accepted |

use std::path::Path;

use super::observation::DiskObservation;
use super::records::{DiskRecord, KnownDisk};
use crate::image_id::is_disk_id;
use crate::images::ImageState;

/// The decision whether a pool may use its directory. Each refusal has a reason for the operator.
#[derive(Debug, PartialEq)]
pub(crate) enum DiskVerdict {
    /// The directory has the right disk, a complete and current copy of that disk, or a disk that
    /// is new to this node.
    Accepted,
    /// The directory has a different disk with the ID of a known disk, as happens with a cloned VM.
    /// The pool may use the disk after giving it a new ID.
    Cloned,
    /// This node has never had the pool. That is not a fault.
    Absent(String),
    /// The pool's disk is not mounted, or the pool's directory was moved.
    Missing(String),
    /// The directory has a copy of the pool's disk, and that copy is or may be outdated.
    Stale(String),
}

/// Decides whether a pool may use the observed contents of its directory.
pub(crate) fn decide(observed: &DiskObservation) -> DiskVerdict {
    let dir = observed.pool.dir.display();
    let confirm = format!("run `csi-driver-loop confirm-disk {}`", observed.pool.name);
    if let Some((problem, disk)) = awaited_disk(observed) {
        return DiskVerdict::Missing(match observed.disk.as_ref() == Some(disk) {
            true => format!("{problem}, or {confirm} to use the directory as it is now"),
            false => format!(
                "{problem}, or run `csi-driver-loop forget-disk {disk}` to continue without its volumes"
            ),
        });
    }
    let is_recorded = observed.own_record().is_some()
        || (!observed.is_empty()
            && observed.disks_recorded_for_dir().any(|(_, record)| record.has_images));
    if let Some(point) =
        observed.unmounted_fstab_entry.as_ref().filter(|_| !is_recorded && !observed.is_confirmed)
    {
        let point = point.display();
        return DiskVerdict::Missing(format!(
            "the disk for {dir} is not mounted; mount {point}, or remove it from /etc/fstab"
        ));
    }
    if observed.location.is_none() {
        return DiskVerdict::Absent(format!(
            "not on this node: no disk is mounted at {dir}, and {dir}/volumes does not exist"
        ));
    }
    if observed.own_record().is_some_and(|record| is_other_disk(observed, record)) {
        return DiskVerdict::Cloned;
    }
    match copy_problem(observed).filter(|_| !observed.is_confirmed) {
        Some(problem) => DiskVerdict::Stale(format!(
            "{dir} {problem}; mount the right disk, or {confirm} to use this copy"
        )),
        None => DiskVerdict::Accepted,
    }
}

/// The reason and a disk ID, if the directory can replace none of the disks that were there.
fn awaited_disk(observed: &DiskObservation) -> Option<(String, &String)> {
    // A disk that never had an image counts only if no disk here had one.
    let has_images = observed.disks_recorded_for_dir().any(|(_, record)| record.has_images);
    let disks =
        observed.disks_recorded_for_dir().filter(|(_, record)| record.has_images == has_images);
    let awaited: Option<Vec<_>> =
        disks.map(|disk| Some((why_awaited(observed, disk)?, &disk.0))).collect();
    awaited?.into_iter().max_by_key(|(_, disk)| observed.disk.as_ref() == Some(disk))
}

fn why_awaited(observed: &DiskObservation, (disk, record): &KnownDisk) -> Option<String> {
    let dir = record.dir.display();
    let unmounted =
        format!("the disk for {dir} is not mounted, or another mount hides it; mount the disk");
    let moved = format!("the images in {dir} were moved or deleted; move them back");
    let Some(location) = &observed.location else {
        return Some(format!(
            "the disk for {dir} is not mounted, or its images were moved; bring them back"
        ));
    };
    let has_its_id = observed.disk.as_ref() == Some(disk);
    let is_known_disk = observed.own_record().is_some_and(|own| {
        own.has_images
            && observed.images.is_some()
            && (own.dir != record.dir || observed.is_original())
    });
    if is_known_disk || (has_its_id && observed.is_confirmed) {
        return None;
    }
    let lacks_images = record.has_images && observed.is_empty();
    if record.is_at(location) {
        // A blank disk can get the filesystem ID of the disk that it replaces.
        let is_moved = if has_its_id || !is_disk_id(disk) {
            observed.images.is_none()
        } else {
            location.path_on_disk != Path::new("/")
        };
        return (lacks_images && is_moved).then_some(moved);
    }
    let is_hidden = lacks_images && location.path_on_disk != record.path_on_disk;
    let is_unmounted = record.is_unmounted(location) && (record.has_images || observed.is_empty());
    (is_hidden || is_unmounted).then_some(unmounted)
}

fn is_other_disk(observed: &DiskObservation, record: &DiskRecord) -> bool {
    let Some(recorded) = &record.images else { return false };
    // Any other empty directory may be the start of a copy.
    let is_empty_clone =
        observed.is_original() && recorded.values().any(|state| *state != ImageState::Incomplete);
    record.dir != observed.pool.dir
        && !observed.has_image_of(record)
        && (!observed.is_empty() || is_empty_clone)
}

/// Why the directory may lack data that the recorded disk has.
fn copy_problem(observed: &DiskObservation) -> Option<String> {
    let unsure = |reason: &str| {
        Some(format!("{reason}, so the driver cannot tell whether it is up to date"))
    };
    if observed.generation.as_ref().is_some_and(|found| Some(&found.disk) != observed.disk.as_ref())
    {
        return unsure("has the generation file of another disk");
    }
    // Versions before 0.2.0 recorded no generation, and a full disk may have none.
    let record = observed.own_record().filter(|record| record.generation_file.is_some())?;
    let Some(generation) = &observed.generation else { return unsure("has no generation file") };
    if generation.number < record.generation {
        return Some(format!(
            "is an old copy: expected generation {}, got {}",
            record.generation, generation.number
        ));
    }
    if observed.is_original() {
        return None;
    }
    // The directory is a file-by-file copy, so each image must match the record.
    record.all_images().find_map(|(key, recorded)| {
        match (recorded, observed.images.as_ref().and_then(|images| images.get(key))) {
            (ImageState::Incomplete, _) => None,
            (_, None | Some(ImageState::Incomplete)) if record.missing.contains_key(key) => None,
            (_, None | Some(ImageState::Incomplete)) => Some(format!("is a copy that lacks {key}")),
            (ImageState::Idle(..), Some(found)) if found == recorded => None,
            (ImageState::Idle(..), _) => {
                unsure(&format!("is a copy in which {key} has another size or modification time"))
            }
            _ => unsure(&format!("is a copy of a disk on which {key} was last seen in use")),
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::disk_check::generation::{FileIdentity, Generation};
    use crate::host_mounts::DirLocation;
    use crate::pool_setting::PoolSetting;

    const FILE: FileIdentity = FileIdentity { time: Some(1), inode: 12 };
    const DISK: &str = "fast-1";
    const ONE: &str = "volumes/one";
    const IDLE: ImageState = ImageState::Idle(4096, 100);

    fn record() -> DiskRecord {
        DiskRecord {
            dir: "/mnt/fast".into(),
            path_on_disk: "/".into(),
            file_system: Some(1),
            has_images: true,
            mount_point: Some("/mnt/fast".into()),
            generation: 7,
            generation_file: Some(FILE),
            images: Some([(ONE.into(), IDLE)].into()),
            ..DiskRecord::default()
        }
    }

    /// The verdict for the recorded disk after some changes.
    fn verdict(changes: &[Change]) -> &'static str {
        let generation =
            Generation { disk: DISK.into(), number: 7, file: FILE, is_tentative: false };
        let mut record = Some(record());
        let location = DirLocation {
            path_on_disk: "/".into(),
            file_system: 1,
            dirs_below_mount_point: Some(Vec::new()),
        };
        let mut observed = DiskObservation {
            pool: PoolSetting { name: "fast".into(), dir: "/mnt/fast".into() },
            location: Some(location),
            disk: Some(DISK.into()),
            generation: Some(generation),
            images: Some([(ONE.into(), IDLE)].into()),
            ..DiskObservation::default()
        };
        changes.iter().for_each(|change| change(&mut observed, &mut record));
        observed.records.extend(record.map(|record| (DISK.into(), Arc::new(record))));
        match decide(&observed) {
            DiskVerdict::Accepted => "accepted",
            DiskVerdict::Absent(_) => "absent",
            DiskVerdict::Missing(_) => "missing",
            DiskVerdict::Stale(reason) if reason.contains("cannot tell") => "unknown",
            DiskVerdict::Stale(_) => "stale",
            DiskVerdict::Cloned => "cloned",
        }
    }

    fn location(observed: &mut DiskObservation) -> &mut DirLocation {
        observed.location.as_mut().unwrap()
    }

    /// A function that changes the observed directory or the disk record for one test case.
    type Change = fn(&mut DiskObservation, &mut Option<DiskRecord>);

    // What is in the directory
    const COPY: Change = |found, _| found.generation.as_mut().unwrap().file.time = Some(2);
    const OLD_KERNEL: Change = |found, _| found.generation.as_mut().unwrap().file.time = None;
    const OLDER: Change = |found, _| found.generation.as_mut().unwrap().number = 6;
    const NEWER: Change = |found, _| found.generation.as_mut().unwrap().number = 8;
    const NO_GENERATION: Change = |found, _| found.generation = None;
    const HALF_UNPACKED: Change = |found, _| found.disk = Some("fast-2".into());
    const NO_IMAGE: Change = |found, _| found.images = Some([].into());
    const NO_VOLUMES_DIR: Change = |found, _| found.images = None;
    const OTHER_IMAGE: Change =
        |found, _| found.images = Some([("volumes/two".into(), IDLE)].into());
    const SHORT_IMAGE: Change =
        |found, _| found.images = Some([(ONE.into(), ImageState::Idle(0, 100))].into());
    const OLDER_IMAGE: Change =
        |found, _| found.images = Some([(ONE.into(), ImageState::Idle(4096, 99))].into());
    const BLANK: Change =
        |found, _| (found.disk, found.generation, found.images) = (None, None, None);
    const OTHER_DISK: Change = |found, _| {
        found.disk = Some("slow-1".into());
        found.generation.as_mut().unwrap().disk = "slow-1".into();
    };
    // Where it is
    const UNMOUNTED: Change = |found, _| {
        let dirs_below_mount_point = Some(vec!["/mnt/fast".into()]);
        found.location = Some(DirLocation {
            path_on_disk: "/mnt/fast".into(),
            file_system: 9,
            dirs_below_mount_point,
        });
    };
    const IN_A_CONTAINER: Change = |found, _| location(found).dirs_below_mount_point = None;
    const BOUND: Change = |found, _| location(found).path_on_disk = "/k8s".into();
    const OTHER_FILE_SYSTEM: Change = |found, _| location(found).file_system = 2;
    const UNPREPARED: Change = |found, _| found.location = None;
    const IN_FSTAB: Change = |found, _| found.unmounted_fstab_entry = Some("/mnt/fast".into());
    const CONFIRMED: Change = |found, _| found.is_confirmed = true;
    // These changes affect the node's record of the disk.
    const NEW_NODE: Change = |_, record| *record = None;
    const WAS_BOUND: Change = |_, record| record.as_mut().unwrap().path_on_disk = "/k8s".into();
    const WAS_ON_ROOT: Change = |_, record| {
        let record = record.as_mut().unwrap();
        (record.path_on_disk, record.mount_point) = ("/mnt/fast".into(), Some("/".into()));
    };
    const SAME_PATH: Change = |found, record| {
        record.as_mut().unwrap().path_on_disk = location(found).path_on_disk.clone();
    };
    const REMOVED: Change = |_, record| {
        let record = record.as_mut().unwrap();
        record.missing = record.images.replace([].into()).unwrap();
    };
    const OTHER_POOL: Change = |_, record| record.as_mut().unwrap().dir = "/mnt/slow".into();
    const UNUSED: Change = |_, record| {
        let record = record.as_mut().unwrap();
        (record.has_images, record.images) = (false, Some([].into()));
    };
    const ATTACHED: Change = |_, record| {
        record.as_mut().unwrap().images = Some([(ONE.into(), ImageState::Attached)].into());
    };
    const CREATING: Change = |_, record| {
        record.as_mut().unwrap().images = Some([(ONE.into(), ImageState::Incomplete)].into());
    };
    const OLD_VERSION: Change = |_, record| {
        let record = record.as_mut().unwrap();
        (record.mount_point, record.generation, record.generation_file, record.images) =
            (None, 0, None, None);
    };

    #[test]
    fn the_recorded_disk_is_accepted_and_missing_stale_or_cloned_disks_are_detected() {
        let table: &[(&str, &[Change], &str)] = &[
            ("the disk", &[], "accepted"),
            ("after a power cut", &[ATTACHED, NEWER], "accepted"),
            ("back from another node", &[NEWER, NO_IMAGE], "accepted"),
            ("after a reboot into another kernel", &[ATTACHED, OLD_KERNEL], "accepted"),
            ("as another pool", &[OTHER_POOL], "accepted"),
            ("on a new node", &[NEW_NODE], "accepted"),
            ("after a rollback", &[OLD_VERSION, OLDER], "accepted"),
            ("from an earlier version", &[OLD_VERSION, NO_GENERATION], "accepted"),
            ("a blank disk", &[BLANK], "accepted"),
            ("another disk", &[OTHER_DISK], "accepted"),
            ("a current copy", &[COPY], "accepted"),
            ("a current copy over its source", &[COPY, WAS_ON_ROOT], "accepted"),
            ("a current copy that is bound in its place", &[COPY, BOUND], "accepted"),
            ("a copy after a kill", &[COPY, NEWER], "accepted"),
            ("a copy without an unfinished image", &[COPY, CREATING, NO_IMAGE], "accepted"),
            ("a copy without a removed image", &[COPY, REMOVED, NO_IMAGE], "accepted"),
            ("moved without pods", &[COPY, REMOVED, OTHER_POOL], "accepted"),
            (
                "a blank disk above the pool",
                &[BOUND, WAS_BOUND, BLANK, OTHER_FILE_SYSTEM],
                "accepted",
            ),
            ("the disk of a cloned VM", &[OTHER_POOL, OTHER_IMAGE, NEWER], "cloned"),
            ("the same without images", &[OTHER_POOL, NO_IMAGE, NEWER], "cloned"),
            ("the start of a copy", &[OTHER_POOL, NO_IMAGE, COPY], "stale"),
            ("a cloned VM with fewer changes", &[OTHER_POOL, OTHER_IMAGE, OLDER], "cloned"),
            ("a confirmed old copy", &[COPY, OLDER, CONFIRMED], "accepted"),
            ("a confirmed copy under the disk", &[COPY, UNMOUNTED, CONFIRMED], "accepted"),
            ("a used directory in fstab", &[IN_FSTAB], "accepted"),
            ("an old copy", &[COPY, OLDER], "stale"),
            ("an old copy as another pool", &[COPY, OLDER, OTHER_POOL], "stale"),
            ("an old copy of the blocks", &[OLDER], "stale"),
            ("a copy of only the images", &[NO_GENERATION], "unknown"),
            ("a backup that is being unpacked", &[HALF_UNPACKED], "unknown"),
            ("a copy that lacks an image", &[COPY, NO_IMAGE], "stale"),
            ("a copy that ran out of space", &[COPY, SHORT_IMAGE], "unknown"),
            ("a copy that was overtaken", &[COPY, OLDER_IMAGE], "unknown"),
            ("a copy from under a pod", &[COPY, ATTACHED], "unknown"),
            ("moved under a pod", &[COPY, ATTACHED, REMOVED, OTHER_POOL], "unknown"),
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
            ("moved away", &[BOUND, WAS_BOUND, BLANK], "missing"),
            ("its volumes moved away", &[NO_VOLUMES_DIR], "missing"),
            ("old files under a late disk", &[NEW_NODE, UNMOUNTED, IN_FSTAB], "missing"),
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
}
