//! Tests that a failing call gets a backoff, is retried early when the storage may have recovered,
//! and is not retried once it is no longer needed.

use std::future::pending;
use std::iter::repeat_n;
use std::time::Duration;

use csi_controllers::Controller;
use csi_identity::ControllerCapability::PublishUnpublishVolume;
use grpc_socket::{Channel, Endpoint, Listener};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use crate::fake_api_server::InjectedFault;
use crate::fake_driver::DRIVER_NAME;
use crate::shared_volumes::{self, attachment, start_with_attachment};
use crate::{TestCluster, eventually};

const ATTACH_METHOD: &str = "ControllerPublishVolume";
const CREATE_PV: &str = "POST persistentvolumes";

/// Starts an attacher that compares its VolumeAttachments with ListVolumes every 20 ms, and that
/// has a retry backoff of two minutes. The first calls to the driver fail with `errors`.
async fn start_attacher(errors: impl IntoIterator<Item = Status>) -> TestCluster {
    let mut cluster = start_with_attachment().await;
    cluster.options.cluster.as_mut().unwrap().reconcile_sync = Duration::from_millis(20);
    cluster.set_flags("--retry-interval-start=2m");
    cluster.driver.fail_next_calls(errors);
    cluster.run_controllers();
    cluster
}

/// Waits until the attacher has called ListVolumes six more times.
async fn wait_for_list_volumes_calls(cluster: &TestCluster) {
    let before = cluster.driver.call_count("ListVolumes");
    eventually("ListVolumes is called again", || {
        cluster.driver.call_count("ListVolumes") > before + 5
    })
    .await;
}

/// Waits until the given field is set in the status of the VolumeAttachment `a`.
async fn wait_for_attachment_status(cluster: &TestCluster, field: &str) {
    eventually(field, || !attachment(cluster)["status"][field].is_null()).await;
}

#[tokio::test(start_paused = true)]
async fn the_attacher_stops_retrying_a_failed_reattach_once_list_volumes_shows_the_volume_as_attached()
 {
    for error in [Status::internal("already attached"), Status::deadline_exceeded("slow")] {
        let cluster = start_attacher([]).await;
        wait_for_attachment_status(&cluster, "attached").await;
        cluster.driver.fail_next_calls([error, Status::internal("already attached")]);
        cluster.driver.detach_without_call("data");
        wait_for_attachment_status(&cluster, "attachError").await;
        cluster.driver.attach_without_call("data", "id of node-1");
        eventually("the attach error is cleared", || {
            attachment(&cluster)["status"]["attachError"].is_null()
        })
        .await;
        wait_for_list_volumes_calls(&cluster).await;
        assert_eq!(cluster.driver.call_count(ATTACH_METHOD), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn the_attacher_reports_an_error_if_repeating_the_attach_of_an_already_attached_volume_returns_aborted()
 {
    let cluster = start_attacher([]).await;
    wait_for_attachment_status(&cluster, "attached").await;
    cluster.driver.fail_next_calls([Status::deadline_exceeded("slow"), Status::aborted("busy")]);
    cluster.driver.detach_without_call("data");
    wait_for_attachment_status(&cluster, "attachError").await;
    cluster.driver.attach_without_call("data", "id of node-1");
    eventually("the status has the second error", || {
        attachment(&cluster)["status"]["attachError"].to_string().contains("busy")
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_timed_out_attach_or_detach_completes_without_backoff_when_list_volumes_shows_the_requested_state()
 {
    let cluster = start_attacher([Status::deadline_exceeded("slow")]).await;
    wait_for_attachment_status(&cluster, "attachError").await;
    cluster.driver.attach_without_call("data", "id of node-1");
    wait_for_attachment_status(&cluster, "attached").await;

    cluster.driver.fail_next_calls([Status::deadline_exceeded("cannot detach")]);
    cluster.api.delete("volumeattachments", "a");
    wait_for_attachment_status(&cluster, "detachError").await;
    cluster.driver.detach_without_call("data");
    eventually("the VolumeAttachment is deleted", || attachment(&cluster).is_null()).await;
}

#[tokio::test(start_paused = true)]
async fn a_failing_attach_gets_only_one_immediate_retry_when_list_volumes_shows_the_volume_as_attached()
 {
    let cluster = start_attacher(repeat_n(Status::internal("already attached"), 100)).await;
    wait_for_attachment_status(&cluster, "attachError").await;
    cluster.driver.attach_without_call("data", "id of node-1");
    eventually("the attach is retried", || cluster.driver.call_count(ATTACH_METHOD) > 1).await;
    wait_for_list_volumes_calls(&cluster).await;
    assert_eq!(cluster.driver.call_count(ATTACH_METHOD), 2);
}

#[tokio::test(start_paused = true)]
async fn delete_volume_is_not_retried_before_the_backoff_ends_after_a_failed_precondition_error() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.set_flags("--retry-interval-start=2m");
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    let name = cluster.pvc("data")["spec"]["volumeName"].take();
    let status = json!({"lastPhaseTransitionTime": csi_controllers::test_support::now()});
    cluster.api.patch("persistentvolumes", name.as_str().unwrap(), &json!({"status": status}));
    cluster.driver.fail_next_calls(repeat_n(Status::failed_precondition("cannot delete"), 100));
    cluster.delete_pvc("data");
    cluster.wait_for_event("VolumeFailedDelete", "cannot delete").await;
    cluster.let_controllers_react_to("persistentvolumes").await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 1);
}

#[tokio::test(start_paused = true)]
async fn creating_a_pv_is_retried_after_a_403_without_calling_create_volume_again() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.set_flags("--retry-interval-start=10ms");
    let request = "POST persistentvolumes";
    cluster.api.inject_fault(InjectedFault {
        request,
        status: 403,
        times: 3,
        applies_request: false,
    });
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    assert_eq!(
        (cluster.api.request_count(request), cluster.driver.call_count("CreateVolume")),
        (4, 1)
    );
}

/// Runs a provisioner with the pending PVC `data`, and waits until the API server has rejected the
/// PV twice. The API server keeps rejecting PVs.
async fn start_with_rejected_pv() -> TestCluster {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.set_flags("--retry-interval-start=10ms --retry-interval-max=50ms");
    cluster.api.forbid(CREATE_PV);
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    wait_for_pv_attempts(&cluster, 2).await;
    cluster
}

/// Waits until the provisioner has tried `count` more times to create a PV.
async fn wait_for_pv_attempts(cluster: &TestCluster, count: usize) {
    let expected = cluster.api.request_count(CREATE_PV) + count;
    eventually("the PV is retried", || cluster.api.request_count(CREATE_PV) >= expected).await;
}

#[tokio::test(start_paused = true)]
async fn a_pv_that_the_api_server_rejects_is_retried_with_the_settings_of_a_recreated_storage_class()
 {
    let cluster = start_with_rejected_pv().await;
    let mut class = cluster.api.get("storageclasses", "disk").unwrap();
    cluster.api.delete("storageclasses", "disk");
    class["metadata"] = json!({"name": "disk", "uid": "recreated"});
    class["reclaimPolicy"] = json!("Retain");
    cluster.api.put("storageclasses", class);
    wait_for_pv_attempts(&cluster, 3).await;
    cluster.api.clear_faults();
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    let pvs = cluster.api.list("persistentvolumes");
    assert_eq!(pvs[0]["spec"]["persistentVolumeReclaimPolicy"], "Retain");
    assert_eq!(cluster.driver.call_count("CreateVolume"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_pvc_deleted_while_the_api_server_rejects_its_pv_is_cleaned_up_without_a_second_create_volume()
 {
    let cluster = start_with_rejected_pv().await;
    cluster.delete_pvc("data");
    wait_for_pv_attempts(&cluster, 3).await;
    cluster.api.clear_faults();
    eventually("the volume is deleted", || cluster.driver.volume_ids().is_empty()).await;
    assert_eq!(cluster.driver.call_count("CreateVolume"), 1);
}

#[tokio::test(start_paused = true)]
async fn under_an_api_rate_limit_a_new_pvc_is_provisioned_before_the_retries_of_other_pvcs() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.options.cluster.as_mut().unwrap().strict_topology = false;
    cluster.set_flags("--kube-api-qps=10 --kube-api-burst=20 --retry-interval-start=10ms");
    cluster.driver.fail_next_calls(repeat_n(Status::unavailable("the pool is offline"), 10_000));
    for number in 0..150 {
        cluster.create_pvc(&format!("failing-{number}"), &[]);
    }
    cluster.run_controllers();
    eventually("CreateVolume is retried", || cluster.driver.call_count("CreateVolume") > 160).await;
    cluster.driver.stop_failing();
    cluster.create_pvc("healthy", &[]);
    eventually("the PVC is bound", || cluster.is_bound("healthy")).await;
    let pv_count = cluster.api.list("persistentvolumes").len();
    assert!(pv_count < 50, "{pv_count} PVCs came first");
}

#[tokio::test(start_paused = true)]
async fn only_the_failed_get_capacity_call_is_retried_and_its_backoff_grows() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.options.cluster.as_mut().unwrap().enable_capacity = true;
    cluster.set_flags("--capacity-poll-interval=1h");
    cluster.run_controllers();
    let capacities = || cluster.api.list("csistoragecapacities");
    eventually("both zones have a capacity", || capacities().len() == 2).await;
    sleep(Duration::from_secs(2)).await;

    let earlier_calls = cluster.driver.call_count("GetCapacity");
    let start = Instant::now();
    cluster.driver.fail_next_calls(repeat_n(Status::unavailable("cannot measure"), 3));
    let deleted = capacities().remove(0);
    cluster.api.delete("csistoragecapacities", deleted["metadata"]["name"].as_str().unwrap());
    eventually("the capacity is back", || capacities().len() == 2).await;
    assert_eq!(cluster.driver.call_count("GetCapacity"), earlier_calls + 4);
    assert!(start.elapsed() >= Duration::from_secs(1 + 2 + 4));
}

#[tokio::test(start_paused = true)]
async fn an_attach_error_about_a_secret_goes_away_once_the_secret_and_the_attachment_are_back() {
    let cluster = start_attacher([]).await;
    wait_for_attachment_status(&cluster, "attached").await;
    let secret = cluster.api.get("secrets", "attach").unwrap();
    cluster.api.delete("secrets", "attach");
    cluster.driver.detach_without_call("data");
    wait_for_attachment_status(&cluster, "attachError").await;
    cluster.api.put("secrets", secret);
    cluster.driver.attach_without_call("data", "id of node-1");
    eventually("the error is gone", || attachment(&cluster)["status"]["attachError"].is_null())
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_attached_volume_loses_its_attach_error_if_the_driver_has_no_list_volumes() {
    let mut cluster = TestCluster::start_with_capabilities(&[PublishUnpublishVolume]).await;
    cluster.options.controllers = vec![Controller::Attacher];
    cluster.manage_all_nodes();
    let spec = json!({"attacher": DRIVER_NAME, "nodeName": "node-1", "source": {}});
    let status = json!({"attached": true, "attachError": {"message": "the response was lost"}});
    cluster.api.put(
        "volumeattachments",
        json!({"metadata": {"name": "a"}, "spec": spec, "status": status}),
    );
    cluster.run_controllers();
    eventually("the error is gone", || attachment(&cluster)["status"] == json!({"attached": true}))
        .await;
    assert_eq!(cluster.driver.call_count(ATTACH_METHOD), 0);
}

#[tokio::test(start_paused = true)]
async fn the_volume_of_a_deleted_pvc_is_deleted_after_an_aborted_call_whose_message_is_not_utf_8() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    // A driver in Rust cannot send such a message, so a proxy replaces it.
    let driver = Channel::new(cluster.plugin_options.endpoint.clone(), &Default::default());
    let proxy = axum::Router::new().fallback(async move |request: axum::extract::Request| {
        let mut response = driver.clone().call(request.map(Body::new)).await.unwrap();
        if let Some(message) = response.headers_mut().get_mut("grpc-message") {
            *message = "l%E4uft".parse().unwrap();
        }
        response
    });
    let endpoint = Endpoint::from_path(cluster.directory.path().join("proxy.sock")).unwrap();
    let listener = Listener::bind(&endpoint, &Default::default()).unwrap();
    tokio::spawn(grpc_socket::serve(listener, proxy.into(), Default::default(), pending()));
    cluster.plugin_options.endpoint = endpoint;

    cluster.driver.fail_next_calls([Status::aborted("running")]);
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    eventually("the call has failed", || !cluster.event_messages("ProvisioningFailed").is_empty())
        .await;
    cluster.delete_pvc("data");
    eventually("the volume is deleted", || cluster.driver.call_count("DeleteVolume") == 1).await;
}
