//! Tests that a blocked object reports the cause, and is processed once the cause is fixed.

use csi_controllers::Controller;
use csi_identity::ControllerCapability;
use serde_json::json;
use tonic::Status;

use crate::shared_volumes::{self, attachment, start_with_attachment};
use crate::{TestCluster, eventually, expansion, snapshots};

#[tokio::test]
async fn a_missing_rbac_permission_causes_an_event_and_work_resumes_once_it_is_granted() {
    let claim = async || {
        let cluster = TestCluster::start().await;
        cluster.create_pvc("data", &[]);
        cluster
    };
    let released = async || {
        let cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
        let spec = json!({
            "csi": {"driver": crate::fake_driver::DRIVER_NAME, "volumeHandle": "old"},
            "claimRef": {"name": "gone"},
            "persistentVolumeReclaimPolicy": "Delete",
        });
        cluster.api.put("persistentvolumes", json!({"metadata": {"name": "old"}, "spec": spec}));
        cluster
    };
    let larger = async || {
        expansion::start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "2Gi")
            .await
    };
    let snapshot = async || snapshots::start_snapshotter(|_| {}).await;
    for (mut cluster, request, event, call) in [
        (claim().await, "GET persistentvolumeclaims", "ProvisioningFailed", "CreateVolume"),
        (claim().await, "GET storageclasses", "ProvisioningFailed", "CreateVolume"),
        (released().await, "GET volumeattachments", "VolumeFailedDelete", "DeleteVolume"),
        (released().await, "DELETE persistentvolumes", "VolumeFailedDelete", "DeleteVolume"),
        (
            larger().await,
            "PATCH persistentvolumeclaims",
            "VolumeResizeFailed",
            "ControllerExpandVolume",
        ),
        (snapshot().await, "GET volumesnapshotclasses", "SnapshotCreationFailed", "CreateSnapshot"),
        (
            start_with_attachment().await,
            "PATCH volumeattachments",
            "AttachmentFailed",
            "ControllerPublishVolume",
        ),
    ] {
        cluster.set_flags("--retry-interval-max=50ms");
        cluster.api.forbid(request);
        // The rest works without this right.
        cluster.api.forbid("GET volumegroupsnapshotcontents");
        cluster.run_controllers();
        cluster.wait_for_event(event, "API server: a fault").await;
        cluster.api.clear_faults();
        eventually(call, || cluster.driver.call_count(call) > 0).await;
    }
}

#[tokio::test]
async fn a_volume_attachment_shows_each_attach_or_detach_error_until_the_cause_is_fixed() {
    let mut cluster = start_with_attachment().await;
    cluster.set_flags("--retry-interval-max=200ms");
    let message = |field: &str| attachment(&cluster)["status"][field]["message"].to_string();
    let modes = |modes| json!({"spec": {"accessModes": modes}});
    cluster.api.patch(
        "persistentvolumes",
        "data",
        &modes(json!(["ReadWriteOnce", "ReadOnlyMany"])),
    );
    cluster.run_controllers();
    eventually("the modes", || message("attachError").contains("no access mode")).await;
    assert!(attachment(&cluster)["metadata"]["finalizers"].is_null());

    let secret = cluster.api.get("secrets", "attach").unwrap();
    cluster.api.patch("secrets", "attach", &json!({"data": {"key": "a2V5//6A"}}));
    cluster.api.patch("persistentvolumes", "data", &modes(json!(["ReadWriteOnce"])));
    eventually("the secret", || message("attachError").contains("not UTF-8")).await;

    cluster.driver.fail_next_calls([Status::permission_denied("x".repeat(1200))]);
    cluster.api.put("secrets", secret.clone());
    eventually("as much as fits", || message("attachError").contains("xx [...] xx")).await;
    eventually("it is attached", || attachment(&cluster)["status"]["attached"] == true).await;

    cluster.api.delete("secrets", "attach");
    cluster.api.delete("volumeattachments", "a");
    eventually("its name", || message("detachError").contains("secret default/attach")).await;
    assert!(cluster.driver.is_attached("data"));
    cluster.api.put("secrets", secret);
    eventually("it is detached", || !cluster.driver.is_attached("data")).await;
}
