//! Tests that a blocked object reports the cause, and is processed once the cause is fixed.

use csi_controllers::Controller;
use csi_identity::ControllerCapability;
use serde_json::json;
use tonic::Status;

use crate::shared_volumes::{self, attachment, start_with_attachment};
use crate::{TestCluster, eventually, expansion, snapshots};

#[tokio::test(start_paused = true)]
async fn each_controller_reports_a_missing_rbac_permission_in_an_event_and_continues_once_it_is_granted()
 {
    let with_new_pvc = async || {
        let cluster = TestCluster::start().await;
        cluster.create_pvc("data", &[]);
        cluster
    };
    let with_released_pv = async || {
        let cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
        let spec = json!({
            "csi": {"driver": crate::fake_driver::DRIVER_NAME, "volumeHandle": "old"},
            "claimRef": {"name": "gone"},
            "persistentVolumeReclaimPolicy": "Delete",
        });
        cluster.api.put("persistentvolumes", json!({"metadata": {"name": "old"}, "spec": spec}));
        cluster
    };
    let with_expansion = async || {
        expansion::start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "2Gi")
            .await
    };
    let with_snapshot = async || snapshots::start_snapshotter(|_| {}).await;
    for (mut cluster, request, event, call) in [
        (with_new_pvc().await, "GET persistentvolumeclaims", "ProvisioningFailed", "CreateVolume"),
        (with_new_pvc().await, "GET storageclasses", "ProvisioningFailed", "CreateVolume"),
        (with_released_pv().await, "GET volumeattachments", "VolumeFailedDelete", "DeleteVolume"),
        (
            with_released_pv().await,
            "DELETE persistentvolumes",
            "VolumeFailedDelete",
            "DeleteVolume",
        ),
        (
            with_expansion().await,
            "PATCH persistentvolumeclaims",
            "VolumeResizeFailed",
            "ControllerExpandVolume",
        ),
        (
            with_snapshot().await,
            "GET volumesnapshotclasses",
            "SnapshotCreationFailed",
            "CreateSnapshot",
        ),
        (
            start_with_attachment().await,
            "PATCH volumeattachments",
            "AttachmentFailed",
            "ControllerPublishVolume",
        ),
    ] {
        cluster.set_flags("--retry-interval-max=50ms");
        cluster.api.forbid(request);
        // A streamed list would need only the permission to watch.
        match request {
            "GET storageclasses" => cluster.api.forbid("WATCH storageclasses"),
            "GET volumeattachments" => cluster.api.forbid("WATCH volumeattachments"),
            _ => {}
        }
        // A missing permission for group snapshots must not block any other work.
        if call == "CreateSnapshot" {
            cluster.api.forbid("GET volumegroupsnapshotcontents");
        }
        cluster.run_controllers();
        cluster.wait_for_event(event, "API server: a fault").await;
        cluster.api.clear_faults();
        eventually(call, || cluster.driver.call_count(call) > 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_attachment_shows_each_attach_or_detach_error_until_the_cause_is_fixed() {
    let mut cluster = start_with_attachment().await;
    cluster.set_flags("--retry-interval-max=200ms");
    let error_message = |field: &str| attachment(&cluster)["status"][field]["message"].to_string();
    let access_modes = |modes| json!({"spec": {"accessModes": modes}});
    cluster.api.patch(
        "persistentvolumes",
        "data",
        &access_modes(json!(["ReadWriteOnce", "ReadOnlyMany"])),
    );
    cluster.run_controllers();
    eventually("the error names the access modes", || {
        error_message("attachError").contains("no access mode")
    })
    .await;
    assert!(attachment(&cluster)["metadata"]["finalizers"].is_null());

    let secret = cluster.api.get("secrets", "attach").unwrap();
    cluster.api.patch("secrets", "attach", &json!({"data": {"key": "a2V5//6A"}}));
    cluster.api.patch("persistentvolumes", "data", &access_modes(json!(["ReadWriteOnce"])));
    eventually("the error names the invalid secret", || {
        error_message("attachError").contains("not UTF-8")
    })
    .await;

    cluster.driver.fail_next_calls([Status::permission_denied("x".repeat(1200))]);
    cluster.api.put("secrets", secret.clone());
    eventually("the long error is shortened", || {
        error_message("attachError").contains("xx [...] xx")
    })
    .await;
    eventually("the volume is attached", || attachment(&cluster)["status"]["attached"] == true)
        .await;

    cluster.api.delete("secrets", "attach");
    cluster.api.delete("volumeattachments", "a");
    eventually("the error names the missing Secret", || {
        error_message("detachError").contains("secret default/attach")
    })
    .await;
    assert!(cluster.driver.is_attached("data"));
    cluster.api.put("secrets", secret);
    eventually("the volume is detached", || !cluster.driver.is_attached("data")).await;
}
