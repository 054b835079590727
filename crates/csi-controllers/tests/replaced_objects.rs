//! Tests what the controllers do when an administrator replaces or force-deletes a Node, a PV or a
//! VolumeAttachment.

use csi_controllers::Controller;
use serde_json::{Value, json};
use tonic::Status;

use crate::fake_driver::{DRIVER_NAME, TOPOLOGY_KEY};
use crate::running_controllers::RunningControllers;
use crate::shared_volumes::{self, attachment, start_with_attachment};
use crate::{TestCluster, eventually};

/// The name that Kubernetes gives to the VolumeAttachment of the volume handle `data` on `node-1`.
const HASHED_ATTACHMENT_NAME: &str =
    "csi-47a4ef29614bb63ad7f6283db1daf37e7af062b4567c32322095324e94fb4559";
/// The text of the event which warns that the volume `data` might still be attached to the old
/// machine of `node-1`, after a test has replaced that machine.
const LEAK_WARNING: &str = "volume data may still be attached to id of node-1";

/// Deletes an object at once by removing its finalizers, as an impatient administrator would.
pub(crate) fn force_delete(cluster: &TestCluster, plural: &str, name: &str) {
    let metadata = json!({"finalizers": null, "deletionTimestamp": "2026-01-02T03:04:05Z"});
    cluster.api.patch(plural, name, &json!({"metadata": metadata}));
}

/// Gives `node-1` the CSI node ID `new machine`, as if another machine had taken over the name.
fn replace_node(cluster: &TestCluster) {
    let drivers = json!([{"name": DRIVER_NAME, "nodeID": "new machine"}]);
    cluster.api.patch("csinodes", "node-1", &json!({"spec": {"drivers": drivers}}));
}

/// Replaces the PV `data` with a PV of the same name that has the volume handle `restored`.
pub(crate) fn replace_pv(cluster: &TestCluster) {
    force_delete(cluster, "persistentvolumes", "data");
    let metadata = json!({"name": "data", "finalizers": ["external-attacher/disk-acme-io"]});
    let csi = json!({"driver": DRIVER_NAME, "volumeHandle": "restored"});
    let spec = json!({"csi": csi, "claimRef": {"name": "data"}});
    cluster.api.put("persistentvolumes", json!({"metadata": metadata, "spec": spec}));
}

/// Starts the controllers, and waits until the VolumeAttachment `a` is attached.
pub(crate) async fn run_until_attached(cluster: &TestCluster) -> RunningControllers {
    let controllers = cluster.run_controllers();
    eventually("the volume is attached", || attachment(cluster)["status"]["attached"] == true)
        .await;
    controllers
}

/// Deletes a VolumeAttachment and waits until it is gone. Returns the volume ID and node ID of each
/// ControllerUnpublishVolume call so far.
pub(crate) async fn delete_attachment_and_wait(
    cluster: &TestCluster,
    name: &str,
) -> Vec<[String; 2]> {
    cluster.api.delete("volumeattachments", name);
    eventually("the VolumeAttachment is deleted", || {
        cluster.api.get("volumeattachments", name).is_none()
    })
    .await;
    cluster.driver.unpublish_calls()
}

#[tokio::test(start_paused = true)]
async fn a_detach_uses_the_original_volume_handle_if_the_pv_was_replaced_or_deleted() {
    let delete_pv = |cluster: &TestCluster| force_delete(cluster, "persistentvolumes", "data");
    for change in [replace_pv, delete_pv] {
        let cluster = start_with_attachment().await;
        run_until_attached(&cluster).await;
        change(&cluster);
        assert_eq!(delete_attachment_and_wait(&cluster, "a").await, [["data", "id of node-1"]]);
        assert_eq!(cluster.driver.last_secrets()["password"], "secret");
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_attached_by_the_upstream_attacher_is_not_detached_if_its_pv_now_names_another_volume()
 {
    for is_replaced in [false, true] {
        let cluster = start_with_attachment().await;
        let mut old_attachment = attachment(&cluster);
        cluster.api.delete("volumeattachments", "a");
        let finalizers = json!(["external-attacher/disk-acme-io"]);
        old_attachment["metadata"] =
            json!({"name": HASHED_ATTACHMENT_NAME, "finalizers": finalizers});
        old_attachment["status"] = json!({"attached": true});
        cluster.api.put("volumeattachments", old_attachment);
        if is_replaced {
            replace_pv(&cluster);
        }
        cluster.run_controllers();
        assert_eq!(
            delete_attachment_and_wait(&cluster, HASHED_ATTACHMENT_NAME).await.is_empty(),
            is_replaced
        );
        if is_replaced {
            cluster.wait_for_event("PossibleLeak", "the original volume of PV data").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_attach_by_external_attacher_gets_a_warning_and_no_detach_if_the_csinode_is_gone()
 {
    let cluster = start_with_attachment().await;
    let metadata = json!({
        "finalizers": ["external-attacher/disk-acme-io"],
        "annotations": {"csi.alpha.kubernetes.io/node-id": "id of node-1"},
    });
    cluster.api.patch("volumeattachments", "a", &json!({"metadata": metadata}));
    cluster.api.delete("csinodes", "node-1");
    cluster.run_controllers();
    assert!(delete_attachment_and_wait(&cluster, "a").await.is_empty());
    let warning = format!("{LEAK_WARNING}, because the previous attacher never finished");
    cluster.wait_for_event("PossibleLeak", &warning).await;
}

#[tokio::test(start_paused = true)]
async fn if_an_attached_pv_is_changed_to_another_driver_the_detach_uses_the_old_secret_and_not_the_new_one()
 {
    let mut cluster = start_with_attachment().await;
    cluster.options.cluster.as_mut().unwrap().reconcile_sync = std::time::Duration::from_millis(50);
    run_until_attached(&cluster).await;
    let secret = json!({"name": "of-the-other-driver", "namespace": "default"});
    let csi = json!({"driver": "other.acme.io", "controllerPublishSecretRef": secret});
    cluster.api.patch("persistentvolumes", "data", &json!({"spec": {"csi": csi}}));
    cluster.driver.detach_without_call("data");
    cluster.wait_for_event("AttachmentFailed", "now refers to another disk").await;
    cluster.wait_for_event("AttachmentFailed", "`whenScaled: Delete`").await;
    assert_eq!(delete_attachment_and_wait(&cluster, "a").await, [["data", "id of node-1"]]);
    assert_eq!(cluster.driver.last_secrets()["password"], "secret");
}

#[tokio::test(start_paused = true)]
async fn if_a_nodes_csi_id_changes_the_attacher_attaches_to_the_new_id_and_warns_about_the_old_id()
{
    let mut cluster = start_with_attachment().await;
    cluster.options.cluster.as_mut().unwrap().reconcile_sync = std::time::Duration::from_millis(50);
    run_until_attached(&cluster).await;
    replace_node(&cluster);
    let node_id = || attachment(&cluster)["status"]["attachmentMetadata"]["node"].take();
    eventually("the volume is attached to the new machine", || node_id() == "new machine").await;
    assert_eq!(delete_attachment_and_wait(&cluster, "a").await, [["data", "new machine"]]);
    cluster.wait_for_event("PossibleLeak", LEAK_WARNING).await;
}

#[tokio::test(start_paused = true)]
async fn a_detach_warns_of_a_possible_leak_if_the_node_was_replaced_or_the_attachment_came_from_a_backup()
 {
    type ClusterChange = fn(&TestCluster);
    // A restore from a backup gives the VolumeAttachment a new UID and no status.
    let restore: ClusterChange = |cluster| {
        cluster.api.patch(
            "volumeattachments",
            "a",
            &json!({"metadata": {"uid": "restored"}, "status": null}),
        );
    };
    // The annotations record earlier node IDs, but not the VolumeAttachment's UID.
    let without_uid: ClusterChange = |cluster| {
        let annotations = json!({
            "csi-identity/attachment-uid": null,
            "csi-identity/earlier-node-ids": r#"["first"]"#,
        });
        cluster.api.patch(
            "volumeattachments",
            "a",
            &json!({"metadata": {"annotations": annotations}}),
        );
    };
    let remove_node: ClusterChange = |cluster| cluster.api.delete("csinodes", "node-1");
    // Each case has the changes to the cluster, the node ID from which the volume must be detached,
    // and the expected warning.
    let cases: [(&[ClusterChange], _, _); 10] = [
        (&[replace_node], Some("new machine"), LEAK_WARNING),
        (&[replace_node, replace_pv], None, LEAK_WARNING),
        (&[restore, replace_node], Some("new machine"), LEAK_WARNING),
        (&[restore, remove_node], None, LEAK_WARNING),
        (&[restore, replace_pv], None, LEAK_WARNING),
        (&[restore, replace_pv, remove_node], None, LEAK_WARNING),
        (&[without_uid, restore, replace_pv, remove_node], None, "first and id of node-1"),
        (&[without_uid, restore, remove_node], None, "may be a copy"),
        (&[without_uid, remove_node], Some("id of node-1"), "attached to first,"),
        (&[without_uid, replace_pv], Some("id of node-1"), "attached to first,"),
    ];
    for (index, (changes, node_id, warning)) in cases.into_iter().enumerate() {
        let cluster = start_with_attachment().await;
        run_until_attached(&cluster).await.abort();
        for change in changes {
            change(&cluster);
        }
        cluster.run_controllers();
        let expected = node_id.map(|node_id| ["data", node_id]);
        assert_eq!(delete_attachment_and_wait(&cluster, "a").await, expected.as_slice(), "{index}");
        cluster.wait_for_event("PossibleLeak", warning).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_inline_volume_is_attached_again_after_it_was_detached_outside_kubernetes() {
    let mut cluster = start_with_attachment().await;
    cluster.options.cluster.as_mut().unwrap().reconcile_sync = std::time::Duration::from_millis(50);
    let spec = cluster.api.get("persistentvolumes", "data").unwrap()["spec"].take();
    let source = json!({"persistentVolumeName": null, "inlineVolumeSpec": spec});
    cluster.api.patch("volumeattachments", "a", &json!({"spec": {"source": source}}));
    run_until_attached(&cluster).await;
    cluster.driver.detach_without_call("data");
    eventually("the volume is attached again", || cluster.driver.is_attached("data")).await;
}

#[tokio::test(start_paused = true)]
async fn force_deleting_a_volume_attachment_during_its_attach_causes_a_warning_and_no_detach() {
    for fails in [false, true] {
        let cluster = start_with_attachment().await;
        cluster.driver.block_calls();
        if fails {
            cluster.driver.fail_next_calls([Status::deadline_exceeded("slow")]);
        }
        cluster.run_controllers();
        eventually("the call has begun", || {
            cluster.driver.call_count("ControllerPublishVolume") == 1
        })
        .await;
        force_delete(&cluster, "volumeattachments", "a");
        cluster.driver.unblock_calls();
        cluster.wait_for_event("PossibleLeak", LEAK_WARNING).await;
        eventually("the attempt ends", || {
            cluster.api.request_count("PATCH volumeattachments") == 2
        })
        .await;
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        assert!(cluster.driver.unpublish_calls().is_empty());
    }
}

/// Returns a running test cluster in which CreateVolume for a PVC has timed out on `node-1`, and
/// the PVC's selected node has then changed to `node-2`.
///
/// The next CreateVolume calls fail with `errors`.
async fn start_with_pvc_moved_after_timeout(
    errors: impl IntoIterator<Item = Status>,
) -> TestCluster {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.set_flags("--retry-interval-start=5m");
    cluster.driver.fail_next_calls([Status::deadline_exceeded("the node is dead")]);
    cluster.driver.fail_next_calls(errors);
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    cluster.wait_for_event("ProvisioningFailed", "the node is dead").await;
    cluster.select_node("data", Some("node-2"));
    cluster
}

/// Returns the zone that a PV's node affinity requires.
fn pv_zone(pv: &Value) -> &Value {
    let terms = &pv["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
    &terms[0]["matchExpressions"][0]["values"][0]
}

#[tokio::test(start_paused = true)]
async fn a_pvc_moved_to_another_zone_after_a_create_volume_timeout_gets_the_old_zone_if_the_volume_is_there()
 {
    for (error, expected) in [(None, "b"), (Some(Status::already_exists("in zone a")), "a")] {
        let cluster = start_with_pvc_moved_after_timeout(error).await;
        eventually("the PVC is bound", || cluster.is_bound("data")).await;
        assert_eq!(pv_zone(&cluster.api.list("persistentvolumes")[0]), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn after_create_volume_timeouts_in_five_zones_the_volume_is_found_in_any_of_them() {
    let zones = ["a", "b", "c", "d", "e"];
    for (later_calls, zone_with_volume) in zones.into_iter().rev().enumerate() {
        let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
        cluster.set_flags("--retry-interval-start=5m");
        cluster.create_pvc("data", &[]);
        for zone in zones {
            cluster.add_node(zone, zone);
            cluster.driver.fail_next_calls([Status::deadline_exceeded(format!("{zone} is slow"))]);
        }
        cluster.select_node("data", Some("a"));
        cluster.run_controllers();
        cluster.wait_for_event("ProvisioningFailed", "a is slow").await;
        for zone in &zones[1..] {
            cluster.select_node("data", Some(zone));
            cluster.wait_for_event("ProvisioningFailed", &format!("{zone} is slow")).await;
        }
        cluster.add_node("f", "f");
        cluster.driver.fail_next_calls(vec![Status::already_exists("elsewhere"); later_calls + 1]);
        cluster.select_node("data", Some("f"));
        eventually("the PVC is bound", || cluster.is_bound("data")).await;
        assert_eq!(pv_zone(&cluster.api.list("persistentvolumes")[0]), zone_with_volume);
    }
}

#[tokio::test(start_paused = true)]
async fn a_timed_out_create_volume_is_remembered_after_a_second_call_for_the_same_node_in_a_new_zone()
 {
    let timeouts = ["b is slow", "c is slow"].map(Status::deadline_exceeded);
    let cluster = start_with_pvc_moved_after_timeout(timeouts).await;
    cluster.add_node("node-1", "c");
    cluster.wait_for_event("ProvisioningFailed", "b is slow").await;
    cluster.select_node("data", Some("node-1"));
    cluster.wait_for_event("ProvisioningFailed", "c is slow").await;
    cluster.add_node("node-3", "d");
    cluster.driver.fail_next_calls(vec![Status::already_exists("in zone a"); 3]);
    cluster.select_node("data", Some("node-3"));
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    assert_eq!(pv_zone(&cluster.api.list("persistentvolumes")[0]), "a");
}

#[tokio::test(start_paused = true)]
async fn after_create_volume_timeouts_in_two_zones_the_pv_gets_the_zone_in_which_the_volume_exists()
{
    let errors = [Status::deadline_exceeded("slow too"), Status::already_exists("in zone a")];
    let cluster = start_with_pvc_moved_after_timeout(errors).await;
    cluster.wait_for_event("ProvisioningFailed", "slow too").await;
    let edit = json!({"metadata": {"labels": {"retry": "now"}}});
    cluster.api.patch("persistentvolumeclaims", "data", &edit);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    assert_eq!(pv_zone(&cluster.api.list("persistentvolumes")[0]), "a");
}

#[tokio::test(start_paused = true)]
async fn a_node_deletes_a_released_local_volume_even_if_its_pv_has_the_labels_of_another_node() {
    let cluster = TestCluster::start().await;
    let labels = json!({
        "csi.storage.k8s.io/drivername": DRIVER_NAME,
        "csi.storage.k8s.io/managed-by": "external-provisioner-old-node",
    });
    let on_node = json!({"key": TOPOLOGY_KEY, "operator": "In", "values": ["node-1"]});
    let term = json!({"matchExpressions": [on_node]});
    let spec = json!({
        "csi": {"driver": DRIVER_NAME, "volumeHandle": "data"},
        "claimRef": {"name": "data", "uid": "gone"},
        "persistentVolumeReclaimPolicy": "Delete",
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    });
    let metadata = json!({"name": "data", "labels": labels});
    cluster.api.put("persistentvolumes", json!({"metadata": metadata, "spec": spec}));
    cluster.run_controllers();
    eventually("the volume is deleted", || cluster.driver.call_count("DeleteVolume") == 1).await;
}
