//! Plans `move-volumes`, which points PVs and snapshots to the node that has their images now.
//!
//! The volume ID and the node of a PV are immutable, so each PV is replaced in these steps:
//!
//! 1. A ConfigMap gets a copy of the PV, so that a later run on any machine can finish the move.
//! 2. The PV gets the reclaim policy Retain, so that deleting the PV does not delete its image.
//! 3. The PVC gets the new node as its selected node.
//! 4. The PV is deleted, and is created again with the new ID and node.
//! 5. The ConfigMap is deleted.

use serde_json::{Value, json};

use super::cluster_state::{ClusterState, ListedImage, LocatedImage, MOVE_DATA, MOVE_LABEL};
use super::object::{ApiObject, MANAGED_BY, ObjectKind, SELECTED_NODE, image_name};
use super::plan::{Change, Plan, Step};

/// On a PV that is about to be replaced: its reclaim policy before that was set to Retain.
const OLD_POLICY: &str = "csi-identity/reclaim-policy";
/// The labels by which the driver on a node finds its PVs. A moved PV loses these labels, and the
/// driver on the new node sets them again.
const NODE_LABELS: [&str; 2] = ["csi.storage.k8s.io/drivername", "csi.storage.k8s.io/managed-by"];

/// Computes the plan of `move-volumes` for the PVs and snapshots that point to the node `from`.
pub(super) fn plan(cluster: &ClusterState, from: &str) -> anyhow::Result<Plan> {
    // The old node may still use the images, and the new node may have only a backup.
    cluster.check_readable(|node| node == from)?;
    let images = cluster.images();
    let mut plan = Plan::default();
    for (node, reason) in &cluster.unreachable {
        plan.skip(format!("node {node}"), reason);
    }

    let mut deleted = Vec::new();
    for (record, pv) in cluster.interrupted_moves().filter(|(_, pv)| pv.node() == from) {
        match cluster.get(&pv.key()) {
            None => deleted.push(pv),
            Some(current) if current.node() == from => {}
            Some(_) => {
                let mut change = Change::new(format!("delete {} of a finished move", record.key()));
                change.delete(record);
                plan.changes.push(change);
            }
        }
    }
    let objects = cluster
        .of_this_driver(ObjectKind::Pv)
        .chain(&deleted)
        .chain(cluster.of_this_driver(ObjectKind::SnapshotContent));
    let mut is_disk_needed = false;
    for object in objects.filter(|object| object.node() == from) {
        let subject = cluster.bound_object(object).unwrap_or(object).key();
        let Some(copies) = images.get(&*object.image_name()) else {
            let text = format!("no node has the image of {subject}");
            if deleted.contains(object) {
                let advice =
                    format!("if it is lost, delete the ConfigMap with the label {MOVE_LABEL}");
                plan.skip(object.key(), format!("its move was interrupted, and {text}; {advice}"));
            } else {
                plan.notes.push(text);
            }
            continue;
        };
        if copies.iter().all(|copy| copy.pod.node == from) && !deleted.contains(object) {
            continue;
        }
        let change = LocatedImage::only(copies, &cluster.driver).and_then(|to| match object.kind {
            ObjectKind::Pv => move_volume(cluster, object, to),
            _ => Ok(move_snapshot(object, to)),
        });
        match change {
            Ok(mut change) => {
                change.summary =
                    format!("move {subject} to {}{}", copies[0].place(), change.summary);
                plan.changes.push(change);
            }
            Err(reason) => {
                is_disk_needed = true;
                plan.skip(subject, reason);
            }
        }
    }

    if let Some(old) = cluster.driver_on(from).filter(|_| !is_disk_needed) {
        for disk in &old.listing.missing_disks {
            let has_moved = |id: &String| {
                images
                    .get(image_name(id))
                    .is_some_and(|all| all.iter().all(|it| it.pod.node != from))
            };
            if disk.images.as_ref().is_some_and(|ids| !ids.is_empty() && ids.iter().all(has_moved))
            {
                plan.changes.push(Change::forget_disk(&old.pod, &disk.id, "which has moved"));
            } else {
                plan.notes.push(format!("{from} still waits for the disk {}", disk.id));
            }
        }
    }
    if plan.changes.is_empty() && plan.skipped.is_empty() {
        plan.notes.push(format!("no other node has an image of a PV or snapshot of {from}"));
    }
    Ok(plan)
}

/// Returns the steps that replace a PV with a PV for the image `target`. Fails if a pod still uses
/// the volume on the old node.
///
/// The summary of the returned change is empty, or is a remark that the caller appends to its text.
fn move_volume(
    cluster: &ClusterState,
    old: &ApiObject,
    to: LocatedImage<'_>,
) -> Result<Change, String> {
    let mut change = Change::new(String::new());
    let pvc = cluster.bound_object(old);
    let exists = cluster.get(&old.key()).is_some();
    // Such a pod may still write to the old disk, and Kubernetes never moves it.
    let is_on_old_node = |pod: &&ApiObject| {
        pod.text("/spec/nodeName") == old.node()
            && cluster.has_node(old.node())
            && !["Succeeded", "Failed"].contains(&pod.text("/status/phase"))
    };
    if let Some(pod) =
        pvc.filter(|_| exists).and_then(|pvc| cluster.pods_using(pvc).find(is_on_old_node))
    {
        return Err(format!("{} uses it on {}; stop that pod first", pod.key(), old.node()));
    }

    let current_policy = old.text("/spec/persistentVolumeReclaimPolicy");
    let old_policy = old.annotation(OLD_POLICY).unwrap_or(current_policy);
    let is_released = !old.user().1.is_empty() && pvc.is_none_or(ApiObject::is_terminating);
    let policy = if is_released { "Retain" } else { old_policy };
    if policy != old_policy {
        change.summary = ", with the reclaim policy Retain because its PVC was deleted".to_owned();
    }

    let record = cluster
        .interrupted_moves()
        .find(|(_, pv)| pv.name() == old.name())
        .map(|(record, _)| record);
    let name = format!("csi-driver-loop-move-{}", old.name());
    let record_key =
        record.map_or(ObjectKind::ConfigMap.key(&to.pod.namespace, &name), ApiObject::key);
    if exists {
        let data = json!({MOVE_DATA: old.json.to_string()});
        if let Some(record) = record {
            change.patch(record, json!({"data": data}));
        } else {
            let labels = json!({MOVE_LABEL: "true"});
            let metadata = json!({"namespace": to.pod.namespace, "name": name, "labels": labels});
            change.create(ApiObject::new(
                ObjectKind::ConfigMap,
                json!({"metadata": metadata, "data": data}),
            ));
        }
        let retain = json!({
            "metadata": {"annotations": {OLD_POLICY: old_policy}},
            "spec": {"persistentVolumeReclaimPolicy": "Retain"},
        });
        change.patch(old, retain);
    } else {
        change.backup.push(old.clone());
    }
    // Before the PV is deleted, because Kubernetes then changes the PVC to Lost.
    if let Some(pvc) = pvc.filter(|pvc| pvc.annotation(SELECTED_NODE) != Some(&to.pod.node)) {
        change.patch(pvc, json!({"metadata": {"annotations": {SELECTED_NODE: to.pod.node}}}));
    }
    if exists {
        change.force_delete(old);
    }
    change.create(replacement(cluster, old, to, policy));
    change.steps.push(Step::Delete { key: record_key, preconditions: Value::Null });
    Ok(change)
}

fn replacement(
    cluster: &ClusterState,
    old: &ApiObject,
    to: LocatedImage<'_>,
    policy: &str,
) -> ApiObject {
    let mut metadata = old.json["metadata"].clone();
    if let Some(fields) = metadata.as_object_mut() {
        let kept = ["name", "labels", "annotations", "finalizers", "ownerReferences"];
        fields.retain(|field, _| kept.contains(&field.as_str()));
    }
    for (field, keys) in [("labels", &NODE_LABELS[..]), ("annotations", &[OLD_POLICY])] {
        if let Some(Value::Object(entries)) = metadata.get_mut(field) {
            entries.retain(|key, _| !keys.contains(&key.as_str()));
        }
    }
    let mut spec = old.json["spec"].clone();
    spec["csi"]["volumeHandle"] = json!(to.image.id);
    spec["nodeAffinity"] = cluster.node_affinity(&to.pod.node);
    spec["persistentVolumeReclaimPolicy"] = json!(policy);
    ApiObject::new(ObjectKind::Pv, json!({"metadata": metadata, "spec": spec}))
}

/// The ID changes last, because the next run finds the VolumeSnapshotContent by its old ID.
fn move_snapshot(content: &ApiObject, to: LocatedImage<'_>) -> Change {
    let mut change = Change::new(String::new());
    change.patch(content, json!({"metadata": {"labels": {MANAGED_BY: to.pod.node}}}));
    // The image is complete. For a snapshot that is not ready, the snapshotter would ask the old node.
    let ListedImage { id, size, .. } = to.image;
    let status =
        json!({"snapshotHandle": id, "readyToUse": true, "restoreSize": size, "error": null});
    change.patch_status(content, status);
    change
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::test_cluster::{
        StateEdit, check_interruptions, cluster_with_nodes, plan_lines,
    };

    const MOVE: &str = "move PVC default/data to pool default of node-2";
    const FORGET: &str = "make node-1 forget the disk fast-1, which has moved";

    /// The disk fast-1 has moved from node-1 to node-2.
    fn example() -> ClusterState {
        let mut cluster = cluster_with_nodes(&["node-1", "node-2", "node-3"]);
        cluster.add_bound_pvc("node-1/fast-1/pvc-1", "data");
        cluster.add_missing_disk("node-1", "fast-1", Some(&["node-1/fast-1/pvc-1"]));
        cluster.add_image("node-2/fast-1/pvc-1", "default/data");
        cluster.edit(ObjectKind::Pv, "pvc-1")["metadata"]["annotations"] = json!({"note": "b"});
        cluster
    }

    fn from_first(cluster: &ClusterState) -> anyhow::Result<Plan> {
        plan(cluster, "node-1")
    }

    #[test]
    fn rerunning_an_interrupted_move_finishes_the_move_and_keeps_the_pv_fields() {
        let mut cluster = example();
        cluster.add_snapshot("node-1/fast-1/snapshot-1", "monday");
        cluster.add_image("node-2/fast-1/snapshot-1", "");
        let pv = cluster.edit(ObjectKind::Pv, "pvc-1");
        pv["metadata"]["labels"] = json!({"team": "a", NODE_LABELS[1]: "node-1"});
        pv["spec"]["mountOptions"] = json!(["noatime"]);
        let mut spec = pv["spec"].clone();

        let mut end = check_interruptions(&cluster, from_first);
        spec["csi"]["volumeHandle"] = "node-2/fast-1/pvc-1".into();
        spec["nodeAffinity"] = cluster.node_affinity("node-2");
        let pv = end.edit(ObjectKind::Pv, "pvc-1");
        assert_eq!(pv["spec"], spec);
        assert_eq!(pv["metadata"]["labels"], json!({"team": "a"}));
        assert_eq!(pv["metadata"]["annotations"], json!({"note": "b"}));
        assert_eq!(
            end.edit(ObjectKind::Pvc, "data")["metadata"]["annotations"][SELECTED_NODE],
            "node-2"
        );
        let content = end.edit(ObjectKind::SnapshotContent, "snapcontent-1");
        assert_eq!(content["status"]["snapshotHandle"], "node-2/fast-1/snapshot-1");
        assert_eq!(content["status"]["readyToUse"], true);
        assert_eq!(content["metadata"]["labels"][MANAGED_BY], "node-2");
        assert_eq!(end.all(ObjectKind::ConfigMap).count(), 0);
        assert!(end.drivers[0].listing.missing_disks.is_empty());
    }

    #[test]
    fn a_pv_whose_pvc_is_deleted_during_the_move_gets_the_retain_policy() {
        let steps = from_first(&example()).unwrap().changes.remove(0).steps;
        let creation = steps.iter().rposition(|step| matches!(step, Step::Create(_))).unwrap();
        for count in 0..=creation {
            let mut cluster = example();
            steps[..count].iter().for_each(|step| cluster.apply(step));
            cluster.edit(ObjectKind::Pvc, "data")["metadata"]["uid"] = "newer".into();
            let newer = cluster.edit(ObjectKind::Pvc, "data")["metadata"]["annotations"].clone();
            let mut end = check_interruptions(&cluster, from_first);
            assert_eq!(
                end.edit(ObjectKind::Pv, "pvc-1")["spec"]["persistentVolumeReclaimPolicy"],
                "Retain"
            );
            assert_eq!(end.edit(ObjectKind::Pvc, "data")["metadata"]["annotations"], newer);
        }
    }

    #[test]
    fn a_pv_is_moved_only_if_its_image_is_unique_undamaged_and_unused() {
        let skip = |reason: &str| {
            vec!["nothing to change".into(), format!("skip PVC default/data: {reason}")]
        };
        let cases: [(StateEdit, Vec<String>); 8] = [
            (|_| {}, vec![MOVE.into(), FORGET.into()]),
            (|it| it.remove_node("node-1"), vec![MOVE.into()]),
            (
                |it| it.drivers[0].listing.missing_disks[0].images = None,
                vec![MOVE.into(), "note: node-1 still waits for the disk fast-1".into()],
            ),
            (
                |it| _ = it.add_image("node-1/fast-1/pvc-1", ""),
                skip("its image is in pool default of node-1 and in"),
            ),
            (
                |it| _ = it.add_image("node-3/fast-1/pvc-1", ""),
                skip("its image is in pool default of node-2 and in"),
            ),
            (|it| it.drivers[1].listing.images[0].damaged = true, skip("the .json file")),
            (|it| it.add_pod("app", "node-1", "data"), skip("Pod default/app uses it on node-1")),
            (
                |it| _ = it.unreachable.insert("node-1".into(), "timeout".into()),
                vec!["cannot list".into(), "node-1: timeout".into(), "wait for".into()],
            ),
        ];
        for (change, expected) in cases {
            let mut cluster = example();
            change(&mut cluster);
            let lines = plan_lines(from_first(&cluster));
            assert_eq!(lines.len(), expected.len(), "{lines:?}");
            assert!(lines.iter().zip(&expected).all(|(a, b)| a.starts_with(b)), "{lines:?}");
        }
    }
}
