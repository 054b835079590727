//! Holds the input of a recovery plan: the API objects, and the images that each node reports.

use std::collections::{BTreeMap, HashMap};

use anyhow::ensure;
use serde::Deserialize;
use serde_json::{Value, json};

use super::object::{ApiObject, ObjectKey, ObjectKind, image_name};
use crate::disk_check::moved_copy::{AbsentImage, MovedGeneration};

/// The label of the ConfigMap in which the command `move-volumes` keeps a copy of a PV while it
/// deletes and recreates that PV.
pub(super) const MOVE_LABEL: &str = "csi-identity/moving-volume";
/// The key under which the command `move-volumes` stores the JSON of a PV in a ConfigMap.
pub(super) const MOVE_DATA_KEY: &str = "volume.json";

/// The API objects of a cluster and the volume and snapshot images on its nodes. From this input, a
/// recovery command such as `move-volumes` computes its changes.
#[derive(Clone, Default)]
pub(super) struct ClusterState {
    /// The name of the CSI driver whose PVs and snapshots the recovery command may change.
    pub(super) driver: String,
    pub(super) objects: BTreeMap<ObjectKey, ApiObject>,
    pub(super) has_snapshot_api: bool,
    /// The driver pods that have reported their volume and snapshot images. The list covers all
    /// installations of csi-driver-loop in the cluster, because a disk can move between
    /// installations.
    pub(super) drivers: Vec<NodeDriver>,
    /// The nodes whose driver pod could not be asked for its volume and snapshot images. The key is
    /// the node's name, and the value is the reason.
    pub(super) unreachable: BTreeMap<String, String>,
}

/// One pod of csi-driver-loop, with the volume and snapshot images that the pod has reported for
/// its node.
#[derive(Clone)]
pub(super) struct NodeDriver {
    pub(super) pod: DriverPod,
    pub(super) listing: Listing,
}

/// A pod that runs csi-driver-loop.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DriverPod {
    /// The CSI driver name of this pod. Each installation of csi-driver-loop in a cluster has its
    /// own name.
    pub(super) driver: String,
    pub(super) node: String,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) container: String,
    /// The `--data-dir` and `--pool` arguments of the driver's container.
    pub(super) pool_flags: Vec<String>,
}

/// The images and missing disks of one node, as `csi-driver-loop list -o json` prints them.
#[derive(Clone, Default, Deserialize)]
pub(super) struct Listing {
    pub(super) node: String,
    pub(super) images: Vec<ListedImage>,
    pub(super) missing_disks: Vec<MissingDisk>,
    /// The recorded images that the node lacks, or `None` if its driver is too old to list them.
    pub(super) absent_images: Option<Vec<AbsentImage>>,
    pub(super) unreadable_pools: Vec<String>,
    /// The state and its reason for each pool that the driver would not use, as `stale: ...`.
    #[serde(default)]
    pub(super) pool_faults: BTreeMap<String, String>,
}

/// One volume or snapshot in the output of `csi-driver-loop list -o json`.
#[derive(Clone, Default, Deserialize)]
pub(super) struct ListedImage {
    pub(super) id: String,
    pub(super) pool: String,
    /// The kind of the image: `volume` or `snapshot`.
    pub(super) kind: String,
    pub(super) size: u64,
    pub(super) damaged: bool,
    /// Whether the image is shorter than the size in its metadata file.
    #[serde(default)]
    pub(super) truncated: bool,
    /// The filesystem in the image, or `None` for a raw block volume.
    pub(super) fs: Option<String>,
    pub(super) thin: bool,
    /// Whether the volume was created for ReadWriteOncePod.
    #[serde(default)]
    pub(super) single_pod: bool,
    /// The mount options of the volume's StorageClass, or `None` if the image's metadata file does
    /// not have them.
    pub(super) mount_options: Option<Vec<String>>,
    /// The creation time of the image, in seconds since 1970.
    pub(super) created: Option<u64>,
    /// The modification time of the image file in seconds since 1970, or `None` if the driver is
    /// too old to list it.
    pub(super) modified: Option<i64>,
    /// The change counter with which the image's disk has arrived on its node, if it had one.
    pub(super) arrived_with: Option<MovedGeneration>,
    /// The PVC or VolumeSnapshot of the image, as `namespace/name`.
    #[serde(rename = "claim")]
    pub(super) created_for: Option<String>,
}

/// A disk that had images when its node last used it, but that no pool of the node can use now, for
/// example because the disk is not mounted.
#[derive(Clone, Deserialize)]
pub(super) struct MissingDisk {
    pub(super) id: String,
    pub(super) pool: String,
    /// The CSI IDs of the images on the missing disk, or `None` if the node has saved no list of
    /// these images.
    pub(super) images: Option<Vec<String>>,
}

/// A volume or snapshot image, together with the driver pod that has listed it.
#[derive(Clone, Copy)]
pub(super) struct LocatedImage<'a> {
    pub(super) pod: &'a DriverPod,
    pub(super) image: &'a ListedImage,
}

/// A PV that the command `move-volumes` has saved in a ConfigMap before the command was
/// interrupted.
pub(super) struct InterruptedMove<'a> {
    pub(super) config_map: &'a ApiObject,
    /// The PV as it was before the command `move-volumes` began to replace it.
    pub(super) pv: ApiObject,
}

impl ClusterState {
    pub(super) fn get(&self, key: &ObjectKey) -> Option<&ApiObject> {
        self.objects.get(key)
    }

    /// Returns all API objects of one kind, sorted by namespace and name.
    pub(super) fn all(&self, kind: ObjectKind) -> impl Iterator<Item = &ApiObject> {
        let from_first = self.objects.range(kind.key("", "")..).map(|(_, object)| object);
        from_first.take_while(move |object| object.kind == kind)
    }

    /// Returns the objects of one kind that belong to the CSI driver `self.driver`. The kind is PV,
    /// VolumeSnapshotContent, StorageClass or VolumeSnapshotClass.
    pub(super) fn of_this_driver(&self, kind: ObjectKind) -> impl Iterator<Item = &ApiObject> {
        self.all(kind).filter(|object| object.driver() == self.driver)
    }

    pub(super) fn has_node(&self, name: &str) -> bool {
        self.objects.contains_key(&ObjectKind::Node.key("", name))
    }

    /// Returns the pod of the CSI driver `self.driver` on a node, with the images that the pod has
    /// reported. Returns `None` if no pod on that node has reported its images.
    pub(super) fn driver_on(&self, node: &str) -> Option<&NodeDriver> {
        self.drivers
            .iter()
            .find(|driver| driver.pod.node == node && driver.pod.driver == self.driver)
    }

    /// Returns the images of all nodes, grouped by image name. A name has several images if
    /// somebody has copied the files.
    pub(super) fn images_by_name(&self) -> BTreeMap<&str, Vec<LocatedImage<'_>>> {
        let mut images = BTreeMap::<_, Vec<_>>::new();
        for NodeDriver { pod, listing } in &self.drivers {
            for image in &listing.images {
                images.entry(image_name(&image.id)).or_default().push(LocatedImage { pod, image });
            }
        }
        images
    }

    /// Returns the PVC that is bound to a PV, or the VolumeSnapshot that is bound to a
    /// VolumeSnapshotContent. A newer object with the same name does not count.
    pub(super) fn bound_object(&self, pv_or_content: &ApiObject) -> Option<&ApiObject> {
        let binding = pv_or_content.binding();
        let bound = self.get(&binding.key)?;
        let name = pv_or_content.name();
        let volume_name = bound.string_at("/spec/volumeName");
        let is_bound = if binding.uid.is_empty() {
            volume_name == name || bound.string_at("/spec/source/volumeSnapshotContentName") == name
        } else {
            // A surplus PV keeps the UID of a PVC that is bound to another PV.
            bound.uid() == binding.uid && (volume_name.is_empty() || volume_name == name)
        };
        is_bound.then_some(bound)
    }

    /// Returns the pods that use a PVC and are assigned to a node.
    pub(super) fn pods_using<'a>(
        &'a self,
        pvc: &'a ApiObject,
    ) -> impl Iterator<Item = &'a ApiObject> {
        let namespace = pvc.string_at("/metadata/namespace");
        let pods_in_namespace = self
            .objects
            .range(ObjectKind::Pod.key(namespace, "")..)
            .take_while(move |(key, _)| key.kind == ObjectKind::Pod && key.namespace == namespace)
            .map(|(_, pod)| pod);
        pods_in_namespace
            .filter(|pod| !pod.string_at("/spec/nodeName").is_empty() && uses_pvc(pod, pvc.name()))
    }

    /// Returns the PVs that the command `move-volumes` has saved in ConfigMaps before it was
    /// interrupted. The result has only PVs of the CSI driver `self.driver`.
    pub(super) fn interrupted_moves(&self) -> impl Iterator<Item = InterruptedMove<'_>> {
        self.all(ObjectKind::ConfigMap).filter_map(|config_map| {
            let text = config_map.json["data"][MOVE_DATA_KEY].as_str()?;
            let pv = ApiObject { kind: ObjectKind::Pv, json: serde_json::from_str(text).ok()? };
            (pv.driver() == self.driver).then_some(InterruptedMove { config_map, pv })
        })
    }

    /// Returns the PVs and VolumeSnapshotContents of all CSI drivers, by the names of their images.
    pub(super) fn owners_by_image_name(&self) -> HashMap<String, &ApiObject> {
        let objects = self.all(ObjectKind::Pv).chain(self.all(ObjectKind::SnapshotContent));
        objects.map(|object| (object.image_name(), object)).collect()
    }

    /// Fails if the driver pod of a node could not be asked for its images. The check covers only
    /// the nodes for whose name `is_chosen` returns true.
    fn check_reachable(&self, is_chosen: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        let nodes = self.unreachable.iter().filter(|(node, _)| is_chosen(node));
        let lines = String::from_iter(nodes.map(|(node, reason)| format!("\n  {node}: {reason}")));
        ensure!(
            lines.is_empty(),
            "cannot list the images of these nodes:{lines}\nwait for their drivers; if a node is \
            permanently lost, run `kubectl delete node NAME` first"
        );
        Ok(())
    }

    /// Fails if the list of a node's images may be incomplete, because the node's driver pod is
    /// unreachable or one of its pools cannot be read. The check covers only the nodes for whose
    /// name `is_chosen` returns true.
    pub(super) fn check_all_images_listed(
        &self,
        is_chosen: impl Fn(&str) -> bool,
    ) -> anyhow::Result<()> {
        self.check_reachable(&is_chosen)?;
        let mut lines = String::new();
        for NodeDriver { pod, listing } in &self.drivers {
            if is_chosen(&pod.node) {
                let pools = listing.unreadable_pools.iter();
                lines.extend(pools.map(|pool| format!("\n  {}: pool {pool}", pod.node)));
            }
        }
        ensure!(
            lines.is_empty(),
            "these pools may have images, but cannot be read:{lines}\n`csi-driver-loop list` on the \
             node shows the reason; if a disk is dead, remove it from /etc/fstab and unmount it first"
        );
        Ok(())
    }

    /// Returns a description of each pool that may have images, but has not listed them.
    pub(super) fn describe_unreadable_pools(&self) -> Vec<String> {
        let mut descriptions = Vec::new();
        for NodeDriver { pod, listing } in &self.drivers {
            for pool in &listing.unreadable_pools {
                let unknown = "unreadable; `csi-driver-loop list` shows the reason";
                let fault = listing.pool_faults.get(pool).map_or(unknown, String::as_str);
                let location = format!("pool {pool} of {} (pod {})", pod.node, pod.name);
                descriptions.push(format!("{location}, which is {fault}"));
            }
        }
        descriptions
    }

    /// Returns the `nodeAffinity` of a PV whose image is on the given node.
    pub(super) fn node_affinity(&self, node: &str) -> Value {
        // The driver derives its key in the same way. The prefix of a topology key has at most 63
        // characters.
        let prefix = if self.driver.len() <= 54 { "topology." } else { "" };
        let key = format!("{prefix}{}/node", self.driver.to_lowercase());
        let term = json!({"matchExpressions": [{"key": key, "operator": "In", "values": [node]}]});
        json!({"required": {"nodeSelectorTerms": [term]}})
    }
}

impl MissingDisk {
    /// Returns whether the missing disk may contain an image with the given name.
    pub(super) fn may_have_image(&self, name: &str) -> bool {
        self.images.as_ref().is_none_or(|ids| ids.iter().any(|id| image_name(id) == name))
    }
}

impl LocatedImage<'_> {
    /// Returns a text that names the pool and the node of the image, for messages.
    pub(super) fn describe_location(&self) -> String {
        format!("pool {} of {}", self.image.pool, self.pod.node)
    }

    /// Returns the only element of `copies`, which lists all places where one image was found.
    /// Fails with a message if there are several places, if the image is damaged, or if it belongs
    /// to another CSI driver than `driver`.
    pub(super) fn single_usable_copy(copies: &[Self], driver: &str) -> Result<Self, String> {
        let [copy] = copies else {
            let locations = Vec::from_iter(copies.iter().map(Self::describe_location));
            let locations = locations.join(" and in ");
            return Err(format!(
                "its image is in {locations}; move the files of one copy to another directory, and \
                 delete nothing until a pod has shown the right data"
            ));
        };
        if copy.pod.driver != driver {
            return Err(format!(
                "its image in {} belongs to the driver {}",
                copy.describe_location(),
                copy.pod.driver
            ));
        }
        if copy.image.damaged {
            return Err(format!(
                "the .json file of its image in {} is missing or damaged; repair the file first",
                copy.describe_location()
            ));
        }
        Ok(*copy)
    }
}

/// Returns whether a pod uses the PVC with the given name, directly or as an ephemeral volume.
fn uses_pvc(pod: &ApiObject, pvc_name: &str) -> bool {
    pod.array_at("/spec/volumes").iter().any(|volume| match volume["name"].as_str() {
        Some(name) if volume["ephemeral"].is_object() => {
            pvc_name == format!("{}-{name}", pod.name())
        }
        _ => volume["persistentVolumeClaim"]["claimName"] == pvc_name,
    })
}
