//! Tests the provisioner of local volumes in a cluster with more than one node.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::fake_driver::{DRIVER_NAME, TOPOLOGY_KEY};
use crate::{TestCluster, eventually};

/// Returns a cluster with `node-1` and `node-2`, whose driver can clone volumes. The controllers
/// under test belong to `node-1`.
async fn start_with_two_nodes() -> TestCluster {
    let cluster =
        TestCluster::start_with_capabilities(&[csi_identity::ControllerCapability::CloneVolume])
            .await;
    for node in ["node-1", "node-2"] {
        cluster.add_node(node, node);
    }
    cluster
}

/// Creates a PV for a PVC as the provisioner of `node` would, and waits until the PVC is bound.
async fn bind_pvc_on_node(cluster: &TestCluster, pvc_name: &str, node: &str, handle: &str) {
    let uid = cluster.pvc(pvc_name)["metadata"]["uid"].take();
    let on_node = json!({"key": TOPOLOGY_KEY, "operator": "In", "values": [node]});
    let pv = json!({
        "metadata": {"name": format!("pvc-{}", uid.as_str().unwrap())},
        "spec": {
            "claimRef": {"namespace": "default", "name": pvc_name, "uid": uid},
            "csi": {"driver": DRIVER_NAME, "volumeHandle": handle},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        },
    });
    cluster.api.put("persistentvolumes", pv);
    eventually("the PVC is bound", || cluster.is_bound(pvc_name)).await;
}

/// Returns a test cluster with a PVC named `clone`, whose first CreateVolume call will fail with
/// `code`. The PVC's selected node is `node-1`, and the volume to clone is on `source_node`.
///
/// If `is_central` is true, one provisioner manages the volumes of all nodes.
async fn start_with_refused_clone(source_node: &str, is_central: bool, code: Code) -> TestCluster {
    let mut cluster = start_with_two_nodes().await;
    cluster.options.cluster = is_central.then(Default::default);
    cluster.set_flags("--retry-interval-start=5m");
    cluster.create_pvc("source", &[]);
    bind_pvc_on_node(&cluster, "source", source_node, "source").await;
    let source = json!({"kind": "PersistentVolumeClaim", "name": "source"});
    cluster.create_pvc("clone", &[("dataSource", source)]);
    cluster.driver.fail_next_calls([Status::new(code, "refused")]);
    cluster
}

#[tokio::test(start_paused = true)]
async fn if_a_clone_fails_the_error_code_decides_whether_its_pvc_moves_to_the_node_of_the_source_volume()
 {
    let moved = "SourceNodeSelected";
    let failed = "ProvisioningFailed";
    for (source_node, is_central, code, selected, event, text) in [
        ("node-2", false, Code::ResourceExhausted, json!("node-2"), moved, "on node node-2"),
        ("node-2", true, Code::InvalidArgument, json!("node-2"), moved, "on node node-2"),
        ("node-1", false, Code::ResourceExhausted, json!("node-1"), failed, "which has the source"),
        ("removed", false, Code::NotFound, json!("node-1"), failed, "no node has the labels"),
        ("node-2", true, Code::Internal, json!("node-1"), failed, "INTERNAL: refused"),
        ("node-2", true, Code::ResourceExhausted, Value::Null, failed, "asking the scheduler"),
    ] {
        let cluster = start_with_refused_clone(source_node, is_central, code).await;
        cluster.run_controllers();
        cluster.wait_for_event(event, text).await;
        assert_eq!(cluster.selected_node("clone"), selected);
    }
}

#[tokio::test(start_paused = true)]
async fn with_the_node_deployment_flag_a_clone_pvc_is_rescheduled_if_its_node_lacks_free_space() {
    for source_node in ["node-1", "removed"] {
        let mut cluster =
            start_with_refused_clone(source_node, false, Code::ResourceExhausted).await;
        cluster.set_flags("--node-deployment --retry-interval-start=5m");
        cluster.run_controllers();
        cluster.wait_for_event("ProvisioningFailed", "asking the scheduler").await;
        assert_eq!(cluster.selected_node("clone"), Value::Null);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_clone_pvc_moves_to_the_cordoned_node_of_its_source_volume_only_after_an_uncordon()
{
    let mut cluster = start_with_refused_clone("node-2", false, Code::InvalidArgument).await;
    cluster.set_flags("--retry-interval-start=50ms");
    cluster.driver.fail_next_calls((0..20).map(|_| Status::invalid_argument("refused")));
    cluster.api.patch("nodes", "node-2", &json!({"spec": {"unschedulable": true}}));
    cluster.run_controllers();
    cluster.wait_for_event("ProvisioningFailed", "node node-2 is cordoned").await;
    cluster.api.patch("nodes", "node-2", &json!({"spec": {"unschedulable": false}}));
    cluster.wait_for_event("SourceNodeSelected", "on node node-2").await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_clone_pvc_does_not_move_to_its_sources_node_if_that_is_unready_cordoned_or_not_allowed()
 {
    let only_node_1 =
        json!([{"matchLabelExpressions": [{"key": TOPOLOGY_KEY, "values": ["node-1"]}]}]);
    let unreachable = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
    for (plural, name, patch, text) in [
        ("nodes", "node-2", json!({"status": unreachable}), "node node-2 is not ready"),
        ("nodes", "node-2", json!({"spec": {"unschedulable": true}}), "node node-2 is cordoned"),
        (
            "storageclasses",
            "disk",
            json!({"allowedTopologies": only_node_1}),
            "not allow node node-2",
        ),
    ] {
        let cluster = start_with_refused_clone("node-2", false, Code::NotFound).await;
        cluster.api.patch(plural, name, &patch);
        cluster.run_controllers();
        cluster.wait_for_event("ProvisioningFailed", text).await;
        assert_eq!(cluster.selected_node("clone"), "node-1");
    }
}

#[tokio::test(start_paused = true)]
async fn the_selected_node_annotation_of_a_pending_pvc_is_removed_if_that_node_no_longer_exists() {
    let cluster = start_with_two_nodes().await;
    // The delay before a node checks a PVC grows with the number of CSINodes, so deleting a
    // CSINode makes the test faster.
    cluster.api.delete("csinodes", "node-1");
    for node in ["node-2", "removed"] {
        cluster.create_pvc(node, &[]);
        cluster.select_node(node, Some(node));
    }
    cluster.run_controllers();
    cluster.wait_for_event("ProvisioningFailed", "node removed does not exist").await;
    eventually("both selected nodes are checked", || cluster.api.request_count("GET nodes") >= 3)
        .await;
    assert_eq!(
        ["node-2", "removed"].map(|pvc_name| cluster.selected_node(pvc_name)),
        [json!("node-2"), Value::Null]
    );
}

#[tokio::test(start_paused = true)]
async fn a_provisioner_that_crashed_in_create_volume_deletes_the_volume_if_another_node_provisioned_the_pvc()
 {
    for (has_same_id, is_imported) in [(false, false), (true, false), (false, true)] {
        let cluster = start_with_two_nodes().await;
        cluster.driver.block_calls();
        let controllers = cluster.run_controllers();
        cluster.create_pvc("data", &[]);
        eventually("the call has begun", || cluster.driver.call_count("CreateVolume") == 1).await;
        controllers.abort();
        cluster.driver.unblock_calls();
        eventually("the driver has created the volume", || cluster.driver.volume_ids().len() == 1)
            .await;
        if is_imported {
            crate::imported_volumes::import_volume(&cluster, "other", "Retain");
        }
        let local_volume_id = cluster.driver.volume_ids().concat();
        let handle = if has_same_id { &local_volume_id } else { "other" };
        bind_pvc_on_node(&cluster, "data", "node-2", handle).await;
        cluster.run_controllers();
        eventually("the state file is removed", || cluster.unfinished_volume_count() == 0).await;
        assert_eq!(cluster.driver.volume_ids().len(), usize::from(has_same_id || is_imported));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_space_for_a_pvc_emits_no_warning_if_another_node_already_warns_about_that_pvc()
 {
    let cluster = start_with_two_nodes().await;
    cluster.api.patch("storageclasses", "disk", &json!({"volumeBindingMode": "Immediate"}));
    cluster.create_pvc("large", &[("resources", json!({"requests": {"storage": "1Ei"}}))]);
    cluster.select_node("large", None);
    let annotations = json!({"csi-identity/unplaced-reporter": "node-2"});
    cluster.api.patch(
        "persistentvolumeclaims",
        "large",
        &json!({"metadata": {"annotations": annotations}}),
    );
    cluster.run_controllers();
    // On average, the provisioner checks the other node every 20 minutes.
    let other_node_is_checked = async {
        while !cluster.api.single_object_requests().concat().contains("/nodes/node-2") {
            sleep(Duration::from_secs(30)).await;
        }
    };
    timeout(Duration::from_hours(12), other_node_is_checked).await.unwrap();
    cluster.create_pvc("data", &[]);
    cluster.wait_for_event("ProvisioningSucceeded", "volume").await;
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    assert_eq!(cluster.event_messages("ProvisioningFailed"), [""; 0]);
    assert_eq!(cluster.api.request_count("PUT persistentvolumeclaims"), 0);
}

#[tokio::test(start_paused = true)]
async fn the_provisioner_on_a_node_rereads_its_csi_storage_capacity_only_after_someone_else_edits_it()
 {
    let mut cluster = start_with_two_nodes().await;
    cluster.set_flags("--capacity-poll-interval=10ms");
    cluster.run_controllers();
    let reads_after_polls = async |polls| {
        eventually("the capacity is polled", || cluster.driver.call_count("GetCapacity") >= polls)
            .await;
        cluster.api.request_count("GET csistoragecapacities")
    };
    assert_eq!(reads_after_polls(5).await, reads_after_polls(8).await);
    let mut object = cluster.api.list("csistoragecapacities").remove(0);
    object["capacity"] = json!("1Gi");
    cluster.api.put("csistoragecapacities", object);
    eventually("the capacity is corrected", || {
        cluster.api.list("csistoragecapacities")[0]["capacity"] == "100Gi"
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_pvc_gets_an_event_with_the_drivers_explanation_if_no_node_has_capacity_for_its_storage_class()
 {
    let cluster = start_with_two_nodes().await;
    for (class, parameters) in [("fast", json!({"refusal": "no such pool"})), ("slow", json!({}))] {
        let storage_class = json!({
            "metadata": {"name": class},
            "provisioner": DRIVER_NAME,
            "volumeBindingMode": "WaitForFirstConsumer",
            "parameters": parameters,
        });
        cluster.api.put("storageclasses", storage_class);
        // A PVC gets no provisioner annotation until the scheduler has selected a node.
        let metadata = json!({"namespace": "default", "name": class});
        let pvc = json!({"metadata": metadata, "spec": {"storageClassName": class}});
        cluster.api.put("persistentvolumeclaims", pvc);
    }
    cluster.run_controllers();
    let expected = "no node has capacity for StorageClass fast; on node node-1: no such pool";
    cluster.wait_for_event("ProvisioningFailed", expected).await;
    cluster.let_controllers_react_to("csistoragecapacities").await;
    assert_eq!(cluster.event_messages("ProvisioningFailed").len(), 1);
}
