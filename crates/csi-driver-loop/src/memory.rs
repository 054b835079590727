//! Gives memory back that a burst of calls has freed. glibc would keep it, in a heap for each thread.

use std::convert::Infallible;
use std::ffi::c_int;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(10);
const M_ARENA_MAX: c_int = -8;

// SAFETY: both are declared as in <malloc.h>, take only numbers, and work on any thread.
#[expect(unsafe_code, reason = "no crate has a safe form of these")]
unsafe extern "C" {
    safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
    safe fn malloc_trim(keep: usize) -> c_int;
}

/// Call this before there are other threads. The future gives free pages back now and then.
pub(crate) fn start_trimming() -> impl Future<Output = Infallible> {
    mallopt(M_ARENA_MAX, 1);
    async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            malloc_trim(0);
        }
    }
}
