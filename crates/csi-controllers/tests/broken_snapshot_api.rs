//! Tests what a snapshot API that fails means for the liveness probe, the alert, the Leases and the
//! connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::middleware::map_request;
use csi_controllers::Controller;
use serde_json::{Value, json};
use tokio::io::{copy_bidirectional, duplex};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::api_connection::serve_with_http2;
use crate::fake_api_server::{FakeApiServer, error_response};
use crate::fake_driver::DRIVER_WITHOUT_PROVISIONING;
use crate::group_snapshots::start_with_group_snapshot;
use crate::missing_apis::start_with_all_controllers;
use crate::shared_volumes::start_shared_cluster;
use crate::{AgentHttpEndpoint, TestCluster, captured_log, eventually};

const SNAPSHOTS: &str = "/apis/snapshot.storage.k8s.io/";
const GROUP_SNAPSHOTS: &str = "/apis/groupsnapshot.storage.k8s.io/";
const PROBE: &str = "/healthz/leader-election";
const SNAPSHOTTER_LEASE: &str = "external-snapshotter-leader-disk-acme-io";

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Each request whose path has this prefix gets this HTTP status code.
    Status(&'static str, u16),
    /// Each request whose path has this prefix gets no response.
    Hang(&'static str),
    /// Each request fails, except for the list of API groups, which needs no etcd.
    LostEtcd,
    /// All connections are closed.
    Unreachable,
}

/// The way of one replica to the fake API server, which a test can break while the replica runs.
#[derive(Clone, Default)]
struct Route {
    fault: watch::Sender<Option<Fault>>,
    connections: Arc<AtomicUsize>,
}

impl Route {
    fn connect(replica: &mut TestCluster, api: Router, has_http2: bool) -> Self {
        let route = Self::default();
        let fault = route.fault.clone();
        let router = api.layer(map_request(move |request: Request| {
            let fault = *fault.borrow();
            async move {
                let path = request.uri().path().to_owned();
                match fault {
                    Some(Fault::Status(prefix, code)) if path.starts_with(prefix) => {
                        Err(error_response(code, "", "broken"))
                    }
                    Some(Fault::LostEtcd) if path != "/apis" => {
                        Err(error_response(500, "", "etcd"))
                    }
                    Some(Fault::Hang(prefix)) if path.starts_with(prefix) => {
                        std::future::pending().await
                    }
                    _ => Ok(request),
                }
            }
        }));
        if has_http2 {
            serve_with_http2(replica, router);
        } else {
            replica.dialer = FakeApiServer::dialer_for(router);
        }
        let dial = Arc::clone(&replica.dialer);
        let Self { fault, connections } = route.clone();
        replica.dialer = Arc::new(move || {
            connections.fetch_add(1, Ordering::Relaxed);
            let (client, mut near_end) = duplex(1 << 16);
            let mut far_end = dial();
            let mut fault = fault.subscribe();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = fault.wait_for(|fault| matches!(fault, Some(Fault::Unreachable))) => {}
                    _ = copy_bidirectional(&mut near_end, &mut far_end) => {}
                }
            });
            client
        });
        route
    }

    fn for_cluster(cluster: &mut TestCluster, has_http2: bool) -> Self {
        let api = cluster.api.router();
        Self::connect(cluster, api, has_http2)
    }

    fn set_fault(&self, fault: Option<Fault>) {
        self.fault.send_replace(fault);
    }

    /// Returns the number of connections that are opened in the next `seconds`.
    async fn count_connections(&self, seconds: u64) -> usize {
        self.connections.store(0, Ordering::Relaxed);
        wait(seconds).await;
        self.connections.load(Ordering::Relaxed)
    }
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

async fn stuck_controllers(agent: &AgentHttpEndpoint) -> Vec<String> {
    let metrics = agent.get("/metrics").await;
    let names = metrics.lines().filter_map(|line| {
        line.strip_prefix("csi_controller_stuck{controller=\"")?.strip_suffix("\"} 1")
    });
    names.map(str::to_owned).collect()
}

async fn passes_probe(agent: &AgentHttpEndpoint) -> bool {
    agent.get(PROBE).await.lines().next().unwrap().contains(" 200 ")
}

/// Returns the name of each Lease that has been released.
fn released_leases(cluster: &TestCluster) -> Vec<Value> {
    let mut leases = cluster.api.history("leases");
    leases.retain(|lease| lease["spec"]["holderIdentity"] == "");
    let mut names = Vec::from_iter(leases.iter().map(|lease| lease["metadata"]["name"].clone()));
    names.dedup();
    names
}

#[tokio::test(start_paused = true)]
async fn a_snapshotter_without_a_lease_passes_its_probe_only_if_nothing_but_snapshots_fails() {
    for (fault, passes) in [
        (Fault::Status(SNAPSHOTS, 500), true),
        (Fault::Status(SNAPSHOTS, 503), true),
        (Fault::Status(SNAPSHOTS, 429), true),
        (Fault::Status("/", 401), false),
        (Fault::Status("/", 502), false),
        (Fault::Status("/", 503), false),
        (Fault::Hang("/"), false),
        (Fault::LostEtcd, false),
        (Fault::Unreachable, false),
    ] {
        for (has_http2, has_crds) in [(true, true), (false, true), (false, false)] {
            let case = format!("{fault:?}, HTTP/2: {has_http2}, CRDs: {has_crds}");
            let mut cluster = start_shared_cluster(Controller::Snapshotter).await;
            if !has_crds {
                cluster.api.remove_api("snapshot.storage.k8s.io");
            }
            let route = Route::for_cluster(&mut cluster, has_http2);
            let agent = cluster.run_with_agent().await;
            wait(15).await;
            route.set_fault(Some(fault));
            cluster.api.end_watches(false);
            wait(120).await;
            assert_eq!(passes_probe(&agent).await, passes, "{case}");
            assert_eq!(stuck_controllers(&agent).await, ["snapshotter"], "{case}");

            route.set_fault(None);
            wait(45).await;
            assert!(passes_probe(&agent).await, "{case}");
            assert_eq!(stuck_controllers(&agent).await, [""; 0], "{case}");
        }
    }
}

/// Starts a leader whose API server cannot serve snapshots, and then a second replica.
async fn run_two_replicas(
    second_fault: Option<Fault>,
) -> ([TestCluster; 2], [AgentHttpEndpoint; 2]) {
    let mut first = start_with_all_controllers().await;
    let mut second = start_with_all_controllers().await;
    Route::for_cluster(&mut first, true).set_fault(Some(Fault::Status(SNAPSHOTS, 503)));
    Route::connect(&mut second, first.api.router(), true).set_fault(second_fault);
    let leader = first.run_with_agent().await;
    eventually("the first replica leads", || first.api.list("leases").len() == 4).await;
    let standby = second.run_with_agent().await;
    ([first, second], [leader, standby])
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_api_server_cannot_serve_snapshots_hands_over_only_the_snapshotters_lease() {
    let ([first, _second], [leader, standby]) = run_two_replicas(None).await;
    eventually("the second replica watches snapshots", || {
        first.api.request_count("WATCH volumesnapshotcontents") > 0
    })
    .await;
    assert!(passes_probe(&leader).await);
    wait(90).await;
    assert_eq!(released_leases(&first), [SNAPSHOTTER_LEASE]);
    assert_eq!(captured_log::count("released a Lease"), 1);
    for agent in [leader, standby] {
        assert_eq!(stuck_controllers(&agent).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_alert_lasts_while_two_replicas_that_cannot_watch_snapshots_take_turns() {
    let (_replicas, [first, second]) = run_two_replicas(Some(Fault::Status(SNAPSHOTS, 503))).await;
    wait(40).await;
    for _ in 0..60 {
        let stuck = [stuck_controllers(&first).await, stuck_controllers(&second).await];
        assert!(stuck.contains(&vec!["snapshotter".to_owned()]), "{stuck:?}");
        assert!(passes_probe(&first).await && passes_probe(&second).await);
        wait(5).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_only_replica_stays_stuck_until_the_snapshot_api_works_again() {
    for fault in [Fault::Status(SNAPSHOTS, 503), Fault::Hang(SNAPSHOTS)] {
        let mut cluster = start_with_all_controllers().await;
        let route = Route::for_cluster(&mut cluster, true);
        route.set_fault(Some(fault));
        let agent = cluster.run_with_agent().await;
        wait(300).await;
        let changes = ["controller is stuck:", "no longer stuck"].map(captured_log::count);
        assert_eq!(changes, [1, 0], "{fault:?}");
        assert!(passes_probe(&agent).await, "{fault:?}");
        route.set_fault(None);
        wait(90).await;
        assert_eq!(stuck_controllers(&agent).await, [""; 0], "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_watch_of_snapshots_that_gets_503_makes_no_other_controller_reconnect() {
    for (has_http2, has_leases) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut cluster = start_with_all_controllers().await;
        cluster.options.cluster.as_mut().unwrap().leader_election = has_leases;
        let route = Route::for_cluster(&mut cluster, has_http2);
        let agent = cluster.run_with_agent().await;
        wait(15).await;
        cluster.api.end_watches(false);
        let usual = route.count_connections(30).await;
        route.set_fault(Some(Fault::Status(SNAPSHOTS, 503)));
        cluster.api.end_watches(false);
        let connections = route.count_connections(30).await;
        let case = format!("HTTP/2: {has_http2}, Leases: {has_leases}");
        // Without HTTP/2, the retries of the failing watch get a new connection every 2 s at most.
        let retries = if has_http2 { 1 } else { 15 };
        assert!(connections <= usual + retries, "{case}: {connections}, usually {usual}");
        assert_eq!(captured_log::count("reconnecting"), 0, "{case}");
        wait(10).await;
        assert_eq!(stuck_controllers(&agent).await, ["snapshotter"], "{case}");
        assert!(passes_probe(&agent).await, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_read_of_snapshots_beside_an_open_watch_reconnects_only_if_etcd_is_lost() {
    for (fault, reconnects) in [(Fault::Status(SNAPSHOTS, 503), false), (Fault::LostEtcd, true)] {
        let mut cluster = start_shared_cluster(Controller::Snapshotter).await;
        let route = Route::for_cluster(&mut cluster, true);
        cluster.run_controllers();
        wait(15).await;
        route.set_fault(Some(fault));
        wait(10).await;
        assert_eq!(captured_log::count("reconnecting") > 0, reconnects, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshotter_without_a_lease_tries_another_api_server_now_and_then() {
    let mut cluster = start_shared_cluster(Controller::Snapshotter).await;
    let route = Route::for_cluster(&mut cluster, true);
    cluster.run_controllers();
    wait(15).await;
    route.set_fault(Some(Fault::Status(SNAPSHOTS, 500)));
    cluster.api.end_watches(false);
    wait(10).await;
    assert!(route.count_connections(120).await > 0);
}

#[tokio::test(start_paused = true)]
async fn group_snapshots_that_cannot_be_served_fire_the_alert_and_do_not_interrupt_snapshots() {
    for is_broken_at_start in [true, false] {
        let mut cluster = start_with_group_snapshot(json!({"volumeHandles": ["a"]})).await;
        cluster.options.cluster.as_mut().unwrap().leader_election = true;
        let route = Route::for_cluster(&mut cluster, true);
        let fault = Some(Fault::Status("/apis/groupsnapshot.storage.k8s.io/v1/", 500));
        if is_broken_at_start {
            route.set_fault(fault);
        }
        let agent = cluster.run_with_agent().await;
        wait(15).await;
        route.set_fault(fault);
        wait(120).await;
        assert_eq!(stuck_controllers(&agent).await, ["snapshotter"]);
        assert_eq!(captured_log::count("controller is stuck: volumegroupsnapshotcontents"), 1);
        assert!(passes_probe(&agent).await && released_leases(&cluster).is_empty());
        assert_eq!(captured_log::count("reconnecting"), 0);

        route.set_fault(None);
        wait(70).await;
        assert_eq!(stuck_controllers(&agent).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn group_snapshots_that_are_forbidden_or_that_the_driver_lacks_fire_no_alert() {
    for (has_groups, code) in [(true, 403), (false, 500)] {
        let mut cluster = start_shared_cluster(Controller::Snapshotter).await;
        if !has_groups {
            cluster.replace_driver(DRIVER_WITHOUT_PROVISIONING, &[]).await;
        }
        Route::for_cluster(&mut cluster, true)
            .set_fault(Some(Fault::Status(GROUP_SNAPSHOTS, code)));
        let agent = cluster.run_with_agent().await;
        wait(120).await;
        assert_eq!(captured_log::count("not managing volumegroupsnapshotcontents"), 1);
        assert_eq!(stuck_controllers(&agent).await, [""; 0], "{code}");
    }
}

/// Returns a snapshotter for the cluster, and one for a node among 100. Their driver has group
/// snapshots, but the cluster lacks these CRDs.
async fn start_without_group_crds() -> [TestCluster; 2] {
    let mut local = TestCluster::start().await;
    local.options.controllers = vec![Controller::Snapshotter];
    for number in 1..=100 {
        local.add_node(&format!("node-{number}"), "a");
    }
    let clusters = [start_shared_cluster(Controller::Snapshotter).await, local];
    for cluster in &clusters {
        cluster.api.remove_api("groupsnapshot.storage.k8s.io");
    }
    clusters
}

#[tokio::test(start_paused = true)]
async fn a_short_outage_during_a_poll_for_the_group_crds_makes_no_snapshotter_stuck() {
    for prefix in ["/", GROUP_SNAPSHOTS] {
        for mut cluster in start_without_group_crds().await {
            let route = Route::for_cluster(&mut cluster, true);
            route.set_fault(Some(Fault::Status(prefix, 503)));
            let controllers = cluster.run_controllers();
            wait(12).await;
            route.set_fault(None);
            wait(120).await;
            assert_eq!(captured_log::count("controller is stuck"), 0, "{prefix}");
            controllers.abort();
        }
        assert_eq!(captured_log::count("controller state: working"), 2, "{prefix}");
    }
}

#[tokio::test(start_paused = true)]
async fn missing_group_crds_are_polled_rarely_and_a_lasting_failure_of_that_poll_fires_the_alert() {
    // One poll takes at least 45 s, and on a node an average of 50 s more.
    for (mut cluster, max_polls) in start_without_group_crds().await.into_iter().zip([81, 55]) {
        let route = Route::for_cluster(&mut cluster, true);
        let agent = cluster.run_with_agent().await;
        wait(3600).await;
        // Each poll tries both versions of the API.
        let polls = cluster.api.request_count("GET volumegroupsnapshotcontents") / 2;
        assert!((20..=max_polls).contains(&polls), "{polls}");
        assert_eq!(stuck_controllers(&agent).await, [""; 0]);

        route.set_fault(Some(Fault::Status(GROUP_SNAPSHOTS, 503)));
        wait(200).await;
        assert_eq!(stuck_controllers(&agent).await, ["snapshotter"]);
    }
}
