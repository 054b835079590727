//! Tests leader election between two replicas of the controllers, of which only one works at a
//! time.

use std::time::Duration;

use csi_controllers::Controller;
use csi_identity::{ControllerCapability, Metrics, Monitor, Readiness};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use crate::fake_api_server::InjectedFault;
use crate::fake_driver::FakeDriver;
use crate::running_controllers::RunningControllers;
use crate::{TEST_TIMEOUT, TestCluster, eventually, hold_clock, shared_volumes};

/// The flag that makes the replicas renew the Lease, or try to acquire it, every 200 ms.
const FAST_RETRY_FLAG: &str = "--leader-election-retry-period=200ms";
/// The flags that make a leader whose driver is not ready hand over its Lease within seconds.
const READINESS_GATE_FLAGS: &str = "--gate-on-readiness --probe-interval=100ms \
    --leader-election-lease-duration=5s --leader-election-renew-deadline=4s";

/// Returns two replicas of the controllers with leader election, each with a fake driver of its
/// own. The controllers are not started yet.
///
/// Both replicas use the API server of the first replica, so tests create and read all objects
/// there.
async fn start_two_replicas(flags: &str) -> [TestCluster; 2] {
    let mut first = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    let mut second = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    first.options.cluster.as_mut().unwrap().leader_election = true;
    first.set_flags(flags);
    first.options.pod_name = Some("controller-0".to_owned());
    // The two replicas also have the same host name.
    second.options = first.options.clone();
    second.dialer = first.api.dialer();
    second.settings = first.settings.clone();
    [first, second]
}

/// Starts the controllers of `replica`, and waits until the leader election Lease exists. `cluster`
/// provides the fake API server that all replicas share.
async fn run_replica(replica: &TestCluster, cluster: &TestCluster) -> RunningControllers {
    let controllers = replica.run_controllers();
    eventually("the Lease exists", || !lease(cluster).is_null()).await;
    controllers
}

/// Returns the provisioner's Lease, or JSON null if the Lease does not exist.
fn lease(cluster: &TestCluster) -> Value {
    cluster.api.get("leases", "disk-acme-io").unwrap_or_default()
}

/// Waits until the leader has renewed its Lease six more times.
async fn wait_for_renewals(cluster: &TestCluster) {
    let before = cluster.api.request_count("PUT leases");
    eventually("the Lease is renewed", || cluster.api.request_count("PUT leases") > before + 5)
        .await;
}

/// Returns the number of CreateVolume calls that the driver of each replica has received.
fn create_volume_calls(replicas: [&TestCluster; 2]) -> [usize; 2] {
    replicas.map(|replica| replica.driver.call_count("CreateVolume"))
}

/// Replaces the driver of a replica with a new driver that can clone volumes.
async fn restart_driver_with_cloning(replica: &mut TestCluster) {
    let socket = replica.plugin_options.endpoint.path().to_owned();
    // Replacing the sender drops the old sender, which stops the driver.
    replica.stop_driver = oneshot::channel().0;
    eventually("the driver has stopped", || !socket.exists()).await;
    (replica.driver, replica.stop_driver) =
        FakeDriver::start(&socket, &[ControllerCapability::CloneVolume]);
    eventually("the driver has started", || socket.exists()).await;
}

/// Creates a PVC, and waits until the PVC is bound.
async fn provision(cluster: &TestCluster, pvc_name: &str) {
    cluster.create_pvc(pvc_name, &[]);
    eventually("the PVC is bound", || cluster.is_bound(pvc_name)).await;
}

#[tokio::test(start_paused = true)]
async fn only_the_leader_provisions_volumes_and_another_replica_takes_over_when_the_leader_stops() {
    let [first, second] = start_two_replicas(
        "--leader-election-lease-duration=137s --leader-election-labels=app:disk",
    )
    .await;
    let leader = run_replica(&first, &first).await;
    let standby = run_replica(&second, &first).await;
    eventually("the standby replica polls the Lease", || first.api.request_count("GET leases") > 2)
        .await;
    provision(&first, "a").await;
    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let mut holder = host_name.trim().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    if holder.ends_with('-') {
        holder.push('X');
    }
    assert_eq!(lease(&first)["spec"]["holderIdentity"], holder);
    assert_eq!(lease(&first)["spec"]["leaseDurationSeconds"], 137);
    assert_eq!(lease(&first)["metadata"]["labels"], json!({"app": "disk"}));

    leader.stop().await;
    provision(&first, "b").await;
    assert_eq!(create_volume_calls([&first, &second]), [1, 1]);
    standby.stop().await;
    assert_eq!(lease(&first)["spec"]["holderIdentity"], "");
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_shuts_down_keeps_renewing_its_lease_until_its_create_volume_call_finishes() {
    let [first, second] = start_two_replicas(FAST_RETRY_FLAG).await;
    let leader = run_replica(&first, &first).await;
    let standby = run_replica(&second, &first).await;
    first.driver.block_calls();
    first.create_pvc("data", &[]);
    eventually("the call has begun", || first.driver.call_count("CreateVolume") == 1).await;
    first.api.inject_fault(InjectedFault {
        request: "PUT leases",
        status: 409,
        times: 2,
        applies_request: false,
    });
    let stopping = tokio::spawn(leader.stop());
    wait_for_renewals(&first).await;
    assert_eq!(lease(&first)["spec"]["leaseTransitions"], 0);
    first.driver.unblock_calls();
    stopping.await.unwrap();
    assert_eq!(first.api.list("persistentvolumes").len(), 1);
    standby.stop().await;
    assert_eq!(create_volume_calls([&first, &second]), [1, 0]);
}

#[tokio::test(start_paused = true)]
async fn the_leader_keeps_its_lease_if_its_driver_restarts_but_not_if_the_driver_stays_down() {
    let [mut first, second] = start_two_replicas(FAST_RETRY_FLAG).await;
    first.run_controllers();
    eventually("the Lease exists", || !lease(&first).is_null()).await;
    second.run_controllers();
    provision(&first, "data").await;
    let source = json!({"kind": "PersistentVolumeClaim", "name": "data"});
    first.create_pvc("clone", &[("dataSource", source)]);
    first.wait_for_event("ProvisioningFailed", "the driver cannot clone").await;

    restart_driver_with_cloning(&mut first).await;
    eventually("the clone is bound", || first.is_bound("clone")).await;
    assert_eq!(lease(&first)["spec"]["leaseTransitions"], 0);

    let stopped_at = Instant::now();
    first.stop_driver = oneshot::channel().0;
    eventually("the leader changes", || lease(&first)["spec"]["leaseTransitions"] == 1).await;
    assert!(stopped_at.elapsed() > Duration::from_secs(9));
    provision(&first, "later").await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_with_a_ready_driver_takes_the_lease_from_a_leader_whose_driver_is_not_ready() {
    let [first, second] =
        start_two_replicas(&format!("{FAST_RETRY_FLAG} {READINESS_GATE_FLAGS}")).await;
    for replica in [&first, &second] {
        replica.driver.readiness.set("array", Readiness::broken("down"));
    }
    let leader = run_replica(&first, &first).await;
    let standby = run_replica(&second, &first).await;
    first.create_pvc("data", &[]);
    first.wait_for_event("ProvisioningFailed", "down").await;
    second.driver.readiness.set("array", Readiness::Ready);
    eventually("the PVC is bound", || first.is_bound("data")).await;
    assert_eq!(create_volume_calls([&first, &second]), [0, 1]);
    tokio::join!(leader.stop(), standby.stop());
}

#[tokio::test(start_paused = true)]
async fn a_leak_warning_is_emitted_if_create_volume_times_out_then_the_leader_changes_and_the_pvc_is_deleted()
 {
    let [first, second] = start_two_replicas(&format!(
        "{FAST_RETRY_FLAG} {READINESS_GATE_FLAGS} --retry-interval-start=5m"
    ))
    .await;
    let leader = run_replica(&first, &first).await;
    let standby = run_replica(&second, &first).await;
    first.driver.fail_next_calls([Status::deadline_exceeded("the array is slow")]);
    second.driver.fail_next_calls([Status::unauthenticated("wrong password")]);
    first.create_pvc("data", &[]);
    first.wait_for_event("ProvisioningFailed", "the array is slow").await;
    first.driver.readiness.set("array", Readiness::broken("down"));
    first.wait_for_event("ProvisioningFailed", "wrong password").await;
    first.delete_pvc("data");
    first.driver.readiness.set("array", Readiness::Ready);
    standby.stop().await;
    first.wait_for_event("PossibleLeak", "was not active").await;
    assert_eq!(first.driver.call_count("CreateVolume"), 1);
    leader.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_volume_of_a_pvc_deleted_after_create_volume_timed_out_is_deleted_despite_a_leader_change()
 {
    let [first, second] = start_two_replicas(&format!(
        "{FAST_RETRY_FLAG} {READINESS_GATE_FLAGS} --retry-interval-start=5m"
    ))
    .await;
    let leader = run_replica(&first, &first).await;
    let standby = run_replica(&second, &first).await;
    first.driver.fail_next_calls([Status::deadline_exceeded("the array is slow")]);
    first.create_pvc("data", &[]);
    first.wait_for_event("ProvisioningFailed", "the array is slow").await;
    first.delete_pvc("data");
    first.driver.readiness.set("array", Readiness::broken("down"));
    eventually("the leader changes", || lease(&first)["spec"]["leaseTransitions"] == 1).await;
    provision(&first, "later").await;
    first.driver.readiness.set("array", Readiness::Ready);
    eventually("the volume is deleted", || second.driver.call_count("DeleteVolume") == 1).await;
    assert_eq!(create_volume_calls([&first, &second]), [2, 1]);
    tokio::join!(leader.stop(), standby.stop());
}

#[tokio::test(start_paused = true)]
async fn a_former_leader_retries_a_timed_out_create_volume_for_a_deleted_pvc_even_if_it_cannot_read_pvcs()
 {
    let [first, second] = start_two_replicas(&format!(
        "{FAST_RETRY_FLAG} {READINESS_GATE_FLAGS} --retry-interval-start=5m"
    ))
    .await;
    let leader = run_replica(&first, &first).await;
    let standby = run_replica(&second, &first).await;
    first.driver.fail_next_calls([Status::deadline_exceeded("the array is slow")]);
    first.create_pvc("data", &[]);
    first.wait_for_event("ProvisioningFailed", "the array is slow").await;
    first.delete_pvc("data");
    // A watch delivers changes in order, so the leader has received the deletion when the later
    // PVC is bound.
    provision(&first, "later").await;
    let request = "GET persistentvolumeclaims";
    first.api.inject_fault(InjectedFault {
        request,
        status: 502,
        times: usize::MAX,
        applies_request: false,
    });
    first.driver.readiness.set("array", Readiness::broken("down"));
    eventually("the leader changes", || lease(&first)["spec"]["leaseTransitions"] == 1).await;
    first.driver.readiness.set("array", Readiness::Ready);
    eventually("the call is repeated", || first.driver.call_count("CreateVolume") == 3).await;
    tokio::join!(leader.stop(), standby.stop());
}

#[tokio::test(start_paused = true)]
async fn a_former_leader_does_not_remove_the_finalizer_from_the_source_of_its_unfinished_clone() {
    let [mut first, second] = start_two_replicas(&format!(
        "{FAST_RETRY_FLAG} {READINESS_GATE_FLAGS} --retry-interval-start=5m"
    ))
    .await;
    restart_driver_with_cloning(&mut first).await;
    let key = |part| format!("csi.storage.k8s.io/provisioner-secret-{part}");
    let parameters = json!({key("name"): "data", key("namespace"): "default"});
    first.api.patch("storageclasses", "disk", &json!({"parameters": parameters}));
    let leader = run_replica(&first, &first).await;
    let standby = run_replica(&second, &first).await;
    provision(&first, "source").await;
    first.driver.fail_next_calls([Status::deadline_exceeded("the array is slow")]);
    let source = json!({"kind": "PersistentVolumeClaim", "name": "source"});
    first.create_pvc("clone", &[("dataSource", source)]);
    first.wait_for_event("ProvisioningFailed", "the array is slow").await;
    first.delete_pvc("clone");
    provision(&first, "later").await;
    first.driver.readiness.set("array", Readiness::broken("down"));
    eventually("the leader changes", || lease(&first)["spec"]["leaseTransitions"] == 1).await;
    // Without the Secret, a leader would give up the source. The new leader may need the source.
    first.api.delete("secrets", "data");
    first.driver.readiness.set("array", Readiness::Ready);
    first.wait_for_event("ProvisioningFailed", "secret default/data does not exist").await;
    let finalizers = first.pvc("source")["metadata"]["finalizers"].to_string();
    assert!(finalizers.contains("cloning-protection"), "{finalizers}");
    tokio::join!(leader.stop(), standby.stop());
}

/// Returns the identity of the process that has last renewed the Lease.
fn leading_process(cluster: &TestCluster) -> String {
    let renewed_by = lease(cluster)["metadata"]["annotations"]["csi-identity/renewed-by"].take();
    renewed_by.as_str().unwrap().split_once(" on ").unwrap().0.to_owned()
}

/// Waits until a crashed replica's lock is free. A child process of another test has a copy of the
/// socket until that process has started its command.
async fn wait_until_unlocked(pod_name: &str) {
    let _clock = hold_clock();
    let start = std::time::Instant::now();
    let name = format!("@csi-identity/{pod_name}/");
    while String::from_utf8_lossy(&std::fs::read("/proc/net/unix").unwrap()).contains(&name) {
        assert!(start.elapsed() < TEST_TIMEOUT, "{name} is still bound");
        tokio::task::yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_process_leads_at_once_only_if_the_leader_of_the_same_pod_has_crashed() {
    for (has_crashed, uid, leads) in [(true, "a", true), (true, "b", false), (false, "a", false)] {
        let [mut first, mut second] =
            start_two_replicas("--leader-election-lease-duration=137s").await;
        // All tests on this machine share one network namespace.
        let pod_name = format!("controller-{:x}", fastrand::u64(..));
        for (replica, uid) in [(&mut first, "a"), (&mut second, uid)] {
            replica.options.pod_name = Some(pod_name.clone());
            replica.options.pod_uid = Some(uid.to_owned());
        }
        let leader = run_replica(&first, &first).await;
        let first_process = leading_process(&first);
        if has_crashed {
            leader.abort();
            wait_until_unlocked(&pod_name).await;
        }
        second.run_controllers();
        if leads {
            provision(&first, "data").await;
        } else {
            eventually("the replica polls the Lease", || first.api.request_count("GET leases") > 9)
                .await;
        }
        assert_eq!(leading_process(&first) != first_process, leads, "{has_crashed} {uid}");
        assert_eq!(lease(&first)["spec"]["leaseTransitions"], 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_keeps_working_while_each_request_takes_less_than_half_of_the_renew_deadline() {
    for (delay, retry_period) in [(3000, 3), (4900, 3), (4900, 8)] {
        let flags = format!("--leader-election-retry-period={retry_period}s");
        let [mut replica, _] = start_two_replicas(&flags).await;
        replica.dialer = replica.api.slow_dialer(Duration::from_millis(delay));
        run_replica(&replica, &replica).await;
        wait_for_renewals(&replica).await;
        provision(&replica, "data").await;
        // A replica that has lost its Lease reads the Lease again.
        assert_eq!(replica.api.request_count("GET leases"), 1, "{delay} {retry_period}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_response_does_not_extend_the_renew_deadline() {
    let [mut replica, _] = start_two_replicas(FAST_RETRY_FLAG).await;
    replica.dialer = replica.api.slow_dialer(Duration::from_secs(4));
    run_replica(&replica, &replica).await;
    replica.api.hang_request("PUT disk-acme-io");
    let written_at = Instant::now();
    eventually("the replica competes again", || replica.api.request_count("GET leases") > 1).await;
    assert_eq!(written_at.elapsed().as_secs_f64().round(), 10.0);
}

#[tokio::test]
async fn controllers_in_their_own_thread_have_released_their_lease_when_stop_returns() {
    let mut cluster = shared_volumes::start_shared_cluster(Controller::Provisioner).await;
    cluster.set_flags("--leader-election-lease-duration=5m --leader-election-renew-deadline=4m");
    let mut options = cluster.options.clone();
    options.cluster.as_mut().unwrap().leader_election = true;
    options.api_server = Some(kube::Config::new(cluster.api.listen().await.parse().unwrap()));
    let TestCluster { plugin_options, settings, .. } = &cluster;
    let monitor = Monitor::new(plugin_options.endpoint.clone(), TEST_TIMEOUT, Metrics::default());
    let started = csi_controllers::start_with(monitor, plugin_options, options, settings.clone());
    let controllers = started.await.unwrap();
    assert!(controllers.update(settings));
    provision(&cluster, "data").await;
    controllers.stop().await;
    assert_eq!(lease(&cluster)["spec"]["holderIdentity"], "");
}
