//! Holds the input of a recovery plan: the API objects, and the images that each node reports.

use std::collections::{BTreeMap, HashMap};

use anyhow::ensure;
use serde::Deserialize;
use serde_json::{Value, json};

use super::object::{ApiObject, ObjectKey, ObjectKind, image_name};

/// The label of a ConfigMap that stores a PV while `move-volumes` deletes and recreates that PV.
pub(super) const MOVE_LABEL: &str = "csi-identity/moving-volume";
/// The key of the PV in that ConfigMap.
pub(super) const MOVE_DATA: &str = "volume.json";

/// The API objects of a cluster and the images on its nodes, from which a command computes its
/// plan.
#[derive(Clone, Default)]
pub(super) struct ClusterState {
    /// The name of the CSI driver whose objects the command may change.
    pub(super) driver: String,
    pub(super) objects: BTreeMap<ObjectKey, ApiObject>,
    pub(super) has_snapshot_api: bool,
    /// The driver pods that have listed their images. The list includes all installations of
    /// csi-driver-loop, because a disk can move between installations.
    pub(super) drivers: Vec<NodeDriver>,
    /// The nodes that may have images but could not list them, each with the reason.
    pub(super) unreachable: BTreeMap<String, String>,
}

/// The driver pod of one installation on one node, with the images that the pod has listed.
#[derive(Clone)]
pub(super) struct NodeDriver {
    pub(super) pod: DriverPod,
    pub(super) listing: Listing,
}

/// A pod that runs csi-driver-loop.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DriverPod {
    /// The name of the CSI driver, which identifies the installation.
    pub(super) driver: String,
    pub(super) node: String,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) container: String,
    /// Its arguments `--data-dir` and `--pool`.
    pub(super) pools: Vec<String>,
}

/// The images and missing disks of one node, as `csi-driver-loop list -o json` prints them.
#[derive(Clone, Default, Deserialize)]
pub(super) struct Listing {
    pub(super) node: String,
    pub(super) images: Vec<ListedImage>,
    pub(super) missing_disks: Vec<MissingDisk>,
    pub(super) unreadable_pools: Vec<String>,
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
    /// The filesystem in the image, or `None` for a raw block volume.
    pub(super) fs: Option<String>,
    pub(super) thin: bool,
    /// Whether the volume was created for ReadWriteOncePod.
    #[serde(default)]
    pub(super) single_pod: bool,
    /// The mount options of the volume's StorageClass, or `None` if the image does not record them.
    pub(super) mount_options: Option<Vec<String>>,
    /// The creation time of the image, in seconds since 1970.
    pub(super) created: Option<u64>,
    /// The PVC or VolumeSnapshot, as `namespace/name`.
    pub(super) claim: Option<String>,
}

/// A disk that has images according to a node's records, but that no pool of the node can use.
#[derive(Clone, Deserialize)]
pub(super) struct MissingDisk {
    pub(super) id: String,
    pub(super) pool: String,
    /// The IDs of the images on the disk, or `None` if the node has not recorded them.
    pub(super) images: Option<Vec<String>>,
}

/// A volume or snapshot image, together with the driver pod that has listed it.
#[derive(Clone, Copy)]
pub(super) struct LocatedImage<'a> {
    pub(super) pod: &'a DriverPod,
    pub(super) image: &'a ListedImage,
}

impl ClusterState {
    pub(super) fn get(&self, key: &ObjectKey) -> Option<&ApiObject> {
        self.objects.get(key)
    }

    /// Returns all API objects of one kind, sorted by namespace and name.
    pub(super) fn all(&self, kind: ObjectKind) -> impl Iterator<Item = &ApiObject> {
        let rest = self.objects.range(kind.key("", "")..).map(|(_, object)| object);
        rest.take_while(move |object| object.kind == kind)
    }

    /// Returns the PVs, VolumeSnapshotContents or classes that belong to the selected CSI driver.
    pub(super) fn of_this_driver(&self, kind: ObjectKind) -> impl Iterator<Item = &ApiObject> {
        self.all(kind).filter(|object| object.driver() == self.driver)
    }

    pub(super) fn has_node(&self, name: &str) -> bool {
        self.objects.contains_key(&ObjectKind::Node.key("", name))
    }

    /// Returns the pod and the image list of the selected CSI driver on a node.
    pub(super) fn driver_on(&self, node: &str) -> Option<&NodeDriver> {
        self.drivers.iter().find(|it| it.pod.node == node && it.pod.driver == self.driver)
    }

    /// All images by their names. A name has several images if somebody has copied the files.
    pub(super) fn images(&self) -> BTreeMap<&str, Vec<LocatedImage<'_>>> {
        let mut images = BTreeMap::<_, Vec<_>>::new();
        for NodeDriver { pod, listing } in &self.drivers {
            for image in &listing.images {
                images.entry(image_name(&image.id)).or_default().push(LocatedImage { pod, image });
            }
        }
        images
    }

    /// The PVC or VolumeSnapshot of a PV or VolumeSnapshotContent, but not a newer one of that name.
    pub(super) fn bound_object(&self, object: &ApiObject) -> Option<&ApiObject> {
        let (key, uid) = object.user();
        self.get(&key).filter(|user| match uid {
            "" => ["/spec/volumeName", "/spec/source/volumeSnapshotContentName"]
                .iter()
                .any(|pointer| user.text(pointer) == object.name()),
            // A surplus PV keeps the UID of a PVC that is bound to another PV.
            uid => {
                user.uid() == uid && ["", object.name()].contains(&user.text("/spec/volumeName"))
            }
        })
    }

    /// Returns the pods that use a PVC and are assigned to a node.
    pub(super) fn pods_using<'a>(
        &'a self,
        pvc: &'a ApiObject,
    ) -> impl Iterator<Item = &'a ApiObject> {
        let namespace = pvc.text("/metadata/namespace");
        let rest = self.objects.range(ObjectKind::Pod.key(namespace, "")..);
        let pods = rest
            .take_while(move |(key, _)| key.kind == ObjectKind::Pod && key.namespace == namespace);
        pods.map(|(_, pod)| pod).filter(|pod| {
            let is_pvc = |volume: &Value| match volume["name"].as_str() {
                Some(name) if volume["ephemeral"].is_object() => {
                    pvc.name() == format!("{}-{name}", pod.name())
                }
                _ => volume["persistentVolumeClaim"]["claimName"] == pvc.name(),
            };
            !pod.text("/spec/nodeName").is_empty() && pod.items("/spec/volumes").iter().any(is_pvc)
        })
    }

    /// The ConfigMaps of interrupted moves, each with the PV as it was before the move.
    pub(super) fn interrupted_moves(&self) -> impl Iterator<Item = (&ApiObject, ApiObject)> {
        self.all(ObjectKind::ConfigMap).filter_map(|record| {
            let json = serde_json::from_str(record.json["data"][MOVE_DATA].as_str()?).ok()?;
            let pv = ApiObject { kind: ObjectKind::Pv, json };
            (pv.driver() == self.driver).then_some((record, pv))
        })
    }

    /// The PVs and VolumeSnapshotContents of all drivers, by the names of their images.
    pub(super) fn owners(&self) -> HashMap<String, &ApiObject> {
        let objects = self.all(ObjectKind::Pv).chain(self.all(ObjectKind::SnapshotContent));
        objects.map(|object| (object.image_name(), object)).collect()
    }

    /// Fails if one of the chosen nodes did not respond.
    pub(super) fn check_reachable(&self, is_chosen: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        let nodes = self.unreachable.iter().filter(|(node, _)| is_chosen(node));
        let lines = String::from_iter(nodes.map(|(node, why)| format!("\n  {node}: {why}")));
        ensure!(
            lines.is_empty(),
            "cannot list the images of these nodes:{lines}\nwait for their drivers; if a node is \
            permanently lost, run `kubectl delete node NAME` first"
        );
        Ok(())
    }

    /// Fails if one of the chosen nodes may have images that it did not list.
    pub(super) fn check_readable(&self, is_chosen: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        self.check_reachable(&is_chosen)?;
        let mut lines = String::new();
        for NodeDriver { pod, listing } in self.drivers.iter().filter(|it| is_chosen(&it.pod.node))
        {
            let pools = listing.unreadable_pools.iter();
            lines.extend(pools.map(|pool| format!("\n  {}: pool {pool}", pod.node)));
        }
        ensure!(
            lines.is_empty(),
            "these pools may have images, but cannot be read:{lines}\n`csi-driver-loop list` on the \
             node shows the reason; if a disk is dead, remove it from /etc/fstab and unmount it first"
        );
        Ok(())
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
    pub(super) fn may_have(&self, name: &str) -> bool {
        self.images.as_ref().is_none_or(|ids| ids.iter().any(|id| image_name(id) == name))
    }
}

impl LocatedImage<'_> {
    pub(super) fn place(&self) -> String {
        format!("pool {} of {}", self.image.pool, self.pod.node)
    }

    /// The one image that an object can point to, or why there is none.
    pub(super) fn only(copies: &[Self], driver: &str) -> Result<Self, String> {
        match copies {
            [one] if one.pod.driver != driver => Err(format!(
                "its image in {} belongs to the driver {}",
                one.place(),
                one.pod.driver
            )),
            [one] if one.image.damaged => Err(format!(
                "the .json file of its image in {} is missing or damaged; repair the file first",
                one.place()
            )),
            [one] => Ok(*one),
            _ => {
                let places = Vec::from_iter(copies.iter().map(Self::place)).join(" and in ");
                Err(format!("its image is in {places}; remove the outdated copy first"))
            }
        }
    }
}
