//! Tests how the controllers report an outage of the storage, and how they pause for a driver that
//! is not ready.
//!
//! With `--gate-on-readiness`, a driver that is not ready gets no new work.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;
use std::time::Duration;

use csi_controllers::{Controller, status};
use csi_identity::{Agent, AgentOptions, ControllerCapability, Metrics, Monitor, Readiness};
use serde_json::json;
use tonic::Status;

use crate::shared_volumes::{self, attachment, start_with_attachment};
use crate::{
    AgentHttpEndpoint, TEST_TIMEOUT, TestCluster, eventually, expansion, fake_driver, snapshots,
};

/// Makes the fake driver report that it is not ready, and starts the controllers with the flag
/// `--gate-on-readiness`, which makes them wait for a ready driver.
///
/// The retry backoff is set to five minutes. So if the test sees a retry, the cause must be that
/// the driver has become ready.
fn run_controllers_with_unready_driver(cluster: &mut TestCluster) {
    cluster.set_flags("--gate-on-readiness --probe-interval=20ms --retry-interval-start=5m");
    cluster.driver.readiness.set("array", Readiness::broken("no route to it"));
    cluster.run_controllers();
}

#[tokio::test(start_paused = true)]
async fn with_the_gate_on_readiness_flag_controllers_warn_and_delay_their_calls_until_the_driver_is_ready()
 {
    let provisioning = TestCluster::start().await;
    provisioning.create_pvc("data", &[]);
    let expansion =
        expansion::start_resizer_with_capabilities(&[ControllerCapability::ExpandVolume], "2Gi")
            .await;
    for (mut cluster, event, call) in [
        (provisioning, "ProvisioningFailed", "CreateVolume"),
        (expansion, "VolumeResizeFailed", "ControllerExpandVolume"),
        (snapshots::start_snapshotter(|_| {}).await, "SnapshotCreationFailed", "CreateSnapshot"),
    ] {
        run_controllers_with_unready_driver(&mut cluster);
        cluster.wait_for_event(event, "no route to it").await;
        assert_eq!(cluster.driver.call_count(call), 0);
        cluster.driver.readiness.set("array", Readiness::Ready);
        eventually(call, || cluster.driver.call_count(call) == 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn with_the_gate_on_readiness_flag_an_unready_driver_gets_detach_calls_but_no_attach_calls() {
    let mut cluster = start_with_attachment().await;
    run_controllers_with_unready_driver(&mut cluster);
    eventually("the VolumeAttachment shows the reason", || {
        attachment(&cluster).to_string().contains("no route to it")
    })
    .await;
    assert_eq!(cluster.driver.call_count("ControllerPublishVolume"), 0);
    // The finalizer shows that an earlier attacher may have attached the volume.
    let finalizer = json!({"metadata": {"finalizers": ["external-attacher/disk-acme-io"]}});
    cluster.api.patch("volumeattachments", "a", &finalizer);
    cluster.api.delete("volumeattachments", "a");
    eventually("the volume is detached", || {
        cluster.driver.call_count("ControllerUnpublishVolume") == 1
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn with_the_gate_on_readiness_flag_a_node_publishes_zero_capacity_while_its_driver_is_not_ready()
 {
    let mut cluster = TestCluster::start().await;
    run_controllers_with_unready_driver(&mut cluster);
    let has_capacity = |size| {
        let objects = cluster.api.list("csistoragecapacities");
        objects.iter().any(|object| object["capacity"] == size)
    };
    eventually("the capacity is zero", || has_capacity("0")).await;
    cluster.driver.readiness.set("array", Readiness::Ready);
    eventually("the full capacity is published", || has_capacity("100Gi")).await;
}

/// Returns the report that `csi-identity status` shows for the fake driver.
async fn read_driver_status(cluster: &TestCluster) -> status::Driver {
    let client = cluster.api.client();
    status::read(client, None, TEST_TIMEOUT).await.unwrap().drivers.remove(0)
}

/// The namespaces in which the tests create failing PVCs. The controllers report a storage outage
/// only if calls fail for at least three objects from several namespaces.
const NAMESPACES: [&str; 3] = ["shop", "blog", "wiki"];

/// Returns a test cluster that is configured to run only `controller`, and whose fake driver fails
/// its calls with `error`. The controller is not started yet.
async fn start_with_failing_driver(controller: Controller, error: Status) -> TestCluster {
    let mut cluster = shared_volumes::start_shared_cluster(controller).await;
    cluster.set_flags("--retry-interval-start=3s --retry-interval-max=3s");
    cluster.driver.fail_next_calls(vec![error; 10_000]);
    cluster
}

/// Creates a PVC in a namespace, and names the PVC after that namespace.
fn create_pvc_in_namespace(cluster: &TestCluster, namespace: &str) {
    cluster.create_pvc("template", &[]);
    let mut pvc = cluster.pvc("template");
    cluster.delete_pvc("template");
    let annotations = pvc["metadata"]["annotations"].take();
    pvc["metadata"] =
        json!({"namespace": namespace, "name": namespace, "annotations": annotations});
    cluster.api.put("persistentvolumeclaims", pvc);
}

/// Starts a provisioner whose CreateVolume calls all fail with `error`, with one PVC in each of
/// `namespaces`. Returns the test cluster and the HTTP endpoint that serves the metrics.
async fn start_with_failing_pvcs(
    error: Status,
    namespaces: &[&str],
) -> (TestCluster, AgentHttpEndpoint) {
    let cluster = start_with_failing_driver(Controller::Provisioner, error).await;
    for namespace in namespaces {
        create_pvc_in_namespace(&cluster, namespace);
    }
    let agent = cluster.run_with_agent().await;
    (cluster, agent)
}

/// Each scenario stops the failures in a different way: a CreateVolume call succeeds, or the
/// StorageClass or one of the PVCs is deleted. Each scenario has its own test cluster.
#[tokio::test(start_paused = true)]
async fn create_volume_failures_in_three_namespaces_are_reported_as_a_storage_outage_until_they_stop()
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
    // The failures of a single namespace are not an outage.
    let (one_namespace, _) =
        start_with_failing_pvcs(Status::internal("too large"), &["shop"]).await;
    let without_secret = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    let parameters = json!({
        "csi.storage.k8s.io/provisioner-secret-name": "deleted",
        "csi.storage.k8s.io/provisioner-secret-namespace": "default",
    });
    without_secret.api.patch("storageclasses", "disk", &json!({"parameters": parameters}));
    for namespace in NAMESPACES {
        create_pvc_in_namespace(&without_secret, namespace);
    }
    without_secret.run_controllers();
    let mut running = Vec::new();
    for (error, end_outage) in cases {
        let (cluster, agent) = start_with_failing_pvcs(error.clone(), &NAMESPACES).await;
        running.push((cluster, agent, error, end_outage));
    }
    for (cluster, agent, error, end_outage) in running {
        cluster.wait_for_event("ControllerHealth", error.message()).await;
        assert_eq!(read_driver_status(&cluster).await.outages.unwrap()[0].method, "CreateVolume");
        agent
            .wait_for("/metrics", r#"csi_controller_outage_objects{method="CreateVolume"} 3"#)
            .await;
        end_outage(&cluster);
        cluster.wait_for_event("ControllerHealth", "no longer").await;
        assert_eq!(read_driver_status(&cluster).await.outages, Some(Vec::new()));
    }
    without_secret.wait_for_event("ControllerHealth", "CreateVolume has been failing").await;
    assert_eq!(one_namespace.event_messages("ControllerHealth"), [""; 0]);
    let pvcs = read_driver_status(&one_namespace).await.claims.unwrap();
    assert!(pvcs[0].stuck && pvcs[0].reason.contains("too large"), "{pvcs:?}");
}

#[tokio::test(start_paused = true)]
async fn attach_or_detach_failures_for_pvcs_in_three_namespaces_are_reported_as_a_storage_outage() {
    let mut running = Vec::new();
    for method in ["ControllerPublishVolume", "ControllerUnpublishVolume"] {
        let cluster = start_with_failing_driver(
            Controller::Attacher,
            Status::resource_exhausted("cannot detach"),
        )
        .await;
        for name in NAMESPACES {
            cluster.add_node(name, "a");
            let csi = json!({"driver": fake_driver::DRIVER_NAME, "volumeHandle": name});
            let claim_ref = json!({"namespace": name, "name": name});
            let spec = json!({"accessModes": ["ReadWriteOnce"], "csi": csi, "claimRef": claim_ref});
            cluster.api.put("persistentvolumes", json!({"metadata": {"name": name}, "spec": spec}));
            let source = json!({"persistentVolumeName": name});
            let spec =
                json!({"attacher": fake_driver::DRIVER_NAME, "nodeName": name, "source": source});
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

#[tokio::test(start_paused = true)]
async fn the_leader_exports_metrics_for_its_leader_election_status_and_its_process_start_time() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.options.cluster.as_mut().unwrap().leader_election = true;
    let agent = cluster.run_with_agent().await;
    agent.wait_for("/metrics", r#"leader_election_master_status{name="disk-acme-io"} 1"#).await;
    assert!(agent.get("/metrics").await.contains("\nprocess_start_time_seconds "));
}

#[tokio::test(start_paused = true)]
async fn a_metric_shows_the_controllers_as_paused_if_the_driver_never_responds_on_its_socket() {
    let mut cluster = TestCluster::start().await;
    let socket = cluster.plugin_options.endpoint.path();
    std::fs::remove_file(socket).unwrap();
    let _unresponsive_listener = tokio::net::UnixListener::bind(socket).unwrap();
    cluster.settings.timeout = Some(Duration::from_secs(300));
    cluster.run_with_agent().await.wait_for("/metrics", "\ncsi_controller_paused 1").await;
}

/// Returns the number of Probe calls that these metrics have counted.
fn probe_count(metrics: &str) -> u32 {
    let line =
        metrics.lines().find(|line| line.contains("_count") && line.contains("/Probe")).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn if_the_csi_probe_fails_at_startup_the_controllers_emit_an_event_and_retry_with_backoff() {
    let cluster = TestCluster::start().await;
    cluster.driver.readiness.set("array", Readiness::broken("login failed"));
    let agent = cluster.run_with_agent().await;
    cluster.wait_for_event("ControllerHealth", "paused").await;
    assert!(read_driver_status(&cluster).await.pauses.unwrap()[0].reason.ends_with("login failed"));
    let count = probe_count(&agent.get("/metrics").await);
    assert!(count < 12, "{count}");
}

#[tokio::test(start_paused = true)]
async fn without_the_gate_the_quick_probes_of_a_start_end_only_if_probe_is_called_periodically() {
    for (flags, expected) in
        [("--publish-identity --probe-interval=30s", 2..=5), ("--retry-interval-start=1s", 59..=61)]
    {
        let mut cluster = TestCluster::start().await;
        cluster.set_flags(flags);
        cluster.driver.readiness.set("array", Readiness::waiting("logging in"));
        let agent = cluster.run_with_agent().await;
        tokio::time::sleep(Duration::from_secs(100)).await;
        let before = probe_count(&agent.get("/metrics").await);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let count = probe_count(&agent.get("/metrics").await) - before;
        assert!(expected.contains(&count), "{flags}: {count}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_setting_to_wait_for_a_ready_driver_can_be_turned_on_and_off_while_the_controllers_run()
{
    let mut cluster = TestCluster::start().await;
    cluster.set_flags("--retry-interval-start=5m");
    let monitor =
        Monitor::new(cluster.plugin_options.endpoint.clone(), TEST_TIMEOUT, Metrics::default());
    let controllers = cluster.run_with_monitor(monitor.clone());
    cluster.create_pvc("first", &[]);
    eventually("the first PVC is bound", || cluster.is_bound("first")).await;

    cluster.driver.readiness.set("array", Readiness::broken("no route to it"));
    cluster.settings.gate_on_readiness = true;
    controllers.update(&cluster.settings);
    eventually("the first Probe returns", || monitor.readiness().borrow().is_some()).await;
    cluster.create_pvc("second", &[]);
    cluster.wait_for_event("ProvisioningFailed", "no route to it").await;

    cluster.settings.gate_on_readiness = false;
    controllers.update(&cluster.settings);
    eventually("the second PVC is bound", || cluster.is_bound("second")).await;
    controllers.stop().await;
}

#[tokio::test(start_paused = true)]
async fn controllers_paused_by_an_unready_driver_emit_a_recovery_event_even_if_they_restarted_meanwhile()
 {
    let mut cluster = TestCluster::start().await;
    cluster.set_flags("--gate-on-readiness");
    cluster.driver.readiness.set("array", Readiness::waiting("down"));
    let first_run = cluster.run_controllers();
    cluster.wait_for_event("ControllerHealth", "paused").await;
    first_run.abort();
    cluster.driver.readiness.set("array", Readiness::Ready);
    cluster.run_controllers();
    cluster.wait_for_event("ControllerHealth", "no longer").await;
}

#[tokio::test(start_paused = true)]
async fn a_deleted_socket_directory_stops_the_agent_only_after_the_controllers_are_disconnected() {
    let mut cluster = TestCluster::start().await;
    let directory = crate::temp_dir();
    symlink(cluster.plugin_options.endpoint.path(), directory.path().join("csi.sock")).unwrap();
    // Like a mount, this path still leads to the directory after the directory is deleted.
    let mount = File::open(&directory).unwrap();
    let socket = format!("/proc/self/fd/{}/csi.sock", mount.as_raw_fd());
    cluster.plugin_options.endpoint = socket.parse().unwrap();
    let agent = Agent::bind(socket.parse().unwrap(), AgentOptions::default()).await.unwrap();
    cluster.run_with_monitor(agent.monitor());
    let task = tokio::spawn(agent.run_until(std::future::pending()));
    cluster.let_controllers_react_to("persistentvolumeclaims").await;

    directory.close().unwrap();
    cluster.create_pvc("data", &[]);
    cluster.let_controllers_react_to("persistentvolumeclaims").await;
    assert!(cluster.is_bound("data"));
    assert!(!task.is_finished());

    drop(cluster.stop_driver);
    eventually("the agent stops", || task.is_finished()).await;
    assert!(matches!(task.await.unwrap(), Err(csi_identity::Error::RegistryRemoved(_))));
}
