//! Tests the checks before and after DeleteVolume, and the provisioner's finalizer and labels on PVs.

use std::time::Duration;

use csi_controllers::Controller::Provisioner;
use csi_controllers::test_support;
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::Status;

use crate::expansion::put_bound_pvc_and_pv;
use crate::fake_api_server::InjectedFault;
use crate::fake_driver::DRIVER_NAME;
use crate::shared_volumes::start_shared_cluster;
use crate::{TestCluster, eventually};

const PVS: &str = "persistentvolumes";
const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The flags about deletion that `switch` writes for csi-provisioner v3.4.
const V3_4_FLAGS: &str = "--delete-static-volumes=false --feature-gates=HonorPVReclaimPolicy=false";

fn set_policy(cluster: &TestCluster, pv: &str, policy: &str) {
    cluster.api.patch(PVS, pv, &json!({"spec": {"persistentVolumeReclaimPolicy": policy}}));
}

/// Adds a released PV with the reclaim policy `Delete`.
pub(crate) fn put_released_pv(cluster: &TestCluster, name: &str) {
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
    let finalizers = json!([FINALIZER]);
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

/// Deletes the PVC of a PV that has the properties in `situation`, and returns whether the
/// provisioner calls DeleteVolume.
async fn deletes_volume(flags: &str, situation: &str, policy: &str, is_running: bool) -> bool {
    let mut cluster = start_shared_cluster(Provisioner).await;
    cluster.set_flags(flags);
    put_bound_pvc_and_pv(&cluster, "data", "1Gi");
    set_policy(&cluster, "data", policy);
    let mut finalizers = vec!["kubernetes.io/pv-protection"];
    finalizers.extend(situation.contains("finalizer").then_some(FINALIZER));
    let provisioner = situation.contains("provisioned").then_some(DRIVER_NAME);
    let metadata = json!({"finalizers": finalizers, "annotations": {PROVISIONED_BY: provisioner}});
    cluster.api.patch(PVS, "data", &json!({"metadata": metadata}));
    if is_running {
        cluster.run_controllers();
        cluster.let_controllers_react_to(PVS).await;
    }
    if situation.contains("PV first") {
        cluster.api.delete(PVS, "data");
    }
    cluster.delete_pvc("data");
    cluster.api.patch(PVS, "data", &json!({"status": {"phase": "Released"}}));
    if !is_running {
        cluster.run_controllers();
    }
    cluster.let_controllers_react_to(PVS).await;
    if situation.contains("PV first") {
        assert_eq!(pv_metadata(&cluster)["finalizers"], json!([finalizers[0]]), "{situation}");
    }
    cluster.driver.call_count("DeleteVolume") > 0
}

#[tokio::test(start_paused = true)]
async fn the_provisioner_deletes_the_same_volumes_as_the_upstream_version_that_it_replaces() {
    // Whether the volume of a PV with the policy Delete is deleted with the defaults of v3.4 and of
    // v6.4: if the provisioner starts after the PVC's deletion, and if it already runs. The values
    // were measured with both versions of csi-provisioner on Kubernetes 1.34.
    for (situation, v3_4, v6_4) in [
        ("provisioned", [true, true], [true, true]),
        ("provisioned, finalizer", [true, true], [true, true]),
        ("provisioned, PV first", [false, false], [false, true]),
        ("provisioned, finalizer, PV first", [false, false], [true, true]),
        ("handwritten", [false, false], [true, true]),
        ("handwritten, finalizer", [false, false], [true, true]),
        ("handwritten, PV first", [false, false], [false, true]),
        ("handwritten, finalizer, PV first", [false, false], [true, true]),
    ] {
        for (flags, results) in [(V3_4_FLAGS, v3_4), ("--feature-gates=Topology=true", v6_4)] {
            for (is_running, expected) in [false, true].into_iter().zip(results) {
                let deletes = |policy| deletes_volume(flags, situation, policy, is_running);
                let found = [deletes("Delete").await, deletes("Retain").await];
                assert_eq!(found, [expected, false], "{situation}, {flags}, {is_running}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_static_volume_is_kept_even_with_the_feature_gate_for_the_finalizer() {
    let situation = "handwritten, finalizer, PV first";
    assert!(!deletes_volume("--delete-static-volumes=false", situation, "Delete", false).await);
}

#[tokio::test(start_paused = true)]
async fn a_kept_static_volume_has_an_event_until_the_step_in_that_event_deletes_it() {
    let mut cluster = start_shared_cluster(Provisioner).await;
    cluster.set_flags(V3_4_FLAGS);
    put_released_pv(&cluster, "data");
    cluster.run_controllers();
    cluster.wait_for_event("VolumeKept", &format!("pv data {PROVISIONED_BY}={DRIVER_NAME}")).await;
    sleep(Duration::from_secs(30 * 60)).await;
    let [event] = cluster.api.list("events").try_into().unwrap();
    assert_eq!((&event["type"], &event["count"]), (&json!("Normal"), &json!(2)));
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
    let annotations = json!({PROVISIONED_BY: DRIVER_NAME});
    cluster.api.patch(PVS, "data", &json!({"metadata": {"annotations": annotations}}));
    eventually("the PV is deleted", || cluster.api.list(PVS).is_empty()).await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 1);
}

#[tokio::test(start_paused = true)]
async fn without_the_gate_a_terminating_pv_keeps_its_volume_even_if_its_finalizer_must_stay() {
    let mut cluster = start_shared_cluster(Provisioner).await;
    cluster.set_flags("--feature-gates=HonorPVReclaimPolicy=false");
    put_released_pv(&cluster, "data");
    cluster.api.patch(PVS, "data", &json!({"metadata": {"finalizers": [FINALIZER]}}));
    cluster.api.delete(PVS, "data");
    cluster.api.forbid("PATCH persistentvolumes");
    cluster.run_controllers();
    eventually("a warning", || !cluster.event_messages("VolumeFailedUpdate").is_empty()).await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_kept_static_volume_does_not_count_as_waiting_after_an_api_error() {
    let mut cluster = start_shared_cluster(Provisioner).await;
    cluster.set_flags(V3_4_FLAGS);
    put_released_pv(&cluster, "data");
    let request = "GET persistentvolumes";
    cluster.api.inject_fault(InjectedFault {
        request,
        status: 500,
        times: usize::MAX,
        applies_request: false,
    });
    let agent = cluster.run_with_agent().await;
    agent.wait_for("/metrics", "csi_controller_waiting{").await;
    cluster.api.clear_faults();
    cluster.wait_for_event("VolumeKept", "The volume stays").await;
    assert!(!agent.get("/metrics").await.contains("csi_controller_waiting{"));
}

#[tokio::test(start_paused = true)]
async fn a_node_keeps_a_volume_whose_second_pv_its_new_watch_has_not_reported_yet() {
    let cluster = TestCluster::start().await;
    put_released_pv(&cluster, "a-released");
    let metadata = json!({"finalizers": [FINALIZER], "annotations": {PROVISIONED_BY: DRIVER_NAME}});
    cluster.api.patch(PVS, "a-released", &json!({"metadata": metadata}));
    put_bound_pvc_and_pv(&cluster, "by-hand", "1Gi");
    set_volume(&cluster, "by-hand", "a-released");
    cluster.api.stream_slowly(PVS);
    cluster.run_controllers();
    cluster.wait_for_event("PossibleLeak", "by-hand also refers").await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
}

/// Returns how often the controllers have listed all PVs.
fn pv_list_count(cluster: &TestCluster) -> usize {
    let single_reads = cluster
        .api
        .single_object_requests()
        .concat()
        .matches("GET /api/v1/persistentvolumes/")
        .count();
    cluster.api.request_count("GET persistentvolumes") - single_reads
}

fn set_volume(cluster: &TestCluster, pv: &str, volume_id: &str) {
    cluster.api.patch(PVS, pv, &json!({"spec": {"csi": {"volumeHandle": volume_id}}}));
}

#[tokio::test(start_paused = true)]
async fn a_node_lists_the_pvs_once_for_all_that_were_released_before_its_start() {
    for (released_count, pvs_per_volume) in [(0, 1), (20, 1), (200, 1), (20, 2)] {
        let cluster = TestCluster::start().await;
        for number in 0..released_count {
            let name = format!("data-{number}");
            put_released_pv(&cluster, &name);
            set_volume(&cluster, &name, &format!("volume-{}", number / pvs_per_volume));
        }
        cluster.driver.fail_next_calls(vec![Status::internal("cannot delete"); released_count]);
        run_until_all_pvs_are_deleted(&cluster).await;
        cluster.let_controllers_react_to(PVS).await;
        assert_eq!(cluster.driver.call_count("DeleteVolume"), 2 * released_count);
        assert_eq!(pv_list_count(&cluster), released_count.min(1), "{released_count} PVs");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_keeps_a_volume_that_another_pv_begins_to_need_after_the_list() {
    for case in ["new PV", "new policy", "new release", "new watch", "failing watch"] {
        let mut cluster = TestCluster::start().await;
        cluster.set_flags("--retry-interval-start=10s --worker-threads=1");
        put_released_pv(&cluster, "a-released");
        let mut failure_count = 1;
        if case == "new policy" {
            put_released_pv(&cluster, "by-hand");
            set_volume(&cluster, "by-hand", "a-released");
            failure_count = 2;
        }
        cluster.driver.fail_next_calls(vec![Status::internal("cannot delete"); failure_count]);
        cluster.run_controllers();
        cluster.let_controllers_react_to(PVS).await;

        if matches!(case, "new policy" | "new release") {
            cluster.api.stall_watches(Some(PVS));
        }
        put_bound_pvc_and_pv(&cluster, "by-hand", "1Gi");
        set_volume(&cluster, "by-hand", "a-released");
        if case == "new release" {
            set_policy(&cluster, "a-released", "Retain");
            set_policy(&cluster, "a-released", "Delete");
        } else if case == "new watch" {
            cluster.api.stream_slowly(PVS);
            cluster.api.end_watches(true);
        } else if case == "failing watch" {
            cluster.api.forbid("WATCH persistentvolumes");
            cluster.api.end_watches(false);
            sleep(Duration::from_secs(15)).await;
            cluster.api.clear_faults();
        }
        eventually(case, || cluster.api.get(PVS, "a-released").is_none()).await;
        assert_eq!(cluster.driver.call_count("DeleteVolume"), failure_count, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_keeps_a_released_volume_without_node_affinity_and_says_how_to_delete_it() {
    let cluster = TestCluster::start().await;
    put_bound_pvc_and_pv(&cluster, "data", "1Gi");
    set_policy(&cluster, "data", "Delete");
    let affinity = cluster.api.get(PVS, "data").unwrap()["spec"]["nodeAffinity"].take();
    cluster.api.patch(PVS, "data", &json!({"spec": {"nodeAffinity": null}}));
    cluster.delete_pvc("data");
    cluster.run_controllers();
    let remedy = "set spec.nodeAffinity to the volume's node, with the label topology.acme.io/node";
    cluster.wait_for_event("VolumeFailedDelete", remedy).await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
    cluster.api.patch(PVS, "data", &json!({"spec": {"nodeAffinity": affinity}}));
    eventually("the volume is deleted", || cluster.driver.call_count("DeleteVolume") == 1).await;
}
