//! Derives the state of each driver on each node from the CSINode, the Node and the driver's pod.
//!
//! The CSINode lists the registered drivers, and has an identity annotation for each driver that
//! publishes its state. A killed driver cannot update its annotation. So a driver is
//! [`NodeState::Ready`] only if the Node and the driver's pod confirm the annotation.

use std::collections::{BTreeMap, BTreeSet};

use csi_identity::State;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::common_fields::{NORMAL_WAIT_SECONDS, PartialMetadata};
use super::driver_pods::{DriverPods, PublisherState, RecentPodChange};
use super::node_topology::{NodeHealth, NodeTopology};
use super::reader::{ClusterReader, ListRequest, ReadError, STORAGE_API};
use crate::node_status::annotation::{IDENTITY_ANNOTATION_PREFIX, Identity};

/// The state of one driver on one node.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Node {
    /// The name of the node.
    pub name: String,
    /// Whether the node's CSINode lists the driver.
    pub registered: bool,
    /// The driver's state on this node, derived from the CSINode, the Node and the driver's pod.
    pub state: NodeState,
    /// The reason why the state is not [`NodeState::Ready`]. It is empty for a ready driver.
    pub reason: String,
    /// Whether the state is a normal step of a rolling update that has not lasted too long. Such a
    /// state is not a problem.
    pub updating: bool,
    /// The version, capabilities and readiness that the driver has published on the CSINode. It is
    /// `None` if the driver has published nothing, or if the data is known to be out of date.
    pub identity: Option<Identity>,
}

/// Whether a driver is registered and ready on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NodeState {
    /// Probe fails, or reports that the driver is not ready.
    NotReady,
    /// The kubelet has not accepted the driver's registration.
    NotRegistered,
    /// The published state is out of date, because the process that published it has terminated.
    Stale,
    /// The Node is not ready, or was deleted.
    NodeDown,
    /// The driver publishes no identity, or nothing confirms that the driver still runs.
    Unknown,
    /// The driver is registered and ready, and both its container and its node are running.
    Ready,
}

/// The states of all drivers on all nodes.
pub(super) struct DriverNodes {
    /// The nodes on which each driver is registered or tries to register, by the driver's name.
    pub(super) by_driver: BTreeMap<String, Vec<Node>>,
    /// The namespaces of the pods that each driver's annotations name.
    pub(super) namespaces: BTreeMap<String, BTreeSet<String>>,
    names: Vec<String>,
}

/// The data that one CSINode has about one driver.
#[derive(Default)]
struct CsiNodeEntry {
    /// Whether the CSINode's `spec.drivers` lists the driver, which means that it is registered.
    is_listed: bool,
    /// Whether the CSINode is at most a minute old.
    is_new: bool,
    /// The driver's parsed identity annotation or the parse error, if the annotation exists.
    annotation: Option<Result<Identity, String>>,
}

#[derive(Deserialize)]
struct PartialCsiNode {
    metadata: PartialMetadata,
    spec: CsiNodeSpec,
}

#[derive(Deserialize)]
struct CsiNodeSpec {
    drivers: Option<Vec<RegisteredDriver>>,
}

#[derive(Deserialize)]
struct RegisteredDriver {
    name: String,
}

impl DriverNodes {
    /// Reads the CSINodes and the drivers' pods, and derives the state of each wanted driver on
    /// each node. Returns `None` if the CSINodes cannot be listed.
    pub(super) async fn read(
        reader: &ClusterReader,
        topology: &NodeTopology,
        is_wanted: &impl Fn(&str) -> bool,
    ) -> Result<Option<Self>, ReadError> {
        let (mut names, mut entries) = (Vec::new(), Vec::new());
        let add = |it: PartialCsiNode| {
            let wanted = it
                .entries_by_driver(reader.now())
                .into_iter()
                .filter(|(driver, _)| is_wanted(driver));
            let node = &it.metadata.name;
            entries.extend(wanted.map(|(name, entry)| (name.to_owned(), node.clone(), entry)));
            names.push(it.metadata.name);
        };
        if !reader.for_each_object(ListRequest::new(STORAGE_API, "csinodes"), add).await? {
            return Ok(None);
        }
        let pods = entries.iter().filter_map(|(.., entry)| {
            let is_well =
                entry.judge(NodeHealth::Ready, Some(PublisherState::Running)).0 == NodeState::Ready;
            Some((entry.identity()?.pod.as_deref()?, !is_well))
        });
        let pods = DriverPods::read(reader, pods.collect()).await?;

        let mut by_driver = BTreeMap::<_, Vec<_>>::new();
        let mut namespaces = BTreeMap::<_, BTreeSet<_>>::new();
        for (driver, name, entry) in entries {
            let writer = entry
                .identity()
                .map(|it| pods.publisher_state(it.pod.as_deref(), it.last_change_time()));
            // Uninstalling a chart takes the driver's rights away before it can clean up.
            if !entry.is_listed && writer == Some(PublisherState::PodDeleted) {
                continue;
            }
            let (state, reason) = entry.judge(topology.health(&name), writer);
            let pod = entry.identity().and_then(|it| it.pod.as_deref());
            let ran_at = entry.identity().map(Identity::last_change_time);
            let updating = entry
                .is_updating(state, pod.and_then(|it| pods.recent_change(it, Some(&name), ran_at)));
            if let Some((namespace, _)) = pod.and_then(|it| it.split_once('/')) {
                namespaces.entry(driver.clone()).or_default().insert(namespace.to_owned());
            }
            let is_current = !matches!(state, NodeState::Stale | NodeState::NodeDown);
            let identity = entry.annotation.and_then(Result::ok).filter(|_| is_current);
            let node =
                Node { name, registered: entry.is_listed, state, reason, updating, identity };
            by_driver.entry(driver).or_default().push(node);
        }
        Ok(Some(Self { by_driver, namespaces, names }))
    }

    /// Returns the names of all nodes that have a CSINode and are not in `excluded`.
    pub(super) fn node_names_except(&self, nodes: &[Node]) -> Vec<String> {
        let own: BTreeSet<_> = nodes.iter().map(|it| &it.name).collect();
        self.names.iter().filter(|name| !own.contains(name)).cloned().collect()
    }
}

impl PartialCsiNode {
    /// Returns an entry for each driver that the CSINode lists or has an identity annotation for.
    fn entries_by_driver(&self, now: Timestamp) -> BTreeMap<&str, CsiNodeEntry> {
        let mut entries = BTreeMap::<&str, CsiNodeEntry>::new();
        for driver in self.spec.drivers.iter().flatten() {
            entries.entry(&driver.name).or_default().is_listed = true;
        }
        for (key, text) in &self.metadata.annotations {
            if let Some(driver) = key.strip_prefix(IDENTITY_ANNOTATION_PREFIX) {
                entries.entry(driver).or_default().annotation = Some(text.parse());
            }
        }
        let age = self.metadata.creation_timestamp.0.map(|it| now.as_second() - it.as_second());
        let is_new = age.is_some_and(|it| it <= NORMAL_WAIT_SECONDS);
        entries.values_mut().for_each(|it| it.is_new = is_new);
        entries
    }
}

impl CsiNodeEntry {
    /// Returns the identity that the driver has published, if its annotation exists and is valid.
    fn identity(&self) -> Option<&Identity> {
        self.annotation.as_ref()?.as_ref().ok()
    }

    /// Returns whether a rolling update explains why the driver is not ready or not registered.
    ///
    /// A pod that is being replaced may show any state. A pod that has just started may be slow,
    /// but an error that it reports is a real problem.
    fn is_updating(&self, state: NodeState, change: Option<RecentPodChange>) -> bool {
        use NodeState::*;
        match (change, state) {
            (Some(RecentPodChange::Replaced), NotReady | NotRegistered | Stale) => true,
            (Some(RecentPodChange::Started), NotReady | NotRegistered) => {
                self.identity().is_some_and(|identity| !reports_failure(identity))
            }
            _ => false,
        }
    }

    /// Derives the driver's state on the node from this entry, from the Node's health, and from the
    /// state of the process that published the identity.
    fn judge(&self, health: NodeHealth, writer: Option<PublisherState>) -> (NodeState, String) {
        use NodeState::*;
        let (identity, writer) = match (health, &self.annotation, writer) {
            // A driver can register before the node's network is up, or after the Nodes were read.
            (NodeHealth::Missing | NodeHealth::NotReady, ..) if self.is_new => {
                return (Unknown, "the Node is new and not ready yet".to_owned());
            }
            (NodeHealth::Missing, ..) => return (NodeDown, "the Node was deleted".to_owned()),
            (NodeHealth::NotReady, ..) => return (NodeDown, "the Node is not ready".to_owned()),
            (_, Some(Ok(identity)), Some(writer)) => (identity, writer),
            (_, Some(Err(error)), _) => return (Unknown, format!("invalid annotation: {error}")),
            _ => return (Unknown, "the driver runs without --publish-identity".to_owned()),
        };
        let unconfirmed = |why| (Unknown, format!("its last report is unconfirmed: {why}"));
        match (writer, &identity.registration) {
            (PublisherState::PodDeleted, _) => {
                (Stale, "the pod that published the identity was deleted".to_owned())
            }
            (PublisherState::Terminated(reason), _) => (Stale, reason),
            _ if !identity.is_ready() => (NotReady, identity.readiness.reason.clone()),
            (_, Some(it)) if !identity.has_registration_state(State::Registered) => {
                let colon = if it.reason.is_empty() { "" } else { ": " };
                (NotRegistered, format!("{}{colon}{}", it.state, it.reason))
            }
            // The registrar sees a driver die before the next Probe does.
            (_, Some(it)) if !it.reason.is_empty() => (NotReady, it.reason.clone()),
            _ if !self.is_listed => {
                (NotRegistered, "the CSINode does not list the driver".to_owned())
            }
            (PublisherState::Unready, _) => (NotReady, "its container is not ready".to_owned()),
            (PublisherState::Unknown(why), _) => unconfirmed(why),
            _ if health == NodeHealth::Unknown => unconfirmed("the Node cannot be read"),
            (PublisherState::Running, _) => (Ready, String::new()),
        }
    }
}

/// Returns whether a published identity shows a real failure, and not only a driver that is still
/// starting.
fn reports_failure(identity: &Identity) -> bool {
    let registered = identity
        .registration
        .as_ref()
        .filter(|_| identity.has_registration_state(State::Registered));
    let has_worked = registered.is_some_and(|it| it.since < identity.readiness.since);
    let is_refused =
        [State::Refused, State::Blocked].into_iter().any(|it| identity.has_registration_state(it));
    is_refused
        || registered.is_some_and(|it| !it.reason.is_empty())
        || !identity.is_ready() && (has_worked || !identity.is_starting())
}
