//! Tests that the controllers understand the objects in `stored/`, whose README describes them.

use csi_controllers::status::{IDENTITY_ANNOTATION_PREFIX, Identity};
use serde_json::{Value, json};

use crate::TestCluster;
use crate::fake_driver::DRIVER_NAME;
use crate::replaced_objects::{delete_attachment_and_wait, replace_pv};
use crate::shared_volumes::start_with_attachment;

const WITH_EARLIER_NODE_ID: &str = include_str!("stored/attachment-e495c4f.json");
const WITH_UID: &str = include_str!("stored/attachment-fb71e54.json");

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

/// Deletes a VolumeAttachment whose PV was replaced, and whose node has `node_id`. Returns the
/// cluster, and the volume ID and node ID of each ControllerUnpublishVolume call.
async fn detach_by_annotations(
    attachment: Value,
    node_id: &str,
) -> (TestCluster, Vec<[String; 2]>) {
    let cluster = start_with_attachment().await;
    cluster.api.put("volumeattachments", attachment);
    replace_pv(&cluster);
    let drivers = json!([{"name": DRIVER_NAME, "nodeID": node_id}]);
    cluster.api.patch("csinodes", "node-1", &json!({"spec": {"drivers": drivers}}));
    cluster.run_controllers();
    let calls = delete_attachment_and_wait(&cluster, "a").await;
    (cluster, calls)
}

#[tokio::test(start_paused = true)]
async fn a_stored_attachment_is_detached_with_its_volume_handle_secret_and_node_ids() {
    let (cluster, calls) = detach_by_annotations(parse(WITH_EARLIER_NODE_ID), "new machine").await;
    assert_eq!(calls, [["data", "new machine"]]);
    assert_eq!(cluster.driver.last_secrets()["password"], "secret");
    cluster.wait_for_event("PossibleLeak", "attached to id of node-1,").await;
}

#[tokio::test(start_paused = true)]
async fn a_stored_attachment_uid_tells_the_original_from_a_copy() {
    let mut attachment = parse(WITH_UID);
    let (_, calls) = detach_by_annotations(attachment.clone(), "id of node-1").await;
    assert_eq!(calls, [["data", "id of node-1"]]);

    attachment["metadata"]["uid"] = json!("restored");
    let (cluster, calls) = detach_by_annotations(attachment, "id of node-1").await;
    assert!(calls.is_empty(), "{calls:?}");
    cluster.wait_for_event("PossibleLeak", "may be a copy").await;
}

#[test]
fn every_line_of_a_stored_csinode_annotation_is_read() {
    let csi_node = parse(include_str!("stored/csinode-eb26483.json"));
    let key = format!("{IDENTITY_ANNOTATION_PREFIX}{DRIVER_NAME}");
    let text = csi_node["metadata"]["annotations"][key].as_str().unwrap();
    let since = "2027-01-05T02:59:18Z";
    let expected = json!({
        "version": "1.2.3",
        "capabilities": ["VOLUME_EXPANSION_ONLINE"],
        "readiness": {"state": "broken", "since": since, "reason": "array: down"},
        "registration": {"state": "registered", "since": since, "reason": ""},
        "pod": "default/disk-x7k2p",
    });
    assert_eq!(json!(text.parse::<Identity>().unwrap()), expected);
}
