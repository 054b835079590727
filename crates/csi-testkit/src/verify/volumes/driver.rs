//! Calls the plugin as its callers do, and starts and kills it.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use csi_identity::{ControllerCapability, Endpoint, NodeCapability, VolumeExpansion, code_name};
use csi_proto::csi::v1::*;
use parking_lot::Mutex;
use prost::Message;
use rustix::net::sockopt::socket_peercred;
use tonic::Code;

use super::Options;
use super::container::Container;
use super::outcome::{Step, Stop, not_tested};
use crate::observation::{Failure, call_once};

const START_WITHIN: Duration = Duration::from_secs(60);
const LONGEST_BACKOFF: Duration = Duration::from_secs(1);

/// How much of the plugin's text to show, in characters.
const MAX_TEXT: usize = 400;

/// What a plugin can declare, and what it shows by accepting a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Capability {
    Controller(ControllerCapability),
    Node(NodeCapability),
    RawBlock,
    Inline,
    MountOptions,
}

pub(super) struct Driver {
    pub(super) options: Options,
    pub(super) info: GetPluginInfoResponse,
    pub(super) node: NodeGetInfoResponse,
    pub(super) declared: BTreeSet<Capability>,
    pub(super) expands_online: bool,
    /// While it is set, each call has this secret too.
    pub(super) marked_secret: Mutex<Option<String>>,
    /// The messages of all errors, with their secrets.
    pub(super) errors: Mutex<String>,
    pub(super) container: Option<Mutex<Container>>,
    endpoint: Endpoint,
    is_stopped: Arc<AtomicBool>,
    is_cleaning: AtomicBool,
}

impl Driver {
    /// Starts the plugin if that is up to us, and asks what it can do.
    pub(super) fn connect(
        endpoint: Endpoint,
        options: Options,
        is_stopped: Arc<AtomicBool>,
    ) -> io::Result<Self> {
        if options.command.is_some() && UnixStream::connect(endpoint.path()).is_ok() {
            let message =
                format!("{endpoint} is in use: stop its server or choose another endpoint");
            return Err(io::Error::new(io::ErrorKind::AddrInUse, message));
        }
        let container = options.command.clone().map(|it| Container::new(it, endpoint.clone()));
        let (info, node, declared, expands_online, marked_secret, errors, is_cleaning) =
            Default::default();
        let container = container.transpose()?.map(Mutex::new);
        let mut driver = Self {
            options,
            info,
            node,
            declared,
            expands_online,
            marked_secret,
            errors,
            container,
            endpoint,
            is_stopped,
            is_cleaning,
        };
        driver.start().and_then(|()| driver.ask()).map_err(|stop| match stop {
            Stop::Interrupted => io::ErrorKind::Interrupted.into(),
            stop => io::Error::other(stop.to_string()),
        })?;
        driver.options.classes.check(&driver.info.name)?;
        Ok(driver)
    }

    pub(super) fn has(&self, capability: impl Into<Capability>) -> bool {
        self.declared.contains(&capability.into())
    }

    /// Calls an RPC such as `Node/NodeStageVolume` once.
    pub(super) fn call<T: Message + Default>(&self, rpc: &str, request: impl Message) -> Step<T> {
        self.call_within(self.options.timeout, rpc, request)
    }

    pub(super) fn call_within<T: Message + Default>(
        &self,
        limit: Duration,
        rpc: &str,
        request: impl Message,
    ) -> Step<T> {
        self.go_on()?;
        let (service, name) = rpc.split_once('/').unwrap_or_default();
        let controller = self.options.controller.as_ref().filter(|_| service == "Controller");
        call_once(controller.unwrap_or(&self.endpoint), limit, rpc, &request).map_err(|failure| {
            let Failure::Error { code, message, .. } = failure else {
                return Stop::Call { code: None, text: format!("{name}: {failure}") };
            };
            self.errors.lock().push_str(&message);
            let text = format!("{name} answers {}: {}", code_name(code), self.shown(&message));
            Stop::Call { code: Some(code), text }
        })
    }

    /// Callers repeat a failed call with a backoff, so only an error that stays is a fault.
    pub(super) fn retried<T>(&self, mut call: impl FnMut() -> Step<T>) -> Step<T> {
        let (start, mut pause, mut failing) = (Instant::now(), Duration::from_millis(20), None);
        loop {
            let error = match call() {
                Err(error @ Stop::Call { .. }) => error,
                result => return result,
            };
            // The plugin may still be at work.
            let is_busy = matches!(error.code(), Some(Code::Aborted | Code::DeadlineExceeded));
            if is_busy && start.elapsed() > self.options.timeout {
                return Err(error.when("until the end of --volume-timeout"));
            }
            let has_failed = !is_busy
                && failing.get_or_insert_with(Instant::now).elapsed() > self.options.retry_for;
            if has_failed || !self.is_running() {
                return Err(error);
            }
            sleep(pause);
            pause = LONGEST_BACKOFF.min(pause * 2);
        }
    }

    /// For a kind of call as classes name it, such as `node-stage`.
    pub(super) fn secrets(&self, call: &str) -> HashMap<String, String> {
        let mut secrets = self.options.classes.secrets(call);
        secrets
            .extend(self.marked_secret.lock().clone().map(|it| ("csi-verify-password".into(), it)));
        secrets
    }

    /// Fails if the user wants the run to end, except while we clean up.
    pub(super) fn go_on(&self) -> Step {
        let goes_on =
            self.is_cleaning.load(Ordering::SeqCst) || !self.is_stopped.load(Ordering::SeqCst);
        if goes_on { Ok(()) } else { Err(Stop::Interrupted) }
    }

    pub(super) fn cleaning<T>(&self, clean: impl FnOnce() -> T) -> T {
        self.is_cleaning.store(true, Ordering::SeqCst);
        let result = clean();
        self.is_cleaning.store(false, Ordering::SeqCst);
        result
    }

    pub(super) fn needs_command(&self) -> Step {
        self.container
            .as_ref()
            .map_or(not_tested("needs --command, to kill the plugin"), |_| Ok(()))
    }

    pub(super) fn kill(&self) -> Step {
        self.container.iter().for_each(|container| container.lock().kill());
        match UnixStream::connect(self.endpoint.path()) {
            Ok(_) => not_tested("the plugin is not a process of --command, so it cannot be killed"),
            Err(_) => Ok(()),
        }
    }

    /// Starts a new container unless one runs, and waits until the plugin is ready.
    pub(super) fn start(&self) -> Step {
        if let Some(container) = self.container.as_ref().filter(|_| !self.is_running()) {
            container.lock().start().map_err(|error| Stop::NotTested(error.to_string()))?;
        }
        let limit = if self.container.is_some() { START_WITHIN } else { self.options.retry_for };
        let start = Instant::now();
        loop {
            let reason = match self.call::<ProbeResponse>("Identity/Probe", ()) {
                Ok(ProbeResponse { ready: Some(false) }) => {
                    "Probe says that it is not ready".to_owned()
                }
                Err(Stop::Call { text, .. }) => text,
                answer => return answer.map(drop),
            };
            if start.elapsed() > limit || !self.is_running() {
                return Err(Stop::Failed(format!(
                    "the plugin does not start: {reason}{}",
                    self.last_words()
                )));
            }
            sleep(Duration::from_millis(5));
        }
    }

    /// True for a plugin that we have not started.
    pub(super) fn is_running(&self) -> bool {
        self.container.as_ref().is_none_or(|container| container.lock().is_running())
    }

    pub(super) fn was_killed(&self) -> bool {
        self.container.as_ref().is_some_and(|container| container.lock().was_killed)
    }

    /// The end of its log, to add to a message.
    pub(super) fn last_words(&self) -> String {
        let Some(container) = &self.container else { return String::new() };
        let log = self.options.classes.hide_secrets(&container.lock().log());
        let start = log.char_indices().rev().take(MAX_TEXT).last().map_or(0, |(index, _)| index);
        format!("; it wrote: {}", self.shown(&log[start..]))
    }

    /// A path as the plugin sees it. Other namespaces get a mount, but no later change of its flags.
    pub(super) fn view(&self, path: &Path) -> Option<PathBuf> {
        let peer = socket_peercred(UnixStream::connect(self.endpoint.path()).ok()?).ok()?;
        Some(PathBuf::from(format!("/proc/{}/root{}", peer.pid, path.display())))
            .filter(|it| it.exists())
    }

    /// Text of the plugin for a report.
    pub(super) fn shown(&self, text: &str) -> String {
        let text = self.options.classes.hide_secrets(text);
        text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(MAX_TEXT).collect()
    }

    fn ask(&mut self) -> Step {
        self.info = self.call("Identity/GetPluginInfo", ())?;
        self.node = self.retried(|| self.call("Node/NodeGetInfo", ()))?;
        let plugin: GetPluginCapabilitiesResponse =
            self.call("Identity/GetPluginCapabilities", ())?;
        self.expands_online = plugin.capabilities.iter().any(|it| {
            matches!(it.r#type, Some(plugin_capability::Type::VolumeExpansion(way)) if way.r#type() == VolumeExpansion::Online)
        });
        let node: NodeGetCapabilitiesResponse = self.call("Node/NodeGetCapabilities", ())?;
        for node_service_capability::Type::Rpc(rpc) in
            node.capabilities.iter().flat_map(|it| it.r#type)
        {
            self.declared.insert(rpc.r#type().into());
        }
        let controller: ControllerGetCapabilitiesResponse =
            match self.call("Controller/ControllerGetCapabilities", ()) {
                Err(error) if error.code() == Some(Code::Unimplemented) => Default::default(),
                answer => answer?,
            };
        for controller_service_capability::Type::Rpc(rpc) in
            controller.capabilities.iter().flat_map(|it| it.r#type)
        {
            self.declared.insert(rpc.r#type().into());
        }
        // Also numbers that CSI has withdrawn. Another rule reports them.
        self.declared.remove(&ControllerCapability::Unknown.into());
        self.declared.remove(&NodeCapability::Unknown.into());
        Ok(())
    }
}

impl From<ControllerCapability> for Capability {
    fn from(capability: ControllerCapability) -> Self {
        Self::Controller(capability)
    }
}

impl From<NodeCapability> for Capability {
    fn from(capability: NodeCapability) -> Self {
        Self::Node(capability)
    }
}

impl std::fmt::Display for Capability {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Controller(it) => write!(f, "Controller {}", it.as_str_name()),
            Self::Node(it) => write!(f, "Node {}", it.as_str_name()),
            Self::RawBlock => write!(f, "raw block volumes"),
            Self::MountOptions => write!(f, "mount options"),
            Self::Inline => write!(f, "inline volumes"),
        }
    }
}
