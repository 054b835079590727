//! Tests that the controllers ask the driver again before they refuse an object for a capability.

use std::time::Duration;

use csi_controllers::Controller;
use csi_identity::ControllerCapability::{self, *};
use serde_json::json;
use tokio::time::sleep;

use crate::expansion::{put_bound_pvc_and_pv, start_resizer_with_capabilities};
use crate::group_snapshots::start_with_group_snapshot;
use crate::shared_volumes::{start_shared_cluster, start_with_attachment};
use crate::snapshots::start_snapshotter;
use crate::{TestCluster, eventually};

/// Runs the controllers for 10 s, while the driver does not declare this capability.
async fn start_without(cluster: &TestCluster, capability: ControllerCapability) {
    cluster.driver.capabilities.lock().declared.retain(|declared| *declared != capability);
    cluster.run_controllers();
    sleep(Duration::from_secs(10)).await;
    cluster.driver.capabilities.lock().declared.push(capability);
}

#[tokio::test(start_paused = true)]
async fn a_refused_snapshot_is_taken_once_the_driver_declares_snapshots() {
    let mut cluster = start_snapshotter(|_| {}).await;
    cluster.manage_all_nodes();
    start_without(&cluster, CreateDeleteSnapshot).await;
    cluster.wait_for_event("SnapshotCreationFailed", "does not support snapshots").await;
    // The requests follow the backoff of 1, 2 and 4 s.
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
