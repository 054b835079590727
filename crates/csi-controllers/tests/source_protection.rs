//! Tests that the source of a clone or restore stays between two attempts, and no longer than needed.

use std::iter::repeat_n;

use csi_identity::ControllerCapability::CloneVolume;
use serde_json::{Value, json};
use tonic::Status;

use crate::expansion::put_bound_pvc_and_pv;
use crate::fake_driver::DRIVER_NAME;
use crate::{TestCluster, eventually};

const PVCS: &str = "persistentvolumeclaims";
const SNAPSHOTS: &str = "volumesnapshots";
/// The resource of the source, and whether the provisioner manages all nodes.
const SETUPS: [(&str, bool); 4] =
    [(PVCS, false), (PVCS, true), (SNAPSHOTS, false), (SNAPSHOTS, true)];

/// Returns a cluster with a PVC and a VolumeSnapshot that are both named `source`.
async fn start_with_sources(manages_all_nodes: bool) -> TestCluster {
    let mut cluster = TestCluster::start_with_capabilities(&[CloneVolume]).await;
    if manages_all_nodes {
        cluster.manage_all_nodes();
    }
    cluster.set_flags("--retry-interval-start=20ms --retry-interval-max=100ms");
    cluster.add_node("node-1", "node-1");
    put_bound_pvc_and_pv(&cluster, "source", "1Gi");
    let snapshot = json!({
        "metadata": {"namespace": "default", "name": "source", "uid": "1"},
        "status": {"boundVolumeSnapshotContentName": "content", "readyToUse": true},
    });
    cluster.api.put(SNAPSHOTS, snapshot);
    let content = json!({
        "metadata": {"name": "content"},
        "spec": {"driver": DRIVER_NAME, "volumeSnapshotRef": {"uid": "1"}},
        "status": {"snapshotHandle": "snap-1"},
    });
    cluster.api.put("volumesnapshotcontents", content);
    cluster
}

/// Creates a PVC whose data source is the object `source` of the resource `plural`.
fn create_copy(cluster: &TestCluster, name: &str, plural: &str) {
    let source = if plural == PVCS {
        json!({"kind": "PersistentVolumeClaim", "name": "source"})
    } else {
        json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "source"})
    };
    cluster.create_pvc(name, &[("dataSource", source)]);
}

/// Makes each PVC need a Secret with the PVC's name.
fn require_secrets(cluster: &TestCluster) {
    let key = |part| format!("csi.storage.k8s.io/secret-{part}");
    let parameters = json!({key("name"): "${pvc.name}", key("namespace"): "default"});
    cluster.api.patch("storageclasses", "disk", &json!({"parameters": parameters}));
}

fn source_finalizers(cluster: &TestCluster, plural: &str) -> Value {
    cluster.api.get(plural, "source").unwrap()["metadata"]["finalizers"].take()
}

#[tokio::test(start_paused = true)]
async fn a_source_that_is_deleted_after_a_failed_attempt_stays_until_the_retry_succeeds() {
    for (plural, manages_all_nodes) in SETUPS {
        for fails_before_the_call in [false, true] {
            let cluster = start_with_sources(manages_all_nodes).await;
            if fails_before_the_call {
                require_secrets(&cluster);
            } else {
                cluster.driver.fail_next_calls(repeat_n(Status::internal("busy"), 1000));
            }
            create_copy(&cluster, "copy", plural);
            cluster.run_controllers();
            cluster
                .wait_for_event(
                    "ProvisioningFailed",
                    if fails_before_the_call { "copy" } else { "busy" },
                )
                .await;
            cluster.api.delete(plural, "source");
            cluster.api.put("secrets", json!({"metadata": {"name": "copy"}}));
            cluster.driver.stop_failing();
            eventually("the PVC is bound", || cluster.is_bound("copy")).await;
            eventually("the source is gone", || cluster.api.get(plural, "source").is_none()).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_source_keeps_its_finalizer_until_its_last_pending_pvc_is_deleted() {
    for (plural, manages_all_nodes) in SETUPS {
        let cluster = start_with_sources(manages_all_nodes).await;
        require_secrets(&cluster);
        cluster.api.put("secrets", json!({"metadata": {"name": "healthy"}}));
        create_copy(&cluster, "failing", plural);
        cluster.run_controllers();
        cluster.wait_for_event("ProvisioningFailed", "failing").await;
        create_copy(&cluster, "healthy", plural);
        cluster.wait_for_event("ProvisioningSucceeded", "Successfully").await;
        let versions = cluster.api.history(plural);
        assert!(versions.iter().all(|object| object["metadata"]["finalizers"] != json!([])));
        cluster.delete_pvc("failing");
        eventually("the finalizer is gone", || source_finalizers(&cluster, plural) == json!([]))
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_cloned_pvc_that_names_a_former_provisioner_can_be_deleted() {
    for manages_all_nodes in [false, true] {
        let cluster = start_with_sources(manages_all_nodes).await;
        let metadata = json!({
            "annotations": {"volume.kubernetes.io/storage-provisioner": "former.acme.io"},
            "finalizers": ["provisioner.storage.kubernetes.io/cloning-protection"],
        });
        cluster.api.patch(PVCS, "source", &json!({"metadata": metadata}));
        cluster.delete_pvc("source");
        cluster.run_controllers();
        eventually("the PVC is gone", || cluster.pvc("source").is_null()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_further_clone_or_restore_reads_the_source_once_and_notices_a_lost_finalizer() {
    for (plural, manages_all_nodes) in SETUPS {
        let cluster = start_with_sources(manages_all_nodes).await;
        cluster.driver.block_calls();
        for name in ["a", "b", "c"] {
            create_copy(&cluster, name, plural);
        }
        cluster.run_controllers();
        eventually("three calls", || cluster.driver.call_count("CreateVolume") == 3).await;
        let mut reads = cluster.api.single_object_requests();
        let path = format!("{plural}/source");
        reads.retain(|request| request.starts_with("GET") && request.ends_with(&path));
        // Adding the finalizer takes one more read.
        assert_eq!(reads.len(), 4);

        let finalizers = source_finalizers(&cluster, plural);
        cluster.api.patch(plural, "source", &json!({"metadata": {"finalizers": []}}));
        create_copy(&cluster, "d", plural);
        eventually("the fourth call", || cluster.driver.call_count("CreateVolume") == 4).await;
        assert_eq!(source_finalizers(&cluster, plural), finalizers);
    }
}
