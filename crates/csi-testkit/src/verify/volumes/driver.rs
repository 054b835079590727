//! Calls the driver with the retries of the sidecars and the kubelet, and starts and kills the
//! driver.
//!
//! When the user stops the run, every call and every wait fails with [`CaseError::Interrupted`], so
//! that the current case ends quickly. Only the calls of a cleanup still work, because they delete
//! the case's volumes. The same holds after the driver has ended by itself, except that the error
//! is [`CaseError::NotTested`].

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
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
use crate::observation::{FailedCall, Failure, call_once, describe_end};

/// The backoff before the first retry of a call, which is the default of the sidecars'
/// `--retry-interval-start`. The backoff doubles after each failure.
pub(super) const FIRST_BACKOFF: Duration = Duration::from_secs(1);

/// The number of characters that are kept from the start when a long error message or log line of
/// the driver is shortened for a report.
const KEPT_AT_START: usize = 150;

/// The number of characters that are kept from the end when a long error message or log line of the
/// driver is shortened for a report. The reason for an error usually comes last.
const KEPT_AT_END: usize = 250;

/// The number of lines of the driver's log that a finding shows.
const LOG_LINES: usize = 4;

/// The driver under test, with its name, its capabilities and the settings for its requests.
pub(super) struct TestedDriver {
    pub(super) options: Options,
    pub(super) settings: RequestSettings,
    pub(super) info: GetPluginInfoResponse,
    pub(super) node: NodeGetInfoResponse,
    /// The capabilities that the driver declares.
    pub(super) declared: BTreeSet<Capability>,
    /// A random secret that is added to each call while the field is `Some`. A test then searches
    /// for this secret in the driver's log and errors.
    pub(super) marker_secret: Mutex<Option<String>>,
    /// The messages of all errors that the driver has returned, without hiding secrets.
    pub(super) errors: Mutex<String>,
    /// The container that runs the driver, if the driver is started with `--command`.
    pub(super) container: Option<Mutex<DriverContainer>>,
    /// The log with the driver's output, if the driver is started with `--command`.
    pub(super) log: Option<DriverLog>,
    /// The text that names the call at which the driver has first ended by itself.
    pub(super) end: Arc<OnceLock<String>>,
    endpoint: Endpoint,
    /// Whether the driver has become ready, and has neither ended nor been killed since then.
    should_be_running: AtomicBool,
    /// The name of the last RPC that the driver has survived.
    last_rpc: Mutex<String>,
    /// Whether the user has stopped the run.
    is_stopped: Arc<AtomicBool>,
    /// Whether the volumes of a test case are being unmounted and deleted. The RPCs for this
    /// cleanup are sent even after the user has stopped the run.
    is_cleaning_up: AtomicBool,
}

impl TestedDriver {
    /// Starts the driver if the options have a command, waits until it is ready, and queries its
    /// name and capabilities.
    pub(super) fn connect(
        endpoint: Endpoint,
        options: Options,
        is_stopped: Arc<AtomicBool>,
        end: Arc<OnceLock<String>>,
    ) -> io::Result<Self> {
        let mut driver = Self {
            container: DriverContainer::new(&endpoint, &options)?.map(Mutex::new),
            log: if options.command.is_some() { options.launch.log.clone() } else { None },
            options,
            settings: RequestSettings::default(),
            info: GetPluginInfoResponse::default(),
            node: NodeGetInfoResponse::default(),
            declared: BTreeSet::new(),
            marker_secret: Mutex::default(),
            errors: Mutex::default(),
            end,
            endpoint,
            should_be_running: false.into(),
            last_rpc: Mutex::default(),
            is_stopped,
            is_cleaning_up: false.into(),
        };
        driver.start().and_then(|()| driver.query_info_and_capabilities()).map_err(to_io_error)?;
        driver.settings = driver.options.classes.for_driver(&driver.info.name)?;
        if driver.options.other_node_id.as_ref() == Some(&driver.node.node_id) {
            let message = "expected another node in --other-node-id, got the driver's own node";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        // The restart command is tried now. A broken command would otherwise only leave some rules
        // untested, and the run would pass.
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

    /// Calls an RPC once, with this timeout. Controller RPCs go to the controller's socket, if it
    /// has its own.
    pub(super) fn call_with_timeout<T: Message + Default>(
        &self,
        timeout: Duration,
        rpc: &str,
        request: impl Message,
    ) -> CaseResult<T> {
        let socket = match &self.options.controller {
            Some(controller) if rpc.starts_with("Controller/") => controller,
            _ => &self.endpoint,
        };
        self.call_at(socket, timeout, rpc, request)
    }

    /// Runs a call, and retries it with the sidecars' backoff while it fails. Only an error that
    /// persists counts as a bug of the driver.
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
            let retries_are_over = if is_busy {
                start.elapsed() > self.options.timeout
            } else {
                failing_since.get_or_insert_with(Instant::now).elapsed() > self.options.retry_for
            };
            if retries_are_over || !self.is_running() {
                if is_busy {
                    return Err(error.in_situation("still after --volume-timeout"));
                }
                return Err(error);
            }
            if backoff >= 8 * FIRST_BACKOFF {
                (self.options.progress)(&format!("retrying in {backoff:?}: {error}"));
            }
            self.sleep_unless_stopped(backoff)?;
            backoff *= 2;
        }
    }

    /// Returns how long an eventually consistent storage system may take to show a change. The
    /// default is one minute.
    pub(super) fn consistency_timeout(&self) -> Duration {
        self.options.retry_for.saturating_mul(6).max(Duration::from_secs(3))
    }

    /// Polls `has_happened` until it returns true, for at most the [consistency
    /// timeout](Self::consistency_timeout). Returns whether the condition became true.
    pub(super) fn wait_until(
        &self,
        mut has_happened: impl FnMut() -> CaseResult<bool>,
    ) -> CaseResult<bool> {
        let timeout = self.consistency_timeout();
        let start = Instant::now();
        while !self.with_retries(&mut has_happened)? {
            if start.elapsed() > timeout {
                return Ok(false);
            }
            self.sleep_unless_stopped(
                (start.elapsed() / 2).clamp(Duration::from_millis(50), timeout / 6),
            )?;
        }
        Ok(true)
    }

    /// Sleeps for this long. Fails early if the user stops the run.
    pub(super) fn sleep_unless_stopped(&self, time: Duration) -> CaseResult {
        let start = Instant::now();
        while start.elapsed() < time {
            self.fail_if_stopped()?;
            sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Returns the secrets to send with an RPC such as `NodeStageVolume`.
    pub(super) fn secrets(&self, rpc: &str) -> HashMap<String, String> {
        let mut secrets = self.settings.secrets(rpc);
        let marker = self.marker_secret.lock().clone();
        secrets.extend(marker.map(|value| ("csi-verify-password".into(), value)));
        secrets
    }

    /// Fails if the user has stopped the run or the driver has ended, unless a cleanup is running.
    pub(super) fn fail_if_stopped(&self) -> CaseResult {
        if self.is_cleaning_up.load(Ordering::SeqCst) {
            return Ok(());
        }
        if self.is_stopped.load(Ordering::SeqCst) {
            return Err(CaseError::Interrupted);
        }
        self.skip_if_ended()
    }

    /// Skips the test case if the driver has ended by itself. The report has one finding for that.
    pub(super) fn skip_if_ended(&self) -> CaseResult {
        self.end.get().map_or(Ok(()), not_tested)
    }

    /// Returns the suffix for a finding about a missing or remaining mount. With `--command`, the
    /// run has its own mount namespace, which a helper outside the command does not share.
    pub(super) fn mount_helper_hint(&self) -> &'static str {
        if self.container.is_none() {
            return "";
        }
        "; if a helper outside --command makes the mounts, start the driver yourself, and use \
         --endpoint with --restart-command"
    }

    /// Runs the function `clean`, and lets it call the driver even if the user has stopped the run.
    /// Outside of this function, all RPCs fail after a stop.
    pub(super) fn during_cleanup<T>(&self, clean: impl FnOnce() -> T) -> T {
        let was_cleaning = self.is_cleaning_up.swap(true, Ordering::SeqCst);
        let result = clean();
        self.is_cleaning_up.store(was_cleaning, Ordering::SeqCst);
        result
    }

    /// Whether the test run can kill the driver, which needs `--command` or `--restart-command`.
    pub(super) fn can_be_killed(&self) -> bool {
        self.container.is_some() || self.options.restart_command.is_some()
    }

    /// Kills the driver. If the user has given a restart command, that command also starts the next
    /// process of the driver at once.
    pub(super) fn kill(&self) -> CaseResult {
        self.should_be_running.store(false, Ordering::SeqCst);
        if let Some(command) = &self.options.restart_command {
            let restarted = user_commands::restart(command, &self.endpoint, self.options.timeout);
            return restarted.or_else(|error| {
                let reason = self.text_for_report(&error.to_string());
                not_tested(format!("--restart-command failed: {reason}"))
            });
        }
        if let Some(container) = &self.container {
            container.lock().kill();
        }
        match self.endpoint.connect_blocking() {
            Ok(_) => not_tested("the driver is not a process of --command; use --restart-command"),
            Err(_) => Ok(()),
        }
    }

    /// Starts a new container unless one is running, and waits until the driver is ready.
    pub(super) fn start(&self) -> CaseResult {
        if let Some(container) = &self.container
            && !self.is_running()
        {
            self.record_end(None);
            container.lock().start().map_err(|error| CaseError::NotTested(error.to_string()))?;
        }
        let Options { launch, retry_for, controller, timeout, .. } = &self.options;
        let start = Instant::now();
        for socket in [&self.endpoint].into_iter().chain(controller) {
            loop {
                let reason = match self.call_at(socket, *timeout, "Identity/Probe", ()) {
                    Ok(ProbeResponse { ready: Some(false) }) => "Probe returns ready=false".into(),
                    // The rules without volumes report a socket that lacks the Identity service.
                    Ok(_) | Err(CaseError::CallFailed { code: Some(Code::Unimplemented), .. }) => {
                        break;
                    }
                    Err(CaseError::CallFailed { text, .. }) => text,
                    Err(other) => return Err(other),
                };
                // If the socket has no server and this run does not start the driver, a long wait
                // is useless.
                let may_start = self.can_be_killed() || socket.connect_blocking().is_ok();
                let ready_timeout = if may_start { launch.timeout } else { *retry_for };
                if start.elapsed() > ready_timeout || !self.is_running() {
                    let output = self.last_output();
                    let text = format!("the driver is not ready at {socket}: {reason}{output}");
                    return Err(CaseError::failed(text));
                }
                sleep((start.elapsed() / 10).clamp(Duration::from_millis(5), FIRST_BACKOFF));
            }
        }
        self.should_be_running.store(true, Ordering::SeqCst);
        Ok(())
    }

    /// Whether the driver's container is running. Always returns true if the driver is not started
    /// with `--command`.
    fn is_running(&self) -> bool {
        self.container.as_ref().is_none_or(|container| container.lock().is_running())
    }

    /// Returns the position in the driver's log at which its next output will start.
    pub(super) fn log_end(&self) -> u64 {
        self.log.as_ref().map_or(0, DriverLog::end_position)
    }

    /// Returns the last few lines that the driver has logged after `position`, unless it has secrets.
    pub(super) fn log_lines(&self, position: u64) -> Vec<String> {
        let text = self.log.as_ref().and_then(|log| log.quote_since(position, 1 << 20));
        let text = text.unwrap_or_default();
        // The `unshare` of util-linux logs a line about sigprocmask when its child is killed.
        let lines = text
            .lines()
            .filter(|line| !line.trim().is_empty() && !line.starts_with("unshare: sigprocmask"));
        let mut lines: Vec<_> =
            lines.rev().take(LOG_LINES).map(|line| self.text_for_report(line)).collect();
        lines.reverse();
        lines
    }

    /// Returns the last lines of the driver's log, or else its path, as a suffix for an error message.
    pub(super) fn last_output(&self) -> String {
        let output = self.log_lines(0).join(" ");
        if output.is_empty() {
            return self.log.as_ref().map(DriverLog::reference).unwrap_or_default();
        }
        format!("; it wrote: {}", self.text_for_report(&output))
    }

    /// Returns a path under `/proc` that leads to `path` in the driver's mount namespace. The mount
    /// flags there can differ from those in this process, because a mount propagates to other
    /// namespaces, but a later change of its flags does not.
    pub(super) fn path_in_driver_namespace(&self, path: &Path) -> Option<PathBuf> {
        let root = super::linux::root_of_server(&self.endpoint)?;
        let inside = PathBuf::from(format!("{root}{}", path.display()));
        inside.exists().then_some(inside)
    }

    /// Prepares an error message or log line of the driver for a report: hides its secrets, puts it
    /// on one line, and shortens it.
    pub(super) fn text_for_report(&self, text: &str) -> String {
        let text = self.options.classes.hide_secrets(&without_colors(text));
        let text: Vec<char> =
            text.split_whitespace().collect::<Vec<_>>().join(" ").chars().collect();
        if text.len() <= KEPT_AT_START + KEPT_AT_END + 3 {
            return String::from_iter(text);
        }
        let start = &text[..KEPT_AT_START];
        let end = &text[text.len() - KEPT_AT_END..];
        start.iter().chain(&['.'; 3]).chain(end).collect()
    }

    /// Calls an RPC once on this socket, and converts a failure to [`CaseError::CallFailed`].
    fn call_at<T: Message + Default>(
        &self,
        socket: &Endpoint,
        timeout: Duration,
        rpc: &str,
        request: impl Message,
    ) -> CaseResult<T> {
        self.fail_if_stopped()?;
        let name = rpc.rsplit('/').next().unwrap_or_default();
        let result = call_once(socket, timeout, rpc, &request);
        match &result {
            Err(FailedCall { has_driver_ended: true, was_connected, .. }) => {
                self.record_end(was_connected.then_some(name));
            }
            _ => name.clone_into(&mut self.last_rpc.lock()),
        }
        result.map_err(|FailedCall { failure, .. }| {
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

    /// Records that the driver has ended during the call `rpc`, or between two calls if `rpc` is
    /// `None`. Does nothing if the run has killed the driver, or is waiting for its start.
    fn record_end(&self, rpc: Option<&str>) {
        if !self.should_be_running.swap(false, Ordering::SeqCst) {
            return;
        }
        let step = match rpc {
            Some(rpc) => format!("during {rpc}"),
            None => format!("after {}", self.last_rpc.lock()),
        };
        self.end.get_or_init(|| describe_end(&step));
        // The cleanup needs a new container, and starts one only if the old one has terminated.
        if let Some(container) = &self.container {
            container.lock().kill();
        }
    }

    /// Queries and stores the driver's name, its node, and the capabilities of all its services.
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
                plugin_capability::Type::VolumeExpansion(expansion) => (expansion.r#type()
                    == VolumeExpansion::Online)
                    .then_some(Capability::OnlineExpansion),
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
        // `Unknown` includes the numbers that CSI has removed. CSI-ID-031 reports those numbers.
        self.declared.remove(&ControllerCapability::Unknown.into());
        self.declared.remove(&NodeCapability::Unknown.into());
        self.declared.remove(&Capability::Service(Service::Unknown));
        // The report has a row for each capability of the Controller service, so the service itself
        // needs no row.
        self.declared.remove(&Capability::Service(Service::ControllerService));
        Ok(())
    }
}

/// Converts an error during the setup, before any test case has run, into the `io::Error` with
/// which the whole run fails.
pub(super) fn to_io_error(error: CaseError) -> io::Error {
    match error {
        CaseError::Interrupted => io::ErrorKind::Interrupted.into(),
        error => io::Error::other(error.to_string()),
    }
}

/// Removes the ANSI color codes from a text.
fn without_colors(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let first = parts.next().unwrap_or_default();
    let others = parts.map(|part| {
        part.trim_start_matches(|character: char| character.is_ascii_digit() || character == ';')
            .strip_prefix('m')
            .unwrap_or(part)
    });
    [first].into_iter().chain(others).collect()
}
