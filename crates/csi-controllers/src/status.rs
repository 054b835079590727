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
//! the name of its gRPC code. Events of the upstream sidecars and of older releases are recognized
//! by their text.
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
//! Each phase of a rolling update may take a minute. Meanwhile, [`Node::updating`] or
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
//! If no namespace of the driver is found, the oldest Lease is used.
//!
//! # Nodes
//!
//! The identity annotation on the CSINode has no heartbeat, and a killed process cannot remove the
//! annotation. So the annotation is compared with the Node and with the pod that wrote it. In that
//! pod, the container with `--publish-identity` in its arguments is checked. If no container has
//! this flag, the container that registers the driver is checked, or else all containers.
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
//! or may use a volume that waits. It always reads the warning events of pods, and other events
//! only if something waits.
//!
//! # Limits
//!
//! A VolumeSnapshot whose deletion waits for the snapshot-controller is not shown. A failing
//! NodeUnstageVolume is shown only when a pod on another node needs the volume.

mod common_fields;
mod consumer_pods;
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

use self::common_fields::PartialMetadata;
use self::driver_workloads::CandidateWorkloads;
use self::leaders::ClusterLeases;
pub use self::leaders::Leader;
use self::node_topology::NodeTopology;
use self::nodes::DriverNodes;
pub use self::nodes::{Node, NodeState};
use self::pvcs::{PartialStorageClass, StorageClassesByName};
pub use self::reader::ReadError;
use self::reader::{ClusterReader, ListRequest, STORAGE_API};
use self::wait_collection::{WaitingByDriver, WaitingObjects};
pub use self::waiting::{Operation, Waiting};
pub use self::workload_failures::WorkloadFailure;
pub use crate::api::health_report::{Outage, Pause};
pub use crate::node_status::annotation::{Condition, Identity};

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
    /// The driver's DaemonSet as `namespace/name`, if a rolling update explains why the driver is
    /// on no node. That is the case if the DaemonSet deleted or created a pod in the last minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updating_daemon_set: Option<String>,
    /// The failures that keep the driver's own pods from running.
    pub workload_failures: Vec<WorkloadFailure>,
    /// The reference of the `csi-identity` container image, if the driver's pods run that image.
    pub image: Option<String>,
    /// The names of the StorageClasses whose provisioner is this driver.
    pub storage_classes: Vec<String>,
    /// The state of leader election, with one entry for each controller that has a Lease.
    pub leaders: Option<Vec<Leader>>,
    /// The calls to the driver that keep failing or hanging. An empty list does not prove that the
    /// storage works, because idle controllers and the upstream sidecars report nothing.
    pub outages: Option<Vec<Outage>>,
    /// The controllers that are paused because their driver is not ready.
    pub pauses: Option<Vec<Pause>>,
    /// The features that our controllers cannot provide, because the cluster has only an older API.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unsupported: Vec<String>,
    /// The PVCs that wait for an operation, such as provisioning or expansion, oldest first.
    pub claims: Option<Vec<Waiting>>,
    /// The VolumeAttachments that wait to be attached or detached, oldest first.
    pub attachments: Option<Vec<Waiting>>,
    /// The volumes that pods wait for on their nodes, oldest first.
    pub mounts: Option<Vec<Waiting>>,
    /// The PVs that wait for their deletion or for their node, oldest first.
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
    limit: Duration,
) -> Result<Report, ReadError> {
    let reader = ClusterReader::new(client, limit);
    let is_wanted = |name: &str| match driver {
        Some(driver) => name == driver.as_str(),
        // Provisioners that are not CSI drivers usually have a slash in their names.
        None => name.parse::<PluginName>().is_ok(),
    };
    let (mut declared, classes, topology) = tokio::try_join!(
        read_csi_drivers(&reader),
        read_storage_classes(&reader),
        NodeTopology::read(&reader)
    )?;
    let (mut nodes, leases, mut waits, mut reports, mut apps) = tokio::try_join!(
        DriverNodes::read(&reader, &topology, &is_wanted),
        ClusterLeases::read(&reader),
        WaitingObjects::read(&reader, &classes, &topology, &is_wanted),
        outages::read(&reader),
        CandidateWorkloads::read(&reader),
    )?;
    let mut names: BTreeSet<_> = declared.keys().cloned().collect();
    names.extend(nodes.iter().flat_map(|it| it.by_driver.keys()).cloned());
    // Nothing says whether a provisioner is a CSI driver. Others often have names such as nfs-client.
    let is_csi = |name: &&String| name.contains('.') && !waits.non_csi_provisioners.contains(*name);
    names.extend(classes.values().map(|it| &it.provisioner).filter(is_csi).cloned());
    // A claim does not say so either. Without CSINodes, it is all that a user has.
    let claimed = waits.claims.iter().flat_map(BTreeMap::keys);
    names.extend(claimed.filter(|it| nodes.is_none() || is_csi(it)).cloned());
    names.extend(reports.iter().flat_map(BTreeMap::keys).cloned());
    names.extend(waits.drivers_with_non_pvc_waits().cloned());
    names.extend(driver.map(PluginName::to_string));

    let mut drivers = Vec::new();
    for name in names.iter().filter(|name| is_wanted(name)).cloned() {
        let own = nodes.as_mut().map(|it| it.by_driver.remove(&name).unwrap_or_default());
        let registered = own.as_ref().map(|own| own.iter().filter(|it| it.registered).count());
        let own = own.unwrap_or_default();
        let absent_from = driver.and(nodes.as_ref()).map(|it| it.node_names_except(&own));
        let classes = classes.iter().filter(|(_, class)| class.provisioner == name);
        let storage_classes: Vec<_> = classes.map(|(class, _)| class.clone()).collect();
        let csi_driver = declared.remove(&name).unwrap_or_default();
        let annotated =
            NAMESPACE_ANNOTATIONS.iter().filter_map(|key| csi_driver.annotations.get(*key));
        let mut namespaces: BTreeSet<_> = annotated.cloned().collect();
        namespaces
            .extend(nodes.as_mut().and_then(|it| it.namespaces.remove(&name)).unwrap_or_default());
        let is_needed = driver.is_some() || !storage_classes.is_empty();
        let installation =
            apps.find_installation(&reader, &name, &csi_driver, &names, &namespaces).await?;
        let mut workload_failures = Vec::new();
        for app in &installation.apps {
            workload_failures.extend(workload_failures::find_failures(&reader, app).await?);
        }
        let updating_daemon_set = match registered == Some(0) && own.is_empty() && is_needed {
            true => installation.updating_daemon_set(&reader).await?,
            false => None,
        };
        let node = own.iter().find(|it| it.registered && it.state != NodeState::NodeDown);
        let leaders = match &leases {
            Some(leases) => Some(
                leases.find_leaders(&reader, &name, namespaces, node.map(|it| &*it.name)).await?,
            ),
            None => None,
        };
        let take =
            |all: &mut WaitingByDriver| Some(all.as_mut()?.remove(&name).unwrap_or_default());
        let reports = reports.as_mut().map(|all| all.remove(&name).unwrap_or_default());
        let unsupported = reports.iter().flat_map(|reports| &reports.warnings).cloned().collect();
        let (outages, pauses) = reports.map(|reports| (reports.outages, reports.pauses)).unzip();
        drivers.push(Driver {
            outages,
            pauses,
            unsupported,
            registered,
            updating_daemon_set,
            workload_failures,
            image: installation.csi_identity_image(),
            storage_classes,
            leaders,
            claims: take(&mut waits.claims),
            attachments: take(&mut waits.attachments),
            mounts: take(&mut waits.mounts),
            volumes: take(&mut waits.volumes),
            snapshots: take(&mut waits.snapshots),
            nodes: own,
            absent_from: absent_from.unwrap_or_default(),
            name,
        });
    }
    Ok(Report { drivers, unchecked: reader.finish()? })
}

/// Lists the CSIDrivers, and returns their metadata by name.
async fn read_csi_drivers(
    reader: &ClusterReader,
) -> Result<BTreeMap<String, PartialMetadata>, ReadError> {
    #[derive(Deserialize)]
    struct PartialCsiDriver {
        metadata: PartialMetadata,
    }
    let mut names = BTreeMap::new();
    let add = |PartialCsiDriver { metadata }| drop(names.insert(metadata.name.clone(), metadata));
    reader.for_each_object(ListRequest::new(STORAGE_API, "csidrivers"), add).await?;
    Ok(names)
}

async fn read_storage_classes(reader: &ClusterReader) -> Result<StorageClassesByName, ReadError> {
    let mut classes = StorageClassesByName::new();
    let add = |it: PartialStorageClass| _ = classes.insert(it.metadata.name.clone(), it);
    reader.for_each_object(ListRequest::new(STORAGE_API, "storageclasses"), add).await?;
    Ok(classes)
}
