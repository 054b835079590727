//! Tests that the service draws no unsafe conclusion from what it remembers or cannot see. Time is
//! simulated.

use std::time::SystemTime;

use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_volumes::{Remote, Snapshot, Volume};
use tokio::time::{Instant, sleep};

use super::slow_driver::*;
use super::*;

/// Calls CreateVolume with a timeout of 15 s, and returns the ID of the volume.
async fn create(service: &impl Controller, message: CreateVolumeRequest) -> Result<String, Status> {
    Ok(service
        .create_volume(with_15_s_timeout(message))
        .await?
        .into_inner()
        .volume
        .unwrap()
        .volume_id)
}

async fn delete(service: &impl Controller, id: &str) -> Result<(), Status> {
    let message = DeleteVolumeRequest { volume_id: id.into(), ..Default::default() };
    service.delete_volume(with_15_s_timeout(message)).await.map(drop)
}

/// Adds or replaces a volume in the driver's backend, without calling the service.
fn put_volume(driver: &SlowDriver, volume: Volume) {
    driver.state().volumes.insert(volume.id.clone(), volume);
}

fn volume_ids(driver: &SlowDriver) -> Vec<String> {
    driver.state().volumes.keys().cloned().collect()
}

#[tokio::test(start_paused = true)]
async fn recreating_a_deleted_volume_does_not_return_another_volume_that_now_has_its_old_id() {
    for is_deleted_by_hand in [false, true] {
        let driver = SlowDriver::default();
        driver.state().ids = Some(HashMap::new());
        let service = driver.service();
        assert_eq!(create(&service, request_in_pool("a")).await.unwrap(), "1");
        let other_service = driver.service();
        let (deleting_service, creating_service) = if is_deleted_by_hand {
            (&other_service, &service)
        } else {
            (&service, &other_service)
        };
        delete(deleting_service, "1").await.unwrap();
        assert_eq!(create(creating_service, request_in_pool("b")).await.unwrap(), "1");
        assert_eq!(create(&service, request_in_pool("a")).await.unwrap(), "2");
    }
}

#[tokio::test(start_paused = true)]
async fn create_volume_keeps_and_returns_a_volume_that_has_recovered_from_an_error_state() {
    let driver = SlowDriver::default();
    let service = driver.remote_service();
    put_volume(&driver, Volume::pending("fast/a"));
    assert_fails(create(&service, request_in_pool("a")).await, Code::Aborted, "not yet created");
    put_volume(&driver, Volume::failed("fast/a", "offline").nodes(["node-1"]));
    assert_fails(create(&service, request_in_pool("a")).await, Code::Unavailable, "still attached");
    put_volume(&driver, Volume::finished("fast/a", 32 << 20).nodes([""; 0]));
    assert_eq!(create(&service, request_in_pool("a")).await.unwrap(), "fast/a");
}

#[tokio::test(start_paused = true)]
async fn create_volume_leaves_an_existing_volume_unchanged_if_the_request_has_a_larger_size() {
    for (nodes, source) in [(vec![], None), (vec!["node-1"], from_snapshot("monday"))] {
        let driver = SlowDriver::default();
        let service = driver.remote_service();
        put_volume(&driver, Volume::pending("fast/a"));
        assert_fails(
            create(&service, request_in_pool("a")).await,
            Code::Aborted,
            "not yet created",
        );
        put_volume(&driver, Volume::finished("fast/a", 32 << 20).nodes(nodes));
        let capacity_range = at_least(64 * MIB);
        let volume_content_source = source;
        let message =
            CreateVolumeRequest { capacity_range, volume_content_source, ..request_in_pool("a") };
        assert_fails(create(&service, message).await, Code::AlreadyExists, "another size");
        assert_eq!(driver.state().volumes["fast/a"].size, 32 << 20);
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_neither_deleted_nor_detached_if_listing_its_attachments_fails_with_not_found()
{
    let driver = SlowDriver::default();
    put_volume(&driver, Volume::finished("fast/a", 32 << 20));
    assert_fails(delete(&driver.service(), "fast/a").await, Code::NotFound, "no such server");
    assert_fails(detach(&driver.service(), "node-1").await, Code::NotFound, "no such server");
    put_volume(&driver, Volume::unfinished("fast/a"));
    delete(&driver.service(), "fast/a").await.unwrap();
    assert!(volume_ids(&driver).is_empty());
}

#[tokio::test(start_paused = true)]
async fn only_the_first_create_volume_after_a_driver_start_waits_for_stale_cloud_data_to_expire() {
    let service =
        SlowDriver::default().service().remote(Remote::default().lag(Duration::from_secs(5)));
    for (name, seconds) in [("a", 5), ("b", 0)] {
        sleep(HOUR).await;
        let start = Instant::now();
        create(&service, request_in_pool(name)).await.unwrap();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn an_attach_that_never_ends_blocks_other_attaches_on_its_node_only_for_a_limited_time() {
    let driver = SlowDriver::with_volume();
    put_volume(&driver, Volume::finished("b", 0).nodes([""; 0]));
    driver.state().attaches_slowly = true;
    let service =
        driver.service().remote(Remote::default().lag(Duration::ZERO).one_call_per_node());
    assert_fails(attach(&service, "fast/a", "node-1").await, Code::Aborted, "not yet attached");
    driver.state().attaches_slowly = false;
    assert_fails(attach(&service, "b", "node-1").await, Code::Aborted, "waiting for node node-1");
    sleep(HOUR).await;
    attach(&service, "b", "node-1").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn attach_retry_after_a_lost_response_succeeds_if_the_backend_says_the_volume_is_already_attached()
 {
    let refusal = || Status::failed_precondition("already attached");
    let driver = SlowDriver::with_volume();
    driver.state().attach_errors = vec![refusal(), refusal(), Status::unavailable("lost")];
    let service = driver.service();
    assert_fails(attach(&service, "fast/a", "node-1").await, Code::Unavailable, "lost");
    attach(&service, "fast/a", "node-1").await.unwrap();
    let restarted = driver.service();
    assert_fails(attach(&restarted, "fast/a", "node-1").await, Code::FailedPrecondition, "already");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_disappears_before_it_is_ready_is_not_taken_again_until_kubernetes_deletes_it()
 {
    let driver = SlowDriver::with_volume();
    let service = driver.remote_service();
    assert!(!snapshot_and_check_ready(&service).await.unwrap());
    driver.state().snapshot = None;
    for _ in 0..2 {
        assert_fails(snapshot_and_check_ready(&service).await, Code::Internal, "disappeared");
    }
    let message = DeleteSnapshotRequest { snapshot_id: "monday".into(), ..Default::default() };
    service.delete_snapshot(with_15_s_timeout(message)).await.unwrap();
    assert!(!snapshot_and_check_ready(&service).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn create_snapshot_returns_a_failed_snapshot_as_not_ready_if_the_previous_call_timed_out() {
    let driver = SlowDriver::with_volume();
    let service = driver.remote_service();
    driver.delay("snapshot", Duration::from_secs(20));
    snapshot_and_check_ready(&service).await.unwrap();
    driver.state().snapshot = Some(Snapshot::failed("monday", "the bucket is full"));
    assert!(!snapshot_and_check_ready(&service).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_half_created_volume_that_the_driver_cannot_complete_is_replaced_after_five_minutes() {
    let driver = SlowDriver::default();
    driver.state().ids = Some(HashMap::new());
    driver.state().starts_unfinished = true;
    let service = driver.service();
    for _ in 0..3 {
        assert_eq!(create(&service, request_in_pool("a")).await.unwrap_err().code(), Code::Aborted);
        assert_eq!(volume_ids(&driver), ["1"]);
    }
    sleep(Duration::from_secs(300)).await;
    assert_fails(
        create(&service, request_in_pool("a")).await,
        Code::Aborted,
        "not finished in time",
    );
    driver.state().starts_unfinished = false;
    create(&service, request_in_pool("a")).await.unwrap();
    assert_eq!(volume_ids(&driver), ["1"]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_create_volume_deletes_its_broken_volume_even_if_the_backend_shows_that_volume_late()
 {
    let driver = SlowDriver::default();
    driver.state().creation_error = Some(Status::resource_exhausted("the zone is full"));
    let service = driver.service().remote(Remote::default().lag(Duration::from_secs(2)));
    assert_fails(
        create(&service, request_in_pool("a")).await,
        Code::ResourceExhausted,
        "the zone is full",
    );
    sleep(HOUR).await;
    assert!(volume_ids(&driver).is_empty());
}

#[tokio::test(start_paused = true)]
async fn create_volume_waits_for_a_pending_volume_even_if_the_driver_sets_its_busy_flag_to_false() {
    let driver = SlowDriver::default();
    put_volume(&driver, Volume::pending("fast/a").busy(false));
    assert_fails(
        create(&driver.remote_service(), request_in_pool("a")).await,
        Code::Aborted,
        "not yet created",
    );
}

#[tokio::test(start_paused = true)]
async fn create_snapshot_does_not_delete_a_failed_snapshot_that_existed_before_the_call() {
    let driver = SlowDriver::with_volume();
    driver.state().has_stale_lists = true;
    driver.state().snapshot = Some(Snapshot::failed("monday", "the bucket is full"));
    let service = driver.remote_service();
    assert!(!snapshot_and_check_ready(&service).await.unwrap());
    assert_fails(snapshot_and_check_ready(&service).await, Code::Internal, "the bucket is full");
    assert!(driver.state().snapshot.is_some());
}

#[tokio::test(start_paused = true)]
async fn only_not_found_from_remote_storage_counts_as_a_successful_deletion() {
    for (is_remote, code, expected) in [
        (true, Code::NotFound, Ok(())),
        (true, Code::Internal, Err(Code::Internal)),
        (false, Code::NotFound, Err(Code::NotFound)),
    ] {
        let driver = SlowDriver::with_volume();
        driver.state().delete_error = Some(Status::new(code, "no"));
        let service = if is_remote { driver.remote_service() } else { driver.service() };
        assert_eq!(delete(&service, "fast/a").await.map_err(|error| error.code()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_lookup_that_confirms_a_deletion_is_retried_only_after_a_transient_error() {
    for (code, succeeds) in [(Code::Unavailable, true), (Code::PermissionDenied, false)] {
        let driver = SlowDriver::with_volume();
        driver.state().missing_volume_error = Some(Status::new(code, "no"));
        assert_eq!(delete(&driver.remote_service(), "fast/a").await.is_ok(), succeeds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_not_deleted_while_the_backend_is_creating_it() {
    let driver = SlowDriver::default();
    driver.state().snapshot = Some(Snapshot::pending("monday"));
    let message = DeleteSnapshotRequest { snapshot_id: "monday".into(), ..Default::default() };
    let result = driver.remote_service().delete_snapshot(with_15_s_timeout(message)).await;
    assert_fails(result, Code::Aborted, "not yet idle");
    assert!(driver.state().snapshot.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_ready_volume_or_snapshot_that_was_deleted_by_hand_can_be_created_again() {
    let driver = SlowDriver::default();
    let service = driver.remote_service();
    for _ in 0..2 {
        driver.state().volumes.clear();
        assert_eq!(create(&service, request_in_pool("a")).await.unwrap(), "fast/a");
    }
    driver.state().snapshot = Some(Snapshot::finished("monday", "fast/a", 0, SystemTime::now()));
    assert!(snapshot_and_check_ready(&service).await.unwrap());
    driver.state().snapshot = None;
    assert!(!snapshot_and_check_ready(&service).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn creating_and_polling_a_snapshot_waits_for_the_lag_only_at_the_start() {
    let remote = Remote::default().lag(Duration::from_secs(5));
    let service = SlowDriver::with_volume().service().remote(remote);
    let start = Instant::now();
    for _ in 0..2 {
        snapshot_and_check_ready(&service).await.unwrap();
    }
    assert_eq!(start.elapsed().as_secs(), 5);
}
