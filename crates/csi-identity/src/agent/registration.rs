//! Registration with the kubelet, as a state machine without I/O.
//!
//! The kubelet watches a directory. When a socket appears there, it asks for the driver's name
//! and endpoint, calls the driver, and says whether it accepted it. When the socket disappears,
//! it forgets the driver.
//!
//! The [`Registrar`] turns what happens to the driver, the socket and timers into [`Event`]s. After
//! each one it creates, replaces or removes the socket to match [`Registration::socket`].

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

/// Pauses after a refusal.
const MIN_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(120);

/// How often to try again while something is in the way of the socket.
const BLOCKED_PAUSE: Duration = Duration::from_secs(1);

/// The kubelet gives the driver two minutes to answer.
const DECISION_TIMEOUT: Duration = Duration::from_secs(150);

/// How far the registration of a driver has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The driver does not respond or is not ready, or Kubernetes would reject it.
    WaitingForPlugin,
    /// The registration socket exists, but no kubelet has accepted the driver yet.
    WaitingForKubelet,
    /// The kubelet has accepted the driver.
    Registered,
    /// The kubelet refused the driver. Registration is retried after a pause.
    Refused,
    /// The registration socket cannot be created, for example because another registrar uses the
    /// path.
    Blocked,
}

/// The registration status that logs, `/registrationz`, metrics and the state file report.
///
/// This is not a gRPC status. For gRPC errors, use [`tonic::Status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// How far the registration has come.
    pub state: State,
    /// The reason for the state, as one line. It can be empty.
    pub reason: String,
    /// Whether the state needs an administrator's attention.
    pub problem: bool,
    /// When this state began.
    #[serde(with = "state_file::rfc3339")]
    pub since: SystemTime,
    /// Name of the driver, once it is known.
    pub driver: Option<String>,
}

impl State {
    /// All states, in the order of a registration.
    pub const ALL: [Self; 5] = [
        Self::WaitingForPlugin,
        Self::WaitingForKubelet,
        Self::Registered,
        Self::Refused,
        Self::Blocked,
    ];

    /// The name in logs, metrics and JSON, such as `waiting_for_plugin`.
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

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.reason {
            "" => self.state.fmt(f),
            reason => write!(f, "{}: {reason}", self.state),
        }
    }
}

impl Status {
    fn log(&self) {
        let message = match self.state {
            State::WaitingForPlugin => "waiting for driver",
            State::WaitingForKubelet => "waiting for kubelet",
            State::Registered if self.problem => "registered driver is not available",
            State::Registered => "driver registered",
            State::Refused => "kubelet refused the driver",
            State::Blocked => "cannot create the registration socket",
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

/// What the kubelet learns from a driver when it registers it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PluginDetails {
    pub(crate) name: PluginName,
    /// None while NodeGetInfo is slow.
    pub(crate) node: Option<NodeGetInfoResponse>,
}

impl PluginDetails {
    fn contradicts(&self, other: &Self) -> bool {
        let nodes = self.node.as_ref().zip(other.node.as_ref());
        self.name != other.name || nodes.is_some_and(|(own, other)| own != other)
    }
}

/// Why a driver cannot be registered now.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(crate) enum PluginError {
    /// It does not answer.
    #[error("{0}")]
    Down(String),
    #[error("{0}")]
    NotReady(String),
    /// The kubelet or the API server would refuse what it answers.
    #[error("{0}")]
    Invalid(String),
}

#[derive(Debug)]
pub(crate) enum Event {
    Plugin(Result<PluginDetails, PluginError>),
    /// The kubelet used the socket with this number.
    Kubelet(u64, KubeletCall),
    SocketCreated,
    SocketDeleted,
    SocketBlocked(String),
    /// The time given by [`Registration::wake_at`] has come.
    Timeout,
}

#[derive(Debug)]
pub(crate) enum KubeletCall {
    GetInfo,
    Accepted,
    Refused(String),
}

#[derive(Debug)]
pub(crate) struct Registration {
    status: Status,
    plugin: Result<PluginDetails, PluginError>,
    /// What the latest socket offers to the kubelet.
    offered: Option<PluginDetails>,
    has_socket: bool,
    socket_number: u64,
    timer: Option<(Timer, Instant)>,
    pause: Duration,
    expect_kubelet_within: Duration,
    /// Where the kubelet has to look for the socket.
    watched_directory: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Timer {
    /// A kubelet should have called.
    Call,
    /// The kubelet should have accepted or refused the driver.
    Decision,
    /// Try another socket.
    Retry,
}

impl Registration {
    pub(crate) fn new(expect_kubelet_within: Duration, watched_directory: String) -> Self {
        let reason = "driver has not answered yet".to_owned();
        Self {
            status: Status {
                state: State::WaitingForPlugin,
                reason: reason.clone(),
                problem: false,
                since: SystemTime::now(),
                driver: None,
            },
            plugin: Err(PluginError::Down(reason)),
            offered: None,
            has_socket: false,
            socket_number: 0,
            timer: None,
            pause: MIN_PAUSE,
            expect_kubelet_within,
            watched_directory,
        }
    }

    pub(crate) fn status(&self) -> &Status {
        &self.status
    }

    /// The socket that should exist: its number, and what it tells the kubelet. A new number
    /// means a new socket.
    pub(crate) fn socket(&self) -> Option<(u64, &PluginDetails)> {
        self.offered.as_ref().filter(|_| self.has_socket).map(|it| (self.socket_number, it))
    }

    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.timer.map(|(_, at)| at)
    }

    pub(crate) fn handle(&mut self, event: Event, now: Instant) {
        match event {
            Event::Plugin(plugin) => self.handle_plugin(plugin, now),
            Event::Kubelet(number, call) if self.has_socket && number == self.socket_number => {
                self.handle_kubelet(call, now);
            }
            // It is about a socket that was removed, so the kubelet forgets the plugin.
            Event::Kubelet(..) => {}
            Event::SocketCreated if self.status.state == State::Blocked => self.expect_kubelet(now),
            Event::SocketCreated => {}
            Event::SocketDeleted => self.start_over(now),
            Event::SocketBlocked(reason) => {
                self.has_socket = false;
                self.enter(State::Blocked, &reason, true);
                self.set_timer(Timer::Retry, BLOCKED_PAUSE, now);
            }
            Event::Timeout => {
                if let Some((timer, _)) = self.timer.take_if(|(_, at)| *at <= now) {
                    self.handle_timer(timer, now);
                }
            }
        }
    }

    fn handle_plugin(&mut self, plugin: Result<PluginDetails, PluginError>, now: Instant) {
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
                self.pause = MIN_PAUSE;
                self.start_over(now);
            }
            // A registered plugin keeps its socket while it restarts. Without it the kubelet would
            // forget the plugin and could not unmount its volumes.
            (State::Registered, Ok(_)) => self.enter(State::Registered, "", false),
            (State::Registered, Err(error)) => {
                let reason = error.to_string();
                self.enter(State::Registered, &reason, true);
            }
            (State::WaitingForPlugin, _) | (_, Err(_)) => self.start_over(now),
            (_, Ok(_)) => {}
        }
    }

    fn handle_kubelet(&mut self, call: KubeletCall, now: Instant) {
        match call {
            KubeletCall::GetInfo => match self.status.state {
                // A kubelet that was restarted asks again. While the plugin is down it would fail
                // and double its pauses, up to two minutes, so hide the socket until then.
                State::Registered if matches!(self.plugin, Err(PluginError::Down(_))) => {
                    self.start_over(now);
                }
                State::WaitingForKubelet => {
                    let reason = "kubelet called; waiting for its decision";
                    self.enter(State::WaitingForKubelet, reason, false);
                    self.set_timer(Timer::Decision, DECISION_TIMEOUT, now);
                }
                State::Refused => self.set_timer(Timer::Decision, DECISION_TIMEOUT, now),
                _ => {}
            },
            KubeletCall::Accepted => {
                self.pause = MIN_PAUSE;
                self.timer = None;
                self.enter(State::Registered, "", false);
            }
            KubeletCall::Refused(reason) => {
                // Kubelets before 1.36 never try the same socket again.
                self.has_socket = false;
                self.enter(State::Refused, &reason, true);
                self.set_timer(Timer::Retry, self.pause, now);
                self.pause = (self.pause * 2).min(MAX_PAUSE);
            }
        }
    }

    fn handle_timer(&mut self, timer: Timer, now: Instant) {
        match timer {
            Timer::Call => {
                let reason = format!(
                    "no kubelet connected within {}; check that its --root-dir makes it watch {}. \
                     After failed registrations, the kubelet may also ignore this socket path for \
                     up to 2m 2s",
                    humantime::format_duration(self.expect_kubelet_within),
                    self.watched_directory,
                );
                self.enter(State::WaitingForKubelet, &reason, true);
            }
            Timer::Decision => self.start_over(now),
            // The state stays until the socket is there, or the kubelet has decided again.
            Timer::Retry => self.show_socket(),
        }
    }

    /// Offers the driver on a new socket, or waits for it.
    fn start_over(&mut self, now: Instant) {
        match &self.plugin {
            Ok(_) => {
                self.show_socket();
                self.expect_kubelet(now);
            }
            Err(error) => {
                let (reason, problem) =
                    (error.to_string(), matches!(error, PluginError::Invalid(_)));
                self.has_socket = false;
                self.timer = None;
                self.enter(State::WaitingForPlugin, &reason, problem);
            }
        }
    }

    fn show_socket(&mut self) {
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
        self.enter(State::WaitingForKubelet, reason, false);
        self.set_timer(Timer::Call, self.expect_kubelet_within, now);
    }

    fn set_timer(&mut self, timer: Timer, after: Duration, now: Instant) {
        self.timer = now.checked_add(after).map(|at| (timer, at));
    }

    fn enter(&mut self, state: State, reason: &str, problem: bool) {
        if state != self.status.state {
            self.status.since = SystemTime::now();
        }
        // Reasons come from the plugin or the kubelet, and can be long.
        self.status = Status { state, reason: one_line(reason), problem, ..self.status.clone() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Run {
        registration: Registration,
        now: Instant,
    }

    impl Run {
        fn new(events: impl IntoIterator<Item = Event>) -> Self {
            let expect_kubelet_within = Duration::from_secs(30);
            let directory = "/var/lib/kubelet/plugins_registry".to_owned();
            let registration = Registration::new(expect_kubelet_within, directory);
            let mut run = Self { registration, now: Instant::now() };
            events.into_iter().for_each(|event| run.handle(event));
            run
        }

        fn handle(&mut self, event: Event) {
            self.registration.handle(event, self.now);
        }

        /// Lets the next timer run out, and returns the time until then.
        fn wait(&mut self) -> Duration {
            let at = self.registration.wake_at().unwrap();
            let waited = at - self.now;
            self.now = at;
            self.handle(Event::Timeout);
            waited
        }

        fn reason(&self) -> &str {
            &self.registration.status().reason
        }

        /// The state and the number of the socket.
        fn state(&self) -> (State, Option<u64>) {
            let socket = self.registration.socket().map(|(number, _)| number);
            (self.registration.status().state, socket)
        }
    }

    fn after(events: impl IntoIterator<Item = Event>) -> (State, Option<u64>) {
        Run::new(events).state()
    }

    fn up_on(node_id: &str) -> Event {
        let node = NodeGetInfoResponse { node_id: node_id.into(), ..Default::default() };
        let name = "disk.acme.io".parse().unwrap();
        Event::Plugin(Ok(PluginDetails { name, node: Some(node) }))
    }

    fn up() -> Event {
        up_on("node-1")
    }

    fn down() -> Event {
        Event::Plugin(Err(PluginError::Down("connection refused".into())))
    }

    fn not_ready() -> Event {
        Event::Plugin(Err(PluginError::NotReady("reading volumes".into())))
    }

    fn get_info(socket: u64) -> Event {
        Event::Kubelet(socket, KubeletCall::GetInfo)
    }

    fn accepted(socket: u64) -> Event {
        Event::Kubelet(socket, KubeletCall::Accepted)
    }

    fn refused(socket: u64) -> Event {
        Event::Kubelet(socket, KubeletCall::Refused("node ID\n  too long".into()))
    }

    fn blocked() -> Event {
        Event::SocketBlocked("in use".into())
    }

    #[test]
    fn the_socket_exists_while_the_plugin_is_up() {
        assert_eq!(after([]), (State::WaitingForPlugin, None));
        assert_eq!(after([up()]), (State::WaitingForKubelet, Some(1)));
        assert_eq!(after([up(), get_info(1)]), (State::WaitingForKubelet, Some(1)));
        for gone in [down(), not_ready()] {
            assert_eq!(after([up(), gone]), (State::WaitingForPlugin, None));
        }
        assert_eq!(after([up(), refused(1), down()]), (State::WaitingForPlugin, None));
        assert_eq!(after([up(), blocked(), down()]), (State::WaitingForPlugin, None));
    }

    #[test]
    fn a_registered_plugin_may_restart() {
        let mut run = Run::new([up(), accepted(1), down()]);
        assert_eq!(run.state(), (State::Registered, Some(1)));
        assert_eq!(run.reason(), "connection refused");
        run.handle(up());
        assert_eq!((run.state(), run.reason()), ((State::Registered, Some(1)), ""));
    }

    #[test]
    fn a_changed_plugin_is_registered_again() {
        let expected = (State::WaitingForKubelet, Some(2));
        assert_eq!(after([up(), accepted(1), up_on("node-2")]), expected);
        assert_eq!(after([up(), refused(1), up_on("node-2")]), expected);
    }

    #[test]
    fn late_node_information_is_not_a_change() {
        let details = PluginDetails { name: "disk.acme.io".parse().unwrap(), node: None };
        let slow = || Event::Plugin(Ok(details.clone()));
        let mut run = Run::new([slow(), accepted(1), up(), down(), slow()]);
        assert_eq!(run.state(), (State::Registered, Some(1)));
        run.handle(up_on("node-2"));
        assert_eq!(run.state(), (State::WaitingForKubelet, Some(2)));
    }

    #[test]
    fn a_decision_about_a_removed_socket_does_not_count() {
        let replaced = [up(), up_on("node-2"), accepted(1)];
        assert_eq!(after(replaced), (State::WaitingForKubelet, Some(2)));
        let removed = [up(), get_info(1), down(), accepted(1)];
        assert_eq!(after(removed), (State::WaitingForPlugin, None));
    }

    #[test]
    fn a_restarted_kubelet_does_not_wait_for_a_plugin_that_is_down() {
        assert_eq!(after([up(), accepted(1), get_info(1)]), (State::Registered, Some(1)));
        let mut run = Run::new([up(), accepted(1), down(), get_info(1)]);
        assert_eq!(run.state(), (State::WaitingForPlugin, None));
        run.handle(up());
        assert_eq!(run.state(), (State::WaitingForKubelet, Some(2)));
        // One that answers can let go of volumes, ready or not.
        assert_eq!(
            after([up(), accepted(1), not_ready(), get_info(1)]),
            (State::Registered, Some(1))
        );
    }

    #[test]
    fn a_deleted_socket_is_replaced() {
        let expected = (State::WaitingForKubelet, Some(2));
        assert_eq!(after([up(), accepted(1), Event::SocketDeleted]), expected);
    }

    #[test]
    fn a_refused_plugin_gets_new_sockets_after_growing_pauses() {
        let mut run = Run::new([up()]);
        for (socket, pause) in [(1, 500), (2, 1000), (3, 2000)] {
            run.handle(refused(socket));
            assert_eq!(run.state(), (State::Refused, None));
            assert_eq!(run.wait(), Duration::from_millis(pause));
            assert_eq!(run.state(), (State::Refused, Some(socket + 1)));
            assert_eq!(run.reason(), "node ID too long");
        }
        run.handle(accepted(4));
        assert_eq!(run.state(), (State::Registered, Some(4)));
    }

    #[test]
    fn a_blocked_socket_is_tried_every_second() {
        let mut run = Run::new([up(), blocked()]);
        for socket in 2..5 {
            assert_eq!(run.state(), (State::Blocked, None));
            assert_eq!(run.wait(), Duration::from_secs(1));
            assert_eq!(run.state(), (State::Blocked, Some(socket)));
            run.handle(blocked());
        }
        run.wait();
        run.handle(Event::SocketCreated);
        assert_eq!(run.state(), (State::WaitingForKubelet, Some(5)));
    }

    #[test]
    fn a_missing_kubelet_is_a_problem() {
        let mut run = Run::new([up()]);
        assert_eq!(run.wait(), Duration::from_secs(30));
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
        run.wait();
        assert_eq!(run.state(), (State::WaitingForKubelet, Some(2)));
    }
}
