//! Tests what `status` reports about snapshots and restores that wait for the snapshot-controller.

use super::*;

const SNAPSHOTS: &str = "volumesnapshots";
const SNAPSHOT_CLASSES: &str = "volumesnapshotclasses";
/// The message that `csi-identity status` prints for a VolumeSnapshot that the snapshot-controller
/// has not processed.
const UNPROCESSED_SNAPSHOT: &str = "snapshot shop/monday waits for completion since 2020-01-02T10:00:00Z: the \
    snapshot-controller has not processed it";

/// Adds the VolumeSnapshot `shop/monday`, which is two hours old, and its VolumeSnapshotClass.
fn add_snapshot(cluster: &mut FakeCluster) {
    cluster.add(SNAPSHOT_CLASSES, json!({"metadata": {"name": "disk"}, "driver": DRIVER}));
    let metadata = json!({"namespace": "shop", "name": "monday", "creationTimestamp": EARLIER});
    let spec = json!({"volumeSnapshotClassName": "disk"});
    cluster.add(SNAPSHOTS, json!({"metadata": metadata, "spec": spec}));
}

/// Adds a VolumeSnapshotContent with this status for `shop/monday`, and returns the new object.
fn add_snapshot_content(cluster: &mut FakeCluster, status: Value) -> &mut Value {
    let spec =
        json!({"driver": DRIVER, "volumeSnapshotRef": {"namespace": "shop", "name": "monday"}});
    cluster.add(SNAPSHOT_CONTENTS, json!({"spec": spec, "status": status}));
    cluster.last_mut(SNAPSHOT_CONTENTS)
}

#[test]
fn status_command_reports_a_volume_snapshot_that_the_snapshot_controller_has_not_processed() {
    let cases: [StatusCase; 10] = [
        (|_| {}, 1, UNPROCESSED_SNAPSHOT),
        (
            |cluster| cluster.last_mut(SNAPSHOTS)["metadata"]["creationTimestamp"] = json!(NOW),
            0,
            "not processed",
        ),
        (
            |cluster| cluster.last_mut(SNAPSHOTS)["status"] = json!({"readyToUse": true}),
            0,
            NOTHING_WAITS,
        ),
        (
            |cluster| cluster.last_mut(SNAPSHOT_CLASSES)["driver"] = json!("other.io"),
            0,
            NOTHING_WAITS,
        ),
        (
            |cluster| {
                cluster.last_mut(SNAPSHOTS)["spec"] =
                    json!({"source": {"persistentVolumeClaimName": "data"}});
            },
            1,
            UNPROCESSED_SNAPSHOT,
        ),
        (
            |cluster| cluster.last_mut(SNAPSHOTS)["spec"] = json!({}),
            0,
            "the driver of VolumeSnapshot shop/monday",
        ),
        (
            |cluster| {
                cluster.last_mut(SNAPSHOTS)["status"] = json!({"error": {"message": "no PVC"}});
            },
            1,
            "reports: no PVC",
        ),
        (
            |cluster| cluster.missing_crds = vec![SNAPSHOT_CONTENTS],
            1,
            "needs the CRD volumesnapshotcontents",
        ),
        (
            |cluster| _ = add_snapshot_content(cluster, json!({"readyToUse": true})),
            1,
            UNPROCESSED_SNAPSHOT,
        ),
        (
            |cluster| {
                add_snapshot_content(cluster, json!({"readyToUse": true}))["metadata"] =
                    json!({"managedFields": [{"time": NOW}]});
            },
            0,
            "not processed",
        ),
    ];
    check_cases(add_snapshot, &cases);
}

#[test]
fn status_command_suggests_enabling_a_feature_gate_if_no_controller_processes_a_group_snapshot() {
    let add_group = |cluster: &mut FakeCluster| {
        cluster.add(
            "volumegroupsnapshotclasses",
            json!({"metadata": {"name": "disk"}, "driver": DRIVER}),
        );
        let metadata = json!({"namespace": "shop", "name": "all", "creationTimestamp": EARLIER});
        let spec = json!({"volumeGroupSnapshotClassName": "disk"});
        cluster.add("volumegroupsnapshots", json!({"metadata": metadata, "spec": spec}));
    };
    check_cases(|_| {}, &[(add_group, 1, "feature gate CSIVolumeGroupSnapshot")]);
}

#[test]
fn status_command_exits_with_1_for_a_stuck_restore_unless_the_source_snapshot_is_being_created() {
    let prepare = |cluster: &mut FakeCluster| {
        add_snapshot(cluster);
        cluster.last_mut(SNAPSHOTS)["spec"] = json!({});
        let pvc = cluster.add_pvc("restore", &[]);
        pvc["metadata"]["creationTimestamp"] = json!(EARLIER);
        pvc["metadata"]["annotations"]["volume.kubernetes.io/selected-node"] = json!("a");
        pvc["spec"]["dataSource"] = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "monday"});
        cluster.add_event(
            "restore",
            ["Warning", "ProvisioningFailed", "snapshot monday is not Ready"],
            EARLIER,
        );
    };
    let cases: [StatusCase; 4] = [
        (
            |cluster| _ = add_snapshot_content(cluster, json!({"creationTime": 1})),
            0,
            "the snapshot was taken",
        ),
        (|_| {}, 1, UNPROCESSED_SNAPSHOT),
        (
            |cluster| cluster.last_mut(SNAPSHOTS)["status"] = json!({"readyToUse": true}),
            1,
            "has not retried",
        ),
        (
            |cluster| cluster.missing_crds = vec![SNAPSHOTS],
            1,
            "the CRD volumesnapshots is not installed",
        ),
    ];
    check_cases(prepare, &cases);
}
