//! Tests that a missing API or CRD causes a message that names the API, and stops no other work.

use std::slice;
use std::time::Duration;

use csi_controllers::{ClusterOptions, Controller};
use k8s_openapi::api::storage::v1::CSINode;
use kube::Api;
use serde_json::json;
use tokio::time::sleep;

use crate::fake_api_server::{FakeApiServer, InjectedFault, NotFoundForm};
use crate::shared_volumes::{self, attachment, start_with_attachment};
use crate::{TEST_TIMEOUT, TestCluster, captured_log, eventually};

const MISSING_CSI_NODES_MESSAGE: &str = "the API server does not serve csinodes in \
    storage.k8s.io/v1; this API needs Kubernetes 1.17 or later";

const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";
const GROUP_SNAPSHOT_GROUP: &str = "groupsnapshot.storage.k8s.io";

/// Runs the controllers for two minutes, and returns the response of their liveness probe and their
/// metrics.
async fn health_after_two_minutes(cluster: &TestCluster) -> (String, String) {
    let agent = cluster.run_with_agent().await;
    cluster.create_pvc("data", &[]);
    eventually("the PVC is bound", || cluster.is_bound("data")).await;
    sleep(Duration::from_secs(120)).await;
    (agent.get("/healthz/leader-election").await, agent.get("/metrics").await)
}

/// Returns a cluster with the controllers and flags of `deploy/controller.yaml`.
pub(crate) async fn start_with_all_controllers() -> TestCluster {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    let others = [Controller::Attacher, Controller::Resizer, Controller::Snapshotter];
    cluster.options.controllers.extend(others);
    cluster.options.cluster.as_mut().unwrap().leader_election = true;
    cluster
}

#[tokio::test(start_paused = true)]
async fn no_controller_is_stuck_without_the_snapshot_crds() {
    for form in NotFoundForm::ALL {
        let mut local = TestCluster::start().await;
        local.options.controllers.extend([Controller::Resizer, Controller::Snapshotter]);
        for cluster in [start_with_all_controllers().await, local] {
            cluster.api.set_not_found_form(form);
            cluster.api.remove_api(SNAPSHOT_GROUP);
            let (health, metrics) = health_after_two_minutes(&cluster).await;
            assert!(health.contains(" 200 "), "{form:?}: {health}");
            let mut stuck = metrics.lines().filter(|line| line.starts_with("csi_controller_stuck"));
            assert!(stuck.clone().count() >= 3, "{metrics}");
            assert!(stuck.all(|line| line.ends_with(" 0")), "{form:?}: {metrics}");
        }
    }
}

fn fail_with_500(api: &FakeApiServer, request: &'static str) {
    let times = usize::MAX;
    api.inject_fault(InjectedFault { request, status: 500, times, applies_request: false });
}

#[tokio::test(start_paused = true)]
async fn a_broken_snapshot_api_fires_only_the_snapshotters_alert_and_passes_the_liveness_probe() {
    let gateways = [
        (None, "(500)"),
        (Some("/apis/snapshot.storage.k8s.io/v1/"), "proxy or gateway has returned"),
        (Some("/apis/snapshot"), "a CRD that is not established, a leftover APIService"),
    ];
    for (gateway, cause) in gateways {
        for has_leases in [true, false] {
            let mut cluster = start_with_all_controllers().await;
            cluster.options.cluster.as_mut().unwrap().leader_election = has_leases;
            match gateway {
                Some(path) => {
                    cluster.dialer = cluster.api.gateway_dialer(path, NotFoundForm::Status);
                }
                None => fail_with_500(&cluster.api, "GET volumesnapshotcontents"),
            }
            let (health, metrics) = health_after_two_minutes(&cluster).await;
            assert!(health.contains(" 200 "), "{health}");
            let is_alert =
                |line: &&str| line.starts_with("csi_controller_stuck") && line.ends_with('1');
            let alerts: Vec<_> = metrics.lines().filter(is_alert).collect();
            assert_eq!(alerts, [r#"csi_controller_stuck{controller="snapshotter"} 1"#]);
            assert!(captured_log::count(cause) > 0, "{cause}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_permission_for_snapshots_fails_the_liveness_probe() {
    let cluster = start_with_all_controllers().await;
    cluster.api.forbid("GET volumesnapshotcontents");
    let (health, _) = health_after_two_minutes(&cluster).await;
    assert!(health.contains(" 500 ") && health.contains("snapshotter is stuck"), "{health}");
}

#[tokio::test(start_paused = true)]
async fn status_command_reports_everything_else_if_a_snapshot_resource_cannot_be_listed() {
    for request in ["GET volumesnapshots", "GET volumesnapshotcontents", "GET volumegroupsnapshots"]
    {
        let cluster = TestCluster::start().await;
        fail_with_500(&cluster.api, request);
        let client = cluster.api.client();
        let report = csi_controllers::status::read(client, None, TEST_TIMEOUT).await.unwrap();
        let [unchecked] = &report.unchecked[..] else { panic!("{report:#?}") };
        assert!(
            unchecked.starts_with(&format!("{}: not checked: 500", &request[4..])),
            "{unchecked}"
        );
        assert!(report.drivers[0].claims.is_some() && report.drivers[0].snapshots.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn status_command_reports_the_drivers_of_a_cluster_without_snapshot_crds() {
    for form in NotFoundForm::ALL {
        for groups in [&[GROUP_SNAPSHOT_GROUP][..], &[GROUP_SNAPSHOT_GROUP, SNAPSHOT_GROUP]] {
            let cluster = TestCluster::start().await;
            cluster.api.set_not_found_form(form);
            groups.iter().for_each(|group| cluster.api.remove_api(group));
            let client = cluster.api.client();
            let report = csi_controllers::status::read(client, None, TEST_TIMEOUT).await.unwrap();
            assert_eq!((report.drivers.len(), report.unchecked.len()), (1, 0), "{report:#?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_404_from_a_gateway_means_neither_that_a_snapshot_nor_that_its_api_is_missing() {
    let snapshot = json!({"apiGroup": SNAPSHOT_GROUP, "kind": "VolumeSnapshot", "name": "monday"});
    for form in NotFoundForm::ALL {
        // The second gateway also blocks the discovery of the group.
        for prefix in ["/apis/snapshot.storage.k8s.io/v1/", "/apis/snapshot"] {
            let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
            cluster.dialer = cluster.api.gateway_dialer(prefix, form);
            let client = FakeApiServer::client_for(cluster.dialer.clone());
            let result = csi_controllers::status::read(client, None, TEST_TIMEOUT).await;
            let error = match result {
                // A CRD that was never established looks the same.
                Ok(report) if prefix == "/apis/snapshot" => report.unchecked.concat(),
                result => result.unwrap_err().to_string(),
            };
            assert!(error.contains("a proxy or gateway"), "{form:?}: {error}");

            cluster.run_controllers();
            cluster.create_pvc("data", &[("dataSource", snapshot.clone())]);
            cluster.let_controllers_react_to("persistentvolumeclaims").await;
            let events = cluster.event_messages("ProvisioningFailed").concat();
            assert!(
                !events.contains("install the CRD") && !events.contains("does not exist"),
                "{events}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_404_is_an_error_that_names_the_cause_if_discovery_fails() {
    let api = FakeApiServer::new();
    api.forbid("GET apis");
    let client =
        FakeApiServer::client_for(api.gateway_dialer("/apis/snapshot", NotFoundForm::Status));
    let error = csi_controllers::status::read(client, None, TEST_TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("discovery has failed: a fault that the test"), "{error}");
}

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
        for form in NotFoundForm::ALL {
            let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
            cluster.set_flags("--retry-interval-max=50ms");
            cluster.api.set_not_found_form(form);
            cluster.api.remove_api(api);
            cluster.run_controllers();
            cluster.create_pvc("data", slice::from_ref(&spec_field));
            cluster.wait_for_event("ProvisioningFailed", missing_api).await;
            cluster.api.clear_faults();
            cluster.wait_for_event("ProvisioningFailed", missing_object).await;
        }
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
