//! What the service must not conclude from what it remembers or cannot see. Time is simulated.

use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_volumes::{Remote, Snapshot, Volume};
use tokio::time::{Instant, sleep};

use super::slow_driver::*;
use super::*;

async fn create(service: &impl Controller, message: CreateVolumeRequest) -> Result<String, Status> {
    Ok(service.create_volume(within_15_s(message)).await?.into_inner().volume.unwrap().volume_id)
}

async fn delete(service: &impl Controller, id: &str) -> Result<(), Status> {
    let message = DeleteVolumeRequest { volume_id: id.into(), ..Default::default() };
    service.delete_volume(within_15_s(message)).await.map(drop)
}

fn put(array: &Array, volume: Volume) {
    array.0.lock().volumes.insert(volume.id.clone(), volume);
}

fn ids(array: &Array) -> Vec<String> {
    array.0.lock().volumes.keys().cloned().collect()
}

#[tokio::test(start_paused = true)]
async fn a_name_does_not_get_the_volume_that_has_its_former_id() {
    for is_deleted_by_hand in [false, true] {
        let array = Array::default();
        array.0.lock().ids = Some(HashMap::new());
        let service = array.service();
        assert_eq!(create(&service, in_pool("a")).await.unwrap(), "1");
        let other = array.service();
        let (deletes, creates) =
            if is_deleted_by_hand { (&other, &service) } else { (&service, &other) };
        delete(deletes, "1").await.unwrap();
        assert_eq!(create(creates, in_pool("b")).await.unwrap(), "1");
        assert_eq!(create(&service, in_pool("a")).await.unwrap(), "2");
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_has_recovered_is_not_deleted_later() {
    let array = Array::default();
    let service = array.remote();
    put(&array, Volume::pending("fast/a"));
    assert_fails(create(&service, in_pool("a")).await, Code::Aborted, "not yet created");
    put(&array, Volume::failed("fast/a", "offline").nodes(["node-1"]));
    assert_fails(create(&service, in_pool("a")).await, Code::Unavailable, "still attached");
    put(&array, Volume::finished("fast/a", 32 << 20).nodes([""; 0]));
    assert_eq!(create(&service, in_pool("a")).await.unwrap(), "fast/a");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_differs_neither_deletes_nor_grows_a_volume_in_use() {
    for (nodes, source) in [(vec![], None), (vec!["node-1"], from_snapshot("monday"))] {
        let array = Array::default();
        let service = array.remote();
        put(&array, Volume::pending("fast/a"));
        assert_fails(create(&service, in_pool("a")).await, Code::Aborted, "not yet created");
        put(&array, Volume::finished("fast/a", 32 << 20).nodes(nodes));
        let (capacity_range, volume_content_source) = (range(64 * MIB), source);
        let message = CreateVolumeRequest { capacity_range, volume_content_source, ..in_pool("a") };
        assert_fails(create(&service, message).await, Code::AlreadyExists, "another size");
        assert_eq!(array.0.lock().volumes["fast/a"].size, 32 << 20);
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_server_does_not_mean_that_a_volume_is_detached() {
    let array = Array::default();
    put(&array, Volume::finished("fast/a", 32 << 20));
    assert_fails(delete(&array.service(), "fast/a").await, Code::NotFound, "no such server");
    assert_fails(detach(&array.service(), "node-1").await, Code::NotFound, "no such server");
    put(&array, Volume::unfinished("fast/a"));
    delete(&array.service(), "fast/a").await.unwrap();
    assert!(ids(&array).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_standby_replica_waits_for_the_lag_at_its_first_call() {
    let service = Array::default().service().remote(Remote::default().lag(Duration::from_secs(5)));
    for (name, seconds) in [("a", 5), ("b", 0)] {
        sleep(HOUR).await;
        let start = Instant::now();
        create(&service, in_pool(name)).await.unwrap();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_waits_for_an_attach_that_outlasts_its_call_but_not_for_good() {
    let array = Array::with_volume();
    put(&array, Volume::finished("b", 0).nodes([""; 0]));
    array.0.lock().attaches_slowly = true;
    let service = array.service().remote(Remote::default().lag(Duration::ZERO).one_call_per_node());
    assert_fails(attach(&service, "fast/a", "node-1").await, Code::Aborted, "not yet attached");
    array.0.lock().attaches_slowly = false;
    assert_fails(attach(&service, "b", "node-1").await, Code::Aborted, "waiting for node node-1");
    sleep(HOUR).await;
    attach(&service, "b", "node-1").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_refused_repeat_succeeds_only_if_the_node_needs_no_context() {
    let refusal = || Status::failed_precondition("already attached");
    let array = Array::with_volume();
    array.0.lock().attach_errors = vec![refusal(), refusal(), Status::unavailable("lost")];
    let service = array.service();
    assert_fails(attach(&service, "fast/a", "node-1").await, Code::Unavailable, "lost");
    attach(&service, "fast/a", "node-1").await.unwrap();
    let restarted = array.service();
    assert_fails(attach(&restarted, "fast/a", "node-1").await, Code::FailedPrecondition, "already");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_vanishes_during_its_upload_is_not_replaced() {
    let array = Array::with_volume();
    let service = array.remote();
    assert!(!is_snapshot_ready(&service).await.unwrap());
    array.0.lock().snapshot = None;
    for _ in 0..2 {
        assert_fails(is_snapshot_ready(&service).await, Code::Internal, "disappeared");
    }
    let message = DeleteSnapshotRequest { snapshot_id: "monday".into(), ..Default::default() };
    service.delete_snapshot(within_15_s(message)).await.unwrap();
    assert!(!is_snapshot_ready(&service).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_has_left_still_gets_the_id_of_a_failed_snapshot() {
    let array = Array::with_volume();
    let service = array.remote();
    array.delay("snapshot", Duration::from_secs(20));
    is_snapshot_ready(&service).await.unwrap();
    array.0.lock().snapshot = Some(Snapshot::failed("monday", "the bucket is full"));
    assert!(!is_snapshot_ready(&service).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_volume_that_the_driver_cannot_continue_is_replaced_in_the_end() {
    let array = Array::default();
    array.0.lock().ids = Some(HashMap::new());
    array.0.lock().starts_unfinished = true;
    let service = array.service();
    for _ in 0..3 {
        assert_eq!(create(&service, in_pool("a")).await.unwrap_err().code(), Code::Aborted);
        assert_eq!(ids(&array), ["1"]);
    }
    sleep(Duration::from_secs(300)).await;
    assert_fails(create(&service, in_pool("a")).await, Code::Aborted, "not finished in time");
    array.0.lock().starts_unfinished = false;
    create(&service, in_pool("a")).await.unwrap();
    assert_eq!(ids(&array), ["1"]);
}

#[tokio::test(start_paused = true)]
async fn a_refused_creation_is_cleaned_up_after_the_lag() {
    let array = Array::default();
    array.0.lock().creation_error = Some(Status::resource_exhausted("the zone is full"));
    let service = array.service().remote(Remote::default().lag(Duration::from_secs(2)));
    assert_fails(create(&service, in_pool("a")).await, Code::ResourceExhausted, "the zone is full");
    sleep(HOUR).await;
    assert!(ids(&array).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_pending_volume_without_other_work_is_not_created_again() {
    let array = Array::default();
    put(&array, Volume::pending("fast/a").busy(false));
    assert_fails(create(&array.remote(), in_pool("a")).await, Code::Aborted, "not yet created");
}

#[tokio::test(start_paused = true)]
async fn a_failed_snapshot_that_a_token_returns_may_be_known_and_stays() {
    let array = Array::with_volume();
    array.0.lock().has_stale_lists = true;
    array.0.lock().snapshot = Some(Snapshot::failed("monday", "the bucket is full"));
    let service = array.remote();
    assert!(!is_snapshot_ready(&service).await.unwrap());
    assert_fails(is_snapshot_ready(&service).await, Code::Internal, "the bucket is full");
    assert!(array.0.lock().snapshot.is_some());
}
