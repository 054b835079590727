//! Builds simulated clusters, and applies plans to them, for the tests of the recovery commands.

use serde_json::{Value, json};

use super::cluster_state::{
    ClusterState, DriverPod, ListedImage, Listing, MissingDisk, NodeDriver,
};
use super::object::{ApiObject, ObjectKey, ObjectKind, image_name};
use super::plan::{Plan, Step};

pub(super) const DRIVER: &str = "loop.csi.internal";

/// A function that changes the example cluster for one case of a table-driven test.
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
            pools: Vec::new(),
        };
        cluster.drivers.push(NodeDriver { pod, listing: Listing::default() });
    }
    cluster
}

/// Returns the lines that a command prints for a plan, or the lines of its error message.
pub(super) fn plan_lines(plan: anyhow::Result<Plan>) -> Vec<String> {
    let text = plan.map_or_else(|error| error.to_string(), |plan| plan.to_string());
    text.lines().map(|line| line.trim().to_owned()).collect()
}

/// Interrupts a command after each possible step, and asserts that running the command again gives
/// the same objects as an uninterrupted run. Returns the cluster after an uninterrupted run.
pub(super) fn check_interruptions(
    cluster: &ClusterState,
    plan: fn(&ClusterState) -> anyhow::Result<Plan>,
) -> ClusterState {
    let steps = |cluster: &ClusterState| {
        let plan = plan(cluster).unwrap();
        assert_eq!(plan.skipped, [""; 0]);
        Vec::from_iter(plan.changes.into_iter().flat_map(|change| change.steps))
    };
    let interrupt_after = |count| {
        let mut cluster = cluster.clone();
        steps(&cluster).iter().take(count).for_each(|step| cluster.apply(step));
        steps(&cluster).iter().for_each(|step| cluster.apply(step));
        assert!(steps(&cluster).is_empty(), "a third run has steps after {count}");
        for object in cluster.objects.values_mut() {
            object.json["metadata"]["resourceVersion"].take();
            // Kubernetes adds the UID when it binds the PV.
            if object.kind == ObjectKind::Pv && object.user().1.is_empty() {
                object.json["spec"]["claimRef"]["uid"] = uid(&object.user().0).into();
            }
        }
        cluster
    };
    let end = interrupt_after(0);
    for count in 1..=steps(cluster).len() {
        assert_eq!(interrupt_after(count).objects, end.objects, "after {count} steps");
    }
    end
}

impl ClusterState {
    /// Adds an API object, and gives it a UID and a resourceVersion as the API server does.
    pub(super) fn add(&mut self, kind: ObjectKind, json: Value) {
        let mut object = ApiObject::new(kind, json);
        object.json["metadata"]["uid"] = uid(&object.key()).into();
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
        let user = reference(ObjectKind::Pvc, pvc);
        let spec = json!({"volumeName": image_name(id), "volumeMode": "Filesystem"});
        self.add(ObjectKind::Pvc, json!({"metadata": user, "spec": spec}));
        let metadata =
            json!({"name": image_name(id), "finalizers": ["kubernetes.io/pv-protection"]});
        let spec = json!({
            "claimRef": user,
            "csi": {"driver": DRIVER, "volumeHandle": id},
            "persistentVolumeReclaimPolicy": "Delete",
        });
        self.add(ObjectKind::Pv, json!({"metadata": metadata, "spec": spec}));
    }

    /// Adds a VolumeSnapshotContent and its VolumeSnapshot, but no image.
    pub(super) fn add_snapshot(&mut self, id: &str, name: &str) {
        let user = reference(ObjectKind::Snapshot, name);
        self.add(ObjectKind::Snapshot, json!({"metadata": user}));
        let name = image_name(id).replace("snapshot", "snapcontent");
        let content = json!({
            "metadata": {"name": name, "finalizers": ["example.org/protection"]},
            "spec": {"driver": DRIVER, "deletionPolicy": "Delete", "volumeSnapshotRef": user},
            "status": {"snapshotHandle": id},
        });
        self.add(ObjectKind::SnapshotContent, content);
    }

    /// Adds a pod that runs on `node` and uses the given PVC.
    pub(super) fn add_pod(&mut self, name: &str, node: &str, pvc: &str) {
        let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": pvc}});
        let spec = json!({"nodeName": node, "volumes": [volume]});
        self.add(
            ObjectKind::Pod,
            json!({"metadata": reference(ObjectKind::Pod, name), "spec": spec}),
        );
    }

    /// Adds an image to the node that its ID names.
    pub(super) fn add_image(&mut self, id: &str, user: &str) -> &mut ListedImage {
        let images = &mut self.listing(id.split('/').next().unwrap()).images;
        images.push(ListedImage {
            id: id.into(),
            pool: "default".into(),
            kind: if id.contains("snapshot") { "snapshot" } else { "volume" }.into(),
            size: 16 << 20,
            damaged: false,
            fs: Some("ext4".into()),
            thin: false,
            single_pod: false,
            mount_options: Some(Vec::new()),
            created: Some(100),
            claim: Some(user.to_owned()).filter(|user| !user.is_empty()),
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

    /// Applies one step of a plan as the API server would. Panics if the step would make Kubernetes
    /// delete an image, or if a precondition of the step fails.
    pub(super) fn apply(&mut self, step: &Step) {
        let (key, patch) = match step {
            Step::Create(object) => return self.add(object.kind, object.json.clone()),
            Step::ForgetDisk { pod, disk } => {
                return self.listing(&pod.node).missing_disks.retain(|it| it.id != *disk);
            }
            Step::Patch { key, patch } | Step::PatchStatus { key, patch } => (key, patch.clone()),
            Step::Delete { key, preconditions } => {
                let mut objects =
                    self.all(ObjectKind::Pv).chain(self.all(ObjectKind::SnapshotContent));
                if let Some(object) = objects.find(|it| it.key() == *key || it.user().0 == *key) {
                    assert!(!object.json["spec"].to_string().contains("Delete"), "{step:?}");
                }
                let mut patch = json!({"metadata": preconditions});
                patch["metadata"]["deletionTimestamp"] = "now".into();
                (key, patch)
            }
        };
        let Some(object) = self.objects.get_mut(key) else { return assert!(step.is_removal()) };
        for field in ["/metadata/uid", "/metadata/resourceVersion"] {
            assert!(patch.pointer(field).is_none_or(|it| it == object.text(field)), "{step:?}");
        }
        merge(&mut object.json, &patch);
        let version = format!("{}1", object.text("/metadata/resourceVersion"));
        object.json["metadata"]["resourceVersion"] = version.into();
        let is_gone = |object: &&ApiObject| {
            let is_in_use =
                object.kind == ObjectKind::Pvc && self.pods_using(object).next().is_some();
            object.is_terminating() && object.items("/metadata/finalizers").is_empty() && !is_in_use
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

fn uid(key: &ObjectKey) -> String {
    format!("uid of {key}")
}

fn reference(kind: ObjectKind, name: &str) -> Value {
    json!({"namespace": "default", "name": name, "uid": uid(&kind.key("default", name))})
}

fn merge(target: &mut Value, patch: &Value) {
    match patch {
        Value::Object(fields) => fields.iter().for_each(|(key, it)| merge(&mut target[key], it)),
        value => *target = value.clone(),
    }
}
