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
//! A driver needs a new socket if its name or node information changes, if the socket is deleted,
//! or if the kubelet's decision does not arrive.
//!
//! Two rules protect the node. A registered driver keeps its socket while the driver restarts, so
//! that the kubelet can still unmount volumes afterwards. And each socket has a new number, so that
//! calls on a removed socket are ignored.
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

/// The state of a driver's registration with the kubelet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "State", rename_all = "snake_case")]
pub enum RegistrationState {
    /// The driver does not respond or is not ready, or Kubernetes would reject it.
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
    /// The reason for the state, as one line. The reason can be empty.
    pub reason: String,
    /// Whether the state needs an administrator's attention.
    pub problem: bool,
    /// The time at which the registration entered the current state.
    #[serde(with = "state_file::rfc3339")]
    pub since: SystemTime,
    /// The name of the driver, or `None` until the driver has been offered to the kubelet.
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
        let reason = Some(&*self.reason).filter(|reason| !reason.is_empty());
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
    /// The driver's NodeGetInfo response, or `None` if that call was too slow to wait for.
    pub(crate) node: Option<NodeGetInfoResponse>,
}

impl DriverDetails {
    /// Returns whether the two values have different names or different node information. Missing
    /// node information does not count as a difference.
    fn contradicts(&self, other: &Self) -> bool {
        let nodes = self.node.as_ref().zip(other.node.as_ref());
        self.name != other.name || nodes.is_some_and(|(own, other)| own != other)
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
    /// A check of the driver has returned the driver's details, or the reason why the driver cannot
    /// be registered.
    Driver(Result<DriverDetails, DriverError>),
    /// The kubelet has made a call on the registration socket with this number.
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
    plugin: Result<DriverDetails, DriverError>,
    /// The driver's details that the latest registration socket offers to the kubelet.
    offered: Option<DriverDetails>,
    has_socket: bool,
    /// The number of the latest registration socket. Each new socket gets the next number.
    socket_number: u64,
    timer: Option<(TimerKind, Instant)>,
    pause: Duration,
    /// How long the kubelet may take to call a new socket before the status reports a problem.
    expect_kubelet_within: Duration,
    /// The directory that the kubelet must watch to find the socket. It is used only in messages.
    watched_directory: String,
}

/// The event that a timer of the registration waits for.
#[derive(Clone, Copy, Debug, PartialEq)]
enum TimerKind {
    /// The timer waits for the kubelet's first call on a new socket, and then reports a problem.
    FirstCall,
    /// The timer waits for the kubelet to accept or refuse the driver, and then replaces the
    /// socket.
    Decision,
    /// The timer waits for the end of a backoff, and then requests a new socket.
    Retry,
}

impl RegistrationMachine {
    pub(crate) fn new(expect_kubelet_within: Duration, watched_directory: String) -> Self {
        let reason = "driver has not answered yet".to_owned();
        Self {
            status: AgentStatus {
                state: RegistrationState::WaitingForPlugin,
                reason: reason.clone(),
                problem: false,
                since: SystemTime::now(),
                driver: None,
            },
            plugin: Err(DriverError::Down(reason)),
            offered: None,
            has_socket: false,
            socket_number: 0,
            timer: None,
            pause: MIN_REFUSAL_BACKOFF,
            expect_kubelet_within,
            watched_directory,
        }
    }

    pub(crate) fn status(&self) -> &AgentStatus {
        &self.status
    }

    /// The socket that should exist: its number, and what it tells the kubelet. A new number
    /// means a new socket.
    pub(crate) fn wanted_socket(&self) -> Option<(u64, &DriverDetails)> {
        self.offered.as_ref().filter(|_| self.has_socket).map(|it| (self.socket_number, it))
    }

    /// Returns the time at which the state machine needs a [`RegistrationEvent::Timeout`], or
    /// `None` if no timer is running.
    pub(crate) fn timer_deadline(&self) -> Option<Instant> {
        self.timer.map(|(_, at)| at)
    }

    /// Updates the status, the wanted socket and the timer for an event that has happened at `now`.
    pub(crate) fn handle(&mut self, event: RegistrationEvent, now: Instant) {
        match event {
            RegistrationEvent::Driver(plugin) => self.handle_driver(plugin, now),
            RegistrationEvent::Kubelet(number, call)
                if self.has_socket && number == self.socket_number =>
            {
                self.handle_kubelet(call, now);
            }
            // It is about a socket that was removed, so the kubelet forgets the plugin.
            RegistrationEvent::Kubelet(..) => {}
            RegistrationEvent::SocketCreated if self.status.state == RegistrationState::Blocked => {
                self.expect_kubelet(now);
            }
            RegistrationEvent::SocketCreated => {}
            RegistrationEvent::SocketDeleted => self.start_over(now),
            RegistrationEvent::SocketBlocked(reason) => {
                self.has_socket = false;
                self.enter(RegistrationState::Blocked, &reason, true);
                self.set_timer(TimerKind::Retry, BLOCKED_RETRY_INTERVAL, now);
            }
            RegistrationEvent::Timeout => {
                if let Some((timer, _)) = self.timer.take_if(|(_, at)| *at <= now) {
                    self.handle_timer(timer, now);
                }
            }
        }
    }

    fn handle_driver(&mut self, plugin: Result<DriverDetails, DriverError>, now: Instant) {
        let changed = match (&plugin, &mut self.offered) {
            (Ok(new), Some(offered)) if !new.contradicts(offered) => {
                offered.node = offered.node.take().or(new.node.clone());
                false
            }
            _ => plugin.is_ok(),
        };
        self.plugin = plugin;
        match (self.status.state, &self.plugin) {
            _ if changed => {
                self.pause = MIN_REFUSAL_BACKOFF;
                self.start_over(now);
            }
            // A registered driver keeps its socket while the driver restarts. Without the socket,
            // the kubelet would deregister the driver and could not unmount its volumes.
            (RegistrationState::Registered, Ok(_)) => {
                self.enter(RegistrationState::Registered, "", false);
            }
            (RegistrationState::Registered, Err(error)) => {
                let reason = error.to_string();
                self.enter(RegistrationState::Registered, &reason, true);
            }
            (RegistrationState::WaitingForPlugin, _) | (_, Err(_)) => self.start_over(now),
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
                    if matches!(self.plugin, Err(DriverError::Down(_))) =>
                {
                    self.start_over(now);
                }
                RegistrationState::WaitingForKubelet => {
                    let reason = "kubelet called; waiting for its decision";
                    self.enter(RegistrationState::WaitingForKubelet, reason, false);
                    self.set_timer(TimerKind::Decision, DECISION_TIMEOUT, now);
                }
                RegistrationState::Refused => {
                    self.set_timer(TimerKind::Decision, DECISION_TIMEOUT, now);
                }
                _ => {}
            },
            KubeletCall::Accepted => {
                self.pause = MIN_REFUSAL_BACKOFF;
                self.timer = None;
                self.enter(RegistrationState::Registered, "", false);
            }
            KubeletCall::Refused(reason) => {
                // Kubelets before 1.36 never try the same socket again.
                self.has_socket = false;
                self.enter(RegistrationState::Refused, &reason, true);
                self.set_timer(TimerKind::Retry, self.pause, now);
                self.pause = (self.pause * 2).min(MAX_REFUSAL_BACKOFF);
            }
        }
    }

    /// Handles a timer that has expired.
    fn handle_timer(&mut self, timer: TimerKind, now: Instant) {
        match timer {
            TimerKind::FirstCall => {
                let reason = format!(
                    "no kubelet connected within {}; check that its --root-dir makes it watch {}. \
                     After failed registrations, the kubelet may also ignore this socket path for \
                     up to 2m 2s",
                    humantime::format_duration(self.expect_kubelet_within),
                    self.watched_directory,
                );
                self.enter(RegistrationState::WaitingForKubelet, &reason, true);
            }
            TimerKind::Decision => self.start_over(now),
            // The state stays `Blocked` until the socket exists, or `Refused` until the kubelet has
            // decided again.
            TimerKind::Retry => self.request_new_socket(),
        }
    }

    /// Offers the driver on a new socket, or waits for it.
    fn start_over(&mut self, now: Instant) {
        match &self.plugin {
            Ok(_) => {
                self.request_new_socket();
                self.expect_kubelet(now);
            }
            Err(error) => {
                let (reason, problem) =
                    (error.to_string(), matches!(error, DriverError::Invalid(_)));
                self.has_socket = false;
                self.timer = None;
                self.enter(RegistrationState::WaitingForPlugin, &reason, problem);
            }
        }
    }

    /// Requests a new registration socket that offers the driver to the kubelet. Does nothing if
    /// the driver is unusable.
    fn request_new_socket(&mut self) {
        if let Ok(plugin) = &self.plugin {
            self.status.driver = Some(plugin.name.to_string());
            self.offered = Some(plugin.clone());
            self.has_socket = true;
            self.socket_number += 1;
        }
    }

    fn expect_kubelet(&mut self, now: Instant) {
        let reason = "no kubelet has called yet; after failed registrations, its backoff lasts up \
                      to 2m 2s";
        self.enter(RegistrationState::WaitingForKubelet, reason, false);
        self.set_timer(TimerKind::FirstCall, self.expect_kubelet_within, now);
    }

    fn set_timer(&mut self, timer: TimerKind, after: Duration, now: Instant) {
        self.timer = now.checked_add(after).map(|at| (timer, at));
    }

    fn enter(&mut self, state: RegistrationState, reason: &str, problem: bool) {
        if state != self.status.state {
            self.status.since = SystemTime::now();
        }
        // Reasons come from the plugin or the kubelet, and can be long.
        self.status =
            AgentStatus { state, reason: one_line(reason), problem, ..self.status.clone() };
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
            let registration = RegistrationMachine::new(expect_kubelet_within, directory);
            let mut run = Self { registration, now: Instant::now() };
            events.into_iter().for_each(|event| run.handle(event));
            run
        }

        fn handle(&mut self, event: RegistrationEvent) {
            self.registration.handle(event, self.now);
        }

        /// Advances the clock until the running timer expires, and returns the time that has
        /// passed.
        fn advance_to_timer(&mut self) -> Duration {
            let at = self.registration.timer_deadline().unwrap();
            let waited = at - self.now;
            self.now = at;
            self.handle(RegistrationEvent::Timeout);
            waited
        }

        fn reason(&self) -> &str {
            &self.registration.status().reason
        }

        /// Returns the registration state and the number of the wanted socket.
        fn state(&self) -> (RegistrationState, Option<u64>) {
            let socket = self.registration.wanted_socket().map(|(number, _)| number);
            (self.registration.status().state, socket)
        }
    }

    /// Returns the registration state and the number of the wanted socket after these events.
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
    fn before_registration_the_socket_exists_only_while_the_driver_is_ready() {
        assert_eq!(state_after([]), (RegistrationState::WaitingForPlugin, None));
        assert_eq!(state_after([driver_up()]), (RegistrationState::WaitingForKubelet, Some(1)));
        assert_eq!(
            state_after([driver_up(), get_info(1)]),
            (RegistrationState::WaitingForKubelet, Some(1))
        );
        for gone in [driver_down(), driver_not_ready()] {
            assert_eq!(
                state_after([driver_up(), gone]),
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
    fn a_registered_driver_keeps_its_socket_while_it_restarts() {
        let mut run = Simulation::new([driver_up(), accepted(1), driver_down()]);
        assert_eq!(run.state(), (RegistrationState::Registered, Some(1)));
        assert_eq!(run.reason(), "connection refused");
        run.handle(driver_up());
        assert_eq!((run.state(), run.reason()), ((RegistrationState::Registered, Some(1)), ""));
    }

    #[test]
    fn a_driver_with_a_new_node_id_is_registered_again_on_a_new_socket() {
        let expected = (RegistrationState::WaitingForKubelet, Some(2));
        assert_eq!(state_after([driver_up(), accepted(1), driver_up_on_node("node-2")]), expected);
        assert_eq!(state_after([driver_up(), refused(1), driver_up_on_node("node-2")]), expected);
    }

    #[test]
    fn a_late_node_get_info_response_does_not_cause_a_new_registration() {
        let details = DriverDetails { name: "disk.acme.io".parse().unwrap(), node: None };
        let slow = || RegistrationEvent::Driver(Ok(details.clone()));
        let mut run = Simulation::new([slow(), accepted(1), driver_up(), driver_down(), slow()]);
        assert_eq!(run.state(), (RegistrationState::Registered, Some(1)));
        run.handle(driver_up_on_node("node-2"));
        assert_eq!(run.state(), (RegistrationState::WaitingForKubelet, Some(2)));
    }

    #[test]
    fn an_acceptance_by_the_kubelet_on_a_removed_socket_is_ignored() {
        let replaced = [driver_up(), driver_up_on_node("node-2"), accepted(1)];
        assert_eq!(state_after(replaced), (RegistrationState::WaitingForKubelet, Some(2)));
        let removed = [driver_up(), get_info(1), driver_down(), accepted(1)];
        assert_eq!(state_after(removed), (RegistrationState::WaitingForPlugin, None));
    }

    #[test]
    fn get_info_from_a_restarted_kubelet_removes_the_socket_only_if_the_driver_is_down() {
        assert_eq!(
            state_after([driver_up(), accepted(1), get_info(1)]),
            (RegistrationState::Registered, Some(1))
        );
        let mut run = Simulation::new([driver_up(), accepted(1), driver_down(), get_info(1)]);
        assert_eq!(run.state(), (RegistrationState::WaitingForPlugin, None));
        run.handle(driver_up());
        assert_eq!(run.state(), (RegistrationState::WaitingForKubelet, Some(2)));
        // A driver that responds keeps its socket, because it can unmount volumes even if it is not
        // ready.
        assert_eq!(
            state_after([driver_up(), accepted(1), driver_not_ready(), get_info(1)]),
            (RegistrationState::Registered, Some(1))
        );
    }

    #[test]
    fn a_deleted_registration_socket_is_replaced() {
        let expected = (RegistrationState::WaitingForKubelet, Some(2));
        assert_eq!(
            state_after([driver_up(), accepted(1), RegistrationEvent::SocketDeleted]),
            expected
        );
    }

    #[test]
    fn a_refused_driver_is_offered_on_new_sockets_with_exponential_backoff() {
        let mut run = Simulation::new([driver_up()]);
        for (socket, pause) in [(1, 500), (2, 1000), (3, 2000)] {
            run.handle(refused(socket));
            assert_eq!(run.state(), (RegistrationState::Refused, None));
            assert_eq!(run.advance_to_timer(), Duration::from_millis(pause));
            assert_eq!(run.state(), (RegistrationState::Refused, Some(socket + 1)));
            assert_eq!(run.reason(), "node ID too long");
        }
        run.handle(accepted(4));
        assert_eq!(run.state(), (RegistrationState::Registered, Some(4)));
    }

    #[test]
    fn creating_a_blocked_registration_socket_is_retried_every_second() {
        let mut run = Simulation::new([driver_up(), blocked()]);
        for socket in 2..5 {
            assert_eq!(run.state(), (RegistrationState::Blocked, None));
            assert_eq!(run.advance_to_timer(), Duration::from_secs(1));
            assert_eq!(run.state(), (RegistrationState::Blocked, Some(socket)));
            run.handle(blocked());
        }
        run.advance_to_timer();
        run.handle(RegistrationEvent::SocketCreated);
        assert_eq!(run.state(), (RegistrationState::WaitingForKubelet, Some(5)));
    }

    #[test]
    fn the_status_reports_a_problem_if_no_kubelet_calls_within_the_timeout() {
        let mut run = Simulation::new([driver_up()]);
        assert_eq!(run.advance_to_timer(), Duration::from_secs(30));
        assert!(run.registration.status().problem);
        assert_eq!(
            run.reason(),
            "no kubelet connected within 30s; check that its --root-dir makes it watch \
             /var/lib/kubelet/plugins_registry. After failed registrations, the kubelet may also \
             ignore this socket path for up to 2m 2s"
        );
        run.handle(get_info(1));
        assert!(!run.registration.status().problem);
        // Its decision was lost.
        run.advance_to_timer();
        assert_eq!(run.state(), (RegistrationState::WaitingForKubelet, Some(2)));
    }
}
