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
use super::object::{
    ApiObject, Binding, MANAGED_BY, ObjectKey, ObjectKind, SELECTED_NODE, image_name,
};
use super::plan::{Change, Plan};
use crate::image_id::{DEFAULT_POOL, is_label};

/// The value of `--assign IMAGE=NAMESPACE/NAME`, which chooses the PVC or VolumeSnapshot of an
/// image.
#[derive(Clone)]
pub(crate) struct Assignment {
    image: String,
    /// The PVC or VolumeSnapshot that gets the image, as `namespace/name`.
    target: String,
}

/// An image that has no PV or snapshot in the cluster, and that the command `recover-volumes` could
/// give to a certain PVC or VolumeSnapshot. Several images can compete for the same PVC.
struct CandidateImage<'a> {
    located: LocatedImage<'a>,
    /// Whether this image was explicitly chosen for the PVC or VolumeSnapshot, either with
    /// `--assign` or by an earlier run of the command that was interrupted. A chosen image wins
    /// over newer images.
    is_chosen: bool,
    /// The reason why the image cannot be recovered, such as damage, or `None` if it can. If the
    /// newest image of a PVC has a problem, the command does not fall back to an older image.
    problem: Option<String>,
}

impl FromStr for Assignment {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('=') {
            Some((image, target)) if split_namespaced_name(target).is_some() => {
                Ok(Self { image: image_name(image).to_owned(), target: target.to_owned() })
            }
            _ => Err("expected IMAGE=NAMESPACE/NAME"),
        }
    }
}

/// Computes the changes of the command `recover-volumes`, which creates PVs and snapshots for
/// images that have none. `assign` and `except` are the values of the flags `--assign` and
/// `--except`.
pub(super) fn plan(
    cluster: &ClusterState,
    assign: &[Assignment],
    except: &[String],
) -> anyhow::Result<Plan> {
    // Without this check, an old, retained image could get the PVC of a newer image that is on an
    // unreachable node.
    cluster.check_all_images_listed(|_| true)?;
    let mut plan = Plan::default();
    let mut changes = Vec::new();
    let mut namespaces = BTreeSet::new();
    for (key, candidates) in find_candidates(cluster, assign, except, &mut plan)? {
        if let Some(change) = recover_best_candidate(cluster, &key, candidates, &mut plan) {
            changes.push(change);
            namespaces.insert(key.namespace);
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
        let pools = driver.listing.missing_disks.iter().map(|disk| &disk.pool);
        for pool in BTreeSet::from_iter(pools) {
            let reason = "a disk is missing, and may have more or newer images";
            plan.skip(format!("pool {pool} of {}", driver.pod.node), reason);
        }
    }
    Ok(plan)
}

/// Picks one of the images that compete for the PVC or VolumeSnapshot `key`: the explicitly chosen
/// image, or else the newest. Returns the API requests that create the objects for that image, or
/// `None` if no image can be used.
///
/// Adds a message to `plan` for each image that is not recovered.
fn recover_best_candidate(
    cluster: &ClusterState,
    key: &ObjectKey,
    mut candidates: Vec<CandidateImage<'_>>,
    plan: &mut Plan,
) -> Option<Change> {
    // A chosen image comes first, and then the newest image. A PVC name can be used again only
    // after the PVC was deleted, so the newest image had the name last.
    let rank = |candidate: &CandidateImage<'_>| {
        Reverse((candidate.is_chosen, candidate.located.image.created))
    };
    candidates.sort_by_key(rank);
    let is_tie = match &candidates[..] {
        [first, second, ..] => second.is_chosen || rank(second) == rank(first),
        _ => false,
    };
    let mut recovery = None;
    for (index, CandidateImage { located, problem, .. }) in candidates.iter().enumerate() {
        if let Some(problem) = problem {
            plan.skip(&located.image.id, problem);
            continue;
        }
        let result = if is_tie {
            Err(format!("cannot choose between several images for {key}"))
        } else if index > 0 {
            Err(format!("{key} belongs to {}", candidates[0].located.image.id))
        } else if key.kind == ObjectKind::Pvc {
            recover_volume(cluster, key, *located)
        } else {
            recover_snapshot(cluster, key, *located)
        };
        match result {
            Ok(change) => recovery = Some(change),
            Err(reason) => {
                plan.skip(&located.image.id, format!("{reason}; use --assign or --except"));
            }
        }
    }
    recovery
}

/// Returns the images for which a PV or snapshot has to be created, grouped by the PVC or
/// VolumeSnapshot that each image should belong to. Adds messages to `plan` for images that are
/// left out.
fn find_candidates<'a>(
    cluster: &'a ClusterState,
    assign: &[Assignment],
    except: &[String],
    plan: &mut Plan,
) -> anyhow::Result<BTreeMap<ObjectKey, Vec<CandidateImage<'a>>>> {
    let images = select_images(cluster, assign, except)?;
    let owners = cluster.owners_by_image_name();
    let moving_pvs: HashMap<_, _> =
        cluster.interrupted_moves().map(|saved| (saved.pv.image_name(), saved.pv)).collect();
    let pvcs_by_volume = pvcs_by_volume_name(cluster);

    let mut candidates = BTreeMap::<_, Vec<_>>::new();
    for (name, copies) in images {
        let located = copies[0];
        let id = &located.image.id;
        let assignment = assign.iter().rfind(|assignment| assignment.image == name);
        let kind =
            if located.image.kind == "snapshot" { ObjectKind::Snapshot } else { ObjectKind::Pvc };
        let to_key = |text: &String| {
            split_namespaced_name(text).map(|(namespace, name)| kind.key(namespace, name))
        };
        let recorded_key = copies.iter().find_map(|copy| to_key(copy.image.created_for.as_ref()?));

        let chosen_key = if let Some(owner) = owners.get(name).copied().or(moving_pvs.get(name)) {
            let Some(key) = check_existing_owner(cluster, owner, &copies, assignment, plan) else {
                continue;
            };
            Some(key)
        } else {
            let pvcs = pvcs_by_volume.get(name).map(Vec::as_slice).unwrap_or_default();
            if let Some(pvc) = pvcs.iter().find(|pvc| pvc.string_at("/spec/volumeName").is_empty())
            {
                plan.notes.push(format!("{id} is being provisioned for {}", pvc.key()));
                continue;
            }
            if let Some(assignment) = assignment {
                to_key(&assignment.target)
            } else if pvcs.is_empty() {
                None
            } else if pvcs.iter().any(|pvc| Some(pvc.key()) == recorded_key) {
                recorded_key.clone()
            } else {
                // A user in any namespace can write the name of a PV into a PVC.
                let key = pvcs[0].key();
                let reason =
                    format!("{key} requests this image, but is not its recorded PVC; use --assign");
                plan.skip(id, reason);
                continue;
            }
        };

        let is_chosen = chosen_key.is_some();
        let problem = LocatedImage::single_usable_copy(&copies, &cluster.driver).err();
        if let Some(key) = chosen_key.or(recorded_key) {
            candidates.entry(key).or_default().push(CandidateImage { located, is_chosen, problem });
        } else if let Some(problem) = problem {
            plan.skip(id, problem);
        } else {
            let kind = kind.api_names().kind;
            plan.skip(id, format!("it does not record its {kind}; use --assign or --except"));
        }
    }
    Ok(candidates)
}

/// Returns the images of the CSI driver `cluster.driver` by name, without the images in `--except`.
/// Fails if `--assign` or `--except` names an image that does not exist.
fn select_images<'a>(
    cluster: &'a ClusterState,
    assign: &[Assignment],
    except: &[String],
) -> anyhow::Result<BTreeMap<&'a str, Vec<LocatedImage<'a>>>> {
    let mut images = cluster.images_by_name();
    images.retain(|_, copies| copies.iter().any(|copy| copy.pod.driver == cluster.driver));
    let except = Vec::from_iter(except.iter().map(|image| image_name(image)));
    for name in assign.iter().map(|assignment| &*assignment.image).chain(except.iter().copied()) {
        ensure!(images.contains_key(name), "no node has an image named {name}");
    }
    images.retain(|name, _| !except.contains(name));
    Ok(images)
}

/// Groups all PVCs by the name of their PV. For an unbound PVC, the name is the one that the
/// provisioner would give to its new PV.
fn pvcs_by_volume_name(cluster: &ClusterState) -> HashMap<String, Vec<&ApiObject>> {
    let mut pvcs = HashMap::<_, Vec<_>>::new();
    for pvc in cluster.all(ObjectKind::Pvc) {
        let volume_name = match pvc.string_at("/spec/volumeName") {
            "" => format!("pvc-{}", pvc.uid()),
            name => name.to_owned(),
        };
        pvcs.entry(volume_name).or_default().push(pvc);
    }
    pvcs
}

/// Checks whether anything remains to be created for an image that already has a PV or
/// VolumeSnapshotContent, which is `owner`.
///
/// Normally nothing remains: the function returns `None`, and adds any problem to `plan`. If an
/// interrupted run of the command has created a VolumeSnapshotContent but not its VolumeSnapshot,
/// the function returns the key of that VolumeSnapshot.
fn check_existing_owner(
    cluster: &ClusterState,
    owner: &ApiObject,
    copies: &[LocatedImage<'_>],
    assignment: Option<&Assignment>,
    plan: &mut Plan,
) -> Option<ObjectKey> {
    let id = &copies[0].image.id;
    let owner_key = owner.key();
    if owner.driver() != cluster.driver {
        plan.skip(id, format!("it belongs to {owner_key} of the driver {}", owner.driver()));
        return None;
    }
    let is_being_moved = cluster.get(&owner_key).is_none();
    let is_on_other_node = copies.iter().all(|copy| copy.pod.node != owner.node());
    if is_being_moved || is_on_other_node {
        plan.skip(id, format!("run `csi-driver-loop move-volumes --from {}`", owner.node()));
        return None;
    }
    let Binding { key, uid } = owner.binding();
    let target_exists = cluster.get(&key).is_some();
    if key.kind == ObjectKind::Snapshot && uid.is_empty() && !target_exists {
        return Some(key);
    }
    let is_assigned_elsewhere = assignment.is_some_and(|assignment| {
        split_namespaced_name(&assignment.target) != Some((&key.namespace, &key.name))
    });
    let is_bound = cluster.bound_object(owner).is_some();
    if is_assigned_elsewhere {
        plan.skip(id, format!("--assign has no effect while {owner_key} exists"));
    } else if key.kind == ObjectKind::Pvc && uid.is_empty() && target_exists && !is_bound {
        let advice = "set any PV that the PVC has to Retain, and recreate the PVC with the \
                      recovered PV's access mode and at most its size";
        plan.skip(id, format!("{key} is not bound to {owner_key}; {advice}"));
    } else if !is_bound {
        plan.notes.push(format!("{owner_key} exists and is not bound; it stays as it is"));
    }
    None
}

/// Returns the API requests that create a PV for an image, reserved for the PVC `key`.
///
/// The requests create no PVC, because most fields of a PVC are immutable and the image's metadata
/// does not have them. If the PVC exists, the first request sets its `volumeName`, so that the
/// provisioner does not give it a new volume in the meantime.
fn recover_volume(
    cluster: &ClusterState,
    key: &ObjectKey,
    located: LocatedImage<'_>,
) -> Result<Change, String> {
    let LocatedImage { pod, image } = located;
    let name = image_name(&image.id);
    let pvc = cluster.get(key);
    if cluster.get(&ObjectKind::Pv.key("", name)).is_some() {
        return Err(format!("the PV {name} already exists for another volume"));
    }
    check_pvc_can_use_image(cluster, key, image)?;
    let class_name = choose_storage_class(cluster, pvc, image)?;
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

    let mut claim_ref = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "namespace": key.namespace,
        "name": key.name,
    });
    let mut access_modes =
        json!([if image.single_pod { "ReadWriteOncePod" } else { "ReadWriteOnce" }]);
    let size = json!({"storage": quantity(image.size)});
    if let Some(pvc) = pvc {
        let metadata = json!({"annotations": {SELECTED_NODE: pod.node}});
        change.patch(pvc, json!({"metadata": metadata, "spec": {"volumeName": name}}));
        // A PVC that is Lost accepts only a PV with its UID.
        claim_ref["uid"] = pvc.uid().into();
        access_modes = pvc.json["spec"]["accessModes"].clone();
    }
    // Without this annotation, Kubernetes would not let the driver delete the volume.
    let annotations = json!({"pv.kubernetes.io/provisioned-by": cluster.driver});
    let pv = json!({
        "metadata": {"name": name, "annotations": annotations},
        "spec": {
            "accessModes": access_modes,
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

/// Fails if the PVC `key` cannot get the given image: if it has another PV, is being deleted, or
/// has another volume mode. The PVC need not exist yet.
fn check_pvc_can_use_image(
    cluster: &ClusterState,
    key: &ObjectKey,
    image: &ListedImage,
) -> Result<(), String> {
    let pvc = cluster.get(key);
    let is_reserved_for_pvc = |pv: &&ApiObject| {
        let binding = pv.binding();
        binding.key == *key
            && (binding.uid.is_empty() || Some(binding.uid) == pvc.map(ApiObject::uid))
    };
    let current_pv = match pvc.map_or("", |pvc| pvc.string_at("/spec/volumeName")) {
        "" => cluster.all(ObjectKind::Pv).find(is_reserved_for_pvc).map(ApiObject::name),
        name => Some(name),
    };
    if let Some(current_pv) = current_pv
        && current_pv != image_name(&image.id)
    {
        return Err(format!("{key} already has the PV {current_pv}"));
    }
    let Some(pvc) = pvc else { return Ok(()) };
    if pvc.is_terminating() {
        return Err(format!("{key} is being deleted"));
    }
    let expected = volume_mode(image);
    let actual = pvc.string_at("/spec/volumeMode");
    if expected != actual {
        return Err(format!("{key}: expected volumeMode {expected}, got {actual}"));
    }
    Ok(())
}

/// Returns the name of the StorageClass for a recovered PV. That is the StorageClass of the PVC if
/// the PVC exists, and otherwise the StorageClass that best matches the image.
fn choose_storage_class<'a>(
    cluster: &'a ClusterState,
    pvc: Option<&'a ApiObject>,
    image: &ListedImage,
) -> Result<&'a str, String> {
    let Some(pvc) = pvc else {
        let classes = cluster.of_this_driver(ObjectKind::StorageClass);
        // Unlike `max_by_key`, `min_by_key` returns the first of several equally good classes.
        let best = classes.min_by_key(|class| Reverse(storage_class_rank(class, image)));
        let best = best.ok_or_else(|| format!("{} has no StorageClass", cluster.driver))?;
        return Ok(best.name());
    };
    let name = pvc.string_at("/spec/storageClassName");
    match cluster.get(&ObjectKind::StorageClass.key("", name)) {
        Some(class) if class.driver() != cluster.driver => {
            Err(format!("{} has the StorageClass {name} of another driver", pvc.key()))
        }
        _ => Ok(name),
    }
}

/// Returns how well a StorageClass matches an image. The array has one value for each criterion,
/// with the most important criterion first, so a greater array is a better match.
fn storage_class_rank(class: &ApiObject, image: &ListedImage) -> [bool; 5] {
    let pool = match class.string_at("/parameters/pool") {
        "" => DEFAULT_POOL,
        pool => pool,
    };
    let is_thin = class.string_at("/parameters/thin") == "true";
    let is_default =
        class.annotation("storageclass.kubernetes.io/is-default-class") == Some("true");
    [
        pool == image.pool,
        allows_filesystem_of(class, image),
        is_thin == image.thin,
        image.mount_options.as_ref().is_none_or(|options| *options == mount_options(class)),
        is_default,
    ]
}

/// Returns the steps that create the VolumeSnapshot `key` and its VolumeSnapshotContent for an
/// image.
///
/// The VolumeSnapshotContent is created first, because a VolumeSnapshot without its content is
/// retried only after a long backoff.
fn recover_snapshot(
    cluster: &ClusterState,
    key: &ObjectKey,
    located: LocatedImage<'_>,
) -> Result<Change, String> {
    let LocatedImage { pod, image } = located;
    if !cluster.has_snapshot_api {
        return Err("the cluster lacks the CRDs for snapshots".to_owned());
    }
    let name = image_name(&image.id);
    let existing_content = cluster
        .of_this_driver(ObjectKind::SnapshotContent)
        .find(|content| content.handle() == image.id);
    let new_name = format!("snapcontent-{}", name.strip_prefix("snapshot-").unwrap_or(name));
    let content_name = existing_content.map_or(&*new_name, ApiObject::name);
    let snapshot = cluster.get(key);
    if snapshot.is_some_and(|snapshot| {
        snapshot.string_at("/spec/source/volumeSnapshotContentName") != content_name
    }) {
        return Err(format!("{key} exists with another source"));
    }
    let policy =
        existing_content.map_or("Retain", |content| content.string_at("/spec/deletionPolicy"));
    let mut change =
        Change::new(format!("create {key} with {} (deletion policy {policy})", image.id));
    let reference = json!({"namespace": key.namespace, "name": key.name});
    if existing_content.is_none() {
        let content = json!({
            "metadata": {"name": content_name, "labels": {MANAGED_BY: pod.node}},
            "spec": {
                "deletionPolicy": policy,
                "driver": cluster.driver,
                "source": {"snapshotHandle": image.id},
                "sourceVolumeMode": volume_mode(image),
                "volumeSnapshotRef": reference,
            },
        });
        change.create(ApiObject::new(ObjectKind::SnapshotContent, content));
    }
    if snapshot.is_none() {
        let spec = json!({"source": {"volumeSnapshotContentName": content_name}});
        change.create(ApiObject::new(
            ObjectKind::Snapshot,
            json!({"metadata": reference, "spec": spec}),
        ));
    }
    Ok(change)
}

fn mount_options(class: &ApiObject) -> Vec<String> {
    serde_json::from_value(class.json["mountOptions"].clone()).unwrap_or_default()
}

/// Returns whether the `fstype` of a StorageClass fits an image. That is true if the image has this
/// filesystem, if the StorageClass specifies no filesystem, or if the image is a raw block volume.
fn allows_filesystem_of(class: &ApiObject, image: &ListedImage) -> bool {
    let requested = class.json["parameters"]["csi.storage.k8s.io/fstype"].as_str();
    match (requested, image.fs.as_deref()) {
        (Some(requested), Some(actual)) => requested == actual,
        _ => true,
    }
}

fn volume_mode(image: &ListedImage) -> &'static str {
    if image.fs.is_some() { "Filesystem" } else { "Block" }
}

/// Formats a number of bytes as an exact Kubernetes quantity, in the largest unit that divides it.
fn quantity(bytes: u64) -> String {
    let power = (bytes.trailing_zeros() / 10).min(4);
    format!("{}{}", bytes >> (10 * power), ["", "Ki", "Mi", "Gi", "Ti"][power as usize])
}

/// Splits `namespace/name` into its two parts, or returns `None` if either part is invalid.
fn split_namespaced_name(text: &str) -> Option<(&str, &str)> {
    let is_allowed = |character| matches!(character, 'a'..='z' | '0'..='9' | '-' | '.');
    let (namespace, name) = text.split_once('/')?;
    let is_valid = is_label(namespace) && !name.is_empty() && name.chars().all(is_allowed);
    is_valid.then_some((namespace, name))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::recovery::test_cluster::{
        DRIVER, StateEdit, check_interruptions, cluster_with_nodes, plan_lines,
    };

    const CREATE_LINE: &str = "create a PV for PVC default/data with node-1/pvc-1 (16Mi, ext4, ";
    const NOTHING_LINE: &str = "nothing to change";

    /// Returns a cluster that has the StorageClass `loop` and the image of the PVC `data`, but no
    /// PV or PVC.
    fn rebuilt_cluster() -> ClusterState {
        let mut cluster = cluster_with_nodes(&["node-1", "node-2"]);
        add_storage_class(
            &mut cluster,
            "loop",
            "Delete",
            json!({"csi.storage.k8s.io/fstype": "ext4"}),
        );
        cluster.add_image("node-1/pvc-1", "default/data");
        cluster
    }

    fn add_storage_class(cluster: &mut ClusterState, name: &str, policy: &str, parameters: Value) {
        let class = json!({
            "metadata": {"name": name},
            "provisioner": DRIVER,
            "reclaimPolicy": policy,
            "parameters": parameters,
            "mountOptions": ["noatime"],
        });
        cluster.add(ObjectKind::StorageClass, class);
    }

    /// Adds the unbound PVC `default/data` with the given StorageClass, and returns the PVC's JSON.
    fn add_pending_pvc<'a>(cluster: &'a mut ClusterState, class: &str) -> &'a mut Value {
        let spec = json!({
            "storageClassName": class,
            "volumeMode": "Filesystem",
            "accessModes": ["ReadWriteOncePod"],
        });
        cluster.add(
            ObjectKind::Pvc,
            json!({"metadata": {"namespace": "default", "name": "data"}, "spec": spec}),
        );
        cluster.edit(ObjectKind::Pvc, "data")
    }

    fn first_image(cluster: &mut ClusterState) -> &mut ListedImage {
        &mut cluster.drivers[0].listing.images[0]
    }

    fn plan_without_flags(cluster: &ClusterState) -> anyhow::Result<Plan> {
        plan(cluster, &[], &[])
    }

    /// Asserts that `lines` and `expected` have the same length, and that each line contains the
    /// text at the same position in `expected`.
    fn assert_lines_contain(lines: &[String], expected: &[&str]) {
        let matches = lines.iter().zip(expected).all(|(line, part)| line.contains(part));
        assert!(matches && lines.len() == expected.len(), "{lines:#?}\nexpected {expected:#?}");
    }

    #[test]
    fn recover_volumes_command_creates_a_pv_for_each_image_file_or_prints_why_it_skips_the_image() {
        let cases: [(StateEdit, &[&str]); 22] = [
            (|_| {}, &[CREATE_LINE]),
            (
                |cluster| first_image(cluster).created_for = Some("shop/db".into()),
                &["create Namespace shop", "PVC shop/db"],
            ),
            (
                |cluster| first_image(cluster).created_for = None,
                &[NOTHING_LINE, "does not record its PersistentVolumeClaim"],
            ),
            (
                |cluster| first_image(cluster).damaged = true,
                &[NOTHING_LINE, "is missing or damaged"],
            ),
            (
                |cluster| _ = cluster.add_image("node-2/pvc-1", "default/data"),
                &[NOTHING_LINE, "delete nothing"],
            ),
            (
                |cluster| cluster.add_image("node-2/pvc-0", "default/data").created = Some(1),
                &[CREATE_LINE, "skip node-2/pvc-0: PVC default/data belongs to node-1/pvc-1"],
            ),
            (
                |cluster| _ = cluster.add_image("node-2/pvc-0", "default/data"),
                &[NOTHING_LINE, "several", "several"],
            ),
            (
                |cluster| {
                    cluster.add_image("node-2/pvc-1", "default/data");
                    cluster.add_image("node-2/pvc-0", "default/data").created = Some(1);
                },
                &[NOTHING_LINE, "delete nothing", "belongs to node-1/pvc-1"],
            ),
            (
                |cluster| {
                    add_pending_pvc(cluster, "loop")["spec"]["volumeName"] = "pvc-1".into();
                    first_image(cluster).created_for = Some("prod/db".into());
                },
                &[
                    NOTHING_LINE,
                    "PVC default/data requests this image, but is not its recorded PVC",
                ],
            ),
            (
                |cluster| cluster.drivers[1].listing.unreadable_pools.push("fast".into()),
                &["cannot be read", "node-2: pool fast", "unmount it first"],
            ),
            (|cluster| cluster.drivers[0].pod.driver = "second.example".into(), &[NOTHING_LINE]),
            (|cluster| cluster.add_bound_pvc("node-1/pvc-1", "data"), &[NOTHING_LINE]),
            (
                |cluster| cluster.add_bound_pvc("old/pvc-1", "data"),
                &[NOTHING_LINE, "move-volumes --from old"],
            ),
            (
                |cluster| cluster.add_bound_pvc("node-2/pvc-2", "data"),
                &[NOTHING_LINE, "already has the PV pvc-2"],
            ),
            (
                |cluster| {
                    cluster.add_bound_pvc("node-1/pvc-1", "data");
                    cluster.objects.remove(&ObjectKind::Pvc.key("default", "data"));
                },
                &[NOTHING_LINE, "note: PV pvc-1 exists and is not bound"],
            ),
            (
                |cluster| _ = add_pending_pvc(cluster, "loop"),
                &["bind the existing PVC default/data"],
            ),
            (
                |cluster| {
                    cluster.add_bound_pvc("node-2/pvc-2", "data");
                    cluster.edit(ObjectKind::Pvc, "data")["spec"]["volumeName"].take();
                },
                &[NOTHING_LINE, "already has the PV pvc-2"],
            ),
            (
                |cluster| add_pending_pvc(cluster, "loop")["metadata"]["uid"] = "1".into(),
                &[NOTHING_LINE, "being provisioned"],
            ),
            (
                |cluster| add_pending_pvc(cluster, "loop")["spec"]["volumeMode"] = "Block".into(),
                &[NOTHING_LINE, "expected volumeMode Filesystem, got Block"],
            ),
            (
                |cluster| cluster.add_missing_disk("node-2", "fast-1", None),
                &[CREATE_LINE, "skip pool fast of node-2"],
            ),
            (
                |cluster| {
                    cluster.has_snapshot_api = false;
                    cluster.add_image("node-1/snapshot-1", "default/monday");
                },
                &[CREATE_LINE, "lacks the CRDs"],
            ),
            (
                |cluster| _ = cluster.unreachable.insert("node-3".into(), "timeout".into()),
                &["cannot list", "node-3: timeout", "wait for"],
            ),
        ];
        for (edit, expected) in cases {
            let mut cluster = rebuilt_cluster();
            edit(&mut cluster);
            assert_lines_contain(&plan_lines(plan_without_flags(&cluster)), expected);
        }
    }

    #[test]
    fn recover_volumes_command_gives_a_new_pv_the_best_matching_storage_class_and_the_retain_policy()
     {
        let cases: [(StateEdit, &str); 9] = [
            (|_| {}, r#""loop", reclaim policy Retain"#),
            (
                |cluster| add_storage_class(cluster, "safe", "Retain", json!({})),
                r#""loop", reclaim policy Retain"#,
            ),
            (
                |cluster| add_storage_class(cluster, "a", "Retain", json!({"thin": "true"})),
                r#""loop", reclaim policy Retain"#,
            ),
            (
                |cluster| cluster.add_image("node-2/pvc-0", "default/data").created = Some(1),
                r#""loop", reclaim policy Retain"#,
            ),
            (
                |cluster| first_image(cluster).pool = "renamed".into(),
                r#""loop", reclaim policy Retain"#,
            ),
            (
                |cluster| {
                    add_storage_class(cluster, "ssd", "Delete", json!({"pool": "fast"}));
                    first_image(cluster).pool = "fast".into();
                },
                r#""ssd", reclaim policy Retain"#,
            ),
            (
                |cluster| _ = add_pending_pvc(cluster, "absent"),
                r#""absent", reclaim policy Retain"#,
            ),
            (
                |cluster| cluster.objects.retain(|key, _| key.kind != ObjectKind::StorageClass),
                "has no StorageClass",
            ),
            (
                |cluster| {
                    add_pending_pvc(cluster, "loop");
                    cluster.edit(ObjectKind::StorageClass, "loop")["provisioner"] =
                        "disk.acme.io".into();
                },
                "of another driver",
            ),
        ];
        for (edit, expected) in cases {
            let mut cluster = rebuilt_cluster();
            edit(&mut cluster);
            let lines = plan_lines(plan_without_flags(&cluster));
            assert!(lines.iter().any(|line| line.contains(expected)), "{lines:?}");
        }
    }

    #[test]
    fn recover_volumes_command_uses_the_pvc_in_the_assign_flag_and_skips_images_in_the_except_flag()
    {
        let mut cluster = rebuilt_cluster();
        cluster.add_image("node-2/pvc-0", "default/data").created = Some(1);
        let plan_with_flags = |assign: &[&str], except: &[&str]| {
            let assign = Vec::from_iter(assign.iter().map(|text| text.parse().unwrap()));
            plan_lines(plan(
                &cluster,
                &assign,
                &Vec::from_iter(except.iter().map(ToString::to_string)),
            ))
        };
        assert_lines_contain(
            &plan_with_flags(&["pvc-0=default/old"], &[]),
            &[CREATE_LINE, "PVC default/old with node-2/pvc-0"],
        );
        assert_lines_contain(
            &plan_with_flags(&["node-2/pvc-0=default/data"], &[]),
            &["with node-2/pvc-0", "skip node-1/pvc-1"],
        );
        assert_lines_contain(&plan_with_flags(&[], &["pvc-0"]), &[CREATE_LINE]);
        assert_lines_contain(
            &plan_with_flags(&["pvc-0=a/b", "pvc-1=a/b"], &[]),
            &[NOTHING_LINE, "several", "several"],
        );
        assert_lines_contain(
            &plan_with_flags(&[], &["pvc-9"]),
            &["no node has an image named pvc-9"],
        );
        for text in ["pvc-0", "pvc-0=data", "pvc-0=/data", "pvc-0=a/", "pvc-0=a/b/c", "pvc-0=A/b"] {
            assert!(text.parse::<Assignment>().is_err(), "{text}");
        }
    }

    #[test]
    fn recover_volumes_command_creates_no_pvc_but_reserves_the_new_pv_for_the_original_pvc_name() {
        let mut cluster = rebuilt_cluster();
        first_image(&mut cluster).single_pod = true;
        cluster.add_image("node-2/pvc-0", "default/data").created = Some(1);
        for step in &plan_without_flags(&cluster).unwrap().changes[0].steps {
            cluster.apply(step);
        }
        assert_eq!(cluster.all(ObjectKind::Pvc).count(), 0);
        assert_eq!(
            cluster.edit(ObjectKind::Pv, "pvc-1")["spec"]["accessModes"],
            json!(["ReadWriteOncePod"])
        );
        assert_lines_contain(
            &plan_lines(plan_without_flags(&cluster)),
            &[NOTHING_LINE, "is not bound", "already has the PV pvc-1"],
        );
        add_pending_pvc(&mut cluster, "loop");
        assert_lines_contain(
            &plan_lines(plan_without_flags(&cluster)),
            &[NOTHING_LINE, "recreate the PVC", "already has the PV"],
        );
    }

    #[test]
    fn recover_volumes_command_gives_a_new_pv_its_original_mount_options_and_a_matching_storage_class()
     {
        for (recorded, class) in
            [(Some(vec![]), "plain"), (Some(vec!["noatime"]), "loop"), (None, "loop")]
        {
            let mut cluster = cluster_with_nodes(&["node-1"]);
            add_storage_class(&mut cluster, "loop", "Delete", json!({}));
            add_storage_class(&mut cluster, "plain", "Delete", json!({}));
            cluster.edit(ObjectKind::StorageClass, "plain")["mountOptions"] = Value::Null;
            cluster.add_image("node-1/pvc-1", "default/data").mount_options =
                serde_json::from_value(json!(recorded)).unwrap();
            let result = check_interruptions(&cluster, plan_without_flags);
            let spec = &result.get(&ObjectKind::Pv.key("", "pvc-1")).unwrap().json["spec"];
            assert_eq!(
                [&spec["mountOptions"], &spec["storageClassName"]],
                [&json!(recorded), &json!(class)]
            );
        }
    }

    #[test]
    fn rerunning_an_interrupted_recover_volumes_command_creates_the_remaining_pvs_and_snapshots() {
        let mut cluster = rebuilt_cluster();
        add_storage_class(&mut cluster, "safe", "Retain", json!({}));
        add_pending_pvc(&mut cluster, "loop");
        cluster.add_image("node-2/pvc-2", "shop/raw").fs = None;
        cluster.add_image("node-2/snapshot-1", "shop/monday");
        let result = check_interruptions(&cluster, plan_without_flags);
        let pv_spec = |name| &result.get(&ObjectKind::Pv.key("", name)).unwrap().json["spec"];
        assert_eq!(pv_spec("pvc-1")["accessModes"], json!(["ReadWriteOncePod"]));
        assert_eq!(pv_spec("pvc-1")["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(pv_spec("pvc-2")["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(pv_spec("pvc-2")["volumeMode"], "Block");
        let objects = result.all(ObjectKind::Pv).chain(result.all(ObjectKind::SnapshotContent));
        let bound_keys = Vec::from_iter(objects.map(|object| object.binding().key.to_string()));
        assert_eq!(bound_keys, ["PVC default/data", "PVC shop/raw", "VolumeSnapshot shop/monday"]);
    }
}
