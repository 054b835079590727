//! Tests that a restart of the driver leaves no error in a status, at which a backup would fail.

use std::time::Duration;

use csi_identity::ControllerCapability::{ExpandVolume, ModifyVolume};
use csi_identity::{Endpoint, Readiness};
use serde_json::json;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt, copy, copy_bidirectional};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

use crate::expansion::start_resizer_with_capabilities;
use crate::fake_driver::DRIVER_NAME;
use crate::group_snapshots::start_with_group_snapshot;
use crate::replaced_objects::run_until_attached;
use crate::shared_volumes::{attachment, start_with_attachment};
use crate::snapshots::start_snapshotter;
use crate::{TestCluster, eventually};

/// Puts a relay between the controllers and the driver. Aborting the returned task looks like a
/// crash of the driver.
pub(crate) fn start_relay(cluster: &mut TestCluster) -> JoinHandle<()> {
    start_relay_with(cluster, |mut client, mut driver| async move {
        _ = copy_bidirectional(&mut client, &mut driver).await;
    })
}

/// Starts a relay that passes each connection to `forward`, together with one to the driver.
fn start_relay_with<F: Future<Output = ()> + Send + 'static>(
    cluster: &mut TestCluster,
    forward: fn(UnixStream, UnixStream) -> F,
) -> JoinHandle<()> {
    let driver_socket = cluster.directory.path().join("csi.sock");
    let socket = cluster.directory.path().join("relay.sock");
    _ = std::fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).unwrap();
    cluster.plugin_options.endpoint = Endpoint::from_path(&socket).unwrap();
    tokio::spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let (client, _) = listener.accept().await.unwrap();
            let driver = UnixStream::connect(&driver_socket).await.unwrap();
            connections.spawn(forward(client, driver));
        }
    })
}

/// Forwards a connection, and closes it before the first HTTP/2 frame with the ID of a snapshot.
async fn forward_until_snapshot_id(mut client: UnixStream, mut driver: UnixStream) {
    let (mut from_client, mut to_client) = client.split();
    let (mut from_driver, mut to_driver) = driver.split();
    let responses = async {
        loop {
            let mut header = [0; 9];
            from_driver.read_exact(&mut header).await?;
            let mut payload = vec![0; u16::from_be_bytes([header[1], header[2]]).into()];
            from_driver.read_exact(&mut payload).await?;
            if String::from_utf8_lossy(&payload).contains("id of snapshot") {
                return io::Result::Ok(());
            }
            to_client.write_all(&[&header[..], &payload].concat()).await?;
        }
    };
    tokio::select! {
        _ = copy(&mut from_client, &mut to_driver) => {}
        _ = responses => {}
    }
}

fn assert_no_status_had_an_error(cluster: &TestCluster, plural: &str) {
    for object in cluster.api.history(plural) {
        assert!(!object["status"].to_string().to_lowercase().contains("error"), "{object}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_driver_that_crashes_during_a_call_causes_only_an_event_and_is_called_again_when_ready() {
    let pvcs = "persistentvolumeclaims";
    let modification = start_resizer_with_capabilities(&[ModifyVolume], "1Gi").await;
    let class = json!({"metadata": {"name": "gold"}, "driverName": DRIVER_NAME});
    modification.api.put("volumeattributesclasses", class);
    modification.api.patch(pvcs, "data", &json!({"spec": {"volumeAttributesClassName": "gold"}}));
    let expansion = start_resizer_with_capabilities(&[ExpandVolume], "2Gi").await;
    let snapshot = start_snapshotter(|_| {}).await;
    let group = start_with_group_snapshot(json!({"volumeHandles": ["a"]})).await;
    let groups = "volumegroupsnapshotcontents";
    let attachment = start_with_attachment().await;
    for (mut cluster, method, plural, event) in [
        (snapshot, "CreateSnapshot", "volumesnapshotcontents", "SnapshotCreationFailed"),
        (group, "CreateVolumeGroupSnapshot", groups, "GroupSnapshotCreationFailed"),
        (attachment, "ControllerPublishVolume", "volumeattachments", "AttachmentFailed"),
        (expansion, "ControllerExpandVolume", pvcs, "VolumeResizeFailed"),
        (modification, "ControllerModifyVolume", pvcs, "VolumeModifyFailed"),
    ] {
        cluster.set_flags("--retry-interval-max=1s");
        let relay = start_relay(&mut cluster);
        cluster.driver.block_calls();
        cluster.run_controllers();
        eventually(method, || cluster.driver.call_count(method) == 1).await;
        relay.abort();
        cluster.wait_for_event(event, "UNAVAILABLE: connection lost").await;
        cluster.wait_for_event("ControllerHealth", "paused").await;

        cluster.driver.unblock_calls();
        cluster.driver.readiness.set("array", Readiness::waiting("logging in"));
        start_relay(&mut cluster);
        sleep(Duration::from_secs(30)).await;
        assert_eq!(cluster.driver.call_count(method), 1, "{method}");
        cluster.driver.readiness.set("array", Readiness::Ready);
        eventually(method, || cluster.driver.call_count(method) == 2).await;
        assert_no_status_had_an_error(&cluster, plural);
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_uploads_while_the_driver_restarts_never_shows_an_error() {
    let contents = "volumesnapshotcontents";
    for gate in ["", " --gate-on-readiness"] {
        let mut cluster = start_snapshotter(|_| {}).await;
        cluster.set_flags(&format!("--retry-interval-max=1s{gate}"));
        cluster.driver.edit_snapshot("snapshot-1", |snapshot| snapshot.ready_to_use = false);
        let relay = start_relay(&mut cluster);
        cluster.run_controllers();
        eventually("a poll", || cluster.driver.call_count("CreateSnapshot") > 1).await;
        relay.abort();
        sleep(Duration::from_secs(8)).await;
        cluster.driver.readiness.set("array", Readiness::waiting("logging in"));
        start_relay(&mut cluster);
        cluster.wait_for_event("ControllerHealth", "paused").await;
        sleep(Duration::from_secs(30)).await;
        cluster.driver.readiness.set("array", Readiness::Ready);
        cluster.driver.edit_snapshot("snapshot-1", |snapshot| snapshot.ready_to_use = true);
        let is_ready = || cluster.api.list(contents)[0]["status"]["readyToUse"] == true;
        eventually("the snapshot is ready", is_ready).await;
        assert_no_status_had_an_error(&cluster, contents);
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_after_the_headers_of_a_response_leaves_the_outcome_unknown() {
    let mut cluster = start_snapshotter(|_| {}).await;
    start_relay_with(&mut cluster, forward_until_snapshot_id);
    cluster.run_controllers();
    eventually("a retry", || cluster.driver.call_count("CreateSnapshot") > 1).await;
    let history = cluster.api.history("volumesnapshotcontents");
    let mut marks: Vec<_> =
        history.iter().map(|content| content.to_string().contains("being-created")).collect();
    marks.dedup();
    assert_eq!(marks, [false, true]);
    assert_no_status_had_an_error(&cluster, "volumesnapshotcontents");
}

#[tokio::test(start_paused = true)]
async fn a_reattach_that_a_crash_interrupts_is_repeated_by_the_next_leader() {
    let mut cluster = start_with_attachment().await;
    cluster.options.cluster.as_mut().unwrap().reconcile_sync = Duration::from_secs(1);
    let relay = start_relay(&mut cluster);
    let controllers = run_until_attached(&cluster).await;
    let outdated = json!({"status": {"attachmentMetadata": {"node": "outdated"}}});
    cluster.api.patch("volumeattachments", "a", &outdated);
    cluster.driver.block_calls();
    cluster.driver.detach_without_call("data");
    eventually("the reattach", || cluster.driver.call_count("ControllerPublishVolume") == 2).await;
    relay.abort();
    cluster.wait_for_event("ControllerHealth", "paused").await;
    controllers.abort();
    cluster.driver.attach_without_call("data", "id of node-1");
    cluster.driver.unblock_calls();
    start_relay(&mut cluster);
    cluster.run_controllers();
    let repaired = json!({"attached": true, "attachmentMetadata": {"node": "id of node-1"}});
    eventually("the new publish context", || attachment(&cluster)["status"] == repaired).await;
}
