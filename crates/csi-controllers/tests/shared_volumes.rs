//! Tests central controllers that manage all volumes of a driver, as for network storage.

use std::time::Duration;

use csi_controllers::{ClusterOptions, Controller};
use csi_identity::ControllerCapability;
use serde_json::{Value, json};
use tonic::Status;

use crate::fake_api_server::InjectedFault;
use crate::fake_driver::{DRIVER_NAME, TOPOLOGY_KEY};
use crate::{TestCluster, crash_at_each_request, eventually};

/// Returns a test cluster that is configured to run only `controller`, for volumes that are not
/// local to a node. The cluster has `node-1` in zone `a`, `node-2` in zone `b`, and Secrets named
/// `data` and `attach`.
pub(crate) async fn start_shared_cluster(controller: Controller) -> TestCluster {
    let mut cluster = TestCluster::start_with_capabilities(&[
        ControllerCapability::PublishUnpublishVolume,
        ControllerCapability::ListVolumes,
        ControllerCapability::ListVolumesPublishedNodes,
        ControllerCapability::ModifyVolume,
    ])
    .await;
    cluster.options.controllers = vec![controller];
    cluster.manage_all_nodes();
    cluster.add_node("node-1", "a");
    cluster.add_node("node-2", "b");
    for name in ["data", "attach"] {
        let metadata = json!({"namespace": "default", "name": name});
        let data = json!({"password": "c2VjcmV0"});
        cluster.api.put("secrets", json!({"metadata": metadata, "data": data}));
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_created_in_the_zone_of_the_selected_node_with_the_secrets_of_its_storage_class()
 {
    let cluster = start_shared_cluster(Controller::Provisioner).await;
    let parameters = json!({
        "csi.storage.k8s.io/provisioner-secret-name": "${pvc.name}",
        "csi.storage.k8s.io/provisioner-secret-namespace": "${pvc.namespace}",
        "csi.storage.k8s.io/controller-publish-secret-name": "attach",
        "csi.storage.k8s.io/controller-publish-secret-namespace": "default",
    });
    cluster.api.patch("storageclasses", "disk", &json!({"parameters": parameters}));
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    let key = "volume.kubernetes.io/selected-node";
    let selected = |node: Value| json!({"metadata": {"annotations": {key: node}}});
    cluster.api.patch("persistentvolumeclaims", "data", &selected(json!("node-2")));
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    assert_eq!(cluster.driver.last_secrets()["password"], "secret");
    let pv = cluster.api.list("persistentvolumes").remove(0);
    let terms = &pv["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
    let expected =
        json!([{"matchExpressions": [{"key": TOPOLOGY_KEY, "operator": "In", "values": ["b"]}]}]);
    assert_eq!(*terms, expected);
    let secret = json!({"name": "attach", "namespace": "default"});
    assert_eq!(pv["spec"]["csi"]["controllerPublishSecretRef"], secret);

    cluster.delete_pvc_and_wait("data").await;
}

#[tokio::test(start_paused = true)]
async fn a_pvc_goes_back_to_the_scheduler_if_its_selected_node_or_that_nodes_csinode_is_deleted() {
    for plural in ["nodes", "csinodes"] {
        let cluster = start_shared_cluster(Controller::Provisioner).await;
        cluster.api.delete(plural, "node-1");
        cluster.create_pvc("data", &[]);
        cluster.run_controllers();
        cluster.wait_for_event("ProvisioningFailed", "asking the scheduler").await;
        assert!(cluster.selected_node("data").is_null());
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_deleted_even_if_its_provisioner_secret_no_longer_exists() {
    let cluster = start_shared_cluster(Controller::Provisioner).await;
    let parameters = json!({
        "csi.storage.k8s.io/provisioner-secret-name": "data",
        "csi.storage.k8s.io/provisioner-secret-namespace": "default",
    });
    cluster.api.patch("storageclasses", "disk", &json!({"parameters": parameters}));
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    cluster.api.delete("secrets", "data");
    cluster.delete_pvc_and_wait("data").await;
}

/// The source PVCs and VolumeSnapshots already have the provisioner's finalizers when the
/// provisioner starts, as if an earlier replica had added the finalizers and then stopped.
#[tokio::test(start_paused = true)]
async fn at_startup_the_provisioner_removes_its_leftover_finalizers_from_unused_clone_and_restore_sources()
 {
    let cluster = start_shared_cluster(Controller::Provisioner).await;
    let clone_finalizer = "provisioner.storage.kubernetes.io/cloning-protection";
    let restore_finalizer = "provisioner.storage.kubernetes.io/volumesnapshot-as-source-protection";
    let deleted_at = "2026-01-02T03:04:05Z";
    for (name, provisioner) in
        [("free", DRIVER_NAME), ("needed", DRIVER_NAME), ("foreign", "other.acme.io")]
    {
        cluster.create_pvc(name, &[]);
        let key = "volume.kubernetes.io/storage-provisioner";
        let metadata = json!({"finalizers": [clone_finalizer], "annotations": {key: provisioner}});
        let mut patch = json!({"metadata": metadata});
        cluster.api.patch("persistentvolumeclaims", name, &patch);
        patch["metadata"]["deletionTimestamp"] = json!(deleted_at);
        cluster.api.patch("persistentvolumeclaims", name, &patch);

        let metadata = json!({
            "namespace": "default",
            "name": name,
            "uid": name,
            "deletionTimestamp": deleted_at,
            "finalizers": [restore_finalizer],
        });
        let status = json!({"boundVolumeSnapshotContentName": name});
        cluster.api.put("volumesnapshots", json!({"metadata": metadata, "status": status}));
        let spec = json!({"driver": provisioner, "volumeSnapshotRef": {"uid": name}});
        let content = json!({"metadata": {"name": name}, "spec": spec});
        cluster.api.put("volumesnapshotcontents", content);
    }
    let metadata =
        json!({"namespace": "default", "name": "no-content", "finalizers": [restore_finalizer]});
    cluster.api.put("volumesnapshots", json!({"metadata": metadata}));
    cluster.api.delete("volumesnapshots", "no-content");
    // These PVCs stay pending, because another driver is responsible for them.
    let group = "snapshot.storage.k8s.io";
    for (name, source) in [
        ("copy", json!({"kind": "PersistentVolumeClaim", "name": "needed"})),
        ("restored", json!({"apiGroup": group, "kind": "VolumeSnapshot", "name": "needed"})),
    ] {
        let metadata = json!({"namespace": "default", "name": name});
        let pvc = json!({"metadata": metadata, "spec": {"dataSource": source}});
        cluster.api.put("persistentvolumeclaims", pvc);
    }
    cluster.run_controllers();
    for plural in ["persistentvolumeclaims", "volumesnapshots"] {
        eventually("the unused source is deleted", || cluster.api.get(plural, "free").is_none())
            .await;
    }
    eventually("the snapshot without a content is deleted", || {
        cluster.api.get("volumesnapshots", "no-content").is_none()
    })
    .await;
    cluster.wait_for_event("CloningProtection", "Waiting").await;
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    for plural in ["persistentvolumeclaims", "volumesnapshots"] {
        for name in ["needed", "foreign"] {
            assert!(cluster.api.get(plural, name).is_some(), "{plural} {name}");
        }
    }
}

/// Returns a test cluster that is configured for the attacher. It has a PV named `data`, and a
/// VolumeAttachment named `a` that requests this PV on `node-1` and is not attached yet.
pub(crate) async fn start_with_attachment() -> TestCluster {
    let cluster = start_shared_cluster(Controller::Attacher).await;
    let csi = json!({
        "driver": DRIVER_NAME,
        "volumeHandle": "data",
        "controllerPublishSecretRef": {"name": "attach", "namespace": "default"},
    });
    let spec = json!({"csi": csi, "claimRef": {"name": "data"}});
    cluster.api.put("persistentvolumes", json!({"metadata": {"name": "data"}, "spec": spec}));
    let source = json!({"persistentVolumeName": "data"});
    let spec = json!({"attacher": DRIVER_NAME, "nodeName": "node-1", "source": source});
    cluster.api.put("volumeattachments", json!({"metadata": {"name": "a"}, "spec": spec}));
    cluster
}

/// Returns the VolumeAttachment named `a`, or JSON null if that object does not exist.
pub(crate) fn attachment(cluster: &TestCluster) -> Value {
    cluster.api.get("volumeattachments", "a").unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn the_attacher_caches_a_csi_node_id_for_concurrent_attaches_but_soon_notices_when_the_id_changes()
 {
    let mut cluster = start_with_attachment().await;
    cluster.set_flags("--worker-threads=20");
    let spec = attachment(&cluster)["spec"].take();
    let add_attachment = |name: &str| {
        let csi = json!({"driver": DRIVER_NAME, "volumeHandle": name});
        cluster
            .api
            .put("persistentvolumes", json!({"metadata": {"name": name}, "spec": {"csi": csi}}));
        let mut spec = spec.clone();
        spec["source"]["persistentVolumeName"] = json!(name);
        cluster.api.put("volumeattachments", json!({"metadata": {"name": name}, "spec": spec}));
    };
    for number in 0..20 {
        add_attachment(&number.to_string());
    }
    cluster.run_controllers();
    let attachments = || cluster.api.list("volumeattachments");
    eventually("all volumes are attached", || {
        attachments().iter().all(|object| object["status"]["attached"] == true)
    })
    .await;
    assert_eq!(cluster.api.request_count("GET csinodes"), 1);

    let drivers = json!([{"name": DRIVER_NAME, "nodeID": "new"}]);
    cluster.api.patch("csinodes", "node-1", &json!({"spec": {"drivers": drivers}}));
    // Steady attaches must not keep the cached ID alive.
    for number in 20..30 {
        add_attachment(&number.to_string());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    eventually("a new ID is used", || {
        attachments().iter().any(|object| object["status"]["attachmentMetadata"]["node"] == "new")
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_attach_and_detach_take_as_many_api_requests_as_with_external_attacher() {
    let cluster = start_with_attachment().await;
    cluster.run_controllers();
    eventually("the volume is attached", || attachment(&cluster)["status"]["attached"] == true)
        .await;
    cluster.api.delete("volumeattachments", "a");
    eventually("the VolumeAttachment is deleted", || attachment(&cluster).is_null()).await;
    let request_counts = |plural| {
        ["GET", "PATCH"].map(|verb| cluster.api.request_count(&format!("{verb} {plural}")))
    };
    assert_eq!(["volumeattachments", "persistentvolumes"].map(request_counts), [[0, 3], [0, 1]]);
}

#[tokio::test(start_paused = true)]
async fn a_second_attach_does_not_patch_a_pv_that_already_has_the_attacher_finalizer() {
    let cluster = start_with_attachment().await;
    let spec = attachment(&cluster)["spec"].take();
    cluster.run_controllers();
    eventually("the volume is attached", || attachment(&cluster)["status"]["attached"] == true)
        .await;
    cluster.api.delete("volumeattachments", "a");
    eventually("the VolumeAttachment is deleted", || attachment(&cluster).is_null()).await;
    cluster.api.put("volumeattachments", json!({"metadata": {"name": "a"}, "spec": spec}));
    eventually("the volume is attached", || attachment(&cluster)["status"]["attached"] == true)
        .await;
    assert_eq!(cluster.api.request_count("PATCH persistentvolumes"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_volume_attachment_that_is_deleted_during_its_attach_is_detached() {
    let cluster = start_with_attachment().await;
    cluster.driver.block_calls();
    cluster.run_controllers();
    eventually("the call has begun", || cluster.driver.call_count("ControllerPublishVolume") == 1)
        .await;
    cluster.api.delete("volumeattachments", "a");
    cluster.driver.unblock_calls();
    eventually("the VolumeAttachment is deleted", || attachment(&cluster).is_null()).await;
    assert!(!cluster.driver.is_attached("data"));
    assert_eq!(cluster.driver.call_count("ControllerUnpublishVolume"), 1);
}

/// The API server returns 500 for the update of the VolumeAttachment's status, as it does while an
/// admission webhook is down.
#[tokio::test(start_paused = true)]
async fn a_failed_status_update_after_an_attach_causes_an_event_and_is_retried() {
    let cluster = start_with_attachment().await;
    cluster.driver.block_calls();
    cluster.run_controllers();
    eventually("the call has begun", || cluster.driver.call_count("ControllerPublishVolume") == 1)
        .await;
    let request = "PATCH volumeattachments";
    cluster.api.inject_fault(InjectedFault {
        request,
        status: 500,
        times: 2,
        applies_request: false,
    });
    cluster.driver.unblock_calls();
    // An outage of the whole API server would not be reported so soon.
    cluster.wait_for_event("AttachmentFailed", "a fault that the test has asked for").await;
    eventually("the volume is attached", || attachment(&cluster)["status"]["attached"] == true)
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_attacher_retries_a_failed_attach_and_detaches_when_the_volume_attachment_is_deleted() {
    let cluster = start_with_attachment().await;
    cluster.driver.fail_next_calls([Status::internal("no free slot")]);
    cluster.run_controllers();
    let error = || attachment(&cluster)["status"]["attachError"].clone();
    eventually("the call fails", || !error().is_null()).await;
    assert_eq!(
        (&error()["message"], &error()["errorCode"]),
        (&json!("INTERNAL: no free slot"), &json!(13))
    );
    eventually("the volume is attached", || attachment(&cluster)["status"]["attached"] == true)
        .await;
    let attached = attachment(&cluster);
    assert_eq!(
        attached["status"],
        json!({"attached": true, "attachmentMetadata": {"node": "id of node-1"}})
    );
    assert_eq!(
        attached["metadata"]["annotations"]["csi.alpha.kubernetes.io/node-id"],
        "id of node-1"
    );
    assert_eq!(attached["metadata"]["finalizers"], json!(["external-attacher/disk-acme-io"]));
    assert_eq!(cluster.driver.last_secrets()["password"], "secret");

    // The volume has to stay until it is detached, and can be detached from a node that is gone.
    cluster.api.delete("persistentvolumes", "data");
    cluster.api.delete("csinodes", "node-1");
    assert_eq!(cluster.api.list("persistentvolumes").len(), 1);
    cluster.api.delete("volumeattachments", "a");
    eventually("the volume is gone", || cluster.api.list("persistentvolumes").is_empty()).await;
    assert!(attachment(&cluster).is_null());
    assert_eq!(cluster.driver.call_count("ControllerUnpublishVolume"), 1);
}

#[tokio::test(start_paused = true)]
async fn an_attach_or_detach_finishes_even_if_the_attacher_crashes_at_any_api_request() {
    let is_attached = |cluster: &TestCluster| attachment(cluster)["status"]["attached"] == true;
    crash_at_each_request(start_with_attachment, is_attached).await;
    let prepare = async || {
        let cluster = start_with_attachment().await;
        let controllers = cluster.run_controllers();
        eventually("the volume is attached", || is_attached(&cluster)).await;
        controllers.abort();
        cluster.api.delete("persistentvolumes", "data");
        cluster.api.delete("volumeattachments", "a");
        cluster
    };
    crash_at_each_request(prepare, |cluster| cluster.api.list("persistentvolumes").is_empty())
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_attached_again_if_list_volumes_no_longer_shows_it_as_attached() {
    let mut cluster = start_with_attachment().await;
    let reconcile_sync = Duration::from_millis(50);
    cluster.options.cluster = Some(ClusterOptions { reconcile_sync, ..Default::default() });
    cluster.set_flags("--max-entries=500");
    cluster.run_controllers();
    let is_attached = || attachment(&cluster)["status"]["attached"] == true;
    eventually("the volume is attached", is_attached).await;
    tokio::time::sleep(reconcile_sync * 10).await;
    assert_eq!(cluster.driver.call_count("ControllerPublishVolume"), 1);
    cluster.api.patch(
        "volumeattachments",
        "a",
        &json!({"status": {"attachmentMetadata": {"old": "1"}}}),
    );
    cluster.driver.detach_without_call("data");
    let publish_context = || attachment(&cluster)["status"]["attachmentMetadata"].take();
    eventually("the publish context is replaced", || {
        publish_context() == json!({"node": "id of node-1"})
    })
    .await;
    assert!(cluster.driver.is_attached("data"));
    assert_eq!(cluster.driver.last_request_value("max_entries"), "500");
}

#[tokio::test(start_paused = true)]
async fn a_volume_detached_outside_kubernetes_is_reattached_even_if_the_first_listing_of_volumes_never_ends()
 {
    let mut cluster = start_with_attachment().await;
    cluster.options.cluster.as_mut().unwrap().reconcile_sync = Duration::from_millis(50);
    cluster.settings.timeout = Some(Duration::from_secs(1));
    cluster.driver.list_endlessly();
    cluster.run_controllers();
    eventually("the volume is attached", || attachment(&cluster)["status"]["attached"] == true)
        .await;
    cluster.driver.detach_without_call("data");
    eventually("the volume is attached again", || cluster.driver.is_attached("data")).await;
}

#[tokio::test(start_paused = true)]
async fn a_stale_attach_error_in_an_attached_volume_attachment_is_cleared_by_repeating_the_attach()
{
    let mut cluster = start_with_attachment().await;
    cluster.options.cluster.as_mut().unwrap().reconcile_sync = Duration::from_millis(50);
    cluster.driver.attach_without_call("data", "id of node-1");
    let status = json!({"attached": true, "attachError": {"message": "timed out after 15s"}});
    cluster.api.patch("volumeattachments", "a", &json!({"status": status}));
    cluster.run_controllers();
    eventually("the attach error is cleared", || {
        attachment(&cluster)["status"]["attachError"].is_null()
    })
    .await;
    assert_eq!(cluster.driver.call_count("ControllerPublishVolume"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_released_volume_is_deleted_only_after_its_volume_attachment_is_gone() {
    let cluster = start_shared_cluster(Controller::Provisioner).await;
    let controllers = cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    controllers.abort();
    let pv_name = cluster.api.list("persistentvolumes").remove(0)["metadata"]["name"].clone();
    let source = json!({"persistentVolumeName": pv_name});
    let spec = json!({"attacher": DRIVER_NAME, "nodeName": "node-1", "source": source});
    cluster.api.put("volumeattachments", json!({"metadata": {"name": "a"}, "spec": spec}));
    // The restarted controllers must read all VolumeAttachments before they delete a volume.
    cluster.run_controllers();
    cluster.delete_pvc("data");
    eventually("the event is emitted", || !cluster.event_messages("VolumeDelete").is_empty()).await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 0);
    cluster.api.delete("volumeattachments", "a");
    eventually("the volume is gone", || cluster.api.list("persistentvolumes").is_empty()).await;
    assert_eq!(cluster.driver.call_count("DeleteVolume"), 1);
}

#[tokio::test(start_paused = true)]
async fn the_resizer_finishes_a_timed_out_volume_attributes_class_change_before_it_applies_the_next()
 {
    let cluster = start_shared_cluster(Controller::Provisioner).await;
    for (name, speed) in [("silver", "1"), ("gold", "2")] {
        let class = json!({
            "metadata": {"name": name},
            "driverName": DRIVER_NAME,
            "parameters": {"speed": speed},
        });
        cluster.api.put("volumeattributesclasses", class);
    }
    let provisioner = cluster.run_controllers();
    cluster.create_pvc("data", &[("volumeAttributesClassName", json!("silver"))]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    assert_eq!(cluster.driver.last_mutable_parameters()["speed"], "1");
    let class_of_pv =
        || cluster.api.list("persistentvolumes")[0]["spec"]["volumeAttributesClassName"].clone();
    assert_eq!(class_of_pv(), "silver");
    provisioner.abort();

    let mut cluster = cluster;
    cluster.options.controllers = vec![Controller::Resizer];
    cluster.driver.fail_next_calls([Status::deadline_exceeded("busy")]);
    cluster.run_controllers();
    let request_class = |class: &str| {
        let spec = json!({"spec": {"volumeAttributesClassName": class}});
        cluster.api.patch("persistentvolumeclaims", "data", &spec);
    };
    let status = || cluster.api.get("persistentvolumeclaims", "data").unwrap()["status"].clone();
    cluster.api.patch(
        "persistentvolumeclaims",
        "data",
        &json!({"status": {"currentVolumeAttributesClassName": "silver"}}),
    );
    request_class("gold");
    eventually("the call fails", || !cluster.event_messages("VolumeModifyFailed").is_empty()).await;
    // The driver may still be applying gold, so the resizer finishes that change first.
    request_class("silver");
    eventually("the volume has had the class gold", || {
        let pvcs = cluster.api.history("persistentvolumeclaims");
        pvcs.iter().any(|pvc| pvc["status"]["currentVolumeAttributesClassName"] == "gold")
    })
    .await;
    eventually("the volume has the class silver", || {
        status()["currentVolumeAttributesClassName"] == "silver"
    })
    .await;
    assert_eq!(cluster.driver.last_mutable_parameters()["speed"], "1");
    assert_eq!(cluster.driver.call_count("ControllerModifyVolume"), 3);
    let volumes = cluster.api.list("persistentvolumes");
    assert_eq!(volumes[0]["spec"]["volumeAttributesClassName"], "silver");
}

#[tokio::test(start_paused = true)]
async fn capacity_is_published_for_each_zone_and_refreshed_only_for_the_zone_of_a_new_volume() {
    let mut cluster = start_shared_cluster(Controller::Provisioner).await;
    cluster.options.cluster =
        Some(ClusterOptions { enable_capacity: true, strict_topology: true, ..Default::default() });
    cluster.run_controllers();
    let zones = || {
        let objects = cluster.api.list("csistoragecapacities");
        let zone_of =
            |object: &Value| object["nodeTopology"]["matchLabels"][TOPOLOGY_KEY].to_string();
        objects.iter().map(zone_of).collect::<Vec<_>>().join(" ")
    };
    eventually("both zones have a capacity", || zones() == r#""a" "b""#).await;
    cluster.add_node("node-3", "c");
    eventually("the new zone has a capacity", || zones().contains('c')).await;

    // All zones share the driver's one pool, but the provisioner refreshes only the capacity of
    // the new volume's zone.
    cluster.create_pvc("data", &[]);
    let zones_with = |size| {
        let objects = cluster.api.list("csistoragecapacities");
        objects.iter().filter(|object| object["capacity"] == size).count()
    };
    eventually("the capacity is reduced", || zones_with("99Gi") > 0).await;
    cluster.create_pvc("more", &[]);
    eventually("the capacity is reduced again", || zones_with("98Gi") > 0).await;
    assert_eq!([zones_with("98Gi"), zones_with("100Gi")], [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn pvcs_that_are_pending_at_startup_are_provisioned_without_a_separate_pv_get_request_for_each()
 {
    let mut cluster = start_shared_cluster(Controller::Provisioner).await;
    cluster.options.cluster = Some(ClusterOptions::default());
    // The streamed list of PVs and its fallback both fail once, so the provisioner receives the
    // PVCs before the PVs.
    for request in ["WATCH persistentvolumes", "GET persistentvolumes"] {
        cluster.api.inject_fault(InjectedFault {
            request,
            status: 500,
            times: 1,
            applies_request: false,
        });
    }
    for number in 0..10 {
        cluster.create_pvc(&number.to_string(), &[]);
    }
    cluster.run_controllers();
    eventually("all PVCs have a PV", || cluster.api.list("persistentvolumes").len() == 10).await;
    assert!((1..10).contains(&cluster.api.request_count("GET persistentvolumes")));
}

#[tokio::test(start_paused = true)]
async fn an_outdated_pending_pvc_in_a_watch_does_not_recreate_a_deleted_volume_made_by_an_earlier_leader()
 {
    let cluster = start_shared_cluster(Controller::Provisioner).await;
    cluster.create_pvc("data", &[]);
    let name = format!("pvc-{}", cluster.pvc("data")["metadata"]["uid"].as_str().unwrap());
    let spec = json!({"csi": {"driver": DRIVER_NAME, "volumeHandle": "vol-1"}});
    cluster.api.put("persistentvolumes", json!({"metadata": {"name": name}, "spec": spec}));
    cluster.run_controllers();
    eventually("the PV is read", || cluster.api.single_object_requests().concat().contains(&name))
        .await;
    cluster.api.stall_watches(Some("persistentvolumeclaims"));
    let label = json!({"metadata": {"labels": {"app": "shop"}}});
    cluster.api.patch("persistentvolumeclaims", "data", &label);
    let pending_version = cluster.pvc("data")["metadata"]["resourceVersion"].take();
    cluster.delete_pvc("data");
    cluster.api.delete("persistentvolumes", &name);

    let reads = || cluster.api.request_count("GET persistentvolumeclaims");
    let reads_before = reads();
    let calls = || cluster.driver.call_count("CreateVolume");
    cluster.api.send_stalled_changes_until(pending_version.as_str().unwrap().parse().unwrap());
    eventually("the provisioner reacts", || reads() > reads_before || calls() > 0).await;
    assert_eq!(calls(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_outdated_pending_pvc_in_a_watch_does_not_recreate_a_deleted_volume_made_by_this_provisioner()
 {
    let cluster = start_shared_cluster(Controller::Provisioner).await;
    cluster.driver.block_calls();
    cluster.create_pvc("data", &[]);
    cluster.run_controllers();
    eventually("the call runs", || cluster.driver.call_count("CreateVolume") == 1).await;
    cluster.api.stall_watches(Some("persistentvolumeclaims"));
    let label = json!({"metadata": {"labels": {"app": "shop"}}});
    cluster.api.patch("persistentvolumeclaims", "data", &label);
    let pending_version = cluster.pvc("data")["metadata"]["resourceVersion"].take();
    cluster.driver.unblock_calls();
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    cluster.delete_pvc_and_wait("data").await;

    let reads = || cluster.api.request_count("GET persistentvolumeclaims");
    let reads_before = reads();
    let calls = || cluster.driver.call_count("CreateVolume");
    cluster.api.send_stalled_changes_until(pending_version.as_str().unwrap().parse().unwrap());
    eventually("the provisioner reacts", || reads() > reads_before || calls() > 1).await;
    assert_eq!(calls(), 1);
}

#[tokio::test(start_paused = true)]
async fn provisioning_a_pvc_makes_no_get_requests_for_pvcs_pvs_or_storage_classes() {
    let mut cluster = start_shared_cluster(Controller::Provisioner).await;
    cluster.options.cluster = Some(ClusterOptions::default());
    cluster.run_controllers();
    let reads = || {
        ["GET persistentvolumeclaims", "GET persistentvolumes", "GET storageclasses"]
            .map(|request| cluster.api.request_count(request))
    };
    let watches = || {
        ["WATCH persistentvolumeclaims", "WATCH persistentvolumes", "WATCH storageclasses"]
            .map(|request| cluster.api.request_count(request))
    };
    eventually("the watches run", || watches() == [1; 3]).await;
    let before = reads();
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    assert_eq!(reads(), before);

    // The provisioner has cached the existing nodes, but must also find a new node.
    cluster.add_node("node-3", "c");
    cluster.create_pvc("new", &[]);
    cluster.select_node("new", Some("node-3"));
    eventually("the PVC is bound", || cluster.is_bound("new")).await;
    assert_eq!(cluster.event_messages("ProvisioningFailed"), [""; 0]);
}
