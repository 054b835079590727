//! Reads the state of a cluster's CSI drivers, as `csi-identity status` shows it.
//!
//! Call [`read`] to get a [`Report`]:
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = csi_controllers::connect(kube::Config::infer().await?)?;
//! let timeout = std::time::Duration::from_secs(10);
//! for driver in csi_controllers::status::read(client, None, timeout).await?.drivers {
//!     println!("{}: {} nodes", driver.name, driver.nodes.len());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A *wait* is an object, such as a PersistentVolumeClaim (PVC) or a PersistentVolume (PV), whose
//! operation has not finished. The documentation of each [`Operation`] says when its wait starts
//! and when the wait is stuck. This page has the other rules in full.
//!
//! # Errors that are transient
//!
//! Some errors also happen with healthy drivers, so they make a wait stuck only after a minute:
//!
//! - `DEADLINE_EXCEEDED` and `ABORTED`;
//! - a conflict between two writers;
//! - a StorageClass or data source that does not exist or is not bound yet;
//! - a volume that is still attached or in use when it should be deleted.
//!
//! The warning events of our controllers have the annotation `csi-identity/cause`, with the value
//! `DependencyMissing`, `SnapshotNotReady` or `Other`. Such an event is judged by that value and by
//! the name of its gRPC code. Events of the upstream sidecars are recognized by their text.
//!
//! # Finding the driver
//!
//! A StorageClass does not say whether its provisioner is a CSI driver. The provisioner counts as a
//! CSI driver if its name is valid for CSI and has a dot, and if it has created only CSI volumes.
//!
//! The driver of a PVC comes from the PVC's annotations, its StorageClass, or a PV that references
//! the PVC. The driver of a snapshot comes from its VolumeSnapshotClass, its source PVC, or a PVC
//! that restores it. A stuck object without a known driver is listed in [`Report::unchecked`].
//!
//! # Rolling updates
//!
//! Each phase of a rolling update is allowed one minute. Meanwhile, [`Node::updating`] or
//! [`Leader::updating`] is true, or [`Driver::updating_daemon_set`] is set.
//!
//! | phase | the minute starts when |
//! |---|---|
//! | the old pod terminates | its deletion began |
//! | the node has no pod | the old pod had its event `Killing` |
//! | the new pod is pending | the new pod was created |
//! | the new pod is not registered or not ready yet | its containers started for the first time |
//! | the driver is on no node at all | its DaemonSet last deleted or created a pod |
//! | a leader's driver is not ready | the leader's pod started, or its deletion began |
//! | a Lease is handed over | the Lease was released or expired |
//!
//! If the driver is on no node at all, the pod template of its DaemonSet must contain the driver's
//! name.
//!
//! A failure of the new pod on a node is a problem at once: Probe returns an error, the kubelet
//! refuses the driver, the container crashes, or the driver stops being ready after its
//! registration.
//!
//! # The driver's own pods
//!
//! A DaemonSet belongs to a driver if it has the driver's name and a plugin directory of the
//! kubelet. A Deployment or StatefulSet in a namespace of the driver belongs to the driver if it
//! has a sidecar, and has the driver's name or the image of that DaemonSet.
//! [`Driver::workload_failures`] says why the pods of these workloads do not run.
//!
//! A rollout cannot finish if a pod has been unschedulable for a minute, or unready or terminating
//! for ten minutes, or if a Deployment is paused or has exceeded its `progressDeadlineSeconds`.
//!
//! # Leases
//!
//! Any user can create a Lease with the name of a driver's Lease. So only the Leases in these
//! namespaces are used, and the other Leases are listed in [`Report::unchecked`]:
//!
//! - `kube-system`;
//! - the namespaces of the pods that publish the driver's identity;
//! - the namespaces of the CSI node plugins on one of the driver's nodes;
//! - the namespaces in the CSIDriver's annotations `meta.helm.sh/release-namespace` and
//!   `csi-identity/namespace`.
//!
//! If no namespace of the driver is found, the oldest Lease is used. An attacher's Lease without a
//! holder is left out if the CSIDriver has `attachRequired: false`.
//!
//! # Nodes
//!
//! With `--publish-identity`, a driver writes its version, capabilities and health, its *identity*,
//! to an annotation on the CSINode. The annotation has no heartbeat, and a killed process cannot
//! remove the annotation. So the annotation is compared with the Node and with the pod that wrote
//! it. In that pod, the container with `--publish-identity` in its arguments is checked. If no
//! container has this flag, the container that registers the driver is checked, or else all
//! containers.
//!
//! - A crashed container shows after the kubelet's next report. A dead node shows after the
//!   `--node-monitor-grace-period` of the kube-controller-manager.
//! - A Node that is not ready in the first minute of its CSINode is [`NodeState::Unknown`].
//! - Kubernetes records times in whole seconds. So a restart is missed if the container crashes in
//!   the second of its last report and is back within two seconds.
//! - If a running driver loses access to the API server, its last report stays until the driver can
//!   write again.
//!
//! # Cost
//!
//! Each list is read in pages, and only objects that wait are kept. Besides the drivers' pods,
//! [`read`] reads the pods that do not run. It reads a running pod only if the pod fails to mount,
//! or possibly uses a volume that waits. It always reads the warning events of pods, and other
//! events only if something waits.
//!
//! # Limits
//!
//! A VolumeSnapshot whose deletion waits for the snapshot-controller is not shown. A failing
//! NodeUnstageVolume is shown only when a pod on another node needs the volume.
//!
//! Nothing watches the mounts of running containers. A dead mount is shown only after a container
//! has failed to restart, and while the event about that failure exists. Older kubelets may stop
//! repeating that event, which then expires after an hour.

mod common_fields;
mod consumer_pods;
mod container_errors;
mod driver_pods;
mod driver_workloads;
mod events;
mod leaders;
mod node_topology;
mod nodes;
mod outages;
mod pvcs;
mod reader;
mod running_pods;
mod snapshots;
mod unusable_pvcs;
mod volume_objects;
mod wait_collection;
mod waiting;
mod workload_failures;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csi_identity::PluginName;
use kube::Client;
use serde::{Deserialize, Serialize};

use self::common_fields::{PartialMetadata, PartialObject};
use self::driver_workloads::CandidateWorkloads;
use self::leaders::ClusterLeases;
pub use self::leaders::Leader;
use self::node_topology::NodeTopology;
use self::nodes::DriverNodes;
pub use self::nodes::{Node, NodeState};
use self::outages::DriverHealthReports;
use self::pvcs::{PartialStorageClass, StorageClassesByName};
pub use self::reader::ReadError;
use self::reader::{ClusterReader, ListRequest, STORAGE_API};
use self::wait_collection::WaitingObjects;
pub use self::waiting::{Operation, Waiting};
pub use self::workload_failures::WorkloadFailure;
pub use crate::api::health_report::{Outage, Pause};
pub use crate::node_status::annotation::{Condition, IDENTITY_ANNOTATION_PREFIX, Identity};

/// The annotations of a CSIDriver that name a namespace in which the driver is installed. An
/// administrator sets the first annotation, and Helm sets the second.
const NAMESPACE_ANNOTATIONS: [&str; 2] =
    ["csi-identity/namespace", "meta.helm.sh/release-namespace"];

/// The state of a cluster's CSI drivers, as [`read`] returns it.
///
/// All strings in the report come from the cluster, so escape them before you print them to a
/// terminal.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// The state of each driver, sorted by the driver's name.
    pub drivers: Vec<Driver>,
    /// Messages that say which objects could not be read or were ignored, and why.
    pub unchecked: Vec<String>,
}

/// The state of one driver in the whole cluster.
///
/// A count or list is `None` if the objects that it is based on could not be read.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Driver {
    /// The driver's name, such as `disk.acme.io`.
    pub name: String,
    /// The number of nodes whose CSINode lists the driver.
    pub registered: Option<usize>,
    /// The driver's DaemonSet as `namespace/name`, if that DaemonSet seems to be in a rolling
    /// update. This is set only if the driver runs on no node, and the DaemonSet deleted or created
    /// a pod in the last minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updating_daemon_set: Option<String>,
    /// The failures that keep the driver's own pods from running.
    pub workload_failures: Vec<WorkloadFailure>,
    /// The reference of the `csi-identity` container image, if the driver's pods run that image.
    pub image: Option<String>,
    /// The namespace of the driver's node pods. It is not serialized.
    #[serde(skip)]
    pub node_namespace: Option<String>,
    /// The names of the StorageClasses whose provisioner is this driver.
    pub storage_classes: Vec<String>,
    /// The state of leader election, with one entry for each controller that has a Lease.
    pub leaders: Option<Vec<Leader>>,
    /// The calls to the driver that keep failing or hanging. An empty list does not prove that the
    /// storage works, because controllers that make no calls report nothing, and neither do the
    /// upstream sidecars.
    pub outages: Option<Vec<Outage>>,
    /// The controllers that are paused because their driver is not ready.
    pub pauses: Option<Vec<Pause>>,
    /// One message for each feature, such as snapshots, that the driver's controllers cannot
    /// provide, because the cluster serves the feature's API only in an older version.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unsupported: Vec<String>,
    /// The PVCs that wait for an operation, such as provisioning or expansion, oldest first.
    pub claims: Option<Vec<Waiting>>,
    /// The VolumeAttachments that wait to be attached or detached, oldest first.
    pub attachments: Option<Vec<Waiting>>,
    /// The volumes that a pod needs to have attached, mounted or unmounted, and for which the pod
    /// is still waiting, oldest first.
    pub mounts: Option<Vec<Waiting>>,
    /// The PVs that wait for their deletion, or for a ready node that matches their node affinity,
    /// oldest first.
    pub volumes: Option<Vec<Waiting>>,
    /// The snapshots and group snapshots that wait to become ready or be deleted, oldest first.
    pub snapshots: Option<Vec<Waiting>>,
    /// The nodes on which the driver is registered, or tries to register.
    pub nodes: Vec<Node>,
    /// The names of the nodes on which the driver is not registered and does not try to register.
    /// This list is filled only if [`read`] was called with the driver's name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub absent_from: Vec<String>,
}

/// Reads the state of the named driver, or of all drivers if `driver` is `None`.
///
/// This function makes only `list` requests, and `timeout` applies to each request.
///
/// Lists that RBAC forbids are skipped and recorded in [`Report::unchecked`]. If the client comes
/// from [`connect`](crate::connect), APIs that the cluster is too old for are skipped and recorded
/// too.
///
/// # Errors
///
/// Fails if the API server is unreachable, returns an error, or forbids all lists.
pub async fn read(
    client: Client,
    driver: Option<&PluginName>,
    timeout: Duration,
) -> Result<Report, ReadError> {
    let reader = ClusterReader::new(client, timeout);
    let is_wanted = |name: &str| match driver {
        Some(driver) => name == driver.as_str(),
        // Provisioners that are not CSI drivers usually have a slash in their names.
        None => name.parse::<PluginName>().is_ok(),
    };
    let mut cluster = ClusterState::read(&reader, &is_wanted).await?;
    let mut names = cluster.driver_names();
    names.extend(driver.map(PluginName::to_string));

    let is_requested_by_name = driver.is_some();
    let mut drivers = Vec::new();
    for name in &names {
        if is_wanted(name) {
            drivers.push(cluster.take_driver(&reader, name, &names, is_requested_by_name).await?);
        }
    }
    Ok(Report { drivers, unchecked: reader.finish()? })
}

/// Everything that `status` has read from the cluster for all drivers, before the data is split
/// into one [`Driver`] for each driver.
///
/// An optional field is `None` if its objects cannot be listed.
struct ClusterState {
    /// Each CSIDriver, by the driver's name.
    csi_drivers: BTreeMap<String, PartialCsiDriver>,
    classes: StorageClassesByName,
    nodes: Option<DriverNodes>,
    leases: Option<ClusterLeases>,
    waits: WaitingObjects,
    /// The problems that the controllers report in Events, such as driver calls that keep failing,
    /// by the driver's name.
    health_reports: Option<BTreeMap<String, DriverHealthReports>>,
    workloads: CandidateWorkloads,
}

type PartialCsiDriver = PartialObject<CsiDriverSpec, ()>;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CsiDriverSpec {
    attach_required: Option<bool>,
}

impl ClusterState {
    /// Lists the objects that the status report needs for all drivers. `is_wanted` gets a driver's
    /// name, and returns whether the report includes that driver.
    async fn read(
        reader: &ClusterReader,
        is_wanted: &impl Fn(&str) -> bool,
    ) -> Result<Self, ReadError> {
        let (csi_drivers, classes, topology) = tokio::try_join!(
            read_csi_drivers(reader),
            read_storage_classes(reader),
            NodeTopology::read(reader),
        )?;
        let (nodes, leases, waits, health_reports, workloads) = tokio::try_join!(
            DriverNodes::read(reader, &topology, is_wanted),
            ClusterLeases::read(reader),
            WaitingObjects::read(reader, &classes, &topology, is_wanted),
            outages::read_health_reports(reader),
            CandidateWorkloads::read(reader),
        )?;
        Ok(Self { csi_drivers, classes, nodes, leases, waits, health_reports, workloads })
    }

    /// Returns the names of all CSI drivers that an object of the cluster mentions.
    fn driver_names(&self) -> BTreeSet<String> {
        let mut names: BTreeSet<_> = self.csi_drivers.keys().cloned().collect();
        if let Some(nodes) = &self.nodes {
            names.extend(nodes.by_driver.keys().cloned());
        }
        // Neither a StorageClass nor a PVC says whether its provisioner is a CSI driver. Other
        // provisioners often have names without a dot, such as nfs-client.
        let is_csi_driver =
            |name: &str| name.contains('.') && !self.waits.non_csi_provisioners.contains(name);
        for class in self.classes.values() {
            if is_csi_driver(&class.provisioner) {
                names.insert(class.provisioner.clone());
            }
        }
        for provisioner in self.waits.pvcs.iter().flat_map(BTreeMap::keys) {
            // For a user who may not list CSINodes, the PVCs are the only source of driver names.
            if self.nodes.is_none() || is_csi_driver(provisioner) {
                names.insert(provisioner.clone());
            }
        }
        if let Some(health_reports) = &self.health_reports {
            names.extend(health_reports.keys().cloned());
        }
        names.extend(self.waits.drivers_with_non_pvc_waits().cloned());
        names
    }

    /// Builds the report of one driver, and reads the driver's workloads and pods for it.
    ///
    /// The driver's data is moved out of `self`, so call this function only once for each driver.
    async fn take_driver(
        &mut self,
        reader: &ClusterReader,
        name: &str,
        all_drivers: &BTreeSet<String>,
        is_requested_by_name: bool,
    ) -> Result<Driver, ReadError> {
        let csi_driver = self.csi_drivers.remove(name).unwrap_or_default();
        let mut namespaces = annotated_namespaces(&csi_driver.metadata);
        let storage_classes = self.storage_classes_of(name);

        let mut nodes = Vec::new();
        let mut registered = None;
        let mut absent_from = Vec::new();
        if let Some(all_nodes) = &mut self.nodes {
            nodes = all_nodes.by_driver.remove(name).unwrap_or_default();
            registered = Some(nodes.iter().filter(|node| node.registered).count());
            namespaces.extend(all_nodes.pod_namespaces.remove(name).unwrap_or_default());
            if is_requested_by_name {
                absent_from = all_nodes.node_names_except(&nodes);
            }
        }

        let installation = self
            .workloads
            .find_installation(reader, name, &csi_driver.metadata, all_drivers, &namespaces)
            .await?;
        let mut workload_failures = Vec::new();
        for workload in &installation.workloads {
            workload_failures.extend(workload_failures::find_failures(reader, workload).await?);
        }
        let is_on_no_node = registered == Some(0) && nodes.is_empty();
        let is_needed = is_requested_by_name || !storage_classes.is_empty();
        let mut updating_daemon_set = None;
        if is_on_no_node && is_needed {
            updating_daemon_set = installation.updating_daemon_set(reader).await?;
        }

        let mut leaders = None;
        if let Some(leases) = &self.leases {
            let running_node =
                nodes.iter().find(|node| node.registered && node.state != NodeState::NodeDown);
            let node_name = running_node.map(|node| node.name.as_str());
            let mut found = leases.find_leaders(reader, name, namespaces, node_name).await?;
            if csi_driver.spec.attach_required == Some(false) {
                // Nothing deletes the Lease of an attacher that a chart has removed.
                found.retain(|leader| leader.controller != "attacher" || leader.holder.is_some());
            }
            leaders = Some(found);
        }

        let mut outages = None;
        let mut pauses = None;
        let mut unsupported = Vec::new();
        if let Some(health) = take_entry(&mut self.health_reports, name) {
            outages = Some(health.outages);
            pauses = Some(health.pauses);
            unsupported.extend(health.warnings);
        }

        Ok(Driver {
            name: name.to_owned(),
            registered,
            updating_daemon_set,
            workload_failures,
            image: installation.csi_identity_image(),
            node_namespace: installation.node_namespace(),
            storage_classes,
            leaders,
            outages,
            pauses,
            unsupported,
            claims: take_entry(&mut self.waits.pvcs, name),
            attachments: take_entry(&mut self.waits.attachments, name),
            mounts: take_entry(&mut self.waits.mounts, name),
            volumes: take_entry(&mut self.waits.pvs, name),
            snapshots: take_entry(&mut self.waits.snapshots, name),
            nodes,
            absent_from,
        })
    }

    /// Returns the names of the StorageClasses whose provisioner is the given driver.
    fn storage_classes_of(&self, driver: &str) -> Vec<String> {
        let classes = self.classes.iter().filter(|(_, class)| class.provisioner == driver);
        classes.map(|(name, _)| name.clone()).collect()
    }
}

/// Removes and returns a driver's entry in a map, or an empty value if the driver has no entry.
/// Returns `None` if the whole map is missing, because its objects could not be listed.
fn take_entry<T: Default>(by_driver: &mut Option<BTreeMap<String, T>>, driver: &str) -> Option<T> {
    let by_driver = by_driver.as_mut()?;
    Some(by_driver.remove(driver).unwrap_or_default())
}

/// Returns the namespaces in which a driver is installed, according to its CSIDriver's annotations.
fn annotated_namespaces(csi_driver: &PartialMetadata) -> BTreeSet<String> {
    let annotations = &csi_driver.annotations;
    NAMESPACE_ANNOTATIONS.iter().filter_map(|key| annotations.get(*key)).cloned().collect()
}

/// Lists the CSIDrivers, and returns them by name.
async fn read_csi_drivers(
    reader: &ClusterReader,
) -> Result<BTreeMap<String, PartialCsiDriver>, ReadError> {
    let mut csi_drivers = BTreeMap::new();
    let add_driver = |driver: PartialCsiDriver| {
        csi_drivers.insert(driver.metadata.name.clone(), driver);
    };
    reader.for_each_object(ListRequest::new(STORAGE_API, "csidrivers"), add_driver).await?;
    Ok(csi_drivers)
}

async fn read_storage_classes(reader: &ClusterReader) -> Result<StorageClassesByName, ReadError> {
    let mut classes = StorageClassesByName::new();
    let add_class = |class: PartialStorageClass| {
        classes.insert(class.metadata.name.clone(), class);
    };
    reader.for_each_object(ListRequest::new(STORAGE_API, "storageclasses"), add_class).await?;
    Ok(classes)
}
