//! Tests how the snapshotter creates and deletes group snapshots, which cover several volumes at
//! once.

use csi_controllers::Controller;
use serde_json::{Value, json};
use tonic::Status;

use crate::fake_api_server::NotFoundForm;
use crate::{TestCluster, crash_at_each_request, eventually, fake_driver, shared_volumes};

const CONTENTS: &str = "volumegroupsnapshotcontents";

/// Returns the full key of an annotation or finalizer of the group snapshot API.
fn group_snapshot_key(name: &str) -> String {
    format!("groupsnapshot.storage.kubernetes.io/{name}")
}

/// Returns a cluster that is configured for the snapshotter, and has the VolumeGroupSnapshotContent
/// `monday` with the given `spec.source`.
pub(crate) async fn start_with_group_snapshot(source: Value) -> TestCluster {
    let cluster = shared_volumes::start_shared_cluster(Controller::Snapshotter).await;
    let secret_key = |part| format!("csi.storage.k8s.io/group-snapshotter-get-secret-{part}");
    let parameters = json!({secret_key("name"): "attach", secret_key("namespace"): "default"});
    let class = json!({"metadata": {"name": "disk"}, "parameters": parameters});
    cluster.api.put("volumegroupsnapshotclasses", class);
    let content = json!({
        "metadata": {
            "name": "monday",
            "finalizers": [group_snapshot_key("volumegroupsnapshotcontent-bound-protection")],
            "annotations": {
                group_snapshot_key("deletion-secret-name"): "data",
                group_snapshot_key("deletion-secret-namespace"): "default",
            },
        },
        "spec": {
            "deletionPolicy": "Delete",
            "driver": fake_driver::DRIVER_NAME,
            "source": source,
            "volumeGroupSnapshotClassName": "disk",
            "volumeGroupSnapshotRef": {"namespace": "default", "name": "monday", "uid": "1"},
        },
    });
    cluster.api.put(CONTENTS, content);
    cluster
}

/// Returns the status of the cluster's only VolumeGroupSnapshotContent.
fn content_status(cluster: &TestCluster) -> Value {
    cluster.api.list(CONTENTS)[0]["status"].clone()
}

/// Deletes the VolumeGroupSnapshotContent as the snapshot-controller does when a user deletes the
/// VolumeGroupSnapshot.
fn delete_group_snapshot(cluster: &TestCluster) {
    let annotations = json!({group_snapshot_key("volumegroupsnapshot-being-deleted"): "yes"});
    cluster.api.patch(CONTENTS, "monday", &json!({"metadata": {"annotations": annotations}}));
    cluster.api.delete(CONTENTS, "monday");
}

#[tokio::test(start_paused = true)]
async fn a_group_snapshot_becomes_ready_even_if_the_snapshotter_crashes_at_any_api_request() {
    crash_at_each_request(
        async || start_with_group_snapshot(json!({"volumeHandles": ["a", "b"]})).await,
        |cluster| {
            let status = content_status(cluster);
            status["readyToUse"] == true
                && status["creationTime"].is_string()
                && status["volumeGroupSnapshotHandle"] == "groupsnapshot-1"
                && status["volumeSnapshotInfoList"][1]["snapshotHandle"] == "id of b"
        },
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn deleting_a_group_snapshot_whose_creation_timed_out_leaks_no_snapshots() {
    let cluster = start_with_group_snapshot(json!({"volumeHandles": ["a", "b"]})).await;
    cluster.driver.fail_next_calls([Status::deadline_exceeded("slow")]);
    cluster.run_controllers();
    cluster.wait_for_event("GroupSnapshotCreationFailed", "slow").await;
    delete_group_snapshot(&cluster);
    eventually("the VolumeGroupSnapshotContent is deleted", || {
        cluster.api.list(CONTENTS).is_empty()
    })
    .await;
    assert_eq!(cluster.driver.snapshot_names(), [""; 0]);
    assert_eq!(cluster.driver.last_secrets()["password"], "secret");
}

#[tokio::test(start_paused = true)]
async fn a_group_snapshot_is_taken_with_v1beta2_if_the_cluster_has_no_v1() {
    for form in NotFoundForm::ALL {
        let cluster = start_with_group_snapshot(json!({"volumeHandles": ["a", "b"]})).await;
        cluster.api.set_not_found_form(form);
        cluster.api.remove_api("groupsnapshot.storage.k8s.io/v1");
        cluster.run_controllers();
        let is_ready = || content_status(&cluster)["readyToUse"] == true;
        eventually(&format!("the group snapshot is ready with {form:?}"), is_ready).await;
    }
}

#[tokio::test(start_paused = true)]
async fn deleting_a_pre_provisioned_group_snapshot_waits_until_its_deletion_secret_exists() {
    let handles = json!({"volumeGroupSnapshotHandle": "old", "volumeSnapshotHandles": ["id of a"]});
    let cluster = start_with_group_snapshot(json!({"groupSnapshotHandles": handles})).await;
    // The cluster has only the older version of the API.
    cluster.api.remove_api("groupsnapshot.storage.k8s.io/v1");
    cluster.driver.add_snapshot("a");
    cluster.run_controllers();
    eventually("the group snapshot is ready", || {
        content_status(&cluster)["volumeGroupSnapshotHandle"] == "old"
    })
    .await;
    assert_eq!(
        (&*cluster.driver.last_request_value("snapshot_ids"), cluster.driver.last_secrets().len()),
        ("id of a", 1)
    );

    let secret = cluster.api.get("secrets", "data").unwrap();
    cluster.api.delete("secrets", "data");
    delete_group_snapshot(&cluster);
    cluster.wait_for_event("GroupSnapshotDeleteError", "secret default/data").await;
    assert_eq!(cluster.driver.snapshot_names(), ["a"]);
    cluster.api.put("secrets", secret);
    eventually("the VolumeGroupSnapshotContent is deleted", || {
        cluster.api.list(CONTENTS).is_empty()
    })
    .await;
    assert_eq!(cluster.driver.snapshot_names(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_group_snapshot_is_created_even_if_querying_the_drivers_capabilities_fails_at_first() {
    let cluster = start_with_group_snapshot(json!({"volumeHandles": ["a"]})).await;
    cluster.driver.fail_next_calls([Status::internal("not logged in yet")]);
    cluster.run_controllers();
    eventually("the group snapshot is ready", || content_status(&cluster)["readyToUse"] == true)
        .await;
}

#[tokio::test(start_paused = true)]
async fn if_the_driver_lacks_list_snapshots_a_snapshot_in_a_group_becomes_ready_only_with_its_group()
 {
    let mut cluster = start_with_group_snapshot(json!({"volumeHandles": ["a"]})).await;
    cluster.replace_driver(fake_driver::DRIVER_WITHOUT_LIST_SNAPSHOTS, &[]).await;
    let spec = json!({"driver": fake_driver::DRIVER_WITHOUT_LIST_SNAPSHOTS});
    let group_handle_field = "volumeGroupSnapshotHandle";
    cluster.api.patch(
        CONTENTS,
        "monday",
        &json!({"spec": spec, "status": {group_handle_field: "groupsnapshot-1"}}),
    );
    let source = json!({"volumeHandle": "a"});
    let spec = json!({"driver": fake_driver::DRIVER_WITHOUT_LIST_SNAPSHOTS, "source": source});
    let status = json!({group_handle_field: "groupsnapshot-1", "snapshotHandle": "id of a"});
    let member = json!({"metadata": {"name": "a"}, "spec": spec, "status": status});
    cluster.api.put("volumesnapshotcontents", member);
    let member_ready_to_use =
        || cluster.api.list("volumesnapshotcontents")[0]["status"]["readyToUse"].as_bool();

    cluster.driver.block_calls();
    cluster.run_controllers();
    eventually("a second attempt", || cluster.api.request_count("GET volumesnapshotcontents") >= 4)
        .await;
    assert_eq!(member_ready_to_use(), None);
    cluster.driver.unblock_calls();
    eventually("the member is ready", || member_ready_to_use() == Some(true)).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_has_a_restore_size_only_if_the_driver_knows_the_size() {
    let cluster = start_with_group_snapshot(json!({"volumeHandles": ["a", "b"]})).await;
    cluster.driver.edit_snapshot("b", |snapshot| snapshot.size_bytes = 0);
    cluster.run_controllers();
    eventually("the group is ready", || content_status(&cluster)["readyToUse"] == true).await;
    let members = content_status(&cluster)["volumeSnapshotInfoList"].take();
    assert_eq!(members[0]["restoreSize"], 1 << 30);
    assert!(members[1]["restoreSize"].is_null());
}

#[tokio::test(start_paused = true)]
async fn a_group_that_has_lost_a_member_does_not_become_ready() {
    let cluster = start_with_group_snapshot(json!({"volumeHandles": ["a"]})).await;
    let status = json!({
        "volumeGroupSnapshotHandle": "groupsnapshot-1",
        "volumeSnapshotInfoList": [{"volumeHandle": "a", "snapshotHandle": "first"}],
        "readyToUse": false,
    });
    cluster.api.patch(CONTENTS, "monday", &json!({"status": status}));
    cluster.run_controllers();
    cluster.wait_for_event("GroupSnapshotCreationFailed", "expected snapshot first").await;
    assert_eq!(content_status(&cluster)["readyToUse"], false);
}

#[tokio::test(start_paused = true)]
async fn a_driver_without_group_snapshots_causes_a_clear_error() {
    let name = fake_driver::DRIVER_WITHOUT_PROVISIONING;
    let mut cluster = start_with_group_snapshot(json!({"volumeHandles": ["a"]})).await;
    cluster.replace_driver(name, &[]).await;
    cluster.api.patch(CONTENTS, "monday", &json!({"spec": {"driver": name}}));
    cluster.run_controllers();
    cluster.wait_for_event("GroupSnapshotCreationFailed", "does not support group snapshots").await;
}
