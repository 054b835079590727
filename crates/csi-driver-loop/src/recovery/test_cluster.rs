//! Builds simulated clusters, and applies plans to them, for the tests of the recovery commands.

use serde_json::{Value, json};

use super::cluster_state::{
    ClusterState, DriverPod, ListedImage, Listing, MissingDisk, NodeDriver,
};
use super::object::{ApiObject, ObjectKey, ObjectKind, image_name};
use super::plan::{Plan, Step};

pub(super) const DRIVER: &str = "loop.csi.internal";

/// A function that changes the simulated cluster for one row of a table-driven test.
pub(super) type StateEdit = fn(&mut ClusterState);

/// Returns a cluster with the given nodes. Each node has a driver pod, and no images.
pub(super) fn cluster_with_nodes(nodes: &[&str]) -> ClusterState {
    let mut cluster =
        ClusterState { driver: DRIVER.into(), has_snapshot_api: true, ..ClusterState::default() };
    cluster.add(ObjectKind::Namespace, json!({"metadata": {"name": "default"}}));
    for &node in nodes {
        cluster.add(ObjectKind::Node, json!({"metadata": {"name": node}}));
        let pod = DriverPod {
            driver: DRIVER.into(),
            node: node.into(),
            namespace: "kube-system".into(),
            name: format!("loop-{node}"),
            container: "driver".into(),
            pool_flags: Vec::new(),
        };
        let listing = Listing { absent_images: Some(Vec::new()), ..Listing::default() };
        cluster.drivers.push(NodeDriver { pod, listing });
    }
    cluster
}

/// Returns the lines that a recovery command prints for its planned changes. If `plan` is an error,
/// returns the lines of the error message.
pub(super) fn plan_lines(plan: anyhow::Result<Plan>) -> Vec<String> {
    let text = plan.map_or_else(|error| error.to_string(), |plan| plan.to_string());
    text.lines().map(|line| line.trim().to_owned()).collect()
}

/// Simulates interrupting a recovery command after each of its API requests, and asserts that
/// running the command again gives the same objects as an uninterrupted run. Returns the cluster
/// after an uninterrupted run.
pub(super) fn check_interruptions(
    cluster: &ClusterState,
    make_plan: fn(&ClusterState) -> anyhow::Result<Plan>,
) -> ClusterState {
    let planned_steps = |cluster: &ClusterState| {
        let plan = make_plan(cluster).unwrap();
        assert_eq!(plan.skipped, [""; 0]);
        Vec::from_iter(plan.changes.into_iter().flat_map(|change| change.steps))
    };
    let interrupt_and_rerun = |count| {
        let mut cluster = cluster.clone();
        for step in planned_steps(&cluster).iter().take(count) {
            cluster.apply(step);
        }
        for step in &planned_steps(&cluster) {
            cluster.apply(step);
        }
        assert!(planned_steps(&cluster).is_empty(), "a third run has steps after {count}");
        for object in cluster.objects.values_mut() {
            object.json["metadata"]["resourceVersion"].take();
            // Kubernetes adds the UID of the PVC when it binds the PV.
            if object.kind == ObjectKind::Pv && object.binding().uid.is_empty() {
                object.json["spec"]["claimRef"]["uid"] = fake_uid(&object.binding().key).into();
            }
        }
        cluster
    };
    let uninterrupted = interrupt_and_rerun(0);
    for count in 1..=planned_steps(cluster).len() {
        assert_eq!(
            interrupt_and_rerun(count).objects,
            uninterrupted.objects,
            "after {count} steps"
        );
    }
    uninterrupted
}

impl ClusterState {
    /// Adds an API object, and gives it a UID and a resourceVersion as the API server does.
    pub(super) fn add(&mut self, kind: ObjectKind, json: Value) {
        let mut object = ApiObject::new(kind, json);
        object.json["metadata"]["uid"] = fake_uid(&object.key()).into();
        object.json["metadata"]["resourceVersion"] = "1".into();
        assert_eq!(self.objects.insert(object.key(), object), None);
    }

    /// Returns the mutable JSON of the API object with the given kind and name.
    pub(super) fn edit(&mut self, kind: ObjectKind, name: &str) -> &mut Value {
        let mut objects = self.objects.values_mut();
        &mut objects.find(|object| object.kind == kind && object.name() == name).unwrap().json
    }

    /// Adds a PV with the volume ID `id`, and a PVC that is bound to the PV, but no image.
    pub(super) fn add_bound_pvc(&mut self, id: &str, pvc: &str) {
        let pvc_reference = object_reference(ObjectKind::Pvc, pvc);
        let spec = json!({"volumeName": image_name(id), "volumeMode": "Filesystem"});
        self.add(ObjectKind::Pvc, json!({"metadata": pvc_reference, "spec": spec}));
        let metadata =
            json!({"name": image_name(id), "finalizers": ["kubernetes.io/pv-protection"]});
        let spec = json!({
            "claimRef": pvc_reference,
            "csi": {"driver": DRIVER, "volumeHandle": id},
            "persistentVolumeReclaimPolicy": "Delete",
        });
        self.add(ObjectKind::Pv, json!({"metadata": metadata, "spec": spec}));
    }

    /// Adds a VolumeSnapshotContent and its VolumeSnapshot, but no image.
    pub(super) fn add_snapshot(&mut self, id: &str, name: &str) {
        let reference = object_reference(ObjectKind::Snapshot, name);
        self.add(ObjectKind::Snapshot, json!({"metadata": reference}));
        let content_name = image_name(id).replace("snapshot", "snapcontent");
        let content = json!({
            "metadata": {"name": content_name, "finalizers": ["example.org/protection"]},
            "spec": {"driver": DRIVER, "deletionPolicy": "Delete", "volumeSnapshotRef": reference},
            "status": {"snapshotHandle": id},
        });
        self.add(ObjectKind::SnapshotContent, content);
    }

    /// Adds a pod that runs on `node` and uses the given PVC.
    pub(super) fn add_pod(&mut self, name: &str, node: &str, pvc: &str) {
        let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": pvc}});
        let spec = json!({"nodeName": node, "volumes": [volume]});
        let metadata = object_reference(ObjectKind::Pod, name);
        self.add(ObjectKind::Pod, json!({"metadata": metadata, "spec": spec}));
    }

    /// Adds a volume or snapshot image to the node whose name is the first part of `id`.
    /// `created_for` is the `namespace/name` of the image's PVC or VolumeSnapshot, or is empty if
    /// that is unknown.
    pub(super) fn add_image(&mut self, id: &str, created_for: &str) -> &mut ListedImage {
        let images = &mut self.listing(id.split('/').next().unwrap()).images;
        images.push(ListedImage {
            id: id.into(),
            pool: "default".into(),
            kind: if id.contains("snapshot") { "snapshot" } else { "volume" }.into(),
            size: 16 << 20,
            damaged: false,
            truncated: false,
            fs: Some("ext4".into()),
            thin: false,
            single_pod: false,
            mount_options: Some(Vec::new()),
            created: Some(100),
            modified: Some(100),
            arrived_with: None,
            created_for: (!created_for.is_empty()).then(|| created_for.to_owned()),
        });
        images.last_mut().unwrap()
    }

    /// Makes the driver on a node report a missing disk that has images with the given IDs.
    pub(super) fn add_missing_disk(&mut self, node: &str, id: &str, images: Option<&[&str]>) {
        let images = images.map(|ids| ids.iter().map(ToString::to_string).collect());
        let pool = id.split('-').next().unwrap().into();
        self.listing(node).missing_disks.push(MissingDisk { id: id.into(), pool, images });
    }

    /// Removes a Node object and the driver pod on that node.
    pub(super) fn remove_node(&mut self, node: &str) {
        self.objects.remove(&ObjectKind::Node.key("", node));
        self.drivers.retain(|driver| driver.pod.node != node);
    }

    /// Applies one request of a recovery command to the simulated cluster, as the API server would.
    /// Panics if the request would make Kubernetes delete a volume's or snapshot's data, or if a
    /// precondition of the request fails.
    pub(super) fn apply(&mut self, step: &Step) {
        match step {
            Step::Create(object) => self.add(object.kind, object.json.clone()),
            Step::ForgetDisk { pod, disk } => {
                self.listing(&pod.node).missing_disks.retain(|missing| missing.id != *disk);
            }
            Step::Patch { key, patch } | Step::PatchStatus { key, patch } => {
                self.apply_patch(step, key, patch);
            }
            Step::Delete { key, preconditions } => {
                let pv_or_content = self
                    .all(ObjectKind::Pv)
                    .chain(self.all(ObjectKind::SnapshotContent))
                    .find(|object| object.key() == *key || object.binding().key == *key);
                if let Some(object) = pv_or_content {
                    assert!(!object.json["spec"].to_string().contains("Delete"), "{step:?}");
                }
                let mut patch = json!({"metadata": preconditions});
                patch["metadata"]["deletionTimestamp"] = "now".into();
                self.apply_patch(step, key, &patch);
            }
        }
    }

    /// Checks the preconditions of a patch, and merges the patch into an object. Then removes each
    /// terminating object that no finalizer or pod protects.
    fn apply_patch(&mut self, step: &Step, key: &ObjectKey, patch: &Value) {
        let Some(object) = self.objects.get_mut(key) else {
            assert!(step.removed_object().is_some());
            return;
        };
        for field in ["/metadata/uid", "/metadata/resourceVersion"] {
            let precondition = patch.pointer(field);
            assert!(precondition.is_none_or(|value| value == object.string_at(field)), "{step:?}");
        }
        merge_json(&mut object.json, patch);
        let version = format!("{}1", object.string_at("/metadata/resourceVersion"));
        object.json["metadata"]["resourceVersion"] = version.into();
        let is_gone = |object: &&ApiObject| {
            let is_in_use =
                object.kind == ObjectKind::Pvc && self.pods_using(object).next().is_some();
            object.is_terminating()
                && object.array_at("/metadata/finalizers").is_empty()
                && !is_in_use
        };
        for key in Vec::from_iter(self.objects.values().filter(is_gone).map(ApiObject::key)) {
            self.objects.remove(&key);
        }
    }

    /// Returns the images and missing disks that the driver on a node reports.
    fn listing(&mut self, node: &str) -> &mut Listing {
        &mut self.drivers.iter_mut().find(|driver| driver.pod.node == node).unwrap().listing
    }
}

fn fake_uid(key: &ObjectKey) -> String {
    format!("uid of {key}")
}

/// Returns the namespace, name and UID of an object in the namespace `default`, as JSON.
fn object_reference(kind: ObjectKind, name: &str) -> Value {
    json!({"namespace": "default", "name": name, "uid": fake_uid(&kind.key("default", name))})
}

/// Merges a JSON patch into a value. Unlike a real merge patch, `null` does not remove a field.
fn merge_json(target: &mut Value, patch: &Value) {
    match patch {
        Value::Object(fields) => {
            for (key, value) in fields {
                merge_json(&mut target[key], value);
            }
        }
        value => *target = value.clone(),
    }
}
