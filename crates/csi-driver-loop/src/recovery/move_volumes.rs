//! Plans `move-volumes`, which points PVs and snapshots to the node that has their images now.
//!
//! The volume ID and the node of a PV are immutable, so each PV is replaced in these steps:
//!
//! 1. A ConfigMap gets a copy of the PV, so that a later run on any machine can finish the move.
//! 2. The PV gets the reclaim policy Retain, so that deleting the PV does not delete its image.
//! 3. The PVC gets the new node as its selected node.
//! 4. The PV is deleted, and is created again with the new ID and node.
//! 5. The ConfigMap is deleted.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::cluster_state::{
    ClusterState, InterruptedMove, ListedImage, LocatedImage, MOVE_DATA_KEY, MOVE_LABEL, NodeDriver,
};
use super::copy_refusals::Refusals;
use super::object::{ApiObject, MANAGED_BY, ObjectKind, SELECTED_NODE, image_name};
use super::plan::{Change, Plan, Step};
use crate::SCALING_WARNING;

/// The annotation that stores the original reclaim policy of a PV. The command `move-volumes`
/// temporarily sets the policy to Retain while it deletes and recreates the PV.
const OLD_POLICY_ANNOTATION: &str = "csi-identity/reclaim-policy";
/// The labels by which the driver on a node finds its PVs. The command `move-volumes` removes these
/// labels from a PV, and the driver on the new node sets them again.
const NODE_LABELS: [&str; 2] = ["csi.storage.k8s.io/drivername", "csi.storage.k8s.io/managed-by"];

/// Computes the changes of the command `move-volumes`, which updates the PVs and snapshots of the
/// node `from` after their disk has moved to another node.
pub(super) fn plan(cluster: &ClusterState, from: &str) -> anyhow::Result<Plan> {
    // The old node may still use the images, and the new node may have only a backup.
    cluster.check_all_images_listed(|node| node == from)?;
    let images = cluster.images_by_name();
    let mut plan = Plan::default();
    for (node, reason) in &cluster.unreachable {
        plan.skip(format!("node {node}"), reason);
    }

    let deleted_pvs = resume_interrupted_moves(cluster, from, &mut plan);
    let objects = cluster
        .of_this_driver(ObjectKind::Pv)
        .chain(&deleted_pvs)
        .chain(cluster.of_this_driver(ObjectKind::SnapshotContent));
    let objects = Vec::from_iter(objects.filter(|object| object.node() == from));
    let old_driver = cluster.driver_on(from);
    let refusals = Refusals::find(cluster, old_driver, &objects, &images);
    let unreadable_pools = cluster.describe_unreadable_pools().join("; or in ");
    let mut is_old_disk_needed = false;
    for object in objects {
        let subject = cluster.bound_object(object).unwrap_or(object).key();
        let is_deleted = deleted_pvs.contains(object);
        let Some(copies) = images.get(&*object.image_name()) else {
            let text = format!("no node has the image of {subject}");
            if !unreadable_pools.is_empty() {
                plan.skip(subject, format!("its image may be in {unreadable_pools}"));
            } else if is_deleted {
                let advice =
                    format!("if it is lost, delete the ConfigMap with the label {MOVE_LABEL}");
                plan.skip(object.key(), format!("its move was interrupted, and {text}; {advice}"));
            } else if object.handle().is_empty() {
                // An unfinished snapshot may never have had an image.
                plan.notes.push(text);
            } else {
                let reason = format!(
                    "no node has its image; complete the copy before you start any pod, and copy only \
                     the missing files into a pool, so that no moved volume is overwritten; if its \
                     disk is lost, mount or copy the other disks of {from} first, and then run \
                     `csi-driver-loop delete-lost-volumes --node {from}`"
                );
                plan.skip(subject, reason);
            }
            continue;
        };
        if copies.iter().all(|copy| copy.pod.node == from) && !is_deleted {
            continue;
        }
        let target = refusals.choose_target(copies, &cluster.driver);
        let change = target.and_then(|target| match object.kind {
            ObjectKind::Pv => move_volume(cluster, object, target),
            _ => Ok(move_snapshot(object, target)),
        });
        match change {
            Ok(mut change) => {
                let location = copies[0].describe_location();
                change.summary = format!("move {subject} to {location}{}", change.summary);
                plan.changes.push(change);
            }
            Err(reason) => {
                is_old_disk_needed = true;
                plan.skip(subject, reason);
            }
        }
    }

    if !is_old_disk_needed && let Some(old_driver) = old_driver {
        forget_moved_disks(old_driver, &images, &refusals, &mut plan);
    }
    if plan.changes.is_empty() && plan.skipped.is_empty() {
        plan.notes.push(format!("no other node has an image of a PV or snapshot of {from}"));
    }
    Ok(plan)
}

/// Returns the PVs of the node `from` that an interrupted run of the command `move-volumes` has
/// deleted and not yet created again. Their content comes from the ConfigMaps in which that run has
/// saved them.
///
/// If a saved PV has already been created again, the function adds the deletion of its ConfigMap to
/// `plan`.
fn resume_interrupted_moves(cluster: &ClusterState, from: &str, plan: &mut Plan) -> Vec<ApiObject> {
    let mut deleted_pvs = Vec::new();
    for InterruptedMove { config_map, pv } in cluster.interrupted_moves() {
        if pv.node() != from {
            continue;
        }
        match cluster.get(&pv.key()) {
            None => deleted_pvs.push(pv),
            Some(current) if current.node() == from => {}
            Some(_) => {
                let mut change =
                    Change::new(format!("delete {} of a finished move", config_map.key()));
                change.delete(config_map);
                plan.changes.push(change);
            }
        }
    }
    deleted_pvs
}

/// Adds a step to `plan` for each disk that has moved away from the node of `old_driver`, if other
/// nodes have a current copy of each image of the disk. The step runs the command `forget-disk`, so
/// that the old node stops waiting for the disk.
fn forget_moved_disks(
    old_driver: &NodeDriver,
    images: &BTreeMap<&str, Vec<LocatedImage<'_>>>,
    refusals: &Refusals<'_>,
    plan: &mut Plan,
) {
    let old_node = &old_driver.pod.node;
    let has_moved = |id: &String| {
        let copies = images.get(image_name(id));
        let is_current_elsewhere =
            |copy: &LocatedImage<'_>| copy.pod.node != *old_node && refusals.check(*copy).is_ok();
        copies.is_some_and(|copies| copies.iter().all(is_current_elsewhere))
    };
    for disk in &old_driver.listing.missing_disks {
        let image_ids = disk.images.as_deref().unwrap_or_default();
        if !image_ids.is_empty() && image_ids.iter().all(has_moved) {
            plan.changes.push(Change::forget_disk(&old_driver.pod, &disk.id, "which has moved"));
        } else {
            plan.notes.push(format!("{old_node} still waits for the disk {}", disk.id));
        }
    }
}

/// Returns the API requests that replace `old_pv` with a PV for the image `target` on the new node.
/// Fails if a pod still uses the volume on the old node.
///
/// The field `summary` of the result is normally empty. If the new PV gets another reclaim policy,
/// the field says so, and [`plan`] appends this text to the line that it prints for the PV.
fn move_volume(
    cluster: &ClusterState,
    old_pv: &ApiObject,
    target: LocatedImage<'_>,
) -> Result<Change, String> {
    let mut change = Change::new(String::new());
    let pvc = cluster.bound_object(old_pv);
    let pv_exists = cluster.get(&old_pv.key()).is_some();
    if pv_exists && let Some(pvc) = pvc {
        check_no_pod_on_node(cluster, pvc, old_pv.node())?;
    }

    let current_policy = old_pv.string_at("/spec/persistentVolumeReclaimPolicy");
    let old_policy = old_pv.annotation(OLD_POLICY_ANNOTATION).unwrap_or(current_policy);
    let was_bound = !old_pv.binding().uid.is_empty();
    let is_released = was_bound && pvc.is_none_or(ApiObject::is_terminating);
    let policy = if is_released { "Retain" } else { old_policy };
    if policy != old_policy {
        change.summary = ", with the reclaim policy Retain because its PVC was deleted".to_owned();
    }

    let interrupted = cluster.interrupted_moves().find(|saved| saved.pv.name() == old_pv.name());
    let config_map = interrupted.map(|saved| saved.config_map);
    let namespace = &target.pod.namespace;
    let name = format!("csi-driver-loop-move-{}", old_pv.name());
    let config_map_key =
        config_map.map_or(ObjectKind::ConfigMap.key(namespace, &name), ApiObject::key);
    if pv_exists {
        let data = json!({MOVE_DATA_KEY: old_pv.json.to_string()});
        if let Some(config_map) = config_map {
            change.patch(config_map, json!({"data": data}));
        } else {
            let labels = json!({MOVE_LABEL: "true"});
            let metadata = json!({"namespace": namespace, "name": name, "labels": labels});
            let json = json!({"metadata": metadata, "data": data});
            change.create(ApiObject::new(ObjectKind::ConfigMap, json));
        }
        let retain = json!({
            "metadata": {"annotations": {OLD_POLICY_ANNOTATION: old_policy}},
            "spec": {"persistentVolumeReclaimPolicy": "Retain"},
        });
        change.patch(old_pv, retain);
    } else {
        change.backup.push(old_pv.clone());
    }
    // The PVC is patched before the PV is deleted, because Kubernetes then changes the PVC to Lost.
    if let Some(pvc) = pvc
        && pvc.annotation(SELECTED_NODE) != Some(&target.pod.node)
    {
        change.patch(pvc, json!({"metadata": {"annotations": {SELECTED_NODE: target.pod.node}}}));
    }
    if pv_exists {
        change.force_delete(old_pv);
    }
    change.create(replacement_pv(cluster, old_pv, target, policy));
    change.steps.push(Step::Delete { key: config_map_key, preconditions: Value::Null });
    Ok(change)
}

/// Fails if a pod on `node` uses the PVC. That pod may still write to the volume's disk on `node`,
/// and Kubernetes never moves a pod to another node.
///
/// Pods in the phase Succeeded or Failed do not count, and neither do pods whose Node object was
/// deleted.
fn check_no_pod_on_node(cluster: &ClusterState, pvc: &ApiObject, node: &str) -> Result<(), String> {
    for pod in cluster.pods_using(pvc) {
        let has_finished = ["Succeeded", "Failed"].contains(&pod.string_at("/status/phase"));
        if pod.string_at("/spec/nodeName") == node && cluster.has_node(node) && !has_finished {
            return Err(format!(
                "{} uses it on {node}; stop that pod first; {SCALING_WARNING}",
                pod.key()
            ));
        }
    }
    Ok(())
}

/// Returns a copy of a PV that points to the image `target`, and has the given reclaim policy.
fn replacement_pv(
    cluster: &ClusterState,
    old_pv: &ApiObject,
    target: LocatedImage<'_>,
    policy: &str,
) -> ApiObject {
    let mut metadata = old_pv.json["metadata"].clone();
    if let Some(fields) = metadata.as_object_mut() {
        let kept_fields = ["name", "labels", "annotations", "finalizers", "ownerReferences"];
        fields.retain(|field, _| kept_fields.contains(&field.as_str()));
    }
    if let Some(Value::Object(labels)) = metadata.get_mut("labels") {
        labels.retain(|key, _| !NODE_LABELS.contains(&key.as_str()));
    }
    if let Some(Value::Object(annotations)) = metadata.get_mut("annotations") {
        annotations.retain(|key, _| key != OLD_POLICY_ANNOTATION);
    }
    let mut spec = old_pv.json["spec"].clone();
    spec["csi"]["volumeHandle"] = json!(target.image.id);
    spec["nodeAffinity"] = cluster.node_affinity(&target.pod.node);
    spec["persistentVolumeReclaimPolicy"] = json!(policy);
    ApiObject::new(ObjectKind::Pv, json!({"metadata": metadata, "spec": spec}))
}

/// Returns the API requests that point a VolumeSnapshotContent to the image `target` on the new
/// node.
///
/// The snapshot ID changes last. If the command is interrupted and run again, it finds the
/// VolumeSnapshotContent by the old ID.
fn move_snapshot(content: &ApiObject, target: LocatedImage<'_>) -> Change {
    let mut change = Change::new(String::new());
    change.patch(content, json!({"metadata": {"labels": {MANAGED_BY: target.pod.node}}}));
    // The snapshot is marked as ready, because its image is complete. For a snapshot that is not
    // ready, the snapshotter would call the driver on the old node.
    let ListedImage { id, size, .. } = target.image;
    let status =
        json!({"snapshotHandle": id, "readyToUse": true, "restoreSize": size, "error": null});
    change.patch_status(content, status);
    change
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk_check::generation::FileIdentity;
    use crate::disk_check::moved_copy::{AbsentImage, MovedGeneration};
    use crate::images::ImageState;
    use crate::recovery::test_cluster::{
        StateEdit, check_interruptions, cluster_with_nodes, plan_lines,
    };
    use crate::recovery::{delete_lost_volumes, recover_volumes};

    const MOVE_LINE: &str = "move PVC default/data to pool default of node-2";
    const FORGET_LINE: &str = "make node-1 forget the disk fast-1, which has moved";

    /// Returns a cluster in which the disk fast-1, with one volume, has moved from node-1 to
    /// node-2.
    fn cluster_with_moved_disk() -> ClusterState {
        let mut cluster = cluster_with_nodes(&["node-1", "node-2", "node-3"]);
        cluster.add_bound_pvc("node-1/fast-1/pvc-1", "data");
        cluster.add_missing_disk("node-1", "fast-1", Some(&["node-1/fast-1/pvc-1"]));
        cluster.add_image("node-2/fast-1/pvc-1", "default/data");
        cluster.edit(ObjectKind::Pv, "pvc-1")["metadata"]["annotations"] = json!({"note": "b"});
        cluster
    }

    fn plan_from_node_1(cluster: &ClusterState) -> anyhow::Result<Plan> {
        plan(cluster, "node-1")
    }

    #[test]
    fn rerunning_an_interrupted_move_volumes_command_recreates_the_pv_for_the_new_node_with_its_settings()
     {
        let mut cluster = cluster_with_moved_disk();
        cluster.add_snapshot("node-1/fast-1/snapshot-1", "monday");
        cluster.add_image("node-2/fast-1/snapshot-1", "");
        let pv = cluster.edit(ObjectKind::Pv, "pvc-1");
        pv["metadata"]["labels"] = json!({"team": "a", NODE_LABELS[1]: "node-1"});
        pv["spec"]["mountOptions"] = json!(["noatime"]);
        let mut spec = pv["spec"].clone();

        let mut result = check_interruptions(&cluster, plan_from_node_1);
        spec["csi"]["volumeHandle"] = "node-2/fast-1/pvc-1".into();
        spec["nodeAffinity"] = cluster.node_affinity("node-2");
        let pv = result.edit(ObjectKind::Pv, "pvc-1");
        assert_eq!(pv["spec"], spec);
        assert_eq!(pv["metadata"]["labels"], json!({"team": "a"}));
        assert_eq!(pv["metadata"]["annotations"], json!({"note": "b"}));
        assert_eq!(
            result.edit(ObjectKind::Pvc, "data")["metadata"]["annotations"][SELECTED_NODE],
            "node-2"
        );
        let content = result.edit(ObjectKind::SnapshotContent, "snapcontent-1");
        assert_eq!(content["status"]["snapshotHandle"], "node-2/fast-1/snapshot-1");
        assert_eq!(content["status"]["readyToUse"], true);
        assert_eq!(content["metadata"]["labels"][MANAGED_BY], "node-2");
        assert_eq!(result.all(ObjectKind::ConfigMap).count(), 0);
        assert!(result.drivers[0].listing.missing_disks.is_empty());
    }

    #[test]
    fn move_volumes_command_gives_a_pv_the_retain_policy_if_its_pvc_is_deleted_during_the_move() {
        let steps = plan_from_node_1(&cluster_with_moved_disk()).unwrap().changes.remove(0).steps;
        let creation_index =
            steps.iter().rposition(|step| matches!(step, Step::Create(_))).unwrap();
        for count in 0..=creation_index {
            let mut cluster = cluster_with_moved_disk();
            for step in &steps[..count] {
                cluster.apply(step);
            }
            cluster.edit(ObjectKind::Pvc, "data")["metadata"]["uid"] = "newer".into();
            let original_annotations =
                cluster.edit(ObjectKind::Pvc, "data")["metadata"]["annotations"].clone();
            let mut result = check_interruptions(&cluster, plan_from_node_1);
            assert_eq!(
                result.edit(ObjectKind::Pv, "pvc-1")["spec"]["persistentVolumeReclaimPolicy"],
                "Retain"
            );
            assert_eq!(
                result.edit(ObjectKind::Pvc, "data")["metadata"]["annotations"],
                original_annotations
            );
        }
    }

    #[test]
    fn move_volumes_command_skips_a_pv_whose_image_file_is_duplicated_damaged_or_used_by_a_pod() {
        let skip = |reason: &str| {
            vec!["nothing to change".into(), format!("skip PVC default/data: {reason}")]
        };
        let cases: [(StateEdit, Vec<String>); 8] = [
            (|_| {}, vec![MOVE_LINE.into(), FORGET_LINE.into()]),
            (|cluster| cluster.remove_node("node-1"), vec![MOVE_LINE.into()]),
            (
                |cluster| cluster.drivers[0].listing.missing_disks[0].images = None,
                vec![MOVE_LINE.into(), "note: node-1 still waits for the disk fast-1".into()],
            ),
            (
                |cluster| _ = cluster.add_image("node-1/fast-1/pvc-1", ""),
                skip("its image is in pool default of node-1 and in"),
            ),
            (
                |cluster| _ = cluster.add_image("node-3/fast-1/pvc-1", ""),
                skip("its image is in pool default of node-2 and in"),
            ),
            (
                |cluster| cluster.drivers[1].listing.images[0].damaged = true,
                skip("pool default of node-2 lacks a readable pvc-1.json"),
            ),
            (
                |cluster| cluster.add_pod("app", "node-1", "data"),
                skip("Pod default/app uses it on node-1"),
            ),
            (
                |cluster| _ = cluster.unreachable.insert("node-1".into(), "timeout".into()),
                vec!["cannot list".into(), "node-1: timeout".into(), "wait for".into()],
            ),
        ];
        for (edit, expected) in cases {
            let mut cluster = cluster_with_moved_disk();
            edit(&mut cluster);
            let lines = plan_lines(plan_from_node_1(&cluster));
            assert_eq!(lines.len(), expected.len(), "{lines:?}");
            assert!(
                lines.iter().zip(&expected).all(|(line, prefix)| line.starts_with(prefix)),
                "{lines:?}"
            );
        }
    }

    fn original(cluster: &mut ClusterState) -> &mut AbsentImage {
        &mut cluster.drivers[0].listing.absent_images.as_mut().unwrap()[0]
    }

    fn copy(cluster: &mut ClusterState) -> &mut ListedImage {
        &mut cluster.drivers[1].listing.images[0]
    }

    fn arrived_with(cluster: &mut ClusterState) -> &mut MovedGeneration {
        copy(cluster).arrived_with.as_mut().unwrap()
    }

    const FILE_COPY: StateEdit = |cluster| arrived_with(cluster).file.time = Some(2);
    const OLDER_GENERATION: StateEdit = |cluster| arrived_with(cluster).number = 6;
    const OTHER_DISK: StateEdit = |cluster| arrived_with(cluster).disk = "slow-1".into();
    const NO_GENERATION: StateEdit = |cluster| copy(cluster).arrived_with = None;
    const OLDER_IMAGE: StateEdit = |cluster| copy(cluster).modified = Some(99);
    const NEWER_IMAGE: StateEdit = |cluster| copy(cluster).modified = Some(101);
    const IN_USE: StateEdit = |cluster| original(cluster).state = ImageState::Attached;

    const NODE_DELETED: StateEdit = |cluster| cluster.remove_node("node-1");
    const SECOND_COPY: StateEdit =
        |cluster| _ = cluster.add_image("node-2/fast-1/pvc-2", "default/logs");
    const SECOND_COPY_WITHOUT_JSON: StateEdit =
        |cluster| cluster.add_image("node-2/pvc-2", "").damaged = true;
    const SECOND_VOLUME: StateEdit = |cluster| {
        cluster.add_bound_pvc("node-1/fast-1/pvc-2", "logs");
        cluster.edit(ObjectKind::Pv, "pvc-2")["metadata"]["annotations"] = json!({"note": "b"});
        record_image(cluster, "node-1/fast-1/pvc-2");
    };

    /// Adds an image to the record that node-1 has of its missing disk.
    fn record_image(cluster: &mut ClusterState, id: &str) {
        let name = id.rsplit('/').next().unwrap().into();
        let image = AbsentImage { name, ..original(cluster).clone() };
        let listing = &mut cluster.drivers[0].listing;
        listing.absent_images.as_mut().unwrap().push(image);
        listing.missing_disks[0].images.as_mut().unwrap().push(id.into());
    }

    fn plan_after(edits: &[StateEdit]) -> Vec<String> {
        plan_lines(plan_from_node_1(&cluster_after(edits)))
    }

    /// Returns a cluster with a moved disk about which both nodes agree, after `edits`.
    fn cluster_after(edits: &[StateEdit]) -> ClusterState {
        let mut cluster = cluster_with_moved_disk();
        let file = FileIdentity { time: Some(1), inode: 12 };
        let generation = Some(MovedGeneration { disk: "fast-1".into(), number: 7, file });
        copy(&mut cluster).arrived_with.clone_from(&generation);
        cluster.drivers[0].listing.absent_images = Some(vec![AbsentImage {
            name: "pvc-1".into(),
            pool: "fast".into(),
            missing_disk: Some("fast-1".into()),
            generation,
            state: ImageState::Idle(16 << 20, 100),
        }]);
        for edit in edits {
            edit(&mut cluster);
        }
        cluster
    }

    #[test]
    fn move_volumes_command_neither_moves_an_outdated_copy_nor_forgets_its_disk() {
        let cases: [(&[StateEdit], &str); 12] = [
            (&[OLDER_GENERATION], "expected generation 7, got 6"),
            (
                &[FILE_COPY, OLDER_GENERATION],
                "`csi-driver-loop forget-disk fast-1` in the pod loop-node-1",
            ),
            (&[FILE_COPY, OLDER_IMAGE], "another size or modification time"),
            (&[FILE_COPY, NEWER_IMAGE], "again with its time"),
            (&[NO_GENERATION, NEWER_IMAGE], "another size or modification time"),
            (&[FILE_COPY, |cluster| copy(cluster).size = 4096], "another size"),
            (&[FILE_COPY, |cluster| copy(cluster).size = 1 << 30], "another size"),
            (&[FILE_COPY, IN_USE], "last seen in use"),
            (&[OTHER_DISK, OLDER_IMAGE], "another size or modification time"),
            (
                &[NO_GENERATION, OLDER_IMAGE, |cluster| original(cluster).missing_disk = None],
                "`csi-driver-loop confirm-disk fast`",
            ),
            (&[|cluster| cluster.drivers[0].listing.absent_images = None], "the same version"),
            (&[|cluster| copy(cluster).modified = None], "the same version"),
        ];
        for (edits, reason) in cases {
            let lines = plan_after(edits);
            assert_eq!(lines[0], "nothing to change", "{reason}");
            assert!(lines[1].starts_with("skip PVC") && lines[1].contains(reason), "{lines:?}");
        }
        let without_pv: StateEdit =
            |cluster| _ = cluster.objects.remove(&ObjectKind::Pv.key("", "pvc-1"));
        assert_eq!(
            plan_after(&[OLDER_GENERATION, without_pv])[..2],
            ["nothing to change", "note: node-1 still waits for the disk fast-1"]
        );
    }

    #[test]
    fn move_volumes_command_moves_the_disk_itself_a_current_copy_and_any_copy_of_a_deleted_node() {
        let cases: [&[StateEdit]; 7] = [
            &[],
            &[IN_USE],
            &[OLDER_IMAGE],
            &[FILE_COPY],
            &[NEWER_IMAGE],
            &[NO_GENERATION],
            &[OTHER_DISK, OLDER_GENERATION],
        ];
        for (index, edits) in cases.into_iter().enumerate() {
            assert_eq!(plan_after(edits), [MOVE_LINE, FORGET_LINE], "case {index}");
        }
        assert_eq!(plan_after(&[FILE_COPY, OLDER_GENERATION, NODE_DELETED]), [MOVE_LINE]);
    }

    #[test]
    fn no_volume_moves_to_a_pool_with_an_outdated_image_because_a_new_copy_would_overwrite_it() {
        let lines = plan_after(&[FILE_COPY, NEWER_IMAGE, |cluster| {
            cluster.add_bound_pvc("node-1/fast-1/pvc-2", "logs");
            cluster.add_image("node-2/fast-1/pvc-2", "default/logs");
        }]);
        assert_eq!(lines[0], "nothing to change");
        let expected = "skip PVC default/logs: pool default of node-2 has a doubtful copy of pvc-1";
        assert!(lines[2].starts_with(expected), "{lines:?}");
    }

    #[test]
    fn no_volume_moves_to_a_copy_that_lacks_an_image_or_its_json_file() {
        let snapshot: StateEdit = |cluster| {
            cluster.add_snapshot("node-1/fast-1/snapshot-1", "monday");
            record_image(cluster, "node-1/fast-1/snapshot-1");
        };
        let disk_has_stayed: StateEdit = |cluster| original(cluster).missing_disk = None;
        let forget = "`csi-driver-loop forget-disk fast-1` in the pod loop-node-1";
        let cases: [(&[StateEdit], &str, &str); 7] = [
            (&[FILE_COPY, SECOND_VOLUME], "pvc-2", forget),
            (&[NO_GENERATION, SECOND_VOLUME], "pvc-2", forget),
            (&[FILE_COPY, snapshot], "snapshot-1", forget),
            (&[FILE_COPY, disk_has_stayed, SECOND_VOLUME], "pvc-2", "confirm-disk fast`"),
            (&[SECOND_VOLUME, NODE_DELETED], "pvc-2", "delete-lost-volumes --node node-1`"),
            (&[FILE_COPY, SECOND_VOLUME, SECOND_COPY_WITHOUT_JSON], "pvc-2.json", "repair"),
            (&[SECOND_VOLUME, SECOND_COPY_WITHOUT_JSON, NODE_DELETED], "pvc-2.json", "repair"),
        ];
        for (edits, missing, way_on) in cases {
            let plan = plan_from_node_1(&cluster_after(edits)).unwrap();
            assert!(plan.changes.is_empty(), "{plan}");
            let refusal = &plan.skipped[0];
            assert!(
                refusal.starts_with("PVC default/data: pool default of node-2 lacks"),
                "{plan}"
            );
            assert!(refusal.contains(missing) && refusal.contains(way_on), "{plan}");
        }
    }

    #[test]
    fn a_refusal_asks_to_copy_the_other_disks_before_any_volume_is_deleted() {
        let plan = plan_from_node_1(&cluster_after(&[SECOND_VOLUME, NODE_DELETED])).unwrap();
        assert!(plan.skipped[0].contains("mount or copy the other disks of node-1"), "{plan}");
    }

    #[test]
    fn the_advice_for_a_damaged_json_file_overwrites_the_image_only_in_a_copy() {
        let damaged: StateEdit = |cluster| copy(cluster).damaged = true;
        for edits in [&[damaged][..], &[damaged, NODE_DELETED]] {
            let plan = plan_from_node_1(&cluster_after(edits)).unwrap();
            let texts = ["if this pool is a copy, copy", "otherwise", "#repair-a-volume"];
            assert!(texts.iter().all(|text| plan.skipped[0].contains(text)), "{plan}");
        }
    }

    #[test]
    fn a_refusal_counts_all_missing_images_that_its_advice_would_give_up() {
        let third_volume: StateEdit = |cluster| {
            cluster.add_bound_pvc("node-1/fast-1/pvc-3", "cache");
            record_image(cluster, "node-1/fast-1/pvc-3");
        };
        let one = ["lacks the image pvc-2;", "if that image is lost"];
        let two = ["lacks 2 images, such as pvc-2;", "only if all 2 are lost"];
        let cases: [(&[StateEdit], _); 3] = [
            (&[FILE_COPY, SECOND_VOLUME], one),
            (&[FILE_COPY, SECOND_VOLUME, third_volume], two),
            (&[SECOND_VOLUME, third_volume, NODE_DELETED], two),
        ];
        for (edits, expected) in cases {
            let plan = plan_from_node_1(&cluster_after(edits)).unwrap();
            assert!(expected.iter().all(|text| plan.skipped[0].contains(text)), "{plan}");
        }
    }

    #[test]
    fn a_volume_moves_if_no_image_is_missing_from_a_copy_of_its_own_disk() {
        let other_pool: StateEdit = |cluster| {
            cluster.add_bound_pvc("node-1/pvc-3", "cache");
            cluster.add_image("node-1/pvc-3", "default/cache");
        };
        let moved_and_deleted: StateEdit = |cluster| record_image(cluster, "node-1/fast-1/pvc-2");
        let unfinished_snapshot: StateEdit = |cluster| {
            cluster.add_snapshot("node-1/fast-1/snapshot-1", "monday");
            let content = cluster.edit(ObjectKind::SnapshotContent, "snapcontent-1");
            content["status"] = json!({});
            content["spec"]["source"]["volumeHandle"] = "node-1/fast-1/pvc-1".into();
        };
        let cases: [&[StateEdit]; 4] = [
            &[FILE_COPY, SECOND_VOLUME, SECOND_COPY, other_pool],
            &[other_pool],
            &[FILE_COPY, moved_and_deleted],
            &[FILE_COPY, unfinished_snapshot, NODE_DELETED],
        ];
        for edits in cases {
            let plan = plan_from_node_1(&cluster_after(edits)).unwrap();
            assert!(plan.skipped.is_empty() && plan.changes[0].summary == MOVE_LINE, "{plan}");
        }
    }

    const DISK_FORGOTTEN: StateEdit = |cluster| {
        cluster.drivers[0].listing.absent_images = Some(Vec::new());
        cluster.drivers[0].listing.missing_disks.clear();
    };

    /// Returns plans in which no node has the image of one object, each with that object's name.
    fn plans_with_absent_image() -> [(Plan, &'static str); 5] {
        let other_missing_disk: StateEdit = |cluster| {
            cluster.add_bound_pvc("node-1/slow-1/pvc-3", "cache");
            cluster.add_missing_disk("node-1", "slow-1", Some(&["node-1/slow-1/pvc-3"]));
            let mut image = AbsentImage { name: "pvc-3".into(), ..original(cluster).clone() };
            image.missing_disk = Some("slow-1".into());
            image.generation = None;
            cluster.drivers[0].listing.absent_images.as_mut().unwrap().push(image);
        };
        let snapshot: StateEdit = |cluster| cluster.add_snapshot("node-1/snapshot-1", "monday");
        let cases: [(&[StateEdit], &str); 5] = [
            (&[FILE_COPY, other_missing_disk], "PVC default/cache"),
            (&[FILE_COPY, other_missing_disk, NODE_DELETED], "PVC default/cache"),
            (&[FILE_COPY, snapshot, NODE_DELETED], "VolumeSnapshot default/monday"),
            // The original disk has moved, so the pool is not an incomplete copy.
            (&[SECOND_VOLUME], "PVC default/logs"),
            (&[FILE_COPY, SECOND_VOLUME, DISK_FORGOTTEN], "PVC default/logs"),
        ];
        cases.map(|(edits, subject)| (plan_from_node_1(&cluster_after(edits)).unwrap(), subject))
    }

    #[test]
    fn an_image_that_is_on_no_node_does_not_stop_the_volumes_of_other_disks() {
        for (plan, _) in plans_with_absent_image() {
            assert_eq!(plan.changes[0].summary, MOVE_LINE, "{plan}");
        }
    }

    #[test]
    fn a_volume_or_snapshot_whose_image_is_on_no_node_is_skipped() {
        for (plan, subject) in plans_with_absent_image() {
            let [skipped] = &plan.skipped[..] else { panic!("{plan}") };
            let texts = [subject, "before you start", "delete-lost-volumes --node node-1`"];
            assert!(texts.iter().all(|text| skipped.contains(text)), "{plan}");
        }
    }

    #[test]
    fn a_copy_to_a_directory_that_is_no_pool_is_an_error() {
        let no_copy: StateEdit = |cluster| cluster.drivers[1].listing.images.clear();
        let plan = plan_from_node_1(&cluster_after(&[no_copy])).unwrap();
        assert!(plan.changes.is_empty() && plan.skipped.len() == 1, "{plan}");
    }

    const CUT_OFF_COPY: StateEdit = |cluster| {
        let image = json!({
            "id": "node-2/fast-1/pvc-2", "pool": "default", "kind": "volume", "size": 4096,
            "damaged": false, "truncated": true, "thin": false, "modified": 100,
        });
        cluster.drivers[1].listing.images.push(serde_json::from_value(image).unwrap());
    };

    #[test]
    fn no_volume_of_a_deleted_node_moves_to_a_copy_whose_last_image_is_cut_off() {
        let cluster = cluster_after(&[SECOND_VOLUME, CUT_OFF_COPY, NODE_DELETED]);
        let plan = plan_from_node_1(&cluster).unwrap();
        assert!(plan.changes.is_empty() && plan.skipped.len() == 2, "{plan}");
        let expected = "PVC default/data: pool default of node-2 lacks the end of pvc-2.img";
        assert!(plan.skipped[0].starts_with(expected), "{plan}");
    }

    #[test]
    fn an_image_that_is_cut_off_does_not_move_even_if_the_copy_was_accepted() {
        let cluster = cluster_after(&[FILE_COPY, SECOND_VOLUME, CUT_OFF_COPY, DISK_FORGOTTEN]);
        let lines = plan_lines(plan_from_node_1(&cluster));
        let expected = "skip PVC default/logs: pool default of node-2 lacks the end of pvc-2.img";
        assert!(lines[0] == MOVE_LINE && lines[1].starts_with(expected), "{lines:?}");
    }

    #[test]
    fn each_advice_to_copy_an_image_keeps_its_holes() {
        let cases: [&[StateEdit]; 4] = [
            &[FILE_COPY, NEWER_IMAGE],
            &[FILE_COPY, SECOND_VOLUME],
            &[FILE_COPY, SECOND_VOLUME, SECOND_COPY_WITHOUT_JSON],
            &[SECOND_VOLUME, CUT_OFF_COPY, NODE_DELETED],
        ];
        for edits in cases {
            let plan = plan_from_node_1(&cluster_after(edits)).unwrap();
            assert!(plan.skipped[0].contains("`rsync -a --sparse`"), "{plan}");
        }
    }

    #[test]
    fn delete_lost_volumes_command_keeps_an_image_that_is_cut_off() {
        let cluster = cluster_after(&[SECOND_VOLUME, CUT_OFF_COPY, NODE_DELETED]);
        let plan = delete_lost_volumes::plan(&cluster, "node-1", &[]).unwrap();
        assert!(plan.changes.is_empty() && plan.skipped.len() == 2, "{plan}");
    }

    #[test]
    fn recover_volumes_command_recovers_an_image_that_is_cut_off() {
        let mut cluster = cluster_with_nodes(&["node-1", "node-2"]);
        CUT_OFF_COPY(&mut cluster);
        copy(&mut cluster).created_for = Some("default/logs".into());
        let class = json!({"metadata": {"name": "loop"}, "provisioner": cluster.driver});
        cluster.add(ObjectKind::StorageClass, class);
        let plan = recover_volumes::plan(&cluster, &[], &[]).unwrap();
        assert!(plan.changes.len() == 1 && plan.skipped.is_empty(), "{plan}");
    }

    #[test]
    fn an_interrupted_move_to_a_complete_copy_can_be_repeated() {
        let cluster = cluster_after(&[FILE_COPY, SECOND_VOLUME, SECOND_COPY]);
        let result = check_interruptions(&cluster, plan_from_node_1);
        assert_eq!(Vec::from_iter(result.all(ObjectKind::Pv).map(ApiObject::node)), ["node-2"; 2]);
    }

    const STALE_POOL: StateEdit = |cluster| {
        let listing = json!({
            "node": "node-2", "images": [], "missing_disks": [], "absent_images": [],
            "unreadable_pools": ["fast"],
            "pool_faults": {"fast": "stale: run `csi-driver-loop confirm-disk fast`"},
        });
        cluster.drivers[1].listing = serde_json::from_value(listing).unwrap();
    };

    #[test]
    fn move_volumes_command_fails_and_names_a_stale_pool_that_may_have_an_image() {
        let expected = "PVC default/data: its image may be in pool fast of node-2 (pod \
            loop-node-2), which is stale: run `csi-driver-loop confirm-disk fast`";
        let cases: [&[StateEdit]; 2] = [&[STALE_POOL], &[STALE_POOL, NODE_DELETED]];
        for edits in cases {
            let plan = plan_from_node_1(&cluster_after(edits)).unwrap();
            assert_eq!(plan.skipped, [expected]);
            assert!(plan.changes.is_empty() && !plan.to_string().contains("no node has"));
        }
    }

    #[test]
    fn a_volume_that_is_still_on_the_old_node_is_no_error_even_if_another_pool_is_stale() {
        let mut cluster = cluster_with_nodes(&["node-1", "node-2"]);
        cluster.add_bound_pvc("node-1/pvc-1", "data");
        cluster.add_image("node-1/pvc-1", "default/data");
        STALE_POOL(&mut cluster);
        let plan = plan_from_node_1(&cluster).unwrap();
        assert!(plan.changes.is_empty() && plan.skipped.is_empty(), "{plan}");
    }

    #[test]
    fn the_old_node_forgets_a_disk_whose_copy_a_pod_has_changed_since_an_earlier_run_moved_it() {
        let moved: StateEdit = |cluster| {
            cluster.edit(ObjectKind::Pv, "pvc-1")["spec"]["csi"]["volumeHandle"] =
                "node-2/fast-1/pvc-1".into();
        };
        assert_eq!(plan_after(&[FILE_COPY, moved, NEWER_IMAGE]), [FORGET_LINE]);
    }
}
