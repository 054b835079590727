//! Stores the readiness of a driver's parts, and combines them into the result of Probe.
//!
//! A *part* is a named component of the driver, such as a background check. Each part is ready,
//! waiting or broken, and the driver has the state of its worst part. A part can also have a
//! [`Fault`], which is reported but leaves the driver ready.
//!
//! The driver is in its *startup* until all parts are ready at the same time, and never returns to
//! the startup. Two settings make a waiting driver broken, and both apply only during the startup:
//! the startup timeout, and `fail_while_starting`.

#![allow(deprecated, reason = "other modules use the constructors of `Readiness`")]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::mem::discriminant;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::text::one_line;

/// The readiness of a driver or one of its parts. The reason is human-readable text.
///
/// | situation | value | Probe returns | `/livez` |
/// |---|---|---|---|
/// | ready for work | [`Readiness::Ready`] | `ready: true` | passes |
/// | starting, or a dependency is down | [`Readiness::waiting`] | `ready: false` | passes |
/// | only a restart helps | [`Readiness::broken`] | an error | fails |
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The driver or the part is ready for work.
    Ready,
    /// The driver is starting, or a dependency is down. Create this value with
    /// [`Readiness::waiting`].
    Starting(String),
    /// The driver needs a restart. Create this value with [`Readiness::broken`]. Despite the name,
    /// Probe returns an error instead of `ready: false`.
    #[deprecated(note = "this restarts the container: use `Readiness::broken` if you mean that, \
                         and `Readiness::waiting` for a dependency that is down")]
    NotReady(String),
}

impl Readiness {
    /// Returns the readiness of a driver that is starting, or whose dependency, such as the storage
    /// array, is down. Probe returns `ready: false`, callers wait, and `/livez` passes.
    #[doc(alias("NOT_READY", "not_ready"))]
    pub fn waiting(reason: impl Into<String>) -> Self {
        Self::Starting(reason.into())
    }

    /// Returns the readiness of a driver that needs a restart. Probe returns an error and `/livez`
    /// fails, so Kubernetes restarts the container.
    pub fn broken(reason: impl Into<String>) -> Self {
        Self::NotReady(reason.into())
    }

    /// Returns why the driver is waiting or broken, or `None` if it is ready.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Ready => None,
            Self::Starting(reason) | Self::NotReady(reason) => Some(reason),
        }
    }

    /// Returns whether the value is [`Readiness::broken`].
    pub fn is_broken(&self) -> bool {
        matches!(self, Self::NotReady(_))
    }

    /// Returns the worse of two readiness values. If neither value is ready, the result has both
    /// reasons.
    pub(crate) fn combine(self, other: Self) -> Self {
        use Readiness::{NotReady, Ready, Starting};
        match (self, other) {
            (Ready, only) | (only, Ready) => only,
            (Starting(first), Starting(second)) => {
                Starting(one_line(&format!("{first}; {second}")))
            }
            (Starting(first) | NotReady(first), Starting(second) | NotReady(second)) => {
                NotReady(one_line(&format!("{first}; {second}")))
            }
        }
    }
}

/// A problem with one part of the storage, such as one of several disks, while the rest works. The
/// reason is human-readable text.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The affected part of the storage works with limits, for example because the part is full or
    /// read-only.
    Degraded(String),
    /// The affected part of the storage does not work at all.
    Unreachable(String),
}

impl Fault {
    /// Returns the human-readable reason.
    pub fn reason(&self) -> &str {
        match self {
            Self::Degraded(reason) | Self::Unreachable(reason) => reason,
        }
    }
}

/// The reason of a check without a result.
pub(crate) const NOT_CHECKED: &str = "not checked yet";
/// The reason of a driver that stops.
pub(crate) const SHUTTING_DOWN: &str = "shutting down";

/// Collects the readiness of all parts of a driver: the parts that your code sets, and each
/// background check. Clones share the same state.
///
/// ```
/// use csi_identity::{Plugin, Readiness};
///
/// let plugin = Plugin::new("disk.acme.io", "1.2.3")?;
/// let readiness = plugin.readiness();
/// readiness.set("driver", Readiness::waiting("reading volumes"));
/// // In a task, later:
/// readiness.set("driver", Readiness::Ready);
/// # Ok::<(), csi_identity::InvalidValue>(())
/// ```
#[derive(Clone, Debug)]
pub struct ReadinessHandle(watch::Sender<ReadinessState>);

/// The state that all clones of a [`ReadinessHandle`] share.
#[derive(Debug)]
struct ReadinessState {
    parts: BTreeMap<String, Readiness>,
    /// The current faults, by the name of the affected part.
    faults: BTreeMap<String, Fault>,
    /// Whether all parts were ready at the same time once. That ends the start.
    started: bool,
    created: Instant,
    /// How long the startup may take before the driver is reported as broken.
    startup_timeout: Option<Duration>,
    /// Whether Probe returns an error instead of `ready: false` during the startup.
    fail_while_starting: bool,
}

impl ReadinessHandle {
    /// Sets the readiness of one part of the driver. You choose the name of the part.
    pub fn set(&self, part: &str, readiness: Readiness) {
        let old = self.replace_part(part, Some(readiness.clone()));
        // A part that stays broken may give another reason every few seconds.
        if old.as_ref().map(discriminant) != Some(discriminant(&readiness)) {
            tracing::info!(part, ?readiness, "readiness changed");
        }
    }

    /// Sets the state of a part, or removes the part if `part_state` is `None`. Returns the
    /// previous state of the part, and logs nothing.
    pub(crate) fn replace_part(
        &self,
        part: &str,
        readiness: Option<Readiness>,
    ) -> Option<Readiness> {
        let mut old = None;
        self.0.send_modify(|state| {
            old = match readiness {
                Some(readiness) => state.parts.insert(part.to_owned(), readiness),
                None => state.parts.remove(part),
            };
            state.started |= state.parts.values().all(|part| *part == Readiness::Ready);
        });
        old
    }

    /// Sets or clears the fault of a part that the driver can work without. The driver stays ready.
    /// Probe, NodeGetStorageHealth and `csi-identity status` report the fault.
    pub fn set_fault(&self, part: &str, fault: Option<Fault>) {
        self.0.send_if_modified(|state| {
            let old = match fault.clone() {
                Some(fault) => state.faults.insert(part.to_owned(), fault),
                None => state.faults.remove(part),
            };
            old != fault
        });
    }

    /// Returns all current faults as one line, or `None` if no part has a fault.
    pub(crate) fn fault_summary(&self) -> Option<String> {
        let state = self.0.borrow();
        let faults = state.faults.iter().map(|(part, fault)| format!("{part}: {}", fault.reason()));
        (!state.faults.is_empty()).then(|| one_line(&Vec::from_iter(faults).join("; ")))
    }

    /// Returns the name and fault of each unhealthy part, for NodeGetStorageHealth.
    ///
    /// A part that is waiting or broken is reported as unreachable. A check without a result and
    /// the shutdown of the driver are omitted, because they say nothing about the storage.
    pub(crate) fn faulty_parts(&self) -> Vec<(String, Fault)> {
        let state = self.0.borrow();
        let unready = state.parts.iter().filter_map(|(part, readiness)| match readiness {
            Readiness::Starting(reason) | Readiness::NotReady(reason)
                if ![NOT_CHECKED, SHUTTING_DOWN].contains(&reason.as_str()) =>
            {
                Some((part.clone(), Fault::Unreachable(reason.clone())))
            }
            _ => None,
        });
        unready.chain(state.faults.clone()).collect()
    }

    /// Returns the worst readiness of all parts, with the name and reason of each part in that
    /// state. A driver without parts is ready.
    pub fn get(&self) -> Readiness {
        self.assess().0
    }

    /// The readiness, and whether restarting the driver may help.
    pub(crate) fn assess(&self) -> (Readiness, bool) {
        let state = self.0.borrow();
        let (mut starting, mut broken) = (Vec::new(), Vec::new());
        for (part, readiness) in &state.parts {
            match readiness {
                Readiness::Ready => {}
                Readiness::Starting(reason) => starting.push(format!("{part}: {reason}")),
                Readiness::NotReady(reason) => broken.push(format!("{part}: {reason}")),
            }
        }
        if !broken.is_empty() {
            return (Readiness::NotReady(one_line(&broken.join("; "))), true);
        }
        if starting.is_empty() {
            return (Readiness::Ready, false);
        }
        let reason = one_line(&starting.join("; "));
        match state.startup_timeout {
            _ if state.started => (Readiness::Starting(reason), false),
            Some(timeout) if state.created.elapsed() >= timeout => {
                let timeout = humantime::format_duration(timeout);
                (Readiness::NotReady(format!("still starting after {timeout}: {reason}")), true)
            }
            _ if state.fail_while_starting => (Readiness::NotReady(reason), false),
            _ => (Readiness::Starting(reason), false),
        }
    }

    /// Tells `grpc.health.v1` whenever the readiness changes.
    pub(crate) async fn report_to_grpc_health(self, health: HealthReporter) {
        let mut changes = self.0.subscribe();
        loop {
            let status = match self.get() {
                Readiness::Ready => ServingStatus::Serving,
                _ => ServingStatus::NotServing,
            };
            health.set_service_status("", status).await;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Calls a function now, and after each change of a part or a fault.
    pub(crate) async fn on_change(&self, mut function: impl FnMut()) -> Infallible {
        let mut changes = self.0.subscribe();
        loop {
            function();
            // `changed` cannot fail, because `self` holds the sender.
            _ = changes.changed().await;
        }
    }

    /// Returns whether any check is still waiting for its first result.
    pub(crate) fn has_unchecked_part(&self) -> bool {
        let is_unchecked =
            |part: &Readiness| matches!(part, Readiness::Starting(reason) if reason == NOT_CHECKED);
        self.0.borrow().parts.values().any(is_unchecked)
    }

    /// Returns whether the driver has been ready at least once, which ends its startup.
    pub(crate) fn has_started(&self) -> bool {
        self.0.borrow().started
    }

    /// Sets how long the startup may take before the driver is reported as broken.
    pub(crate) fn set_startup_timeout(&self, timeout: Duration) {
        self.0.send_modify(|state| state.startup_timeout = Some(timeout));
    }

    /// Makes Probe return an error instead of `ready: false` during the startup.
    pub(crate) fn set_fail_while_starting(&self) {
        self.0.send_modify(|state| state.fail_while_starting = true);
    }
}

impl Default for ReadinessHandle {
    fn default() -> Self {
        Self(watch::Sender::new(ReadinessState {
            parts: BTreeMap::new(),
            faults: BTreeMap::new(),
            started: false,
            created: Instant::now(),
            startup_timeout: None,
            fail_while_starting: false,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starting(reason: &str) -> Readiness {
        Readiness::Starting(reason.into())
    }

    fn not_ready(reason: &str) -> Readiness {
        Readiness::NotReady(reason.into())
    }

    #[test]
    fn the_driver_has_the_readiness_and_the_reasons_of_its_worst_parts() {
        let readiness = ReadinessHandle::default();
        assert_eq!(readiness.get(), Readiness::Ready);
        readiness.set("driver", starting("reading\nvolumes"));
        assert_eq!(readiness.get(), starting("driver: reading volumes"));
        readiness.set("array", not_ready("connection refused"));
        assert_eq!(readiness.get(), not_ready("array: connection refused"));
        readiness.set("pool", not_ready("read-only"));
        assert_eq!(readiness.get(), not_ready("array: connection refused; pool: read-only"));
    }

    #[tokio::test(start_paused = true)]
    async fn the_startup_timeout_makes_a_waiting_driver_broken_unless_it_was_ready_before() {
        let readiness = ReadinessHandle::default();
        readiness.set_startup_timeout(Duration::from_secs(120));
        readiness.set("driver", starting("reading volumes"));
        assert_eq!(readiness.get(), starting("driver: reading volumes"));
        readiness.set_fail_while_starting();
        assert_eq!(readiness.assess(), (not_ready("driver: reading volumes"), false));
        tokio::time::advance(Duration::from_secs(120)).await;
        let too_late = not_ready("still starting after 2m: driver: reading volumes");
        assert_eq!(readiness.assess(), (too_late, true));
        readiness.set("driver", Readiness::Ready);
        readiness.set("driver", starting("reading volumes"));
        assert_eq!(readiness.get(), starting("driver: reading volumes"));
    }
}
