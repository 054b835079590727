//! Provides the time of day for code that also measures how long something has lasted.

use k8s_openapi::jiff::Timestamp;

/// Returns the current time, which follows a paused Tokio clock. Without a paused clock, the result
/// equals [`Timestamp::now`].
pub fn now() -> Timestamp {
    let tokio_now = tokio::time::Instant::now().into_std();
    let real_now = std::time::Instant::now();
    let ahead = tokio_now.saturating_duration_since(real_now);
    let behind = real_now.saturating_duration_since(tokio_now);
    Timestamp::now() + ahead - behind
}
