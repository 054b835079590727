//! Tests when ControllerExpandVolume calls the driver, and which results it accepts. Time is
//! simulated.

use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_volumes::Volume;

use super::slow_driver::*;
use super::*;

/// Expands the test volume, which has 32 MiB, to `size` bytes. Returns the size in the response.
async fn expand(service: &impl Controller, size: i64) -> Result<i64, Status> {
    let volume_id = "fast/a".into();
    let capacity_range = at_least(size);
    let message = ControllerExpandVolumeRequest { volume_id, capacity_range, ..Default::default() };
    let response = service.controller_expand_volume(with_15_s_timeout(message)).await?;
    Ok(response.get_ref().capacity_bytes)
}

#[tokio::test(start_paused = true)]
async fn an_expansion_fails_only_if_the_driver_returns_less_than_the_requested_size() {
    let driver = SlowDriver::with_volume();
    let service = driver.service();
    driver.state().expand_result = Some(Ok((64 << 20) - 1));
    let reason = "fast/a has not grown: expected 67108864 bytes, got 67108863";
    assert_fails(expand(&service, 64 * MIB).await, Code::Internal, reason);
    for size in [64 * MIB, 65 * MIB] {
        driver.state().expand_result = Some(Ok(size.unsigned_abs()));
        assert_eq!(expand(&service, 64 * MIB).await.unwrap(), size);
    }
}

#[tokio::test(start_paused = true)]
async fn an_attached_volume_is_expanded_by_default() {
    let service = SlowDriver::with_volume().service();
    attach(&service, "fast/a", "node-1").await.unwrap();
    assert_eq!(expand(&service, 64 * MIB).await.unwrap(), 64 * MIB);
}

#[tokio::test(start_paused = true)]
async fn a_cloud_driver_is_called_only_for_a_volume_that_is_too_small() {
    for (size, calls) in [(32 * MIB, 0), (64 * MIB, 1)] {
        let driver = SlowDriver::with_volume();
        assert_eq!(expand(&driver.remote_service(), size).await.unwrap(), size);
        assert_eq!(driver.call_count("expand"), calls);
    }
}

#[tokio::test(start_paused = true)]
async fn an_expansion_ignores_only_invalid_argument_for_a_volume_that_is_large_enough() {
    for (size, code, expected) in [
        (32 * MIB, Code::InvalidArgument, Ok(32 * MIB)),
        (32 * MIB, Code::Internal, Err(Code::Internal)),
        (64 * MIB, Code::InvalidArgument, Err(Code::InvalidArgument)),
    ] {
        let driver = SlowDriver::with_volume();
        driver.state().expand_result = Some(Err(Status::new(code, "no")));
        assert_eq!(expand(&driver.service(), size).await.map_err(|error| error.code()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_expansion_waits_until_the_cloud_shows_the_new_size_and_returns_that_size() {
    let driver = SlowDriver::with_volume();
    let lookup = |size: u64| Some(Volume::finished("fast/a", size << 20));
    driver.state().stale_lookups = [65, 32, 32, 32].map(lookup).into();
    assert_eq!(expand(&driver.remote_service(), 64 * MIB).await.unwrap(), 65 * MIB);
}
