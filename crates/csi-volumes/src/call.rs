//! Holds the secrets and the deadline of a gRPC call, and limits how long the service waits in the
//! call.
//!
//! A *call* is one gRPC request to the Controller service, and the *caller* is the gRPC client,
//! usually a sidecar. A *lookup* reads a volume or snapshot from the storage backend.

use std::collections::HashMap;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;
use tonic::metadata::MetadataMap;

/// The longest timeout of a gRPC call, and the default if the client sets no timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(120);
/// The first delay between two polls of the storage backend. Each further delay is twice as long.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest delay between two polls while the service waits for the storage backend.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The longest delay after a poll that has failed, for example because of a rate limit.
const MAX_POLL_INTERVAL_AFTER_ERROR: Duration = Duration::from_secs(10);

/// The secrets and the deadline of one gRPC call. Use `Call::default()` in a unit test.
#[derive(Clone)]
#[non_exhaustive]
pub struct Call {
    /// The content of the Kubernetes Secret that the StorageClass or VolumeSnapshotClass references
    /// for this gRPC method. Do not log the values.
    pub secrets: HashMap<String, String>,
    /// The `volumeAttributes` of the PV in a ControllerPublishVolume call. The map is empty in all
    /// other gRPC calls.
    pub volume_context: HashMap<String, String>,
    start: Instant,
    timeout: Duration,
    uninterrupted: Arc<AssertUnwindSafe<Mutex<UninterruptedWork>>>,
}

/// Tracks the work that a driver has protected from cancellation with [`Call::uninterrupted`]
/// during one gRPC call. All clones of the `Call` share this state.
#[derive(Default)]
struct UninterruptedWork {
    /// The number of futures that are running inside [`Call::uninterrupted`] now, and so must not
    /// be cancelled.
    running: usize,
    /// The time at which the last future inside [`Call::uninterrupted`] ended, or `None` if no such
    /// future has ended yet.
    last_end: Option<Instant>,
}

impl Call {
    /// Returns the time at which the gRPC client stops waiting for the response: after its
    /// `grpc-timeout`, and at the latest after two minutes. The client retries later.
    pub fn deadline(&self) -> std::time::Instant {
        (self.start + self.timeout).into_std()
    }

    /// Returns the time that remains until the [deadline](Self::deadline) of the gRPC call.
    pub fn time_left(&self) -> Duration {
        self.timeout.saturating_sub(self.start.elapsed())
    }

    /// Runs `work` and protects it from the timeouts of the Controller service. Use it inside a
    /// driver method for a step that may take long or must not be interrupted, such as copying
    /// data. During `work`, the service neither cancels the driver's method nor reports the method
    /// as stuck, and the volume stays locked.
    ///
    /// The driver's process can still be killed.
    pub async fn uninterrupted<T>(&self, work: impl Future<Output = T>) -> T {
        struct RunningGuard<'a>(&'a Mutex<UninterruptedWork>);
        impl Drop for RunningGuard<'_> {
            fn drop(&mut self) {
                let mut work_state = self.0.lock();
                work_state.running -= 1;
                work_state.last_end = Some(Instant::now());
            }
        }

        self.uninterrupted.lock().running += 1;
        let _running = RunningGuard(&self.uninterrupted);
        work.await
    }

    /// Creates a call that starts now, with the timeout from the `grpc-timeout` header of the
    /// request.
    pub(crate) fn new(metadata: &MetadataMap, secrets: HashMap<String, String>) -> Self {
        let header = metadata.get("grpc-timeout").and_then(|value| value.to_str().ok());
        let timeout = header
            .and_then(parse_grpc_timeout)
            .map_or(MAX_TIMEOUT, |timeout| timeout.min(MAX_TIMEOUT));
        Self { secrets, timeout, ..Self::default() }
    }

    /// Returns how much longer the service may wait for a lock or for the backend in this gRPC
    /// call. The last tenth of the call's timeout is reserved for sending an error response that
    /// says what the service was waiting for.
    pub(crate) fn max_wait(&self) -> Duration {
        self.time_left().saturating_sub(self.timeout / 10)
    }

    /// Returns a new backoff for polling the backend during this call.
    pub(crate) fn poll_backoff(&self) -> PollBackoff<'_> {
        PollBackoff { call: self, next: FIRST_POLL_INTERVAL }
    }

    /// Sleeps until `timeout` has passed since `start`, to detect a driver method that hangs.
    ///
    /// While the driver runs a protected step in [`Call::uninterrupted`], this method never
    /// returns. The timeout starts again when that step ends.
    pub(crate) async fn sleep_until_overdue(&self, start: Instant, timeout: Duration) {
        let mut timer_start = start;
        loop {
            sleep(timeout.saturating_sub(timer_start.elapsed())).await;
            let UninterruptedWork { running, last_end } = *self.uninterrupted.lock();
            if running > 0 {
                timer_start = Instant::now();
            } else if let Some(end) = last_end
                && end > timer_start
            {
                timer_start = end;
            } else {
                return;
            }
        }
    }
}

impl Default for Call {
    fn default() -> Self {
        Self {
            secrets: HashMap::new(),
            volume_context: HashMap::new(),
            start: Instant::now(),
            timeout: MAX_TIMEOUT,
            uninterrupted: Arc::default(),
        }
    }
}

impl fmt::Debug for Call {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Call").finish_non_exhaustive()
    }
}

/// The exponential backoff with which a gRPC call polls the storage backend.
pub(crate) struct PollBackoff<'a> {
    call: &'a Call,
    /// The delay before the next poll of the storage backend, unless it exceeds the longest delay.
    next: Duration,
}

impl PollBackoff<'_> {
    /// Sleeps until the next poll of the backend is due. If the gRPC call is about to time out,
    /// returns ABORTED with the message `reason` instead.
    pub(crate) async fn wait(&mut self, reason: impl Into<String>) -> Result<(), Status> {
        self.wait_at_most(MAX_POLL_INTERVAL, reason.into()).await
    }

    /// Sleeps like [`wait`](Self::wait) after a failed poll, but lets the delay grow further.
    pub(crate) async fn wait_after_error(&mut self, reason: String) -> Result<(), Status> {
        self.wait_at_most(MAX_POLL_INTERVAL_AFTER_ERROR, reason).await
    }

    async fn wait_at_most(&mut self, max_delay: Duration, reason: String) -> Result<(), Status> {
        let max_wait = self.call.max_wait();
        if max_wait.is_zero() {
            return Err(Status::aborted(reason));
        }
        let delay = self.next.min(max_delay);
        sleep_until(Instant::now() + delay.min(max_wait)).await;
        self.next = delay * 2;
        Ok(())
    }
}

/// Parses the value of a `grpc-timeout` header, which has up to eight digits and a unit, such as
/// `15S`.
fn parse_grpc_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * digits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_timeout_of_a_call_comes_from_the_grpc_timeout_header_and_is_capped_at_two_minutes(nanos: u64, shift in 0..64) {
            let timeout = Duration::from_nanos(nanos >> shift);
            let mut request = tonic::Request::new(());
            request.set_timeout(timeout);
            let read = Call::new(request.metadata(), HashMap::new()).timeout;
            let expected = timeout.min(MAX_TIMEOUT);
            prop_assert!(read <= expected && expected - read <= expected / 10_000, "{read:?}");
        }

        #[test]
        fn a_grpc_timeout_header_is_valid_only_if_it_has_one_to_eight_digits_followed_by_a_unit(text in "[-+0-9é]{0,10}[HMSmunsé]?") {
            let digits = text.trim_end_matches(['H', 'M', 'S', 'm', 'u', 'n']);
            let is_valid = digits != text && (1..=8).contains(&digits.len())
                && digits.chars().all(|digit| digit.is_ascii_digit());
            prop_assert_eq!(parse_grpc_timeout(&text).is_some(), is_valid);
        }
    }
}
