//! Outages are reported. With `--gate-on-readiness`, a driver that is not ready gets no new work.

use csi_controllers::status;
use csi_identity::{ControllerCapability, Metrics, Monitor, Readiness};
use tonic::Status;

use crate::cluster::{attachment, start_with_attachment};
use crate::{Cluster, LIMIT, eventually, expansion, snapshots};

/// Only the end of the outage can end a backoff in time.
fn run_during_outage(cluster: &mut Cluster) {
    cluster.set("--gate-on-readiness --probe-interval=20ms --retry-interval-start=5m");
    cluster.driver.readiness.set("array", Readiness::broken("no route to it"));
    cluster.run_controllers();
}

#[tokio::test]
async fn work_waits_with_the_reason_and_goes_on_without_a_backoff() {
    let claim = Cluster::start().await;
    claim.create_claim("data", &[]);
    let expansion = expansion::start_with(&[ControllerCapability::ExpandVolume], "2Gi").await;
    for (mut cluster, event, call) in [
        (claim, "ProvisioningFailed", "CreateVolume"),
        (expansion, "VolumeResizeFailed", "ControllerExpandVolume"),
        (snapshots::start(|_| {}).await, "SnapshotCreationFailed", "CreateSnapshot"),
    ] {
        run_during_outage(&mut cluster);
        cluster.wait_for_event(event, "no route to it").await;
        assert_eq!(cluster.driver.count(call), 0);
        cluster.driver.readiness.set("array", Readiness::Ready);
        eventually(call, || cluster.driver.count(call) == 1).await;
    }
}

#[tokio::test]
async fn volumes_are_detached_but_not_attached() {
    let mut cluster = start_with_attachment().await;
    run_during_outage(&mut cluster);
    eventually("the reason", || attachment(&cluster).to_string().contains("no route to it")).await;
    assert_eq!(cluster.driver.count("ControllerPublishVolume"), 0);
    let earlier =
        serde_json::json!({"metadata": {"finalizers": ["external-attacher/disk-acme-io"]}});
    cluster.api.patch("volumeattachments", "a", &earlier);
    cluster.api.delete("volumeattachments", "a");
    eventually("it is detached", || cluster.driver.count("ControllerUnpublishVolume") == 1).await;
}

#[tokio::test]
async fn a_node_reports_no_free_space() {
    let mut cluster = Cluster::start().await;
    run_during_outage(&mut cluster);
    let has =
        |size| cluster.api.all("csistoragecapacities").iter().any(|it| it["capacity"] == size);
    eventually("no space", || has("0")).await;
    cluster.driver.readiness.set("array", Readiness::Ready);
    eventually("all space", || has("100Gi")).await;
}

async fn status_of(cluster: &Cluster) -> status::Driver {
    let client = csi_controllers::connect(cluster.options.api_server.clone().unwrap()).unwrap();
    status::read(client, None, LIMIT).await.unwrap().drivers.remove(0)
}

/// The errors resemble ceph-csi's errors. All clusters run at once, because an outage takes 20 s.
#[tokio::test]
async fn failing_calls_are_an_outage_until_the_first_success() {
    let start = async |first: Status, later: Status| {
        let mut cluster = Cluster::start().await;
        cluster.set("--retry-interval-max=1s");
        cluster.driver.fail([vec![first], vec![later; 1000]].concat());
        cluster.create_claim("data", &[]);
        let agent = cluster.run_with_agent().await;
        eventually("a retry", || cluster.driver.count("CreateVolume") > 1).await;
        (cluster, agent)
    };
    let invalid = Status::invalid_argument("block volume not supported");
    let wrong_key = Status::invalid_argument("rados: ret=-13, Permission denied");
    let (healthy, _) = start(invalid.clone(), invalid).await;
    for ((cluster, agent), error) in [
        (start(wrong_key.clone(), wrong_key).await, "Permission denied"),
        (start(Status::deadline_exceeded("slow"), Status::aborted("locked")).await, "slow"),
    ] {
        cluster.wait_for_event("ControllerHealth", error).await;
        assert_eq!(status_of(&cluster).await.outages.unwrap()[0].method, "CreateVolume");
        assert!(
            agent
                .get("/metrics")
                .await
                .contains(r#"csi_controller_outage_objects{method="CreateVolume"} 1"#)
        );
        cluster.driver.stop_failing();
        cluster.wait_for_event("ControllerHealth", "no longer").await;
        assert_eq!(status_of(&cluster).await.outages, Some(Vec::new()));
    }
    assert_eq!(healthy.events("ControllerHealth"), [""; 0]);
}

#[tokio::test]
async fn a_failing_probe_backs_off_and_is_reported_without_a_lease() {
    let cluster = Cluster::start().await;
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
    let mut cluster = Cluster::start().await;
    cluster.set("--retry-interval-start=5m");
    let monitor = Monitor::new(cluster.plugin.endpoint.clone(), LIMIT, Metrics::default());
    let (options, settings) = (cluster.options.clone(), cluster.settings.clone());
    let running = csi_controllers::start_with(monitor.clone(), &cluster.plugin, options, settings)
        .await
        .unwrap();
    cluster.create_claim("first", &[]);
    eventually("the first PVC is bound", || cluster.is_bound("first")).await;

    cluster.driver.readiness.set("array", Readiness::broken("no route to it"));
    cluster.settings.gate_on_readiness = true;
    assert!(running.update(&cluster.settings));
    eventually("a Probe", || monitor.readiness().borrow().is_some()).await;
    cluster.create_claim("second", &[]);
    cluster.wait_for_event("ProvisioningFailed", "no route to it").await;

    cluster.settings.gate_on_readiness = false;
    running.update(&cluster.settings);
    eventually("the second PVC is bound", || cluster.is_bound("second")).await;
    running.stop().await;
}

#[tokio::test]
async fn a_restarted_container_withdraws_its_report() {
    let mut cluster = Cluster::start().await;
    cluster.set("--gate-on-readiness");
    cluster.driver.readiness.set("array", Readiness::waiting("down"));
    let killed = cluster.run_controllers();
    cluster.wait_for_event("ControllerHealth", "paused").await;
    killed.abort();
    cluster.driver.readiness.set("array", Readiness::Ready);
    cluster.run_controllers();
    cluster.wait_for_event("ControllerHealth", "no longer").await;
}
