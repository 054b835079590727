//! PVCs that keep their pod from starting.

use super::*;

fn delete(cluster: &mut Cluster, time: &str, finalizer: &str) {
    cluster.last(CLAIMS)["metadata"]["deletionTimestamp"] = json!(time);
    cluster.last(CLAIMS)["metadata"]["finalizers"] = json!([finalizer]);
}

fn remove(cluster: &mut Cluster, plural: &str) {
    cluster.objects.get_mut(plural).unwrap().pop();
}

fn add_old_pod(cluster: &mut Cluster) {
    cluster.last(CLAIMS)["metadata"]["creationTimestamp"] = json!(EARLIER);
    cluster.add_pod("data", None);
}

#[test]
fn a_lost_pvc_is_a_problem_when_a_pod_needs_it() {
    let prepare = |it: &mut Cluster| {
        it.last(CLAIMS)["status"]["phase"] = json!("Lost");
        remove(it, VOLUMES);
    };
    let cases: [Case; 3] = [
        (|_| {}, 0, "PVC shop/data cannot be used: the PVC is Lost"),
        (|it| _ = it.add_pod("data", None), 1, "shop/data of pod shop/web cannot be used since"),
        (
            |it| {
                it.add_pod("data", None);
                it.last(CLAIMS)["metadata"]["annotations"] =
                    json!({"volume.kubernetes.io/storage-provisioner": "other.io"});
            },
            0,
            NOTHING,
        ),
    ];
    check(prepare, &cases);
}

#[test]
fn a_terminating_pvc_holds_back_a_new_pod() {
    const PROTECTION: &str = "kubernetes.io/pvc-protection";
    fn delete_on_node(cluster: &mut Cluster, finalizer: &str) {
        delete(cluster, EARLIER, finalizer);
        cluster.last("pods")["spec"]["nodeName"] = json!("a");
    }
    let cases: [Case; 4] = [
        (|it| delete(it, EARLIER, PROTECTION), 1, "the PVC is being deleted"),
        (|it| delete(it, NOW, PROTECTION), 0, "the PVC is being deleted"),
        (|it| delete_on_node(it, PROTECTION), 0, NOTHING),
        (|it| delete_on_node(it, "backup.io/keep"), 1, "its finalizers are: backup.io/keep"),
    ];
    check(add_old_pod, &cases);
}

#[test]
fn a_pvc_that_is_missing_or_not_bound_counts_only_for_its_driver() {
    fn unbind(cluster: &mut Cluster, class: &str) {
        remove(cluster, VOLUMES);
        cluster.last(CLAIMS)["metadata"]["annotations"] = json!({});
        cluster.last(CLAIMS)["spec"] = json!({"storageClassName": class});
    }
    let cases: [Case; 8] = [
        (
            |it| it.last(CLAIMS)["status"]["phase"] = json!("Pending"),
            1,
            "its PV pv-data is missing",
        ),
        (
            |it| {
                it.last(CLAIMS)["status"]["phase"] = json!("Pending");
                it.last(CLAIMS)["metadata"]["managedFields"] = json!([{"time": NOW}]);
            },
            0,
            "the PVC is not bound",
        ),
        (|it| remove(it, CLAIMS), 1, "the PVC does not exist"),
        (
            |it| {
                remove(it, CLAIMS);
                it.forbidden = vec!["v1/persistentvolumeclaims"];
            },
            0,
            NOTHING,
        ),
        (
            |it| it.last(CLAIMS)["spec"] = json!(1),
            0,
            "persistentvolumeclaims: cannot read shop/data",
        ),
        (
            |it| {
                remove(it, CLAIMS);
                remove(it, VOLUMES);
            },
            0,
            "Unknown:\n- the driver of PVC shop/data, which is stuck: the PVC does not exist",
        ),
        (|it| unbind(it, "typo"), 0, "which is stuck: StorageClass typo does not exist"),
        (
            |it| {
                unbind(it, "disk");
                it.last("storageclasses")["volumeBindingMode"] = json!("Immediate");
            },
            1,
            "the kube-controller-manager has not asked for a volume",
        ),
    ];
    check(add_old_pod, &cases);
}

#[test]
fn a_pod_must_own_the_pvc_of_its_ephemeral_volume() {
    fn add_claim(cluster: &mut Cluster, owner: &str) {
        cluster.add_volume("web-scratch");
        let metadata = &mut cluster.last(CLAIMS)["metadata"];
        metadata["creationTimestamp"] = json!(EARLIER);
        metadata["ownerReferences"] = json!([{"uid": owner, "controller": true}]);
    }
    let prepare = |it: &mut Cluster| {
        let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
        it.last("storageclasses")["metadata"]["annotations"] = annotations;
        it.add_pod("", None)["spec"]["volumes"] = json!([{"name": "scratch", "ephemeral": {}}]);
    };
    let cases: [Case; 4] = [
        (|it| add_claim(it, "web"), 0, NOTHING),
        (|it| add_claim(it, "earlier"), 1, "the pod does not own it"),
        (|_| {}, 1, "Kubernetes has not created the PVC"),
        (|it| it.last("pods")["metadata"]["creationTimestamp"] = json!(NOW), 0, "has not created"),
    ];
    check(prepare, &cases);
}

#[test]
fn a_pod_may_wait_for_a_pvc_that_another_pod_uses() {
    let refuse = |it: &mut Cluster| {
        it.last(CLAIMS)["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
        let message = "PersistentVolumeClaim with ReadWriteOncePod access mode already in-use";
        it.last("pods")["status"]["conditions"] =
            json!([{"type": "PodScheduled", "message": message}]);
    };
    check(add_old_pod, &[(refuse, 0, "another pod uses this ReadWriteOncePod PVC")]);
}

#[test]
fn an_infeasible_change_counts_at_once() {
    fn modify(cluster: &mut Cluster, status: &str) {
        let claim = cluster.last(CLAIMS);
        claim["spec"]["volumeAttributesClassName"] = json!("fast");
        claim["status"]["modifyVolumeStatus"] =
            json!({"targetVolumeAttributesClassName": "fast", "status": status});
    }
    let prepare = |it: &mut Cluster| {
        it.last(CLAIMS)["spec"]["resources"]["requests"]["storage"] = json!("3Gi");
        it.last(CLAIMS)["status"]["conditions"] = json!([{"type": "FileSystemResizePending"}]);
    };
    let cases: [Case; 3] = [
        (|it| modify(it, "Infeasible"), 1, "the driver refuses VolumeAttributesClass fast"),
        (|it| modify(it, "Pending"), 0, "VolumeAttributesClass fast does not exist"),
        (
            |it| {
                it.last(CLAIMS)["status"]["allocatedResourceStatuses"] =
                    json!({"storage": "NodeResizeInfeasible"});
            },
            1,
            "NodeResizeInfeasible",
        ),
    ];
    check(prepare, &cases);
}
