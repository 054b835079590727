//! Plans `delete-lost-volumes`, which deletes the PVCs, PVs and snapshots of a node if their images
//! exist nowhere.
//!
//! The plan keeps an object if any node has its image, or if its image may be on a missing disk
//! that the operator has not declared lost.

use serde_json::json;

use super::cluster_state::{ClusterState, NodeDriver};
use super::object::{ApiObject, ObjectKind, image_name};
use super::plan::{Change, Plan};

/// `disks` are the missing disks of the node that the operator gives up.
pub(super) fn plan(cluster: &ClusterState, node: &str, disks: &[String]) -> anyhow::Result<Plan> {
    // The disk, or a copy of an image, can be on any node.
    cluster.check_readable(|_| true)?;
    let images = cluster.images();
    let mut plan = Plan::default();
    // Snapshots come first, because an unfinished snapshot keeps its PVC from being deleted.
    let objects = cluster
        .of_this_driver(ObjectKind::SnapshotContent)
        .chain(cluster.of_this_driver(ObjectKind::Pv));
    let mut kept = 0;
    for object in objects.filter(|object| object.node() == node) {
        let name = object.image_name();
        let subject = cluster.bound_object(object).unwrap_or(object).key();
        let source = image_name(object.text("/spec/source/volumeHandle"));
        // A snapshot that is being taken has no image yet, and is lost only with its volume.
        let source = Some(source).filter(|_| object.handle().is_empty());
        let names = Vec::from_iter([&*name].into_iter().chain(source));
        if let Some(copies) = names.iter().find_map(|name| images.get(name)) {
            if copies.iter().any(|it| it.pod.node == node && it.pod.driver == cluster.driver) {
                kept += 1;
            } else {
                let advice = format!("run `csi-driver-loop move-volumes --from {node}`");
                plan.skip(subject, format!("its image is in {}; {advice}", copies[0].place()));
            }
        } else if let Some(reason) = names.iter().find_map(|it| awaited(cluster, it, node, disks)) {
            plan.skip(subject, reason);
        } else {
            delete(cluster, object, &mut plan);
        }
    }
    if kept > 0 {
        plan.notes.push(format!(
            "volumes and snapshots that are kept because {node} still has them: {kept}"
        ));
    }
    for (_, pv) in cluster.interrupted_moves().filter(|(_, pv)| pv.node() == node) {
        if cluster.get(&pv.key()).is_none() {
            plan.skip(
                pv.key(),
                format!("finish `csi-driver-loop move-volumes --from {node}` first"),
            );
        }
    }
    for disk in disks {
        let misses =
            |driver: &&NodeDriver| driver.listing.missing_disks.iter().any(|it| it.id == *disk);
        match cluster.driver_on(node).filter(misses) {
            Some(driver) => {
                plan.changes.push(Change::forget_disk(&driver.pod, disk, "which is lost"));
            }
            None => plan.notes.push(format!("{node} has no missing disk with the ID {disk}")),
        }
    }
    if plan.changes.is_empty() && plan.skipped.is_empty() && kept == 0 {
        plan.notes.push(format!("no PV or snapshot of this driver is on a node named {node}"));
    }
    Ok(plan)
}

/// Names a missing disk that may have the image, and that the operator has not given up.
fn awaited(cluster: &ClusterState, image: &str, node: &str, given_up: &[String]) -> Option<String> {
    cluster.drivers.iter().find_map(|NodeDriver { pod, listing }| {
        let is_here = pod.node == node && pod.driver == cluster.driver;
        let mut disks = listing.missing_disks.iter();
        let disk =
            disks.find(|it| it.may_have(image) && !(is_here && given_up.contains(&it.id)))?;
        let advice = match is_here {
            true => format!("add `--disk {}`", disk.id),
            false => {
                format!("run `csi-driver-loop forget-disk {}` in the pod {}", disk.id, pod.name)
            }
        };
        let place = format!("the missing disk of pool {} of {}", disk.pool, pod.node);
        Some(format!("its image may be on {place}; if that disk is lost, {advice}"))
    })
}

/// The PV or VolumeSnapshotContent is deleted last, because the next run finds the rest through it.
fn delete(cluster: &ClusterState, object: &ApiObject, plan: &mut Plan) {
    let mut change = Change::new(String::new());
    // Even if the disk returns this very moment, nothing may ask the driver to delete the image.
    let policy = if object.kind == ObjectKind::Pv {
        "persistentVolumeReclaimPolicy"
    } else {
        "deletionPolicy"
    };
    change.patch(object, json!({"spec": {policy: "Retain"}}));
    let mut keys = Vec::new();
    if let Some(user) = cluster.bound_object(object) {
        keys.push(user.key());
        if !user.is_terminating() {
            change.delete(user);
        }
        // Kubernetes keeps a PVC while a pod on a node uses it.
        for pod in cluster.pods_using(user).filter(|_| user.kind == ObjectKind::Pvc) {
            keys.push(pod.key());
            change.delete_by_uid(pod);
        }
    }
    keys.push(object.key());
    change.force_delete(object);
    let keys = Vec::from_iter(keys.iter().map(ToString::to_string));
    change.summary = format!("delete {}", keys.join(", "));
    plan.changes.push(change);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::test_cluster::{
        StateEdit, check_interruptions, cluster_with_nodes, plan_lines,
    };

    const DELETE: &str = "delete PVC default/lost, PV pvc-1";
    const FORGET: &str = "make node-1 forget the disk fast-1, which is lost";
    const KEPT: &str = "note: volumes and snapshots that are kept because node-1 still has them: 1";

    /// The disk fast-1 of node-1 is missing, with the volume of the PVC `lost`.
    fn example() -> ClusterState {
        let mut cluster = cluster_with_nodes(&["node-1", "node-2"]);
        cluster.add_bound_pvc("node-1/fast-1/pvc-1", "lost");
        cluster.add_missing_disk("node-1", "fast-1", Some(&["node-1/fast-1/pvc-1"]));
        cluster
    }

    fn give_up(cluster: &ClusterState) -> anyhow::Result<Plan> {
        plan(cluster, "node-1", &["fast-1".to_owned()])
    }

    #[test]
    fn giving_up_a_disk_deletes_its_pvcs_and_keeps_pvcs_on_the_replacement_disk() {
        for recorded in [Some(&["node-1/pvc-1"][..]), None] {
            let mut cluster = cluster_with_nodes(&["node-1"]);
            cluster.add_bound_pvc("node-1/pvc-1", "lost");
            cluster.add_missing_disk("node-1", "fast-1", recorded);
            cluster.add_bound_pvc("node-1/pvc-2", "precious");
            cluster.add_image("node-1/pvc-2", "default/precious");
            assert_eq!(plan_lines(give_up(&cluster)), [DELETE, FORGET, KEPT]);
        }
    }

    #[test]
    fn giving_up_a_disk_keeps_pvcs_whose_images_were_copied_to_another_pool() {
        let mut cluster = cluster_with_nodes(&["node-1"]);
        cluster.add_bound_pvc("node-1/fast-1/pvc-1", "lost");
        cluster.add_bound_pvc("node-1/fast-1/pvc-2", "saved");
        cluster.add_missing_disk(
            "node-1",
            "fast-1",
            Some(&["node-1/fast-1/pvc-1", "node-1/fast-1/pvc-2"]),
        );
        cluster.add_image("node-1/fast-1/pvc-2", "default/saved").pool = "slow".into();
        assert_eq!(plan_lines(give_up(&cluster)), [DELETE, FORGET, KEPT]);
    }

    #[test]
    fn a_pvc_is_not_deleted_if_its_image_may_still_exist() {
        let elsewhere = "skip PVC default/lost: its image is in pool default of node-2";
        let awaited = "skip PVC default/lost: its image may be on the missing disk";
        let cases: [(StateEdit, &str); 9] = [
            (|it| _ = it.add_image("node-2/fast-1/pvc-1", ""), elsewhere),
            (|it| it.add_image("node-2/pvc-1", "").damaged = true, elsewhere),
            (|it| it.add_image("node-1/pvc-1", "").damaged = true, KEPT),
            (
                |it| {
                    it.add_image("node-2/pvc-1", "");
                    it.drivers[1].pod.driver = "second.example".into();
                },
                elsewhere,
            ),
            (|it| it.add_missing_disk("node-1", "slow-1", Some(&["node-1/fast-1/pvc-1"])), awaited),
            (|it| it.add_missing_disk("node-2", "fast-1", Some(&["node-2/fast-1/pvc-1"])), awaited),
            (|it| it.add_missing_disk("node-2", "slow-1", None), awaited),
            (|it| it.drivers[1].listing.unreadable_pools.push("slow".into()), "node-2: pool slow"),
            (|it| _ = it.unreachable.insert("node-3".into(), "timeout".into()), "node-3: timeout"),
        ];
        for (change, expected) in cases {
            let mut cluster = example();
            change(&mut cluster);
            let lines = plan_lines(give_up(&cluster));
            assert!(lines.iter().any(|line| line.starts_with(expected)), "{lines:?}");
            assert!(!lines.iter().any(|line| line.starts_with("delete")), "{lines:?}");
        }
    }

    #[test]
    fn pvcs_on_a_missing_disk_are_kept_unless_the_disk_flag_names_that_disk() {
        let lines = plan_lines(plan(&example(), "node-1", &["fast-2".to_owned()]));
        assert_eq!(
            lines[..2],
            ["nothing to change", "note: node-1 has no missing disk with the ID fast-2"]
        );
        assert!(lines[2].ends_with("if that disk is lost, add `--disk fast-1`"), "{lines:?}");
    }

    #[test]
    fn deleting_lost_volumes_keeps_recreated_pvcs_and_objects_of_other_nodes_and_drivers() {
        let mut cluster = example();
        cluster.edit(ObjectKind::Pvc, "lost")["metadata"]["uid"] = "newer".into();
        cluster.add_pod("newer", "node-2", "lost");
        cluster.add_bound_pvc("node-10/pvc-2", "other-node");
        cluster.add_bound_pvc("node-1/pvc-3", "other-driver");
        cluster.edit(ObjectKind::Pv, "pvc-3")["spec"]["csi"]["driver"] = "second.example".into();
        assert_eq!(plan_lines(give_up(&cluster)), ["delete PV pvc-1", FORGET]);
    }

    #[test]
    fn an_unfinished_snapshot_is_deleted_only_if_its_source_volume_is_lost() {
        for (source, expected) in [("node-1/fast-1/pvc-1", true), ("node-1/pvc-2", false)] {
            let mut cluster = example();
            cluster.add_image("node-1/pvc-2", "");
            cluster.add_snapshot("node-1/snapshot-1", "monday");
            let content = cluster.edit(ObjectKind::SnapshotContent, "snapcontent-1");
            content["status"] = json!({});
            content["spec"]["source"]["volumeHandle"] = source.into();
            assert_eq!(plan_lines(give_up(&cluster))[0].contains("default/monday"), expected);
        }
    }

    #[test]
    fn rerunning_an_interrupted_deletion_deletes_the_remaining_objects() {
        let mut cluster = example();
        cluster.add_snapshot("node-1/fast-1/snapshot-1", "monday");
        cluster.add_pod("stuck", "node-1", "lost");
        cluster.add_pod("unscheduled", "", "lost");
        let end = check_interruptions(&cluster, give_up);
        let left = end
            .objects
            .keys()
            .filter(|key| ![ObjectKind::Node, ObjectKind::Namespace].contains(&key.kind));
        assert_eq!(Vec::from_iter(left.map(ToString::to_string)), ["Pod default/unscheduled"]);
        assert!(end.drivers[0].listing.missing_disks.is_empty());
    }

    #[test]
    fn deleting_a_lost_pv_keeps_its_former_pvc_that_is_bound_to_another_pv() {
        let mut cluster = cluster_with_nodes(&["node-1"]);
        cluster.add_bound_pvc("node-2/pvc-2", "data");
        cluster.edit(ObjectKind::Pvc, "data")["spec"]["volumeName"] = "pvc-1".into();
        assert_eq!(plan_lines(plan(&cluster, "node-2", &[])), ["delete PV pvc-2"]);
    }
}
