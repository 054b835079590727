//! Tests what the attacher sends and records, and when it keeps a finalizer or warns of a leak.

use std::time::Duration;

use csi_identity::ControllerCapability::{PublishReadonly, PublishUnpublishVolume};
use serde_json::json;
use tonic::Status;

use crate::fake_driver::DRIVER_NAME;
use crate::replaced_objects::{delete_attachment_and_wait, replace_pv, run_until_attached};
use crate::shared_volumes::{attachment, start_with_attachment};
use crate::{TestCluster, eventually};

const FINALIZER: &str = "external-attacher/disk-acme-io";
const NODE_ID_ANNOTATION: &str = "csi.alpha.kubernetes.io/node-id";

#[tokio::test(start_paused = true)]
async fn an_attach_is_read_only_if_the_pv_asks_and_the_driver_supports_that() {
    for (is_requested, is_supported, expected) in
        [(true, true, "true"), (true, false, "false"), (false, true, "false")]
    {
        let mut cluster = start_with_attachment().await;
        if is_supported {
            cluster.replace_driver(DRIVER_NAME, &[PublishUnpublishVolume, PublishReadonly]).await;
        }
        let patch = json!({"spec": {"csi": {"readOnly": is_requested}}});
        cluster.api.patch("persistentvolumes", "data", &patch);
        run_until_attached(&cluster).await;
        assert_eq!(cluster.driver.last_request_value("readonly"), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_feature_gate_turns_the_error_code_off() {
    let mut cluster = start_with_attachment().await;
    cluster.set_flags(
        "--feature-gates=MutableCSINodeAllocatableCount=false --retry-interval-start=5m",
    );
    cluster.driver.fail_next_calls([Status::internal("no free slot")]);
    cluster.run_controllers();
    let error = || attachment(&cluster)["status"]["attachError"].take();
    eventually("the call fails", || !error().is_null()).await;
    assert!(error()["errorCode"].is_null());
}

#[tokio::test(start_paused = true)]
async fn the_node_id_is_recorded_even_if_the_finalizer_exists() {
    let cluster = start_with_attachment().await;
    cluster.api.patch("volumeattachments", "a", &json!({"metadata": {"finalizers": [FINALIZER]}}));
    run_until_attached(&cluster).await;
    assert_eq!(attachment(&cluster)["metadata"]["annotations"][NODE_ID_ANNOTATION], "id of node-1");
}

#[tokio::test(start_paused = true)]
async fn a_late_watch_event_does_not_repeat_an_attach() {
    let cluster = start_with_attachment().await;
    cluster.api.stall_watches(Some("volumeattachments"));
    run_until_attached(&cluster).await;
    cluster.let_controllers_react_to("volumeattachments").await;
    let unattached = cluster.api.history("volumeattachments").remove(1);
    let version = unattached["metadata"]["resourceVersion"].as_str().unwrap();
    cluster.api.send_stalled_changes_until(version.parse().unwrap());
    cluster.let_controllers_react_to("volumeattachments").await;
    assert_eq!(cluster.driver.call_count("ControllerPublishVolume"), 1);
}

#[tokio::test(start_paused = true)]
async fn an_attachment_that_another_finalizer_kept_is_a_leak_only_if_attached() {
    for is_attached in [false, true] {
        let cluster = start_with_attachment().await;
        let annotations = json!({NODE_ID_ANNOTATION: "id of node-1"});
        let metadata = json!({"finalizers": ["acme.io/audit"], "annotations": annotations});
        let patch = json!({"metadata": metadata, "status": {"attached": is_attached}});
        cluster.api.patch("volumeattachments", "a", &patch);
        cluster.api.delete("volumeattachments", "a");
        cluster.run_controllers();
        cluster.let_controllers_react_to("volumeattachments").await;
        cluster.api.remove("volumeattachments", "a");
        cluster.let_controllers_react_to("volumeattachments").await;
        assert_eq!(cluster.event_messages("PossibleLeak").len(), usize::from(is_attached));
    }
}

#[tokio::test(start_paused = true)]
async fn a_detach_waits_for_a_missing_pv_if_no_annotation_names_the_disk() {
    let cluster = start_with_attachment().await;
    let patch = json!({"metadata": {"finalizers": [FINALIZER]}, "status": {"attached": true}});
    cluster.api.patch("volumeattachments", "a", &patch);
    cluster.api.delete("volumeattachments", "a");
    cluster.api.delete("persistentvolumes", "data");
    cluster.run_controllers();
    cluster.wait_for_event("AttachmentFailed", "PersistentVolume data does not exist").await;
    assert_eq!(attachment(&cluster)["metadata"]["finalizers"][0], FINALIZER);
}

#[tokio::test(start_paused = true)]
async fn a_new_pv_with_the_name_of_a_deleted_pv_keeps_its_finalizer() {
    let cluster = start_with_attachment().await;
    run_until_attached(&cluster).await;
    cluster.api.delete("persistentvolumes", "data");
    cluster.wait_for_event("VolumeDelete", "Waiting").await;
    cluster.api.stall_watches(Some("persistentvolumes"));
    replace_pv(&cluster);
    delete_attachment_and_wait(&cluster, "a").await;
    cluster.let_controllers_react_to("volumeattachments").await;
    assert_eq!(cluster.api.list("persistentvolumes")[0]["metadata"]["finalizers"][0], FINALIZER);
}

#[tokio::test(start_paused = true)]
async fn a_failure_to_remove_the_finalizer_of_a_pv_is_reported_and_retried() {
    let cluster = start_with_attachment().await;
    run_until_attached(&cluster).await;
    delete_attachment_and_wait(&cluster, "a").await;
    cluster.api.forbid("PATCH persistentvolumes");
    cluster.api.delete("persistentvolumes", "data");
    cluster.wait_for_event("VolumeFailedDelete", "a fault that the test has asked for").await;
    cluster.api.clear_faults();
    eventually("the PV is deleted", || cluster.api.list("persistentvolumes").is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn the_error_of_an_impossible_reattach_goes_away_when_list_volumes_shows_the_disk_again() {
    let obstacles: [fn(&TestCluster); 4] = [
        |cluster| cluster.api.delete("persistentvolumes", "data"),
        |cluster| cluster.api.remove("persistentvolumes", "data"),
        |cluster| cluster.api.forbid("GET secrets"),
        replace_pv,
    ];
    for add_obstacle in obstacles {
        let mut cluster = start_with_attachment().await;
        cluster.options.cluster.as_mut().unwrap().reconcile_sync = Duration::from_secs(1);
        run_until_attached(&cluster).await;
        add_obstacle(&cluster);
        let has_error = || !attachment(&cluster)["status"]["attachError"].is_null();
        cluster.driver.detach_without_call("data");
        eventually("the attach fails", has_error).await;
        cluster.driver.attach_without_call("data", "id of node-1");
        eventually("the error is gone", || !has_error()).await;
        let repaired = attachment(&cluster);
        cluster.let_controllers_react_to("volumeattachments").await;
        assert_eq!(attachment(&cluster), repaired);
    }
}
