//! Plans `recover-volumes`, which creates PVs and snapshots for images that have no object in the
//! cluster.
//!
//! The plan is made in two phases. First, each image without an object becomes a candidate for the
//! PVC or VolumeSnapshot that it was created for, or that `--assign` names. Then one candidate is
//! chosen for each PVC or VolumeSnapshot. If the choice is unclear, the plan skips the images.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::str::FromStr;

use anyhow::ensure;
use serde_json::json;

use super::cluster_state::{ClusterState, ListedImage, LocatedImage};
use super::object::{ApiObject, MANAGED_BY, ObjectKey, ObjectKind, SELECTED_NODE, image_name};
use super::plan::{Change, Plan};
use crate::image_id::{DEFAULT_POOL, is_label};

/// The value of `--assign IMAGE=NAMESPACE/NAME`, which chooses the PVC or VolumeSnapshot of an
/// image.
#[derive(Clone)]
pub(crate) struct Assignment {
    image: String,
    /// `namespace/name`
    user: String,
}

/// An image that could be recovered for a certain PVC or VolumeSnapshot.
struct CandidateImage<'a> {
    located: LocatedImage<'a>,
    /// Whether the operator or an interrupted run has chosen this image for the PVC or
    /// VolumeSnapshot.
    is_chosen: bool,
    /// The reason why the image cannot be recovered, if there is one. An unusable image still keeps
    /// an older image from being recovered in its place.
    problem: Option<String>,
}

impl FromStr for Assignment {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.split_once('=').filter(|(_, user)| split_user(user).is_some());
        let (image, user) = parts.ok_or("expected IMAGE=NAMESPACE/NAME")?;
        Ok(Self { image: image_name(image).to_owned(), user: user.to_owned() })
    }
}

/// Computes the plan of `recover-volumes`. `assign` and `except` are the values of the flags with
/// these names.
pub(super) fn plan(
    cluster: &ClusterState,
    assign: &[Assignment],
    except: &[String],
) -> anyhow::Result<Plan> {
    // Otherwise an old, retained image could get the PVC of a newer image on a silent node.
    cluster.check_readable(|_| true)?;
    let mut plan = Plan::default();
    let mut changes = Vec::new();
    let mut namespaces = BTreeSet::new();
    for (key, mut rivals) in candidates(cluster, assign, except, &mut plan)? {
        // A name is free again only after its object was deleted, so the newest image had it last.
        let rank =
            |rival: &CandidateImage<'_>| Reverse((rival.is_chosen, rival.located.image.created));
        rivals.sort_by_key(rank);
        let is_tie = rivals
            .get(1)
            .is_some_and(|second| second.is_chosen || rank(second) == rank(&rivals[0]));
        for (index, CandidateImage { located, problem, .. }) in rivals.iter().enumerate() {
            if let Some(problem) = problem {
                plan.skip(&located.image.id, problem);
                continue;
            }
            let change = match key.kind {
                _ if is_tie => Err(format!("cannot choose between several images for {key}")),
                _ if index > 0 => Err(format!("{key} belongs to {}", rivals[0].located.image.id)),
                ObjectKind::Pvc => recover_volume(cluster, &key, *located),
                _ => recover_snapshot(cluster, &key, *located),
            };
            match change {
                Ok(change) => {
                    changes.push(change);
                    namespaces.insert(key.namespace.clone());
                }
                Err(reason) => {
                    plan.skip(&located.image.id, format!("{reason}; use --assign or --except"));
                }
            }
        }
    }
    namespaces.retain(|name| cluster.get(&ObjectKind::Namespace.key("", name)).is_none());
    for name in namespaces {
        let mut change = Change::new(format!("create Namespace {name}"));
        change.create(ApiObject::new(ObjectKind::Namespace, json!({"metadata": {"name": name}})));
        plan.changes.push(change);
    }
    plan.changes.extend(changes);
    for driver in cluster.drivers.iter().filter(|driver| driver.pod.driver == cluster.driver) {
        let missing = driver.listing.missing_disks.iter().map(|disk| &disk.pool);
        for pool in BTreeSet::from_iter(missing) {
            let reason = "a disk is missing, and may have more or newer images";
            plan.skip(format!("pool {pool} of {}", driver.pod.node), reason);
        }
    }
    Ok(plan)
}

/// The images that lack objects, by the PVC or VolumeSnapshot that they should get.
fn candidates<'a>(
    cluster: &'a ClusterState,
    assign: &[Assignment],
    except: &[String],
    plan: &mut Plan,
) -> anyhow::Result<BTreeMap<ObjectKey, Vec<CandidateImage<'a>>>> {
    let mut images = cluster.images();
    images.retain(|_, copies| copies.iter().any(|copy| copy.pod.driver == cluster.driver));
    let except = Vec::from_iter(except.iter().map(|image| image_name(image)));
    for name in assign.iter().map(|assignment| &*assignment.image).chain(except.iter().copied()) {
        ensure!(images.contains_key(name), "no node has an image named {name}");
    }
    images.retain(|name, _| !except.contains(name));
    let owners = cluster.owners();
    let moving = HashMap::<_, _>::from_iter(
        cluster.interrupted_moves().map(|(_, pv)| (pv.image_name(), pv)),
    );
    // A PVC names its PV, or the provisioner is about to create a PV with the PVC's UID.
    let mut pvcs = HashMap::<_, Vec<_>>::new();
    for pvc in cluster.all(ObjectKind::Pvc) {
        let volume = Some(pvc.text("/spec/volumeName")).filter(|name| !name.is_empty());
        let volume = volume.map_or_else(|| format!("pvc-{}", pvc.uid()), str::to_owned);
        pvcs.entry(volume).or_default().push(pvc);
    }

    let mut candidates = BTreeMap::<_, Vec<_>>::new();
    for (name, copies) in images {
        let id = &copies[0].image.id;
        let assigned = assign.iter().rfind(|assignment| assignment.image == name);
        let owner = owners.get(name).copied().or(moving.get(name));
        let image = copies[0].image;
        let kind = if image.kind == "snapshot" { ObjectKind::Snapshot } else { ObjectKind::Pvc };
        let key_of =
            |user: &String| split_user(user).map(|(namespace, name)| kind.key(namespace, name));
        let recorded = copies.iter().find_map(|copy| key_of(copy.image.claim.as_ref()?));
        let mut chosen = None;
        if let Some(owner) = owner {
            let (user, uid) = owner.user();
            if owner.driver() != cluster.driver {
                plan.skip(
                    id,
                    format!("it belongs to {} of the driver {}", owner.key(), owner.driver()),
                );
            } else if cluster.get(&owner.key()).is_none()
                || copies.iter().all(|copy| copy.pod.node != owner.node())
            {
                plan.skip(
                    id,
                    format!("run `csi-driver-loop move-volumes --from {}`", owner.node()),
                );
            } else if user.kind == ObjectKind::Snapshot
                && uid.is_empty()
                && cluster.get(&user).is_none()
            {
                chosen = Some(user);
            } else if assigned.is_some_and(|assignment| {
                split_user(&assignment.user) != Some((&user.namespace, &user.name))
            }) {
                plan.skip(id, format!("--assign has no effect while {} exists", owner.key()));
            } else if uid.is_empty()
                && user.kind == ObjectKind::Pvc
                && cluster.get(&user).is_some()
                && cluster.bound_object(owner).is_none()
            {
                let step = "recreate the PVC with the PV's access mode and at most its size";
                plan.skip(id, format!("{user} is not bound to {}; {step}", owner.key()));
            } else if cluster.bound_object(owner).is_none() {
                plan.notes
                    .push(format!("{} exists and is not bound; it stays as it is", owner.key()));
            }
            if chosen.is_none() {
                continue;
            }
        } else if let Some(pvcs) = pvcs.get(name) {
            if let Some(pvc) = pvcs.iter().find(|pvc| pvc.text("/spec/volumeName").is_empty()) {
                plan.notes.push(format!("{id} is being provisioned for {}", pvc.key()));
                continue;
            }
            // A user in any namespace can write the name of a PV into a PVC.
            if assigned.is_none() {
                chosen =
                    pvcs.iter().map(|pvc| pvc.key()).find(|key| Some(key) == recorded.as_ref());
                if chosen.is_none() {
                    let key = pvcs[0].key();
                    plan.skip(
                        id,
                        format!(
                            "{key} requests this image, but is not its recorded PVC; use --assign"
                        ),
                    );
                    continue;
                }
            }
        }
        let (located, problem) = (copies[0], LocatedImage::only(&copies, &cluster.driver).err());
        let chosen = chosen.or_else(|| key_of(&assigned?.user));
        let is_chosen = chosen.is_some();
        match chosen.or(recorded) {
            Some(key) => {
                candidates.entry(key).or_default().push(CandidateImage {
                    located,
                    is_chosen,
                    problem,
                });
            }
            None if problem.is_some() => plan.skip(id, problem.unwrap_or_default()),
            None => plan.skip(
                id,
                format!("it does not record its {}; use --assign or --except", kind.api().1),
            ),
        }
    }
    Ok(candidates)
}

/// Returns the steps that create a PV for an image, reserved for the PVC `key`.
///
/// The steps create no PVC, because most fields of a PVC are immutable and the image does not
/// record them. An existing PVC gets the PV's name first. Otherwise, the provisioner could give
/// that PVC a new volume in the meantime.
fn recover_volume(
    cluster: &ClusterState,
    key: &ObjectKey,
    from: LocatedImage<'_>,
) -> Result<Change, String> {
    let LocatedImage { pod, image } = from;
    let name = image_name(&image.id);
    let pvc = cluster.get(key);
    if cluster.get(&ObjectKind::Pv.key("", name)).is_some() {
        return Err(format!("the PV {name} already exists for another volume"));
    }
    check_pvc(cluster, key, image)?;
    let class_name = choose_class(cluster, pvc, image)?;
    let options = match image.mount_options.as_deref() {
        Some([]) => String::new(),
        Some(options) => format!(", mount options {}", options.join(",")),
        None if image.fs.is_none() => String::new(),
        None => ", mount options unknown: add them to the PV if it had any".to_owned(),
    };
    let verb = if pvc.is_some() { "bind the existing" } else { "create a PV for" };
    let mut change = Change::new(format!(
        "{verb} {key} with {} ({}, {}, StorageClass {class_name:?}, reclaim policy Retain{options})",
        image.id,
        quantity(image.size),
        image.fs.as_deref().unwrap_or("raw block"),
    ));

    let mut claim_ref = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": key.namespace, "name": key.name});
    let mut modes = json!([if image.single_pod { "ReadWriteOncePod" } else { "ReadWriteOnce" }]);
    let size = json!({"storage": quantity(image.size)});
    if let Some(pvc) = pvc {
        let metadata = json!({"annotations": {SELECTED_NODE: pod.node}});
        change.patch(pvc, json!({"metadata": metadata, "spec": {"volumeName": name}}));
        // A PVC that is Lost accepts only a PV with its UID.
        claim_ref["uid"] = pvc.uid().into();
        modes = pvc.json["spec"]["accessModes"].clone();
    }
    // Without this annotation, Kubernetes would not let the driver delete the volume.
    let annotations = json!({"pv.kubernetes.io/provisioned-by": cluster.driver});
    let pv = json!({
        "metadata": {"name": name, "annotations": annotations},
        "spec": {
            "accessModes": modes,
            "capacity": size,
            "claimRef": claim_ref,
            "csi": {"driver": cluster.driver, "volumeHandle": image.id, "fsType": image.fs},
            "mountOptions": image.mount_options,
            "nodeAffinity": cluster.node_affinity(&pod.node),
            "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": class_name,
            "volumeMode": volume_mode(image),
        },
    });
    change.create(ApiObject::new(ObjectKind::Pv, pv));
    Ok(change)
}

/// Fails unless the PVC, which need not exist yet, can get this image.
fn check_pvc(cluster: &ClusterState, key: &ObjectKey, image: &ListedImage) -> Result<(), String> {
    let pvc = cluster.get(key);
    let is_reserved = |pv: &&ApiObject| {
        let (user, uid) = pv.user();
        user == *key && (uid.is_empty() || Some(uid) == pvc.map(ApiObject::uid))
    };
    let volume = match pvc.map_or("", |pvc| pvc.text("/spec/volumeName")) {
        "" => cluster.all(ObjectKind::Pv).find(is_reserved).map(ApiObject::name),
        name => Some(name),
    };
    if let Some(other) = volume.filter(|name| *name != image_name(&image.id)) {
        return Err(format!("{key} already has the PV {other}"));
    }
    let Some(pvc) = pvc else { return Ok(()) };
    if pvc.is_terminating() {
        return Err(format!("{key} is being deleted"));
    }
    match (volume_mode(image), pvc.text("/spec/volumeMode")) {
        (expected, got) if expected == got => Ok(()),
        (expected, got) => Err(format!("{key}: expected volumeMode {expected}, got {got}")),
    }
}

fn choose_class<'a>(
    cluster: &'a ClusterState,
    pvc: Option<&'a ApiObject>,
    image: &ListedImage,
) -> Result<&'a str, String> {
    let fit = |class: &ApiObject| {
        let pool = Some(class.text("/parameters/pool")).filter(|pool| !pool.is_empty());
        let is_thin = class.text("/parameters/thin") == "true";
        [
            pool.unwrap_or(DEFAULT_POOL) == image.pool,
            has_file_system(class, image),
            is_thin == image.thin,
            image.mount_options.as_ref().is_none_or(|options| *options == mount_options(class)),
        ]
    };
    let Some(pvc) = pvc else {
        let is_default = |class: &ApiObject| {
            class.annotation("storageclass.kubernetes.io/is-default-class") == Some("true")
        };
        let classes = cluster.of_this_driver(ObjectKind::StorageClass);
        let best = classes.min_by_key(|class| Reverse((fit(class), is_default(class))));
        let best = best.ok_or_else(|| format!("{} has no StorageClass", cluster.driver))?;
        return Ok(best.name());
    };
    let name = pvc.text("/spec/storageClassName");
    match cluster.get(&ObjectKind::StorageClass.key("", name)) {
        Some(class) if class.driver() != cluster.driver => {
            Err(format!("{} has the StorageClass {name} of another driver", pvc.key()))
        }
        _ => Ok(name),
    }
}

/// Returns the steps that create the VolumeSnapshot `key` and its VolumeSnapshotContent for an
/// image.
///
/// The VolumeSnapshotContent is created first, because a VolumeSnapshot without its content is
/// retried only after a long backoff.
fn recover_snapshot(
    cluster: &ClusterState,
    key: &ObjectKey,
    from: LocatedImage<'_>,
) -> Result<Change, String> {
    let LocatedImage { pod, image } = from;
    if !cluster.has_snapshot_api {
        return Err("the cluster lacks the CRDs for snapshots".to_owned());
    }
    let name = image_name(&image.id);
    let existing = cluster
        .of_this_driver(ObjectKind::SnapshotContent)
        .find(|content| content.handle() == image.id);
    let new_name = format!("snapcontent-{}", name.strip_prefix("snapshot-").unwrap_or(name));
    let content_name = existing.map_or(&*new_name, ApiObject::name);
    let snapshot = cluster.get(key);
    if snapshot.is_some_and(|snapshot| {
        snapshot.text("/spec/source/volumeSnapshotContentName") != content_name
    }) {
        return Err(format!("{key} exists with another source"));
    }
    let policy = existing.map_or("Retain", |content| content.text("/spec/deletionPolicy"));
    let mut change =
        Change::new(format!("create {key} with {} (deletion policy {policy})", image.id));
    let user = json!({"namespace": key.namespace, "name": key.name});
    if existing.is_none() {
        let content = json!({
            "metadata": {"name": content_name, "labels": {MANAGED_BY: pod.node}},
            "spec": {
                "deletionPolicy": policy,
                "driver": cluster.driver,
                "source": {"snapshotHandle": image.id},
                "sourceVolumeMode": volume_mode(image),
                "volumeSnapshotRef": user,
            },
        });
        change.create(ApiObject::new(ObjectKind::SnapshotContent, content));
    }
    if snapshot.is_none() {
        let spec = json!({"source": {"volumeSnapshotContentName": content_name}});
        change
            .create(ApiObject::new(ObjectKind::Snapshot, json!({"metadata": user, "spec": spec})));
    }
    Ok(change)
}

fn mount_options(class: &ApiObject) -> Vec<String> {
    serde_json::from_value(class.json["mountOptions"].clone()).unwrap_or_default()
}

fn has_file_system(class: &ApiObject, image: &ListedImage) -> bool {
    let wanted = class.json["parameters"]["csi.storage.k8s.io/fstype"].as_str();
    wanted.zip(image.fs.as_deref()).is_none_or(|(wanted, actual)| wanted == actual)
}

fn volume_mode(image: &ListedImage) -> &'static str {
    if image.fs.is_some() { "Filesystem" } else { "Block" }
}

/// Formats a number of bytes as an exact Kubernetes quantity, in the largest unit that divides it.
fn quantity(bytes: u64) -> String {
    let power = (bytes.trailing_zeros() / 10).min(4);
    format!("{}{}", bytes >> (10 * power), ["", "Ki", "Mi", "Gi", "Ti"][power as usize])
}

fn split_user(text: &str) -> Option<(&str, &str)> {
    let is_allowed = |letter| matches!(letter, 'a'..='z' | '0'..='9' | '-' | '.');
    let (namespace, name) = text.split_once('/')?;
    (is_label(namespace) && !name.is_empty() && name.chars().all(is_allowed))
        .then_some((namespace, name))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::recovery::test_cluster::{
        DRIVER, StateEdit, check_interruptions, cluster_with_nodes, plan_lines,
    };

    const CREATE: &str = "create a PV for PVC default/data with node-1/pvc-1 (16Mi, ext4, ";
    const NOTHING: &str = "nothing to change";

    /// A new cluster with the StorageClass `loop`, and the image of the PVC `data`.
    fn example() -> ClusterState {
        let mut cluster = cluster_with_nodes(&["node-1", "node-2"]);
        add_class(&mut cluster, "loop", "Delete", json!({"csi.storage.k8s.io/fstype": "ext4"}));
        cluster.add_image("node-1/pvc-1", "default/data");
        cluster
    }

    fn add_class(cluster: &mut ClusterState, name: &str, policy: &str, parameters: Value) {
        let class = json!({
            "metadata": {"name": name},
            "provisioner": DRIVER,
            "reclaimPolicy": policy,
            "parameters": parameters,
            "mountOptions": ["noatime"],
        });
        cluster.add(ObjectKind::StorageClass, class);
    }

    fn add_pending<'a>(cluster: &'a mut ClusterState, class: &str) -> &'a mut Value {
        let spec = json!({"storageClassName": class, "volumeMode": "Filesystem", "accessModes": ["ReadWriteOncePod"]});
        cluster.add(
            ObjectKind::Pvc,
            json!({"metadata": {"namespace": "default", "name": "data"}, "spec": spec}),
        );
        cluster.edit(ObjectKind::Pvc, "data")
    }

    fn image(cluster: &mut ClusterState) -> &mut ListedImage {
        &mut cluster.drivers[0].listing.images[0]
    }

    fn recover(cluster: &ClusterState) -> anyhow::Result<Plan> {
        plan(cluster, &[], &[])
    }

    fn check(lines: &[String], expected: &[&str]) {
        let matches = lines.iter().zip(expected).all(|(line, part)| line.contains(part));
        assert!(matches && lines.len() == expected.len(), "{lines:#?}\nexpected {expected:#?}");
    }

    #[test]
    fn an_image_is_recovered_for_its_recorded_pvc_or_skipped_with_a_reason() {
        let cases: [(StateEdit, &[&str]); 22] = [
            (|_| {}, &[CREATE]),
            (
                |cluster| image(cluster).claim = Some("shop/db".into()),
                &["create Namespace shop", "PVC shop/db"],
            ),
            (
                |cluster| image(cluster).claim = None,
                &[NOTHING, "does not record its PersistentVolumeClaim"],
            ),
            (|cluster| image(cluster).damaged = true, &[NOTHING, "is missing or damaged"]),
            (
                |cluster| _ = cluster.add_image("node-2/pvc-1", "default/data"),
                &[NOTHING, "outdated copy"],
            ),
            (
                |cluster| cluster.add_image("node-2/pvc-0", "default/data").created = Some(1),
                &[CREATE, "skip node-2/pvc-0: PVC default/data belongs to node-1/pvc-1"],
            ),
            (
                |cluster| _ = cluster.add_image("node-2/pvc-0", "default/data"),
                &[NOTHING, "several", "several"],
            ),
            (
                |cluster| {
                    cluster.add_image("node-2/pvc-1", "default/data");
                    cluster.add_image("node-2/pvc-0", "default/data").created = Some(1);
                },
                &[NOTHING, "outdated copy", "belongs to node-1/pvc-1"],
            ),
            (
                |cluster| {
                    add_pending(cluster, "loop")["spec"]["volumeName"] = "pvc-1".into();
                    image(cluster).claim = Some("prod/db".into());
                },
                &[NOTHING, "PVC default/data requests this image, but is not its recorded PVC"],
            ),
            (
                |cluster| cluster.drivers[1].listing.unreadable_pools.push("fast".into()),
                &["cannot be read", "node-2: pool fast", "unmount it first"],
            ),
            (|cluster| cluster.drivers[0].pod.driver = "second.example".into(), &[NOTHING]),
            (|cluster| cluster.add_bound_pvc("node-1/pvc-1", "data"), &[NOTHING]),
            (
                |cluster| cluster.add_bound_pvc("old/pvc-1", "data"),
                &[NOTHING, "move-volumes --from old"],
            ),
            (
                |cluster| cluster.add_bound_pvc("node-2/pvc-2", "data"),
                &[NOTHING, "already has the PV pvc-2"],
            ),
            (
                |cluster| {
                    cluster.add_bound_pvc("node-1/pvc-1", "data");
                    cluster.objects.remove(&ObjectKind::Pvc.key("default", "data"));
                },
                &[NOTHING, "note: PV pvc-1 exists and is not bound"],
            ),
            (|cluster| _ = add_pending(cluster, "loop"), &["bind the existing PVC default/data"]),
            (
                |cluster| {
                    cluster.add_bound_pvc("node-2/pvc-2", "data");
                    cluster.edit(ObjectKind::Pvc, "data")["spec"]["volumeName"].take();
                },
                &[NOTHING, "already has the PV pvc-2"],
            ),
            (
                |cluster| add_pending(cluster, "loop")["metadata"]["uid"] = "1".into(),
                &[NOTHING, "being provisioned"],
            ),
            (
                |cluster| add_pending(cluster, "loop")["spec"]["volumeMode"] = "Block".into(),
                &[NOTHING, "expected volumeMode Filesystem, got Block"],
            ),
            (
                |cluster| cluster.add_missing_disk("node-2", "fast-1", None),
                &[CREATE, "skip pool fast of node-2"],
            ),
            (
                |cluster| {
                    cluster.has_snapshot_api = false;
                    cluster.add_image("node-1/snapshot-1", "default/monday");
                },
                &[CREATE, "lacks the CRDs"],
            ),
            (
                |cluster| _ = cluster.unreachable.insert("node-3".into(), "timeout".into()),
                &["cannot list", "node-3: timeout", "wait for"],
            ),
        ];
        for (change, expected) in cases {
            let mut cluster = example();
            change(&mut cluster);
            check(&plan_lines(recover(&cluster)), expected);
        }
    }

    #[test]
    fn a_recovered_pv_gets_the_best_matching_storage_class_and_the_retain_policy() {
        let cases: [(StateEdit, &str); 9] = [
            (|_| {}, r#""loop", reclaim policy Retain"#),
            (
                |cluster| add_class(cluster, "safe", "Retain", json!({})),
                r#""loop", reclaim policy Retain"#,
            ),
            (
                |cluster| add_class(cluster, "a", "Retain", json!({"thin": "true"})),
                r#""loop", reclaim policy Retain"#,
            ),
            (
                |cluster| cluster.add_image("node-2/pvc-0", "default/data").created = Some(1),
                r#""loop", reclaim policy Retain"#,
            ),
            (|cluster| image(cluster).pool = "renamed".into(), r#""loop", reclaim policy Retain"#),
            (
                |cluster| {
                    add_class(cluster, "ssd", "Delete", json!({"pool": "fast"}));
                    image(cluster).pool = "fast".into();
                },
                r#""ssd", reclaim policy Retain"#,
            ),
            (|cluster| _ = add_pending(cluster, "absent"), r#""absent", reclaim policy Retain"#),
            (
                |cluster| cluster.objects.retain(|key, _| key.kind != ObjectKind::StorageClass),
                "has no StorageClass",
            ),
            (
                |cluster| {
                    add_pending(cluster, "loop");
                    cluster.edit(ObjectKind::StorageClass, "loop")["provisioner"] =
                        "disk.acme.io".into();
                },
                "of another driver",
            ),
        ];
        for (change, expected) in cases {
            let mut cluster = example();
            change(&mut cluster);
            let lines = plan_lines(recover(&cluster));
            assert!(lines.iter().any(|line| line.contains(expected)), "{lines:?}");
        }
    }

    #[test]
    fn the_assign_flag_chooses_the_pvc_and_the_except_flag_skips_an_image() {
        let mut cluster = example();
        cluster.add_image("node-2/pvc-0", "default/data").created = Some(1);
        let choose = |assign: &[&str], except: &[&str]| {
            let assign = Vec::from_iter(assign.iter().map(|text| text.parse().unwrap()));
            plan_lines(plan(
                &cluster,
                &assign,
                &Vec::from_iter(except.iter().map(ToString::to_string)),
            ))
        };
        check(&choose(&["pvc-0=default/old"], &[]), &[CREATE, "PVC default/old with node-2/pvc-0"]);
        check(
            &choose(&["node-2/pvc-0=default/data"], &[]),
            &["with node-2/pvc-0", "skip node-1/pvc-1"],
        );
        check(&choose(&[], &["pvc-0"]), &[CREATE]);
        check(&choose(&["pvc-0=a/b", "pvc-1=a/b"], &[]), &[NOTHING, "several", "several"]);
        check(&choose(&[], &["pvc-9"]), &["no node has an image named pvc-9"]);
        for text in ["pvc-0", "pvc-0=data", "pvc-0=/data", "pvc-0=a/", "pvc-0=a/b/c", "pvc-0=A/b"] {
            assert!(text.parse::<Assignment>().is_err(), "{text}");
        }
    }

    #[test]
    fn recovery_creates_no_pvc_but_reserves_the_pv_for_the_recorded_pvc() {
        let mut cluster = example();
        image(&mut cluster).single_pod = true;
        cluster.add_image("node-2/pvc-0", "default/data").created = Some(1);
        recover(&cluster).unwrap().changes[0].steps.iter().for_each(|step| cluster.apply(step));
        assert_eq!(cluster.all(ObjectKind::Pvc).count(), 0);
        assert_eq!(
            cluster.edit(ObjectKind::Pv, "pvc-1")["spec"]["accessModes"],
            json!(["ReadWriteOncePod"])
        );
        check(
            &plan_lines(recover(&cluster)),
            &[NOTHING, "is not bound", "already has the PV pvc-1"],
        );
        add_pending(&mut cluster, "loop");
        check(&plan_lines(recover(&cluster)), &[NOTHING, "recreate the PVC", "already has the PV"]);
    }

    #[test]
    fn a_recovered_pv_gets_the_recorded_mount_options_and_a_storage_class_with_these_options() {
        for (recorded, class) in
            [(Some(vec![]), "plain"), (Some(vec!["noatime"]), "loop"), (None, "loop")]
        {
            let mut cluster = cluster_with_nodes(&["node-1"]);
            add_class(&mut cluster, "loop", "Delete", json!({}));
            add_class(&mut cluster, "plain", "Delete", json!({}));
            cluster.edit(ObjectKind::StorageClass, "plain")["mountOptions"] = Value::Null;
            cluster.add_image("node-1/pvc-1", "default/data").mount_options =
                serde_json::from_value(json!(recorded)).unwrap();
            let end = check_interruptions(&cluster, recover);
            let spec = &end.get(&ObjectKind::Pv.key("", "pvc-1")).unwrap().json["spec"];
            assert_eq!(
                [&spec["mountOptions"], &spec["storageClassName"]],
                [&json!(recorded), &json!(class)]
            );
        }
    }

    #[test]
    fn rerunning_an_interrupted_recovery_creates_the_remaining_objects() {
        let mut cluster = example();
        add_class(&mut cluster, "safe", "Retain", json!({}));
        add_pending(&mut cluster, "loop");
        cluster.add_image("node-2/pvc-2", "shop/raw").fs = None;
        cluster.add_image("node-2/snapshot-1", "shop/monday");
        let end = check_interruptions(&cluster, recover);
        let pv = |name| &end.get(&ObjectKind::Pv.key("", name)).unwrap().json["spec"];
        assert_eq!(pv("pvc-1")["accessModes"], json!(["ReadWriteOncePod"]));
        assert_eq!(pv("pvc-1")["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(pv("pvc-2")["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(pv("pvc-2")["volumeMode"], "Block");
        let objects = end.all(ObjectKind::Pv).chain(end.all(ObjectKind::SnapshotContent));
        let users = Vec::from_iter(objects.map(|object| object.user().0.to_string()));
        assert_eq!(users, ["PVC default/data", "PVC shop/raw", "VolumeSnapshot shop/monday"]);
    }
}
