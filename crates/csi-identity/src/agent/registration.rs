//! The registration of a driver with the kubelet, as a state machine without I/O.
//!
//! The kubelet watches its `plugins_registry` directory. When a *registration socket* appears
//! there, the kubelet calls GetInfo on that socket to get the driver's name and endpoint. It then
//! calls the driver, and reports on the registration socket whether it has accepted the driver.
//! When the socket disappears, the kubelet deregisters the driver.
//!
//! | state | the state is entered when | the socket |
//! |---|---|---|
//! | `WaitingForPlugin` | the agent starts, or an unregistered driver is unusable | is absent |
//! | `WaitingForKubelet` | the driver becomes usable, or needs a new socket | exists |
//! | `Registered` | the kubelet accepts the driver | exists |
//! | `Refused` | the kubelet refuses the driver | is recreated after a backoff |
//! | `Blocked` | the socket cannot be created | is retried every second |
//!
//! A driver is *usable* if it responds, passes validation, and is ready or has been waited for long
//! enough. It needs a new registration socket if its name or node information changes, if the
//! socket is deleted, or if the kubelet's decision does not arrive.
//!
//! Two rules protect the node. The registration socket of a registered driver stays while the
//! driver restarts, so that the kubelet can still unmount volumes afterwards. And each new
//! registration socket gets the next *socket number* from a counter, so that calls on a removed
//! socket can be recognized and ignored.
//!
//! The [`Registrar`] does the I/O. It passes each [`RegistrationEvent`] to the state machine, and
//! then creates, replaces or removes the socket to match [`RegistrationMachine::wanted_socket`].

mod driver_check;
mod registrar;
mod state_file;

use std::fmt;
use std::time::{Duration, Instant, SystemTime};

use csi_proto::csi::v1::NodeGetInfoResponse;
use serde::{Deserialize, Serialize};

use crate::PluginName;
use crate::text::one_line;

pub(crate) use driver_check::registration_socket_name;
pub(crate) use registrar::Registrar;

/// The delay before the registration is retried after the kubelet's first refusal.
const MIN_REFUSAL_BACKOFF: Duration = Duration::from_millis(500);

/// The maximum delay before the registration is retried after repeated refusals.
const MAX_REFUSAL_BACKOFF: Duration = Duration::from_secs(120);

/// The time between attempts to create the registration socket while the creation fails.
const BLOCKED_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait after GetInfo for the kubelet to accept or refuse the driver. The timeout
/// exceeds the two minutes for which the kubelet waits for the driver.
const DECISION_TIMEOUT: Duration = Duration::from_secs(150);

/// How long the registration waits for a usable driver, before its status reports a problem.
const EXPECT_DRIVER_WITHIN: Duration = Duration::from_secs(30);

/// The state of a driver's registration with the kubelet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "State", rename_all = "snake_case")]
pub enum RegistrationState {
    /// The driver does not respond or is not ready, or Kubernetes would reject its name, node ID or
    /// topology.
    WaitingForPlugin,
    /// The registration socket exists, but no kubelet has accepted the driver yet.
    WaitingForKubelet,
    /// The kubelet has accepted the driver.
    Registered,
    /// The kubelet refused the driver. The registration is retried after a backoff.
    Refused,
    /// The registration socket cannot be created, for example because another registrar uses the
    /// path.
    Blocked,
}

/// The status of a driver's registration with the kubelet, as the logs, `/registrationz`, the
/// metrics and the state file report it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Status", expecting = "struct Status")]
pub struct AgentStatus {
    /// The current state of the registration.
    pub state: RegistrationState,
    /// The reason for the current registration state, as one line. The reason can be empty.
    pub reason: String,
    /// Whether the current registration state needs an administrator's attention.
    pub problem: bool,
    /// The time at which the registration entered the current state.
    #[serde(with = "state_file::rfc3339")]
    pub since: SystemTime,
    /// The name of the driver, or `None` until the first attempt to create the driver's
    /// registration socket.
    pub driver: Option<String>,
}

impl RegistrationState {
    /// All registration states, in the order in which a registration usually reaches them.
    pub const ALL: [Self; 5] = [
        Self::WaitingForPlugin,
        Self::WaitingForKubelet,
        Self::Registered,
        Self::Refused,
        Self::Blocked,
    ];

    /// Returns the name of the state in logs, metrics and JSON, such as `waiting_for_plugin`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::WaitingForPlugin => "waiting_for_plugin",
            Self::WaitingForKubelet => "waiting_for_kubelet",
            Self::Registered => "registered",
            Self::Refused => "refused",
            Self::Blocked => "blocked",
        }
    }
}

impl fmt::Display for RegistrationState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Display for AgentStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.reason {
            "" => self.state.fmt(f),
            reason => write!(f, "{}: {reason}", self.state),
        }
    }
}

impl AgentStatus {
    /// Logs the registration status, as a warning if the status is a problem.
    fn log(&self) {
        let message = match self.state {
            RegistrationState::WaitingForPlugin => "waiting for driver",
            RegistrationState::WaitingForKubelet => "waiting for kubelet",
            RegistrationState::Registered if self.problem => "registered driver is not available",
            RegistrationState::Registered => "driver registered",
            RegistrationState::Refused => "kubelet refused the driver",
            RegistrationState::Blocked => "cannot create the registration socket",
        };
        let driver = self.driver.as_deref();
        let reason = if self.reason.is_empty() { None } else { Some(self.reason.as_str()) };
        if self.problem {
            tracing::warn!(driver, reason, "{message}");
        } else {
            tracing::info!(driver, reason, "{message}");
        }
    }
}

/// The name and the node information that the kubelet stores when it registers a driver.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DriverDetails {
    pub(crate) name: PluginName,
    /// The driver's NodeGetInfo response, or `None` if the registration does not depend on it,
    /// for example because the call was slow.
    pub(crate) node: Option<NodeGetInfoResponse>,
}

impl DriverDetails {
    /// Returns whether `self` and `other` describe drivers with different names or different node
    /// information. Missing node information does not count as a difference.
    fn contradicts(&self, other: &Self) -> bool {
        if self.name != other.name {
            return true;
        }
        match (&self.node, &other.node) {
            (Some(node), Some(other_node)) => node != other_node,
            _ => false,
        }
    }
}

/// The reason why a driver cannot be registered with the kubelet at the moment.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(crate) enum DriverError {
    /// The driver does not respond.
    #[error("{0}")]
    Down(String),
    /// The driver responds, but returns `ready: false` or an error.
    #[error("{0}")]
    NotReady(String),
    /// The kubelet or the API server would reject the driver's responses.
    #[error("{0}")]
    Invalid(String),
}

/// An input of the registration's state machine.
#[derive(Debug)]
pub(crate) enum RegistrationEvent {
    /// The registrar has called the driver. The event holds the driver's name and node information,
    /// or the reason why the driver cannot be registered.
    Driver(Result<DriverDetails, DriverError>),
    /// The kubelet has made a call on a registration socket. The `u64` is the sequence number of
    /// that socket, which tells the current socket apart from removed sockets.
    Kubelet(u64, KubeletCall),
    /// The registrar has created the registration socket.
    SocketCreated,
    /// Another process has deleted the registration socket, or the socket's server has failed.
    SocketDeleted,
    /// The registrar could not create the registration socket, for this reason.
    SocketBlocked(String),
    /// The deadline from [`RegistrationMachine::timer_deadline`] has passed.
    Timeout,
}

/// A call of the kubelet on the registration socket.
#[derive(Debug)]
pub(crate) enum KubeletCall {
    /// The kubelet requests the driver's name and endpoint, which starts a registration.
    GetInfo,
    /// The kubelet reports that it has registered the driver.
    Accepted,
    /// The kubelet reports that it has refused the driver, for this reason.
    Refused(String),
}

/// The state machine of a driver's registration. It decides which registration socket should exist,
/// and performs no I/O.
#[derive(Debug)]
pub(crate) struct RegistrationMachine {
    status: AgentStatus,
    /// The driver's name and node information from the latest calls to the driver, or the reason
    /// why the driver cannot be registered.
    driver: Result<DriverDetails, DriverError>,
    /// The driver's name and node information for which the latest registration socket was
    /// requested, or `None` before the first socket. If these values change, the driver must be
    /// registered again.
    offered: Option<DriverDetails>,
    /// Whether a registration socket should exist now.
    wants_socket: bool,
    /// A counter that grows by one for each new registration socket. Its value identifies the
    /// current socket, so that calls on removed sockets can be ignored.
    socket_number: u64,
    /// The running timer. At most one timer runs at a time.
    timer: Option<Timer>,
    /// The delay before the next attempt if the kubelet refuses the driver.
    refusal_backoff: Duration,
    /// How long the kubelet may take to call a new registration socket before the registration
    /// status reports a problem.
    expect_kubelet_within: Duration,
    /// The directory that the kubelet must watch to find the registration socket. The path is used
    /// only in messages.
    watched_directory: String,
}

/// The registration socket that should exist according to the state machine.
pub(crate) struct WantedSocket<'a> {
    /// The sequence number of the registration socket, which grows by one for each new socket. A
    /// new number means that the existing socket must be replaced.
    pub(crate) number: u64,
    /// The driver name that the kubelet gets from GetInfo on this registration socket.
    pub(crate) driver_name: &'a PluginName,
}

/// A running timer of the registration's state machine.
#[derive(Clone, Copy, Debug)]
struct Timer {
    kind: TimerKind,
    deadline: Instant,
}

/// The event that a timer of the registration waits for.
#[derive(Clone, Copy, Debug, PartialEq)]
enum TimerKind {
    /// A timer for the driver to become usable. If the timer expires, the registration status
    /// reports a problem.
    Driver,
    /// A timer for the kubelet's first call on a new registration socket. If the timer expires, the
    /// registration status reports a problem.
    FirstCall,
    /// A timer for the kubelet's decision to accept or refuse the driver. If the timer expires, the
    /// registration socket is recreated.
    Decision,
    /// A timer for the backoff after a failed registration. When the timer expires, a new
    /// registration socket is created.
    Retry,
}

impl RegistrationMachine {
    pub(crate) fn new(
        expect_kubelet_within: Duration,
        watched_directory: String,
        now: Instant,
    ) -> Self {
        let reason = "driver has not answered yet".to_owned();
        Self {
            status: AgentStatus {
                state: RegistrationState::WaitingForPlugin,
                reason: reason.clone(),
                problem: false,
                since: SystemTime::now(),
                driver: None,
            },
            driver: Err(DriverError::Down(reason)),
            offered: None,
            wants_socket: false,
            socket_number: 0,
            timer: Some(Timer { kind: TimerKind::Driver, deadline: now + EXPECT_DRIVER_WITHIN }),
            refusal_backoff: MIN_REFUSAL_BACKOFF,
            expect_kubelet_within,
            watched_directory,
        }
    }

    pub(crate) fn status(&self) -> &AgentStatus {
        &self.status
    }

    /// Returns the registration socket that should exist now, or `None` if no socket should exist.
    pub(crate) fn wanted_socket(&self) -> Option<WantedSocket<'_>> {
        if !self.wants_socket {
            return None;
        }
        let offered = self.offered.as_ref()?;
        Some(WantedSocket { number: self.socket_number, driver_name: &offered.name })
    }

    /// Returns the time at which the state machine needs a [`RegistrationEvent::Timeout`], or
    /// `None` if no timer is running.
    pub(crate) fn timer_deadline(&self) -> Option<Instant> {
        self.timer.map(|timer| timer.deadline)
    }

    /// Applies an event that has happened at `now` to the registration's state machine. This may
    /// change the status, the timer, and which registration socket should exist.
    pub(crate) fn handle(&mut self, event: RegistrationEvent, now: Instant) {
        match event {
            RegistrationEvent::Driver(driver) => self.handle_driver(driver, now),
            RegistrationEvent::Kubelet(socket_number, call) => {
                // A call on a removed socket is ignored, because the kubelet deregisters the driver
                // when it notices the removal.
                if self.wants_socket && socket_number == self.socket_number {
                    self.handle_kubelet(call, now);
                }
            }
            RegistrationEvent::SocketCreated => {
                if self.status.state == RegistrationState::Blocked {
                    self.wait_for_kubelet(now);
                }
            }
            RegistrationEvent::SocketDeleted => self.restart_registration(now),
            RegistrationEvent::SocketBlocked(reason) => {
                self.wants_socket = false;
                self.set_status(RegistrationState::Blocked, &reason, true);
                self.set_timer(TimerKind::Retry, BLOCKED_RETRY_INTERVAL, now);
            }
            RegistrationEvent::Timeout => {
                if let Some(timer) = self.timer.take_if(|timer| timer.deadline <= now) {
                    self.handle_timer(timer.kind, now);
                }
            }
        }
    }

    /// Updates the registration after the driver has returned its name and node information, or has
    /// turned out to be down, not ready or invalid.
    fn handle_driver(&mut self, driver: Result<DriverDetails, DriverError>, now: Instant) {
        let needs_new_registration = match (&driver, &mut self.offered) {
            (Ok(details), Some(offered)) if !details.contradicts(offered) => {
                // Keep node information that arrives late, so that a later change is detected.
                if offered.node.is_none() {
                    offered.node = details.node.clone();
                }
                false
            }
            (Ok(_), _) => true,
            (Err(_), _) => false,
        };
        self.driver = driver;
        if needs_new_registration {
            self.refusal_backoff = MIN_REFUSAL_BACKOFF;
            self.restart_registration(now);
            return;
        }
        match (self.status.state, &self.driver) {
            // A registered driver keeps its socket while the driver restarts. Without the socket,
            // the kubelet would deregister the driver and could not unmount its volumes.
            (RegistrationState::Registered, Ok(_)) => {
                self.set_status(RegistrationState::Registered, "", false);
            }
            (RegistrationState::Registered, Err(error)) => {
                let reason = error.to_string();
                self.set_status(RegistrationState::Registered, &reason, true);
            }
            (RegistrationState::WaitingForPlugin, _) | (_, Err(_)) => {
                self.restart_registration(now);
            }
            (_, Ok(_)) => {}
        }
    }

    /// Handles a call of the kubelet on the current registration socket.
    fn handle_kubelet(&mut self, call: KubeletCall, now: Instant) {
        match call {
            KubeletCall::GetInfo => match self.status.state {
                // A restarted kubelet registers the driver again. While the driver is down, the
                // kubelet would fail and double its backoff, up to two minutes. So the socket is
                // removed until the driver is back.
                RegistrationState::Registered
                    if matches!(self.driver, Err(DriverError::Down(_))) =>
                {
                    self.restart_registration(now);
                }
                RegistrationState::WaitingForKubelet => {
                    let reason = "kubelet called; waiting for its decision";
                    self.set_status(RegistrationState::WaitingForKubelet, reason, false);
                    self.set_timer(TimerKind::Decision, DECISION_TIMEOUT, now);
                }
                RegistrationState::Refused => {
                    self.set_timer(TimerKind::Decision, DECISION_TIMEOUT, now);
                }
                _ => {}
            },
            KubeletCall::Accepted => {
                self.refusal_backoff = MIN_REFUSAL_BACKOFF;
                self.timer = None;
                self.set_status(RegistrationState::Registered, "", false);
            }
            KubeletCall::Refused(reason) => {
                // The socket must be replaced, because kubelets before 1.36 never retry a socket.
                self.wants_socket = false;
                self.set_status(RegistrationState::Refused, &reason, true);
                self.set_timer(TimerKind::Retry, self.refusal_backoff, now);
                self.refusal_backoff = (self.refusal_backoff * 2).min(MAX_REFUSAL_BACKOFF);
            }
        }
    }

    /// Handles a timer that has expired.
    fn handle_timer(&mut self, timer: TimerKind, now: Instant) {
        match timer {
            TimerKind::Driver => self.status.problem = true,
            TimerKind::FirstCall => {
                let reason = format!(
                    "no kubelet connected within {}; check that its --root-dir makes it watch {}. \
                     After failed registrations, the kubelet may also ignore this socket path for \
                     up to 2m 2s",
                    humantime::format_duration(self.expect_kubelet_within),
                    self.watched_directory,
                );
                self.set_status(RegistrationState::WaitingForKubelet, &reason, true);
            }
            TimerKind::Decision => self.restart_registration(now),
            // The state stays `Blocked` until the socket exists, or `Refused` until the kubelet has
            // decided again.
            TimerKind::Retry => self.request_new_socket(),
        }
    }

    /// Starts the registration with the kubelet again, on a new registration socket. If the driver
    /// is down, not ready or invalid, the socket is only removed, until the driver recovers.
    fn restart_registration(&mut self, now: Instant) {
        match &self.driver {
            Ok(_) => {
                self.request_new_socket();
                self.wait_for_kubelet(now);
            }
            Err(error) => {
                let reason = error.to_string();
                let is_invalid = matches!(error, DriverError::Invalid(_));
                if self.status.state != RegistrationState::WaitingForPlugin {
                    self.set_timer(TimerKind::Driver, EXPECT_DRIVER_WITHIN, now);
                }
                let is_overdue = self.timer.is_none();
                let problem = is_invalid || is_overdue;
                self.wants_socket = false;
                self.set_status(RegistrationState::WaitingForPlugin, &reason, problem);
            }
        }
    }

    /// Marks that a new registration socket must be created, so that the kubelet registers the
    /// driver. Does nothing while the driver is down, not ready or invalid.
    fn request_new_socket(&mut self) {
        if let Ok(driver) = &self.driver {
            self.status.driver = Some(driver.name.to_string());
            self.offered = Some(driver.clone());
            self.wants_socket = true;
            self.socket_number += 1;
        }
    }

    /// Enters the state `WaitingForKubelet`, and starts the timer for the kubelet's first call.
    fn wait_for_kubelet(&mut self, now: Instant) {
        let reason = "no kubelet has called yet; after failed registrations, its backoff lasts up \
                      to 2m 2s";
        self.set_status(RegistrationState::WaitingForKubelet, reason, false);
        self.set_timer(TimerKind::FirstCall, self.expect_kubelet_within, now);
    }

    /// Starts a timer that expires `delay` after `now`, and cancels the previous timer. If the
    /// deadline would overflow `Instant`, no timer runs.
    fn set_timer(&mut self, kind: TimerKind, delay: Duration, now: Instant) {
        self.timer = now.checked_add(delay).map(|deadline| Timer { kind, deadline });
    }

    /// Sets the registration status. The time `since` is updated only if the state changes.
    fn set_status(&mut self, state: RegistrationState, reason: &str, problem: bool) {
        if state != self.status.state {
            self.status.since = SystemTime::now();
        }
        self.status.state = state;
        // A reason from the driver or the kubelet can be long, or have several lines.
        self.status.reason = one_line(reason);
        self.status.problem = problem;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A registration state machine with a simulated clock.
    struct Simulation {
        registration: RegistrationMachine,
        now: Instant,
    }

    impl Simulation {
        /// Creates a state machine, and passes these events to it.
        fn new(events: impl IntoIterator<Item = RegistrationEvent>) -> Self {
            let expect_kubelet_within = Duration::from_secs(30);
            let directory = "/var/lib/kubelet/plugins_registry".to_owned();
            let now = Instant::now();
            let registration = RegistrationMachine::new(expect_kubelet_within, directory, now);
            let mut simulation = Self { registration, now };
            for event in events {
                simulation.handle(event);
            }
            simulation
        }

        fn handle(&mut self, event: RegistrationEvent) {
            self.registration.handle(event, self.now);
        }

        /// Advances the clock until the running timer expires, and returns the time that has
        /// passed.
        fn advance_to_timer(&mut self) -> Duration {
            let deadline = self.registration.timer_deadline().unwrap();
            let waited = deadline - self.now;
            self.now = deadline;
            self.handle(RegistrationEvent::Timeout);
            waited
        }

        fn reason(&self) -> &str {
            &self.registration.status().reason
        }

        /// Returns the registration state, and the sequence number (1, 2, ...) of the registration
        /// socket that should exist, or `None` if no socket should exist.
        fn state(&self) -> (RegistrationState, Option<u64>) {
            let socket = self.registration.wanted_socket().map(|socket| socket.number);
            (self.registration.status().state, socket)
        }
    }

    /// Passes `events` to a new state machine. Returns the resulting state, and the sequence number
    /// (1, 2, ...) of the registration socket that should exist, or `None` if no socket should
    /// exist.
    fn state_after(
        events: impl IntoIterator<Item = RegistrationEvent>,
    ) -> (RegistrationState, Option<u64>) {
        Simulation::new(events).state()
    }

    fn driver_up_on_node(node_id: &str) -> RegistrationEvent {
        let node = NodeGetInfoResponse { node_id: node_id.into(), ..Default::default() };
        let name = "disk.acme.io".parse().unwrap();
        RegistrationEvent::Driver(Ok(DriverDetails { name, node: Some(node) }))
    }

    fn driver_up() -> RegistrationEvent {
        driver_up_on_node("node-1")
    }

    fn driver_down() -> RegistrationEvent {
        RegistrationEvent::Driver(Err(DriverError::Down("connection refused".into())))
    }

    fn driver_not_ready() -> RegistrationEvent {
        RegistrationEvent::Driver(Err(DriverError::NotReady("reading volumes".into())))
    }

    fn get_info(socket: u64) -> RegistrationEvent {
        RegistrationEvent::Kubelet(socket, KubeletCall::GetInfo)
    }

    fn accepted(socket: u64) -> RegistrationEvent {
        RegistrationEvent::Kubelet(socket, KubeletCall::Accepted)
    }

    fn refused(socket: u64) -> RegistrationEvent {
        RegistrationEvent::Kubelet(socket, KubeletCall::Refused("node ID\n  too long".into()))
    }

    fn blocked() -> RegistrationEvent {
        RegistrationEvent::SocketBlocked("in use".into())
    }

    #[test]
    fn until_the_kubelet_accepts_a_driver_its_registration_socket_exists_only_while_it_is_ready() {
        assert_eq!(state_after([]), (RegistrationState::WaitingForPlugin, None));
        assert_eq!(state_after([driver_up()]), (RegistrationState::WaitingForKubelet, Some(1)));
        assert_eq!(
            state_after([driver_up(), get_info(1)]),
            (RegistrationState::WaitingForKubelet, Some(1))
        );
        for unusable in [driver_down(), driver_not_ready()] {
            assert_eq!(
                state_after([driver_up(), unusable]),
                (RegistrationState::WaitingForPlugin, None)
            );
        }
        assert_eq!(
            state_after([driver_up(), refused(1), driver_down()]),
            (RegistrationState::WaitingForPlugin, None)
        );
        assert_eq!(
            state_after([driver_up(), blocked(), driver_down()]),
            (RegistrationState::WaitingForPlugin, None)
        );
    }

    #[test]
    fn registration_socket_is_kept_while_an_already_registered_driver_restarts() {
        let mut simulation = Simulation::new([driver_up(), accepted(1), driver_down()]);
        assert_eq!(simulation.state(), (RegistrationState::Registered, Some(1)));
        assert_eq!(simulation.reason(), "connection refused");
        simulation.handle(driver_up());
        assert_eq!(
            (simulation.state(), simulation.reason()),
            ((RegistrationState::Registered, Some(1)), "")
        );
    }

    #[test]
    fn a_changed_node_id_recreates_the_registration_socket_so_that_the_kubelet_registers_again() {
        let expected = (RegistrationState::WaitingForKubelet, Some(2));
        assert_eq!(state_after([driver_up(), accepted(1), driver_up_on_node("node-2")]), expected);
        assert_eq!(state_after([driver_up(), refused(1), driver_up_on_node("node-2")]), expected);
    }

    #[test]
    fn node_get_info_response_that_arrives_after_registration_does_not_restart_the_registration() {
        let details = DriverDetails { name: "disk.acme.io".parse().unwrap(), node: None };
        let up_without_node_info = || RegistrationEvent::Driver(Ok(details.clone()));
        let mut simulation = Simulation::new([
            up_without_node_info(),
            accepted(1),
            driver_up(),
            driver_down(),
            up_without_node_info(),
        ]);
        assert_eq!(simulation.state(), (RegistrationState::Registered, Some(1)));
        simulation.handle(driver_up_on_node("node-2"));
        assert_eq!(simulation.state(), (RegistrationState::WaitingForKubelet, Some(2)));
    }

    #[test]
    fn success_notification_from_the_kubelet_on_an_already_removed_registration_socket_is_ignored()
    {
        let replaced = [driver_up(), driver_up_on_node("node-2"), accepted(1)];
        assert_eq!(state_after(replaced), (RegistrationState::WaitingForKubelet, Some(2)));
        let removed = [driver_up(), get_info(1), driver_down(), accepted(1)];
        assert_eq!(state_after(removed), (RegistrationState::WaitingForPlugin, None));
    }

    #[test]
    fn after_a_kubelet_restart_the_registration_socket_is_removed_only_if_the_driver_is_down() {
        assert_eq!(
            state_after([driver_up(), accepted(1), get_info(1)]),
            (RegistrationState::Registered, Some(1))
        );
        let mut simulation =
            Simulation::new([driver_up(), accepted(1), driver_down(), get_info(1)]);
        assert_eq!(simulation.state(), (RegistrationState::WaitingForPlugin, None));
        simulation.handle(driver_up());
        assert_eq!(simulation.state(), (RegistrationState::WaitingForKubelet, Some(2)));
        // A driver that responds keeps its socket, because it can unmount volumes even if it is not
        // ready.
        assert_eq!(
            state_after([driver_up(), accepted(1), driver_not_ready(), get_info(1)]),
            (RegistrationState::Registered, Some(1))
        );
    }

    #[test]
    fn registration_state_machine_requests_a_new_socket_when_the_registration_socket_is_deleted() {
        let expected = (RegistrationState::WaitingForKubelet, Some(2));
        assert_eq!(
            state_after([driver_up(), accepted(1), RegistrationEvent::SocketDeleted]),
            expected
        );
    }

    #[test]
    fn registration_is_retried_with_exponential_backoff_after_the_kubelet_refuses_the_driver() {
        let mut simulation = Simulation::new([driver_up()]);
        for (socket, backoff_millis) in [(1, 500), (2, 1000), (3, 2000)] {
            simulation.handle(refused(socket));
            assert_eq!(simulation.state(), (RegistrationState::Refused, None));
            assert_eq!(simulation.advance_to_timer(), Duration::from_millis(backoff_millis));
            assert_eq!(simulation.state(), (RegistrationState::Refused, Some(socket + 1)));
            assert_eq!(simulation.reason(), "node ID too long");
        }
        simulation.handle(accepted(4));
        assert_eq!(simulation.state(), (RegistrationState::Registered, Some(4)));
    }

    #[test]
    fn a_retry_after_a_refusal_gets_a_new_socket_if_the_kubelet_never_decides() {
        let mut simulation = Simulation::new([driver_up(), refused(1)]);
        simulation.advance_to_timer();
        simulation.handle(get_info(2));
        assert_eq!(simulation.advance_to_timer(), DECISION_TIMEOUT);
        assert_eq!(simulation.state(), (RegistrationState::WaitingForKubelet, Some(3)));
    }

    #[test]
    fn failed_creation_of_the_registration_socket_is_retried_every_second() {
        let mut simulation = Simulation::new([driver_up(), blocked()]);
        for socket in 2..5 {
            assert_eq!(simulation.state(), (RegistrationState::Blocked, None));
            assert_eq!(simulation.advance_to_timer(), Duration::from_secs(1));
            assert_eq!(simulation.state(), (RegistrationState::Blocked, Some(socket)));
            simulation.handle(blocked());
        }
        simulation.advance_to_timer();
        simulation.handle(RegistrationEvent::SocketCreated);
        assert_eq!(simulation.state(), (RegistrationState::WaitingForKubelet, Some(5)));
    }

    #[test]
    fn each_wait_for_the_driver_becomes_a_problem_after_30_seconds() {
        for events in [vec![], vec![driver_up(), driver_down()]] {
            let mut simulation = Simulation::new(events);
            simulation.now += Duration::from_secs(20);
            simulation.handle(driver_down());
            assert!(!simulation.registration.status().problem);
            assert_eq!(simulation.advance_to_timer(), Duration::from_secs(10));
            assert!(simulation.registration.status().problem);
            assert_eq!(simulation.reason(), "connection refused");
            simulation.handle(driver_not_ready());
            assert!(simulation.registration.status().problem);
            simulation.handle(driver_up());
            assert!(!simulation.registration.status().problem);
        }
    }

    #[test]
    fn registration_status_reports_a_problem_if_no_kubelet_connects_within_the_timeout() {
        let mut simulation = Simulation::new([driver_up()]);
        assert_eq!(simulation.advance_to_timer(), Duration::from_secs(30));
        assert!(simulation.registration.status().problem);
        assert_eq!(
            simulation.reason(),
            "no kubelet connected within 30s; check that its --root-dir makes it watch \
             /var/lib/kubelet/plugins_registry. After failed registrations, the kubelet may also \
             ignore this socket path for up to 2m 2s"
        );
        simulation.handle(get_info(1));
        assert!(!simulation.registration.status().problem);
        // The kubelet's decision never arrives, so the socket is replaced.
        simulation.advance_to_timer();
        assert_eq!(simulation.state(), (RegistrationState::WaitingForKubelet, Some(2)));
    }
}
