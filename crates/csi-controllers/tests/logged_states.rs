//! Tests the log line in which each controller says whether it works.

use std::time::Duration;

use csi_controllers::Controller;
use csi_identity::{Endpoint, Readiness};
use tokio::time::sleep;

use crate::fake_driver::DRIVER_WITHOUT_PROVISIONING;
use crate::shared_volumes::start_shared_cluster;
use crate::{TestCluster, captured_log, eventually};

const CONTROLLERS: [Controller; 4] =
    [Controller::Provisioner, Controller::Attacher, Controller::Resizer, Controller::Snapshotter];

fn logged(state: &str) -> usize {
    captured_log::count(&format!("controller state: {state}"))
}

#[tokio::test(start_paused = true)]
async fn a_controller_logs_once_that_it_works_and_once_why_the_gate_pauses_it() {
    let mut cluster = start_shared_cluster(Controller::Provisioner).await;
    cluster.set_flags("--gate-on-readiness --probe-interval=100ms");
    let _controllers = cluster.run_controllers();
    eventually("the controller works", || logged("working") == 1).await;
    sleep(Duration::from_secs(5)).await;
    cluster.driver.readiness.set("array", Readiness::broken("down"));
    eventually("the controller pauses", || logged("paused: the driver is not ready") == 1).await;
    assert_eq!(logged("working"), 1);
    cluster.driver.readiness.set("array", Readiness::Ready);
    eventually("the controller works again", || logged("working") == 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_controller_that_has_never_reached_its_driver_logs_that() {
    let mut cluster = start_shared_cluster(Controller::Provisioner).await;
    let socket = cluster.directory.path().join("missing.sock");
    cluster.plugin_options.endpoint = Endpoint::from_path(socket).unwrap();
    let _controllers = cluster.run_controllers();
    eventually("the state is logged", || logged("paused: waiting for the driver") > 0).await;
    assert_eq!(logged("working") + logged("standby"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_controller_that_may_not_watch_its_objects_never_logs_that_it_works() {
    let cluster = start_shared_cluster(Controller::Provisioner).await;
    cluster.api.forbid("GET persistentvolumeclaims");
    cluster.api.forbid("WATCH persistentvolumeclaims");
    let _controllers = cluster.run_controllers();
    eventually("the controller is stuck", || logged("stuck: persistentvolumeclaims") > 0).await;
    assert!(logged("retrying: persistentvolumeclaims") > 0);
    assert_eq!(logged("working"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_second_replica_logs_that_it_stands_by_until_it_takes_over() {
    let mut cluster = start_shared_cluster(Controller::Provisioner).await;
    cluster.options.cluster.as_mut().unwrap().leader_election = true;
    let leader = cluster.run_controllers();
    eventually("the leader works", || logged("working") == 1).await;
    let earlier_lines = logged("standby");
    let _standby = cluster.run_controllers();
    eventually("the replica stands by", || logged("standby") > earlier_lines).await;
    assert_eq!(logged("working"), 1);
    leader.stop().await;
    eventually("the replica works", || logged("working") == 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_controller_whose_api_server_never_responds_never_logs_that_it_works() {
    let assert_never_works = async |mut cluster: TestCluster| {
        cluster.dialer = cluster.api.slow_dialer(Duration::from_secs(3600));
        let controllers = cluster.run_controllers();
        sleep(Duration::from_secs(120)).await;
        assert_eq!(["starting", "working"].map(logged), [1, 0], "{:?}", cluster.options);
        controllers.abort();
    };
    for controller in CONTROLLERS {
        assert_never_works(start_shared_cluster(controller).await).await;
    }
    assert_never_works(TestCluster::start().await).await;
}

#[tokio::test(start_paused = true)]
async fn a_controller_is_starting_until_its_last_essential_watch_has_had_a_response() {
    // Late StorageClasses delay the start of the watch of PVCs.
    for late in [&["persistentvolumes"][..], &["storageclasses", "persistentvolumeclaims"]] {
        let mut cluster = start_shared_cluster(Controller::Provisioner).await;
        cluster.dialer = cluster.api.dialer_with_late_lists(late, Duration::from_secs(4));
        let controllers = cluster.run_controllers();
        sleep(Duration::from_millis(3500)).await;
        assert_eq!(["starting", "working"].map(logged), [1, 0], "{late:?}");
        eventually("the controller works", || logged("working") == 1).await;
        controllers.abort();
    }
}

/// Runs the controller for a moment, and asserts that it logs `working` without a failure.
async fn assert_works_at_once(cluster: TestCluster) {
    let controllers = cluster.run_controllers();
    sleep(Duration::from_millis(2500)).await;
    assert_eq!(["working", "retrying"].map(logged), [1, 0]);
    controllers.abort();
}

#[tokio::test(start_paused = true)]
async fn a_snapshotter_works_without_the_snapshot_crds_or_without_permissions_for_groups() {
    let cluster = start_shared_cluster(Controller::Snapshotter).await;
    cluster.api.remove_api("snapshot.storage.k8s.io");
    cluster.api.remove_api("groupsnapshot.storage.k8s.io");
    assert_works_at_once(cluster).await;

    let cluster = start_shared_cluster(Controller::Snapshotter).await;
    cluster.api.forbid("GET volumegroupsnapshotcontents");
    assert_works_at_once(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_controller_that_the_driver_gives_nothing_to_do_works() {
    for controller in CONTROLLERS {
        let mut cluster = start_shared_cluster(controller).await;
        cluster.replace_driver(DRIVER_WITHOUT_PROVISIONING, &[]).await;
        cluster.driver.capabilities.lock().declared.clear();
        assert_works_at_once(cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_provisioner_on_a_node_works_without_waiting_for_an_event_or_a_connection_test() {
    assert_works_at_once(TestCluster::start().await).await;
}
