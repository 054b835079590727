//! Made-up clusters for the tests of the plans.

use serde_json::{Value, json};

use super::cluster_state::{Driver, DriverPod, Facts, Image, Listing, MissingDisk};
use super::object::{Key, Kind, Object, image_name};
use super::plan::{Plan, Step};

pub(super) const DRIVER: &str = "loop.csi.internal";

/// How a case of a table differs from the example.
pub(super) type Edit = fn(&mut Facts);

/// Nodes with a driver and without images.
pub(super) fn cluster(nodes: &[&str]) -> Facts {
    let mut facts = Facts { driver: DRIVER.into(), has_snapshot_api: true, ..Facts::default() };
    facts.add(Kind::Namespace, json!({"metadata": {"name": "default"}}));
    for &node in nodes {
        facts.add(Kind::Node, json!({"metadata": {"name": node}}));
        let pod = DriverPod {
            driver: DRIVER.into(),
            node: node.into(),
            namespace: "kube-system".into(),
            name: format!("loop-{node}"),
            container: "driver".into(),
            pools: Vec::new(),
        };
        facts.drivers.push(Driver { pod, listing: Listing::default() });
    }
    facts
}

/// What the operator reads.
pub(super) fn lines(plan: anyhow::Result<Plan>) -> Vec<String> {
    let text = plan.map_or_else(|error| error.to_string(), |plan| plan.to_string());
    text.lines().map(|line| line.trim().to_owned()).collect()
}

/// Stops the plan after each of its steps, and checks that a second run gives the same objects as an
/// uninterrupted run. Returns that result.
pub(super) fn check_interruptions(
    facts: &Facts,
    plan: fn(&Facts) -> anyhow::Result<Plan>,
) -> Facts {
    let steps = |facts: &Facts| {
        let plan = plan(facts).unwrap();
        assert_eq!(plan.skipped, [""; 0]);
        Vec::from_iter(plan.changes.into_iter().flat_map(|change| change.steps))
    };
    let interrupt_after = |count| {
        let mut facts = facts.clone();
        steps(&facts).iter().take(count).for_each(|step| facts.apply(step));
        steps(&facts).iter().for_each(|step| facts.apply(step));
        assert!(steps(&facts).is_empty(), "a third run has steps after {count}");
        for object in facts.objects.values_mut() {
            object.json["metadata"]["resourceVersion"].take();
            // Kubernetes adds the UID when it binds the PV.
            if object.kind == Kind::Pv && object.user().1.is_empty() {
                object.json["spec"]["claimRef"]["uid"] = uid(&object.user().0).into();
            }
        }
        facts
    };
    let end = interrupt_after(0);
    for count in 1..=steps(facts).len() {
        assert_eq!(interrupt_after(count).objects, end.objects, "after {count} steps");
    }
    end
}

impl Facts {
    pub(super) fn add(&mut self, kind: Kind, json: Value) {
        let mut object = Object::new(kind, json);
        object.json["metadata"]["uid"] = uid(&object.key()).into();
        object.json["metadata"]["resourceVersion"] = "1".into();
        assert_eq!(self.objects.insert(object.key(), object), None);
    }

    pub(super) fn edit(&mut self, kind: Kind, name: &str) -> &mut Value {
        let mut objects = self.objects.values_mut();
        &mut objects.find(|object| object.kind == kind && object.name() == name).unwrap().json
    }

    /// Adds a PV and its PVC, but no image.
    pub(super) fn add_bound(&mut self, id: &str, pvc: &str) {
        let user = reference(Kind::Pvc, pvc);
        let spec = json!({"volumeName": image_name(id), "volumeMode": "Filesystem"});
        self.add(Kind::Pvc, json!({"metadata": user, "spec": spec}));
        let metadata =
            json!({"name": image_name(id), "finalizers": ["kubernetes.io/pv-protection"]});
        let spec = json!({
            "claimRef": user,
            "csi": {"driver": DRIVER, "volumeHandle": id},
            "persistentVolumeReclaimPolicy": "Delete",
        });
        self.add(Kind::Pv, json!({"metadata": metadata, "spec": spec}));
    }

    /// Adds a VolumeSnapshotContent and its VolumeSnapshot, but no image.
    pub(super) fn add_snapshot(&mut self, id: &str, name: &str) {
        let user = reference(Kind::Snapshot, name);
        self.add(Kind::Snapshot, json!({"metadata": user}));
        let name = image_name(id).replace("snapshot", "snapcontent");
        let content = json!({
            "metadata": {"name": name, "finalizers": ["example.org/protection"]},
            "spec": {"driver": DRIVER, "deletionPolicy": "Delete", "volumeSnapshotRef": user},
            "status": {"snapshotHandle": id},
        });
        self.add(Kind::SnapshotContent, content);
    }

    pub(super) fn add_pod(&mut self, name: &str, node: &str, pvc: &str) {
        let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": pvc}});
        let spec = json!({"nodeName": node, "volumes": [volume]});
        self.add(Kind::Pod, json!({"metadata": reference(Kind::Pod, name), "spec": spec}));
    }

    /// Adds an image to the node that its ID names.
    pub(super) fn add_image(&mut self, id: &str, user: &str) -> &mut Image {
        let images = &mut self.listing(id.split('/').next().unwrap()).images;
        images.push(Image {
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

    pub(super) fn miss_disk(&mut self, node: &str, id: &str, images: Option<&[&str]>) {
        let images = images.map(|ids| ids.iter().map(ToString::to_string).collect());
        let pool = id.split('-').next().unwrap().into();
        self.listing(node).missing_disks.push(MissingDisk { id: id.into(), pool, images });
    }

    pub(super) fn remove_node(&mut self, node: &str) {
        self.objects.remove(&Kind::Node.key("", node));
        self.drivers.retain(|driver| driver.pod.node != node);
    }

    /// Does what the API server does, and fails if Kubernetes would then delete an image.
    pub(super) fn apply(&mut self, step: &Step) {
        let (key, patch) = match step {
            Step::Create(object) => return self.add(object.kind, object.json.clone()),
            Step::ForgetDisk { pod, disk } => {
                return self.listing(&pod.node).missing_disks.retain(|it| it.id != *disk);
            }
            Step::Patch { key, patch } | Step::PatchStatus { key, patch } => (key, patch.clone()),
            Step::Delete { key, preconditions } => {
                let mut objects = self.all(Kind::Pv).chain(self.all(Kind::SnapshotContent));
                if let Some(object) = objects.find(|it| it.key() == *key || it.user().0 == *key) {
                    assert!(!object.json["spec"].to_string().contains("Delete"), "{step:?}");
                }
                let mut patch = json!({"metadata": preconditions});
                patch["metadata"]["deletionTimestamp"] = "now".into();
                (key, patch)
            }
        };
        let Some(object) = self.objects.get_mut(key) else { return assert!(step.only_removes()) };
        for field in ["/metadata/uid", "/metadata/resourceVersion"] {
            assert!(patch.pointer(field).is_none_or(|it| it == object.text(field)), "{step:?}");
        }
        merge(&mut object.json, &patch);
        let version = format!("{}1", object.text("/metadata/resourceVersion"));
        object.json["metadata"]["resourceVersion"] = version.into();
        let is_gone = |object: &&Object| {
            let is_in_use = object.kind == Kind::Pvc && self.pods_of(object).next().is_some();
            object.is_terminating() && object.items("/metadata/finalizers").is_empty() && !is_in_use
        };
        for key in Vec::from_iter(self.objects.values().filter(is_gone).map(Object::key)) {
            self.objects.remove(&key);
        }
    }

    fn listing(&mut self, node: &str) -> &mut Listing {
        &mut self.drivers.iter_mut().find(|driver| driver.pod.node == node).unwrap().listing
    }
}

fn uid(key: &Key) -> String {
    format!("uid of {key}")
}

fn reference(kind: Kind, name: &str) -> Value {
    json!({"namespace": "default", "name": name, "uid": uid(&kind.key("default", name))})
}

fn merge(target: &mut Value, patch: &Value) {
    match patch {
        Value::Object(fields) => fields.iter().for_each(|(key, it)| merge(&mut target[key], it)),
        value => *target = value.clone(),
    }
}
