//! Runs the set of checks of a driver, and publishes their results as readiness and metrics.
//!
//! The set can be replaced while it runs. An unchanged check keeps running, a removed or changed
//! check is aborted, and a new or changed check is started. All checks run in one task, so an
//! aborted check cannot publish a result after its replacement has published a result.

use std::convert::Infallible;

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;

use super::{Check, CheckResult};
use crate::identity::readiness::NOT_CHECKED;
use crate::text::one_line;
use crate::{Fault, Metrics, Readiness, ReadinessHandle};

type NamedCheck = (String, Check);

/// A handle to the background checks of a [`Plugin`](crate::Plugin) or an [`Agent`](crate::Agent).
/// Clones share the same checks.
///
/// A driver whose checks never change adds them with [`Plugin::check`](crate::Plugin::check)
/// instead.
///
/// ```
/// use csi_identity::{Check, Plugin};
///
/// let checks = Plugin::new("disk.acme.io", "1.2.3")?.checks();
/// // Now, or while the plugin runs:
/// checks.replace([("array".to_owned(), Check::tcp("192.0.2.10:3260")?)]);
/// # Ok::<(), csi_identity::InvalidValue>(())
/// ```
#[derive(Clone, Debug)]
pub struct Checks {
    /// The checks that should run. The channel has a receiver only while `run` is running.
    wanted: watch::Sender<Vec<NamedCheck>>,
    readiness: ReadinessHandle,
    metrics: Metrics,
}

impl Checks {
    /// Creates an empty set of checks, whose results go to `readiness` and `metrics`.
    pub(crate) fn new(readiness: ReadinessHandle, metrics: Metrics) -> Self {
        Self { wanted: watch::Sender::default(), readiness, metrics }
    }

    /// Replaces all checks. If two checks have the same name, the second check is called `NAME
    /// (2)`.
    ///
    /// An unchanged check keeps its results. A new or changed check takes effect with its first
    /// result. So the replacement itself changes the readiness of a running driver only if it just
    /// removes a failing check.
    pub fn replace(&self, checks: impl IntoIterator<Item = (String, Check)>) {
        let mut named = Vec::<NamedCheck>::new();
        for (name, check) in checks {
            let is_free = |name: &String| named.iter().all(|(other, _)| other != name);
            let numbered = (2..=named.len() + 1).map(|number| format!("{name} ({number})"));
            let free = [name.clone()].into_iter().chain(numbered).find(is_free);
            named.push((free.unwrap_or(name), check));
        }
        if self.wanted.is_closed() {
            // They do not run yet.
            self.mark_unchecked(&[], &named);
            self.forget_removed_checks(&self.wanted.borrow(), &named);
        }
        self.wanted.send_replace(named);
    }

    /// Adds one check, and keeps the existing checks.
    pub(crate) fn add(&self, name: &str, check: Check) {
        let before = self.wanted.borrow().clone();
        self.replace(before.into_iter().chain([(name.to_owned(), check)]));
    }

    /// Runs the checks until the future is dropped, and applies each replacement of the checks.
    pub(crate) async fn run(self) -> Infallible {
        let mut changes = self.wanted.subscribe();
        let mut current = Vec::<NamedCheck>::new();
        let mut running = Vec::<(NamedCheck, AbortHandle)>::new();
        let mut futures = FuturesUnordered::new();
        changes.mark_changed();
        loop {
            tokio::select! {
                Some(_) = futures.next() => continue,
                // `changed` cannot fail, because `self` holds the sender.
                _ = changes.changed() => {}
            }
            let wanted = changes.borrow_and_update().clone();
            for (_, stop) in running.extract_if(.., |(old, _)| !wanted.contains(old)) {
                stop.abort();
            }
            // A driver that is not ready must wait for the new checks, because a failing check may
            // only have been renamed.
            if self.readiness.get() != Readiness::Ready {
                self.mark_unchecked(&current, &wanted);
            }
            self.forget_removed_checks(&current, &wanted);
            for new in wanted.iter().filter(|new| !current.contains(new)) {
                let (future, stop) = abortable(self.run_and_publish(new.clone()));
                futures.push(future);
                running.push((new.clone(), stop));
            }
            current = wanted;
        }
    }

    /// Publishes the verdicts of one check.
    async fn run_and_publish(&self, (name, check): NamedCheck) -> Infallible {
        let mut has_failed = None;
        let publish = |verdict: CheckResult| {
            let failure = verdict.err().map(|reason| one_line(&reason));
            // A check that keeps failing may give another reason every few seconds.
            if has_failed.replace(failure.is_some()) != Some(failure.is_some()) {
                match &failure {
                    Some(reason) => tracing::warn!(check = name, reason, "check failed"),
                    None => tracing::info!(check = name, "check passed"),
                }
            }
            self.metrics.set_check_passing(&name, Some(failure.is_none()));
            let (readiness, fault) = match failure {
                None => (Readiness::Ready, None),
                Some(reason) if check.is_optional => {
                    (Readiness::Ready, Some(Fault::Degraded(reason)))
                }
                Some(reason) => {
                    (check.readiness_after_failure(reason, self.readiness.has_started()), None)
                }
            };
            self.readiness.set_fault(&name, fault);
            self.readiness.replace_part(&name, Some(readiness));
        };
        check.run(publish).await
    }

    /// Keeps the driver unready until the checks with new names have results.
    fn mark_unchecked(&self, old: &[NamedCheck], new: &[NamedCheck]) {
        for (name, check) in new {
            if !check.is_optional && old.iter().all(|(old, _)| old != name) {
                self.readiness.replace_part(name, Some(Readiness::Starting(NOT_CHECKED.into())));
            }
        }
    }

    /// Removes the results of the checks whose names are no longer used.
    fn forget_removed_checks(&self, old: &[NamedCheck], new: &[NamedCheck]) {
        for (name, _) in old.iter().filter(|(old, _)| new.iter().all(|(new, _)| new != old)) {
            self.readiness.replace_part(name, None);
            self.readiness.set_fault(name, None);
            self.metrics.set_check_passing(name, None);
        }
    }
}
