//! Derives the state of each driver on each node from the CSINode, the Node and the driver's pod.
//!
//! The CSINode lists the registered drivers, and has an annotation for each driver that publishes
//! its *identity*: its version, capabilities and health. A killed driver cannot update its
//! annotation. So a driver is [`NodeState::Ready`] only if the Node and the driver's pod confirm
//! the annotation.

use std::collections::{BTreeMap, BTreeSet};

use csi_identity::RegistrationState;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::common_fields::{NORMAL_WAIT_SECONDS, PartialMetadata, seconds_between};
use super::driver_pods::{DriverPods, PodQuery, PublisherState, RecentPodChange};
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
    /// Whether the driver on this node is not ready only because of a rolling update, which is not
    /// a problem. This is assumed for at most a minute for each step of the update.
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
    /// The state that the driver has published on the CSINode is out of date, because the process
    /// that published it has terminated.
    Stale,
    /// The Node is not ready, or was deleted.
    NodeDown,
    /// It is not known whether the driver is ready on this node. For example, the driver runs
    /// without `--publish-identity`, which writes its state to the CSINode, or its pod cannot be
    /// read to check that it still runs.
    Unknown,
    /// The driver is registered and ready, and both its container and its node are running.
    Ready,
}

/// The states of all drivers on all nodes.
pub(super) struct DriverNodes {
    /// The nodes on which each driver is registered or tries to register, by the driver's name.
    pub(super) by_driver: BTreeMap<String, Vec<Node>>,
    /// The namespaces of the pods that have published each driver's state on a CSINode, by the
    /// driver's name.
    pub(super) pod_namespaces: BTreeMap<String, BTreeSet<String>>,
    /// The names of all nodes that have a CSINode.
    node_names: Vec<String>,
}

/// The data that one CSINode has about one driver.
#[derive(Default)]
struct CsiNodeEntry {
    /// Whether the CSINode's `spec.drivers` lists the driver, which means that it is registered.
    is_listed: bool,
    /// Whether the CSINode is at most a minute old.
    is_new: bool,
    /// The state that the driver has published in its CSINode annotation, or the error if the
    /// annotation is invalid. It is `None` if there is no annotation.
    annotation: Option<Result<Identity, String>>,
}

/// A [`CsiNodeEntry`] together with the names of its driver and its node.
struct DriverOnNode {
    driver: String,
    node_name: String,
    entry: CsiNodeEntry,
}

/// A driver's state on a node, with the reason that the report shows for that state.
struct StateWithReason {
    state: NodeState,
    reason: String,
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
    /// Reads the CSINodes and the drivers' pods, and derives the state of each driver on each node.
    /// Drivers for which `is_wanted` returns `false` are skipped. Returns `None` if the CSINodes
    /// cannot be listed.
    pub(super) async fn read(
        reader: &ClusterReader,
        topology: &NodeTopology,
        is_wanted: &impl Fn(&str) -> bool,
    ) -> Result<Option<Self>, ReadError> {
        let mut node_names = Vec::new();
        let mut drivers_on_nodes = Vec::new();
        let add_csi_node = |csi_node: PartialCsiNode| {
            for (driver, entry) in csi_node.entries_by_driver(reader.now()) {
                if is_wanted(driver) {
                    drivers_on_nodes.push(DriverOnNode {
                        driver: driver.to_owned(),
                        node_name: csi_node.metadata.name.clone(),
                        entry,
                    });
                }
            }
            node_names.push(csi_node.metadata.name);
        };
        let list = ListRequest::new(STORAGE_API, "csinodes");
        let was_listed = reader.for_each_object(list, add_csi_node).await?;
        if !was_listed {
            return Ok(None);
        }

        let mut queries = Vec::new();
        for DriverOnNode { entry, .. } in &drivers_on_nodes {
            queries.extend(entry.pod_query());
        }
        let pods = DriverPods::read(reader, queries).await?;

        let mut nodes =
            Self { by_driver: BTreeMap::new(), pod_namespaces: BTreeMap::new(), node_names };
        for driver_on_node in drivers_on_nodes {
            nodes.add(driver_on_node, topology, &pods);
        }
        Ok(Some(nodes))
    }

    /// Returns the names of all nodes that have a CSINode and are not in `excluded`.
    pub(super) fn node_names_except(&self, excluded: &[Node]) -> Vec<String> {
        let excluded: BTreeSet<_> = excluded.iter().map(|node| &node.name).collect();
        self.node_names.iter().filter(|name| !excluded.contains(name)).cloned().collect()
    }

    /// Derives the state of one driver on one node, and adds the node to the driver's list.
    fn add(&mut self, driver_on_node: DriverOnNode, topology: &NodeTopology, pods: &DriverPods) {
        let DriverOnNode { driver, node_name, entry } = driver_on_node;
        let pod = entry.identity().and_then(|identity| identity.pod.as_deref());
        let published_at = entry.identity().map(Identity::last_change_time);
        let publisher = published_at.map(|time| pods.publisher_state(pod, time));
        // An uninstalled driver can leave its annotation behind, because uninstalling a chart
        // removes the driver's RBAC permissions before the driver can clean up.
        if !entry.is_listed && publisher == Some(PublisherState::PodDeleted) {
            return;
        }

        let StateWithReason { state, reason } = entry.judge(topology.health(&node_name), publisher);
        let change = pod.and_then(|pod| pods.recent_change(pod, Some(&node_name), published_at));
        let updating = entry.is_updating(state, change);
        if let Some((namespace, _)) = pod.and_then(|pod| pod.split_once('/')) {
            self.pod_namespaces.entry(driver.clone()).or_default().insert(namespace.to_owned());
        }
        let is_outdated = matches!(state, NodeState::Stale | NodeState::NodeDown);
        let identity = if is_outdated { None } else { entry.annotation.and_then(Result::ok) };
        let registered = entry.is_listed;
        let node = Node { name: node_name, registered, state, reason, updating, identity };
        self.by_driver.entry(driver).or_default().push(node);
    }
}

impl PartialCsiNode {
    /// Returns an entry for each driver that the CSINode lists as registered, or that has published
    /// its state in an annotation of the CSINode.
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
        let created_at = self.metadata.creation_timestamp.0;
        let is_new =
            created_at.is_some_and(|time| seconds_between(time, now) <= NORMAL_WAIT_SECONDS);
        for entry in entries.values_mut() {
            entry.is_new = is_new;
        }
        entries
    }
}

impl CsiNodeEntry {
    /// Returns the version, capabilities and health that the driver has published on the CSINode,
    /// if its annotation exists and is valid.
    fn identity(&self) -> Option<&Identity> {
        self.annotation.as_ref()?.as_ref().ok()
    }

    /// Returns the request to read the pod that has published the driver's state on this CSINode.
    /// If the CSINode shows a problem, the full Pod object is requested, to find out whether a
    /// rolling update is the cause.
    fn pod_query(&self) -> Option<PodQuery<'_>> {
        let pod = self.identity()?.pod.as_deref()?;
        let best_case = self.judge(NodeHealth::Ready, Some(PublisherState::Running));
        Some(PodQuery { pod, needs_details: best_case.state != NodeState::Ready })
    }

    /// Returns whether a rolling update explains why the driver on a node is not ready or not
    /// registered. `change` says whether the driver's pod has just started or is being replaced.
    ///
    /// A replacement of the pod explains these states in any case. A recent start explains them
    /// only if the driver reports no error.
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

    /// Derives the driver's state on the node from the CSINode, from the Node's health, and from
    /// `publisher`, which says whether the process that wrote the driver's CSINode annotation still
    /// runs.
    fn judge(&self, health: NodeHealth, publisher: Option<PublisherState>) -> StateWithReason {
        use NodeState::*;
        // A driver can register before the node's network is up, or after the Nodes were listed.
        if self.is_new && matches!(health, NodeHealth::Missing | NodeHealth::NotReady) {
            return StateWithReason::new(Unknown, "the Node is new and not ready yet");
        }
        if health == NodeHealth::Missing {
            return StateWithReason::new(NodeDown, "the Node was deleted");
        }
        if health == NodeHealth::NotReady {
            return StateWithReason::new(NodeDown, "the Node is not ready");
        }
        match (&self.annotation, publisher) {
            (Some(Ok(identity)), Some(publisher)) => {
                self.judge_identity(identity, health, publisher)
            }
            (Some(Err(error)), _) => {
                StateWithReason::new(Unknown, format!("invalid annotation: {error}"))
            }
            _ => StateWithReason::new(
                Unknown,
                "the driver runs without --publish-identity, or lacks a token or RBAC permissions",
            ),
        }
    }

    /// Derives a driver's state on a node that is not down. `identity` is the state that the driver
    /// has written to its CSINode annotation.
    ///
    /// A killed driver cannot update that annotation. So the result is `Ready` only if the
    /// annotation says so, the Node is ready (`health`), and the process that wrote the annotation
    /// still runs in a ready container (`publisher`).
    fn judge_identity(
        &self,
        identity: &Identity,
        health: NodeHealth,
        publisher: PublisherState,
    ) -> StateWithReason {
        use NodeState::*;
        if publisher == PublisherState::PodDeleted {
            return StateWithReason::new(Stale, "the pod that published the identity was deleted");
        }
        if let PublisherState::Terminated(reason) = publisher {
            return StateWithReason::new(Stale, reason);
        }
        if !identity.is_ready() {
            return StateWithReason::new(NotReady, &identity.readiness.reason);
        }
        if let Some(registration) = &identity.registration {
            if !identity.has_registration_state(RegistrationState::Registered) {
                let colon = if registration.reason.is_empty() { "" } else { ": " };
                let reason = format!("{}{colon}{}", registration.state, registration.reason);
                return StateWithReason::new(NotRegistered, reason);
            }
            // The registrar notices that a driver has died before the next Probe does.
            if !registration.reason.is_empty() {
                return StateWithReason::new(NotReady, &registration.reason);
            }
        }
        if !self.is_listed {
            return StateWithReason::new(NotRegistered, "the CSINode does not list the driver");
        }
        if publisher == PublisherState::Unready {
            return StateWithReason::new(NotReady, "its container is not ready");
        }

        let unconfirmed =
            |why| StateWithReason::new(Unknown, format!("its last report is unconfirmed: {why}"));
        if let PublisherState::Unknown(why) = publisher {
            return unconfirmed(why);
        }
        if health == NodeHealth::Unknown {
            return unconfirmed("the Node cannot be read");
        }
        StateWithReason::new(Ready, String::new())
    }
}

impl StateWithReason {
    fn new(state: NodeState, reason: impl Into<String>) -> Self {
        Self { state, reason: reason.into() }
    }
}

/// Returns whether the state that a driver has published on the CSINode shows a real failure, and
/// not only a driver that is still starting.
fn reports_failure(identity: &Identity) -> bool {
    if identity.has_registration_state(RegistrationState::Refused)
        || identity.has_registration_state(RegistrationState::Blocked)
    {
        return true;
    }
    if let Some(registration) = &identity.registration
        && identity.has_registration_state(RegistrationState::Registered)
    {
        let has_registrar_error = !registration.reason.is_empty();
        let became_unready_after_registration =
            !identity.is_ready() && registration.since < identity.readiness.since;
        if has_registrar_error || became_unready_after_registration {
            return true;
        }
    }
    // A driver that is neither ready nor starting has returned an error from Probe.
    !identity.is_ready() && !identity.is_starting()
}
