//! Works on objects: each has its own task while there is something to do, and its own pause after a
//! failure.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};

use crate::api::error::Error;
use crate::api::key::Key;
use crate::runtime::stats::Stats;

const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(5 * 60);
const PAUSE_WITHOUT_API_SERVER: Duration = Duration::from_secs(2);
/// Whoever changed the object may do so again at once.
const PAUSE_AFTER_CONFLICT: Duration = Duration::from_millis(20);

/// What a controller does with one object.
pub(crate) trait Worker: Send + Sync + 'static {
    /// Reads the object and does what is missing.
    ///
    /// Called after each change, and again after a failure. A change can come during the pause after
    /// a failure, so [`Attempts::begin`] has to stand before everything that must not be repeated
    /// too often.
    fn work(
        &self,
        key: &Key,
        attempts: &mut Attempts,
    ) -> impl Future<Output = Result<(), Error>> + Send;
}

/// The objects that a [`Worker`] is busy with. Dropping it ends the work at once.
pub(crate) struct Queue<W>(Arc<Shared<W>>);

struct Shared<W> {
    worker: W,
    /// What the controller is called in metrics.
    name: &'static str,
    stats: Stats,
    tasks: Mutex<HashMap<Key, Task>>,
}

struct Task {
    changed: Arc<Notify>,
    handle: AbortHandle,
}

impl<W: Worker> Queue<W> {
    pub(crate) fn new(name: &'static str, stats: &Stats, worker: W) -> Self {
        let (stats, tasks) = (stats.clone(), Mutex::default());
        Self(Arc::new(Shared { worker, name, stats, tasks }))
    }

    pub(crate) fn worker(&self) -> &W {
        &self.0.worker
    }

    /// Looks at an object that has changed.
    pub(crate) fn add(&self, key: Key) {
        match lock(&self.0.tasks).entry(key) {
            Entry::Occupied(task) => task.get().changed.notify_one(),
            Entry::Vacant(entry) => {
                let changed = Arc::new(Notify::new());
                let work = Arc::clone(&self.0).run(entry.key().clone(), Arc::clone(&changed));
                entry.insert(Task { changed, handle: tokio::spawn(work).abort_handle() });
            }
        }
    }

    /// Looks again at an object, if there is still something to do.
    pub(crate) fn wake(&self, key: &Key) {
        if let Some(task) = lock(&self.0.tasks).get(key) {
            task.changed.notify_one();
        }
    }

    /// Looks again at all objects that wait, because something else has changed that they need.
    pub(crate) fn wake_all(&self) {
        lock(&self.0.tasks).values().for_each(|task| task.changed.notify_one());
    }
}

impl<W> Drop for Queue<W> {
    fn drop(&mut self) {
        lock(&self.0.tasks).values().for_each(|task| task.handle.abort());
    }
}

impl<W: Worker> Shared<W> {
    /// Works on one object until there is nothing left to do.
    async fn run(self: Arc<Self>, key: Key, changed: Arc<Notify>) {
        let mut attempts = Attempts::default();
        loop {
            // One object that nobody expected must not stop the work on all others.
            let work = AssertUnwindSafe(self.worker.work(&key, &mut attempts)).catch_unwind();
            match work.await.unwrap_or_else(|_| Err(Error::Failed("panic".to_owned()))) {
                Ok(()) | Err(Error::Gone) => {
                    self.stats.set_waiting(self.name, &key, false);
                    let mut tasks = lock(&self.tasks);
                    if changed.notified().now_or_never().is_none() {
                        tasks.remove(&key);
                        return;
                    }
                    attempts = Attempts::default();
                    continue;
                }
                Err(Error::Conflict) => attempts.pause_for(PAUSE_AFTER_CONFLICT),
                Err(Error::Paused) => {}
                Err(Error::Unreachable(reason)) => {
                    self.stats.set_waiting(self.name, &key, true);
                    attempts.pause_for(PAUSE_WITHOUT_API_SERVER);
                    // Every object has this problem, and the watches report it.
                    tracing::debug!(object = %key, "{reason}");
                }
                Err(Error::Failed(reason)) => {
                    self.stats.set_waiting(self.name, &key, true);
                    let pause = attempts.fail();
                    tracing::warn!(object = %key, retry_in = ?pause, "{reason}");
                }
            }
            tokio::select! {
                () = sleep_until(attempts.paused_until) => {}
                () = changed.notified() => {}
            }
        }
    }
}

/// The failed attempts to do what one object needs.
#[derive(Debug)]
pub(crate) struct Attempts {
    last: Option<u64>,
    failures: u32,
    paused_until: Instant,
}

impl Default for Attempts {
    fn default() -> Self {
        Self { last: None, failures: 0, paused_until: Instant::now() }
    }
}

impl Attempts {
    /// Fails while the pause after the same attempt lasts. Another one may begin at once.
    pub(crate) fn begin(&mut self, attempt: &impl Hash) -> Result<(), Error> {
        let mut hasher = DefaultHasher::new();
        attempt.hash(&mut hasher);
        let attempt = Some(hasher.finish());
        if self.last != attempt {
            *self = Self { last: attempt, ..Self::default() };
        }
        if Instant::now() < self.paused_until { Err(Error::Paused) } else { Ok(()) }
    }

    /// Keeps the next attempt of the same kind from beginning for at least this time.
    pub(crate) fn pause_for(&mut self, pause: Duration) {
        self.paused_until = self.paused_until.max(Instant::now() + pause);
    }

    fn fail(&mut self) -> Duration {
        let pause = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(self.failures));
        self.failures += 1;
        self.pause_for(pause.min(LONGEST_PAUSE));
        self.paused_until - Instant::now()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use csi_identity::Metrics;
    use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

    use super::*;

    /// Fails as often as asked, and says when it was called.
    struct Scripted {
        results: Mutex<Vec<Result<(), Error>>>,
        calls: UnboundedSender<Duration>,
        start: Instant,
    }

    impl Worker for Scripted {
        async fn work(&self, _: &Key, attempts: &mut Attempts) -> Result<(), Error> {
            attempts.begin(&"same")?;
            self.calls.send(self.start.elapsed()).unwrap();
            let result = lock(&self.results).pop();
            if result.is_none() {
                panic!("one object that nobody expected");
            }
            result.unwrap()
        }
    }

    fn scripted(results: Vec<Result<(), Error>>) -> (Queue<Scripted>, UnboundedReceiver<Duration>) {
        let (calls, called) = unbounded_channel();
        let stats = Stats::new(&Metrics::default());
        let results = Mutex::new(results.into_iter().rev().collect());
        (Queue::new("test", &stats, Scripted { results, calls, start: Instant::now() }), called)
    }

    fn key() -> Key {
        Key { namespace: "default".to_owned(), name: "data".to_owned() }
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_and_changes_do_not_shorten_them() {
        let failed = || Err(Error::Failed("disk is full".to_owned()));
        let (queue, mut called) =
            scripted(vec![failed(), failed(), Err(Error::Conflict), failed(), Ok(())]);
        queue.add(key());
        let mut seconds = Vec::new();
        for _ in 0..5 {
            seconds.push(called.recv().await.unwrap().as_secs());
            queue.add(key());
            queue.wake_all();
        }
        assert_eq!(seconds, [0, 1, 3, 3, 7]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_of_the_api_server_does_not_lengthen_the_pauses() {
        let away = || Err(Error::Unreachable("connection refused".to_owned()));
        let mut results: Vec<_> = (0..30).map(|_| away()).collect();
        results.push(Ok(()));
        let (queue, mut called) = scripted(results);
        queue.add(key());
        for number in 0..=30 {
            assert_eq!(called.recv().await.unwrap(), PAUSE_WITHOUT_API_SERVER * number);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn works_again_after_a_panic_and_ends_when_nothing_is_left() {
        let (queue, mut called) = scripted(vec![]);
        queue.add(key());
        called.recv().await.unwrap();
        lock(&queue.0.worker.results).push(Ok(()));
        assert_eq!(called.recv().await.unwrap().as_secs(), 1);
        while !lock(&queue.0.tasks).is_empty() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn another_attempt_needs_no_pause() {
        let mut attempts = Attempts::default();
        attempts.begin(&"10 GiB").unwrap();
        assert_eq!(attempts.fail(), FIRST_PAUSE);
        assert!(matches!(attempts.begin(&"10 GiB"), Err(Error::Paused)));
        attempts.begin(&"5 GiB").unwrap();
        for _ in 0..40 {
            attempts.fail();
        }
        assert_eq!(attempts.fail(), LONGEST_PAUSE);
    }
}
