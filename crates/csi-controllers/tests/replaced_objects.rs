//! Nodes, PVs and VolumeAttachments that operators replace or remove by force.

use csi_controllers::Controller;
use serde_json::{Value, json};
use tonic::Status;

use crate::fake_driver::{DRIVER_NAME, TOPOLOGY_KEY};
use crate::shared_volumes::{self, attachment, start_with_attachment};
use crate::{TestCluster, eventually};

/// What Kubernetes calls the attachment of the handle `data` to `node-1`.
const HASHED: &str = "csi-47a4ef29614bb63ad7f6283db1daf37e7af062b4567c32322095324e94fb4559";
const LEAK: &str = "volume data may still be attached to id of node-1";

pub(crate) fn force_delete(cluster: &TestCluster, plural: &str, name: &str) {
    let metadata = json!({"finalizers": null, "deletionTimestamp": "2026-01-02T03:04:05Z"});
    cluster.api.patch(plural, name, &json!({"metadata": metadata}));
}

fn replace_node(cluster: &TestCluster) {
    let drivers = json!([{"name": DRIVER_NAME, "nodeID": "new machine"}]);
    cluster.api.patch("csinodes", "node-1", &json!({"spec": {"drivers": drivers}}));
}

fn replace_volume(cluster: &TestCluster) {
    force_delete(cluster, "persistentvolumes", "data");
    let metadata = json!({"name": "data", "finalizers": ["external-attacher/disk-acme-io"]});
    let csi = json!({"driver": DRIVER_NAME, "volumeHandle": "restored"});
    let spec = json!({"csi": csi, "claimRef": {"name": "data"}});
    cluster.api.put("persistentvolumes", json!({"metadata": metadata, "spec": spec}));
}

async fn attach(cluster: &TestCluster) -> tokio::task::AbortHandle {
    let controllers = cluster.run_controllers();
    eventually("it is attached", || attachment(cluster)["status"]["attached"] == true).await;
    controllers
}

pub(crate) async fn delete_attachment_and_wait(
    cluster: &TestCluster,
    name: &str,
) -> Vec<[String; 2]> {
    cluster.api.delete("volumeattachments", name);
    eventually("it is gone", || cluster.api.get("volumeattachments", name).is_none()).await;
    cluster.driver.unpublish_calls()
}

#[tokio::test]
async fn a_detach_names_the_disk_that_was_attached() {
    for change in [replace_volume, |it: &TestCluster| force_delete(it, "persistentvolumes", "data")]
    {
        let cluster = start_with_attachment().await;
        attach(&cluster).await;
        change(&cluster);
        assert_eq!(delete_attachment_and_wait(&cluster, "a").await, [["data", "id of node-1"]]);
        assert_eq!(cluster.driver.last_secrets()["password"], "secret");
    }
}

#[tokio::test]
async fn an_attachment_of_external_attacher_never_detaches_another_disk() {
    for is_replaced in [false, true] {
        let cluster = start_with_attachment().await;
        let mut old = attachment(&cluster);
        cluster.api.delete("volumeattachments", "a");
        old["metadata"] = json!({"name": HASHED, "finalizers": ["external-attacher/disk-acme-io"]});
        old["status"] = json!({"attached": true});
        cluster.api.put("volumeattachments", old);
        if is_replaced {
            replace_volume(&cluster);
        }
        cluster.run_controllers();
        assert_eq!(delete_attachment_and_wait(&cluster, HASHED).await.is_empty(), is_replaced);
        if is_replaced {
            cluster.wait_for_event("PossibleLeak", "the original volume of PV data").await;
        }
    }
}

#[tokio::test]
async fn an_unfinished_attach_of_external_attacher_on_a_stopped_node_is_reported_with_its_volume() {
    let cluster = start_with_attachment().await;
    let metadata = json!({
        "finalizers": ["external-attacher/disk-acme-io"],
        "annotations": {"csi.alpha.kubernetes.io/node-id": "id of node-1"},
    });
    cluster.api.patch("volumeattachments", "a", &json!({"metadata": metadata}));
    cluster.api.delete("csinodes", "node-1");
    cluster.run_controllers();
    assert!(delete_attachment_and_wait(&cluster, "a").await.is_empty());
    let warning = format!("{LEAK}, because the previous attacher never finished");
    cluster.wait_for_event("PossibleLeak", &warning).await;
}

#[tokio::test]
async fn the_secret_of_another_drivers_pv_is_never_sent() {
    let mut cluster = start_with_attachment().await;
    cluster.options.cluster.as_mut().unwrap().reconcile_sync = std::time::Duration::from_millis(50);
    attach(&cluster).await;
    let secret = json!({"name": "of-the-other-driver", "namespace": "default"});
    let csi = json!({"driver": "other.acme.io", "controllerPublishSecretRef": secret});
    cluster.api.patch("persistentvolumes", "data", &json!({"spec": {"csi": csi}}));
    cluster.driver.detach_without_call("data");
    cluster.wait_for_event("AttachmentFailed", "now refers to another disk").await;
    assert_eq!(delete_attachment_and_wait(&cluster, "a").await, [["data", "id of node-1"]]);
    assert_eq!(cluster.driver.last_secrets()["password"], "secret");
}

#[tokio::test]
async fn a_replaced_node_gets_its_volume_and_the_old_machine_is_reported() {
    let mut cluster = start_with_attachment().await;
    cluster.options.cluster.as_mut().unwrap().reconcile_sync = std::time::Duration::from_millis(50);
    attach(&cluster).await;
    replace_node(&cluster);
    let machine = || attachment(&cluster)["status"]["attachmentMetadata"]["node"].take();
    eventually("the new machine has it", || machine() == "new machine").await;
    assert_eq!(delete_attachment_and_wait(&cluster, "a").await, [["data", "new machine"]]);
    cluster.wait_for_event("PossibleLeak", LEAK).await;
}

#[tokio::test]
async fn annotations_cause_a_detach_only_for_their_own_object_and_machine() {
    type ClusterChange = fn(&TestCluster);
    let restore: ClusterChange = |cluster| {
        cluster.api.patch(
            "volumeattachments",
            "a",
            &json!({"metadata": {"uid": "restored"}, "status": null}),
        );
    };
    let older_release: ClusterChange = |cluster| {
        let annotations = json!({"csi-identity/attachment-uid": null, "csi-identity/earlier-node-ids": r#"["first"]"#});
        cluster.api.patch(
            "volumeattachments",
            "a",
            &json!({"metadata": {"annotations": annotations}}),
        );
    };
    let remove_node: ClusterChange = |cluster| cluster.api.delete("csinodes", "node-1");
    // The changes, the machine that loses the disk, and the warning
    let cases: [(&[ClusterChange], _, _); 10] = [
        (&[replace_node], Some("new machine"), LEAK),
        (&[replace_node, replace_volume], None, LEAK),
        (&[restore, replace_node], Some("new machine"), LEAK),
        (&[restore, remove_node], None, LEAK),
        (&[restore, replace_volume], None, LEAK),
        (&[restore, replace_volume, remove_node], None, LEAK),
        (&[older_release, restore, replace_volume, remove_node], None, "first and id of node-1"),
        (&[older_release, restore, remove_node], None, "may be a copy"),
        (&[older_release, remove_node], Some("id of node-1"), "attached to first,"),
        (&[older_release, replace_volume], Some("id of node-1"), "attached to first,"),
    ];
    for (index, (changes, machine, warning)) in cases.into_iter().enumerate() {
        let cluster = start_with_attachment().await;
        attach(&cluster).await.abort();
        changes.iter().for_each(|change| change(&cluster));
        cluster.run_controllers();
        let expected = machine.map(|machine| ["data", machine]);
        assert_eq!(delete_attachment_and_wait(&cluster, "a").await, expected.as_slice(), "{index}");
        cluster.wait_for_event("PossibleLeak", warning).await;
    }
}

#[tokio::test]
async fn a_lost_inline_volume_is_attached_again() {
    let mut cluster = start_with_attachment().await;
    cluster.options.cluster.as_mut().unwrap().reconcile_sync = std::time::Duration::from_millis(50);
    let spec = cluster.api.get("persistentvolumes", "data").unwrap()["spec"].take();
    let source = json!({"persistentVolumeName": null, "inlineVolumeSpec": spec});
    cluster.api.patch("volumeattachments", "a", &json!({"spec": {"source": source}}));
    attach(&cluster).await;
    cluster.driver.detach_without_call("data");
    eventually("it is attached again", || cluster.driver.is_attached("data")).await;
}

#[tokio::test]
async fn removing_the_finalizer_of_an_attachment_causes_a_warning_and_no_detach() {
    for fails in [false, true] {
        let cluster = start_with_attachment().await;
        cluster.driver.block_calls();
        cluster.driver.fail_next_calls(fails.then(|| Status::deadline_exceeded("slow")));
        cluster.run_controllers();
        eventually("the call", || cluster.driver.call_count("ControllerPublishVolume") == 1).await;
        force_delete(&cluster, "volumeattachments", "a");
        cluster.driver.unblock_calls();
        cluster.wait_for_event("PossibleLeak", LEAK).await;
        eventually("the attempt ends", || {
            cluster.api.request_count("PATCH volumeattachments") == 2
        })
        .await;
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        assert!(cluster.driver.unpublish_calls().is_empty());
    }
}

/// A claim whose CreateVolume has timed out on `node-1`, and which is now for `node-2`.
async fn move_claim(errors: impl IntoIterator<Item = Status>) -> TestCluster {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.set_flags("--retry-interval-start=5m");
    cluster
        .driver
        .fail_next_calls([Status::deadline_exceeded("the node is dead")].into_iter().chain(errors));
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    cluster.wait_for_event("ProvisioningFailed", "the node is dead").await;
    cluster.select_node("data", Some("node-2"));
    cluster
}

fn zone(volume: &Value) -> &Value {
    let terms = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
    &terms[0]["matchExpressions"][0]["values"][0]
}

#[tokio::test]
async fn another_node_counts_after_a_timeout_unless_the_first_call_has_worked() {
    for (error, expected) in [(None, "b"), (Some(Status::already_exists("in zone a")), "a")] {
        let cluster = move_claim(error).await;
        eventually("the claim is bound", || cluster.is_bound("data")).await;
        assert_eq!(zone(&cluster.api.list("persistentvolumes")[0]), expected);
    }
}

#[tokio::test]
async fn a_timeout_on_the_second_node_does_not_hide_the_first_call() {
    let errors = [Status::deadline_exceeded("slow too"), Status::already_exists("in zone a")];
    let cluster = move_claim(errors).await;
    cluster.wait_for_event("ProvisioningFailed", "slow too").await;
    let edit = json!({"metadata": {"labels": {"retry": "now"}}});
    cluster.api.patch("persistentvolumeclaims", "data", &edit);
    eventually("the claim is bound", || cluster.is_bound("data")).await;
    assert_eq!(zone(&cluster.api.list("persistentvolumes")[0]), "a");
}

#[tokio::test]
async fn a_node_deletes_a_volume_that_was_written_again_with_the_labels_of_another() {
    let cluster = TestCluster::start().await;
    let labels = json!({
        "csi.storage.k8s.io/drivername": DRIVER_NAME,
        "csi.storage.k8s.io/managed-by": "external-provisioner-old-node",
    });
    let term = json!({"matchExpressions": [{"key": TOPOLOGY_KEY, "operator": "In", "values": ["node-1"]}]});
    let spec = json!({
        "csi": {"driver": DRIVER_NAME, "volumeHandle": "data"},
        "claimRef": {"name": "data", "uid": "gone"},
        "persistentVolumeReclaimPolicy": "Delete",
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    });
    let metadata = json!({"name": "data", "labels": labels});
    cluster.api.put("persistentvolumes", json!({"metadata": metadata, "spec": spec}));
    cluster.run_controllers();
    eventually("it is deleted", || cluster.driver.call_count("DeleteVolume") == 1).await;
}
