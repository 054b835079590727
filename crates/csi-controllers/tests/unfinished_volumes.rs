//! Tests when the provisioner repeats a CreateVolume call that has not led to a PV.

use csi_controllers::Controller::Provisioner;
use serde_json::json;
use tonic::Status;

use crate::fake_api_server::InjectedFault;
use crate::fake_driver::{DRIVER_NAME, TOPOLOGY_KEY};
use crate::shared_volumes::start_shared_cluster;
use crate::{TestCluster, eventually};

/// Adds the PV that another process would create for the PVC `data`, with another volume on `node`.
fn put_competing_pv(cluster: &TestCluster, node: &str) {
    let uid = cluster.pvc("data")["metadata"]["uid"].take();
    let on_node = json!({"key": TOPOLOGY_KEY, "operator": "In", "values": [node]});
    let spec = json!({
        "claimRef": {"namespace": "default", "name": "data", "uid": uid},
        "csi": {"driver": DRIVER_NAME, "volumeHandle": "another"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
    });
    let name = format!("pvc-{}", uid.as_str().unwrap());
    cluster.api.put("persistentvolumes", json!({"metadata": {"name": name}, "spec": spec}));
}

async fn start_with_pending_pvc() -> TestCluster {
    let cluster = TestCluster::start().await;
    cluster.create_pvc("data", &[]);
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_final_error_after_a_timeout_is_no_leak_while_the_pvc_waits() {
    let cluster = start_with_pending_pvc().await;
    cluster.driver.fail_next_calls([Status::deadline_exceeded("slow"), Status::internal("broken")]);
    cluster.run_controllers();
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    assert!(cluster.event_messages("PossibleLeak").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_call_is_not_repeated_while_its_pvc_cannot_be_read() {
    let cluster = start_with_pending_pvc().await;
    cluster.driver.fail_next_calls([Status::deadline_exceeded("slow")]);
    cluster.run_controllers();
    cluster.wait_for_event("ProvisioningFailed", "slow").await;
    cluster.api.forbid("GET persistentvolumeclaims");
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    assert_eq!(cluster.driver.call_count("CreateVolume"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_competing_pv_causes_a_leak_warning_before_the_watch_shows_the_binding() {
    let cluster = start_with_pending_pvc().await;
    cluster.driver.block_calls();
    cluster.run_controllers();
    eventually("the call has begun", || cluster.driver.call_count("CreateVolume") == 1).await;
    cluster.api.stall_watches(Some("persistentvolumeclaims"));
    put_competing_pv(&cluster, "node-1");
    cluster.driver.unblock_calls();
    cluster.wait_for_event("PossibleLeak", "on node node-1, but its PV refers to another").await;
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_may_have_had_a_pv_stays_if_another_node_serves_the_pvc() {
    let cluster = start_with_pending_pvc().await;
    cluster.api.forbid("POST persistentvolumes");
    cluster.run_controllers();
    cluster.wait_for_event("ProvisioningFailed", "cannot create the PV").await;
    put_competing_pv(&cluster, "node-2");
    cluster.wait_for_event("PossibleLeak", "its PV belongs to another node").await;
    assert_eq!(cluster.driver.volume_ids().len(), 1);
}

/// After a 500, the PV may have existed. Its volume may then be deleted, and the ID may be reused.
#[tokio::test(start_paused = true)]
async fn the_volume_id_of_a_deleted_pvc_is_requested_again_if_a_pv_may_have_existed() {
    for rejections in [0, 1] {
        let cluster = start_with_pending_pvc().await;
        let request = "POST persistentvolumes";
        let fault =
            |status, times| InjectedFault { request, status, times, applies_request: false };
        if rejections > 0 {
            cluster.api.inject_fault(fault(403, rejections));
        }
        cluster.api.inject_fault(fault(500, usize::MAX));
        cluster.run_controllers();
        eventually("a write gets 500", || cluster.api.request_count(request) > rejections).await;
        cluster.delete_pvc("data");
        cluster.api.clear_faults();
        eventually("the volume is deleted", || cluster.driver.volume_ids().is_empty()).await;
        assert_eq!(cluster.driver.call_count("CreateVolume"), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_to_write_a_pv_is_remembered_across_replaced_storage_classes() {
    let mut cluster = start_with_pending_pvc().await;
    cluster.set_flags("--retry-interval-start=5m");
    let replace_class = |pool: &str| {
        let class = json!({"metadata": {"uid": pool}, "parameters": {"pool": pool}});
        cluster.api.patch("storageclasses", "disk", &class);
    };
    cluster.api.forbid("POST persistentvolumes");
    cluster.driver.fail_next_calls([Status::deadline_exceeded("slow")]);
    let controllers = cluster.run_controllers();
    cluster.wait_for_event("ProvisioningFailed", "slow").await;
    replace_class("second");
    cluster.wait_for_event("ProvisioningFailed", "cannot create the PV").await;
    // These errors lead back to the first call, which is older than the attempt to write the PV.
    cluster.driver.fail_next_calls(vec![Status::already_exists("in another pool"); 2]);
    cluster.driver.fail_next_calls([Status::deadline_exceeded("slow again")]);
    replace_class("third");
    cluster.wait_for_event("ProvisioningFailed", "slow again").await;
    controllers.abort();

    cluster.api.clear_faults();
    cluster.delete_pvc("data");
    cluster.run_controllers();
    cluster.wait_for_event("PossibleLeak", "was not active").await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_pvc_that_moves_back_and_forth_has_one_earlier_call_for_each_node() {
    let mut cluster = start_shared_cluster(Provisioner).await;
    cluster.set_flags("--retry-interval-start=5m");
    cluster.add_node("node-3", "c");
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    for (number, node) in ["node-1", "node-2", "node-1", "node-2"].into_iter().enumerate() {
        let message = format!("timeout {number}");
        cluster.driver.fail_next_calls([Status::deadline_exceeded(&message)]);
        cluster.select_node("data", Some(node));
        cluster.wait_for_event("ProvisioningFailed", &message).await;
    }
    cluster.driver.fail_next_calls(vec![Status::already_exists("elsewhere"); 9]);
    cluster.select_node("data", Some("node-3"));
    cluster.wait_for_event("ProvisioningFailed", "elsewhere").await;
    assert_eq!(cluster.driver.call_count("CreateVolume"), 4 + 3);
}
