//! Tests how the controllers recover when the API server, a gateway or a watch fails.

use std::time::Duration;

use csi_controllers::Controller;
use serde_json::json;
use tokio::time::sleep;
use tonic::Status;

use crate::fake_api_server::InjectedFault;
use crate::shared_volumes::{self, attachment, start_with_attachment};
use crate::{TestCluster, captured_log, eventually};

/// Returns a fault for the fake API server that makes every matching request fail with the HTTP
/// code `status`. `request` is a verb and a resource, such as `GET persistentvolumes`.
fn permanent_fault(request: &'static str, status: u16) -> InjectedFault {
    InjectedFault { request, status, times: usize::MAX, applies_request: false }
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_deleted_even_if_a_proxy_briefly_returns_a_false_404_for_its_pv() {
    let cluster = TestCluster::start().await;
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    cluster
        .api
        .inject_fault(InjectedFault { times: 2, ..permanent_fault("GET persistentvolumes", 404) });
    cluster.delete_pvc_and_wait("data").await;
}

#[tokio::test(start_paused = true)]
async fn provisioning_and_deletion_work_if_the_api_server_refuses_watches_from_resource_version_0()
{
    let cluster = TestCluster::start().await;
    cluster.api.use_old_etcd();
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    cluster.delete_pvc_and_wait("data").await;
}

#[tokio::test(start_paused = true)]
async fn a_periodic_resync_finds_and_provisions_a_pvc_that_a_stalled_watch_has_missed() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.set_flags("--resync=1s");
    cluster.api.stall_watches(Some("persistentvolumeclaims"));
    cluster.run_controllers();
    eventually("the watch starts", || {
        cluster.api.request_count("WATCH persistentvolumeclaims") > 0
    })
    .await;
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
}

#[tokio::test(start_paused = true)]
async fn provisioning_continues_after_an_etcd_restore_rewinds_the_resource_version() {
    let cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.run_controllers();
    for number in 0..100 {
        cluster.api.put("configmaps", json!({"metadata": {"name": number.to_string()}}));
    }
    cluster.create_pvc("before", &[]);
    eventually("the PVC is bound", || cluster.is_bound("before")).await;
    cluster.api.inject_fault(InjectedFault {
        times: 1,
        ..permanent_fault("WATCH persistentvolumeclaims", 502)
    });
    cluster.api.rewind_resource_version(10);
    cluster.create_pvc("after", &[]);
    eventually("the PVC is bound", || cluster.is_bound("after")).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_pvc_watch_keeps_failing_releases_its_lease_and_fails_its_health_check() {
    const HEALTH_PATH: &str = "/healthz/leader-election";
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.options.cluster.as_mut().unwrap().leader_election = true;
    cluster.set_flags("--leader-election-lease-duration=6s --leader-election-renew-deadline=5s");
    cluster.api.inject_fault(permanent_fault("WATCH persistentvolumeclaims", 502));
    let agent = cluster.run_with_agent().await;
    let holder =
        || cluster.api.get("leases", "disk-acme-io").unwrap()["spec"]["holderIdentity"].take();
    let failing_metric =
        r#"failing_seconds{controller="provisioner",resource="persistentvolumeclaims"} 2"#;
    sleep(Duration::from_secs(15)).await;
    assert!(agent.get(HEALTH_PATH).await.contains(" 200 ") && holder() != "");
    // The pattern matches all values from 20 to 29 s.
    agent.wait_for("/metrics", failing_metric).await;

    eventually("the Lease is free", || holder() == "").await;
    agent
        .wait_for(HEALTH_PATH, "the provisioner is stuck: persistentvolumeclaims: API server")
        .await;
    agent.wait_for("/metrics", r#"csi_controller_stuck{controller="provisioner"} 1"#).await;
    assert!(agent.get("/livez").await.contains(" 200 "));

    cluster.api.clear_faults();
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    agent.wait_for(HEALTH_PATH, " 200 ").await;
}

#[tokio::test(start_paused = true)]
async fn an_attached_volume_is_not_deleted_even_if_the_watch_has_missed_its_volume_attachment() {
    let cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    let agent = cluster.run_with_agent().await;
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    eventually("the watch starts", || cluster.api.request_count("WATCH volumeattachments") > 0)
        .await;
    cluster.api.stall_watches(Some("volumeattachments"));
    let source = json!({"persistentVolumeName": cluster.pvc("data")["spec"]["volumeName"]});
    let spec = json!({"source": source});
    cluster.api.put("volumeattachments", json!({"metadata": {"name": "a"}, "spec": spec}));
    cluster.delete_pvc("data");
    agent.wait_for("/metrics", r#"waiting{controller="deletion""#).await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
    cluster.api.delete("volumeattachments", "a");
    cluster.api.stall_watches(None);
    eventually("the volume is deleted", || cluster.driver.volume_ids().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn editing_a_volume_attachments_annotations_but_not_its_status_retries_a_failed_attach_at_once()
 {
    let mut cluster = start_with_attachment().await;
    cluster.set_flags("--retry-interval-start=5m");
    cluster.driver.fail_next_calls([Status::internal("wrong password")]);
    cluster.run_controllers();
    eventually("the attach fails", || !attachment(&cluster)["status"]["attachError"].is_null())
        .await;
    cluster.api.patch("volumeattachments", "a", &json!({"status": {"attached": false}}));
    cluster.let_controllers_react_to("volumeattachments").await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(cluster.driver.call_count("ControllerPublishVolume"), 1);
    let edit = json!({"metadata": {"annotations": {"example.com/retry": "now"}}});
    cluster.api.patch("volumeattachments", "a", &edit);
    eventually("the volume is attached", || cluster.driver.is_attached("data")).await;
}

#[tokio::test(start_paused = true)]
async fn editing_a_pvc_makes_the_provisioner_retry_a_failed_create_volume_at_once() {
    let mut cluster = TestCluster::start().await;
    cluster.set_flags("--retry-interval-start=5m");
    cluster.driver.fail_next_calls([Status::internal("wrong password")]);
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    cluster.wait_for_event("ProvisioningFailed", "wrong password").await;
    let edit = json!({"metadata": {"labels": {"retry": "now"}}});
    cluster.api.patch("persistentvolumeclaims", "data", &edit);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_event_is_logged_as_a_warning_unless_its_namespace_is_being_deleted() {
    for is_terminating in [true, false] {
        let mut cluster = TestCluster::start().await;
        if is_terminating {
            cluster.dialer = cluster.api.terminating_namespace_dialer();
        } else {
            cluster.api.forbid("POST events");
        }
        cluster.run_controllers();
        cluster.create_pvc("data", &[]);
        eventually("events are sent", || cluster.api.request_count("POST events") >= 2).await;
        assert_eq!(captured_log::count("cannot write events"), usize::from(!is_terminating));
    }
}
