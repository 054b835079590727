//! Plans `delete-lost-volumes`, which deletes the PVCs, PVs and snapshots of a node if their images
//! exist nowhere.
//!
//! The plan keeps an object if any node has its image, or if its image may be on a missing disk
//! that the operator has not declared lost.

use serde_json::json;

use super::cluster_state::{ClusterState, InterruptedMove, NodeDriver};
use super::object::{ApiObject, ObjectKind, image_name};
use super::plan::{Change, Plan};

/// Computes the changes of the command `delete-lost-volumes`, which deletes the PVCs, PVs and
/// snapshots of `node` whose images no longer exist.
///
/// `lost_disks` are the IDs of the node's missing disks that the operator has declared permanently
/// lost with `--disk`.
pub(super) fn plan(
    cluster: &ClusterState,
    node: &str,
    lost_disks: &[String],
) -> anyhow::Result<Plan> {
    // The disk, or a copy of an image, can be on any node.
    cluster.check_all_images_listed(|_| true)?;
    let images = cluster.images_by_name();
    let mut plan = Plan::default();
    // Snapshots come first, because an unfinished snapshot keeps its PVC from being deleted.
    let objects = cluster
        .of_this_driver(ObjectKind::SnapshotContent)
        .chain(cluster.of_this_driver(ObjectKind::Pv));
    let mut kept_count = 0;
    for object in objects.filter(|object| object.node() == node) {
        let subject = cluster.bound_object(object).unwrap_or(object).key();
        let names = relevant_image_names(object);
        if let Some(copies) = names.iter().find_map(|name| images.get(name.as_str())) {
            let is_still_on_node = copies
                .iter()
                .any(|copy| copy.pod.node == node && copy.pod.driver == cluster.driver);
            if is_still_on_node {
                kept_count += 1;
            } else {
                let location = copies[0].describe_location();
                let advice = format!("run `csi-driver-loop move-volumes --from {node}`");
                plan.skip(subject, format!("its image is in {location}; {advice}"));
            }
        } else if let Some(reason) =
            names.iter().find_map(|name| missing_disk_reason(cluster, name, node, lost_disks))
        {
            plan.skip(subject, reason);
        } else {
            plan.changes.push(deletion_change(cluster, object));
        }
    }
    if kept_count > 0 {
        plan.notes.push(format!(
            "volumes and snapshots that are kept because {node} still has them: {kept_count}"
        ));
    }
    for InterruptedMove { pv, .. } in cluster.interrupted_moves() {
        if pv.node() == node && cluster.get(&pv.key()).is_none() {
            let advice = format!("finish `csi-driver-loop move-volumes --from {node}` first");
            plan.skip(pv.key(), advice);
        }
    }
    for disk in lost_disks {
        if let Some(driver) = cluster.driver_on(node)
            && driver.listing.missing_disks.iter().any(|missing| missing.id == *disk)
        {
            plan.changes.push(Change::forget_disk(&driver.pod, disk, "which is lost"));
        } else {
            plan.notes.push(format!("{node} has no missing disk with the ID {disk}"));
        }
    }
    if plan.changes.is_empty() && plan.skipped.is_empty() && kept_count == 0 {
        plan.notes.push(format!("no PV or snapshot of this driver is on a node named {node}"));
    }
    Ok(plan)
}

/// Returns the names of the images that a PV or VolumeSnapshotContent depends on: its own image,
/// and for an unfinished snapshot also the image of the source volume. The object may be deleted
/// only if none of these images exists.
fn relevant_image_names(object: &ApiObject) -> Vec<String> {
    let mut names = vec![object.image_name()];
    // A snapshot that is being taken has no image yet, and is lost only with its source volume.
    if object.handle().is_empty() {
        names.push(image_name(object.string_at("/spec/source/volumeHandle")).to_owned());
    }
    names
}

/// Returns a message if an image may be on a missing disk that could still come back, and otherwise
/// `None`. `lost_disks` are the disks of `node` that the operator has declared permanently lost.
fn missing_disk_reason(
    cluster: &ClusterState,
    image: &str,
    node: &str,
    lost_disks: &[String],
) -> Option<String> {
    for NodeDriver { pod, listing } in &cluster.drivers {
        let is_selected_driver = pod.node == node && pod.driver == cluster.driver;
        for disk in &listing.missing_disks {
            let is_declared_lost = is_selected_driver && lost_disks.contains(&disk.id);
            if is_declared_lost || !disk.may_have_image(image) {
                continue;
            }
            let advice = if is_selected_driver {
                format!("add `--disk {}`", disk.id)
            } else {
                format!("run `csi-driver-loop forget-disk {}` in the pod {}", disk.id, pod.name)
            };
            let location = format!("the missing disk of pool {} of {}", disk.pool, pod.node);
            return Some(format!("its image may be on {location}; if that disk is lost, {advice}"));
        }
    }
    None
}

/// Returns the API requests that delete a PV with its PVC and pods, or a VolumeSnapshotContent with
/// its VolumeSnapshot.
///
/// The PV or VolumeSnapshotContent is deleted last. If the command is interrupted and run again, it
/// needs that object to find the remaining objects.
fn deletion_change(cluster: &ClusterState, object: &ApiObject) -> Change {
    let mut change = Change::new(String::new());
    // With the policy Retain, nothing asks the driver to delete the image, even if the disk returns
    // at this moment.
    let policy_field = if object.kind == ObjectKind::Pv {
        "persistentVolumeReclaimPolicy"
    } else {
        "deletionPolicy"
    };
    change.patch(object, json!({"spec": {policy_field: "Retain"}}));
    let mut keys = Vec::new();
    if let Some(bound) = cluster.bound_object(object) {
        keys.push(bound.key());
        if !bound.is_terminating() {
            change.delete(bound);
        }
        if bound.kind == ObjectKind::Pvc {
            // Kubernetes keeps a PVC while a pod on a node uses it.
            for pod in cluster.pods_using(bound) {
                keys.push(pod.key());
                change.delete_by_uid(pod);
            }
        }
    }
    keys.push(object.key());
    change.force_delete(object);
    let keys = Vec::from_iter(keys.iter().map(ToString::to_string));
    change.summary = format!("delete {}", keys.join(", "));
    change
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::cluster_state::MOVE_DATA_KEY;
    use crate::recovery::test_cluster::{
        StateEdit, check_interruptions, cluster_with_nodes, plan_lines,
    };

    const DELETE_LINE: &str = "delete PVC default/lost, PV pvc-1";
    const FORGET_LINE: &str = "make node-1 forget the disk fast-1, which is lost";
    const KEPT_LINE: &str =
        "note: volumes and snapshots that are kept because node-1 still has them: 1";

    /// Returns a cluster in which the disk `fast-1` of `node-1` is missing. That disk has the
    /// volume of a PVC named `lost`.
    fn cluster_with_missing_disk() -> ClusterState {
        let mut cluster = cluster_with_nodes(&["node-1", "node-2"]);
        cluster.add_bound_pvc("node-1/fast-1/pvc-1", "lost");
        cluster.add_missing_disk("node-1", "fast-1", Some(&["node-1/fast-1/pvc-1"]));
        cluster
    }

    /// Computes the plan of `delete-lost-volumes --node node-1 --disk fast-1`.
    fn plan_with_lost_disk(cluster: &ClusterState) -> anyhow::Result<Plan> {
        plan(cluster, "node-1", &["fast-1".to_owned()])
    }

    #[test]
    fn delete_lost_volumes_command_deletes_pvcs_of_a_lost_disk_and_keeps_pvcs_of_the_replacement_disk()
     {
        for recorded in [Some(&["node-1/pvc-1"][..]), None] {
            let mut cluster = cluster_with_nodes(&["node-1"]);
            cluster.add_bound_pvc("node-1/pvc-1", "lost");
            cluster.add_missing_disk("node-1", "fast-1", recorded);
            cluster.add_bound_pvc("node-1/pvc-2", "precious");
            cluster.add_image("node-1/pvc-2", "default/precious");
            assert_eq!(
                plan_lines(plan_with_lost_disk(&cluster)),
                [DELETE_LINE, FORGET_LINE, KEPT_LINE]
            );
        }
    }

    #[test]
    fn delete_lost_volumes_command_keeps_a_pvc_whose_image_was_copied_from_the_lost_disk_to_another_pool()
     {
        let mut cluster = cluster_with_nodes(&["node-1"]);
        cluster.add_bound_pvc("node-1/fast-1/pvc-1", "lost");
        cluster.add_bound_pvc("node-1/fast-1/pvc-2", "saved");
        cluster.add_missing_disk(
            "node-1",
            "fast-1",
            Some(&["node-1/fast-1/pvc-1", "node-1/fast-1/pvc-2"]),
        );
        cluster.add_image("node-1/fast-1/pvc-2", "default/saved").pool = "slow".into();
        assert_eq!(
            plan_lines(plan_with_lost_disk(&cluster)),
            [DELETE_LINE, FORGET_LINE, KEPT_LINE]
        );
    }

    #[test]
    fn delete_lost_volumes_command_keeps_a_pvc_whose_image_file_might_still_exist_on_some_disk() {
        let on_other_node = "skip PVC default/lost: its image is in pool default of node-2";
        let on_missing_disk = "skip PVC default/lost: its image may be on the missing disk";
        let cases: [(StateEdit, &str); 9] = [
            (|cluster| _ = cluster.add_image("node-2/fast-1/pvc-1", ""), on_other_node),
            (|cluster| cluster.add_image("node-2/pvc-1", "").damaged = true, on_other_node),
            (|cluster| cluster.add_image("node-1/pvc-1", "").damaged = true, KEPT_LINE),
            (
                |cluster| {
                    cluster.add_image("node-2/pvc-1", "");
                    cluster.drivers[1].pod.driver = "second.example".into();
                },
                on_other_node,
            ),
            (
                |cluster| {
                    cluster.add_missing_disk("node-1", "slow-1", Some(&["node-1/fast-1/pvc-1"]));
                },
                on_missing_disk,
            ),
            (
                |cluster| {
                    cluster.add_missing_disk("node-2", "fast-1", Some(&["node-2/fast-1/pvc-1"]));
                },
                on_missing_disk,
            ),
            (|cluster| cluster.add_missing_disk("node-2", "slow-1", None), on_missing_disk),
            (
                |cluster| cluster.drivers[1].listing.unreadable_pools.push("slow".into()),
                "node-2: pool slow",
            ),
            (
                |cluster| _ = cluster.unreachable.insert("node-3".into(), "timeout".into()),
                "node-3: timeout",
            ),
        ];
        for (edit, expected) in cases {
            let mut cluster = cluster_with_missing_disk();
            edit(&mut cluster);
            let lines = plan_lines(plan_with_lost_disk(&cluster));
            assert!(lines.iter().any(|line| line.starts_with(expected)), "{lines:?}");
            assert!(!lines.iter().any(|line| line.starts_with("delete")), "{lines:?}");
        }
    }

    #[test]
    fn delete_lost_volumes_command_keeps_pvcs_of_a_missing_disk_that_the_disk_flag_does_not_name() {
        let lines =
            plan_lines(plan(&cluster_with_missing_disk(), "node-1", &["fast-2".to_owned()]));
        assert_eq!(
            lines[..2],
            ["nothing to change", "note: node-1 has no missing disk with the ID fast-2"]
        );
        assert!(lines[2].ends_with("if that disk is lost, add `--disk fast-1`"), "{lines:?}");
    }

    #[test]
    fn delete_lost_volumes_command_deletes_neither_a_recreated_pvc_nor_a_pv_of_another_node_or_driver()
     {
        let mut cluster = cluster_with_missing_disk();
        cluster.edit(ObjectKind::Pvc, "lost")["metadata"]["uid"] = "newer".into();
        cluster.add_pod("newer", "node-2", "lost");
        cluster.add_bound_pvc("node-10/pvc-2", "other-node");
        cluster.add_bound_pvc("node-1/pvc-3", "other-driver");
        cluster.edit(ObjectKind::Pv, "pvc-3")["spec"]["csi"]["driver"] = "second.example".into();
        assert_eq!(plan_lines(plan_with_lost_disk(&cluster)), ["delete PV pvc-1", FORGET_LINE]);
    }

    #[test]
    fn delete_lost_volumes_command_deletes_an_unfinished_snapshot_only_if_its_source_volume_is_lost()
     {
        for (source, expected) in [("node-1/fast-1/pvc-1", true), ("node-1/pvc-2", false)] {
            let mut cluster = cluster_with_missing_disk();
            cluster.add_image("node-1/pvc-2", "");
            cluster.add_snapshot("node-1/snapshot-1", "monday");
            let content = cluster.edit(ObjectKind::SnapshotContent, "snapcontent-1");
            content["status"] = json!({});
            content["spec"]["source"]["volumeHandle"] = source.into();
            assert_eq!(
                plan_lines(plan_with_lost_disk(&cluster))[0].contains("default/monday"),
                expected
            );
        }
    }

    #[test]
    fn an_interrupted_move_is_mentioned_only_for_its_own_node() {
        let pv = cluster_with_missing_disk().edit(ObjectKind::Pv, "pvc-1").to_string();
        let mut cluster = cluster_with_nodes(&["node-1", "node-2"]);
        let metadata = json!({"namespace": "default", "name": "move"});
        cluster
            .add(ObjectKind::ConfigMap, json!({"metadata": metadata, "data": {MOVE_DATA_KEY: pv}}));
        for (node, expected) in [
            ("node-1", "skip PV pvc-1: finish `csi-driver-loop move-volumes --from node-1` first"),
            ("node-2", "note: no PV or snapshot of this driver is on a node named node-2"),
        ] {
            assert_eq!(plan_lines(plan(&cluster, node, &[])), ["nothing to change", expected]);
        }
    }

    #[test]
    fn rerunning_an_interrupted_delete_lost_volumes_command_deletes_the_remaining_kubernetes_objects()
     {
        let mut cluster = cluster_with_missing_disk();
        cluster.add_snapshot("node-1/fast-1/snapshot-1", "monday");
        cluster.add_pod("stuck", "node-1", "lost");
        cluster.add_pod("unscheduled", "", "lost");
        let result = check_interruptions(&cluster, plan_with_lost_disk);
        let remaining = result
            .objects
            .keys()
            .filter(|key| ![ObjectKind::Node, ObjectKind::Namespace].contains(&key.kind));
        assert_eq!(Vec::from_iter(remaining.map(ToString::to_string)), ["Pod default/unscheduled"]);
        assert!(result.drivers[0].listing.missing_disks.is_empty());
    }

    #[test]
    fn delete_lost_volumes_command_deletes_a_pv_but_keeps_its_former_pvc_that_is_bound_to_another_pv()
     {
        let mut cluster = cluster_with_nodes(&["node-1"]);
        cluster.add_bound_pvc("node-2/pvc-2", "data");
        cluster.edit(ObjectKind::Pvc, "data")["spec"]["volumeName"] = "pvc-1".into();
        assert_eq!(plan_lines(plan(&cluster, "node-2", &[])), ["delete PV pvc-2"]);
    }
}
