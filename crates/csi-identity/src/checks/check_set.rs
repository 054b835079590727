//! Runs the set of checks of a driver, and publishes their results as readiness and metrics.
//!
//! The set can be replaced while it runs. An unchanged check keeps running, a removed or changed
//! check is aborted, and a new or changed check is started. All checks run in one task, so an
//! aborted check cannot publish a result after its replacement has published a result.

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;

use super::{Check, CheckResult};
use crate::identity::readiness::PartState;
use crate::text::one_line;
use crate::{Fault, Metrics, Readiness, ReadinessHandle};

/// A check, and the unique name under which its results are published.
#[derive(Clone, Debug, PartialEq)]
struct NamedCheck {
    name: String,
    check: Check,
}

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
    /// result. So this call never makes a running, ready driver unready. But removing a failing
    /// check can make the driver ready at once.
    pub fn replace(&self, checks: impl IntoIterator<Item = (String, Check)>) {
        let mut new_checks = Vec::new();
        for (name, check) in checks {
            let name = unique_name(&name, &new_checks);
            new_checks.push(NamedCheck { name, check });
        }
        if self.wanted.is_closed() {
            // `run` has not started yet, so the readiness must be updated here.
            self.mark_unchecked(&[], &new_checks);
            self.forget_removed_checks(&self.wanted.borrow(), &new_checks);
        }
        self.wanted.send_replace(new_checks);
    }

    /// Adds one check, and keeps the existing checks.
    pub(crate) fn add(&self, name: &str, check: Check) {
        let existing_checks = self.wanted.borrow().clone();
        let existing_checks = existing_checks.into_iter().map(|named| (named.name, named.check));
        self.replace(existing_checks.chain([(name.to_owned(), check)]));
    }

    /// Runs the checks until the future is dropped, and starts or stops checks whenever
    /// [`replace`](Self::replace) changes the list.
    pub(crate) async fn run(self) -> ! {
        let mut changes = self.wanted.subscribe();
        let mut current = Vec::<NamedCheck>::new();
        let mut abort_handles = Vec::<(NamedCheck, AbortHandle)>::new();
        let mut running_checks = FuturesUnordered::new();
        changes.mark_changed();
        loop {
            tokio::select! {
                // This branch drives the checks. A check finishes only when it has been aborted.
                Some(_) = running_checks.next() => continue,
                // `changed` cannot fail, because `self` holds the sender.
                _ = changes.changed() => {}
            }
            let wanted = changes.borrow_and_update().clone();
            let obsolete = abort_handles.extract_if(.., |(check, _)| !wanted.contains(check));
            for (_, abort_handle) in obsolete {
                abort_handle.abort();
            }
            // A driver that is not ready must wait for the new checks, because a failing check may
            // only have been renamed.
            if self.readiness.get() != Readiness::Ready {
                self.mark_unchecked(&current, &wanted);
            }
            self.forget_removed_checks(&current, &wanted);
            for new_check in wanted.iter().filter(|check| !current.contains(check)) {
                let (future, abort_handle) = abortable(self.run_and_publish(new_check.clone()));
                running_checks.push(future);
                abort_handles.push((new_check.clone(), abort_handle));
            }
            current = wanted;
        }
    }

    /// Runs one check until the future is dropped, and logs and publishes its results.
    async fn run_and_publish(&self, NamedCheck { name, check }: NamedCheck) -> ! {
        let mut was_passing = None;
        let on_result = |result: CheckResult| {
            let result = result.map_err(|reason| one_line(&reason));
            // The reasons are not compared, because a failing check may report a new reason every
            // few seconds.
            if was_passing != Some(result.is_ok()) {
                match &result {
                    Err(reason) => tracing::warn!(check = name, reason, "check failed"),
                    Ok(()) => tracing::info!(check = name, "check passed"),
                }
            }
            was_passing = Some(result.is_ok());
            self.publish(&name, &check, result);
        };
        check.run(on_result).await
    }

    /// Publishes the latest result of a background check in the metrics and in the driver's
    /// readiness. The failure of an optional check is published as a `Fault` instead, which leaves
    /// the driver ready.
    fn publish(&self, name: &str, check: &Check, result: CheckResult) {
        self.metrics.set_check_passing(name, Some(result.is_ok()));
        let mut readiness = Readiness::Ready;
        let mut fault = None;
        if let Err(reason) = result {
            if check.is_optional {
                fault = Some(Fault::Degraded(reason));
            } else {
                readiness = check.readiness_after_failure(reason, self.readiness.has_started());
            }
        }
        self.readiness.set_fault(name, fault);
        self.readiness.replace_part(name, Some(PartState::Reported(readiness)));
    }

    /// Marks the checks that are in `new_checks` but not in `old_checks` as having no result yet,
    /// so that the driver is not ready until they have run. Optional checks are skipped.
    fn mark_unchecked(&self, old_checks: &[NamedCheck], new_checks: &[NamedCheck]) {
        for NamedCheck { name, check } in new_checks {
            if !check.is_optional && !contains_name(old_checks, name) {
                self.readiness.replace_part(name, Some(PartState::Unchecked));
            }
        }
    }

    /// Removes the published results and the metric of each check that is in `old_checks` but not
    /// in `new_checks`.
    fn forget_removed_checks(&self, old_checks: &[NamedCheck], new_checks: &[NamedCheck]) {
        for NamedCheck { name, .. } in old_checks {
            if !contains_name(new_checks, name) {
                self.readiness.replace_part(name, None);
                self.readiness.set_fault(name, None);
                self.metrics.set_check_passing(name, None);
            }
        }
    }
}

/// Returns `name` if none of `checks` has that name, and otherwise the first unused name among
/// `NAME (2)`, `NAME (3)` and so on.
fn unique_name(name: &str, checks: &[NamedCheck]) -> String {
    let mut candidate = name.to_owned();
    let mut number = 2;
    while contains_name(checks, &candidate) {
        candidate = format!("{name} ({number})");
        number += 1;
    }
    candidate
}

fn contains_name(checks: &[NamedCheck], name: &str) -> bool {
    checks.iter().any(|check| check.name == name)
}
