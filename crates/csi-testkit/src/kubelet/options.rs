//! The options of the simulated kubelet: its directory, its version and its faults.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use grpc_socket::Authority;

/// Where and how a simulated kubelet runs.
#[derive(Clone, Debug)]
pub struct Options {
    /// The kubelet's root directory, which is `/var/lib/kubelet` on a real node. The kubelet finds
    /// registration sockets in the subdirectory `plugins_registry`.
    pub root: PathBuf,
    /// The name of the Node.
    pub node_name: String,
    /// The labels that the Node has in addition to the standard labels of every node.
    pub node_labels: BTreeMap<String, String>,
    /// The Kubernetes version whose kubelet is simulated.
    pub version: Version,
    /// The faults to simulate.
    pub faults: Vec<Fault>,
    /// How often the kubelet checks for sockets to register or deregister. A real kubelet checks
    /// once a second.
    pub interval: Duration,
}

impl Options {
    /// Returns the options for the latest kubelet, without faults, on a node called `node-1`.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self {
            root: root.into(),
            node_name: "node-1".to_owned(),
            node_labels: BTreeMap::new(),
            version: Version::LATEST,
            faults: Vec::new(),
            interval: Duration::from_secs(1),
        }
    }

    pub(super) fn registration_directory(&self) -> PathBuf {
        self.root.join("plugins_registry")
    }
}

/// A minor version of Kubernetes, from 1.20 to 1.38.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version(u8);

impl Version {
    /// The latest supported version.
    pub const LATEST: Self = Self(38);
    const OLDEST: Self = Self(20);

    /// Returns the `:authority` header that this kubelet sends to a registration socket.
    pub(super) fn registration_authority(self) -> Authority {
        if self.0 >= 29 { Authority::EncodedPath } else { Authority::Path }
    }

    /// Returns the `:authority` header that this kubelet sends to a driver.
    pub fn plugin_authority(self) -> Authority {
        if self.0 >= 26 { Authority::Localhost } else { Authority::Path }
    }

    /// Whether this kubelet retries a failed registration on the same socket. Kubelets before 1.36
    /// retry only when a new socket appears.
    pub(super) fn retries_registration(self) -> bool {
        self.0 >= 36
    }
}

impl FromStr for Version {
    type Err = String;

    fn from_str(version: &str) -> Result<Self, String> {
        let minor = version.strip_prefix("1.").and_then(|minor| minor.parse().ok());
        minor
            .filter(|minor| (Self::OLDEST.0..=Self::LATEST.0).contains(minor))
            .map(Self)
            .ok_or_else(|| format!("expected {} to {}", Self::OLDEST, Self::LATEST))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "1.{}", self.0)
    }
}

/// A failure of the kubelet that a registrar has to survive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `refuse=TEXT`: refuses every driver with this text.
    Refuse(String),
    /// `refuse-first=N`: refuses the first N registrations of each driver.
    RefuseFirst(u32),
    /// `never-notify`: never sends the result of a registration to the registrar.
    NeverNotify,
    /// `restart-every=DURATION`: restarts the kubelet at this interval.
    RestartEvery(Duration),
    /// `drop-connection`: closes the connection to the registrar instead of sending the result.
    DropConnection,
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(fault: &str) -> Result<Self, String> {
        let (name, value) = fault.split_once('=').unwrap_or((fault, ""));
        let parsed = match name {
            "refuse" if !value.is_empty() => Some(Self::Refuse(value.to_owned())),
            "refuse-first" => value.parse().ok().map(Self::RefuseFirst),
            "never-notify" if value.is_empty() => Some(Self::NeverNotify),
            "restart-every" => csi_identity::parse_duration(value)
                .ok()
                .filter(|interval| !interval.is_zero())
                .map(Self::RestartEvery),
            "drop-connection" if value.is_empty() => Some(Self::DropConnection),
            _ => None,
        };
        parsed.ok_or_else(|| {
            "expected refuse=TEXT, refuse-first=N, never-notify, restart-every=DURATION or \
             drop-connection"
                .to_owned()
        })
    }
}
