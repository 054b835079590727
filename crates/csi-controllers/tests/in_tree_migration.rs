//! Tests volumes and StorageClasses of in-tree plugins that Kubernetes has migrated to CSI.

use csi_controllers::Controller::{Attacher, Provisioner, Resizer};
use csi_identity::ControllerCapability::{CloneVolume, ExpandVolume, PublishUnpublishVolume};
use serde_json::{Value, json};

use crate::expansion::put_bound_pvc_and_pv;
use crate::replaced_objects::{delete_attachment_and_wait, force_delete};
use crate::{TestCluster, eventually, shared_volumes};

/// Runs the provisioner, attacher and resizer for a fake driver with the name `driver`, and creates
/// the PVC `data` whose StorageClass names `plugin` as its provisioner.
async fn start_with_in_tree_pvc(driver: &str, plugin: &str) -> TestCluster {
    let mut cluster = shared_volumes::start_shared_cluster(Provisioner).await;
    cluster.options.controllers.extend([Attacher, Resizer]);
    cluster.replace_driver(driver, &[CloneVolume, ExpandVolume, PublishUnpublishVolume]).await;
    let zone = "topology.ebs.csi.aws.com/zone";
    cluster.api.patch("nodes", "node-1", &json!({"metadata": {"labels": {zone: "eu-west-1a"}}}));
    let drivers = json!([{"name": driver, "nodeID": "i-1", "topologyKeys": [zone]}]);
    cluster.api.patch("csinodes", "node-1", &json!({"spec": {"drivers": drivers}}));
    let class = json!({"provisioner": plugin, "parameters": {"fsType": "xfs"}});
    cluster.api.patch("storageclasses", "disk", &class);
    cluster.create_pvc("data", &[]);
    let annotations = json!({"volume.kubernetes.io/storage-provisioner": driver});
    cluster.api.patch(
        "persistentvolumeclaims",
        "data",
        &json!({"metadata": {"annotations": annotations}}),
    );
    cluster.run_controllers();
    cluster
}

/// Waits until the PVC `data` is bound, and then creates a VolumeAttachment for its PV and raises
/// its size to 2 GiB.
async fn request_attach_and_expansion(cluster: &TestCluster, driver: &str) {
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    let source = json!({"persistentVolumeName": cluster.pvc("data")["spec"]["volumeName"]});
    let spec = json!({"attacher": driver, "nodeName": "node-1", "source": source});
    cluster.api.put("volumeattachments", json!({"metadata": {"name": "a"}, "spec": spec}));
    request_expansion(cluster, driver);
}

/// Raises the size of the PVC `data` to 2 GiB, and assigns the expansion to `resizer`.
fn request_expansion(cluster: &TestCluster, resizer: &str) {
    let metadata = json!({"annotations": {"volume.kubernetes.io/storage-resizer": resizer}});
    let spec = json!({"resources": {"requests": {"storage": "2Gi"}}});
    let patch =
        json!({"metadata": metadata, "spec": spec, "status": {"capacity": {"storage": "1Gi"}}});
    cluster.api.patch("persistentvolumeclaims", "data", &patch);
}

/// Creates the PV of the PVC `data` while its CreateVolume call is running. `spec_for_name` gets
/// the PV's name, and returns a spec with the volume source.
async fn create_pv_during_create_volume(
    cluster: &TestCluster,
    spec_for_name: impl FnOnce(&str) -> Value,
) {
    cluster.driver.block_calls();
    eventually("the call has begun", || cluster.driver.call_count("CreateVolume") == 1).await;
    let uid = cluster.pvc("data")["metadata"]["uid"].take();
    let name = format!("pvc-{}", uid.as_str().unwrap());
    let mut spec = spec_for_name(&name);
    spec["claimRef"] = json!({"namespace": "default", "name": "data", "uid": uid});
    cluster.api.put("persistentvolumes", json!({"metadata": {"name": name}, "spec": spec}));
    cluster.driver.unblock_calls();
}

#[tokio::test(start_paused = true)]
async fn a_new_gce_disk_is_reported_as_leaked_if_its_pvc_is_bound_to_a_disk_of_that_name_in_another_zone()
 {
    let driver = "pd.csi.storage.gke.io";
    let cluster = start_with_in_tree_pvc(driver, driver).await;
    let spec_for_name = |name: &str| {
        let handle = format!("zones/b/disks/vol-{name}");
        json!({"csi": {"driver": driver, "volumeHandle": handle}})
    };
    create_pv_during_create_volume(&cluster, spec_for_name).await;
    cluster.wait_for_event("PossibleLeak", "its PV refers to another volume").await;
}

#[tokio::test(start_paused = true)]
async fn an_in_tree_ebs_volume_is_created_attached_expanded_and_deleted_through_csi() {
    let cluster = start_with_in_tree_pvc("ebs.csi.aws.com", "kubernetes.io/aws-ebs").await;
    request_attach_and_expansion(&cluster, "ebs.csi.aws.com").await;
    let id = cluster.driver.volume_ids().concat();
    let source = cluster.api.list("persistentvolumes")[0]["spec"]["awsElasticBlockStore"].take();
    assert_eq!([&source["volumeID"], &source["fsType"]], [&*id, "xfs"]);
    eventually("the volume is attached", || cluster.driver.is_attached(&id)).await;
    cluster.wait_for_event("VolumeResizeSuccessful", "2Gi").await;
    cluster.api.delete("volumeattachments", "a");
    cluster.delete_pvc_and_wait("data").await;
    assert!(!cluster.driver.is_attached(&id));
}

#[tokio::test(start_paused = true)]
async fn if_an_ebs_pv_is_recreated_for_a_new_disk_its_old_volume_attachment_never_touches_the_new_disk()
 {
    let driver = "ebs.csi.aws.com";
    // Kubernetes gives this name to the VolumeAttachment of `vol-old` on `node-1`.
    let name = "csi-51dc15a07a207f1b16c98976fea36fbc1eda5c0d31829e3fd5567e0bb78f171e";
    for is_attached_by_this_attacher in [true, false] {
        let cluster = start_with_in_tree_pvc(driver, "kubernetes.io/aws-ebs").await;
        let ebs_pv = |id: &str| {
            let source = json!({"volumeID": format!("aws://eu-west-1a/{id}")});
            let spec = json!({"awsElasticBlockStore": source, "claimRef": {"name": "old"}});
            json!({"metadata": {"name": "old"}, "spec": spec})
        };
        let source = json!({"persistentVolumeName": "old"});
        let spec = json!({"attacher": driver, "nodeName": "node-1", "source": source});
        let mut attachment = json!({"metadata": {"name": name}, "spec": spec});
        if !is_attached_by_this_attacher {
            attachment["metadata"]["finalizers"] = json!(["external-attacher/ebs-csi-aws-com"]);
            attachment["status"] = json!({"attached": true});
        }
        cluster.api.put("persistentvolumes", ebs_pv("vol-old"));
        cluster.api.put("volumeattachments", attachment);
        let status = || cluster.api.get("volumeattachments", name).unwrap()["status"].take();
        eventually("the volume is attached", || status()["attached"] == true).await;

        force_delete(&cluster, "persistentvolumes", "old");
        cluster.api.put("persistentvolumes", ebs_pv("vol-new"));
        cluster.api.patch("volumeattachments", name, &json!({"status": {"attached": false}}));
        cluster.wait_for_event("AttachmentFailed", "now refers to another disk").await;
        let expected = is_attached_by_this_attacher.then_some(["vol-old", "i-1"]);
        assert_eq!(delete_attachment_and_wait(&cluster, name).await, expected.as_slice());
        assert!(!cluster.driver.is_attached("vol-new"));
    }
}

#[tokio::test(start_paused = true)]
async fn in_tree_objects_that_cannot_be_translated_get_a_warning_event_and_no_driver_call() {
    let driver = "ebs.csi.aws.com";
    let plugin = "kubernetes.io/aws-ebs";
    let cluster = start_with_in_tree_pvc(driver, plugin).await;
    cluster.api.patch(
        "storageclasses",
        "disk",
        &json!({"parameters": {"zone": "a", "zones": "b"}}),
    );
    cluster.wait_for_event("ProvisioningFailed", "expected only one of zone").await;
    let pv = json!({
        "metadata": {"name": "old", "annotations": {"pv.kubernetes.io/provisioned-by": plugin}},
        "spec": {
            "capacity": {"storage": "1Gi"},
            "awsElasticBlockStore": {"volumeID": "aws://1"},
            "claimRef": cluster.pvc("data")["metadata"],
            "persistentVolumeReclaimPolicy": "Delete",
        },
    });
    cluster.api.put("persistentvolumes", pv);
    request_attach_and_expansion(&cluster, driver).await;
    cluster.wait_for_event("AttachmentFailed", "expected a volume ID").await;
    cluster.wait_for_event("VolumeResizeFailed", "expected a volume ID").await;
    cluster.api.delete("volumeattachments", "a");
    cluster.delete_pvc("data");
    cluster.wait_for_event("VolumeFailedDelete", "expected a volume ID").await;
    for call in
        ["CreateVolume", "ControllerPublishVolume", "ControllerExpandVolume", "DeleteVolume"]
    {
        assert_eq!(cluster.driver.call_count(call), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pvc_of_an_in_tree_plugin_is_provisioned_only_after_its_migration() {
    let cluster = start_with_in_tree_pvc("ebs.csi.aws.com", "kubernetes.io/aws-ebs").await;
    let annotate = |key: &str, value: &str| {
        let patch = json!({"metadata": {"annotations": {key: value}}});
        cluster.api.patch("persistentvolumeclaims", "data", &patch);
    };
    annotate("volume.kubernetes.io/storage-provisioner", "kubernetes.io/aws-ebs");
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    assert_eq!(cluster.driver.call_count("CreateVolume"), 0);
    annotate("pv.kubernetes.io/migrated-to", "ebs.csi.aws.com");
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
}

#[tokio::test(start_paused = true)]
async fn an_in_tree_volume_is_expanded_only_after_kubernetes_has_assigned_that_to_the_driver() {
    let driver = "pxd.portworx.com";
    let plugin = "kubernetes.io/portworx-volume";
    let cluster = start_with_in_tree_pvc(driver, plugin).await;
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    request_expansion(&cluster, plugin);
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    assert_eq!(cluster.driver.call_count("ControllerExpandVolume"), 0);
    request_expansion(&cluster, driver);
    cluster.wait_for_event("VolumeResizeSuccessful", "2Gi").await;
}

#[tokio::test(start_paused = true)]
async fn a_volume_of_the_in_tree_portworx_plugin_is_deleted_with_the_secret_of_its_storage_class() {
    for (class_field, class_annotation) in [(Some("disk"), None), (None, Some("disk"))] {
        let cluster =
            start_with_in_tree_pvc("pxd.portworx.com", "kubernetes.io/portworx-volume").await;
        eventually("the PVC is bound", || cluster.is_bound("data")).await;
        let metadata = json!({"name": "login", "namespace": "default"});
        cluster.api.put("secrets", json!({"metadata": metadata, "data": {"token": "YWJj"}}));
        let parameters = json!({
            "openstorage.io/auth-secret-name": "login",
            "openstorage.io/auth-secret-namespace": "default",
        });
        cluster.api.patch("storageclasses", "disk", &json!({"parameters": parameters}));
        let annotations = json!({
            // The in-tree plugin did not write this annotation.
            "volume.kubernetes.io/provisioner-deletion-secret-name": null,
            "volume.beta.kubernetes.io/storage-class": class_annotation,
        });
        let pv_name = cluster.pvc("data")["spec"]["volumeName"].take();
        let spec = json!({"storageClassName": class_field});
        let patch = json!({"metadata": {"annotations": annotations}, "spec": spec});
        cluster.api.patch("persistentvolumes", pv_name.as_str().unwrap(), &patch);
        cluster.delete_pvc_and_wait("data").await;
        assert_eq!(cluster.driver.last_secrets()["token"], "abc");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_vsphere_disk_is_reported_as_leaked_only_if_the_existing_pv_has_another_path() {
    for (path, is_leaked) in [("[d] new.vmdk", false), ("[d] other.vmdk", true)] {
        let cluster =
            start_with_in_tree_pvc("csi.vsphere.vmware.com", "kubernetes.io/vsphere-volume").await;
        cluster.driver.edit_created_volumes(|volume| {
            volume.volume_context.insert("initialvolumefilepath".into(), "[d] new.vmdk".into());
        });
        create_pv_during_create_volume(
            &cluster,
            |_| json!({"vsphereVolume": {"volumePath": path}}),
        )
        .await;
        cluster.let_controllers_react_to("persistentvolumeclaims").await;
        let events = cluster.api.list("events");
        assert_eq!(events.iter().any(|event| event["reason"] == "PossibleLeak"), is_leaked);
    }
}

#[tokio::test(start_paused = true)]
async fn replacing_an_in_tree_storage_class_after_a_rejected_pv_repeats_create_volume_only_for_new_parameters()
 {
    for (fs_type, expected_calls) in [("xfs", 1), ("ext4", 2)] {
        let cluster =
            start_with_in_tree_pvc("cinder.csi.openstack.org", "kubernetes.io/cinder").await;
        cluster.api.forbid("POST persistentvolumes");
        cluster.wait_for_event("ProvisioningFailed", "cannot create the PV").await;
        let class = json!({
            "metadata": {"uid": "second"},
            "parameters": {"fsType": fs_type},
            "reclaimPolicy": "Retain",
        });
        cluster.api.patch("storageclasses", "disk", &class);
        cluster.let_controllers_react_to("storageclasses").await;
        cluster.api.clear_faults();
        eventually("the PVC is bound", || cluster.is_bound("data")).await;
        let spec = cluster.api.list("persistentvolumes")[0]["spec"].take();
        assert_eq!(spec["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(spec["cinder"]["fsType"], fs_type);
        assert_eq!(cluster.driver.call_count("CreateVolume"), expected_calls);
    }
}

#[tokio::test(start_paused = true)]
async fn an_in_tree_cinder_class_refuses_a_clone_or_restore_whose_filesystem_would_have_to_grow() {
    const CINDER: [&str; 2] = ["cinder.csi.openstack.org", "kubernetes.io/cinder"];
    const CINDER_CSI: [&str; 2] = [CINDER[0]; 2];
    const EBS: [&str; 2] = ["ebs.csi.aws.com", "kubernetes.io/aws-ebs"];
    let clone = json!({"kind": "PersistentVolumeClaim", "name": "source"});
    let restore =
        json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "source"});
    let way_on = "use a StorageClass with the provisioner cinder.csi.openstack.org";
    let both_ways = format!("{way_on}, or request 1Gi and then expand the PVC");
    for ([driver, plugin], source_size, size, mode, refusal) in [
        (CINDER, Some("1Gi"), "2Gi", "Filesystem", Some(&*both_ways)),
        (CINDER, None, "1Gi", "Filesystem", Some(way_on)),
        (CINDER, Some("1Gi"), "1Gi", "Filesystem", None),
        (CINDER, Some("2Gi"), "2Gi", "Filesystem", None),
        (CINDER, Some("1Gi"), "2Gi", "Block", None),
        (CINDER_CSI, Some("1Gi"), "2Gi", "Filesystem", None),
        (EBS, Some("1Gi"), "2Gi", "Filesystem", None),
    ] {
        for source in [&clone, &restore] {
            let cluster = start_with_in_tree_pvc(driver, plugin).await;
            put_bound_pvc_and_pv(&cluster, "source", "1Gi");
            let status = json!({"status": {"capacity": {"storage": source_size}}});
            cluster.api.patch("persistentvolumeclaims", "source", &status);
            let spec = json!({"spec": {"csi": {"driver": driver}, "volumeMode": mode}});
            cluster.api.patch("persistentvolumes", "source", &spec);
            let metadata = json!({"namespace": "default", "name": "source", "uid": "1"});
            let status = json!({
                "boundVolumeSnapshotContentName": "content",
                "readyToUse": true,
                "restoreSize": source_size,
            });
            cluster.api.put("volumesnapshots", json!({"metadata": metadata, "status": status}));
            let content = json!({
                "metadata": {"name": "content"},
                "spec": {"driver": driver, "volumeSnapshotRef": {"uid": "1"}},
                "status": {"snapshotHandle": "snap-1"},
            });
            cluster.api.put("volumesnapshotcontents", content);
            let resources = json!({"requests": {"storage": size}});
            let spec = json!({"dataSource": source, "volumeMode": mode, "resources": resources});
            cluster.api.patch("persistentvolumeclaims", "data", &json!({"spec": spec}));
            match refusal {
                Some(text) => cluster.wait_for_event("ProvisioningFailed", text).await,
                None => eventually("the PVC is bound", || cluster.is_bound("data")).await,
            }
            assert_eq!(cluster.driver.call_count("CreateVolume"), usize::from(refusal.is_none()));
        }
    }
}
