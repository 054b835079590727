//! Tests how the snapshotter creates, imports and deletes the snapshots of VolumeSnapshotContents.

use csi_controllers::Controller;
use serde_json::{Value, json};
use tonic::Status;

use crate::fake_api_server::InjectedFault;
use crate::{TestCluster, crash_at_each_request, eventually, fake_driver};

const CONTENTS: &str = "volumesnapshotcontents";
const FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// The label of a VolumeSnapshotContent that names the node whose snapshotter is responsible.
const MANAGED_BY_LABEL: &str = "snapshot.storage.kubernetes.io/managed-by";
/// The key of the annotation and label that a VolumeSnapshotContent has while the outcome of
/// CreateSnapshot is unknown.
const BEING_CREATED_KEY: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-created";

/// Returns a cluster that is configured for the snapshotter, and has the VolumeSnapshotContent
/// `monday` as the snapshot-controller creates it.
///
/// `edit_content` can change the VolumeSnapshotContent before it is stored.
pub(crate) async fn start_snapshotter(edit_content: impl FnOnce(&mut Value)) -> TestCluster {
    let mut cluster = TestCluster::start().await;
    cluster.options.controllers = vec![Controller::Snapshotter];
    cluster.api.put("volumesnapshotclasses", json!({"metadata": {"name": "disk"}}));
    let mut content = json!({
        "metadata": {
            "name": "monday",
            "labels": {MANAGED_BY_LABEL: "node-1"},
            // The snapshot-controller adds its finalizer a moment later.
            "finalizers": [],
            "annotations": {},
        },
        "spec": {
            "deletionPolicy": "Delete",
            "driver": fake_driver::DRIVER_NAME,
            "source": {"volumeHandle": "volume"},
            "volumeSnapshotClassName": "disk",
            "volumeSnapshotRef": {"namespace": "default", "name": "monday", "uid": "1"},
        },
    });
    edit_content(&mut content);
    cluster.api.put(CONTENTS, content);
    cluster
}

/// Returns the VolumeSnapshotContent `monday`, or JSON null if that object does not exist.
fn content(cluster: &TestCluster) -> Value {
    cluster.api.get(CONTENTS, "monday").unwrap_or_default()
}

/// Returns whether the VolumeSnapshotContent `monday` is ready to use and has no annotations left.
fn is_ready(cluster: &TestCluster) -> bool {
    let content = content(cluster);
    content["status"]["readyToUse"] == true && content["metadata"]["annotations"] == json!({})
}

/// Deletes the VolumeSnapshotContent as the snapshot-controller does when a user deletes the
/// VolumeSnapshot.
fn delete_snapshot(cluster: &TestCluster) {
    let annotation = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";
    let metadata = json!({
        "deletionTimestamp": "2026-01-02T03:04:05Z",
        "annotations": {annotation: "yes"},
    });
    cluster.api.patch(CONTENTS, "monday", &json!({"metadata": metadata}));
}

#[tokio::test(start_paused = true)]
async fn creating_or_deleting_a_snapshot_finishes_even_if_the_snapshotter_crashes_at_any_api_request()
 {
    crash_at_each_request(
        async || start_snapshotter(|_| {}).await,
        |cluster| {
            assert!(cluster.driver.snapshot_names().len() <= 1);
            is_ready(cluster) && content(cluster)["status"]["snapshotHandle"] == "id of snapshot-1"
        },
    )
    .await;

    let prepare_deletion = async || {
        let cluster = start_snapshotter(|_| {}).await;
        let controllers = cluster.run_controllers();
        eventually("the snapshot is ready", || is_ready(&cluster)).await;
        controllers.abort();
        delete_snapshot(&cluster);
        cluster
    };
    crash_at_each_request(prepare_deletion, |cluster| {
        content(cluster).is_null() && cluster.driver.snapshot_names().is_empty()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn deleting_a_snapshot_whose_creation_timed_out_leaks_no_snapshot() {
    let cluster = start_snapshotter(|_| {}).await;
    cluster
        .driver
        .fail_next_calls([Status::deadline_exceeded("slow"), Status::unavailable("stopped")]);
    cluster.run_controllers();
    let error_message = || content(&cluster)["status"]["error"]["message"].clone();
    eventually("the status shows the error", || error_message() == "DEADLINE_EXCEEDED: slow").await;
    assert_eq!(content(&cluster)["metadata"]["annotations"][BEING_CREATED_KEY], "yes");

    delete_snapshot(&cluster);
    eventually("the VolumeSnapshotContent is deleted", || content(&cluster).is_null()).await;
    assert_eq!(cluster.driver.snapshot_names(), [""; 0]);
    assert_eq!(
        (cluster.driver.call_count("CreateSnapshot"), cluster.driver.call_count("DeleteSnapshot")),
        (3, 1)
    );
}

#[tokio::test(start_paused = true)]
async fn a_pre_provisioned_snapshot_is_managed_only_by_the_node_whose_driver_has_the_snapshot() {
    let import = |id: &'static str| {
        move |content: &mut Value| {
            content["metadata"]["labels"] = json!({});
            content["spec"]["source"] = json!({"snapshotHandle": id});
        }
    };
    let prepare_local_snapshot = async || {
        let cluster = start_snapshotter(import("id of old")).await;
        for name in ["older", "old"] {
            cluster.driver.add_snapshot(name);
        }
        cluster
    };
    crash_at_each_request(prepare_local_snapshot, |cluster| {
        let content = content(cluster);
        is_ready(cluster)
            && content["metadata"]["labels"][MANAGED_BY_LABEL] == "node-1"
            && content["status"]["snapshotHandle"] == "id of old"
    })
    .await;

    let cluster = start_snapshotter(import("on another node")).await;
    cluster.driver.add_snapshot("old");
    let before = content(&cluster);
    cluster.run_controllers();
    // The second VolumeSnapshotContent belongs to this node. Once it is ready, the snapshotter has
    // also processed the first one.
    let mut other = before.clone();
    other["metadata"] = json!({"name": "tuesday"});
    other["spec"]["source"] = json!({"snapshotHandle": "id of old"});
    cluster.api.put(CONTENTS, other);
    let is_ready = |name| cluster.api.get(CONTENTS, name).unwrap()["status"]["readyToUse"] == true;
    eventually("the second snapshot is ready", || is_ready("tuesday")).await;
    cluster.let_controllers_react_to(CONTENTS).await;
    assert_eq!(content(&cluster), before);
}

/// The `managed-by` label can be missing, because the snapshot-controller sets it only if it runs
/// with `--enable-distributed-snapshotting`.
#[tokio::test(start_paused = true)]
async fn a_snapshot_without_a_managed_by_label_is_created_on_the_node_that_has_its_source_volume() {
    let cluster = start_snapshotter(|content| content["metadata"]["labels"] = json!({})).await;
    let before = content(&cluster);
    cluster.run_controllers();
    let are_watches_running = || cluster.api.request_count("WATCH volumesnapshotcontents") == 2;
    eventually("the watches run", are_watches_running).await;
    cluster.let_controllers_react_to(CONTENTS).await;
    assert_eq!(content(&cluster), before);

    let on_node = json!({"key": fake_driver::TOPOLOGY_KEY, "operator": "In", "values": ["node-1"]});
    let pv = json!({
        "metadata": {
            "name": "volume",
            "labels": {
                "csi.storage.k8s.io/drivername": fake_driver::DRIVER_NAME,
                "csi.storage.k8s.io/managed-by": "external-provisioner-node-1",
            },
        },
        "spec": {
            "claimRef": {"name": "data"},
            "csi": {"driver": fake_driver::DRIVER_NAME, "volumeHandle": "volume"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        },
    });
    cluster.api.put("persistentvolumes", pv);
    let is_ready = || content(&cluster)["status"]["readyToUse"] == true;
    eventually("the snapshot is ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_does_not_label_a_snapshot_as_its_own_if_the_pv_of_the_source_volume_was_deleted() {
    let cluster = start_snapshotter(|content| content["metadata"]["labels"] = json!({})).await;
    let on_node = json!({"key": fake_driver::TOPOLOGY_KEY, "operator": "In", "values": ["node-1"]});
    let put_pv = |name: &str| {
        let spec = json!({
            "csi": {"driver": fake_driver::DRIVER_NAME, "volumeHandle": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        });
        cluster.api.put("persistentvolumes", json!({"metadata": {"name": name}, "spec": spec}));
    };
    let put_content = |name: &str| {
        let mut other = content(&cluster);
        other["metadata"] = json!({"name": name});
        other["spec"]["source"] = json!({"volumeHandle": name});
        cluster.api.put(CONTENTS, other);
    };
    let is_adopted =
        |name| !cluster.api.get(CONTENTS, name).unwrap()["metadata"]["labels"].is_null();
    cluster.run_controllers();
    eventually("the watches run", || cluster.api.request_count("WATCH persistentvolumes") == 1)
        .await;
    for name in ["gone", "first", "second"] {
        put_pv(name);
    }
    put_content("first");
    eventually("the node knows its volumes", || is_adopted("first")).await;

    cluster.api.delete("persistentvolumes", "gone");
    cluster.let_controllers_react_to("persistentvolumes").await;
    for name in ["gone", "second"] {
        put_content(name);
    }
    let is_ready = || cluster.api.get(CONTENTS, "second").unwrap()["status"]["readyToUse"] == true;
    eventually("the later snapshot is ready", is_ready).await;
    cluster.let_controllers_react_to(CONTENTS).await;
    // The node checks an unlabelled VolumeSnapshotContent again within this time.
    tokio::time::sleep(std::time::Duration::from_secs(80)).await;
    assert!(!is_adopted("gone"));
}

#[tokio::test(start_paused = true)]
async fn delete_snapshot_is_not_called_for_a_pre_provisioned_snapshot_that_belongs_to_a_group_snapshot()
 {
    let cluster = start_snapshotter(|content| {
        // The driver returns this snapshot with a differently spelled ID, `id of old`.
        content["spec"]["source"] = json!({"snapshotHandle": "old"});
        content["metadata"]["finalizers"] = json!([FINALIZER]);
    })
    .await;
    cluster.driver.add_snapshot("old");
    cluster.driver.add_snapshot_to_group("old");
    cluster.run_controllers();
    eventually("the snapshot is ready", || is_ready(&cluster)).await;
    assert_eq!(content(&cluster)["status"]["snapshotHandle"], "old");
    delete_snapshot(&cluster);
    eventually("the VolumeSnapshotContent is deleted", || content(&cluster).is_null()).await;
    assert_eq!(cluster.driver.call_count("DeleteSnapshot"), 0);
    cluster.wait_for_event("PossibleLeak", "snapshot old belongs to a group snapshot").await;
}

#[tokio::test(start_paused = true)]
async fn the_snapshotter_stops_retrying_until_a_user_edit_if_a_repeated_create_snapshot_returns_a_new_id()
 {
    let mut cluster = start_snapshotter(|content| {
        content["metadata"]["labels"][BEING_CREATED_KEY] = json!("yes");
        content["status"] = json!({"snapshotHandle": "lost", "readyToUse": false});
    })
    .await;
    cluster.set_flags("--retry-interval-start=1ms --retry-interval-max=1ms");
    cluster.run_controllers();
    cluster.wait_for_event("SnapshotCreationFailed", "snapshot lost, got id of snapshot-1").await;
    assert_eq!(content(&cluster)["status"]["readyToUse"], false);
    cluster.let_controllers_react_to(CONTENTS).await;
    assert_eq!(cluster.driver.call_count("CreateSnapshot"), 1);
    cluster.api.patch(CONTENTS, "monday", &json!({"metadata": {"labels": {"retry": "1"}}}));
    eventually("CreateSnapshot is retried", || cluster.driver.call_count("CreateSnapshot") > 1)
        .await;
    delete_snapshot(&cluster);
    eventually("the VolumeSnapshotContent is deleted", || content(&cluster).is_null()).await;
    assert_eq!(cluster.driver.call_count("CreateSnapshot"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_update_of_a_snapshot_status_is_retried_without_calling_create_snapshot_again() {
    let mut cluster = start_snapshotter(|_| {}).await;
    cluster.set_flags("--retry-interval-start=10ms");
    cluster.driver.block_calls();
    cluster.run_controllers();
    eventually("the call has begun", || cluster.driver.call_count("CreateSnapshot") == 1).await;
    let request = "PATCH volumesnapshotcontents";
    let fault = InjectedFault { request, status: 403, times: 4, applies_request: false };
    cluster.api.inject_fault(fault);
    cluster.driver.unblock_calls();
    eventually("the snapshot is ready", || is_ready(&cluster)).await;
    assert_eq!(cluster.driver.call_count("CreateSnapshot"), 1);
}

#[tokio::test(start_paused = true)]
async fn an_unready_snapshot_is_polled_and_gets_its_size_and_time_later() {
    let cluster = start_snapshotter(|_| {}).await;
    cluster.driver.edit_snapshot("snapshot-1", |snapshot| {
        snapshot.ready_to_use = false;
        snapshot.size_bytes = 0;
    });
    cluster.run_controllers();
    cluster.let_controllers_react_to(CONTENTS).await;
    let unready = json!({"snapshotHandle": "id of snapshot-1", "readyToUse": false});
    assert_eq!(content(&cluster)["status"], unready);
    cluster.driver.edit_snapshot("snapshot-1", |snapshot| {
        snapshot.ready_to_use = true;
        snapshot.size_bytes = 7;
    });
    eventually("the snapshot is ready", || is_ready(&cluster)).await;
    assert_eq!(content(&cluster)["status"]["restoreSize"], 7);
    assert!(content(&cluster)["status"]["creationTime"].is_number());
}

#[tokio::test(start_paused = true)]
async fn a_pre_provisioned_snapshot_is_deleted_only_with_its_volume_snapshot() {
    let cluster = start_snapshotter(|content| {
        content["spec"]["source"] = json!({"snapshotHandle": "id of old"});
        content["metadata"]["finalizers"] = json!([FINALIZER, "acme.io/backup"]);
    })
    .await;
    cluster.driver.add_snapshot("old");
    cluster.run_controllers();
    eventually("the snapshot is ready", || is_ready(&cluster)).await;
    cluster.api.delete(CONTENTS, "monday");
    cluster.let_controllers_react_to(CONTENTS).await;
    assert_eq!(cluster.driver.snapshot_names(), ["old"]);
    delete_snapshot(&cluster);
    eventually("the status is cleared", || content(&cluster)["status"] == json!({})).await;
    assert!(cluster.driver.snapshot_names().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_refused_deletion_is_retried_unless_the_snapshot_is_in_a_group() {
    for (is_member, calls) in [(true, 1), (false, 2)] {
        let cluster = start_snapshotter(|_| {}).await;
        cluster.run_controllers();
        eventually("the snapshot is ready", || is_ready(&cluster)).await;
        if is_member {
            cluster.driver.add_snapshot_to_group("snapshot-1");
        }
        cluster.driver.fail_next_calls([Status::invalid_argument("cannot delete")]);
        delete_snapshot(&cluster);
        eventually("the VolumeSnapshotContent is deleted", || content(&cluster).is_null()).await;
        assert_eq!(cluster.driver.call_count("DeleteSnapshot"), calls);
    }
}

#[tokio::test(start_paused = true)]
async fn a_local_snapshot_refreshes_the_capacity() {
    let mut cluster = start_snapshotter(|_| {}).await;
    cluster.options.controllers.push(Controller::Provisioner);
    cluster.driver.block_calls();
    cluster.run_controllers();
    cluster.let_controllers_react_to(CONTENTS).await;
    let calls_before = cluster.driver.call_count("GetCapacity");
    cluster.driver.unblock_calls();
    cluster.let_controllers_react_to(CONTENTS).await;
    assert!(cluster.driver.call_count("GetCapacity") > calls_before);
}

#[tokio::test(start_paused = true)]
async fn a_driver_without_snapshots_causes_a_clear_error() {
    let name = fake_driver::DRIVER_WITHOUT_PROVISIONING;
    let mut cluster = start_snapshotter(|content| content["spec"]["driver"] = json!(name)).await;
    cluster.manage_all_nodes();
    cluster.replace_driver(name, &[]).await;
    cluster.run_controllers();
    cluster.wait_for_event("SnapshotCreationFailed", "does not support snapshots").await;
}

/// Velero deletes a backup by importing each snapshot with its old annotations.
#[tokio::test(start_paused = true)]
async fn an_imported_snapshot_with_a_copied_group_annotation_is_deleted() {
    let cluster = start_snapshotter(|content| {
        content["spec"]["source"] = json!({"snapshotHandle": "id of old"});
        content["metadata"]["finalizers"] = json!([FINALIZER]);
        content["metadata"]["annotations"] =
            json!({"groupsnapshot.storage.k8s.io/volumeGroupSnapshotHandle": "group"});
    })
    .await;
    cluster.driver.add_snapshot("old");
    cluster.run_controllers();
    eventually("the import is ready", || content(&cluster)["status"]["readyToUse"] == true).await;
    delete_snapshot(&cluster);
    eventually("the VolumeSnapshotContent is deleted", || content(&cluster).is_null()).await;
    assert_eq!(cluster.driver.snapshot_names(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_timeout_has_the_usual_code_in_the_metrics_and_the_usual_words_in_the_status() {
    let mut cluster = start_snapshotter(|_| {}).await;
    cluster.settings.timeout = Some(std::time::Duration::from_secs(2));
    cluster.driver.block_calls();
    let agent = cluster.run_with_agent().await;
    agent.wait_for("/metrics", r#"/CreateSnapshot",grpc_status_code="DeadlineExceeded"}"#).await;
    let error = || content(&cluster)["status"]["error"].to_string();
    eventually("the status shows the timeout", || error().contains("timed out after 2s")).await;
}

/// Returns a cluster with an import that is ready, but lacks the label of a member.
async fn start_with_annotated_import() -> TestCluster {
    start_snapshotter(|content| {
        content["spec"]["source"] = json!({"snapshotHandle": "id of old"});
        content["status"] = json!({"snapshotHandle": "id of old", "readyToUse": true});
        content["metadata"]["finalizers"] = json!([FINALIZER]);
        content["metadata"]["annotations"] =
            json!({"groupsnapshot.storage.k8s.io/volumeGroupSnapshotHandle": "group"});
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn a_ready_import_with_a_group_annotation_is_deleted_if_the_driver_returns_not_found() {
    let cluster = start_with_annotated_import().await;
    cluster.driver.fail_next_calls([Status::not_found("cannot list")]);
    delete_snapshot(&cluster);
    cluster.run_controllers();
    eventually("the VolumeSnapshotContent is deleted", || content(&cluster).is_null()).await;
    assert_eq!(cluster.event_messages("SnapshotDeleteError"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_ready_import_with_a_group_annotation_stays_if_the_driver_reports_its_group() {
    let cluster = start_with_annotated_import().await;
    cluster.driver.fail_next_calls([Status::internal("cannot list")]);
    cluster.driver.add_snapshot("old");
    cluster.driver.add_snapshot_to_group("old");
    delete_snapshot(&cluster);
    cluster.run_controllers();
    eventually("the VolumeSnapshotContent is deleted", || content(&cluster).is_null()).await;
    assert_eq!(cluster.driver.snapshot_names(), ["old"]);
    cluster.wait_for_event("PossibleLeak", "belongs to a group snapshot").await;
}

#[tokio::test(start_paused = true)]
async fn a_lasting_conflict_is_reported_with_the_usual_words() {
    let cluster = start_snapshotter(|content| {
        content["metadata"]["finalizers"] = json!([FINALIZER]);
    })
    .await;
    cluster.api.inject_fault(InjectedFault {
        request: "PATCH volumesnapshotcontents",
        status: 409,
        times: usize::MAX,
        applies_request: false,
    });
    cluster.run_controllers();
    cluster.wait_for_event("SnapshotCreationFailed", "the object has been modified").await;
}
