//! Finds the pools to which `move-volumes` must not move a volume.
//!
//! A pool moves whole, or not at all. If one of its images is doubtful or missing, the user will
//! repeat the copy of the pool, which would overwrite the volumes that have moved.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster_state::{ClusterState, DriverPod, ListedImage, LocatedImage, NodeDriver};
use super::object::{ApiObject, ObjectKind, image_name};
use crate::disk_check::moved_copy::AbsentImage;
use crate::images::SizeAndTime;

/// The names of a node and of one of its pools.
type PoolKey<'a> = (&'a str, &'a str);

/// The reasons for which pools may be incomplete or outdated copies of the old node's disks.
#[derive(Default)]
pub(super) struct Refusals<'a> {
    /// The reason for each copy that may differ from the old node's image, by the image's name.
    doubtful: BTreeMap<PoolKey<'a>, BTreeMap<&'a str, String>>,
    /// What each pool lacks, with the advice for the user.
    incomplete: BTreeMap<PoolKey<'a>, String>,
}

/// Where the image of a PV or snapshot was on the old node.
#[derive(Clone, Copy)]
enum Origin<'a> {
    /// The driver in this pod has recorded the image, and no longer has it.
    Recorded(&'a DriverPod, &'a AbsentImage),
    /// The old node is deleted, so only the image's ID names its disk. `disk` is the ID without the
    /// image's name.
    DeletedNode { node: &'a str, disk: &'a str },
}

impl<'a> Refusals<'a> {
    /// Checks all copies. `objects` are the PVs and snapshots that still point to the old node.
    pub(super) fn find(
        cluster: &ClusterState,
        old_driver: Option<&NodeDriver>,
        objects: &[&ApiObject],
        images: &BTreeMap<&'a str, Vec<LocatedImage<'a>>>,
    ) -> Self {
        let mut refusals = Self::default();
        if let Some(old_driver) = old_driver {
            refusals.add_doubtful(cluster, old_driver, images);
        }
        refusals.add_incomplete(old_driver, objects, images);
        refusals
    }

    /// Returns the copy to which a PV or snapshot can move. Fails if the pool of that copy is
    /// refused, if the copy is incomplete, or if it is not the only copy.
    pub(super) fn choose_target<'b>(
        &self,
        copies: &[LocatedImage<'b>],
        driver: &str,
    ) -> Result<LocatedImage<'b>, String> {
        if let [copy] = copies {
            self.check(*copy)?;
            if copy.image.damaged || copy.image.truncated {
                let missing = describe_missing_part(copy.image);
                return Err(format!("{} lacks {missing}", copy.describe_location()));
            }
        }
        LocatedImage::single_usable_copy(copies, driver)
    }

    /// Fails if the pool of this copy is refused.
    pub(super) fn check(&self, copy: LocatedImage<'_>) -> Result<(), String> {
        let location = copy.describe_location();
        if let Some(reasons) = self.doubtful.get(&pool_key(copy)) {
            if let Some(reason) = reasons.get(image_name(&copy.image.id)) {
                return Err(reason.clone());
            }
            if let Some((other, reason)) = reasons.first_key_value() {
                return Err(format!("{location} has a doubtful copy of {other}: {reason}"));
            }
        }
        match self.incomplete.get(&pool_key(copy)) {
            Some(missing) => Err(format!("{location} lacks {missing}")),
            None => Ok(()),
        }
    }

    fn add_doubtful(
        &mut self,
        cluster: &ClusterState,
        old_driver: &NodeDriver,
        images: &BTreeMap<&'a str, Vec<LocatedImage<'a>>>,
    ) {
        // After an earlier run has moved a PV, its pod may have changed the image.
        let ids_in_use: BTreeSet<_> =
            cluster.of_this_driver(ObjectKind::Pv).map(ApiObject::handle).collect();
        for (name, copies) in images {
            for copy in copies.iter().filter(|copy| !ids_in_use.contains(&*copy.image.id)) {
                if let Err(reason) = check_is_current(*copy, old_driver) {
                    self.doubtful.entry(pool_key(*copy)).or_default().insert(name, reason);
                }
            }
        }
    }

    /// Refuses each pool that has copies from a disk, if no node has both complete files of another
    /// image of that disk.
    ///
    /// It ignores images that are not in `objects`, because a volume that an earlier run has moved
    /// may have been deleted since.
    fn add_incomplete(
        &mut self,
        old_driver: Option<&NodeDriver>,
        objects: &[&ApiObject],
        images: &BTreeMap<&'a str, Vec<LocatedImage<'a>>>,
    ) {
        let mut missing_by_disk = BTreeMap::<_, Vec<_>>::new();
        let mut copied = Vec::new();
        for object in objects {
            let Some(origin) = Origin::find(object, old_driver) else { continue };
            let name = image_name(object.handle());
            let copies = images.get(name).map_or(&[][..], Vec::as_slice);
            if copies.iter().all(|copy| copy.image.damaged || copy.image.truncated) {
                let partial_copy = copies.first().map(|copy| copy.image);
                missing_by_disk.entry(origin.disk()).or_default().push((name, partial_copy));
            }
            copied.extend(copies.iter().map(|copy| (origin, *copy)));
        }
        for (origin, copy) in copied {
            // If the disk itself has moved, there is no copy to repeat.
            let is_own_disk = matches!(origin, Origin::Recorded(_, original)
                if original.is_own_disk(copy.image.arrived_with.as_ref()));
            if !is_own_disk && let Some(missing) = missing_by_disk.get(&origin.disk()) {
                let describe = || match missing[0] {
                    (_, Some(partial_copy)) => describe_missing_part(partial_copy),
                    (name, None) => origin.describe_missing(name, missing.len()),
                };
                self.incomplete.entry(pool_key(copy)).or_insert_with(describe);
            }
        }
    }
}

impl<'a> Origin<'a> {
    /// Returns `None` for an unfinished snapshot, and if the old node still has the image or has
    /// forgotten it.
    fn find(object: &'a ApiObject, old_driver: Option<&'a NodeDriver>) -> Option<Self> {
        let (disk, name) = object.handle().rsplit_once('/')?;
        let Some(NodeDriver { pod, listing }) = old_driver else {
            return Some(Self::DeletedNode { node: object.node(), disk });
        };
        let original = listing.absent_images.iter().flatten().find(|image| image.name == name)?;
        Some(Self::Recorded(pod, original))
    }

    /// Returns a text that is the same for all images of one disk.
    fn disk(self) -> &'a str {
        match self {
            Self::Recorded(_, original) => original.missing_disk.as_ref().unwrap_or(&original.pool),
            Self::DeletedNode { disk, .. } => disk,
        }
    }

    /// Says that a pool lacks the image `name`, and how the user can go on. `count` is the number of
    /// missing images of this disk, all of which the advice for a lost image gives up.
    fn describe_missing(self, name: &str, count: usize) -> String {
        let way_on = match self {
            Self::Recorded(pod, original) => advice_to_accept(pod, original),
            Self::DeletedNode { node, .. } => format!(
                "mount or copy the other disks of {node} that still work, and run \
                 `csi-driver-loop delete-lost-volumes --node {node}` first"
            ),
        };
        let files = ".img and .json files with their times, as `rsync -a --sparse` does";
        if count == 1 {
            return format!("the image {name}; copy its {files}; if that image is lost, {way_on}");
        }
        format!(
            "{count} images, such as {name}; copy their {files}; only if all {count} are lost, {way_on}"
        )
    }
}

/// Says what a pool lacks of a damaged or truncated image, and how the user can go on.
fn describe_missing_part(image: &ListedImage) -> String {
    let name = image_name(&image.id);
    if image.truncated {
        return format!(
            "the end of {name}.img; copy that file again with `rsync -a --sparse`; if its original \
             is lost, restore a backup or remove the image, as docs/guides/loop-disks.md shows"
        );
    }
    format!(
        "a readable {name}.json; if this pool is a copy, copy that file and {name}.img, which may be \
         truncated, again from the original with `rsync -a --sparse`; otherwise, or if the original is \
         lost, repair the .json file as docs/guides/loop-troubleshooting.md#repair-a-volume shows"
    )
}

fn pool_key(copy: LocatedImage<'_>) -> PoolKey<'_> {
    (&copy.pod.node, &copy.image.pool)
}

/// Names the command that makes the old node drop its record of `original`.
fn advice_to_accept(old_pod: &DriverPod, original: &AbsentImage) -> String {
    let command = match &original.missing_disk {
        Some(disk) => format!("forget-disk {disk}"),
        None => format!("confirm-disk {}", original.pool),
    };
    format!("run `csi-driver-loop {command}` in the pod {} to accept the copy", old_pod.name)
}

/// Fails if a copy of an image may differ from the image that the node of `old_driver` had.
fn check_is_current(copy: LocatedImage<'_>, old_driver: &NodeDriver) -> Result<(), String> {
    let NodeDriver { pod: old_pod, listing } = old_driver;
    let location = copy.describe_location();
    let (Some(absent_images), Some(modified)) = (&listing.absent_images, copy.image.modified)
    else {
        return Err(format!(
            "cannot tell whether its image in {location} is up to date; the drivers on both nodes \
             need the same version as this command"
        ));
    };
    let name = image_name(&copy.image.id);
    let size_and_time = SizeAndTime { size: copy.image.size, modified };
    for original in absent_images.iter().filter(|original| original.name == name) {
        let generation = copy.image.arrived_with.as_ref();
        let Some(reason) = original.outdated_reason(size_and_time, generation) else { continue };
        return Err(format!(
            "its image in {location} {reason}; mount the disk of pool {} of {} there, or copy the \
             image again with its time, as `rsync -a --sparse` does; if that disk is lost, {}",
            original.pool,
            old_pod.node,
            advice_to_accept(old_pod, original)
        ));
    }
    Ok(())
}
