//! Snapshots of several volumes at once.

use csi_controllers::Controller;
use serde_json::{Value, json};
use tonic::Status;

use crate::{TestCluster, crash_at_each_request, eventually, fake_driver, shared_volumes};

const CONTENTS: &str = "volumegroupsnapshotcontents";

fn key(name: &str) -> String {
    format!("groupsnapshot.storage.kubernetes.io/{name}")
}

async fn start(source: Value) -> TestCluster {
    let cluster = shared_volumes::start_shared_cluster(Controller::Snapshotter).await;
    let get = |part| format!("csi.storage.k8s.io/group-snapshotter-get-secret-{part}");
    let parameters = json!({get("name"): "attach", get("namespace"): "default"});
    let class = json!({"metadata": {"name": "disk"}, "parameters": parameters});
    cluster.api.put("volumegroupsnapshotclasses", class);
    let content = json!({
        "metadata": {
            "name": "monday",
            "finalizers": [key("volumegroupsnapshotcontent-bound-protection")],
            "annotations": {
                key("deletion-secret-name"): "data",
                key("deletion-secret-namespace"): "default",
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

fn status(cluster: &TestCluster) -> Value {
    cluster.api.list(CONTENTS)[0]["status"].clone()
}

fn delete(cluster: &TestCluster) {
    let annotations = json!({key("volumegroupsnapshot-being-deleted"): "yes"});
    cluster.api.patch(CONTENTS, "monday", &json!({"metadata": {"annotations": annotations}}));
    cluster.api.delete(CONTENTS, "monday");
}

#[tokio::test]
async fn a_group_becomes_ready_whenever_the_controllers_are_stopped() {
    crash_at_each_request(
        async || start(json!({"volumeHandles": ["a", "b"]})).await,
        |cluster| {
            let status = status(cluster);
            status["readyToUse"] == true
                && status["creationTime"].is_string()
                && status["volumeGroupSnapshotHandle"] == "groupsnapshot-1"
                && status["volumeSnapshotInfoList"][1]["snapshotHandle"] == "id of b"
        },
    )
    .await;
}

#[tokio::test]
async fn no_group_is_left_if_its_answer_is_lost() {
    let cluster = start(json!({"volumeHandles": ["a", "b"]})).await;
    cluster.driver.fail_next_calls([Status::deadline_exceeded("slow")]);
    cluster.run_controllers();
    cluster.wait_for_event("GroupSnapshotCreationFailed", "slow").await;
    delete(&cluster);
    eventually("its object is gone", || cluster.api.list(CONTENTS).is_empty()).await;
    assert_eq!(cluster.driver.snapshot_names(), [""; 0]);
    assert_eq!(cluster.driver.last_secrets()["password"], "secret");
}

#[tokio::test]
async fn an_imported_group_is_deleted_only_with_its_secret() {
    let handles = json!({"volumeGroupSnapshotHandle": "old", "volumeSnapshotHandles": ["id of a"]});
    let cluster = start(json!({"groupSnapshotHandles": handles})).await;
    // The cluster has only the older version of the API.
    cluster.api.remove_api("groupsnapshot.storage.k8s.io/v1");
    cluster.driver.add_snapshot("a");
    cluster.run_controllers();
    eventually("it is ready", || status(&cluster)["volumeGroupSnapshotHandle"] == "old").await;
    assert_eq!(
        (&*cluster.driver.last_request_value("snapshot_ids"), cluster.driver.last_secrets().len()),
        ("id of a", 1)
    );

    let secret = cluster.api.get("secrets", "data").unwrap();
    cluster.api.delete("secrets", "data");
    delete(&cluster);
    cluster.wait_for_event("GroupSnapshotDeleteError", "secret default/data").await;
    assert_eq!(cluster.driver.snapshot_names(), ["a"]);
    cluster.api.put("secrets", secret);
    eventually("its object is gone", || cluster.api.list(CONTENTS).is_empty()).await;
    assert_eq!(cluster.driver.snapshot_names(), [""; 0]);
}

#[tokio::test]
async fn one_failure_at_the_start_does_not_turn_groups_off() {
    let cluster = start(json!({"volumeHandles": ["a"]})).await;
    cluster.driver.fail_next_calls([Status::internal("not logged in yet")]);
    cluster.run_controllers();
    eventually("it is ready", || status(&cluster)["readyToUse"] == true).await;
}

#[tokio::test]
async fn a_member_that_cannot_be_listed_is_ready_with_its_group() {
    let mut cluster = start(json!({"volumeHandles": ["a"]})).await;
    let socket = cluster.directory.path().join("simple.sock");
    (cluster.driver, cluster.stop_driver) = fake_driver::FakeDriver::start_with_name(
        fake_driver::DRIVER_WITHOUT_LIST_SNAPSHOTS,
        &socket,
        &[],
    );
    cluster.plugin_options.endpoint = csi_identity::Endpoint::from_path(socket).unwrap();
    let (spec, group) = (
        json!({"driver": fake_driver::DRIVER_WITHOUT_LIST_SNAPSHOTS}),
        "volumeGroupSnapshotHandle",
    );
    cluster.api.patch(
        CONTENTS,
        "monday",
        &json!({"spec": spec, "status": {group: "groupsnapshot-1"}}),
    );
    let spec = json!({"driver": fake_driver::DRIVER_WITHOUT_LIST_SNAPSHOTS, "source": {"volumeHandle": "a"}});
    let status = json!({group: "groupsnapshot-1", "snapshotHandle": "id of a"});
    let member = json!({"metadata": {"name": "a"}, "spec": spec, "status": status});
    cluster.api.put("volumesnapshotcontents", member);
    let is_ready =
        || cluster.api.list("volumesnapshotcontents")[0]["status"]["readyToUse"].as_bool();

    cluster.driver.block_calls();
    cluster.run_controllers();
    eventually("a second attempt", || cluster.api.request_count("GET volumesnapshotcontents") >= 4)
        .await;
    assert_eq!(is_ready(), None);
    cluster.driver.unblock_calls();
    eventually("the member is ready", || is_ready() == Some(true)).await;
}
