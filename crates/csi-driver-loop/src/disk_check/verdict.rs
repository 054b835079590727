//! Decides whether a pool may use the contents of its directory. This module does no I/O.
//!
//! A *disk record* is the description of a disk that the node saves next to the driver's socket,
//! including the list of the disk's images. The *generation* is a change counter on the disk, which
//! is lower in an outdated copy. A *named pool* is a pool from `--pool`.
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
use crate::images::{ImageState, SizeAndTime};

/// The decision whether a pool may use the disk that is in its directory now. Each variant that
/// rejects the disk contains a message for the operator.
#[derive(Debug, PartialEq)]
pub(crate) enum DiskVerdict {
    /// The pool may use its directory. The directory has the same disk as before, a complete and
    /// up-to-date copy of that disk, or a disk that is new to this node.
    Accepted,
    /// The pool's directory has a new disk whose ID equals the ID of another disk of this node, as
    /// happens with the disk of a cloned VM. The pool may use the new disk after giving it a new
    /// ID.
    Cloned,
    /// The pool is configured, but this node has never had a disk for it. That is not a fault,
    /// because a pool may exist on only some nodes. The value is the message for the operator.
    Absent(String),
    /// The pool's disk is not mounted, or the pool's directory was moved.
    Missing(String),
    /// The directory has a copy of the pool's disk, and that copy is or may be outdated.
    Stale(String),
}

/// A disk that a pool has used before, but that is not in the pool's directory now.
struct MissingDisk<'a> {
    id: &'a str,
    /// The message that tells the operator what has happened to the disk.
    problem: String,
}

/// Decides whether a pool may use the observed contents of its directory.
pub(crate) fn decide(observed: &DiskObservation) -> DiskVerdict {
    let dir = observed.pool.dir.display();
    let confirm = format!("run `csi-driver-loop confirm-disk {}`", observed.pool.name);
    if let Some(MissingDisk { id, problem }) = find_missing_disk(observed) {
        let reason = if observed.has_disk_id(id) {
            format!("{problem}, or {confirm} to use the directory as it is now")
        } else {
            format!(
                "{problem}, or run `csi-driver-loop forget-disk {id}` to continue without its volumes"
            )
        };
        return DiskVerdict::Missing(reason);
    }
    let dir_had_images = observed.disks_recorded_for_dir().any(|disk| disk.record.has_images);
    let is_recorded =
        observed.disk_record().is_some() || (!observed.has_no_images() && dir_had_images);
    if !is_recorded
        && !observed.is_confirmed
        && let Some(mount_point) = &observed.unmounted_fstab_entry
    {
        let mount_point = mount_point.display();
        return DiskVerdict::Missing(format!(
            "the disk for {dir} is not mounted; mount {mount_point}, or remove it from /etc/fstab"
        ));
    }
    if observed.location.is_none() {
        return DiskVerdict::Absent(format!(
            "not on this node: no disk is mounted at {dir}, and {dir}/volumes does not exist"
        ));
    }
    if observed.disk_record().is_some_and(|record| is_cloned_disk(observed, record)) {
        return DiskVerdict::Cloned;
    }
    if !observed.is_confirmed
        && let Some(problem) = stale_copy_reason(observed)
    {
        return DiskVerdict::Stale(format!(
            "{dir} {problem}; mount the right disk, or {confirm} to use this copy"
        ));
    }
    DiskVerdict::Accepted
}

/// Returns a disk that the pool has used before and that is missing now, so that the pool must not
/// be used. Returns `None` if the directory has one of the pool's earlier disks or a valid
/// replacement, or if the pool has had no disk before.
fn find_missing_disk(observed: &DiskObservation) -> Option<MissingDisk<'_>> {
    // A disk that never had an image counts only if no disk in this directory had an image.
    let dir_had_images = observed.disks_recorded_for_dir().any(|disk| disk.record.has_images);
    let mut missing_disks = Vec::new();
    for disk in observed.disks_recorded_for_dir() {
        if disk.record.has_images == dir_had_images {
            let problem = missing_disk_reason(observed, disk)?;
            missing_disks.push(MissingDisk { id: &disk.id, problem });
        }
    }
    // The message is about the disk whose ID is in the directory, if there is such a disk.
    missing_disks.into_iter().max_by_key(|disk| observed.has_disk_id(disk.id))
}

/// Returns a message that explains why `disk`, which the pool has used before, counts as missing.
/// Returns `None` if the pool's directory has this disk, or a disk that may replace it, such as a
/// blank disk at the same mount point.
fn missing_disk_reason(observed: &DiskObservation, disk: &KnownDisk) -> Option<String> {
    let record = &disk.record;
    let dir = record.dir.display();
    let unmounted_reason =
        format!("the disk for {dir} is not mounted, or another mount hides it; mount the disk");
    let moved_reason = format!("the images in {dir} were moved or deleted; move them back");
    let Some(location) = &observed.location else {
        return Some(format!(
            "the disk for {dir} is not mounted, or its images were moved; bring them back"
        ));
    };
    let has_same_id = observed.has_disk_id(&disk.id);
    let has_known_disk = observed.disk_record().is_some_and(|current| {
        current.has_images
            && observed.images.is_some()
            && !is_cloned_disk(observed, current)
            && (current.dir != record.dir || observed.is_original())
    });
    if has_known_disk || (has_same_id && observed.is_confirmed) {
        return None;
    }
    let lacks_images = record.has_images && observed.has_no_images();
    if record.is_at(location) {
        // A blank disk can get the filesystem ID of the disk that it replaces.
        let is_moved = if has_same_id || !is_disk_id(&disk.id) {
            observed.images.is_none()
        } else {
            location.path_on_disk != Path::new("/")
        };
        return (lacks_images && is_moved).then_some(moved_reason);
    }
    let is_hidden = lacks_images && location.path_on_disk != record.path_on_disk;
    let is_unmounted =
        record.is_unmounted(location) && (record.has_images || observed.has_no_images());
    (is_hidden || is_unmounted).then_some(unmounted_reason)
}

/// Returns whether the disk in the pool's directory is another disk than the one that `record`
/// describes, although both have the same disk ID. This happens with the disk of a cloned VM.
fn is_cloned_disk(observed: &DiskObservation, record: &DiskRecord) -> bool {
    let Some(recorded_images) = &record.images else { return false };
    // An empty directory counts only if it is a block-level copy. Any other empty directory may be
    // the start of a file-by-file copy.
    let is_empty_clone = observed.is_original()
        && recorded_images.values().any(|state| *state != ImageState::Incomplete);
    record.dir != observed.pool.dir
        && !observed.has_image_of(record)
        && (!observed.has_no_images() || is_empty_clone)
}

/// Returns a message that explains why the pool's directory may be an outdated copy of the pool's
/// disk, or `None` if the directory is up to date.
fn stale_copy_reason(observed: &DiskObservation) -> Option<String> {
    if let Some(generation) = &observed.generation
        && !observed.has_disk_id(&generation.disk)
    {
        return Some(uncertain_reason("has the generation file of another disk"));
    }
    // A record may have no generation, and a full disk may have no generation file.
    let record = observed.disk_record().filter(|record| record.generation_file.is_some())?;
    let Some(generation) = &observed.generation else {
        return Some(uncertain_reason("has no generation file"));
    };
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
        let found = observed.images.as_ref().and_then(|images| images.get(key));
        match (recorded, found) {
            (ImageState::Incomplete, _) => None,
            (_, None | Some(ImageState::Incomplete)) if record.missing.contains_key(key) => None,
            (_, None | Some(ImageState::Incomplete)) => Some(format!("is a copy that lacks {key}")),
            (_, Some(&ImageState::Idle(size, modified)))
                if recorded.is_matched_by(SizeAndTime { size, modified }) =>
            {
                None
            }
            (ImageState::Idle(..), _) => Some(uncertain_reason(&format!(
                "is a copy in which {key} has another size or modification time"
            ))),
            _ => Some(uncertain_reason(&format!(
                "is a copy of a disk on which {key} was last seen in use"
            ))),
        }
    })
}

/// Appends "so the driver cannot tell whether it is up to date" to `cause`, which describes a
/// problem with a copy of a disk.
fn uncertain_reason(cause: &str) -> String {
    format!("{cause}, so the driver cannot tell whether it is up to date")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::disk_check::generation::{FileIdentity, Generation};
    use crate::host_mounts::DirLocation;
    use crate::pool_setting::PoolSetting;

    const RECORDED_FILE: FileIdentity = FileIdentity { time: Some(1), inode: 12 };
    const DISK_ID: &str = "fast-1";
    const IMAGE_KEY: &str = "volumes/one";
    const IDLE: ImageState = ImageState::Idle(4096, 100);

    /// Returns the node's saved description of an example disk, which is mounted at `/mnt/fast` and
    /// has one volume that is not attached.
    fn example_record() -> DiskRecord {
        DiskRecord {
            dir: "/mnt/fast".into(),
            path_on_disk: "/".into(),
            filesystem_id: Some(1),
            has_images: true,
            mount_point: Some("/mnt/fast".into()),
            generation: 7,
            generation_file: Some(RECORDED_FILE),
            images: Some([(IMAGE_KEY.into(), IDLE)].into()),
            ..DiskRecord::default()
        }
    }

    /// Starts with a pool whose directory has exactly the disk that the node expects, and applies
    /// `changes`. Returns the driver's decision about the directory as a word, such as "accepted"
    /// or "missing".
    fn verdict_after(changes: &[Change]) -> &'static str {
        let generation = Generation {
            disk: DISK_ID.into(),
            number: 7,
            file: RECORDED_FILE,
            ..Generation::default()
        };
        let mut record = Some(example_record());
        let location = DirLocation {
            path_on_disk: "/".into(),
            filesystem_id: 1,
            dirs_below_mount_point: Some(Vec::new()),
        };
        let mut observed = DiskObservation {
            pool: PoolSetting { name: "fast".into(), dir: "/mnt/fast".into() },
            location: Some(location),
            disk_id: Some(DISK_ID.into()),
            generation: Some(generation),
            images: Some([(IMAGE_KEY.into(), IDLE)].into()),
            ..DiskObservation::default()
        };
        for change in changes {
            change(&mut observed, &mut record);
        }
        if let Some(record) = record {
            observed.known_disks.push(KnownDisk { id: DISK_ID.into(), record: Arc::new(record) });
        }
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

    /// A function that changes the input of one row of the test table: either the contents of the
    /// pool's directory, or the node's saved description of the disk.
    type Change = fn(&mut DiskObservation, &mut Option<DiskRecord>);

    // These changes affect the contents of the directory.
    const FILE_COPY: Change =
        |observed, _| observed.generation.as_mut().unwrap().file.time = Some(2);
    const NO_CREATION_TIME: Change =
        |observed, _| observed.generation.as_mut().unwrap().file.time = None;
    const OLDER_GENERATION: Change = |observed, _| observed.generation.as_mut().unwrap().number = 6;
    const NEWER_GENERATION: Change = |observed, _| observed.generation.as_mut().unwrap().number = 8;
    const NO_GENERATION: Change = |observed, _| observed.generation = None;
    const HALF_UNPACKED: Change = |observed, _| observed.disk_id = Some("fast-2".into());
    const NO_IMAGE: Change = |observed, _| observed.images = Some([].into());
    const NO_VOLUMES_DIR: Change = |observed, _| observed.images = None;
    const OTHER_IMAGE: Change =
        |observed, _| observed.images = Some([("volumes/two".into(), IDLE)].into());
    const SHORT_IMAGE: Change =
        |observed, _| observed.images = Some([(IMAGE_KEY.into(), ImageState::Idle(0, 100))].into());
    const OLDER_IMAGE: Change = |observed, _| {
        observed.images = Some([(IMAGE_KEY.into(), ImageState::Idle(4096, 99))].into());
    };
    const BLANK: Change = |observed, _| {
        observed.disk_id = None;
        observed.generation = None;
        observed.images = None;
    };
    const OTHER_DISK: Change = |observed, _| {
        observed.disk_id = Some("slow-1".into());
        observed.generation.as_mut().unwrap().disk = "slow-1".into();
    };

    // These changes affect the location of the directory, or confirm the directory.
    const UNMOUNTED: Change = |observed, _| {
        let dirs_below_mount_point = Some(vec!["/mnt/fast".into()]);
        observed.location = Some(DirLocation {
            path_on_disk: "/mnt/fast".into(),
            filesystem_id: 9,
            dirs_below_mount_point,
        });
    };
    const IN_A_CONTAINER: Change = |observed, _| location(observed).dirs_below_mount_point = None;
    const BIND_MOUNTED: Change = |observed, _| location(observed).path_on_disk = "/k8s".into();
    const OTHER_FILESYSTEM: Change = |observed, _| location(observed).filesystem_id = 2;
    const UNPREPARED: Change = |observed, _| observed.location = None;
    const IN_FSTAB: Change =
        |observed, _| observed.unmounted_fstab_entry = Some("/mnt/fast".into());
    const CONFIRMED: Change = |observed, _| observed.is_confirmed = true;

    // These changes affect the node's record of the disk.
    const LATE_SECOND_DISK: Change = |observed, record| {
        let record = Arc::new(record.clone().unwrap());
        observed.known_disks.push(KnownDisk { id: "slow-1".into(), record });
    };
    const NEW_NODE: Change = |_, record| *record = None;
    const WAS_BIND_MOUNTED: Change =
        |_, record| record.as_mut().unwrap().path_on_disk = "/k8s".into();
    const WAS_ON_ROOT: Change = |_, record| {
        let record = record.as_mut().unwrap();
        record.path_on_disk = "/mnt/fast".into();
        record.mount_point = Some("/".into());
    };
    const SAME_PATH: Change = |observed, record| {
        record.as_mut().unwrap().path_on_disk = location(observed).path_on_disk.clone();
    };
    const IMAGE_REMOVED: Change = |_, record| {
        let record = record.as_mut().unwrap();
        record.missing = record.images.replace([].into()).unwrap();
    };
    const OTHER_POOL: Change = |_, record| record.as_mut().unwrap().dir = "/mnt/slow".into();
    const NEVER_HAD_IMAGES: Change = |_, record| {
        let record = record.as_mut().unwrap();
        record.has_images = false;
        record.images = Some([].into());
    };
    const IMAGE_ATTACHED: Change = |_, record| {
        record.as_mut().unwrap().images = Some([(IMAGE_KEY.into(), ImageState::Attached)].into());
    };
    const IMAGE_UNFINISHED: Change = |_, record| {
        record.as_mut().unwrap().images = Some([(IMAGE_KEY.into(), ImageState::Incomplete)].into());
    };
    const MINIMAL_RECORD: Change = |_, record| {
        let record = record.as_mut().unwrap();
        record.mount_point = None;
        record.generation = 0;
        record.generation_file = None;
        record.images = None;
    };

    #[test]
    fn the_disk_check_accepts_an_up_to_date_disk_and_detects_missing_outdated_or_cloned_disks() {
        let table: &[(&str, &[Change], &str)] = &[
            ("the disk", &[], "accepted"),
            ("after a power cut", &[IMAGE_ATTACHED, NEWER_GENERATION], "accepted"),
            ("back from another node", &[NEWER_GENERATION, NO_IMAGE], "accepted"),
            ("after a reboot into another kernel", &[IMAGE_ATTACHED, NO_CREATION_TIME], "accepted"),
            ("as another pool", &[OTHER_POOL], "accepted"),
            ("on a new node", &[NEW_NODE], "accepted"),
            ("a record without a generation", &[MINIMAL_RECORD, OLDER_GENERATION], "accepted"),
            ("no generation anywhere", &[MINIMAL_RECORD, NO_GENERATION], "accepted"),
            ("a blank disk", &[BLANK], "accepted"),
            ("another disk", &[OTHER_DISK], "accepted"),
            ("a current copy", &[FILE_COPY], "accepted"),
            ("a current copy over its source", &[FILE_COPY, WAS_ON_ROOT], "accepted"),
            ("a current copy that is bound in its place", &[FILE_COPY, BIND_MOUNTED], "accepted"),
            ("a copy after a kill", &[FILE_COPY, NEWER_GENERATION], "accepted"),
            (
                "a copy without an unfinished image",
                &[FILE_COPY, IMAGE_UNFINISHED, NO_IMAGE],
                "accepted",
            ),
            ("a copy without a removed image", &[FILE_COPY, IMAGE_REMOVED, NO_IMAGE], "accepted"),
            ("moved without pods", &[FILE_COPY, IMAGE_REMOVED, OTHER_POOL], "accepted"),
            (
                "a blank disk above the pool",
                &[BIND_MOUNTED, WAS_BIND_MOUNTED, BLANK, OTHER_FILESYSTEM],
                "accepted",
            ),
            ("the disk of a cloned VM", &[OTHER_POOL, OTHER_IMAGE, NEWER_GENERATION], "cloned"),
            ("the same without images", &[OTHER_POOL, NO_IMAGE, NEWER_GENERATION], "cloned"),
            ("the start of a copy", &[OTHER_POOL, NO_IMAGE, FILE_COPY], "stale"),
            (
                "a cloned VM with fewer changes",
                &[OTHER_POOL, OTHER_IMAGE, OLDER_GENERATION],
                "cloned",
            ),
            ("a confirmed old copy", &[FILE_COPY, OLDER_GENERATION, CONFIRMED], "accepted"),
            ("a confirmed copy under the disk", &[FILE_COPY, UNMOUNTED, CONFIRMED], "accepted"),
            ("a used directory in fstab", &[IN_FSTAB], "accepted"),
            ("an old copy", &[FILE_COPY, OLDER_GENERATION], "stale"),
            ("an old copy as another pool", &[FILE_COPY, OLDER_GENERATION, OTHER_POOL], "stale"),
            ("an old copy of the blocks", &[OLDER_GENERATION], "stale"),
            ("a copy of only the images", &[NO_GENERATION], "unknown"),
            ("a backup that is being unpacked", &[HALF_UNPACKED], "unknown"),
            ("a copy that lacks an image", &[FILE_COPY, NO_IMAGE], "stale"),
            ("a copy that ran out of space", &[FILE_COPY, SHORT_IMAGE], "unknown"),
            ("a copy that was overtaken", &[FILE_COPY, OLDER_IMAGE], "unknown"),
            ("a copy from under a pod", &[FILE_COPY, IMAGE_ATTACHED], "unknown"),
            (
                "moved under a pod",
                &[FILE_COPY, IMAGE_ATTACHED, IMAGE_REMOVED, OTHER_POOL],
                "unknown",
            ),
            ("the mount point", &[UNMOUNTED, BLANK, UNPREPARED], "missing"),
            ("the mount point of dataDir", &[UNMOUNTED, BLANK], "missing"),
            ("the same in a container", &[UNMOUNTED, BLANK, IN_A_CONTAINER], "missing"),
            ("the same for an unused disk", &[UNMOUNTED, BLANK, NEVER_HAD_IMAGES], "missing"),
            (
                "the same for an unused bind mount",
                &[UNMOUNTED, BLANK, NEVER_HAD_IMAGES, WAS_BIND_MOUNTED],
                "missing",
            ),
            ("the same although confirmed", &[UNMOUNTED, BLANK, CONFIRMED], "missing"),
            ("an empty disk over the images", &[BLANK, WAS_ON_ROOT], "missing"),
            ("moved away", &[BIND_MOUNTED, WAS_BIND_MOUNTED, BLANK], "missing"),
            ("its volumes moved away", &[NO_VOLUMES_DIR], "missing"),
            ("old files under a late disk", &[NEW_NODE, UNMOUNTED, IN_FSTAB], "missing"),
            ("a late bind mount of the same path", &[UNMOUNTED, BLANK, SAME_PATH], "missing"),
            ("a copy under the disk", &[FILE_COPY, UNMOUNTED], "missing"),
            (
                "a copy under a bind mount",
                &[FILE_COPY, OLDER_GENERATION, UNMOUNTED, WAS_BIND_MOUNTED],
                "missing",
            ),
            (
                "the same in a container",
                &[FILE_COPY, OLDER_GENERATION, UNMOUNTED, WAS_BIND_MOUNTED, IN_A_CONTAINER],
                "stale",
            ),
            ("the same with a minimal record", &[FILE_COPY, UNMOUNTED, MINIMAL_RECORD], "missing"),
            (
                "the old files of another pool's disk under a late disk",
                &[LATE_SECOND_DISK, OTHER_POOL, FILE_COPY, OTHER_IMAGE, UNMOUNTED],
                "missing",
            ),
            ("a late disk on a new node", &[NEW_NODE, UNMOUNTED, BLANK, IN_FSTAB], "missing"),
            ("a pool of other nodes", &[NEW_NODE, BLANK, UNPREPARED], "absent"),
        ];
        for (name, changes, expected) in table {
            assert_eq!(verdict_after(changes), *expected, "{name}");
        }
    }
}
