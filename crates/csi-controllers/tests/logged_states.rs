//! Tests the log line in which each controller says whether it works.

use std::time::Duration;

use csi_controllers::Controller;
use csi_identity::{Endpoint, Readiness};
use tokio::time::sleep;

use crate::shared_volumes::start_shared_cluster;
use crate::{captured_log, eventually};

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
