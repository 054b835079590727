//! Tests that the driver is asked again before an object is refused, or a step is skipped, for a
//! missing capability.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::IntoResponse;
use csi_controllers::Controller;
use csi_identity::ControllerCapability::{self, *};
use csi_identity::Readiness;
use futures_util::stream;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::driver_proxy::DriverProxy;
use crate::driver_restarts::start_relay;
use crate::expansion::{put_bound_pvc_and_pv, start_resizer_with_capabilities};
use crate::group_snapshots::start_with_group_snapshot;
use crate::shared_volumes::{attachment, start_shared_cluster, start_with_attachment};
use crate::snapshots::start_snapshotter;
use crate::{TestCluster, eventually};

const SECOND: Duration = Duration::from_secs(1);

fn omit(cluster: &TestCluster, capability: ControllerCapability) {
    cluster.driver.capabilities.lock().declared.retain(|declared| *declared != capability);
}

fn declare(cluster: &TestCluster, capability: ControllerCapability) {
    cluster.driver.capabilities.lock().declared.push(capability);
}

/// Runs the controllers for 10 s, while the driver does not declare this capability.
async fn start_without(cluster: &TestCluster, capability: ControllerCapability) {
    omit(cluster, capability);
    cluster.run_controllers();
    sleep(10 * SECOND).await;
    declare(cluster, capability);
}

/// Creates PVCs that need MODIFY_VOLUME.
fn create_pvcs_with_attributes_class(cluster: &TestCluster, count: usize) {
    for number in 0..count {
        cluster
            .create_pvc(&format!("gold-{number}"), &[("volumeAttributesClassName", json!("gold"))]);
    }
}

/// Returns a cluster whose attached disk has to be detached.
async fn start_with_waiting_detach() -> TestCluster {
    let cluster = start_with_attachment().await;
    let metadata = json!({"finalizers": ["external-attacher/disk-acme-io"]});
    let patch = json!({"metadata": metadata, "status": {"attached": true}});
    cluster.api.patch("volumeattachments", "a", &patch);
    cluster.api.delete("volumeattachments", "a");
    cluster
}

/// Returns a cluster with an imported snapshot that the driver does not have.
async fn start_with_import() -> TestCluster {
    let mut cluster =
        start_snapshotter(|content| content["spec"]["source"] = json!({"snapshotHandle": "old"}))
            .await;
    cluster.manage_all_nodes();
    cluster
}

fn is_snapshot_ready(cluster: &TestCluster) -> bool {
    cluster.api.list("volumesnapshotcontents")[0]["status"]["readyToUse"] == true
}

/// Runs the controllers for 10 s. ControllerGetCapabilities then hangs while the returned flag is
/// true.
async fn start_with_hanging_question(cluster: &mut TestCluster) -> (Arc<AtomicBool>, DriverProxy) {
    let result = Arc::new(AtomicBool::new(false));
    let hangs = Arc::clone(&result);
    let proxy = DriverProxy::start(cluster, move |method| {
        let body = Body::from_stream(stream::pending::<io::Result<Bytes>>());
        (method == "ControllerGetCapabilities" && hangs.load(Ordering::Relaxed))
            .then(|| ([("content-type", "application/grpc")], body).into_response())
    });
    cluster.run_controllers();
    sleep(10 * SECOND).await;
    result.store(true, Ordering::Relaxed);
    (result, proxy)
}

#[tokio::test(start_paused = true)]
async fn a_refused_snapshot_is_taken_once_the_driver_declares_snapshots() {
    let mut cluster = start_snapshotter(|_| {}).await;
    cluster.manage_all_nodes();
    start_without(&cluster, CreateDeleteSnapshot).await;
    cluster.wait_for_event("SnapshotCreationFailed", "does not support snapshots").await;
    assert!((2..=6).contains(&cluster.driver.capabilities.lock().request_count));
    eventually("the snapshot is taken", || !cluster.driver.snapshot_names().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_pvc_gets_no_refusal_if_the_driver_has_declared_its_capability_since_the_start() {
    let cluster = start_shared_cluster(Controller::Provisioner).await;
    start_without(&cluster, CreateDeleteVolume).await;
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    assert_eq!(cluster.event_messages("ProvisioningFailed"), [""; 0]);

    let request_count = cluster.driver.capabilities.lock().request_count;
    cluster.create_pvc("more", &[]);
    eventually("the second PVC is bound", || cluster.is_bound("more")).await;
    assert_eq!(cluster.driver.capabilities.lock().request_count, request_count);
}

#[tokio::test(start_paused = true)]
async fn an_expansion_is_not_left_to_the_kubelet_once_the_driver_declares_expansion() {
    let mut cluster = start_resizer_with_capabilities(&[], "1Gi").await;
    cluster.manage_all_nodes();
    start_without(&cluster, ExpandVolume).await;
    put_bound_pvc_and_pv(&cluster, "grown", "2Gi");
    eventually("the driver is called", || cluster.driver.call_count("ControllerExpandVolume") > 0)
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_disk_is_detached_if_the_driver_has_declared_that_capability_since_the_start() {
    let cluster = start_with_attachment().await;
    let metadata = json!({"finalizers": ["external-attacher/disk-acme-io"]});
    let patch = json!({"metadata": metadata, "status": {"attached": true}});
    cluster.api.patch("volumeattachments", "a", &patch);
    start_without(&cluster, PublishUnpublishVolume).await;
    cluster.api.delete("volumeattachments", "a");
    eventually("the disk is detached", || {
        cluster.driver.call_count("ControllerUnpublishVolume") > 0
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_snapshotter_moves_to_v1_when_the_cluster_stops_serving_v1beta2_of_group_snapshots() {
    let cluster = start_with_group_snapshot(json!({"volumeHandles": ["a"]})).await;
    let content = cluster.api.get("volumegroupsnapshotcontents", "monday").unwrap();
    cluster.api.remove("volumegroupsnapshotcontents", "monday");
    cluster.api.remove_api("groupsnapshot.storage.k8s.io/v1");
    cluster.run_controllers();
    cluster.let_controllers_react_to("volumegroupsnapshotcontents").await;

    cluster.api.clear_faults();
    cluster.api.remove_api("groupsnapshot.storage.k8s.io/v1beta2");
    cluster.api.end_watches(false);
    cluster.api.put("volumegroupsnapshotcontents", content);
    eventually("the group snapshot is taken", || {
        cluster.driver.call_count("CreateVolumeGroupSnapshot") > 0
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn refusing_500_pvcs_takes_at_most_60_capability_calls_in_a_minute() {
    let mut cluster = start_shared_cluster(Controller::Provisioner).await;
    cluster.options.controllers.push(Controller::Snapshotter);
    // More retries would exceed the fake API server's limit of requests.
    cluster.set_flags("--retry-interval-start=30s");
    omit(&cluster, ModifyVolume);
    create_pvcs_with_attributes_class(&cluster, 500);
    let proxy = DriverProxy::start(&mut cluster, |_| None);
    cluster.run_controllers();
    sleep(60 * SECOND).await;
    assert!(cluster.event_messages("ProvisioningFailed").len() >= 500);
    let count = proxy.take_calls().iter().filter(|call| call.ends_with("Capabilities")).count();
    println!("{count} capability calls");
    assert!(count <= 60);
}

#[tokio::test(start_paused = true)]
async fn a_question_that_hangs_delays_no_healthy_pvc_and_hides_no_refusal() {
    let mut cluster = start_shared_cluster(Controller::Provisioner).await;
    omit(&cluster, ModifyVolume);
    start_with_hanging_question(&mut cluster).await;
    create_pvcs_with_attributes_class(&cluster, 120);
    sleep(SECOND).await;
    cluster.create_pvc("healthy", &[]);
    sleep(SECOND).await;
    assert!(cluster.is_bound("healthy"));
    cluster.wait_for_event("ProvisioningFailed", "does not support VolumeAttributesClasses").await;
    assert_eq!(cluster.event_messages("ControllerHealth"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn answers_that_alternate_cause_few_calls() {
    let mut cluster = start_snapshotter(|_| {}).await;
    cluster.manage_all_nodes();
    omit(&cluster, CreateDeleteSnapshot);
    let capabilities = Arc::clone(&cluster.driver.capabilities);
    let proxy = DriverProxy::start(&mut cluster, move |method| {
        let mut capabilities = capabilities.lock();
        // The limit ends a busy loop, during which the paused clock would stand still.
        if method == "ControllerGetCapabilities"
            && capabilities.request_count < 100
            && capabilities.declared.pop_if(|last| *last == CreateDeleteSnapshot).is_none()
        {
            capabilities.declared.push(CreateDeleteSnapshot);
        }
        None
    });
    cluster.run_controllers();
    sleep(15 * SECOND).await;
    let count = proxy.take_calls().len();
    assert!(cluster.driver.capabilities.lock().request_count >= 2 && count <= 30, "{count}");
}

#[tokio::test(start_paused = true)]
async fn a_capability_is_noticed_within_a_minute_even_during_a_long_backoff() {
    let mut cluster = start_snapshotter(|_| {}).await;
    cluster.manage_all_nodes();
    cluster.set_flags("--retry-interval-start=10m --retry-interval-max=10m");
    omit(&cluster, CreateDeleteSnapshot);
    cluster.run_controllers();
    cluster.wait_for_event("SnapshotCreationFailed", "does not support snapshots").await;
    sleep(SECOND).await;
    let request_count = cluster.api.request_count("PATCH volumesnapshotcontents");
    sleep(300 * SECOND).await;
    // The unchanged answers have ended no backoff.
    assert_eq!(cluster.api.request_count("PATCH volumesnapshotcontents"), request_count);
    declare(&cluster, CreateDeleteSnapshot);
    eventually("the snapshot is ready", || is_snapshot_ready(&cluster)).await;
}

#[tokio::test(start_paused = true)]
async fn the_questions_end_when_the_refused_pvc_is_deleted() {
    let mut cluster = start_shared_cluster(Controller::Provisioner).await;
    omit(&cluster, ModifyVolume);
    create_pvcs_with_attributes_class(&cluster, 1);
    let proxy = DriverProxy::start(&mut cluster, |_| None);
    cluster.run_controllers();
    cluster.wait_for_event("ProvisioningFailed", "does not support").await;
    cluster.delete_pvc("gold-0");
    sleep(10 * SECOND).await;
    proxy.take_calls();
    sleep(600 * SECOND).await;
    assert_eq!(proxy.take_calls(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_detach_is_not_skipped_if_a_new_driver_omits_the_capability_for_10_s() {
    let cluster = start_with_waiting_detach().await;
    start_without(&cluster, PublishUnpublishVolume).await;
    eventually("the VolumeAttachment is gone", || attachment(&cluster).is_null()).await;
    assert_eq!(cluster.driver.unpublish_calls().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_detach_is_not_skipped_while_the_driver_is_not_ready() {
    for has_gate in [true, false] {
        let mut cluster = start_with_waiting_detach().await;
        omit(&cluster, PublishUnpublishVolume);
        if has_gate {
            cluster.set_flags("--gate-on-readiness");
        }
        cluster.run_controllers();
        // Without the gate, the controllers start only for a ready driver.
        if !has_gate {
            sleep(10 * SECOND).await;
        }
        cluster.driver.readiness.set("array", Readiness::waiting("logging in"));
        sleep(300 * SECOND).await;
        cluster.wait_for_event("AttachmentFailed", "PUBLISH_UNPUBLISH_VOLUME").await;
        // The time without readiness does not count.
        cluster.driver.readiness.set("array", Readiness::Ready);
        sleep(29 * SECOND).await;
        declare(&cluster, PublishUnpublishVolume);
        eventually("the VolumeAttachment is gone", || attachment(&cluster).is_null()).await;
        assert_eq!(cluster.driver.unpublish_calls().len(), 1, "{has_gate}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_driver_that_has_retired_attaching_releases_its_old_volume_attachments() {
    for has_gate in [false, true] {
        let mut cluster = start_with_waiting_detach().await;
        if has_gate {
            cluster.set_flags("--gate-on-readiness");
        }
        omit(&cluster, PublishUnpublishVolume);
        cluster.run_controllers();
        eventually("the VolumeAttachment is gone", || attachment(&cluster).is_null()).await;
        assert_eq!(cluster.event_messages("AttachmentFailed"), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_detach_is_skipped_only_after_30_s_and_with_a_warning() {
    let cluster = start_with_waiting_detach().await;
    omit(&cluster, PublishUnpublishVolume);
    let started_at = Instant::now();
    cluster.run_controllers();
    eventually("the VolumeAttachment is gone", || attachment(&cluster).is_null()).await;
    assert!((30..=35).contains(&started_at.elapsed().as_secs()), "{:?}", started_at.elapsed());
    cluster.wait_for_event("PossibleLeak", "may still be attached to node node-1").await;
}

#[tokio::test(start_paused = true)]
async fn the_old_controllers_do_not_take_the_work_that_has_waited_for_a_changed_driver() {
    // The order in which the tasks see the change is random.
    for _ in 0..30 {
        let mut cluster = start_with_attachment().await;
        let waiting = attachment(&cluster);
        cluster.api.remove("volumeattachments", "a");
        omit(&cluster, PublishUnpublishVolume);
        let relay = start_relay(&mut cluster);
        cluster.run_controllers();
        sleep(SECOND).await;
        relay.abort();
        sleep(SECOND).await;
        cluster.api.put("volumeattachments", waiting);
        sleep(SECOND).await;
        declare(&cluster, PublishUnpublishVolume);
        start_relay(&mut cluster);
        eventually("attached", || attachment(&cluster)["status"]["attached"] == true).await;
        assert!(cluster.driver.is_attached("data"));
    }
}

#[tokio::test(start_paused = true)]
async fn an_attach_without_the_capability_takes_no_call_and_one_request_even_if_the_driver_hangs() {
    let mut cluster = start_with_attachment().await;
    let mut later = attachment(&cluster);
    cluster.api.remove("volumeattachments", "a");
    omit(&cluster, PublishUnpublishVolume);
    let (_, proxy) = start_with_hanging_question(&mut cluster).await;
    proxy.take_calls();
    for number in 1..=20 {
        let name = format!("later-{number}");
        later["metadata"] = json!({"name": name});
        let earlier_requests = cluster.api.single_object_requests().len();
        cluster.api.put("volumeattachments", later.clone());
        sleep(Duration::from_millis(1)).await;
        let status = &cluster.api.get("volumeattachments", &name).unwrap()["status"];
        assert_eq!(status["attached"], true);
        sleep(SECOND).await;
        assert_eq!(cluster.api.single_object_requests().len(), earlier_requests + 1);
    }
    assert_eq!(proxy.take_calls(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn an_attach_is_not_skipped_after_a_restart_of_the_driver_with_that_capability() {
    let mut cluster = start_with_attachment().await;
    let later = attachment(&cluster);
    cluster.api.remove("volumeattachments", "a");
    let relay = start_relay(&mut cluster);
    start_without(&cluster, PublishUnpublishVolume).await;
    relay.abort();
    sleep(Duration::from_millis(1)).await;
    start_relay(&mut cluster);
    cluster.api.put("volumeattachments", later);
    eventually("attached", || attachment(&cluster)["status"]["attached"] == true).await;
    assert!(cluster.driver.is_attached("data"));
}

#[tokio::test(start_paused = true)]
async fn a_skipped_step_that_gets_no_answer_is_reported_and_continues_after_the_answer() {
    let mut cluster = start_with_import().await;
    let later = cluster.api.list("volumesnapshotcontents").remove(0);
    cluster.api.remove("volumesnapshotcontents", "monday");
    cluster.set_flags("--retry-interval-start=5m");
    omit(&cluster, ListSnapshots);
    let (hangs, _) = start_with_hanging_question(&mut cluster).await;
    cluster.api.put("volumesnapshotcontents", later);
    cluster.wait_for_event("SnapshotContentCheckandUpdateFailed", "LIST_SNAPSHOTS").await;
    assert!(cluster.api.list("volumesnapshotcontents")[0]["status"].is_null());
    hangs.store(false, Ordering::Relaxed);
    sleep(60 * SECOND).await;
    eventually("the snapshot is ready", || is_snapshot_ready(&cluster)).await;
}

#[tokio::test(start_paused = true)]
async fn an_import_that_does_not_exist_is_not_ready_if_list_snapshots_comes_late() {
    let cluster = start_with_import().await;
    let later = cluster.api.list("volumesnapshotcontents").remove(0);
    cluster.api.remove("volumesnapshotcontents", "monday");
    start_without(&cluster, ListSnapshots).await;
    cluster.api.put("volumesnapshotcontents", later);
    cluster.wait_for_event("SnapshotContentCheckandUpdateFailed", "snapshot old not found").await;
    assert!(!is_snapshot_ready(&cluster));
}

#[tokio::test(start_paused = true)]
async fn a_driver_without_list_snapshots_imports_snapshots() {
    let cluster = start_with_import().await;
    omit(&cluster, ListSnapshots);
    cluster.run_controllers();
    sleep(6 * SECOND).await;
    assert!(is_snapshot_ready(&cluster));
}

#[tokio::test(start_paused = true)]
async fn without_the_gate_an_import_does_not_wait_for_a_driver_that_is_no_longer_ready() {
    let cluster = start_with_import().await;
    let later = cluster.api.list("volumesnapshotcontents").remove(0);
    cluster.api.remove("volumesnapshotcontents", "monday");
    omit(&cluster, ListSnapshots);
    cluster.run_controllers();
    sleep(10 * SECOND).await;
    cluster.driver.readiness.set("archive", Readiness::waiting("one backend is down"));
    cluster.api.put("volumesnapshotcontents", later);
    sleep(6 * SECOND).await;
    assert!(is_snapshot_ready(&cluster));
}

#[tokio::test(start_paused = true)]
async fn objects_that_need_no_missing_capability_cause_no_question() {
    let mut cluster = start_snapshotter(|_| {}).await;
    cluster.options.controllers.extend([Controller::Provisioner, Controller::Resizer]);
    let proxy = DriverProxy::start(&mut cluster, |_| None);
    cluster.create_pvc("data", &[]);
    put_bound_pvc_and_pv(&cluster, "grown", "2Gi");
    cluster.run_controllers();
    sleep(600 * SECOND).await;
    assert!(cluster.is_bound("data") && is_snapshot_ready(&cluster));
    assert_eq!(
        cluster.api.get("persistentvolumes", "grown").unwrap()["spec"]["capacity"]["storage"],
        "2Gi"
    );
    let mut calls = proxy.take_calls();
    calls.retain(|call| call.starts_with("GetPlugin") || call.ends_with("Capabilities"));
    let expected = [
        "GetPluginInfo",
        "GetPluginCapabilities",
        "ControllerGetCapabilities",
        "GroupControllerGetCapabilities",
        "NodeGetCapabilities",
    ];
    assert_eq!(calls, expected);
}

#[tokio::test(start_paused = true)]
async fn expansions_by_the_kubelet_share_their_questions() {
    for is_local in [false, true] {
        let mut cluster = start_resizer_with_capabilities(&[], "2Gi").await;
        if !is_local {
            cluster.manage_all_nodes();
        }
        for number in 0..20 {
            put_bound_pvc_and_pv(&cluster, &format!("data-{number}"), "2Gi");
        }
        let proxy = DriverProxy::start(&mut cluster, |_| None);
        cluster.run_controllers();
        sleep(6 * SECOND).await;
        for pv in cluster.api.list("persistentvolumes") {
            assert_eq!(pv["spec"]["capacity"]["storage"], "2Gi");
        }
        let count = proxy.take_calls().iter().filter(|call| call.ends_with("Capabilities")).count();
        assert_eq!(count, if is_local { 3 } else { 5 });
    }
}
