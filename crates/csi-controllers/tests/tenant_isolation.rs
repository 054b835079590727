//! Tests that one tenant's objects do not harm other tenants.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use csi_controllers::Controller;
use serde_json::json;

use crate::{TestCluster, eventually, shared_volumes};

#[tokio::test(start_paused = true)]
async fn a_pvc_that_cannot_be_parsed_does_not_stop_the_provisioning_of_other_pvcs() {
    for cluster in [
        TestCluster::start().await,
        shared_volumes::start_shared_cluster(Controller::Provisioner).await,
    ] {
        let conditions = json!([{"lastProbeTime": "9999-12-31T23:59:59Z"}]);
        let metadata = json!({"namespace": "team", "name": "odd"});
        let unparsable_pvc = json!({"metadata": metadata, "status": {"conditions": conditions}});
        cluster.api.put("persistentvolumeclaims", unparsable_pvc.clone());
        cluster.run_controllers();
        for name in ["a", "b"] {
            cluster.create_pvc(name, &[]);
            eventually("the PVC is bound", || cluster.is_bound(name)).await;
            cluster.api.put("persistentvolumeclaims", unparsable_pvc.clone());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_storage_class_name_is_escaped_in_events_and_is_not_used_as_a_metric_label() {
    let cluster = TestCluster::start().await;
    let class = format!("odd\n{}", "x".repeat(5000));
    let source = json!({"apiGroup": "example.com", "kind": "OddKind", "name": "a"});
    cluster.create_pvc("data", &[("storageClassName", json!(class)), ("dataSource", source)]);
    let agent = cluster.run_with_agent().await;
    cluster.wait_for_event("ProvisioningFailed", "does not exist").await;
    assert!(cluster.event_messages("ProvisioningFailed")[0].starts_with(r"StorageClass odd\nxxx"));
    assert!(agent.get("/metrics").await.contains(r#"failed_total{class="",source="other"}"#));
}

#[tokio::test(start_paused = true)]
async fn the_provisioners_state_directory_and_its_files_are_accessible_only_to_their_owner() {
    let cluster = TestCluster::start().await;
    let directory = cluster.directory.path().join("unfinished-volumes");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("old.json"), "").unwrap();
    fs::set_permissions(&directory, Permissions::from_mode(0o755)).unwrap();
    cluster.driver.block_calls();
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    eventually("the call has begun", || cluster.driver.call_count("CreateVolume") == 1).await;
    let files = fs::read_dir(&directory).unwrap().map(|file| file.unwrap().path());
    let paths = files.chain([directory]);
    let modes = paths.map(|path| path.metadata().unwrap().permissions().mode() & 0o777);
    assert_eq!(modes.collect::<Vec<_>>(), [0o600, 0o600, 0o700]);
}
