//! Outages are reported. With `--gate-on-readiness`, a driver that is not ready gets no new work.

use std::time::Duration;

use csi_controllers::{Controller, status};
use csi_identity::{ControllerCapability, Metrics, Monitor, Readiness};
use serde_json::json;
use tonic::Status;

use crate::shared_volumes::{self, attachment, start_with_attachment};
use crate::{
    AgentHttpEndpoint, TEST_TIMEOUT, TestCluster, eventually, expansion, fake_driver, snapshots,
};

/// Only the end of the outage can end a backoff in time.
fn run_during_outage(cluster: &mut TestCluster) {
    cluster.set_flags("--gate-on-readiness --probe-interval=20ms --retry-interval-start=5m");
    cluster.driver.readiness.set("array", Readiness::broken("no route to it"));
    cluster.run_controllers();
}

#[tokio::test]
async fn work_waits_with_the_reason_and_goes_on_without_a_backoff() {
    let claim = TestCluster::start().await;
    claim.create_pvc("data", &[]);
    let expansion =
        expansion::start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "2Gi")
            .await;
    for (mut cluster, event, call) in [
        (claim, "ProvisioningFailed", "CreateVolume"),
        (expansion, "VolumeResizeFailed", "ControllerExpandVolume"),
        (snapshots::start_snapshotter(|_| {}).await, "SnapshotCreationFailed", "CreateSnapshot"),
    ] {
        run_during_outage(&mut cluster);
        cluster.wait_for_event(event, "no route to it").await;
        assert_eq!(cluster.driver.call_count(call), 0);
        cluster.driver.readiness.set("array", Readiness::Ready);
        eventually(call, || cluster.driver.call_count(call) == 1).await;
    }
}

#[tokio::test]
async fn volumes_are_detached_but_not_attached() {
    let mut cluster = start_with_attachment().await;
    run_during_outage(&mut cluster);
    eventually("the reason", || attachment(&cluster).to_string().contains("no route to it")).await;
    assert_eq!(cluster.driver.call_count("ControllerPublishVolume"), 0);
    let earlier = json!({"metadata": {"finalizers": ["external-attacher/disk-acme-io"]}});
    cluster.api.patch("volumeattachments", "a", &earlier);
    cluster.api.delete("volumeattachments", "a");
    eventually("it is detached", || cluster.driver.call_count("ControllerUnpublishVolume") == 1)
        .await;
}

#[tokio::test]
async fn a_node_reports_no_free_space() {
    let mut cluster = TestCluster::start().await;
    run_during_outage(&mut cluster);
    let has =
        |size| cluster.api.list("csistoragecapacities").iter().any(|it| it["capacity"] == size);
    eventually("no space", || has("0")).await;
    cluster.driver.readiness.set("array", Readiness::Ready);
    eventually("all space", || has("100Gi")).await;
}

async fn status_of(cluster: &TestCluster) -> status::Driver {
    let client = csi_controllers::connect(cluster.options.api_server.clone().unwrap()).unwrap();
    status::read(client, None, TEST_TIMEOUT).await.unwrap().drivers.remove(0)
}

const NAMESPACES: [&str; 3] = ["shop", "blog", "wiki"];

/// Starts a controller whose calls all fail with an error.
async fn start_failing(controller: Controller, error: Status) -> TestCluster {
    let mut cluster = shared_volumes::start_shared_cluster(controller).await;
    cluster.set_flags("--retry-interval-max=1s");
    cluster.driver.fail_next_calls(vec![error; 10_000]);
    cluster
}

/// Creates a PVC with the name of its namespace.
fn create_claim_in(cluster: &TestCluster, namespace: &str) {
    cluster.create_pvc("template", &[]);
    let mut claim = cluster.pvc("template");
    cluster.delete_pvc("template");
    let annotations = claim["metadata"]["annotations"].take();
    claim["metadata"] =
        json!({"namespace": namespace, "name": namespace, "annotations": annotations});
    cluster.api.put("persistentvolumeclaims", claim);
}

async fn start_with_failing_claims(
    error: Status,
    namespaces: &[&str],
) -> (TestCluster, AgentHttpEndpoint) {
    let cluster = start_failing(Controller::Provisioner, error).await;
    namespaces.iter().for_each(|namespace| create_claim_in(&cluster, namespace));
    let agent = cluster.run_with_agent().await;
    (cluster, agent)
}

/// All clusters run at once, because an outage takes 20 s.
#[tokio::test]
async fn failing_pvcs_of_several_teams_are_an_outage_until_a_success_or_until_their_class_or_pvc_is_gone()
 {
    type EndOutage = fn(&TestCluster);
    let delete_class: EndOutage = |cluster| cluster.api.delete("storageclasses", "disk");
    let cases: [(Status, EndOutage); 5] = [
        (Status::invalid_argument("wrong key"), |cluster| cluster.driver.stop_failing()),
        (Status::internal("no such pool"), delete_class),
        // The provisioner keeps repeating these calls, because they may have created a volume.
        (Status::deadline_exceeded("slow"), delete_class),
        (Status::unavailable("down"), |cluster| cluster.delete_pvc("shop")),
        // These PVCs go back to the scheduler.
        (Status::resource_exhausted("quota"), |cluster| cluster.delete_pvc("shop")),
    ];
    let (one_team, _) = start_with_failing_claims(Status::internal("too large"), &["shop"]).await;
    let without_secret = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    let parameters = json!({
        "csi.storage.k8s.io/provisioner-secret-name": "deleted",
        "csi.storage.k8s.io/provisioner-secret-namespace": "default",
    });
    without_secret.api.patch("storageclasses", "disk", &json!({"parameters": parameters}));
    NAMESPACES.iter().for_each(|namespace| create_claim_in(&without_secret, namespace));
    without_secret.run_controllers();
    let mut running = Vec::new();
    for (error, end) in cases {
        running.push((start_with_failing_claims(error.clone(), &NAMESPACES).await, error, end));
    }
    for ((cluster, agent), error, end) in running {
        cluster.wait_for_event("ControllerHealth", error.message()).await;
        assert_eq!(status_of(&cluster).await.outages.unwrap()[0].method, "CreateVolume");
        agent
            .wait_for("/metrics", r#"csi_controller_outage_objects{method="CreateVolume"} 3"#)
            .await;
        end(&cluster);
        cluster.wait_for_event("ControllerHealth", "no longer").await;
        assert_eq!(status_of(&cluster).await.outages, Some(Vec::new()));
    }
    without_secret.wait_for_event("ControllerHealth", "CreateVolume has been failing").await;
    assert_eq!(one_team.event_messages("ControllerHealth"), [""; 0]);
    let claims = status_of(&one_team).await.claims.unwrap();
    assert!(claims[0].stuck && claims[0].reason.contains("too large"), "{claims:?}");
}

#[tokio::test]
async fn attachments_and_detachments_count_in_the_namespaces_of_their_pvcs() {
    let mut running = Vec::new();
    for method in ["ControllerPublishVolume", "ControllerUnpublishVolume"] {
        let cluster =
            start_failing(Controller::Attacher, Status::resource_exhausted("cannot detach")).await;
        for name in NAMESPACES {
            cluster.add_node(name, "a");
            let csi = json!({"driver": fake_driver::DRIVER_NAME, "volumeHandle": name});
            let claim = json!({"namespace": name, "name": name});
            let spec = json!({"accessModes": ["ReadWriteOnce"], "csi": csi, "claimRef": claim});
            cluster.api.put("persistentvolumes", json!({"metadata": {"name": name}, "spec": spec}));
            let spec = json!({"attacher": fake_driver::DRIVER_NAME, "nodeName": name, "source": {"persistentVolumeName": name}});
            let metadata = json!({"name": name, "finalizers": ["external-attacher/disk-acme-io"]});
            cluster.api.put("volumeattachments", json!({"metadata": metadata, "spec": spec}));
            if method == "ControllerUnpublishVolume" {
                cluster.api.delete("volumeattachments", name);
            }
        }
        cluster.run_controllers();
        running.push((cluster, method));
    }
    for (cluster, method) in running {
        cluster.wait_for_event("ControllerHealth", &format!("{method} has been failing")).await;
    }
}

#[tokio::test]
async fn the_leader_and_the_process_have_the_metrics_of_the_upstream_sidecars() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.options.cluster.as_mut().unwrap().leader_election = true;
    let agent = cluster.run_with_agent().await;
    agent.wait_for("/metrics", r#"leader_election_master_status{name="disk-acme-io"} 1"#).await;
    assert!(agent.get("/metrics").await.contains("\nprocess_start_time_seconds "));
}

#[tokio::test]
async fn a_driver_that_never_responds_is_a_pause() {
    let mut cluster = TestCluster::start().await;
    let socket = cluster.plugin_options.endpoint.path();
    eventually("the socket exists", || socket.exists()).await;
    std::fs::remove_file(socket).unwrap();
    let _silent = tokio::net::UnixListener::bind(socket).unwrap();
    cluster.settings.timeout = Some(Duration::from_secs(300));
    cluster.run_with_agent().await.wait_for("/metrics", "\ncsi_controller_paused 1").await;
}

#[tokio::test]
async fn a_failing_probe_backs_off_and_is_reported_without_a_lease() {
    let cluster = TestCluster::start().await;
    cluster.driver.readiness.set("array", Readiness::broken("login failed"));
    let agent = cluster.run_with_agent().await;
    cluster.wait_for_event("ControllerHealth", "paused").await;
    assert!(status_of(&cluster).await.pauses.unwrap()[0].reason.ends_with("login failed"));
    let text = agent.get("/metrics").await;
    let line =
        text.lines().find(|line| line.contains("_count") && line.contains("/Probe")).unwrap();
    assert!(line.rsplit(' ').next().unwrap().parse::<u32>().unwrap() < 12, "{line}");
}

#[tokio::test]
async fn the_gate_can_be_turned_on_and_off_while_the_controllers_run() {
    let mut cluster = TestCluster::start().await;
    cluster.set_flags("--retry-interval-start=5m");
    let monitor =
        Monitor::new(cluster.plugin_options.endpoint.clone(), TEST_TIMEOUT, Metrics::default());
    let (options, settings) = (cluster.options.clone(), cluster.settings.clone());
    let running =
        csi_controllers::start_with(monitor.clone(), &cluster.plugin_options, options, settings)
            .await
            .unwrap();
    cluster.create_pvc("first", &[]);
    eventually("the first PVC is bound", || cluster.is_bound("first")).await;

    cluster.driver.readiness.set("array", Readiness::broken("no route to it"));
    cluster.settings.gate_on_readiness = true;
    assert!(running.update(&cluster.settings));
    eventually("a Probe", || monitor.readiness().borrow().is_some()).await;
    cluster.create_pvc("second", &[]);
    cluster.wait_for_event("ProvisioningFailed", "no route to it").await;

    cluster.settings.gate_on_readiness = false;
    running.update(&cluster.settings);
    eventually("the second PVC is bound", || cluster.is_bound("second")).await;
    running.stop().await;
}

#[tokio::test]
async fn a_restarted_container_withdraws_its_report() {
    let mut cluster = TestCluster::start().await;
    cluster.set_flags("--gate-on-readiness");
    cluster.driver.readiness.set("array", Readiness::waiting("down"));
    let killed = cluster.run_controllers();
    cluster.wait_for_event("ControllerHealth", "paused").await;
    killed.abort();
    cluster.driver.readiness.set("array", Readiness::Ready);
    cluster.run_controllers();
    cluster.wait_for_event("ControllerHealth", "no longer").await;
}
