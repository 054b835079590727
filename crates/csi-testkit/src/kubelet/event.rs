//! The events of a simulated kubelet, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use csi_identity::code_name;
use csi_proto::csi::v1::NodeGetInfoResponse;
use csi_proto::pluginregistration::v1::PluginInfo;
use humantime::{format_duration, format_rfc3339_millis};
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::{CsiNodeDriver, Version};

/// One thing that a kubelet noticed or did. `Display` formats the event as one readable line.
#[derive(Clone, Debug)]
pub struct Event {
    /// The time of the event. For a gRPC call, this is the time at which the call ended.
    pub time: SystemTime,
    /// How long the call took, if the event is a call.
    pub duration: Option<Duration>,
    /// The path of the registration socket that the event is about.
    pub socket: Option<PathBuf>,
    /// The name of the driver, once the kubelet knows the name.
    pub driver: Option<String>,
    /// The kind of the event, with its details.
    pub kind: EventKind,
}

/// The kind of a kubelet's [`Event`]. The variants for gRPC calls contain the response.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the fields are those of the calls")]
pub enum EventKind {
    /// The kubelet started, or started again.
    Started { version: Version, directory: PathBuf },
    /// A registration socket appeared in the kubelet's directory.
    Discovered,
    /// The kubelet ignored a file in its directory.
    Ignored { reason: String },
    /// A registration socket was removed from the kubelet's directory.
    Removed,
    /// The kubelet connected to the registration socket.
    Dial(Result<(), Status>),
    /// The kubelet called GetInfo of the registrar, to get the driver's name and socket.
    GetInfo(Result<PluginInfo, Status>),
    /// The kubelet accepted the driver's name and CSI versions from GetInfo.
    Validated,
    /// The kubelet called NodeGetInfo of the driver.
    NodeGetInfo { endpoint: PathBuf, result: Result<NodeGetInfoResponse, Status> },
    /// The kubelet wrote the driver's node ID and topology to the Node. `labels` has only the
    /// labels that were added.
    Node { node_id: String, labels: BTreeMap<String, String> },
    /// The kubelet added the driver to the CSINode.
    CsiNode(CsiNodeDriver),
    /// The kubelet sent the result of the registration to the registrar. `error` is `None` if the
    /// driver is registered.
    Notified { error: Option<String>, result: Result<(), Status> },
    /// The registration succeeded, so the driver can mount volumes.
    Registered,
    /// The registration failed.
    Refused { reason: String },
    /// The CSINode no longer lists the driver.
    Deregistered,
    /// The kubelet will retry this socket after the backoff `pause`.
    NextRetry { pause: Duration },
    /// The kubelet will not retry the failed registration until the registration socket is created
    /// again.
    NoRetry,
}

impl Event {
    /// Returns the event's name in the output, such as `registered`. A call has the name of its
    /// RPC.
    pub fn name(&self) -> &'static str {
        self.describe().name
    }

    /// Returns the event as a JSON object with `time`, `event` and `message`. Where they apply, the
    /// object also has `socket`, `driver`, `code`, `duration_ms`, and the fields of the request and
    /// the response.
    pub fn to_json(&self) -> Value {
        let EventDescription { name, message, details } = self.describe();
        let mut event = json!({
            "time": format_rfc3339_millis(self.time).to_string(),
            "event": name,
            "socket": self.socket,
            "driver": self.driver,
            "code": self.code().map(code_name),
            "message": message,
            "duration_ms": self.duration.map(milliseconds),
        });
        if let Value::Object(event) = &mut event
            && let Value::Object(details) = details
        {
            event.retain(|_, value| !value.is_null());
            event.extend(details);
        }
        event
    }

    /// Returns the gRPC code of the call, or `None` if the event is not a call.
    fn code(&self) -> Option<Code> {
        let error = match &self.kind {
            EventKind::Dial(result) | EventKind::Notified { result, .. } => result.as_ref().err(),
            EventKind::GetInfo(result) => result.as_ref().err(),
            EventKind::NodeGetInfo { result, .. } => result.as_ref().err(),
            _ => return None,
        };
        Some(error.map_or(Code::Ok, Status::code))
    }

    /// Returns the name, the message and the JSON fields of the event.
    pub(super) fn describe(&self) -> EventDescription {
        let no_details = || json!({});
        let (name, message, details) = match &self.kind {
            EventKind::Started { version, directory } => (
                "started",
                format!("kubelet {version} watches {}", directory.display()),
                json!({"version": version.to_string(), "directory": directory}),
            ),
            EventKind::Discovered => ("discovered", "new socket".to_owned(), no_details()),
            EventKind::Ignored { reason } => ("ignored", reason.clone(), no_details()),
            EventKind::Removed => ("removed", "socket was removed".to_owned(), no_details()),
            EventKind::Dial(Ok(())) => ("dial", "connected".to_owned(), no_details()),
            EventKind::Dial(Err(status)) => ("dial", status.message().to_owned(), no_details()),
            EventKind::GetInfo(Ok(info)) => {
                let PluginInfo { r#type, name, endpoint, supported_versions } = info;
                let versions = supported_versions.join(" ");
                (
                    "GetInfo",
                    format!("{type} {name} at {endpoint}, supports {versions}"),
                    json!({
                        "type": r#type,
                        "name": name,
                        "endpoint": endpoint,
                        "supported_versions": supported_versions,
                    }),
                )
            }
            EventKind::GetInfo(Err(status)) => {
                ("GetInfo", status.message().to_owned(), no_details())
            }
            EventKind::Validated => ("validated", "version is supported".to_owned(), no_details()),
            EventKind::NodeGetInfo { endpoint, result: Ok(info) } => {
                let topology = info.accessible_topology.as_ref().map(|topology| &topology.segments);
                let segments = topology.into_iter().flatten();
                let segments: String =
                    segments.map(|(key, value)| format!(", {key}={value}")).collect();
                let limit = match info.max_volumes_per_node {
                    0 => String::new(),
                    limit => format!(", at most {limit} volumes"),
                };
                (
                    "NodeGetInfo",
                    format!("node ID {}{limit}{segments}", info.node_id),
                    json!({
                        "endpoint": endpoint,
                        "node_id": info.node_id,
                        "max_volumes_per_node": info.max_volumes_per_node,
                        "accessible_topology": topology,
                    }),
                )
            }
            EventKind::NodeGetInfo { endpoint, result: Err(status) } => {
                ("NodeGetInfo", status.message().to_owned(), json!({"endpoint": endpoint}))
            }
            EventKind::Node { node_id, labels } => {
                let added: String =
                    labels.iter().map(|(key, value)| format!(", label {key}={value}")).collect();
                (
                    "node",
                    format!("Node has node ID {node_id}{added}"),
                    json!({"node_id": node_id, "labels": labels}),
                )
            }
            EventKind::CsiNode(driver) => (
                "csinode",
                format!("CSINode lists the driver with node ID {}", driver.node_id),
                json!({
                    "node_id": driver.node_id,
                    "topology_keys": driver.topology_keys,
                    "allocatable": driver.max_volumes,
                }),
            ),
            EventKind::Notified { error, result } => {
                let message = match (result, error) {
                    (Err(status), _) => status.message().to_owned(),
                    (Ok(()), None) => "registrar notified: registered".to_owned(),
                    (Ok(()), Some(error)) => format!("registrar notified: {error}"),
                };
                (
                    "notified",
                    message,
                    json!({
                        "plugin_registered": error.is_none(),
                        "error": error.clone().unwrap_or_default(),
                    }),
                )
            }
            EventKind::Registered => ("registered", "ready for volumes".to_owned(), no_details()),
            EventKind::Refused { reason } => ("refused", reason.clone(), no_details()),
            EventKind::Deregistered => {
                ("deregistered", "removed from the CSINode".to_owned(), no_details())
            }
            EventKind::NextRetry { pause } => (
                "next_retry",
                format!("in {}", format_duration(*pause)),
                json!({"pause_ms": milliseconds(*pause)}),
            ),
            EventKind::NoRetry => {
                ("no_retry", "only a new socket will be tried".to_owned(), no_details())
            }
        };
        EventDescription { name, message, details }
    }
}

/// The parts of an [`Event`] from which its text, its JSON and its diagram are made.
pub(super) struct EventDescription {
    pub(super) name: &'static str,
    /// The human-readable description of the event.
    pub(super) message: String,
    /// A JSON object with the fields of the request and the response.
    details: Value,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = format_rfc3339_millis(self.time).to_string();
        let EventDescription { name, message, .. } = self.describe();
        // The line shows only the time of day, without the date.
        write!(f, "{} {name:<12} ", &time[11..23])?;
        if let Some(driver) = self.driver.as_ref().filter(|driver| !driver.is_empty()) {
            write!(f, "{driver}: ")?;
        } else if let Some(file) = self.socket.as_ref().and_then(|socket| socket.file_name()) {
            write!(f, "{}: ", file.display())?;
        }
        match self.code() {
            None | Some(Code::Ok) => {}
            Some(code) => write!(f, "{} ", code_name(code))?,
        }
        f.write_str(&message)?;
        match self.duration {
            Some(duration) => write!(f, " ({} ms)", milliseconds(duration)),
            None => Ok(()),
        }
    }
}

/// Converts a duration to milliseconds, rounded to two decimal places.
fn milliseconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e5).round() / 1e2
}
