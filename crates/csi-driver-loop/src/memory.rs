//! Returns memory to the kernel after a burst of calls. By default, glibc keeps freed memory in a
//! separate heap for each thread.

use std::ffi::c_int;
use std::time::Duration;

const TRIM_INTERVAL: Duration = Duration::from_secs(10);
/// The `mallopt` parameter that limits the number of heaps, from `<malloc.h>`.
const M_ARENA_MAX: c_int = -8;

// SAFETY: both functions are declared as in <malloc.h>, take only numbers, and work on any thread.
#[expect(unsafe_code, reason = "no crate has a safe form of these")]
unsafe extern "C" {
    safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
    safe fn malloc_trim(keep: usize) -> c_int;
}

/// Limits glibc to one heap, and returns a future that regularly releases free pages to the kernel.
///
/// Call this function before the process starts other threads.
pub(crate) fn start_trimming() -> impl Future<Output = !> {
    mallopt(M_ARENA_MAX, 1);
    async {
        loop {
            tokio::time::sleep(TRIM_INTERVAL).await;
            malloc_trim(0);
        }
    }
}
