//! Finds the copies of images to which `move-volumes` must not move a volume.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster_state::{ClusterState, LocatedImage, NodeDriver};
use super::object::{ApiObject, ObjectKind, image_name};
use crate::images::SizeAndTime;

/// The reason for each copy that may differ from the old node's image, by the node and the pool of
/// the copy, and then by the image's name.
#[derive(Default)]
pub(super) struct Refusals<'a>(BTreeMap<(&'a str, &'a str), BTreeMap<&'a str, String>>);

impl<'a> Refusals<'a> {
    pub(super) fn find(
        cluster: &ClusterState,
        old_driver: &NodeDriver,
        images: &BTreeMap<&'a str, Vec<LocatedImage<'a>>>,
    ) -> Self {
        // After an earlier run has moved a PV, its pod may have changed the image.
        let ids_in_use: BTreeSet<_> =
            cluster.of_this_driver(ObjectKind::Pv).map(ApiObject::handle).collect();
        let mut refusals = Self::default();
        for (name, copies) in images {
            for copy in copies.iter().filter(|copy| !ids_in_use.contains(&*copy.image.id)) {
                if let Err(reason) = check_is_current(*copy, old_driver) {
                    let pool = (copy.pod.node.as_str(), copy.image.pool.as_str());
                    refusals.0.entry(pool).or_default().insert(name, reason);
                }
            }
        }
        refusals
    }

    /// Fails if this copy or another image of its pool is refused. The user would repeat the copy of
    /// that pool, which would overwrite the volumes that have moved.
    pub(super) fn check(&self, copy: LocatedImage<'_>) -> Result<(), String> {
        let Some(reasons) = self.0.get(&(&copy.pod.node, &copy.image.pool)) else { return Ok(()) };
        if let Some(reason) = reasons.get(image_name(&copy.image.id)) {
            return Err(reason.clone());
        }
        let Some((other, reason)) = reasons.first_key_value() else { return Ok(()) };
        Err(format!("{} has a doubtful copy of {other}: {reason}", copy.describe_location()))
    }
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
        let command = match &original.missing_disk {
            Some(disk) => format!("forget-disk {disk}"),
            None => format!("confirm-disk {}", original.pool),
        };
        return Err(format!(
            "its image in {location} {reason}; mount the disk of pool {} of {} there, or copy the \
             image again with its time, as `rsync -a` does; if that disk is lost, run \
             `csi-driver-loop {command}` in the pod {} to accept the copy",
            original.pool, old_pod.node, old_pod.name
        ));
    }
    Ok(())
}
