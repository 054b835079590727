//! Tests the checks before and after DeleteVolume, and the provisioner's finalizer and labels on PVs.

use csi_controllers::Controller::Provisioner;
use csi_controllers::test_support;
use serde_json::{Value, json};
use tonic::Status;

use crate::expansion::put_bound_pvc_and_pv;
use crate::shared_volumes::start_shared_cluster;
use crate::{TestCluster, eventually};

const PVS: &str = "persistentvolumes";

fn set_policy(cluster: &TestCluster, pv: &str, policy: &str) {
    cluster.api.patch(PVS, pv, &json!({"spec": {"persistentVolumeReclaimPolicy": policy}}));
}

/// Adds a released PV with the reclaim policy `Delete`.
fn put_released_pv(cluster: &TestCluster, name: &str) {
    put_bound_pvc_and_pv(cluster, name, "1Gi");
    cluster.delete_pvc(name);
    cluster.api.patch(PVS, name, &json!({"status": {"phase": "Released"}}));
    set_policy(cluster, name, "Delete");
}

/// Returns the metadata of the cluster's only PV.
fn pv_metadata(cluster: &TestCluster) -> Value {
    cluster.api.list(PVS)[0]["metadata"].take()
}

async fn run_until_all_pvs_are_deleted(cluster: &TestCluster) {
    cluster.run_controllers();
    eventually("all PVs are deleted", || cluster.api.list(PVS).is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_pv_has_the_finalizer_exactly_while_its_policy_is_delete() {
    let cluster = TestCluster::start().await;
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    let finalizers = json!(["external-provisioner.volume.kubernetes.io/finalizer"]);
    let created = cluster.api.history(PVS)[0]["metadata"].take();
    assert_eq!(created["finalizers"], finalizers);
    for (policy, expected) in [("Retain", json!([])), ("Delete", finalizers)] {
        set_policy(&cluster, created["name"].as_str().unwrap(), policy);
        eventually(policy, || pv_metadata(&cluster)["finalizers"] == expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_label_of_another_node_is_replaced_only_in_a_copied_pv() {
    let label = "csi.storage.k8s.io/managed-by";
    for (labelled_uid, expected) in [("new", "other"), ("old", "external-provisioner-node-1")] {
        let cluster = TestCluster::start().await;
        put_bound_pvc_and_pv(&cluster, "data", "1Gi");
        let annotations = json!({"csi-identity/labelled-uid": labelled_uid});
        let metadata =
            json!({"uid": "new", "labels": {label: "other"}, "annotations": annotations});
        cluster.api.patch(PVS, "data", &json!({"metadata": metadata}));
        cluster.run_controllers();
        cluster.let_controllers_react_to(PVS).await;
        assert_eq!(pv_metadata(&cluster)["labels"][label], expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pv_that_is_replaced_during_delete_volume_stays() {
    let cluster = start_shared_cluster(Provisioner).await;
    put_released_pv(&cluster, "data");
    let api = cluster.api.clone();
    cluster.driver.during_next_delete_volume(move || {
        api.put(PVS, json!({"metadata": {"name": "data"}, "spec": {"claimRef": {"name": "new"}}}));
    });
    cluster.run_controllers();
    cluster.let_controllers_react_to(PVS).await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 1);
    assert_eq!(cluster.api.list(PVS).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_local_volume_that_is_still_mounted_at_its_release_causes_no_warning() {
    let cluster = TestCluster::start().await;
    put_released_pv(&cluster, "data");
    let released_at = test_support::now();
    cluster.api.patch(PVS, "data", &json!({"status": {"lastPhaseTransitionTime": released_at}}));
    let errors = [Status::failed_precondition("cannot delete"), Status::internal("cannot delete")];
    cluster.driver.fail_next_calls(errors);
    run_until_all_pvs_are_deleted(&cluster).await;
    assert_eq!(cluster.event_messages("VolumeFailedDelete"), ["INTERNAL: cannot delete"]);
}

#[tokio::test(start_paused = true)]
async fn delete_volume_gets_the_secret_that_the_pv_or_its_storage_class_names() {
    let secret = |prefix: &str| json!({format!("{prefix}-name"): "data", format!("{prefix}-namespace"): "default"});
    for patch in [
        json!({"metadata": {"annotations": secret("volume.kubernetes.io/provisioner-deletion-secret")}}),
        json!({"spec": {"storageClassName": "disk"}}),
    ] {
        let cluster = start_shared_cluster(Provisioner).await;
        let parameters = secret("csi.storage.k8s.io/provisioner-secret");
        cluster.api.patch("storageclasses", "disk", &json!({"parameters": parameters}));
        put_released_pv(&cluster, "data");
        cluster.api.patch(PVS, "data", &patch);
        run_until_all_pvs_are_deleted(&cluster).await;
        assert_eq!(cluster.driver.last_secrets()["password"], "secret");
    }
}

#[tokio::test(start_paused = true)]
async fn no_deletion_begins_before_all_pvs_are_listed() {
    let cluster = start_shared_cluster(Provisioner).await;
    put_released_pv(&cluster, "data");
    cluster.api.truncate_lists(PVS);
    cluster.run_controllers();
    cluster.let_controllers_react_to(PVS).await;
    assert!(!cluster.api.single_object_requests().concat().contains("persistentvolumes/data"));
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_replaced_or_unlisted_attachment_that_the_watch_missed_prevents_a_deletion() {
    for name in ["first", "on-the-second-page"] {
        let cluster = start_shared_cluster(Provisioner).await;
        let put_attachment = |name: &str, pv: &str| {
            let spec = json!({"source": {"persistentVolumeName": pv}});
            cluster.api.put("volumeattachments", json!({"metadata": {"name": name}, "spec": spec}));
        };
        let controllers = cluster.run_controllers();
        cluster.let_controllers_react_to("volumeattachments").await;
        put_attachment("first", "other");
        cluster.let_controllers_react_to("volumeattachments").await;
        cluster.api.stall_watches(Some("volumeattachments"));
        if name == "on-the-second-page" {
            cluster.api.truncate_lists("volumeattachments");
        }
        put_attachment(name, "data");
        put_released_pv(&cluster, "data");
        cluster.let_controllers_react_to(PVS).await;
        assert_eq!(cluster.driver.call_count("DeleteVolume"), 0, "{name}");
        controllers.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_deletions_shares_its_list_of_attachments() {
    let cluster = start_shared_cluster(Provisioner).await;
    cluster.run_controllers();
    cluster.let_controllers_react_to("volumeattachments").await;
    for number in 0..20 {
        put_released_pv(&cluster, &number.to_string());
    }
    eventually("all PVs are deleted", || cluster.api.list(PVS).is_empty()).await;
    assert!(cluster.api.request_count("GET volumeattachments") < 10);
}
