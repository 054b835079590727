//! Tests that the provisioner never deletes a volume for which an administrator has written a PV,
//! or which may have been used without the provisioner's knowledge.

use csi_controllers::Controller;
use serde_json::json;
use tonic::Status;

use crate::fake_driver::{DRIVER_NAME, TOPOLOGY_KEY};
use crate::{TestCluster, eventually, shared_volumes};

/// Returns two test clusters. In the first, the provisioner manages one node's local volumes. In
/// the second, it manages all volumes of the cluster. Each cluster has a pending PVC named `data`.
async fn start_local_and_shared_clusters() -> [TestCluster; 2] {
    let mut clusters = [
        TestCluster::start().await,
        shared_volumes::start_shared_cluster(Controller::Provisioner).await,
    ];
    for cluster in &mut clusters {
        cluster.set_flags("--retry-interval-start=5m");
        cluster.create_pvc("data", &[]);
    }
    clusters
}

/// Returns the name that the provisioner gives to the volume and the PV of the PVC `data`.
fn provisioned_pv_name(cluster: &TestCluster) -> String {
    format!("pvc-{}", cluster.pvc("data")["metadata"]["uid"].as_str().unwrap())
}

/// Creates a PV named `by-hand`, as an administrator would for an existing volume. The PV refers to
/// the volume that the driver creates for the PVC named `data`, but its `claimRef` names
/// `pvc_name`.
pub(crate) fn import_volume(cluster: &TestCluster, pvc_name: &str, reclaim_policy: &str) {
    let node = json!({"key": TOPOLOGY_KEY, "operator": "In", "values": ["node-1"]});
    let handle = format!("vol-{}", provisioned_pv_name(cluster));
    let spec = json!({
        "claimRef": {"name": pvc_name, "uid": cluster.pvc(pvc_name)["metadata"]["uid"]},
        "csi": {"driver": DRIVER_NAME, "volumeHandle": handle},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}},
        "persistentVolumeReclaimPolicy": reclaim_policy,
    });
    cluster.api.put("persistentvolumes", json!({"metadata": {"name": "by-hand"}, "spec": spec}));
}

#[tokio::test(start_paused = true)]
async fn manually_binding_a_pvc_after_create_volume_timed_out_stops_retries_and_warns_of_a_volume_leak()
 {
    for is_deleted in [false, true] {
        for cluster in start_local_and_shared_clusters().await {
            let name = provisioned_pv_name(&cluster);
            cluster.driver.fail_next_calls([Status::deadline_exceeded("slow")]);
            cluster.run_controllers();
            cluster.wait_for_event("ProvisioningFailed", "slow").await;
            let bound = json!({"spec": {"volumeName": "by-hand"}});
            cluster.api.patch("persistentvolumeclaims", "data", &bound);
            if is_deleted {
                cluster.delete_pvc("data");
            }
            cluster.wait_for_event("PossibleLeak", &name).await;
            assert_eq!(cluster.driver.call_count("CreateVolume"), 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_gets_a_handwritten_pv_during_create_volume_is_not_deleted() {
    for stalled_resource in [None, Some("persistentvolumeclaims")] {
        for cluster in start_local_and_shared_clusters().await {
            cluster.driver.block_calls();
            cluster.run_controllers();
            eventually("the call has begun", || cluster.driver.call_count("CreateVolume") == 1)
                .await;
            cluster.api.stall_watches(stalled_resource);
            import_volume(&cluster, "data", "Retain");
            eventually("the PVC is bound", || cluster.is_bound("data")).await;
            cluster.driver.unblock_calls();
            cluster.wait_for_event("PossibleLeak", "vol-pvc-").await;
            eventually("only one PV is left", || cluster.api.list("persistentvolumes").len() == 1)
                .await;
            assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_two_pvs_refer_to_is_deleted_only_when_both_pvs_are_released() {
    for cluster in start_local_and_shared_clusters().await {
        cluster.run_controllers();
        eventually("the PVC is bound", || cluster.is_bound("data")).await;
        cluster.create_pvc("second", &[("volumeName", json!("by-hand"))]);
        import_volume(&cluster, "second", "Delete");
        cluster.delete_pvc("data");
        cluster.wait_for_event("PossibleLeak", "PV by-hand also refers to").await;
        eventually("only one PV is left", || cluster.api.list("persistentvolumes").len() == 1)
            .await;
        assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
        cluster.delete_pvc_and_wait("second").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leak_warning_is_emitted_if_a_pvc_whose_volume_has_no_pv_is_deleted_while_the_provisioner_is_down()
 {
    let [local, mut shared] = start_local_and_shared_clusters().await;
    local.api.forbid("POST persistentvolumes");
    // With shared storage, another replica may have created the PV even after a mere timeout.
    shared.options.state_dir = Some(shared.directory.path().to_owned());
    shared.driver.fail_next_calls([Status::deadline_exceeded("slow")]);
    for cluster in [local, shared] {
        let controllers = cluster.run_controllers();
        eventually("provisioning fails", || {
            !cluster.event_messages("ProvisioningFailed").is_empty()
        })
        .await;
        controllers.abort();
        cluster.api.clear_faults();
        cluster.delete_pvc("data");
        cluster.run_controllers();
        cluster.wait_for_event("PossibleLeak", "was not active").await;
        eventually("the state file is removed", || cluster.unfinished_volume_count() == 0).await;
        assert_eq!(cluster.driver.call_count("CreateVolume"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn deleting_a_pvc_keeps_its_local_volume_if_a_second_pv_usable_on_that_node_refers_to_the_volume()
 {
    let affinity_to = |key, node| {
        let term = json!({"matchExpressions": [{"key": key, "operator": "In", "values": [node]}]});
        json!({"required": {"nodeSelectorTerms": [term]}})
    };
    for (affinity, is_kept) in [
        (json!(null), true),
        (affinity_to("kubernetes.io/hostname", "node-1"), true),
        (affinity_to(TOPOLOGY_KEY, "node-2"), false),
    ] {
        for times_out in [false, true] {
            let cluster = TestCluster::start().await;
            cluster.create_pvc("data", &[]);
            import_volume(&cluster, "other", "Retain");
            cluster.api.patch(
                "persistentvolumes",
                "by-hand",
                &json!({"spec": {"nodeAffinity": affinity}}),
            );
            if times_out {
                cluster.driver.fail_next_calls([Status::deadline_exceeded("slow")]);
            }
            let controllers = cluster.run_controllers();
            if times_out {
                cluster.wait_for_event("ProvisioningFailed", "slow").await;
                controllers.abort();
                cluster.run_controllers();
            } else {
                eventually("the PVC is bound", || cluster.is_bound("data")).await;
            }
            cluster.delete_pvc("data");
            let delete_calls = || cluster.driver.call_count("DeleteVolume");
            eventually("the volume is deleted or reported", || {
                delete_calls() + cluster.event_messages("PossibleLeak").len() > 0
            })
            .await;
            assert_eq!(delete_calls() == 0, is_kept, "{affinity}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_with_two_released_pvs_is_not_deleted_while_one_of_them_has_a_volume_attachment() {
    let [_, cluster] = start_local_and_shared_clusters().await;
    let spec = json!({"attacher": DRIVER_NAME, "source": {"persistentVolumeName": "by-hand"}});
    cluster.api.put("volumeattachments", json!({"metadata": {"name": "a"}, "spec": spec}));
    import_volume(&cluster, "gone", "Delete");
    cluster.run_controllers();
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    cluster.delete_pvc("data");
    cluster.wait_for_event("PossibleLeak", "PV by-hand also refers to").await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
    cluster.api.delete("volumeattachments", "a");
    eventually("the volume is deleted", || cluster.driver.volume_ids().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_volume_leak_warning_is_emitted_if_create_volume_for_a_deleted_pvc_times_out_and_then_fails()
 {
    let cluster = TestCluster::start().await;
    cluster.driver.fail_next_calls([Status::deadline_exceeded("slow"), Status::internal("broken")]);
    cluster.driver.block_calls();
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    eventually("the call has begun", || cluster.driver.call_count("CreateVolume") == 1).await;
    cluster.delete_pvc("data");
    cluster.driver.unblock_calls();
    cluster.wait_for_event("PossibleLeak", "INTERNAL: broken").await;
}
