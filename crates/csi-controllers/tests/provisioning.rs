//! Tests how the provisioner creates and deletes local volumes, also after errors and restarts.

use axum::response::{Html, IntoResponse};
use http::StatusCode;
use serde_json::json;
use tonic::Status;

use crate::driver_proxy::DriverProxy;
use crate::fake_api_server::InjectedFault;
use crate::fake_driver::{DRIVER_NAME, TOPOLOGY_KEY};
use crate::{TestCluster, eventually};

#[tokio::test(start_paused = true)]
async fn creating_a_pvc_creates_a_volume_and_deleting_the_pvc_deletes_the_volume() {
    let cluster = TestCluster::start().await;
    cluster.run_controllers();
    let names = ["a", "b", "c", "d", "e"];
    for name in names {
        cluster.create_pvc(name, &[]);
    }
    eventually("all PVCs are bound", || names.iter().all(|name| cluster.is_bound(name))).await;
    eventually("the state files are removed", || cluster.unfinished_volume_count() == 0).await;
    assert_eq!(
        (cluster.driver.volume_ids().len(), cluster.driver.call_count("CreateVolume")),
        (5, 5)
    );
    eventually("the event is emitted", || {
        cluster.event_messages("ProvisioningSucceeded").len() == 5
    })
    .await;

    for name in names {
        cluster.delete_pvc(name);
    }
    eventually("all PVs are deleted", || cluster.api.list("persistentvolumes").is_empty()).await;
    assert_eq!(
        (cluster.driver.volume_ids().len(), cluster.driver.call_count("DeleteVolume")),
        (0, 5)
    );
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_created_once_and_deleted_despite_transient_api_server_errors() {
    let cluster = TestCluster::start().await;
    for (request, status, applies_request) in [
        ("GET persistentvolumeclaims", 500, false),
        ("GET storageclasses", 429, false),
        ("POST persistentvolumes", 500, false),
        // The PV is created, but the controllers get an error.
        ("POST persistentvolumes", 500, true),
        ("GET persistentvolumes", 503, false),
        ("DELETE persistentvolumes", 500, true),
        ("PATCH persistentvolumes", 409, false),
        ("WATCH persistentvolumes", 500, false),
        ("WATCH persistentvolumeclaims", 410, false),
        ("POST events", 500, false),
    ] {
        cluster.api.inject_fault(InjectedFault { request, status, times: 1, applies_request });
    }
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    eventually("the state file is removed", || cluster.unfinished_volume_count() == 0).await;
    assert_eq!(
        (cluster.driver.volume_ids().len(), cluster.api.list("persistentvolumes").len()),
        (1, 1)
    );

    cluster.delete_pvc_and_wait("data").await;
}

#[tokio::test(start_paused = true)]
async fn provisioning_continues_after_the_api_server_ends_the_watches() {
    let cluster = TestCluster::start().await;
    cluster.run_controllers();
    for (name, expires_history) in [("a", false), ("b", true), ("c", false)] {
        cluster.create_pvc(name, &[]);
        eventually("the PVC is bound", || cluster.is_bound(name)).await;
        cluster.api.end_watches(expires_history);
    }
    // The provisioner must not restart its watch more often than necessary.
    assert!(cluster.api.request_count("WATCH persistentvolumeclaims") < 10);
}

#[tokio::test(start_paused = true)]
async fn no_volume_leaks_if_the_provisioner_crashes_during_create_volume_and_the_pvc_is_then_deleted()
 {
    let cluster = TestCluster::start().await;
    cluster.driver.block_calls();
    let controllers = cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    eventually("the call has begun", || cluster.driver.call_count("CreateVolume") == 1).await;
    controllers.abort();
    cluster.delete_pvc("data");
    cluster.driver.unblock_calls();
    eventually("the driver has finished", || cluster.driver.volume_ids().len() == 1).await;
    assert_eq!(cluster.unfinished_volume_count(), 1);

    cluster.run_controllers();
    eventually("the volume is gone", || cluster.driver.volume_ids().is_empty()).await;
    eventually("all PVs are deleted", || cluster.api.list("persistentvolumes").is_empty()).await;
    assert_eq!(cluster.unfinished_volume_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_volume_is_reported_as_leaked_if_its_pvc_has_meanwhile_got_a_pv_for_another_volume() {
    let cluster = TestCluster::start().await;
    cluster.run_controllers();
    cluster.create_pvc("first", &[]);
    eventually("the first PVC is bound", || cluster.is_bound("first")).await;
    cluster.driver.block_calls();
    cluster.create_pvc("data", &[]);
    eventually("the call has begun", || cluster.driver.call_count("CreateVolume") == 2).await;
    let mut pv = cluster.api.list("persistentvolumes").remove(0);
    let uid = cluster.pvc("data")["metadata"]["uid"].take();
    pv["metadata"]["name"] = format!("pvc-{}", uid.as_str().unwrap()).into();
    pv["spec"]["claimRef"] = json!({"namespace": "default", "name": "data", "uid": uid});
    pv["spec"]["csi"]["volumeHandle"] = "another".into();
    cluster.api.put("persistentvolumes", pv);
    cluster.driver.unblock_calls();
    cluster.wait_for_event("PossibleLeak", "its PV refers to another volume").await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_leak_warning_is_emitted_if_a_state_file_without_never_had_pv_names_a_pvc_that_no_longer_exists()
 {
    let cluster = TestCluster::start().await;
    let directory = cluster.directory.path().join("unfinished-volumes");
    std::fs::create_dir(&directory).unwrap();
    let file = directory.join("pvc-3201acd0-3159-4598-91b2-bebe3d1775eb.json");
    std::fs::write(file, include_str!("unfinished-format-1.json")).unwrap();
    let metadata = json!({
        "name": "source",
        "uid": "4d3fe3fc-d139-4900-96dd-07682468eefa",
        "finalizers": ["provisioner.storage.kubernetes.io/cloning-protection"],
    });
    cluster.api.put("persistentvolumeclaims", json!({"metadata": metadata}));
    cluster.run_controllers();
    // The volume's PVC no longer exists, and the old format does not say whether it had a PV.
    cluster.wait_for_event("PossibleLeak", "pvc-3201acd0-3159-4598-91b2-bebe3d1775eb").await;
    eventually("the file is gone", || cluster.unfinished_volume_count() == 0).await;
    assert_eq!(cluster.pvc("source")["metadata"]["finalizers"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_file_in_the_provisioners_state_directory_is_kept_and_does_not_stop_provisioning()
{
    let cluster = TestCluster::start().await;
    let directory = cluster.directory.path().join("unfinished-volumes");
    std::fs::create_dir(&directory).unwrap();
    std::fs::write(directory.join("pvc-1.json"), "{").unwrap();
    // The write of this temporary file was interrupted, so the driver was never called.
    std::fs::write(directory.join("pvc-2.new"), "{").unwrap();
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    eventually("the state file is removed", || cluster.unfinished_volume_count() == 1).await;
    assert_eq!(std::fs::read_to_string(directory.join("pvc-1.json")).unwrap(), "{");
}

/// Returns a running cluster whose PVC was deleted after CreateVolume timed out. The provisioner
/// does not know whether the volume exists.
async fn start_with_pvc_deleted_after_timeout() -> TestCluster {
    let cluster = TestCluster::start().await;
    cluster.run_controllers();
    // After a timeout, the call may still continue in the driver.
    cluster.driver.fail_next_calls([Status::deadline_exceeded("slow disk")]);
    cluster.create_pvc("data", &[]);
    eventually("provisioning fails", || !cluster.event_messages("ProvisioningFailed").is_empty())
        .await;
    cluster.delete_pvc("data");
    cluster
}

#[tokio::test(start_paused = true)]
async fn deleting_a_pvc_after_create_volume_timed_out_leaks_no_volume() {
    let cluster = start_with_pvc_deleted_after_timeout().await;
    eventually("CreateVolume is retried", || cluster.driver.call_count("CreateVolume") == 2).await;
    eventually("the volume is deleted", || cluster.driver.call_count("DeleteVolume") == 1).await;
    eventually("all PVs are deleted", || cluster.api.list("persistentvolumes").is_empty()).await;
    assert_eq!((cluster.driver.volume_ids().len(), cluster.unfinished_volume_count()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn deleting_a_pvc_after_the_error_page_of_a_proxy_leaks_no_volume() {
    let mut cluster = TestCluster::start().await;
    let driver = cluster.driver.clone();
    DriverProxy::start(&mut cluster, move |method| {
        (method == "CreateVolume" && driver.call_count(method) == 1)
            .then(|| (StatusCode::BAD_GATEWAY, Html("<html>Bad Gateway</html>")).into_response())
    });

    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    cluster.wait_for_event("ProvisioningFailed", "502 Bad Gateway").await;
    assert_eq!(cluster.driver.volume_ids().len(), 1);
    cluster.delete_pvc("data");
    eventually("the volume is deleted", || cluster.driver.volume_ids().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn recreating_a_pvc_during_provisioning_creates_a_new_volume_and_deletes_the_first_volume() {
    let mut cluster = TestCluster::start().await;
    cluster.set_flags("--retry-interval-start=5m");
    cluster.driver.fail_next_calls([Status::aborted("still busy")]);
    let controllers = cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    cluster.wait_for_event("ProvisioningFailed", "still busy").await;
    cluster.delete_pvc("data");
    cluster.create_pvc("data", &[]);
    eventually("the second PVC is bound", || cluster.is_bound("data")).await;
    controllers.abort();
    cluster.run_controllers();
    eventually("the first volume is gone", || cluster.driver.call_count("DeleteVolume") == 1).await;
    assert_eq!(cluster.driver.volume_ids().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_provisioner_accepts_the_beta_storage_class_annotation_and_skips_a_pvc_that_already_names_a_pv()
 {
    let cluster = TestCluster::start().await;
    cluster.create_pvc("old", &[("storageClassName", json!(null))]);
    let class = json!({"volume.beta.kubernetes.io/storage-class": "disk"});
    let metadata = json!({"metadata": {"annotations": class}});
    cluster.api.patch("persistentvolumeclaims", "old", &metadata);
    cluster.create_pvc("restored", &[("volumeName", json!("of-a-backup"))]);
    cluster.run_controllers();
    eventually("the PVC is bound", || cluster.is_bound("old")).await;
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    assert_eq!(cluster.driver.volume_ids().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn resource_exhausted_from_create_volume_sends_the_pvc_back_to_the_scheduler() {
    let cluster = TestCluster::start().await;
    cluster.run_controllers();
    cluster.driver.fail_next_calls([Status::resource_exhausted("1 GiB is too much")]);
    cluster.create_pvc("data", &[]);
    let selected_node = || {
        let pvc = cluster.api.get("persistentvolumeclaims", "data").unwrap();
        pvc["metadata"]["annotations"]["volume.kubernetes.io/selected-node"].clone()
    };
    eventually("the node is not selected any more", || selected_node().is_null()).await;
    let events = || cluster.event_messages("ProvisioningFailed");
    eventually("the event is emitted", || !events().is_empty()).await;
    let reason = "RESOURCE_EXHAUSTED: 1 GiB is too much (asking the scheduler for another node)";
    assert_eq!(events(), [reason]);
    assert_eq!(
        (cluster.driver.call_count("CreateVolume"), cluster.unfinished_volume_count()),
        (1, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn a_pvc_with_immediate_binding_is_provisioned_only_on_a_node_with_enough_free_space() {
    let cluster = TestCluster::start().await;
    cluster.api.patch("storageclasses", "disk", &json!({"volumeBindingMode": "Immediate"}));
    for (name, size) in [("data", "1Gi"), ("large", "1Ei")] {
        cluster.create_pvc(name, &[("resources", json!({"requests": {"storage": size}}))]);
        let metadata = json!({"annotations": {"volume.kubernetes.io/selected-node": null}});
        cluster.api.patch("persistentvolumeclaims", name, &json!({"metadata": metadata}));
    }
    cluster.run_controllers();
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    eventually("the event is emitted", || !cluster.event_messages("ProvisioningFailed").is_empty())
        .await;
    assert!(
        cluster.event_messages("ProvisioningFailed")[0]
            .ends_with("on node node-1: less than 1Ei free")
    );
    assert_eq!(cluster.driver.call_count("CreateVolume"), 1);
}

#[tokio::test(start_paused = true)]
async fn recreating_the_storage_class_makes_the_provisioner_retry_a_failing_pvc_at_once() {
    for error in [Status::invalid_argument("no such pool"), Status::deadline_exceeded("slow pool")]
    {
        let mut cluster = TestCluster::start().await;
        cluster.set_flags("--retry-interval-start=5m");
        cluster.run_controllers();
        cluster.driver.fail_next_calls([error]);
        cluster.create_pvc("data", &[]);
        cluster.wait_for_event("ProvisioningFailed", "pool").await;
        let class = json!({"metadata": {"uid": "new"}, "mountOptions": ["new"]});
        cluster.api.patch("storageclasses", "disk", &class);
        eventually("the PVC is bound", || cluster.is_bound("data")).await;
        assert_eq!(cluster.api.list("persistentvolumes")[0]["spec"]["mountOptions"][0], "new");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_keeps_one_up_to_date_csi_storage_capacity_for_each_storage_class() {
    let mut cluster = TestCluster::start().await;
    cluster.options.pod_name = Some("pod".into());
    cluster.options.pod_uid = Some("new".into());
    // An earlier pod has left two objects for one StorageClass, and one for a deleted StorageClass.
    let topology = json!({"matchLabels": {TOPOLOGY_KEY: "node-1"}});
    let labels = json!({
        "csi.storage.k8s.io/drivername": DRIVER_NAME,
        "csi.storage.k8s.io/managed-by": "external-provisioner-node-1",
    });
    for (name, class) in [("old", "disk"), ("twin", "disk"), ("other", "gone")] {
        let metadata = json!({"name": name, "labels": labels});
        let object =
            json!({"metadata": metadata, "storageClassName": class, "nodeTopology": topology});
        cluster.api.put("csistoragecapacities", object);
    }
    cluster.run_controllers();
    let capacities = || {
        let objects = cluster.api.list("csistoragecapacities");
        objects.iter().map(|object| object["capacity"].clone()).collect::<Vec<_>>()
    };
    eventually("one capacity object is left", || capacities() == ["100Gi"]).await;
    cluster.create_pvc("data", &[]);
    // The next poll is a minute away, so only the new volume can cause an update in time.
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    assert_eq!(capacities(), ["99Gi"]);

    let object = cluster.api.list("csistoragecapacities").remove(0);
    assert_eq!(object["metadata"]["ownerReferences"][0]["uid"], "new");
    assert_eq!(object["nodeTopology"], topology);
    let deletion = json!({"metadata": {"deletionTimestamp": "2026-01-02T03:04:05Z"}});
    cluster.api.patch(
        "csistoragecapacities",
        object["metadata"]["name"].as_str().unwrap(),
        &deletion,
    );
    eventually("the capacity object is created again", || capacities() == ["99Gi"]).await;
    cluster.api.patch("storageclasses", "disk", &deletion);
    eventually("the capacity object is deleted", || capacities().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_volume_snapshot_has_a_finalizer_while_pvcs_are_restored_from_it() {
    let cluster = TestCluster::start().await;
    let group = "snapshot.storage.k8s.io";
    cluster.api.put(
        "volumesnapshots",
        json!({
            "metadata": {"namespace": "default", "name": "monday", "uid": "1"},
            "status": {"boundVolumeSnapshotContentName": "content", "readyToUse": true},
        }),
    );
    cluster.api.put(
        "volumesnapshotcontents",
        json!({
            "metadata": {"name": "content"},
            "spec": {"driver": DRIVER_NAME, "volumeSnapshotRef": {"uid": "1"}},
            "status": {"snapshotHandle": "snap-1"},
        }),
    );
    let finalizers = || {
        let snapshot = cluster.api.get("volumesnapshots", "monday").unwrap();
        snapshot["metadata"]["finalizers"].clone()
    };
    cluster.driver.block_calls();
    cluster.run_controllers();
    let source = json!({"apiGroup": group, "kind": "VolumeSnapshot", "name": "monday"});
    for name in ["data", "second", "third"] {
        cluster.create_pvc(name, &[("dataSource", source.clone())]);
    }
    eventually("the calls have begun", || cluster.driver.call_count("CreateVolume") == 3).await;
    let finalizer = "provisioner.storage.kubernetes.io/volumesnapshot-as-source-protection";
    assert_eq!(finalizers(), json!([finalizer]));
    cluster.driver.unblock_calls();
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    eventually("the finalizer is removed", || finalizers() == json!([])).await;
}

#[tokio::test(start_paused = true)]
async fn a_released_pv_from_the_upstream_external_provisioner_is_deleted_together_with_its_volume()
{
    let cluster = TestCluster::start().await;
    // Old releases of external-provisioner did not record the Secret in an annotation of the PV.
    // The name of this StorageClass's Secret cannot be resolved without the deleted PVC.
    let key = |part| format!("csi.storage.k8s.io/node-publish-secret-{part}");
    let parameters = json!({key("name"): "${pvc.annotations['key']}", key("namespace"): "default"});
    cluster.api.patch("storageclasses", "disk", &json!({"parameters": parameters}));
    cluster.run_controllers();
    eventually("the watches run", || cluster.api.request_count("WATCH persistentvolumes") == 1)
        .await;
    let expression = json!({"key": TOPOLOGY_KEY, "operator": "In", "values": ["node-1"]});
    let term = json!({"matchExpressions": [expression]});
    cluster.api.put(
        "persistentvolumes",
        json!({
            "metadata": {
                "name": "pvc-1",
                "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER_NAME},
                "finalizers": ["external-provisioner.volume.kubernetes.io/finalizer"],
            },
            "spec": {
                "claimRef": {"namespace": "default", "name": "gone", "uid": "1"},
                "csi": {"driver": DRIVER_NAME, "volumeHandle": "pvc-1"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
                "persistentVolumeReclaimPolicy": "Delete",
                "storageClassName": "disk",
            },
        }),
    );
    eventually("all PVs are deleted", || cluster.api.list("persistentvolumes").is_empty()).await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 1);
}

#[tokio::test(start_paused = true)]
async fn provisioning_metrics_have_the_same_names_as_in_external_provisioner() {
    let cluster = TestCluster::start().await;
    let agent = cluster.run_with_agent().await;

    cluster.create_pvc("good", &[]);
    cluster.create_pvc("bad", &[("volumeAttributesClassName", json!("missing"))]);
    eventually("the valid PVC is bound", || cluster.is_bound("good")).await;
    eventually("the event is emitted", || cluster.event_messages("ProvisioningFailed").len() == 1)
        .await;
    let metrics = agent.get("/metrics").await;
    for expected in [
        "controller_persistentvolumeclaim_provision_total{class=\"disk\",source=\"\"} 1",
        "controller_persistentvolumeclaim_provision_failed_total{class=\"disk\",source=\"\"} 1",
        "controller_persistentvolumeclaim_provision_duration_seconds_count{class=\"disk\",source=\"\"} 1",
        "csi_controller_waiting{controller=\"claims\",namespace=\"default\",name=\"bad\"} 1",
        "csi_controller_queue_length{queue=\"claims\"} 1",
        "csistoragecapacities_desired_goal 1",
        "csi_sidecar_operations_seconds_count{driver_name=\"disk.acme.io\",method_name=\"/csi.v1.Controller/CreateVolume\",grpc_status_code=\"OK\"} 1",
    ] {
        assert!(metrics.lines().any(|line| line == expected), "{expected} is not in\n{metrics}");
    }
}

/// Returns a cluster in which the first CreateVolume call for the PVC `clone` has failed with
/// `error`, and the source PVC was then deleted. The controllers are stopped.
async fn start_with_failed_clone(error: Status) -> TestCluster {
    let mut cluster =
        TestCluster::start_with_capabilities(&[csi_identity::ControllerCapability::CloneVolume])
            .await;
    cluster.set_flags("--retry-interval-start=5m");
    let key = |part| format!("csi.storage.k8s.io/secret-{part}");
    let parameters = json!({key("name"): "login", key("namespace"): "default"});
    cluster.api.patch("storageclasses", "disk", &json!({"parameters": parameters}));
    cluster.api.put("secrets", json!({"metadata": {"name": "login"}}));
    let controllers = cluster.run_controllers();
    cluster.create_pvc("source", &[]);
    eventually("the source is bound", || cluster.is_bound("source")).await;
    cluster.driver.fail_next_calls([error]);
    cluster.create_pvc(
        "clone",
        &[("dataSource", json!({"kind": "PersistentVolumeClaim", "name": "source"}))],
    );
    cluster.wait_for_event("ProvisioningFailed", "busy").await;
    cluster.delete_pvc("source");
    cluster.wait_for_event("CloningProtection", "Waiting").await;
    controllers.abort();
    cluster
}

#[tokio::test(start_paused = true)]
async fn deleting_the_source_pvc_of_a_failed_clone_is_delayed_until_a_retry_of_the_clone_succeeds()
{
    let cluster = start_with_failed_clone(Status::internal("busy")).await;
    cluster.run_controllers();
    eventually("the clone is bound", || cluster.is_bound("clone")).await;
    eventually("the source is gone", || cluster.pvc("source").is_null()).await;
}

#[tokio::test(start_paused = true)]
async fn the_source_pvc_of_an_unfinished_clone_becomes_deletable_once_the_clone_pvc_and_its_secret_are_gone()
 {
    let cluster = start_with_failed_clone(Status::aborted("busy")).await;
    cluster.delete_pvc("clone");
    cluster.api.delete("secrets", "login");
    cluster.run_controllers();
    eventually("the source is gone", || cluster.pvc("source").is_null()).await;
    assert_eq!(cluster.unfinished_volume_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn if_the_storage_class_is_replaced_after_a_lost_create_volume_response_the_pv_uses_the_old_class()
 {
    let mut cluster = TestCluster::start().await;
    cluster.set_flags("--retry-interval-start=5m");
    cluster.run_controllers();
    cluster
        .driver
        .fail_next_calls([Status::aborted("slow"), Status::already_exists("with other options")]);
    cluster.create_pvc("data", &[]);
    cluster.wait_for_event("ProvisioningFailed", "slow").await;
    cluster.api.patch(
        "storageclasses",
        "disk",
        &json!({"metadata": {"uid": "new"}, "mountOptions": ["new"]}),
    );
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    assert!(cluster.api.list("persistentvolumes")[0]["spec"]["mountOptions"].is_null());
}

#[tokio::test(start_paused = true)]
async fn a_volume_without_a_pv_is_reported_as_a_possible_leak_if_its_storage_class_gets_other_parameters()
 {
    for (parameters, expected_warnings) in [(json!(null), 0), (json!({"pool": "other"}), 1)] {
        let cluster = TestCluster::start().await;
        cluster.api.forbid("POST persistentvolumes");
        cluster.run_controllers();
        cluster.create_pvc("data", &[]);
        cluster.wait_for_event("ProvisioningFailed", "cannot create the PV").await;
        let first_id = cluster.driver.volume_ids().remove(0);
        let class = json!({"metadata": {"uid": "new"}, "parameters": parameters});
        cluster.api.patch("storageclasses", "disk", &class);
        cluster.let_controllers_react_to("storageclasses").await;
        cluster.api.clear_faults();
        eventually("the PVC is bound", || cluster.is_bound("data")).await;
        // Warnings are written in order, so this one follows any report of a leak.
        cluster.driver.fail_next_calls([Status::internal("marker")]);
        cluster.create_pvc("later", &[]);
        cluster.wait_for_event("ProvisioningFailed", "marker").await;
        let warnings = cluster.event_messages("PossibleLeak");
        assert_eq!(warnings.len(), expected_warnings, "{warnings:?}");
        assert!(warnings.iter().all(|warning| warning.contains(&format!("ID {first_id} "))));
        assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_driver_without_create_delete_volume_gets_neither_call() {
    let mut cluster = TestCluster::start().await;
    let name = crate::fake_driver::DRIVER_WITHOUT_PROVISIONING;
    cluster.replace_driver(name, &[]).await;
    cluster.api.patch("storageclasses", "disk", &json!({"provisioner": name}));
    cluster.create_pvc("new", &[]);
    let annotations = json!({"volume.kubernetes.io/storage-provisioner": name});
    cluster.api.patch(
        "persistentvolumeclaims",
        "new",
        &json!({"metadata": {"annotations": annotations}}),
    );
    crate::expansion::put_bound_pvc_and_pv(&cluster, "old", "1Gi");
    let spec = json!({"csi": {"driver": name}, "persistentVolumeReclaimPolicy": "Delete"});
    cluster.api.patch("persistentvolumes", "old", &json!({"spec": spec}));
    cluster.delete_pvc("old");
    cluster.run_controllers();
    for (reason, method) in
        [("ProvisioningFailed", "CreateVolume"), ("VolumeFailedDelete", "DeleteVolume")]
    {
        cluster.wait_for_event(reason, "does not have CREATE_DELETE_VOLUME").await;
        assert_eq!(cluster.driver.call_count(method), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_volume_is_not_accepted_as_a_clone() {
    let cluster = start_with_failed_clone(Status::internal("busy")).await;
    cluster.driver.edit_created_volumes(|volume| volume.content_source = None);
    cluster.run_controllers();
    cluster.wait_for_event("ProvisioningFailed", "an empty volume").await;
    eventually("only the source has a volume", || cluster.driver.volume_ids().len() == 1).await;
    assert!(!cluster.is_bound("clone"));
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_is_too_small_is_deleted_but_an_unknown_size_is_accepted() {
    let cluster = TestCluster::start().await;
    cluster.driver.edit_created_volumes(|volume| volume.capacity_bytes -= 1);
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    cluster.wait_for_event("ProvisioningFailed", "bytes instead of").await;
    eventually("the volume is deleted", || cluster.driver.volume_ids().is_empty()).await;
    assert!(!cluster.is_bound("data"));
    cluster.driver.edit_created_volumes(|volume| volume.capacity_bytes = 0);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
}

#[tokio::test(start_paused = true)]
async fn delete_volume_is_not_called_for_an_unusable_volume_without_an_id() {
    let cluster = TestCluster::start().await;
    cluster.driver.edit_created_volumes(|volume| {
        volume.capacity_bytes = 1;
        volume.volume_id.clear();
    });
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    cluster.wait_for_event("ProvisioningFailed", "bytes instead of").await;
    let events = cluster.event_messages("ProvisioningFailed");
    assert_eq!(events, ["the volume has 1 bytes instead of 1073741824"]);
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
}

/// Velero's data mover gives a PVC a selector, and provides the PV later.
#[tokio::test(start_paused = true)]
async fn a_pvc_with_a_selector_gets_a_warning_but_does_not_count_as_waiting() {
    for node in [Some("node-1"), None] {
        let cluster = TestCluster::start().await;
        cluster.api.patch("storageclasses", "disk", &json!({"volumeBindingMode": "Immediate"}));
        let selector = json!({"matchLabels": {"restore": "1"}});
        let more_than_is_free = json!({"requests": {"storage": "1Ti"}});
        cluster.create_pvc("data", &[("selector", selector), ("resources", more_than_is_free)]);
        cluster.select_node("data", node);
        let agent = cluster.run_with_agent().await;
        cluster.wait_for_event("ProvisioningFailed", "a PVC with a selector").await;
        assert!(!agent.get("/metrics").await.contains("csi_controller_waiting{"));
        assert_eq!(cluster.driver.call_count("CreateVolume"), 0);
    }
}
