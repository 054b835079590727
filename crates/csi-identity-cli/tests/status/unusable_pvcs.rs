//! Tests what `status` reports about PVCs that keep their pod from starting.

use super::*;

/// Marks the most recently added PVC as deleted at `time`, with a finalizer that blocks the
/// deletion.
fn mark_pvc_deleted(cluster: &mut FakeCluster, time: &str, finalizer: &str) {
    cluster.last_mut(PVCS)["metadata"]["deletionTimestamp"] = json!(time);
    cluster.last_mut(PVCS)["metadata"]["finalizers"] = json!([finalizer]);
}

/// Removes the most recently added object of the resource with this plural name.
fn remove_last(cluster: &mut FakeCluster, plural: &str) {
    cluster.objects.get_mut(plural).unwrap().pop();
}

/// Adds an unscheduled pod that uses the PVC `data`. The pod and the PVC are two hours old.
fn add_unscheduled_pod(cluster: &mut FakeCluster) {
    cluster.last_mut(PVCS)["metadata"]["creationTimestamp"] = json!(EARLIER);
    cluster.add_pod("data", None);
}

#[test]
fn status_command_exits_with_1_if_a_pod_needs_a_pvc_in_phase_lost() {
    let prepare = |cluster: &mut FakeCluster| {
        cluster.last_mut(PVCS)["status"]["phase"] = json!("Lost");
        remove_last(cluster, PVS);
    };
    let cases: [StatusCase; 3] = [
        (|_| {}, 0, "PVC shop/data cannot be used: the PVC is Lost"),
        (
            |cluster| _ = cluster.add_pod("data", None),
            1,
            "shop/data of pod shop/web cannot be used since",
        ),
        (
            |cluster| {
                cluster.add_pod("data", None);
                cluster.last_mut(PVCS)["metadata"]["annotations"] =
                    json!({"volume.kubernetes.io/storage-provisioner": "other.io"});
            },
            0,
            NOTHING_WAITS,
        ),
    ];
    check_cases(prepare, &cases);
}

#[test]
fn status_command_reports_a_terminating_pvc_that_blocks_a_new_pod() {
    const PROTECTION: &str = "kubernetes.io/pvc-protection";
    fn delete_pvc_of_scheduled_pod(cluster: &mut FakeCluster, finalizer: &str) {
        mark_pvc_deleted(cluster, EARLIER, finalizer);
        cluster.last_mut("pods")["spec"]["nodeName"] = json!("a");
    }
    let cases: [StatusCase; 4] = [
        (|cluster| mark_pvc_deleted(cluster, EARLIER, PROTECTION), 1, "the PVC is being deleted"),
        (|cluster| mark_pvc_deleted(cluster, NOW, PROTECTION), 0, "the PVC is being deleted"),
        (|cluster| delete_pvc_of_scheduled_pod(cluster, PROTECTION), 0, NOTHING_WAITS),
        (
            |cluster| delete_pvc_of_scheduled_pod(cluster, "backup.io/keep"),
            1,
            "its finalizers are: backup.io/keep",
        ),
    ];
    check_cases(add_unscheduled_pod, &cases);
}

#[test]
fn status_command_exits_with_1_for_a_missing_or_unbound_pvc_if_the_csi_driver_can_be_determined() {
    fn unbind_pvc(cluster: &mut FakeCluster, class: &str) {
        remove_last(cluster, PVS);
        cluster.last_mut(PVCS)["metadata"]["annotations"] = json!({});
        cluster.last_mut(PVCS)["spec"] = json!({"storageClassName": class});
    }
    let cases: [StatusCase; 8] = [
        (
            |cluster| cluster.last_mut(PVCS)["status"]["phase"] = json!("Pending"),
            1,
            "its PV pv-data is missing",
        ),
        (
            |cluster| {
                cluster.last_mut(PVCS)["status"]["phase"] = json!("Pending");
                cluster.last_mut(PVCS)["metadata"]["managedFields"] = json!([{"time": NOW}]);
            },
            0,
            "the PVC is not bound",
        ),
        (|cluster| remove_last(cluster, PVCS), 1, "the PVC does not exist"),
        (
            |cluster| {
                remove_last(cluster, PVCS);
                cluster.forbidden_paths = vec!["v1/persistentvolumeclaims"];
            },
            0,
            NOTHING_WAITS,
        ),
        (
            |cluster| cluster.last_mut(PVCS)["spec"] = json!(1),
            0,
            "persistentvolumeclaims: cannot read shop/data",
        ),
        (
            |cluster| {
                remove_last(cluster, PVCS);
                remove_last(cluster, PVS);
            },
            0,
            "Unknown:\n- the driver of PVC shop/data, which is stuck: the PVC does not exist",
        ),
        (
            |cluster| unbind_pvc(cluster, "typo"),
            0,
            "which is stuck: StorageClass typo does not exist",
        ),
        (
            |cluster| {
                unbind_pvc(cluster, "disk");
                cluster.last_mut("storageclasses")["volumeBindingMode"] = json!("Immediate");
            },
            1,
            "the kube-controller-manager has not asked for a volume",
        ),
    ];
    check_cases(add_unscheduled_pod, &cases);
}

#[test]
fn status_command_exits_with_1_if_the_pvc_of_an_ephemeral_volume_is_missing_or_has_another_owner() {
    fn add_ephemeral_pvc(cluster: &mut FakeCluster, owner: &str) {
        cluster.add_bound_pvc("web-scratch");
        let metadata = &mut cluster.last_mut(PVCS)["metadata"];
        metadata["creationTimestamp"] = json!(EARLIER);
        metadata["ownerReferences"] = json!([{"uid": owner, "controller": true}]);
    }
    let prepare = |cluster: &mut FakeCluster| {
        let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
        cluster.last_mut("storageclasses")["metadata"]["annotations"] = annotations;
        cluster.add_pod("", None)["spec"]["volumes"] =
            json!([{"name": "scratch", "ephemeral": {}}]);
    };
    let cases: [StatusCase; 4] = [
        (|cluster| add_ephemeral_pvc(cluster, "web"), 0, NOTHING_WAITS),
        (|cluster| add_ephemeral_pvc(cluster, "earlier"), 1, "the pod does not own it"),
        (|_| {}, 1, "Kubernetes has not created the PVC"),
        (
            |cluster| cluster.last_mut("pods")["metadata"]["creationTimestamp"] = json!(NOW),
            0,
            "has not created",
        ),
    ];
    check_cases(prepare, &cases);
}

#[test]
fn status_command_exits_with_0_if_a_pod_waits_for_a_read_write_once_pod_pvc_that_is_in_use() {
    let refuse = |cluster: &mut FakeCluster| {
        cluster.last_mut(PVCS)["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
        let message = "PersistentVolumeClaim with ReadWriteOncePod access mode already in-use";
        cluster.last_mut("pods")["status"]["conditions"] =
            json!([{"type": "PodScheduled", "message": message}]);
    };
    check_cases(add_unscheduled_pod, &[(refuse, 0, "another pod uses this ReadWriteOncePod PVC")]);
}

#[test]
fn status_command_exits_with_1_immediately_for_an_infeasible_pvc_expansion_or_modification() {
    fn request_modification(cluster: &mut FakeCluster, status: &str) {
        let pvc = cluster.last_mut(PVCS);
        pvc["spec"]["volumeAttributesClassName"] = json!("fast");
        pvc["status"]["modifyVolumeStatus"] =
            json!({"targetVolumeAttributesClassName": "fast", "status": status});
    }
    let prepare = |cluster: &mut FakeCluster| {
        cluster.last_mut(PVCS)["spec"]["resources"]["requests"]["storage"] = json!("3Gi");
        cluster.last_mut(PVCS)["status"]["conditions"] =
            json!([{"type": "FileSystemResizePending"}]);
    };
    let cases: [StatusCase; 3] = [
        (
            |cluster| request_modification(cluster, "Infeasible"),
            1,
            "the driver refuses VolumeAttributesClass fast",
        ),
        (
            |cluster| request_modification(cluster, "Pending"),
            0,
            "VolumeAttributesClass fast does not exist",
        ),
        (
            |cluster| {
                cluster.last_mut(PVCS)["status"]["allocatedResourceStatuses"] =
                    json!({"storage": "NodeResizeInfeasible"});
            },
            1,
            "NodeResizeInfeasible",
        ),
    ];
    check_cases(prepare, &cases);
}
