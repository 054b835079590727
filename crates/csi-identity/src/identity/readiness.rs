//! Stores the readiness of a driver's parts, and combines them into the result of Probe.
//!
//! A *part* is a named component of the driver, such as a background check. Each part is ready,
//! waiting or broken, and the driver has the state of its worst part. A part can also have a
//! [`Fault`], which is reported but leaves the driver ready.
//!
//! The driver begins in its *startup*. The startup ends for good when a part is set or removed, and
//! all parts are then ready. A driver without parts is therefore ready, but stays in its startup
//! until a part is set to ready. Two settings make a waiting driver broken, and both apply only
//! during the startup: the startup timeout, and `fail_while_starting`.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::text::one_line;

/// The readiness of a driver, or of one component (a *part*) of the driver, such as its connection
/// to a storage array. The reason is human-readable text.
///
/// | situation | value | Probe returns | `/livez` |
/// |---|---|---|---|
/// | ready for work | [`Readiness::Ready`] | `ready: true` | passes |
/// | starting, or a dependency is down | [`Readiness::waiting`] | `ready: false` | passes |
/// | only a restart helps | [`Readiness::broken`] | an error | fails |
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The driver, or one component of the driver, is ready for work.
    Ready,
    /// The driver is not ready, but needs no restart, so Probe returns `ready: false`. Despite its
    /// name, this variant also covers a dependency that is down. Create this value with
    /// [`Readiness::waiting`].
    Starting(String),
    /// The driver needs a restart, so Probe returns an error. Create this value with
    /// [`Readiness::broken`].
    Broken(String),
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
        Self::Broken(reason.into())
    }

    /// Returns why the driver is not ready, or `None` if it is ready.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Ready => None,
            Self::Starting(reason) | Self::Broken(reason) => Some(reason),
        }
    }

    /// Returns whether this is the state that [`Readiness::broken`] creates, in which Probe returns
    /// an error.
    ///
    /// This state usually means that the driver needs a restart. But with
    /// [`Plugin::fail_while_starting`](crate::Plugin::fail_while_starting), a driver that only
    /// waits during its startup has this state too, and `/livez` still passes.
    pub fn is_broken(&self) -> bool {
        matches!(self, Self::Broken(_))
    }

    /// Returns the worse of two readiness values, where broken is worse than waiting, and waiting
    /// is worse than ready. If neither value is ready, the result has both reasons.
    pub(crate) fn combine(self, other: Self) -> Self {
        use Readiness::{Broken, Ready, Starting};
        match (self, other) {
            (Ready, worse) | (worse, Ready) => worse,
            (Starting(first), Starting(second)) => {
                Starting(one_line(&format!("{first}; {second}")))
            }
            (Starting(first) | Broken(first), Starting(second) | Broken(second)) => {
                Broken(one_line(&format!("{first}; {second}")))
            }
        }
    }
}

/// A problem with one part of the storage, such as one of several disks, while the rest works. The
/// reason is human-readable text.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// A component of the storage, such as a disk or a pool, works only partly. For example, the
    /// disk is full or read-only.
    Degraded(String),
    /// A component of the storage, such as a disk or a pool, does not work at all.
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

/// The state of one component (a *part*) that contributes to a driver's readiness, such as a
/// background check.
#[derive(Debug, PartialEq)]
pub(crate) enum PartState {
    /// A background check has not delivered its first result yet, so the driver is not ready.
    Unchecked,
    /// The driver is shutting down, which makes Probe return an error.
    ShuttingDown,
    /// A background check or the driver's code has reported this readiness for one component of the
    /// driver.
    Reported(Readiness),
}

impl PartState {
    /// Converts the state of one component of the driver into the readiness that Probe reports.
    fn to_readiness(&self) -> Readiness {
        match self {
            Self::Unchecked => Readiness::waiting("not checked yet"),
            Self::ShuttingDown => Readiness::broken("shutting down"),
            Self::Reported(readiness) => readiness.clone(),
        }
    }

    fn is_ready(&self) -> bool {
        *self == Self::Reported(Readiness::Ready)
    }
}

/// The readiness of the whole driver, and whether a restart may improve that readiness.
#[derive(Debug, PartialEq)]
pub(crate) struct Assessment {
    pub(crate) readiness: Readiness,
    /// Whether restarting the driver may help, so that `/livez` should fail.
    pub(crate) restart_helps: bool,
}

/// A handle that collects the readiness of a driver's components, from which the result of Probe is
/// computed. A component is called a *part*. Each background check is a part, and your code can add
/// parts with [`set`](Self::set). Clones share the same state.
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
    /// The readiness of each component of the driver, such as a background check, by the name of
    /// the component.
    parts: BTreeMap<String, PartState>,
    /// The current storage problems that leave the driver ready, by the name of the affected
    /// component.
    faults: BTreeMap<String, Fault>,
    /// Whether the driver's startup is over. The startup ends when a component is set or removed,
    /// and all components are then ready. A driver that has never had a component is ready, but is
    /// still in its startup.
    has_started: bool,
    /// The time at which the driver's startup began.
    created_at: Instant,
    /// How long the startup may take before the driver is reported as broken.
    startup_timeout: Option<Duration>,
    /// Whether Probe returns an error instead of `ready: false` during the startup.
    fail_while_starting: bool,
    /// The sender for [`ReadinessHandle::transitions`].
    transitions: watch::Sender<()>,
}

impl ReadinessState {
    /// Returns the readiness of a driver that waits for one of its components, when no component
    /// needs a restart. During the startup, the result is `Readiness::broken` if `startup_timeout`
    /// has passed or `fail_while_starting` is set.
    fn assess_waiting(&self, reason: String) -> Assessment {
        if self.has_started {
            return Assessment { readiness: Readiness::waiting(reason), restart_helps: false };
        }
        if let Some(timeout) = self.startup_timeout
            && self.created_at.elapsed() >= timeout
        {
            let timeout = humantime::format_duration(timeout);
            let readiness = Readiness::broken(format!("still starting after {timeout}: {reason}"));
            return Assessment { readiness, restart_helps: true };
        }
        if self.fail_while_starting {
            return Assessment { readiness: Readiness::broken(reason), restart_helps: false };
        }
        Assessment { readiness: Readiness::waiting(reason), restart_helps: false }
    }
}

impl ReadinessHandle {
    /// Sets the readiness of one component of the driver. `part` is any name that you choose for
    /// the component, such as `array`. The driver is ready only while all its components are ready.
    pub fn set(&self, part: &str, readiness: Readiness) {
        self.set_and_log(part, PartState::Reported(readiness));
    }

    /// Marks the driver as shutting down, so that Probe returns an error.
    pub(crate) fn set_shutting_down(&self) {
        self.set_and_log("plugin", PartState::ShuttingDown);
    }

    /// Sets the state of the driver's component named `part`, and logs a change between ready,
    /// waiting and broken.
    fn set_and_log(&self, part: &str, part_state: PartState) {
        let readiness = part_state.to_readiness();
        let name = match (&part_state, &readiness) {
            (PartState::ShuttingDown, _) => "stopping",
            (_, Readiness::Ready) => "ready",
            (_, Readiness::Starting(_)) => "waiting",
            (_, Readiness::Broken(_)) => "broken",
        };
        let previous_state = self.replace_part(part, Some(part_state));
        let previous = previous_state.as_ref().map(PartState::to_readiness);
        // The reasons are not compared, because a broken part may report a new reason every few
        // seconds.
        if previous.as_ref().map(discriminant) != Some(discriminant(&readiness)) {
            tracing::info!(
                part,
                readiness = name,
                reason = readiness.reason(),
                "readiness changed"
            );
        }
    }

    /// Sets the state of the driver's component named `part`, or removes the component if
    /// `part_state` is `None`. Returns the previous state of the component, and logs nothing.
    pub(crate) fn replace_part(
        &self,
        part: &str,
        part_state: Option<PartState>,
    ) -> Option<PartState> {
        let mut previous = None;
        self.0.send_modify(|state| {
            previous = match part_state {
                Some(part_state) => state.parts.insert(part.to_owned(), part_state),
                None => state.parts.remove(part),
            };
            if state.parts.values().all(PartState::is_ready) {
                state.has_started = true;
            }
            let kind = |part: &PartState| (discriminant(part), discriminant(&part.to_readiness()));
            let has_changed = previous.as_ref().map(kind) != state.parts.get(part).map(kind);
            if has_changed && !state.parts.values().any(|part| *part == PartState::ShuttingDown) {
                state.transitions.send_replace(());
            }
        });
        previous
    }

    /// Reports a problem with a component that the driver can work without, such as one of several
    /// disks. `part` is the name of the component, and `None` clears its problem. The driver stays
    /// ready. Probe, NodeGetStorageHealth and `csi-identity status` report the fault.
    pub fn set_fault(&self, part: &str, fault: Option<Fault>) {
        self.0.send_if_modified(|state| {
            let previous = match fault.clone() {
                Some(fault) => state.faults.insert(part.to_owned(), fault),
                None => state.faults.remove(part),
            };
            previous != fault
        });
    }

    /// Returns the storage problems that were reported with [`set_fault`](Self::set_fault) as one
    /// line, or `None` if there are none.
    pub(crate) fn fault_summary(&self) -> Option<String> {
        let state = self.0.borrow();
        if state.faults.is_empty() {
            return None;
        }
        let mut descriptions = Vec::new();
        for (part, fault) in &state.faults {
            descriptions.push(format!("{part}: {}", fault.reason()));
        }
        Some(one_line(&descriptions.join("; ")))
    }

    /// Returns the name and the problem of each unhealthy component of the driver, for
    /// NodeGetStorageHealth.
    ///
    /// A component that is not ready is reported as `Fault::Unreachable`. A check without a result
    /// and the shutdown of the driver are omitted, because they say nothing about the storage.
    pub(crate) fn faulty_parts(&self) -> Vec<(String, Fault)> {
        let state = self.0.borrow();
        let mut faulty_parts = Vec::new();
        for (part, part_state) in &state.parts {
            if let PartState::Reported(readiness) = part_state
                && let Some(reason) = readiness.reason()
            {
                faulty_parts.push((part.clone(), Fault::Unreachable(reason.to_owned())));
            }
        }
        faulty_parts.extend(state.faults.clone());
        faulty_parts
    }

    /// Returns the readiness of the whole driver: broken if any of its components is broken,
    /// otherwise waiting if any component is waiting, and otherwise ready. The reason names the
    /// components that cause the result. A driver without components is ready.
    pub fn get(&self) -> Readiness {
        self.assess().readiness
    }

    /// Returns the readiness of the whole driver, and whether restarting the driver may help.
    pub(crate) fn assess(&self) -> Assessment {
        let state = self.0.borrow();
        let mut waiting_reasons = Vec::new();
        let mut broken_reasons = Vec::new();
        for (part, part_state) in &state.parts {
            match part_state.to_readiness() {
                Readiness::Ready => {}
                Readiness::Starting(reason) => waiting_reasons.push(format!("{part}: {reason}")),
                Readiness::Broken(reason) => broken_reasons.push(format!("{part}: {reason}")),
            }
        }
        if !broken_reasons.is_empty() {
            let readiness = Readiness::broken(one_line(&broken_reasons.join("; ")));
            return Assessment { readiness, restart_helps: true };
        }
        if waiting_reasons.is_empty() {
            return Assessment { readiness: Readiness::Ready, restart_helps: false };
        }
        state.assess_waiting(one_line(&waiting_reasons.join("; ")))
    }

    /// Updates the serving status of the `grpc.health.v1` service whenever the readiness changes.
    pub(crate) async fn report_to_grpc_health(self, reporter: HealthReporter) {
        let mut changes = self.0.subscribe();
        loop {
            let status = match self.get() {
                Readiness::Ready => ServingStatus::Serving,
                _ => ServingStatus::NotServing,
            };
            reporter.set_service_status("", status).await;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Calls `callback` once immediately, and again whenever the readiness or the fault of one of
    /// the driver's components changes.
    pub(crate) async fn on_change(&self, mut callback: impl FnMut()) -> ! {
        let mut changes = self.0.subscribe();
        loop {
            callback();
            // `changed` cannot fail, because `self` holds the sender.
            _ = changes.changed().await;
        }
    }

    /// Returns a receiver that is notified when a component is added or removed, or becomes ready,
    /// waiting or broken. A new reason does not count, and neither does the driver's shutdown,
    /// because an ordinary stop is not an outage to report.
    pub(crate) fn transitions(&self) -> watch::Receiver<()> {
        self.0.borrow().transitions.subscribe()
    }

    /// Returns whether any check is still waiting for its first result.
    pub(crate) fn has_unchecked_part(&self) -> bool {
        self.0.borrow().parts.values().any(|part_state| *part_state == PartState::Unchecked)
    }

    /// Returns whether the driver has any component, such as a background check.
    pub(crate) fn has_parts(&self) -> bool {
        !self.0.borrow().parts.is_empty()
    }

    /// Returns whether the driver's startup is over, which means that all its components were ready
    /// after one of them was set or removed. Returns `false` for a driver that has never had a
    /// component, although that driver is ready.
    pub(crate) fn has_started(&self) -> bool {
        self.0.borrow().has_started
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
            has_started: false,
            created_at: Instant::now(),
            startup_timeout: None,
            fail_while_starting: false,
            transitions: watch::Sender::default(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(reason: &str) -> Readiness {
        Readiness::Starting(reason.into())
    }

    fn broken(reason: &str) -> Readiness {
        Readiness::Broken(reason.into())
    }

    #[test]
    fn readiness_of_the_driver_is_that_of_its_least_healthy_components_and_lists_their_error_messages()
     {
        let readiness = ReadinessHandle::default();
        assert_eq!(readiness.get(), Readiness::Ready);
        readiness.set("driver", waiting("reading\nvolumes"));
        assert_eq!(readiness.get(), waiting("driver: reading volumes"));
        readiness.set("array", broken("connection refused"));
        assert_eq!(readiness.get(), broken("array: connection refused"));
        readiness.set("pool", broken("read-only"));
        assert_eq!(readiness.get(), broken("array: connection refused; pool: read-only"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_driver_that_has_never_been_ready_is_reported_as_needing_a_restart_after_the_startup_timeout()
     {
        let readiness = ReadinessHandle::default();
        readiness.set_startup_timeout(Duration::from_secs(120));
        readiness.set("driver", waiting("reading volumes"));
        assert_eq!(readiness.get(), waiting("driver: reading volumes"));
        readiness.set_fail_while_starting();
        let failing = broken("driver: reading volumes");
        assert_eq!(readiness.assess(), Assessment { readiness: failing, restart_helps: false });
        tokio::time::advance(Duration::from_secs(120)).await;
        let too_late = broken("still starting after 2m: driver: reading volumes");
        assert_eq!(readiness.assess(), Assessment { readiness: too_late, restart_helps: true });
        readiness.set("driver", Readiness::Ready);
        readiness.set("driver", waiting("reading volumes"));
        assert_eq!(readiness.get(), waiting("driver: reading volumes"));
    }
}
