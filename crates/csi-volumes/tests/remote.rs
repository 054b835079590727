//! Tests slow storage and *remote* storage, in situations that the randomized test does not reach.
//! Time is simulated.
//!
//! A *cloud driver* here is a driver that has declared remote storage with
//! `ControllerService::remote`.

use csi_identity::VolumeExpansion;
use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_volumes::{Remote, Snapshot, Volume};
use tokio::time::{Instant, sleep};

use super::slow_driver::*;
use super::*;

#[tokio::test(start_paused = true)]
async fn create_volume_returns_the_volume_context_even_if_the_creation_needs_a_retry() {
    let driver = SlowDriver::default();
    let mut message = request_in_pool("b");
    message.parameters.insert("steps".into(), "2".into());
    let create =
        async || driver.remote_service().create_volume(with_15_s_timeout(message.clone())).await;
    assert_fails(create().await, Code::Aborted, "fast/b is still being created");
    for _ in 0..2 {
        let volume = create().await.unwrap().into_inner().volume.unwrap();
        assert_eq!(
            (&*volume.volume_id, volume.volume_context),
            ("fast/b", string_map("pool", "fast"))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn create_volume_returns_already_exists_if_the_existing_volume_is_in_another_zone() {
    let service = SlowDriver::with_volume().service();
    for (zone, expected) in [("a", None), ("b", Some(Code::AlreadyExists))] {
        let requisite = vec![Topology { segments: [("zone".into(), zone.into())].into() }];
        let accessibility_requirements = Some(TopologyRequirement { requisite, preferred: vec![] });
        let message = CreateVolumeRequest { accessibility_requirements, ..request_in_pool("a") };
        let result = service.create_volume(with_15_s_timeout(message)).await;
        assert_eq!(result.err().map(|error| error.code()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn repeating_an_attach_returns_the_same_publish_context_without_a_second_request_to_the_cloud()
 {
    let driver = SlowDriver::with_volume();
    for _ in 0..2 {
        let context = attach(&driver.remote_service(), "fast/a", "node-1").await.unwrap();
        assert_eq!((&*context["cache"], &*context["seconds"]), ("writeback", "15"));
    }
    assert_eq!(driver.call_count("attach"), 1);

    driver.state().attach_context = string_map("lun", "3");
    assert_fails(
        attach(&driver.remote_service(), "fast/a", "node-2").await,
        Code::Internal,
        "publish_context",
    );
}

#[tokio::test(start_paused = true)]
async fn only_a_cloud_driver_attaches_one_volume_to_two_nodes_in_parallel() {
    for (service, seconds) in
        [(SlowDriver::service as fn(&SlowDriver) -> _, 4), (SlowDriver::remote_service, 2)]
    {
        let driver = SlowDriver::with_volume();
        driver.delay("attach", Duration::from_secs(2));
        let service = service(&driver);
        let start = Instant::now();
        let first = attach(&service, "fast/a", "node-1");
        let second = attach(&service, "fast/a", "node-2");
        tokio::try_join!(first, second).unwrap();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn attaches_to_the_same_node_run_sequentially_if_the_driver_allows_only_one_call_per_node() {
    let remote = Remote::default().lag(Duration::ZERO);
    for (remote, seconds) in [(remote.clone(), 2), (remote.one_call_per_node(), 4)] {
        let driver = SlowDriver::with_volume();
        driver.state().volumes.insert("b".into(), Volume::finished("b", 0).nodes([""; 0]));
        driver.delay("attach", Duration::from_secs(2));
        let service = driver.service().remote(remote);
        let start = Instant::now();
        tokio::try_join!(attach(&service, "fast/a", "node-1"), attach(&service, "b", "node-1"))
            .unwrap();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_can_be_detached_while_a_snapshot_of_it_is_being_taken() {
    let driver = SlowDriver::with_volume();
    let service = driver.service();
    attach(&service, "fast/a", "node-1").await.unwrap();
    driver.delay("snapshot", HOUR);
    tokio::select! {
        biased;
        _ = snapshot_and_check_ready(&service) => panic!("the snapshot takes an hour"),
        detached = async { sleep(HOUR / 2).await; detach(&service, "node-1").await } => detached.unwrap(),
    }
}

#[tokio::test(start_paused = true)]
async fn create_snapshot_reports_an_error_and_takes_no_new_snapshot_if_the_existing_one_has_failed()
{
    let driver = SlowDriver::with_volume();
    let service = driver.remote_service();
    assert!(!snapshot_and_check_ready(&service).await.unwrap());
    driver.state().snapshot = Some(Snapshot::failed("monday", "the bucket is full"));
    assert_fails(snapshot_and_check_ready(&service).await, Code::Internal, "the bucket is full");

    let restarted = driver.remote_service();
    assert!(!snapshot_and_check_ready(&restarted).await.unwrap());
    assert_fails(snapshot_and_check_ready(&restarted).await, Code::Internal, "the bucket is full");
    assert_eq!(driver.call_count("snapshot"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_volume_lookup_that_hangs_in_the_driver_is_cancelled_at_the_grpc_deadline() {
    let driver = SlowDriver::with_volume();
    let service = driver.service();
    let start = Instant::now();
    driver.delay("find", HOUR);
    assert_fails(detach(&service, "node-1").await, Code::DeadlineExceeded, "find_volume(fast/a)");
    assert_eq!(start.elapsed().as_secs(), 15);
    driver.delay("find", Duration::ZERO);
    detach(&service, "node-1").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_attach_of_a_cloud_driver_is_cancelled_unless_the_driver_forbids_interruption() {
    for (is_remote, is_uninterrupted, seconds) in
        [(false, false, 3600), (true, false, 60), (true, true, 3600)]
    {
        let driver = SlowDriver::with_volume();
        driver.state().is_uninterrupted = is_uninterrupted;
        driver.delay("attach", HOUR);
        let service = if is_remote { driver.remote_service() } else { driver.service() };
        let start = Instant::now();
        let result = attach(&service, "fast/a", "node-1").await;
        assert_eq!((start.elapsed().as_secs(), result.is_ok()), (seconds, seconds == 3600));
    }
}

#[tokio::test]
async fn expanding_an_attached_volume_fails_if_the_driver_supports_only_offline_expansion() {
    let driver = SlowDriver::with_volume();
    let service = driver.remote_service();
    let build = |plugin: Plugin, _| plugin.with(service).volume_expansion(VolumeExpansion::Offline);
    let server = TestServer::start_with(build).await;
    let volume_id = "fast/a".into();
    let capacity_range = at_least(64 * MIB);
    let message = ControllerExpandVolumeRequest { volume_id, capacity_range, ..Default::default() };
    let expand = async || server.client.clone().controller_expand_volume(message.clone()).await;
    let set_nodes = |nodes| driver.state().volumes.get_mut("fast/a").unwrap().nodes = Some(nodes);
    set_nodes(vec!["node-1".into()]);
    assert_fails(expand().await, Code::FailedPrecondition, "node-1");
    // A repeated call changes nothing, so the volume may be attached again by then.
    for nodes in [vec![], vec!["node-1".into()]] {
        set_nodes(nodes);
        assert_eq!(expand().await.unwrap().get_ref().capacity_bytes, 64 * MIB);
    }
}

#[tokio::test(start_paused = true)]
async fn all_pages_of_list_volumes_are_served_from_one_backend_request() {
    let driver = SlowDriver::default();
    let volume = |id: String| (id.clone(), Volume::finished(id, 0).nodes(["node-1"]));
    driver.state().volumes.extend((0..200).map(|number| volume(number.to_string())));
    let service = driver.remote_service();
    let mut starting_token = String::new();
    let mut count = 0;
    for _ in 0..4 {
        let message = ListVolumesRequest { starting_token, max_entries: 50 };
        let page = service.list_volumes(with_15_s_timeout(message)).await.unwrap().into_inner();
        count += page.entries.len();
        starting_token = page.next_token;
    }
    assert_eq!((count, &*starting_token, &*driver.state().calls), (200, "", &["list"][..]));
}

#[tokio::test(start_paused = true)]
async fn create_volume_returns_the_actual_zone_if_the_backend_ignores_the_requested_zone() {
    let zone = |name: &str| Topology { segments: [("zone".into(), name.into())].into() };
    for source in [None, from_snapshot("monday")] {
        let driver = SlowDriver::default();
        driver.state().zone = Some(zone("a"));
        driver.state().snapshot =
            Some(Snapshot::finished("monday", "old", 0, std::time::UNIX_EPOCH));
        let create = async |service: &ControllerService<SlowDriver>, wanted| {
            let message = CreateVolumeRequest {
                accessibility_requirements: Some(TopologyRequirement {
                    requisite: vec![zone(wanted)],
                    preferred: vec![],
                }),
                volume_content_source: source.clone(),
                ..request_in_pool("a")
            };
            let response = service.create_volume(with_15_s_timeout(message)).await;
            response.map(|response| response.into_inner().volume.unwrap().accessible_topology)
        };
        let service = driver.remote_service();
        for _ in 0..2 {
            assert_eq!(create(&service, "b").await.unwrap(), [zone("a")]);
        }
        assert_fails(create(&service, "c").await, Code::AlreadyExists, "another topology");
        let after_restart = create(&driver.remote_service(), "b").await;
        match source {
            Some(_) => assert_eq!(after_restart.unwrap(), [zone("a")]),
            None => assert_fails(after_restart, Code::AlreadyExists, "fast/a is not deleted"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_detach_from_a_deleted_node_fails_only_while_the_backend_still_shows_the_attachment() {
    let driver = SlowDriver::with_volume();
    let service = driver.remote_service();
    attach(&service, "fast/a", "node-1").await.unwrap();
    driver.state().detach_error = Some(Status::not_found("no such server"));
    assert_fails(detach(&service, "node-1").await, Code::NotFound, "no such server; fast/a");
    driver.delay("detach", Duration::from_secs(2));
    let unlist = async {
        sleep(Duration::from_secs(1)).await;
        driver.state().volumes.get_mut("fast/a").unwrap().nodes = Some(Vec::new());
    };
    tokio::join!(detach(&service, "node-1"), unlist).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_attach_that_waits_for_a_busy_volume_does_not_delay_other_attaches_on_the_same_node() {
    let driver = SlowDriver::with_volume();
    driver.state().volumes.insert("b".into(), Volume::finished("b", 0).nodes([""; 0]).busy(true));
    let service =
        driver.service().remote(Remote::default().lag(Duration::ZERO).one_call_per_node());
    let start = Instant::now();
    let healthy = async {
        sleep(Duration::from_secs(1)).await;
        attach(&service, "fast/a", "node-1").await.unwrap();
        start.elapsed().as_secs()
    };
    let (busy, seconds) = tokio::join!(attach(&service, "b", "node-1"), healthy);
    assert_fails(busy, Code::Aborted, "not yet idle");
    assert_eq!(seconds, 1);
}

#[tokio::test(start_paused = true)]
async fn controller_unpublish_volume_detaches_a_volume_whose_attach_never_ends() {
    let remote = Remote::default().lag(Duration::from_secs(1));
    for remote in [remote.clone(), remote.one_call_per_node()] {
        let driver = SlowDriver::with_volume();
        driver.state().attaches_slowly = true;
        driver.state().detach_ends_attach = true;
        let service = driver.service().remote(remote);
        assert_fails(attach(&service, "fast/a", "node-1").await, Code::Aborted, "not yet attached");
        assert_fails(detach(&service, "node-2").await, Code::Aborted, "not yet idle");
        assert_eq!(driver.call_count("detach"), 0);

        driver.state().detach_error = Some(Status::failed_precondition("locked"));
        assert_fails(detach(&service, "node-1").await, Code::Aborted, "idle; detach: locked");
        driver.state().detach_error = None;
        detach(&service, "node-1").await.unwrap();
        assert_eq!(driver.call_count("detach"), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn retrying_a_detach_sends_no_second_backend_request_while_the_first_is_still_running() {
    let driver = SlowDriver::with_volume();
    let service = driver.remote_service();
    driver.state().attaches_slowly = true;
    assert_fails(attach(&service, "fast/a", "node-1").await, Code::Aborted, "not yet attached");
    let detaching = driver.state().volumes["fast/a"].clone();
    for _ in 0..2 {
        assert_fails(detach(&service, "node-1").await, Code::Aborted, "not yet idle");
        driver.state().volumes.insert("fast/a".into(), detaching.clone());
    }
    assert_eq!(driver.call_count("detach"), 1);
}

#[tokio::test(start_paused = true)]
async fn reattaching_a_volume_is_not_skipped_if_a_stale_read_still_shows_the_old_attachment() {
    let driver = SlowDriver::with_volume();
    let service = driver.service().remote(Remote::default().lag(Duration::from_secs(5)));
    attach(&service, "fast/a", "node-1").await.unwrap();
    sleep(Duration::from_secs(6)).await;
    let attached = driver.state().volumes.get("fast/a").cloned();
    detach(&service, "node-1").await.unwrap();
    driver.state().stale_lookups = vec![attached];
    attach(&service, "fast/a", "node-1").await.unwrap();
    assert_eq!(driver.call_count("attach"), 2);
}

#[tokio::test(start_paused = true)]
async fn reattaching_after_a_slow_detach_is_not_skipped_if_a_stale_read_shows_the_old_attachment() {
    let driver = SlowDriver::with_volume();
    let service = driver.service().remote(Remote::default().lag(Duration::from_secs(2)));
    attach(&service, "fast/a", "node-1").await.unwrap();
    sleep(Duration::from_secs(3)).await;
    let attached = driver.state().volumes.get("fast/a").cloned();
    driver.delay("find", Duration::from_secs(3));
    detach(&service, "node-1").await.unwrap();
    driver.delay("find", Duration::ZERO);
    driver.state().stale_lookups = vec![attached];
    attach(&service, "fast/a", "node-1").await.unwrap();
    assert_eq!(driver.call_count("attach"), 2);
}

#[tokio::test(start_paused = true)]
async fn repeating_create_volume_creates_no_duplicate_if_a_stale_read_misses_the_new_volume() {
    let driver = SlowDriver::default();
    driver.state().ids = Some(HashMap::new());
    let service = driver.service().remote(Remote::default().lag(Duration::from_secs(5)));
    let create =
        async || service.create_volume(with_15_s_timeout(request_in_pool("a"))).await.unwrap();
    let first = create().await.into_inner();
    driver.state().stale_lookups = vec![None; 2];
    assert_eq!(create().await.into_inner(), first);
    assert_eq!(driver.state().volumes.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_call_polls_every_2_s_but_only_every_10_s_during_a_rate_limit() {
    for (first_limited_lookup, expected) in [(None, 30), (Some(4), 6)] {
        let driver = SlowDriver::default();
        driver.state().volumes.insert("fast/a".into(), Volume::pending("fast/a"));
        driver.state().first_limited_lookup = first_limited_lookup;
        let service = driver.remote_service();
        let create = service.create_volume(tonic::Request::new(request_in_pool("a")));
        let count_for_a_minute = async {
            sleep(Duration::from_secs(30)).await;
            let before = driver.call_count("find");
            sleep(Duration::from_secs(60)).await;
            driver.call_count("find") - before
        };
        let (result, polls) = tokio::join!(create, count_for_a_minute);
        assert_fails(result, Code::Aborted, "fast/a");
        assert_eq!(polls, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_poll_does_not_restart_the_backoff_of_an_attach() {
    let driver = SlowDriver::with_volume();
    let detached = driver.state().volumes["fast/a"].clone();
    driver.state().stale_lookups = vec![Some(detached); 6];
    driver.state().first_limited_lookup = Some(7);
    assert_fails(attach(&driver.remote_service(), "fast/a", "node-1").await, Code::Aborted, "429");
    assert_eq!(driver.call_count("find"), 9);
}
