//! Slow storage, in the situations that the randomized test does not reach. Time is simulated.

use csi_identity::VolumeExpansion;
use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_volumes::{Remote, Snapshot, Volume};
use tokio::time::{Instant, sleep};

use super::slow_driver::*;
use super::*;

#[tokio::test(start_paused = true)]
async fn a_creation_gets_its_parameters_in_each_step() {
    let array = Array::default();
    let mut message = in_pool("b");
    message.parameters.insert("steps".into(), "2".into());
    let create = async || array.remote().create_volume(within_15_s(message.clone())).await;
    assert_fails(create().await, Code::Aborted, "fast/b is still being created");
    for _ in 0..2 {
        let volume = create().await.unwrap().into_inner().volume.unwrap();
        assert_eq!((&*volume.volume_id, volume.volume_context), ("fast/b", map("pool", "fast")));
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_in_an_excluded_zone_already_exists() {
    let service = Array::with_volume().service();
    for (zone, expected) in [("a", None), ("b", Some(Code::AlreadyExists))] {
        let requisite = vec![Topology { segments: [("zone".into(), zone.into())].into() }];
        let accessibility_requirements = Some(TopologyRequirement { requisite, preferred: vec![] });
        let message = CreateVolumeRequest { accessibility_requirements, ..in_pool("a") };
        let result = service.create_volume(within_15_s(message)).await;
        assert_eq!(result.err().map(|error| error.code()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_attach_has_the_same_context_without_a_request() {
    let array = Array::with_volume();
    for _ in 0..2 {
        let context = attach(&array.remote(), "fast/a", "node-1").await.unwrap();
        assert_eq!((&*context["cache"], &*context["seconds"]), ("writeback", "15"));
    }
    assert_eq!(array.count("attach"), 1);

    array.0.lock().attach_context = map("lun", "3");
    assert_fails(
        attach(&array.remote(), "fast/a", "node-2").await,
        Code::Internal,
        "publish_context",
    );
}

#[tokio::test(start_paused = true)]
async fn attaches_of_one_volume_take_turns_unless_the_storage_is_remote() {
    for (service, seconds) in [(Array::service as fn(&Array) -> _, 4), (Array::remote, 2)] {
        let array = Array::with_volume();
        array.delay("attach", Duration::from_secs(2));
        let (service, start) = (service(&array), Instant::now());
        let (first, second) =
            (attach(&service, "fast/a", "node-1"), attach(&service, "fast/a", "node-2"));
        tokio::try_join!(first, second).unwrap();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_can_get_one_call_at_a_time() {
    let remote = Remote::default().lag(Duration::ZERO);
    for (remote, seconds) in [(remote.clone(), 2), (remote.one_call_per_node(), 4)] {
        let array = Array::with_volume();
        array.0.lock().volumes.insert("b".into(), Volume::finished("b", 0).nodes([""; 0]));
        array.delay("attach", Duration::from_secs(2));
        let (service, start) = (array.service().remote(remote), Instant::now());
        tokio::try_join!(attach(&service, "fast/a", "node-1"), attach(&service, "b", "node-1"))
            .unwrap();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_can_move_while_the_driver_waits_for_a_snapshot() {
    let array = Array::with_volume();
    let service = array.service();
    attach(&service, "fast/a", "node-1").await.unwrap();
    array.delay("snapshot", HOUR);
    tokio::select! {
        biased;
        _ = is_snapshot_ready(&service) => panic!("the snapshot takes an hour"),
        detached = async { sleep(HOUR / 2).await; detach(&service, "node-1").await } => detached.unwrap(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_whose_upload_fails_is_not_taken_again() {
    let array = Array::with_volume();
    let service = array.remote();
    assert!(!is_snapshot_ready(&service).await.unwrap());
    array.0.lock().snapshot = Some(Snapshot::failed("monday", "the bucket is full"));
    assert_fails(is_snapshot_ready(&service).await, Code::Internal, "the bucket is full");

    let restarted = array.remote();
    assert!(!is_snapshot_ready(&restarted).await.unwrap());
    assert_fails(is_snapshot_ready(&restarted).await, Code::Internal, "the bucket is full");
    assert_eq!(array.count("snapshot"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_lookup_that_hangs_ends_at_the_deadline() {
    let array = Array::with_volume();
    let (service, start) = (array.service(), Instant::now());
    array.delay("find", HOUR);
    assert_fails(detach(&service, "node-1").await, Code::DeadlineExceeded, "find_volume(fast/a)");
    assert_eq!(start.elapsed().as_secs(), 15);
    array.delay("find", Duration::ZERO);
    detach(&service, "node-1").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_remote_change_that_may_be_interrupted_is_cancelled() {
    for (is_remote, is_uninterrupted, seconds) in
        [(false, false, 3600), (true, false, 60), (true, true, 3600)]
    {
        let array = Array::with_volume();
        array.0.lock().is_uninterrupted = is_uninterrupted;
        array.delay("attach", HOUR);
        let (service, start) =
            (if is_remote { array.remote() } else { array.service() }, Instant::now());
        let result = attach(&service, "fast/a", "node-1").await;
        assert_eq!((start.elapsed().as_secs(), result.is_ok()), (seconds, seconds == 3600));
    }
}

#[tokio::test]
async fn offline_expansion_needs_a_detached_volume() {
    let array = Array::with_volume();
    let service = array.remote();
    let build = |plugin: Plugin, _| plugin.with(service).volume_expansion(VolumeExpansion::Offline);
    let served = Served::start_with(build).await;
    let (volume_id, capacity_range) = ("fast/a".into(), range(64 * MIB));
    let message = ControllerExpandVolumeRequest { volume_id, capacity_range, ..Default::default() };
    let expand = async || served.client.clone().controller_expand_volume(message.clone()).await;
    attach(&array.remote(), "fast/a", "node-1").await.unwrap();
    assert_fails(expand().await, Code::FailedPrecondition, "node-1");
    detach(&array.remote(), "node-1").await.unwrap();
    assert_eq!(expand().await.unwrap().get_ref().capacity_bytes, 64 * MIB);
}

#[tokio::test(start_paused = true)]
async fn the_pages_of_a_list_cost_one_list_of_the_backend() {
    let array = Array::default();
    let volume = |id: String| (id.clone(), Volume::finished(id, 0).nodes(["node-1"]));
    array.0.lock().volumes.extend((0..200).map(|number| volume(number.to_string())));
    let (service, mut starting_token, mut count) = (array.remote(), String::new(), 0);
    for _ in 0..4 {
        let message = ListVolumesRequest { starting_token, max_entries: 50 };
        let page = service.list_volumes(within_15_s(message)).await.unwrap().into_inner();
        (count, starting_token) = (count + page.entries.len(), page.next_token);
    }
    assert_eq!((count, &*starting_token, &*array.0.lock().calls), (200, "", &["list"][..]));
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_lands_in_another_zone_is_returned_to_its_request() {
    let zone = |name: &str| Topology { segments: [("zone".into(), name.into())].into() };
    for source in [None, from_snapshot("monday")] {
        let array = Array::default();
        array.0.lock().zone = Some(zone("a"));
        array.0.lock().snapshot =
            Some(Snapshot::finished("monday", "old", 0, std::time::UNIX_EPOCH));
        let create = async |service: &ControllerService<Array>, wanted| {
            let message = CreateVolumeRequest {
                accessibility_requirements: Some(TopologyRequirement {
                    requisite: vec![zone(wanted)],
                    preferred: vec![],
                }),
                volume_content_source: source.clone(),
                ..in_pool("a")
            };
            let response = service.create_volume(within_15_s(message)).await;
            response.map(|response| response.into_inner().volume.unwrap().accessible_topology)
        };
        let service = array.remote();
        for _ in 0..2 {
            assert_eq!(create(&service, "b").await.unwrap(), [zone("a")]);
        }
        assert_fails(create(&service, "c").await, Code::AlreadyExists, "another topology");
        let after_restart = create(&array.remote(), "b").await;
        match source {
            Some(_) => assert_eq!(after_restart.unwrap(), [zone("a")]),
            None => assert_fails(after_restart, Code::AlreadyExists, "fast/a is not deleted"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_detach_from_a_deleted_machine_fails_only_while_the_machine_is_listed() {
    let array = Array::with_volume();
    let service = array.remote();
    attach(&service, "fast/a", "node-1").await.unwrap();
    array.0.lock().detach_error = Some(Status::not_found("no such server"));
    assert_fails(detach(&service, "node-1").await, Code::NotFound, "no such server; fast/a");
    array.delay("detach", Duration::from_secs(2));
    let unlist = async {
        sleep(Duration::from_secs(1)).await;
        array.0.lock().volumes.get_mut("fast/a").unwrap().nodes = Some(Vec::new());
    };
    tokio::join!(detach(&service, "node-1"), unlist).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_busy_volume_does_not_hold_up_its_node() {
    let array = Array::with_volume();
    array.0.lock().volumes.insert("b".into(), Volume::finished("b", 0).nodes([""; 0]).busy(true));
    let service = array.service().remote(Remote::default().lag(Duration::ZERO).one_call_per_node());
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
async fn a_volume_that_is_stuck_in_its_attach_gets_the_detach() {
    let remote = Remote::default().lag(Duration::from_secs(1));
    for remote in [remote.clone(), remote.one_call_per_node()] {
        let array = Array::with_volume();
        array.0.lock().attaches_slowly = true;
        array.0.lock().detach_ends_attach = true;
        let service = array.service().remote(remote);
        assert_fails(attach(&service, "fast/a", "node-1").await, Code::Aborted, "not yet attached");
        assert_fails(detach(&service, "node-2").await, Code::Aborted, "not yet idle");
        assert_eq!(array.count("detach"), 0);

        array.0.lock().detach_error = Some(Status::failed_precondition("locked"));
        assert_fails(detach(&service, "node-1").await, Code::Aborted, "idle; detach: locked");
        array.0.lock().detach_error = None;
        detach(&service, "node-1").await.unwrap();
        assert_eq!(array.count("detach"), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_detach_is_sent_once_and_succeeds_only_when_the_volume_is_idle() {
    let array = Array::with_volume();
    let service = array.remote();
    array.0.lock().attaches_slowly = true;
    assert_fails(attach(&service, "fast/a", "node-1").await, Code::Aborted, "not yet attached");
    let detaching = array.0.lock().volumes["fast/a"].clone();
    for _ in 0..2 {
        assert_fails(detach(&service, "node-1").await, Code::Aborted, "not yet idle");
        array.0.lock().volumes.insert("fast/a".into(), detaching.clone());
    }
    assert_eq!(array.count("detach"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stale_lookup_after_a_detach_does_not_count_as_an_attach() {
    let array = Array::with_volume();
    let service = array.service().remote(Remote::default().lag(Duration::from_secs(5)));
    attach(&service, "fast/a", "node-1").await.unwrap();
    sleep(Duration::from_secs(6)).await;
    let attached = array.0.lock().volumes.get("fast/a").cloned();
    detach(&service, "node-1").await.unwrap();
    array.0.lock().stale_lookups = vec![attached];
    attach(&service, "fast/a", "node-1").await.unwrap();
    assert_eq!(array.count("attach"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_stale_lookup_after_a_creation_does_not_count_as_a_deletion() {
    let array = Array::default();
    array.0.lock().ids = Some(HashMap::new());
    let service = array.service().remote(Remote::default().lag(Duration::from_secs(5)));
    let create = async || service.create_volume(within_15_s(in_pool("a"))).await.unwrap();
    let first = create().await.into_inner();
    array.0.lock().stale_lookups = vec![None; 2];
    assert_eq!(create().await.into_inner(), first);
    assert_eq!(array.0.lock().volumes.len(), 1);
}
