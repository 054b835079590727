//! Collects all objects that wait for a driver, from a new PVC to the deletion of its volume.
//!
//! A *wait* is an entry of the status report for an operation that has not finished. A *stuck* wait
//! is reported as a problem.
//!
//! Each list is evaluated page by page, and only the objects that wait are kept. The order of the
//! steps therefore matters:
//!
//! 1. Read the pods that do not run, and the snapshots that are not ready. They tell which PVCs and
//!    PVs the later steps need to remember.
//! 2. Scan the PVCs, PVs and VolumeAttachments, and create an [`ObservedWait`] for each that waits.
//! 3. Find the driver of each wait whose object does not name a driver.
//! 4. Read the events of the objects that wait, and derive the pods' waits for mounts from them.
//! 5. Add a reason to each wait, decide whether the wait is stuck, and group the waits by driver.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::Timestamp;
use serde::de::DeserializeOwned;

use super::common_fields::seconds_between;
use super::consumer_pods::{
    ConsumerPod, DriverVolume, PartialConsumerPod, PodStage, PodVolumeSource,
};
use super::events::{AggregatedEvent, EVENT_REPEAT_SECONDS, EventsByUid};
use super::node_topology::{NodeHealth, NodeTopology};
use super::pvcs::{PartialPvc, StorageClassesByName};
use super::reader::{CORE_API, ClusterReader, CrdListResult, ListRequest, ReadError, STORAGE_API};
use super::running_pods::{self, PvcOnNode};
use super::snapshots::{GROUP_SNAPSHOT_API, UnreadySnapshots, VOLUME_SNAPSHOT_API};
use super::unusable_pvcs::{missing_pvc_wait, unusable_pvc_wait};
use super::volume_objects::{PartialAttachment, PartialPv, PvOnNode};
use super::waiting::{ObservedWait, Operation, StuckAfter, Waiting, event_reasons};

const PVCS_PLURAL: &str = "persistentvolumeclaims";

/// The objects of one kind that wait for an operation such as provisioning, by the driver's name
/// and oldest first. It is `None` if the objects of that kind cannot be listed.
pub(super) type WaitingByDriver = Option<BTreeMap<String, Vec<Waiting>>>;

/// All objects of the cluster that wait for an operation, by kind and driver.
pub(super) struct WaitingObjects {
    pub(super) pvcs: WaitingByDriver,
    pub(super) attachments: WaitingByDriver,
    pub(super) mounts: WaitingByDriver,
    pub(super) pvs: WaitingByDriver,
    pub(super) snapshots: WaitingByDriver,
    /// The names of the provisioners that have created a PV which is not a CSI volume.
    pub(super) non_csi_provisioners: BTreeSet<String>,
}

/// The status report's entries for the objects of one kind that wait for an operation, or `None` if
/// the objects of that kind cannot be listed.
type ListedWaits = Option<Vec<ObservedWait>>;

/// A map whose keys are the names of PVCs, as `namespace/name`.
type ByPvc<'a, T> = BTreeMap<&'a str, T>;

/// What the status report needs from all PVCs: their unfinished operations, and their volumes,
/// drivers and data sources.
#[derive(Default)]
struct PvcScan<'a> {
    waits: ListedWaits,
    /// The PV name and driver of each existing PVC that a non-running pod uses, as read from the
    /// PVC. The value is `None` if the PVC is unbound or its driver is unknown.
    volumes: ByPvc<'a, Option<DriverVolume>>,
    /// The drivers of the PVCs that are the source of a VolumeSnapshot with an unknown driver, by
    /// the PVC's name. The value is `None` if the PVC's driver is unknown too.
    source_pvc_drivers: BTreeMap<String, Option<String>>,
    /// Maps the name of a VolumeSnapshot to the driver of an unbound PVC that restores it.
    restoring_drivers: BTreeMap<String, String>,
    /// Maps the name of an unbound PVC to the name of the VolumeSnapshot that the PVC restores.
    snapshots_to_restore: BTreeMap<String, String>,
}

/// What the status report needs from all PVs: their unfinished operations, and the drivers of the
/// PVCs that non-running pods use.
#[derive(Default)]
struct PvScan<'a> {
    waits: ListedWaits,
    /// The PV name and driver of each bound PVC that a non-running pod uses, as read from the PV.
    /// The value is `None` if the PV is not a CSI volume.
    volumes: ByPvc<'a, Option<DriverVolume>>,
    /// The driver of each PVC that a non-running pod uses, according to a PV that references the
    /// PVC. The PV does not have to be bound.
    pvc_drivers: ByPvc<'a, String>,
    /// The names of the provisioners that have created a PV which is not a CSI volume.
    non_csi_provisioners: BTreeSet<String>,
}

/// What the status report needs from all VolumeAttachments: their unfinished operations, and the
/// nodes to which PVs are attached.
#[derive(Default)]
struct AttachmentScan {
    waits: ListedWaits,
    /// The PVs that are attached and are not being detached, each with its node. They are needed
    /// only to explain why pods do not start, so the set stays empty if no non-running pod uses a
    /// PVC.
    attached_pvs: BTreeSet<PvOnNode>,
}

/// A pod, and one CSI volume that the pod uses.
#[derive(Clone, Copy)]
struct VolumeUse<'a> {
    pod: &'a ConsumerPod,
    volume: &'a DriverVolume,
    /// The name by which the user knows the volume: the PVC's `namespace/name`, or the name of an
    /// inline volume.
    display_name: &'a str,
}

impl WaitingObjects {
    /// Finds all PVCs, PVs, VolumeAttachments, mounts and snapshots that wait for an operation.
    /// `is_wanted` gets a driver's name, and returns whether to include that driver.
    pub(super) async fn read(
        reader: &ClusterReader,
        classes: &StorageClassesByName,
        topology: &NodeTopology,
        is_wanted: &impl Fn(&str) -> bool,
    ) -> Result<Self, ReadError> {
        // Step 1: Read the pods and the snapshots.
        let mut pods = Vec::new();
        let add_pod = |pod: PartialConsumerPod| pods.extend(pod.into_consumer_pod());
        let list = ListRequest::new(CORE_API, "pods")
            .or_default_namespace()
            .field_selector("status.phase!=Running");
        let were_pods_listed = reader.for_each_object(list, add_pod).await?;
        if were_pods_listed {
            let remounting_pods = running_pods::find_remounting_pods(reader, &pods).await?;
            pods.extend(remounting_pods);
        }
        let pod_by_pvc = choose_pod_for_each_pvc(&pods);
        let (mut snapshots, group_snapshots) = tokio::try_join!(
            UnreadySnapshots::read(reader, &VOLUME_SNAPSHOT_API),
            UnreadySnapshots::read(reader, &GROUP_SNAPSHOT_API)
        )?;

        // Step 2: Scan the PVCs, PVs and VolumeAttachments.
        let (mut pvcs, mut pvs, mut attachments) = tokio::try_join!(
            PvcScan::read(reader, classes, &pod_by_pvc, &snapshots, is_wanted),
            PvScan::read(reader, topology, &pod_by_pvc, is_wanted),
            AttachmentScan::read(reader, &pod_by_pvc, is_wanted),
        )?;

        // Step 3: Find the missing drivers.
        if let Some(waits) = &mut pvcs.waits {
            for (name, pod) in &pod_by_pvc {
                if pod.is_starting()
                    && !pvcs.volumes.contains_key(name)
                    && !reader.may_have_missed(PVCS_PLURAL, name)
                {
                    waits.push(missing_pvc_wait(name, classes, pod));
                }
            }
            assign_drivers(reader, waits, "PVC", |name| pvs.pvc_drivers.get(name).cloned());
            waits.retain(|wait| is_wanted(&wait.driver));
        }
        let snapshot_waits =
            take_snapshot_waits(reader, &mut snapshots, group_snapshots, &pvcs, &pvs, is_wanted);

        // Step 4: Read the events, and find the pods that wait for a mount. A PV is more reliable
        // than its PVC, so the data from the PVs replaces the data from the PVCs.
        let mut volume_by_pvc = std::mem::take(&mut pvcs.volumes);
        volume_by_pvc.append(&mut pvs.volumes);
        let volume_uses = find_volume_uses(&pods, &volume_by_pvc, is_wanted);
        let reasons_by_uid =
            needed_event_reasons([&pvcs.waits, &pvs.waits, &snapshot_waits], &volume_uses);
        let events = EventsByUid::read(reader, &reasons_by_uid).await?;
        let now = reader.now();
        let mut mount_waits =
            find_mount_waits(reader, &pods, &volume_uses, &mut attachments, &events).await?;
        // An unmount is shown only if it is stuck. Every deleted pod unmounts for a moment, and
        // nothing says which of its volumes is still mounted.
        mount_waits
            .retain(|wait| wait.waiting.operation != Operation::Unmount || wait.is_stuck(now));

        // Step 5: Add the reasons, and decide which waits are stuck.
        if let Some(waits) = &mut pvcs.waits {
            remove_waits_of_unused_pvcs(waits, &events);
            add_scheduling_waits(waits, &volume_uses);
        }
        let explain = |wait: ObservedWait| {
            let object_events = events.for_object(&wait.object_uid);
            let wait = with_node_problem(wait, topology).with_events(object_events);
            match pvcs.snapshots_to_restore.get(&wait.waiting.name) {
                Some(snapshot) if wait.waiting.operation == Operation::Provision => {
                    judge_restore(wait, snapshot, &snapshots, object_events, now)
                }
                _ => wait,
            }
        };
        let explain_all = |waits: ListedWaits| -> ListedWaits {
            waits.map(|waits| waits.into_iter().map(&explain).collect())
        };
        let mut pvc_waits = explain_all(pvcs.waits);
        let attachment_waits = explain_all(attachments.waits);
        let mount_waits = explain_all(were_pods_listed.then_some(mount_waits));
        let pv_waits = explain_all(pvs.waits);
        let snapshot_waits = explain_all(snapshot_waits);
        if let Some(waits) = &mut pvc_waits {
            running_pods::add_pods_to_pvc_changes(reader, waits).await?;
        }
        Ok(Self {
            pvcs: group_by_driver(pvc_waits, now),
            attachments: group_by_driver(attachment_waits, now),
            mounts: group_by_driver(mount_waits, now),
            pvs: group_by_driver(pv_waits, now),
            snapshots: group_by_driver(snapshot_waits, now),
            non_csi_provisioners: pvs.non_csi_provisioners,
        })
    }

    /// Returns the names of the drivers for which a VolumeAttachment, a mount, a PV or a snapshot
    /// waits. A name can occur more than once.
    pub(super) fn drivers_with_non_pvc_waits(&self) -> impl Iterator<Item = &String> {
        let kinds = [&self.attachments, &self.mounts, &self.pvs, &self.snapshots];
        kinds.into_iter().flatten().flat_map(BTreeMap::keys)
    }
}

impl<'a> PvcScan<'a> {
    /// Lists the PVCs, and collects their unfinished operations for the status report. Also
    /// remembers the drivers of the PVCs that non-running pods or unready snapshots use.
    ///
    /// An operation whose driver is unknown is kept too, because a PV can still reveal the driver.
    async fn read(
        reader: &ClusterReader,
        classes: &StorageClassesByName,
        pod_by_pvc: &ByPvc<'a, &ConsumerPod>,
        snapshots: &UnreadySnapshots,
        is_wanted: &impl Fn(&str) -> bool,
    ) -> Result<Self, ReadError> {
        let mut scan = Self::default();
        for source_pvc in snapshots.source_pvcs.values() {
            scan.source_pvc_drivers.insert(source_pvc.clone(), None);
        }
        let scan_pvc = |pvc: PartialPvc| {
            let name = pvc.full_name();
            let driver = pvc.driver(classes);
            let mut pod = None;
            if let Some((&pvc_key, &pvc_pod)) = pod_by_pvc.get_key_value(name.as_str()) {
                pod = Some(pvc_pod);
                scan.volumes.insert(pvc_key, pvc.presumed_volume(classes));
            }
            if let Some(source_driver) = scan.source_pvc_drivers.get_mut(&name) {
                *source_driver = driver.map(str::to_owned);
            }
            if let Some(snapshot) = pvc.snapshot_to_restore() {
                if let Some(driver) = driver {
                    scan.restoring_drivers.insert(snapshot.clone(), driver.to_owned());
                }
                scan.snapshots_to_restore.insert(name, snapshot);
            }
            // The report shows the wait that becomes stuck first. In a tie, `max_by_key` returns
            // the last wait, which is the wait of the unusable PVC.
            let waits = [pvc.pending_wait(classes, pod), unusable_pvc_wait(&pvc, classes, pod)];
            let wait = waits.into_iter().flatten().max_by_key(|wait| wait.stuck_after);
            wait.filter(|wait| wait.driver.is_empty() || is_wanted(&wait.driver))
        };
        let list = ListRequest::new(CORE_API, PVCS_PLURAL).or_default_namespace();
        scan.waits = list_waits(reader, list, scan_pvc).await?;
        Ok(scan)
    }

    /// Returns the driver of a snapshot's source PVC, or else of a PVC that restores the snapshot.
    fn driver_of_snapshot(&self, name: &str, snapshots: &UnreadySnapshots) -> Option<&String> {
        if let Some(source_pvc) = snapshots.source_pvcs.get(name)
            && let Some(Some(driver)) = self.source_pvc_drivers.get(source_pvc)
        {
            return Some(driver);
        }
        self.restoring_drivers.get(name)
    }
}

impl<'a> PvScan<'a> {
    /// Lists the PVs, and collects their unfinished operations for the status report. Also
    /// remembers the drivers of the PVs that non-running pods use.
    async fn read(
        reader: &ClusterReader,
        topology: &NodeTopology,
        pod_by_pvc: &ByPvc<'a, &ConsumerPod>,
        is_wanted: &impl Fn(&str) -> bool,
    ) -> Result<Self, ReadError> {
        let mut scan = Self::default();
        let scan_pv = |pv: PartialPv| {
            let mut pod = None;
            if let Some(pvc_name) = pv.pvc_name()
                && let Some((&pvc_key, &pvc_pod)) = pod_by_pvc.get_key_value(pvc_name.as_str())
            {
                if let Some(volume) = pv.csi_volume() {
                    scan.pvc_drivers.insert(pvc_key, volume.driver);
                }
                if pv.is_bound() {
                    pod = Some(pvc_pod);
                    scan.volumes.insert(pvc_key, pv.csi_volume());
                }
            }
            if pv.csi_volume().is_none() {
                scan.non_csi_provisioners.extend(pv.provisioner().map(str::to_owned));
            }
            pv.pending_wait(topology, pod).filter(|wait| is_wanted(&wait.driver))
        };
        let list = ListRequest::new(CORE_API, "persistentvolumes");
        scan.waits = list_waits(reader, list, scan_pv).await?;
        Ok(scan)
    }
}

impl AttachmentScan {
    /// Lists the VolumeAttachments, and collects their unfinished operations for the status report.
    /// The result includes the nodes to which each PV is attached.
    async fn read(
        reader: &ClusterReader,
        pod_by_pvc: &ByPvc<'_, &ConsumerPod>,
        is_wanted: &impl Fn(&str) -> bool,
    ) -> Result<Self, ReadError> {
        let mut scan = Self::default();
        let scan_attachment = |attachment: PartialAttachment| {
            if !pod_by_pvc.is_empty() {
                scan.attached_pvs.extend(attachment.attached_pv());
            }
            attachment.pending_wait().filter(|wait| is_wanted(&wait.driver))
        };
        let list = ListRequest::new(STORAGE_API, "volumeattachments");
        scan.waits = list_waits(reader, list, scan_attachment).await?;
        Ok(scan)
    }
}

/// Lists objects, and collects the status report's entries for them. `wait_of` returns an entry if
/// its object waits for an operation.
async fn list_waits<T: DeserializeOwned>(
    reader: &ClusterReader,
    list: ListRequest<'_>,
    mut wait_of: impl FnMut(T) -> Option<ObservedWait>,
) -> Result<ListedWaits, ReadError> {
    let mut waits = Vec::new();
    let was_listed = reader.for_each_object(list, |object| waits.extend(wait_of(object))).await?;
    Ok(was_listed.then_some(waits))
}

/// Chooses for each PVC which of its pods the status report names. The order of preference is: an
/// unscheduled pod, a pod that is mounting its volumes, a pod with mounted volumes, and a deleted
/// pod whose containers have terminated. A deleted pod that still runs is never chosen.
fn choose_pod_for_each_pvc(pods: &[ConsumerPod]) -> ByPvc<'_, &ConsumerPod> {
    let progress = |pod: &ConsumerPod| match pod.stage {
        PodStage::Unscheduled(_) => 0,
        PodStage::Mounting => 1,
        PodStage::Mounted => 2,
        PodStage::Stopping | PodStage::Unmounting => 3,
    };
    let mut pod_by_pvc = ByPvc::new();
    for pod in pods.iter().filter(|pod| pod.stage != PodStage::Stopping) {
        for pvc in pod.pvc_names() {
            let chosen = pod_by_pvc.entry(pvc).or_insert(pod);
            if progress(pod) < progress(chosen) {
                *chosen = pod;
            }
        }
    }
    pod_by_pvc
}

/// Takes the status report's entries for unfinished snapshot operations out of `snapshots` and
/// `group_snapshots`, and returns the entries whose driver `is_wanted` accepts. A snapshot without
/// a known driver gets the driver of its source PVC, or of a PVC that restores it.
fn take_snapshot_waits(
    reader: &ClusterReader,
    snapshots: &mut UnreadySnapshots,
    group_snapshots: UnreadySnapshots,
    pvcs: &PvcScan<'_>,
    pvs: &PvScan<'_>,
    is_wanted: &impl Fn(&str) -> bool,
) -> ListedWaits {
    let mut waits = std::mem::take(&mut snapshots.waits);
    assign_drivers(reader, &mut waits, "VolumeSnapshot", |name| {
        let driver = pvcs.driver_of_snapshot(name, snapshots)?;
        // A PVC does not say whether its provisioner is a CSI driver.
        let is_csi_driver = driver.contains('.') && !pvs.non_csi_provisioners.contains(driver);
        is_csi_driver.then(|| driver.clone())
    });
    let is_broken = snapshots.is_broken() || group_snapshots.is_broken();
    let mut group_waits = group_snapshots.waits;
    assign_drivers(reader, &mut group_waits, "VolumeGroupSnapshot", |_| None);
    waits.append(&mut group_waits);
    waits.retain(|wait| is_wanted(&wait.driver));
    if waits.is_empty() && (is_broken || snapshots.contents_result == CrdListResult::Forbidden) {
        return None;
    }
    Some(waits)
}

/// Fills in the driver of each status report entry that has none. `driver_of` gets the name of the
/// entry's object, and returns its driver.
///
/// Entries whose driver stays unknown are removed. If a removed entry is stuck, the report gets a
/// message that its driver could not be found.
fn assign_drivers(
    reader: &ClusterReader,
    waits: &mut Vec<ObservedWait>,
    kind: &str,
    driver_of: impl Fn(&str) -> Option<String>,
) {
    for wait in waits.iter_mut().filter(|wait| wait.driver.is_empty()) {
        wait.driver = driver_of(&wait.waiting.name).unwrap_or_default();
    }
    let mut stuck_without_driver =
        waits.iter().filter(|wait| wait.driver.is_empty() && wait.is_stuck(reader.now()));
    if let Some(first) = stuck_without_driver.next() {
        let Waiting { name, reason, .. } = &first.waiting;
        let more = match stuck_without_driver.count() {
            0 => String::new(),
            count => format!(" (and {count} more without a known driver)"),
        };
        let message = format!("the driver of {kind} {name}, which is stuck: {reason}{more}");
        reader.add_unchecked(message);
    }
    waits.retain(|wait| !wait.driver.is_empty());
}

/// Returns each pair of a pod and one of its volumes, if `is_wanted` accepts the name of the
/// volume's driver.
fn find_volume_uses<'a>(
    pods: &'a [ConsumerPod],
    volume_by_pvc: &'a ByPvc<Option<DriverVolume>>,
    is_wanted: &impl Fn(&str) -> bool,
) -> Vec<VolumeUse<'a>> {
    let mut volume_uses = Vec::new();
    for pod in pods {
        for source in &pod.volumes {
            let volume_use = match source {
                PodVolumeSource::Pvc(pvc) | PodVolumeSource::Ephemeral(pvc, _) => {
                    let Some(Some(volume)) = volume_by_pvc.get(pvc.as_str()) else { continue };
                    VolumeUse { pod, volume, display_name: pvc }
                }
                PodVolumeSource::Inline(volume) => {
                    VolumeUse { pod, volume, display_name: &volume.name }
                }
            };
            if is_wanted(&volume_use.volume.driver) {
                volume_uses.push(volume_use);
            }
        }
    }
    volume_uses
}

/// Returns which Events the status report needs: a map from an object's UID to the wanted values of
/// `reason`. The map covers each object that waits for an operation, and each pod that is mounting
/// its volumes.
fn needed_event_reasons<'a>(
    wait_lists: [&'a ListedWaits; 3],
    volume_uses: &[VolumeUse<'a>],
) -> BTreeMap<&'a str, Vec<&'static str>> {
    let mut reasons_by_uid = BTreeMap::new();
    for waits in wait_lists.into_iter().flatten() {
        for wait in waits {
            let reasons = event_reasons(wait.waiting.operation).to_vec();
            reasons_by_uid.insert(wait.object_uid.as_str(), reasons);
        }
    }
    for &VolumeUse { pod, .. } in volume_uses {
        if pod.stage == PodStage::Mounting {
            reasons_by_uid.insert(pod.uid.as_str(), ConsumerPod::event_reasons());
        }
    }
    reasons_by_uid.retain(|uid, reasons| !uid.is_empty() && !reasons.is_empty());
    reasons_by_uid
}

/// Returns the status report's entries for the pods that wait for a volume to be attached, mounted
/// or unmounted.
///
/// If a VolumeAttachment is already reported as the reason why a pod does not start, the pod gets
/// no entry of its own. The pod's name is added to the VolumeAttachment's entry instead.
async fn find_mount_waits(
    reader: &ClusterReader,
    pods: &[ConsumerPod],
    volume_uses: &[VolumeUse<'_>],
    attachments: &mut AttachmentScan,
    events: &EventsByUid,
) -> Result<Vec<ObservedWait>, ReadError> {
    /// A pod that cannot start, because the volume of its PVC is attached to another node.
    struct BlockedPod<'a> {
        pod: &'a ConsumerPod,
        driver: &'a str,
        attachment: PvcOnNode<'a>,
    }

    let mut attachment_waits_by_pv = BTreeMap::<String, Vec<&mut Waiting>>::new();
    for ObservedWait { waiting, .. } in attachments.waits.iter_mut().flatten() {
        attachment_waits_by_pv.entry(waiting.name.clone()).or_default().push(waiting);
    }

    let mut waits = Vec::new();
    let mut blocked_pods = Vec::new();
    for &VolumeUse { pod, volume, display_name } in volume_uses {
        let pod_events = events.for_object(&pod.uid);
        let attached_nodes = nodes_of_pv(&attachments.attached_pvs, &volume.name);
        let is_attached_to_pod_node =
            pod.node.as_deref().is_some_and(|node| attached_nodes.contains(&node));
        if pod.stage == PodStage::Mounting && !is_attached_to_pod_node {
            if let Some(attachment_waits) = attachment_waits_by_pv.get_mut(&volume.name)
                && add_pod_to_blocking_attachments(attachment_waits, pod)
            {
                continue;
            }
            // Kubernetes reports a volume that is attached to another node in a single event, which
            // is soon out of date and expires. So the VolumeAttachments are used instead.
            if let Some(&node) = attached_nodes.first()
                && pod.is_waiting_for_attachment(volume, pod_events)
            {
                let attachment = PvcOnNode { pvc: display_name, node };
                blocked_pods.push(BlockedPod { pod, driver: &volume.driver, attachment });
                continue;
            }
        }
        waits.extend(pod.volume_wait(display_name, volume, pod_events));
    }

    let pvcs_on_nodes = blocked_pods.iter().map(|blocked| blocked.attachment).collect();
    let other_pods = running_pods::find_pods_using_pvcs(reader, pvcs_on_nodes, pods).await?;
    for BlockedPod { pod, driver, attachment } in blocked_pods {
        let other_pod = other_pods.get(&attachment).map(String::as_str);
        waits.push(pod.wait_for_other_node(attachment.pvc, driver, attachment.node, other_pod));
    }
    Ok(waits)
}

/// Returns the names of the nodes to which a PV is attached, in sorted order.
fn nodes_of_pv<'a>(attached_pvs: &'a BTreeSet<PvOnNode>, pv: &str) -> Vec<&'a str> {
    let first_possible = PvOnNode { pv: pv.to_owned(), node: String::new() };
    attached_pvs
        .range(first_possible..)
        .take_while(|attached| attached.pv == pv)
        .map(|attached| attached.node.as_str())
        .collect()
}

/// Adds the name of `pod` to the status report's entry of each VolumeAttachment that keeps the pod
/// from starting. An entry that already names a pod stays unchanged. Returns whether any of the
/// VolumeAttachments keeps the pod from starting.
fn add_pod_to_blocking_attachments(attachments: &mut [&mut Waiting], pod: &ConsumerPod) -> bool {
    let mut is_blocked = false;
    for attachment in attachments {
        // A pending detachment from another node blocks the pod too.
        if attachment.node == pod.node || attachment.operation == Operation::Detach {
            attachment.pod.get_or_insert_with(|| pod.name.clone());
            is_blocked = true;
        }
    }
    is_blocked
}

/// Removes the status report's entries for unbound PVCs that wait for the scheduler, but that no
/// pod uses. It is normal for these PVCs to stay unbound.
///
/// A PVC with the event `WaitForPodScheduled` counts as used even if no pod was found, because RBAC
/// can forbid listing pods. Its entry then shows that event's message.
fn remove_waits_of_unused_pvcs(pvc_waits: &mut Vec<ObservedWait>, events: &EventsByUid) {
    pvc_waits.retain_mut(|wait| {
        if wait.waiting.operation != Operation::Schedule || wait.waiting.pod.is_some() {
            return true;
        }
        // Without the UID, later steps ignore the PVC's warnings, which may be about a deleted pod.
        let uid = std::mem::take(&mut wait.object_uid);
        let mut pvc_events = events.for_object(&uid).iter();
        let Some(event) = pvc_events.find(|event| event.reason == "WaitForPodScheduled") else {
            return false;
        };
        wait.waiting.reason.clone_from(&event.message);
        true
    });
}

/// Adds an entry to the status report for each bound PVC whose pod cannot be scheduled, because
/// nodes lack the PVC's driver or have reached their volume limit.
///
/// A PVC gets at most one of these entries, and none if the PVC is already reported as unusable.
fn add_scheduling_waits(pvc_waits: &mut Vec<ObservedWait>, volume_uses: &[VolumeUse]) {
    let mut reported_pvcs: BTreeSet<_> = pvc_waits
        .iter()
        .filter(|wait| wait.waiting.operation == Operation::Use)
        .map(|wait| wait.waiting.name.clone())
        .collect();
    for VolumeUse { pod, volume, display_name } in volume_uses {
        // The name of an inline volume has no namespace.
        let is_pvc = display_name.contains('/');
        if is_pvc
            && let Some(wait) = pod.scheduling_wait(display_name, &volume.driver)
            && reported_pvcs.insert(wait.waiting.name.clone())
        {
            pvc_waits.push(wait);
        }
    }
}

/// Adds the explanation "the Node was deleted" or "the Node is not ready" to an entry of the status
/// report, if the entry's node has that problem and the entry has no other explanation.
fn with_node_problem(wait: ObservedWait, topology: &NodeTopology) -> ObservedWait {
    let is_unexplained =
        wait.stuck_after == StuckAfter::OneMinute && wait.waiting.reason.is_empty();
    // A bound PVC keeps the node that was selected for its first pod, and may no longer use it.
    let may_have_outdated_node =
        matches!(wait.waiting.operation, Operation::Expand | Operation::Modify);
    if !is_unexplained || may_have_outdated_node {
        return wait;
    }
    let Some(node) = &wait.waiting.node else { return wait };
    match topology.health(node) {
        NodeHealth::Missing => wait.with_reason(StuckAfter::OneMinute, "the Node was deleted"),
        NodeHealth::NotReady => wait.with_reason(StuckAfter::OneMinute, "the Node is not ready"),
        NodeHealth::Ready | NodeHealth::Unknown => wait,
    }
}

/// Decides whether the status report shows a PVC that restores a VolumeSnapshot as stuck, and
/// returns the PVC's updated entry.
///
/// A restore that waits for an unready VolumeSnapshot is normally not stuck. It is stuck in two
/// cases:
///
/// - The VolumeSnapshot CRD is not installed.
/// - The VolumeSnapshot has become ready or was deleted, but the provisioner has stopped retrying.
fn judge_restore(
    wait: ObservedWait,
    snapshot: &str,
    unready_snapshots: &UnreadySnapshots,
    pvc_events: &[AggregatedEvent],
    now: Timestamp,
) -> ObservedWait {
    if unready_snapshots.snapshots_result == CrdListResult::Missing {
        let reason = "it restores a VolumeSnapshot, but the CRD volumesnapshots is not installed";
        return wait.with_reason(StuckAfter::Immediately, reason);
    }
    let warnings = pvc_events.iter().filter(|event| event.is_warning);
    let last_warning_at = warnings.filter_map(|event| event.last_time).max();
    let has_stopped_retrying =
        last_warning_at.is_some_and(|time| seconds_between(time, now) > EVENT_REPEAT_SECONDS);
    let is_no_longer_pending = unready_snapshots.snapshots_result == CrdListResult::Listed
        && !unready_snapshots.names.contains(snapshot);
    if wait.stuck_after == StuckAfter::Never && has_stopped_retrying && is_no_longer_pending {
        let reason = format!(
            "VolumeSnapshot {snapshot} is no longer pending, but the provisioner has not retried"
        );
        return wait.with_reason(StuckAfter::OneMinute, &reason);
    }
    wait
}

/// Decides for each entry of the status report whether its operation is stuck, and groups the
/// entries by driver, oldest first.
fn group_by_driver(waits: ListedWaits, now: Timestamp) -> WaitingByDriver {
    let mut by_driver = BTreeMap::<String, Vec<Waiting>>::new();
    for mut wait in waits? {
        wait.waiting.stuck = wait.is_stuck(now);
        by_driver.entry(wait.driver).or_default().push(wait.waiting);
    }
    for driver_waits in by_driver.values_mut() {
        driver_waits.sort_by_key(|waiting| waiting.since);
    }
    Some(by_driver)
}
