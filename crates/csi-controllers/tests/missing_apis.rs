//! Tests that a missing API or CRD causes a message that names the API, and stops no other work.

use csi_controllers::{ClusterOptions, Controller};
use k8s_openapi::api::storage::v1::CSINode;
use kube::Api;
use serde_json::json;

use crate::fake_api_server::FakeApiServer;
use crate::shared_volumes::{self, attachment, start_with_attachment};
use crate::{TEST_TIMEOUT, captured_log, eventually};

const MISSING_CSI_NODES_MESSAGE: &str = "the API server does not serve csinodes in \
    storage.k8s.io/v1; this API needs Kubernetes 1.17 or later";

#[tokio::test(start_paused = true)]
async fn missing_capacity_and_snapshot_apis_are_logged_once_and_do_not_stop_provisioning() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.options.controllers.push(Controller::Snapshotter);
    cluster.options.cluster = Some(ClusterOptions { enable_capacity: true, ..Default::default() });
    cluster.set_flags("--capacity-poll-interval=50ms");
    cluster.api.remove_api("csistoragecapacities");
    cluster.api.remove_api("snapshot.storage.k8s.io");
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    eventually("publishing is retried several times", || {
        cluster.api.request_count("GET csistoragecapacities") > 8
    })
    .await;

    let capacity_message = "cannot publish the free capacity: the API server does not serve \
        csistoragecapacities in storage.k8s.io/v1; this API needs Kubernetes 1.24 or later";
    let snapshot_message = "install the CRD volumesnapshotcontents.snapshot.storage.k8s.io";
    let counts =
        [capacity_message, "cannot watch csistoragecapacities", snapshot_message, "was deleted"]
            .map(captured_log::count);
    assert_eq!(counts, [1, 1, 1, 0]);

    cluster.api.clear_faults();
    eventually("the capacities are published", || {
        cluster.api.list("csistoragecapacities").len() == 2
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn status_command_warns_if_the_cluster_has_only_the_unsupported_v1beta1_group_snapshot_api() {
    let cluster = shared_volumes::start_shared_cluster(Controller::Snapshotter).await;
    cluster.api.remove_api("groupsnapshot.storage.k8s.io/v1");
    cluster.api.remove_api("groupsnapshot.storage.k8s.io/v1beta2");
    cluster.run_controllers();
    let warning =
        "group snapshots do not work: the cluster has only groupsnapshot.storage.k8s.io/v1beta1";
    cluster.wait_for_event("ControllerHealth", warning).await;

    let client = cluster.api.client();
    let report = csi_controllers::status::read(client, None, TEST_TIMEOUT).await.unwrap();
    let [unsupported] = &report.drivers[0].unsupported[..] else { panic!("{report:#?}") };
    assert!(unsupported.starts_with(warning), "{unsupported}");
}

#[tokio::test(start_paused = true)]
async fn a_pvc_that_needs_an_api_which_the_cluster_does_not_serve_gets_an_event_that_names_the_api()
{
    let snapshot =
        json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "monday"});
    for (api, spec_field, missing_api, missing_object) in [
        (
            "volumeattributesclasses",
            ("volumeAttributesClassName", json!("gold")),
            "volumeattributesclasses in storage.k8s.io/v1; this API needs Kubernetes 1.34 or later",
            "VolumeAttributesClass gold does not exist",
        ),
        (
            "snapshot.storage.k8s.io",
            ("dataSource", snapshot),
            "volumesnapshots in snapshot.storage.k8s.io/v1; install the CRD volumesnapshots.",
            "VolumeSnapshot monday does not exist",
        ),
    ] {
        let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
        cluster.set_flags("--retry-interval-max=50ms");
        cluster.api.remove_api(api);
        cluster.run_controllers();
        cluster.create_pvc("data", &[spec_field]);
        cluster.wait_for_event("ProvisioningFailed", missing_api).await;
        cluster.api.clear_faults();
        cluster.wait_for_event("ProvisioningFailed", missing_object).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_attributes_class_is_read_as_v1beta1_if_the_cluster_has_no_v1() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.set_flags("--retry-interval-max=50ms");
    let v1 = "storage.k8s.io/v1/volumeattributesclasses";
    cluster.api.remove_api(v1);
    cluster.api.remove_api("storage.k8s.io/v1beta1");
    cluster.run_controllers();
    cluster.create_pvc("data", &[("volumeAttributesClassName", json!("gold"))]);
    cluster.wait_for_event("ProvisioningFailed", "or 1.31 with storage.k8s.io/v1beta1").await;

    cluster.api.clear_faults();
    cluster.api.remove_api(v1);
    cluster.wait_for_event("ProvisioningFailed", "VolumeAttributesClass gold does not exist").await;
    let driver = cluster.api.get("storageclasses", "disk").unwrap()["provisioner"].take();
    let class = json!({"metadata": {"name": "gold"}, "driverName": driver});
    cluster.api.put("volumeattributesclasses", class);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
}

#[tokio::test(start_paused = true)]
async fn a_pvc_fails_while_the_csinodes_api_is_missing_and_is_provisioned_once_the_api_is_served() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.set_flags("--retry-interval-max=50ms");
    cluster.api.remove_api("csinodes");
    cluster.run_controllers();
    cluster.create_pvc("data", &[]);
    cluster.wait_for_event("ProvisioningFailed", MISSING_CSI_NODES_MESSAGE).await;
    cluster.api.clear_faults();
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
}

#[tokio::test(start_paused = true)]
async fn if_the_csinodes_api_is_missing_a_volume_attachment_gets_an_error_that_names_the_api() {
    let cluster = start_with_attachment().await;
    cluster.api.remove_api("csinodes");
    cluster.run_controllers();
    let message = || attachment(&cluster)["status"]["attachError"]["message"].to_string();
    eventually(MISSING_CSI_NODES_MESSAGE, || message().contains(MISSING_CSI_NODES_MESSAGE)).await;
}

#[tokio::test(start_paused = true)]
async fn status_command_lists_a_missing_kubernetes_api_as_unchecked_and_still_reads_the_other_apis()
{
    let api = FakeApiServer::new();
    api.put("storageclasses", json!({"metadata": {"name": "disk"}, "provisioner": "disk.acme.io"}));
    api.remove_api("csinodes");
    api.remove_api("snapshot.storage.k8s.io");
    let client = api.client();
    let report = csi_controllers::status::read(client.clone(), None, TEST_TIMEOUT).await.unwrap();
    assert_eq!(report.unchecked, [MISSING_CSI_NODES_MESSAGE]);
    assert_eq!((&*report.drivers[0].name, report.drivers[0].registered), ("disk.acme.io", None));

    // Every real cluster serves Nodes, so a 404 for Nodes is an error and not a missing API.
    api.remove_api("nodes");
    let error = csi_controllers::status::read(client, None, TEST_TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("a proxy or gateway"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn reading_an_optional_object_returns_none_if_the_api_server_does_not_serve_its_resource_type()
 {
    let api = FakeApiServer::new();
    api.remove_api("csinodes");
    let client = api.client();
    assert_eq!(Api::<CSINode>::all(client).get_opt("node-1").await.unwrap(), None);
}
