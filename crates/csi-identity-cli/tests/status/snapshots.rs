//! VolumeSnapshots that wait for the snapshot-controller, and their restores.

use super::*;

const SNAPSHOTS: &str = "volumesnapshots";
const CLASSES: &str = "volumesnapshotclasses";
const UNTOUCHED: &str = "snapshot shop/monday waits for completion since 2020-01-02T10:00:00Z: the \
    snapshot-controller has not processed it";

fn add_snapshot(cluster: &mut Cluster) {
    cluster.add(CLASSES, json!({"metadata": {"name": "disk"}, "driver": DRIVER}));
    let metadata = json!({"namespace": "shop", "name": "monday", "creationTimestamp": EARLIER});
    let spec = json!({"volumeSnapshotClassName": "disk"});
    cluster.add(SNAPSHOTS, json!({"metadata": metadata, "spec": spec}));
}

fn add_content(cluster: &mut Cluster, status: Value) -> &mut Value {
    let spec =
        json!({"driver": DRIVER, "volumeSnapshotRef": {"namespace": "shop", "name": "monday"}});
    cluster.add(CONTENTS, json!({"spec": spec, "status": status}));
    cluster.last(CONTENTS)
}

#[test]
fn a_missing_snapshot_controller_is_named() {
    let cases: [Case; 10] = [
        (|_| {}, 1, UNTOUCHED),
        (|it| it.last(SNAPSHOTS)["metadata"]["creationTimestamp"] = json!(NOW), 0, "not processed"),
        (|it| it.last(SNAPSHOTS)["status"] = json!({"readyToUse": true}), 0, NOTHING),
        (|it| it.last(CLASSES)["driver"] = json!("other.io"), 0, NOTHING),
        (
            |it| {
                it.last(SNAPSHOTS)["spec"] =
                    json!({"source": {"persistentVolumeClaimName": "data"}});
            },
            1,
            UNTOUCHED,
        ),
        (
            |it| it.last(SNAPSHOTS)["spec"] = json!({}),
            0,
            "the driver of VolumeSnapshot shop/monday",
        ),
        (
            |it| it.last(SNAPSHOTS)["status"] = json!({"error": {"message": "no PVC"}}),
            1,
            "reports: no PVC",
        ),
        (|it| it.missing = vec![CONTENTS], 1, "needs the CRD volumesnapshotcontents"),
        (|it| _ = add_content(it, json!({"readyToUse": true})), 1, UNTOUCHED),
        (
            |it| {
                add_content(it, json!({"readyToUse": true}))["metadata"] =
                    json!({"managedFields": [{"time": NOW}]});
            },
            0,
            "not processed",
        ),
    ];
    check(add_snapshot, &cases);
}

#[test]
fn a_group_snapshot_needs_a_feature_gate_of_the_snapshot_controller() {
    let add_group = |it: &mut Cluster| {
        it.add(
            "volumegroupsnapshotclasses",
            json!({"metadata": {"name": "disk"}, "driver": DRIVER}),
        );
        let metadata = json!({"namespace": "shop", "name": "all", "creationTimestamp": EARLIER});
        let spec = json!({"volumeGroupSnapshotClassName": "disk"});
        it.add("volumegroupsnapshots", json!({"metadata": metadata, "spec": spec}));
    };
    check(|_| {}, &[(add_group, 1, "feature gate CSIVolumeGroupSnapshot")]);
}

#[test]
fn a_restore_may_wait_only_for_a_snapshot_that_is_on_its_way() {
    let prepare = |it: &mut Cluster| {
        add_snapshot(it);
        it.last(SNAPSHOTS)["spec"] = json!({});
        let claim = it.add_claim("restore", &[]);
        claim["metadata"]["creationTimestamp"] = json!(EARLIER);
        claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"] = json!("a");
        claim["spec"]["dataSource"] = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "monday"});
        it.add_event(
            "restore",
            ["Warning", "ProvisioningFailed", "snapshot monday is not Ready"],
            EARLIER,
        );
    };
    let cases: [Case; 4] = [
        (|it| _ = add_content(it, json!({"creationTime": 1})), 0, "the snapshot was taken"),
        (|_| {}, 1, UNTOUCHED),
        (|it| it.last(SNAPSHOTS)["status"] = json!({"readyToUse": true}), 1, "has not retried"),
        (|it| it.missing = vec![SNAPSHOTS], 1, "the CRD volumesnapshots is not installed"),
    ];
    check(prepare, &cases);
}
