//! Calls the driver as the sidecars and the kubelet do, and starts and kills it.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use csi_identity::{ControllerCapability, Endpoint, NodeCapability, VolumeExpansion, code_name};
use csi_proto::csi::v1::plugin_capability::service::Type as Service;
use csi_proto::csi::v1::*;
use parking_lot::Mutex;
use prost::Message;
use tonic::Code;

use super::capability::Capability;
use super::case_error::{CaseError, CaseResult, not_tested};
use super::classes::RequestSettings;
use super::container::DriverContainer;
use super::{Options, user_commands};
use crate::DriverLog;
use crate::observation::{Failure, call_once};

/// The sidecars' `--retry-interval-start`. They double it after each failure.
pub(super) const FIRST_BACKOFF: Duration = Duration::from_secs(1);

/// How many characters of the driver's text to show from its start, and from its end. The reason
/// for an error usually comes last.
const SHOWN: (usize, usize) = (150, 250);

/// How many lines of the log to show with a finding.
const LOG_LINES: usize = 4;

pub(super) struct TestedDriver {
    pub(super) options: Options,
    pub(super) settings: RequestSettings,
    pub(super) info: GetPluginInfoResponse,
    pub(super) node: NodeGetInfoResponse,
    pub(super) declared: BTreeSet<Capability>,
    /// While it is set, each call has this secret too.
    pub(super) marker_secret: Mutex<Option<String>>,
    /// The messages of all errors, with their secrets.
    pub(super) errors: Mutex<String>,
    pub(super) container: Option<Mutex<DriverContainer>>,
    /// The output of the container.
    pub(super) log: Option<DriverLog>,
    endpoint: Endpoint,
    is_stopped: Arc<AtomicBool>,
    is_cleaning_up: AtomicBool,
}

impl TestedDriver {
    /// Starts the driver if that is up to us, and asks for its capabilities.
    pub(super) fn connect(
        endpoint: Endpoint,
        options: Options,
        is_stopped: Arc<AtomicBool>,
    ) -> io::Result<Self> {
        let mut driver = Self {
            container: DriverContainer::new(&endpoint, &options)?.map(Mutex::new),
            log: options.launch.log.clone().filter(|_| options.command.is_some()),
            options,
            settings: RequestSettings::default(),
            info: GetPluginInfoResponse::default(),
            node: NodeGetInfoResponse::default(),
            declared: BTreeSet::new(),
            marker_secret: Mutex::default(),
            errors: Mutex::default(),
            endpoint,
            is_stopped,
            is_cleaning_up: false.into(),
        };
        driver.start().and_then(|()| driver.query_info_and_capabilities()).map_err(to_io_error)?;
        driver.settings = driver.options.classes.for_driver(&driver.info.name)?;
        if driver.options.other_node_id.as_ref() == Some(&driver.node.node_id) {
            let message = "expected another node in --other-node-id, got the driver's own node";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        // A command that does not work would only leave some rules untested, and the run would pass.
        if driver.options.restart_command.is_some() {
            driver.kill().and_then(|()| driver.start()).map_err(to_io_error)?;
        }
        Ok(driver)
    }

    pub(super) fn declares(&self, capability: impl Into<Capability>) -> bool {
        self.declared.contains(&capability.into())
    }

    /// Calls an RPC such as `Node/NodeStageVolume` once.
    pub(super) fn call<T: Message + Default>(
        &self,
        rpc: &str,
        request: impl Message,
    ) -> CaseResult<T> {
        self.call_with_timeout(self.options.timeout, rpc, request)
    }

    pub(super) fn call_with_timeout<T: Message + Default>(
        &self,
        limit: Duration,
        rpc: &str,
        request: impl Message,
    ) -> CaseResult<T> {
        let controller =
            self.options.controller.as_ref().filter(|_| rpc.starts_with("Controller/"));
        self.call_at(controller.unwrap_or(&self.endpoint), limit, rpc, request)
    }

    /// Retries a failed call with the sidecars' backoff, so only an error that stays is a bug.
    pub(super) fn with_retries<T>(&self, mut call: impl FnMut() -> CaseResult<T>) -> CaseResult<T> {
        let start = Instant::now();
        let mut backoff = FIRST_BACKOFF;
        let mut failing_since = None;
        loop {
            let error = match call() {
                Err(error @ CaseError::CallFailed { .. }) => error,
                result => return result,
            };
            // The driver may still be working on the call.
            let is_busy = matches!(error.code(), Some(Code::Aborted | Code::DeadlineExceeded));
            let (since, limit) = match is_busy {
                true => (start, self.options.timeout),
                false => (*failing_since.get_or_insert_with(Instant::now), self.options.retry_for),
            };
            if since.elapsed() > limit || !self.is_running() {
                return Err(if is_busy {
                    error.in_situation("still after --volume-timeout")
                } else {
                    error
                });
            }
            if backoff >= 8 * FIRST_BACKOFF {
                (self.options.progress)(&format!("retrying in {backoff:?}: {error}"));
            }
            self.sleep_unless_stopped(backoff)?;
            backoff *= 2;
        }
    }

    /// How long a cloud may take to show a change: one minute by default.
    pub(super) fn consistency_timeout(&self) -> Duration {
        self.options.retry_for.saturating_mul(6).max(Duration::from_secs(3))
    }

    /// Waits for something that a cloud shows with a delay, and returns whether it has happened.
    pub(super) fn wait_until(
        &self,
        mut has_happened: impl FnMut() -> CaseResult<bool>,
    ) -> CaseResult<bool> {
        let limit = self.consistency_timeout();
        let start = Instant::now();
        while !self.with_retries(&mut has_happened)? {
            if start.elapsed() > limit {
                return Ok(false);
            }
            self.sleep_unless_stopped(
                (start.elapsed() / 2).clamp(Duration::from_millis(50), limit / 6),
            )?;
        }
        Ok(true)
    }

    /// Sleeps, unless the user wants the run to end.
    pub(super) fn sleep_unless_stopped(&self, time: Duration) -> CaseResult {
        let start = Instant::now();
        while start.elapsed() < time {
            self.fail_if_stopped()?;
            sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// The secrets for an RPC such as `NodeStageVolume`.
    pub(super) fn secrets(&self, rpc: &str) -> HashMap<String, String> {
        let mut secrets = self.settings.secrets(rpc);
        let marked = self.marker_secret.lock().clone();
        secrets.extend(marked.map(|mark| ("csi-verify-password".into(), mark)));
        secrets
    }

    /// Fails if the user wants the run to end, except while we clean up.
    pub(super) fn fail_if_stopped(&self) -> CaseResult {
        let goes_on =
            self.is_cleaning_up.load(Ordering::SeqCst) || !self.is_stopped.load(Ordering::SeqCst);
        if goes_on { Ok(()) } else { Err(CaseError::Interrupted) }
    }

    pub(super) fn during_cleanup<T>(&self, clean: impl FnOnce() -> T) -> T {
        let was_cleaning = self.is_cleaning_up.swap(true, Ordering::SeqCst);
        let result = clean();
        self.is_cleaning_up.store(was_cleaning, Ordering::SeqCst);
        result
    }

    pub(super) fn can_be_killed(&self) -> bool {
        self.container.is_some() || self.options.restart_command.is_some()
    }

    /// With a restart command, the next process of the driver starts at once.
    pub(super) fn kill(&self) -> CaseResult {
        if let Some(command) = &self.options.restart_command {
            return user_commands::restart(command, &self.endpoint, self.options.timeout).or_else(
                |error| {
                    not_tested(format!(
                        "--restart-command failed: {}",
                        self.text_for_report(&error.to_string())
                    ))
                },
            );
        }
        self.container.iter().for_each(|container| container.lock().kill());
        match UnixStream::connect(self.endpoint.path()) {
            Ok(_) => not_tested("the driver is not a process of --command; use --restart-command"),
            Err(_) => Ok(()),
        }
    }

    /// Starts a new container unless one is running, and waits until the driver is ready.
    pub(super) fn start(&self) -> CaseResult {
        if let Some(container) = self.container.as_ref().filter(|_| !self.is_running()) {
            container.lock().start().map_err(|error| CaseError::NotTested(error.to_string()))?;
        }
        let Options { launch, retry_for, controller, timeout, .. } = &self.options;
        let start = Instant::now();
        for socket in [&self.endpoint].into_iter().chain(controller) {
            loop {
                let reason = match self.call_at(socket, *timeout, "Identity/Probe", ()) {
                    Ok(ProbeResponse { ready: Some(false) }) => "Probe returns ready=false".into(),
                    // Another rule is about a socket without the Identity service.
                    Ok(_) | Err(CaseError::CallFailed { code: Some(Code::Unimplemented), .. }) => {
                        break;
                    }
                    Err(CaseError::CallFailed { text, .. }) => text,
                    Err(other) => return Err(other),
                };
                // Nobody will start a driver that is not ours.
                let may_come = self.can_be_killed() || UnixStream::connect(socket.path()).is_ok();
                let limit = if may_come { launch.timeout } else { *retry_for };
                if start.elapsed() > limit || !self.is_running() {
                    let output = self.last_output();
                    let text = format!("the driver is not ready at {socket}: {reason}{output}");
                    return Err(CaseError::failed(text));
                }
                sleep((start.elapsed() / 10).clamp(Duration::from_millis(5), FIRST_BACKOFF));
            }
        }
        Ok(())
    }

    /// True for a driver that we have not started.
    pub(super) fn is_running(&self) -> bool {
        self.container.as_ref().is_none_or(|container| container.lock().is_running())
    }

    pub(super) fn was_killed(&self) -> bool {
        self.container.as_ref().is_some_and(|container| container.lock().was_killed)
    }

    /// The position in the log at which the next line will start.
    pub(super) fn log_end(&self) -> u64 {
        self.log.as_ref().map_or(0, DriverLog::end_position)
    }

    /// The last lines of the log after a position, without secrets.
    pub(super) fn log_lines(&self, position: u64) -> Vec<String> {
        let text =
            self.log.as_ref().map(|log| log.read_since(position, 1 << 20)).unwrap_or_default();
        // util-linux's unshare writes such a line when its child is killed.
        let lines = text
            .lines()
            .filter(|line| !line.trim().is_empty() && !line.starts_with("unshare: sigprocmask"));
        let mut lines: Vec<_> =
            lines.rev().take(LOG_LINES).map(|line| self.text_for_report(line)).collect();
        lines.reverse();
        lines
    }

    /// The end of the log, to add to a message.
    pub(super) fn last_output(&self) -> String {
        match self.log_lines(0).join(" ") {
            lines if lines.is_empty() => lines,
            lines => format!("; it wrote: {}", self.text_for_report(&lines)),
        }
    }

    /// A path as the driver sees it. Other namespaces get a mount, but no later change of its flags.
    pub(super) fn path_in_driver_namespace(&self, path: &Path) -> Option<PathBuf> {
        let root = super::linux::root_of_server(self.endpoint.path())?;
        let inside = PathBuf::from(format!("{root}{}", path.display()));
        inside.exists().then_some(inside)
    }

    /// The driver's text for a report: without secrets, on one line, and not too long.
    pub(super) fn text_for_report(&self, text: &str) -> String {
        let text = self.options.classes.hide_secrets(&without_colors(text));
        let text: Vec<char> =
            text.split_whitespace().collect::<Vec<_>>().join(" ").chars().collect();
        let (start, end) = SHOWN;
        if text.len() <= start + end + 3 {
            return String::from_iter(text);
        }
        text[..start].iter().chain(&['.'; 3]).chain(&text[text.len() - end..]).collect()
    }

    fn call_at<T: Message + Default>(
        &self,
        socket: &Endpoint,
        limit: Duration,
        rpc: &str,
        request: impl Message,
    ) -> CaseResult<T> {
        self.fail_if_stopped()?;
        let name = rpc.rsplit('/').next().unwrap_or_default();
        call_once(socket, limit, rpc, &request).map_err(|failure| {
            let Failure::Error { code, message, .. } = failure else {
                let text = format!("{name}: {failure}");
                return CaseError::CallFailed {
                    rpc: name.to_owned(),
                    code: None,
                    message: String::new(),
                    text,
                };
            };
            self.errors.lock().push_str(&message);
            let message = self.text_for_report(&message);
            let text = format!("{name} returns {}: {message}", code_name(code));
            CaseError::CallFailed { rpc: name.to_owned(), code: Some(code), message, text }
        })
    }

    fn query_info_and_capabilities(&mut self) -> CaseResult {
        self.info = self.call("Identity/GetPluginInfo", ())?;
        self.node = self.with_retries(|| self.call("Node/NodeGetInfo", ()))?;
        let plugin: GetPluginCapabilitiesResponse =
            self.call("Identity/GetPluginCapabilities", ())?;
        for capability in plugin.capabilities.iter().flat_map(|entry| entry.r#type) {
            self.declared.extend(match capability {
                plugin_capability::Type::Service(service) => {
                    Some(Capability::Service(service.r#type()))
                }
                plugin_capability::Type::VolumeExpansion(way) => {
                    (way.r#type() == VolumeExpansion::Online).then_some(Capability::OnlineExpansion)
                }
            });
        }
        let node: NodeGetCapabilitiesResponse = self.call("Node/NodeGetCapabilities", ())?;
        for node_service_capability::Type::Rpc(rpc) in
            node.capabilities.iter().flat_map(|entry| entry.r#type)
        {
            self.declared.insert(rpc.r#type().into());
        }
        let controller: ControllerGetCapabilitiesResponse =
            match self.call("Controller/ControllerGetCapabilities", ()) {
                Err(error) if error.code() == Some(Code::Unimplemented) => Default::default(),
                response => response?,
            };
        for controller_service_capability::Type::Rpc(rpc) in
            controller.capabilities.iter().flat_map(|entry| entry.r#type)
        {
            self.declared.insert(rpc.r#type().into());
        }
        // Unknown includes numbers that CSI has withdrawn. Another rule reports them.
        self.declared.remove(&ControllerCapability::Unknown.into());
        self.declared.remove(&NodeCapability::Unknown.into());
        self.declared.remove(&Capability::Service(Service::Unknown));
        // The Controller service has its own rows.
        self.declared.remove(&Capability::Service(Service::ControllerService));
        Ok(())
    }
}

/// The error of a run that cannot begin.
pub(super) fn to_io_error(stop: CaseError) -> io::Error {
    match stop {
        CaseError::Interrupted => io::ErrorKind::Interrupted.into(),
        stop => io::Error::other(stop.to_string()),
    }
}

fn without_colors(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let first = parts.next().unwrap_or_default();
    let others = parts.map(|part| {
        part.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';')
            .strip_prefix('m')
            .unwrap_or(part)
    });
    [first].into_iter().chain(others).collect()
}
