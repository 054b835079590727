//! Test helpers that hide the speed of the machine and the length of its `TMPDIR`.

use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

/// The timeout for every wait in the tests. It expires only if something hangs.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The most bytes that a test's socket adds to the path of the directory for temporary files.
const SOCKET_PATH_LEN: usize = 100;

/// The most that [`hide_stalls_from_timers`] moves the clock before the tasks run again.
const MAX_CLOCK_STEP: Duration = Duration::from_millis(10);

/// Creates a temporary directory whose path is short enough for sockets, and needs no quoting.
pub(crate) fn temp_dir() -> TempDir {
    tempfile::tempdir_in(grpc_socket::temp_dir(SOCKET_PATH_LEN)).unwrap()
}

/// Makes Tokio's clock follow real time only while the runtime runs.
///
/// The runtime handles pending I/O after each small step of the clock. So if a client and its
/// server share the runtime, a busy machine cannot make their calls time out.
pub(crate) fn hide_stalls_from_timers() {
    tokio::time::pause();
    let (sender, mut steps) = mpsc::channel(1);
    // The paused clock does not jump while a blocking task runs. This task ends with the runtime.
    spawn_blocking(move || {
        loop {
            let start = Instant::now();
            thread::sleep(MAX_CLOCK_STEP / 2);
            if sender.blocking_send(start.elapsed().min(MAX_CLOCK_STEP)).is_err() {
                return;
            }
        }
    });
    tokio::spawn(async move {
        while let Some(step) = steps.recv().await {
            tokio::time::advance(step).await;
        }
    });
}
