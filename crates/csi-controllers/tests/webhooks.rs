//! Tests admission webhooks that hang, or that modify the controllers' writes.

use std::time::Duration;

use csi_controllers::Controller;
use serde_json::json;
use tokio::time::sleep;
use tonic::Status;

use crate::shared_volumes::{attachment, start_with_attachment};
use crate::{TestCluster, eventually, snapshots};

#[tokio::test(start_paused = true)]
async fn hanging_requests_to_create_pvs_block_neither_attaching_volumes_nor_emitting_events() {
    let mut cluster = start_with_attachment().await;
    cluster.options.controllers.push(Controller::Provisioner);
    let spec = attachment(&cluster)["spec"].take();
    cluster.api.delete("volumeattachments", "a");
    cluster.api.hang_request("POST persistentvolumes");
    for number in 0..40 {
        cluster.create_pvc(&number.to_string(), &[]);
    }
    cluster.run_controllers();
    eventually("the writes hang", || cluster.api.request_count("POST persistentvolumes") >= 16)
        .await;
    cluster.api.put("volumeattachments", json!({"metadata": {"name": "a"}, "spec": spec}));
    cluster.let_controllers_react_to("volumeattachments").await;
    assert_eq!(attachment(&cluster)["status"]["attached"], true);
    assert_eq!(cluster.event_messages("Provisioning").len(), 40);
}

#[tokio::test(start_paused = true)]
async fn a_hanging_request_to_create_a_pv_causes_no_warning_after_35_seconds_but_does_after_50_seconds()
 {
    let cluster = TestCluster::start().await;
    cluster.api.hang_request("POST persistentvolumes");
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    eventually("the write hangs", || cluster.api.request_count("POST persistentvolumes") == 1)
        .await;
    sleep(Duration::from_secs(35)).await;
    assert_eq!(cluster.event_messages("ProvisioningFailed"), [""; 0]);
    sleep(Duration::from_secs(16)).await;
    assert!(cluster.event_messages("ProvisioningFailed").concat().contains("cannot create the PV"));
}

#[tokio::test(start_paused = true)]
async fn a_mutating_webhook_that_changes_every_patched_object_does_not_cause_endless_immediate_retries()
 {
    for (mut cluster, call) in [
        (start_with_attachment().await, "ControllerPublishVolume"),
        (snapshots::start_snapshotter(|_| {}).await, "CreateSnapshot"),
    ] {
        cluster.set_flags("--retry-interval-start=5m");
        cluster.api.annotate_each_patch();
        cluster.driver.fail_next_calls(vec![Status::internal("the cloud is down"); 10]);
        cluster.run_controllers();
        // The webhook's first annotation looks like an operator's edit, so it causes one retry.
        eventually("two calls", || cluster.driver.call_count(call) >= 2).await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(cluster.driver.call_count(call), 2);
        // One patch adds the finalizer, and two patches record the errors.
        assert!(cluster.api.request_count("PATCH volumeattachments") <= 3);
    }
}
