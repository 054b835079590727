//! The plan of `delete-lost-volumes`: delete the objects of a node whose images exist nowhere.

use serde_json::json;

use super::cluster_state::{Driver, Facts};
use super::object::{Kind, Object, image_name};
use super::plan::{Change, Plan};

/// `disks` are the missing disks of the node that the operator gives up.
pub(super) fn plan(facts: &Facts, node: &str, disks: &[String]) -> anyhow::Result<Plan> {
    // The disk, or a copy of an image, can be on any node.
    facts.check_readable(|_| true)?;
    let images = facts.images();
    let mut plan = Plan::default();
    // Snapshots come first, because an unfinished snapshot keeps its PVC from being deleted.
    let objects = facts.own(Kind::SnapshotContent).chain(facts.own(Kind::Pv));
    let mut kept = 0;
    for object in objects.filter(|object| object.node() == node) {
        let name = object.image_name();
        let subject = facts.user_of(object).unwrap_or(object).key();
        let source = image_name(object.text("/spec/source/volumeHandle"));
        // A snapshot that is being taken has no image yet, and is lost only with its volume.
        let source = Some(source).filter(|_| object.handle().is_empty());
        let names = Vec::from_iter([&*name].into_iter().chain(source));
        if let Some(copies) = names.iter().find_map(|name| images.get(name)) {
            if copies.iter().any(|it| it.pod.node == node && it.pod.driver == facts.driver) {
                kept += 1;
            } else {
                let advice = format!("run `csi-driver-loop move-volumes --from {node}`");
                plan.skip(subject, format!("its image is in {}; {advice}", copies[0].place()));
            }
        } else if let Some(reason) = names.iter().find_map(|it| awaited(facts, it, node, disks)) {
            plan.skip(subject, reason);
        } else {
            delete(facts, object, &mut plan);
        }
    }
    if kept > 0 {
        plan.notes.push(format!(
            "volumes and snapshots that are kept because {node} still has them: {kept}"
        ));
    }
    for (_, pv) in facts.moves().filter(|(_, pv)| pv.node() == node) {
        if facts.get(&pv.key()).is_none() {
            plan.skip(
                pv.key(),
                format!("finish `csi-driver-loop move-volumes --from {node}` first"),
            );
        }
    }
    for disk in disks {
        let misses =
            |driver: &&Driver| driver.listing.missing_disks.iter().any(|it| it.id == *disk);
        match facts.driver_on(node).filter(misses) {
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
fn awaited(facts: &Facts, image: &str, node: &str, given_up: &[String]) -> Option<String> {
    facts.drivers.iter().find_map(|Driver { pod, listing }| {
        let is_here = pod.node == node && pod.driver == facts.driver;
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
fn delete(facts: &Facts, object: &Object, plan: &mut Plan) {
    let mut change = Change::new(String::new());
    // Even if the disk returns this very moment, nothing may ask the driver to delete the image.
    let policy =
        if object.kind == Kind::Pv { "persistentVolumeReclaimPolicy" } else { "deletionPolicy" };
    change.patch(object, json!({"spec": {policy: "Retain"}}));
    let mut keys = Vec::new();
    if let Some(user) = facts.user_of(object) {
        keys.push(user.key());
        if !user.is_terminating() {
            change.delete(user);
        }
        // Kubernetes keeps a PVC while a pod on a node uses it.
        for pod in facts.pods_of(user).filter(|_| user.kind == Kind::Pvc) {
            keys.push(pod.key());
            change.delete_any_version(pod);
        }
    }
    keys.push(object.key());
    change.delete_at_once(object);
    let keys = Vec::from_iter(keys.iter().map(ToString::to_string));
    change.summary = format!("delete {}", keys.join(", "));
    plan.changes.push(change);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::test_cluster::{Edit, check_interruptions, cluster, lines};

    const DELETE: &str = "delete PVC default/lost, PV pvc-1";
    const FORGET: &str = "make node-1 forget the disk fast-1, which is lost";
    const KEPT: &str = "note: volumes and snapshots that are kept because node-1 still has them: 1";

    /// The disk fast-1 of node-1 is missing, with the volume of the PVC `lost`.
    fn example() -> Facts {
        let mut facts = cluster(&["node-1", "node-2"]);
        facts.add_bound("node-1/fast-1/pvc-1", "lost");
        facts.miss_disk("node-1", "fast-1", Some(&["node-1/fast-1/pvc-1"]));
        facts
    }

    fn give_up(facts: &Facts) -> anyhow::Result<Plan> {
        plan(facts, "node-1", &["fast-1".to_owned()])
    }

    #[test]
    fn lost_disk_and_new_volumes() {
        for recorded in [Some(&["node-1/pvc-1"][..]), None] {
            let mut facts = cluster(&["node-1"]);
            facts.add_bound("node-1/pvc-1", "lost");
            facts.miss_disk("node-1", "fast-1", recorded);
            facts.add_bound("node-1/pvc-2", "precious");
            facts.add_image("node-1/pvc-2", "default/precious");
            assert_eq!(lines(give_up(&facts)), [DELETE, FORGET, KEPT]);
        }
    }

    #[test]
    fn lost_disk_and_saved_volumes() {
        let mut facts = cluster(&["node-1"]);
        facts.add_bound("node-1/fast-1/pvc-1", "lost");
        facts.add_bound("node-1/fast-1/pvc-2", "saved");
        facts.miss_disk("node-1", "fast-1", Some(&["node-1/fast-1/pvc-1", "node-1/fast-1/pvc-2"]));
        facts.add_image("node-1/fast-1/pvc-2", "default/saved").pool = "slow".into();
        assert_eq!(lines(give_up(&facts)), [DELETE, FORGET, KEPT]);
    }

    #[test]
    fn nothing_is_deleted_whose_image_may_exist() {
        let elsewhere = "skip PVC default/lost: its image is in pool default of node-2";
        let awaited = "skip PVC default/lost: its image may be on the missing disk";
        let cases: [(Edit, &str); 9] = [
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
            (|it| it.miss_disk("node-1", "slow-1", Some(&["node-1/fast-1/pvc-1"])), awaited),
            (|it| it.miss_disk("node-2", "fast-1", Some(&["node-2/fast-1/pvc-1"])), awaited),
            (|it| it.miss_disk("node-2", "slow-1", None), awaited),
            (|it| it.drivers[1].listing.unreadable_pools.push("slow".into()), "node-2: pool slow"),
            (|it| _ = it.unreachable.insert("node-3".into(), "timeout".into()), "node-3: timeout"),
        ];
        for (change, expected) in cases {
            let mut facts = example();
            change(&mut facts);
            let lines = lines(give_up(&facts));
            assert!(lines.iter().any(|line| line.starts_with(expected)), "{lines:?}");
            assert!(!lines.iter().any(|line| line.starts_with("delete")), "{lines:?}");
        }
    }

    #[test]
    fn a_missing_disk_has_to_be_named() {
        let lines = lines(plan(&example(), "node-1", &["fast-2".to_owned()]));
        assert_eq!(
            lines[..2],
            ["nothing to change", "note: node-1 has no missing disk with the ID fast-2"]
        );
        assert!(lines[2].ends_with("if that disk is lost, add `--disk fast-1`"), "{lines:?}");
    }

    #[test]
    fn newer_pvcs_and_objects_of_other_nodes_and_drivers_stay() {
        let mut facts = example();
        facts.edit(Kind::Pvc, "lost")["metadata"]["uid"] = "newer".into();
        facts.add_pod("newer", "node-2", "lost");
        facts.add_bound("node-10/pvc-2", "other-node");
        facts.add_bound("node-1/pvc-3", "other-driver");
        facts.edit(Kind::Pv, "pvc-3")["spec"]["csi"]["driver"] = "second.example".into();
        assert_eq!(lines(give_up(&facts)), ["delete PV pvc-1", FORGET]);
    }

    #[test]
    fn an_unfinished_snapshot_is_lost_only_with_its_volume() {
        for (source, expected) in [("node-1/fast-1/pvc-1", true), ("node-1/pvc-2", false)] {
            let mut facts = example();
            facts.add_image("node-1/pvc-2", "");
            facts.add_snapshot("node-1/snapshot-1", "monday");
            let content = facts.edit(Kind::SnapshotContent, "snapcontent-1");
            content["status"] = json!({});
            content["spec"]["source"]["volumeHandle"] = source.into();
            assert_eq!(lines(give_up(&facts))[0].contains("default/monday"), expected);
        }
    }

    #[test]
    fn an_interrupted_run_completes() {
        let mut facts = example();
        facts.add_snapshot("node-1/fast-1/snapshot-1", "monday");
        facts.add_pod("stuck", "node-1", "lost");
        facts.add_pod("unscheduled", "", "lost");
        let end = check_interruptions(&facts, give_up);
        let left =
            end.objects.keys().filter(|key| ![Kind::Node, Kind::Namespace].contains(&key.kind));
        assert_eq!(Vec::from_iter(left.map(ToString::to_string)), ["Pod default/unscheduled"]);
        assert!(end.drivers[0].listing.missing_disks.is_empty());
    }

    #[test]
    fn a_surplus_volume_does_not_take_its_former_pvc_with_it() {
        let mut facts = cluster(&["node-1"]);
        facts.add_bound("node-2/pvc-2", "data");
        facts.edit(Kind::Pvc, "data")["spec"]["volumeName"] = "pvc-1".into();
        assert_eq!(lines(plan(&facts, "node-2", &[])), ["delete PV pvc-2"]);
    }
}
