//! Tests that an outdated PVC does not give a retained volume a new PV, which would delete the
//! volume, and that this protection costs a healthy cluster nothing.

use std::time::Duration;

use csi_controllers::ClusterOptions;
use csi_controllers::Controller::Provisioner;
use serde_json::json;

use crate::fake_driver::DRIVER_NAME;
use crate::shared_volumes::start_shared_cluster;
use crate::{TestCluster, eventually};

const PVCS: &str = "persistentvolumeclaims";
const PVS: &str = "persistentvolumes";

/// Acts as another provisioner that serves the PVC `data`, and as a user who then retains the
/// volume. Returns the name of the PV.
async fn provision_and_retain_elsewhere(cluster: &TestCluster) -> String {
    let metadata = cluster.pvc("data")["metadata"].take();
    let name = format!("pvc-{}", metadata["uid"].as_str().unwrap());
    let spec = json!({
        "csi": {"driver": DRIVER_NAME, "volumeHandle": format!("vol-{name}")},
        "claimRef": metadata,
        "persistentVolumeReclaimPolicy": "Retain",
    });
    cluster.api.put(PVS, json!({"metadata": {"name": name}, "spec": spec}));
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    name
}

fn delete_pvc_and_pv(cluster: &TestCluster, pv_name: &str) {
    cluster.delete_pvc("data");
    cluster.api.delete(PVS, pv_name);
}

/// Provisions another PVC, and returns the number of CreateVolume and DeleteVolume calls that were
/// not for that PVC.
async fn calls_for_retained_volume(cluster: &TestCluster) -> [usize; 2] {
    cluster.create_pvc("marker", &[]);
    eventually("the later PVC is bound", || cluster.is_bound("marker")).await;
    cluster.let_controllers_react_to(PVS).await;
    [cluster.driver.call_count("CreateVolume") - 1, cluster.driver.call_count("DeleteVolume")]
}

#[tokio::test(start_paused = true)]
async fn a_late_list_of_pvcs_causes_no_call_for_a_retained_volume() {
    let mut calls = Vec::new();
    // The watch of PVs is on time, is late too, or begins only after the PV was deleted.
    for (late_lists, can_list_pvs) in [(&[PVCS][..], true), (&[PVCS, PVS], true), (&[PVCS], false)]
    {
        let mut cluster = start_shared_cluster(Provisioner).await;
        cluster.api.use_old_etcd();
        cluster.dialer = cluster.api.dialer_with_late_lists(late_lists, Duration::from_secs(2));
        if !can_list_pvs {
            cluster.api.forbid("GET persistentvolumes");
        }
        cluster.create_pvc("data", &[]);
        cluster.run_controllers();
        eventually("the PVCs are listed", || {
            cluster.api.request_count("GET persistentvolumeclaims") > 0
        })
        .await;
        delete_pvc_and_pv(&cluster, &provision_and_retain_elsewhere(&cluster).await);
        cluster.api.clear_faults();
        calls.push(calls_for_retained_volume(&cluster).await);
    }
    assert_eq!(calls, [[0, 0]; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_late_watch_of_pvcs_causes_no_call_for_a_retained_volume() {
    let cluster = start_shared_cluster(Provisioner).await;
    cluster.run_controllers();
    cluster.let_controllers_react_to(PVCS).await;
    cluster.api.stall_watches(Some(PVCS));
    cluster.create_pvc("data", &[]);
    let pending_version = cluster.pvc("data")["metadata"]["resourceVersion"].take();
    delete_pvc_and_pv(&cluster, &provision_and_retain_elsewhere(&cluster).await);
    cluster.let_controllers_react_to(PVS).await;
    cluster.api.send_stalled_changes_until(pending_version.as_str().unwrap().parse().unwrap());
    cluster.let_controllers_react_to(PVCS).await;
    cluster.api.stall_watches(None);
    assert_eq!(calls_for_retained_volume(&cluster).await, [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_pvc_that_is_reported_late_while_its_pv_is_bound_causes_no_call_for_a_retained_volume() {
    let cluster = start_shared_cluster(Provisioner).await;
    cluster.run_controllers();
    cluster.let_controllers_react_to(PVCS).await;
    cluster.api.stall_watches(Some(PVCS));
    cluster.create_pvc("data", &[]);
    let pending_version = cluster.pvc("data")["metadata"]["resourceVersion"].take();
    let pv_name = provision_and_retain_elsewhere(&cluster).await;
    cluster.let_controllers_react_to(PVS).await;
    cluster.api.send_stalled_changes_until(pending_version.as_str().unwrap().parse().unwrap());
    cluster.let_controllers_react_to(PVCS).await;
    delete_pvc_and_pv(&cluster, &pv_name);
    cluster.let_controllers_react_to(PVS).await;
    cluster.api.stall_watches(None);
    assert_eq!(calls_for_retained_volume(&cluster).await, [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_1000_pvcs_needs_only_the_pv_and_two_events_for_each_pvc() {
    const PVC_COUNT: usize = 1000;
    for is_pending_at_start in [true, false] {
        let mut cluster = start_shared_cluster(Provisioner).await;
        cluster.options.cluster = Some(ClusterOptions::default());
        if !is_pending_at_start {
            cluster.run_controllers();
            cluster.let_controllers_react_to(PVCS).await;
        }
        for number in 0..PVC_COUNT {
            cluster.create_pvc(&number.to_string(), &[]);
        }
        if is_pending_at_start {
            cluster.run_controllers();
        }
        eventually("all PVCs have a PV", || {
            cluster.api.request_count("POST persistentvolumes") == PVC_COUNT
        })
        .await;
        cluster.let_controllers_react_to(PVCS).await;
        let mut requests = cluster.api.single_object_requests();
        let total = requests.len();
        // Events are dropped if their queue is full.
        requests.retain(|request| !request.contains("/events"));
        println!("{total} requests, {} without events", requests.len());
        assert_eq!(requests.len(), PVC_COUNT, "{is_pending_at_start}");
        assert!(total <= 3 * PVC_COUNT + 1, "{total}");
    }
}
