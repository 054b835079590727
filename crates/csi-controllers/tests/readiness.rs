//! With `--gate-on-readiness`, a driver that is not ready gets no new work.

use csi_identity::{ControllerCapability, Readiness};

use crate::cluster::{attachment, start_with_attachment};
use crate::{Cluster, eventually, expansion, snapshots};

/// Only the end of the outage can end a backoff in time.
fn run_during_outage(cluster: &mut Cluster) {
    cluster.set("--gate-on-readiness --probe-interval=20ms --retry-interval-start=5m");
    cluster.driver.readiness.set("array", Readiness::NotReady("no route to it".into()));
    cluster.run_controllers();
}

#[tokio::test]
async fn work_waits_with_the_reason_and_goes_on_without_a_backoff() {
    let claim = Cluster::start().await;
    claim.create_claim("data", &[]);
    let expansion = expansion::start_with(&[ControllerCapability::ExpandVolume], "2Gi").await;
    for (mut cluster, event, call) in [
        (claim, "ProvisioningFailed", "CreateVolume"),
        (expansion, "VolumeResizeFailed", "ControllerExpandVolume"),
        (snapshots::start(|_| {}).await, "SnapshotCreationFailed", "CreateSnapshot"),
    ] {
        run_during_outage(&mut cluster);
        cluster.wait_for_event(event, "no route to it").await;
        assert_eq!(cluster.driver.count(call), 0);
        cluster.driver.readiness.set("array", Readiness::Ready);
        eventually(call, || cluster.driver.count(call) == 1).await;
    }
}

#[tokio::test]
async fn volumes_are_detached_but_not_attached() {
    let mut cluster = start_with_attachment().await;
    run_during_outage(&mut cluster);
    eventually("the reason", || attachment(&cluster).to_string().contains("no route to it")).await;
    assert_eq!(cluster.driver.count("ControllerPublishVolume"), 0);
    let earlier =
        serde_json::json!({"metadata": {"finalizers": ["external-attacher/disk-acme-io"]}});
    cluster.api.patch("volumeattachments", "a", &earlier);
    cluster.api.delete("volumeattachments", "a");
    eventually("it is detached", || cluster.driver.count("ControllerUnpublishVolume") == 1).await;
}

#[tokio::test]
async fn a_node_reports_no_free_space() {
    let mut cluster = Cluster::start().await;
    run_during_outage(&mut cluster);
    let has =
        |size| cluster.api.all("csistoragecapacities").iter().any(|it| it["capacity"] == size);
    eventually("no space", || has("0")).await;
    cluster.driver.readiness.set("array", Readiness::Ready);
    eventually("all space", || has("100Gi")).await;
}
