//! Collects all objects that wait for a driver, from a new PVC to the deletion of its volume.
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

use super::consumer_pods::{
    ConsumerPod, DriverVolume, PartialConsumerPod, PodStage, PodVolumeSource,
};
use super::events::{AggregatedEvent, EVENT_REPEAT_SECONDS, EventsByUid};
use super::node_topology::{NodeHealth, NodeTopology};
use super::pvcs::{PartialPvc, StorageClassesByName};
use super::reader::{CORE_API, ClusterReader, CrdListResult, ListRequest, ReadError, STORAGE_API};
use super::snapshots::{GROUP_SNAPSHOT_API, UnreadySnapshots, VOLUME_SNAPSHOT_API};
use super::volume_objects::{PartialAttachment, PartialPv};
use super::waiting::{ObservedWait, Operation, StuckAfter, Waiting, reasons};
use super::{running_pods, unusable_pvcs};

const PVCS_PLURAL: &str = "persistentvolumeclaims";

/// The waiting objects of one kind, by driver and oldest first. It is `None` if the objects of that
/// kind cannot be listed.
pub(super) type WaitingByDriver = Option<BTreeMap<String, Vec<Waiting>>>;

/// All objects of the cluster that wait for an operation, by kind and driver.
pub(super) struct WaitingObjects {
    pub(super) claims: WaitingByDriver,
    pub(super) attachments: WaitingByDriver,
    pub(super) mounts: WaitingByDriver,
    pub(super) volumes: WaitingByDriver,
    pub(super) snapshots: WaitingByDriver,
    /// The names of the provisioners that have created a PV which is not a CSI volume.
    pub(super) non_csi_provisioners: BTreeSet<String>,
}

/// The waits of all objects of one kind, or `None` if the objects of that kind cannot be listed.
type ListedWaits = Option<Vec<ObservedWait>>;

/// A map whose keys are the names of PVCs, as `namespace/name`.
type ByPvc<'a, T> = BTreeMap<&'a str, T>;

/// The PersistentVolumes that are attached and meant to stay, each with a node.
type AttachedPvNodes = BTreeSet<(String, String)>;

impl WaitingObjects {
    /// Reads all objects that wait for one of the drivers that `is_wanted` accepts.
    pub(super) async fn read(
        reader: &ClusterReader,
        classes: &StorageClassesByName,
        topology: &NodeTopology,
        is_wanted: &impl Fn(&str) -> bool,
    ) -> Result<Self, ReadError> {
        let wanted = |wait: Option<ObservedWait>| wait.filter(|it| is_wanted(&it.driver));
        let mut pods = Vec::new();
        let add = |pod: PartialConsumerPod| pods.extend(pod.into_consumer_pod());
        let list = ListRequest::new(CORE_API, "pods")
            .or_default_namespace()
            .field_selector("status.phase!=Running");
        let has_pods = reader.for_each_object(list, add).await?;
        if has_pods {
            pods.extend(running_pods::find_remounting_pods(reader, &pods).await?);
        }
        let users = choose_pod_for_each_pvc(&pods);

        let (mut single, groups) = tokio::try_join!(
            UnreadySnapshots::read(reader, &VOLUME_SNAPSHOT_API),
            UnreadySnapshots::read(reader, &GROUP_SNAPSHOT_API)
        )?;

        // The volumes that those pods use, according to the claim and to the PersistentVolume
        let (mut presumed, mut known) = (ByPvc::new(), ByPvc::new());
        let mut non_csi_provisioners = BTreeSet::new();
        // The drivers of PVCs, according to the PVs that name them
        let mut reserved = ByPvc::new();
        // The drivers of the PVCs that are a snapshot's source, and of the snapshots that a PVC restores
        let mut sources: BTreeMap<_, _> =
            single.sources.values().map(|it| (it.clone(), None)).collect();
        let mut restored = BTreeMap::new();
        // The snapshot of each restore, by the name of the PVC
        let mut restores = BTreeMap::new();
        let claims = list_waits(
            reader,
            ListRequest::new(CORE_API, PVCS_PLURAL).or_default_namespace(),
            |it: PartialPvc| {
                let user = users.get_key_value(&*it.name());
                presumed.extend(user.map(|(claim, _)| (*claim, it.volume(classes))));
                let driver = || it.driver(classes).map(str::to_owned);
                if let Some(source) = sources.get_mut(&it.name()) {
                    *source = driver();
                }
                if let Some(snapshot) = it.snapshot_to_restore() {
                    restored.extend(driver().map(|driver| (snapshot.clone(), driver)));
                    restores.insert(it.name(), snapshot);
                }
                let pod = user.map(|(_, pod)| *pod);
                let waits = unusable_pvcs::unusable_pvc_wait(&it, classes, pod)
                    .into_iter()
                    .chain(it.wait(classes, pod));
                // The wait that becomes stuck first is shown, and the unusable PVC wins a tie.
                let wait = waits.rev().max_by_key(|wait| wait.limit);
                wait.filter(|wait| wait.driver.is_empty() || is_wanted(&wait.driver))
            },
        );
        let volumes =
            list_waits(reader, ListRequest::new(CORE_API, "persistentvolumes"), |it: PartialPv| {
                let user = it.pvc_name().and_then(|claim| users.get_key_value(&*claim));
                reserved.extend(user.zip(it.volume()).map(|((claim, _), it)| (*claim, it.driver)));
                let user = user.filter(|_| it.is_bound());
                known.extend(user.map(|(claim, _)| (*claim, it.volume())));
                if it.volume().is_none() {
                    non_csi_provisioners.extend(it.provisioner().map(str::to_owned));
                }
                wanted(it.wait(topology, user.map(|(_, pod)| *pod)))
            });
        let list = ListRequest::new(STORAGE_API, "volumeattachments");
        let mut attached = AttachedPvNodes::new();
        let attachments = list_waits(reader, list, |it: PartialAttachment| {
            attached.extend(it.attached_pv().filter(|_| !users.is_empty()));
            wanted(it.wait())
        });
        let (mut claims, volumes, mut attachments) =
            tokio::try_join!(claims, volumes, attachments)?;

        if let Some(claims) = &mut claims {
            let missing = users.iter().filter(|(name, pod)| {
                pod.is_starting()
                    && !presumed.contains_key(*name)
                    && !reader.may_have_missed(PVCS_PLURAL, name)
            });
            claims.extend(
                missing.map(|(name, pod)| unusable_pvcs::missing_pvc_wait(name, classes, pod)),
            );
            assign_drivers(reader, claims, "PVC", |name| reserved.get(name).cloned());
            claims.retain(|wait| is_wanted(&wait.driver));
        }
        let mut snapshots = std::mem::take(&mut single.waits);
        assign_drivers(reader, &mut snapshots, "VolumeSnapshot", |name| {
            let source = single.sources.get(name).and_then(|claim| sources.get(claim)?.clone());
            // A PVC does not say whether its provisioner is a CSI driver.
            let is_csi = |name: &String| name.contains('.') && !non_csi_provisioners.contains(name);
            source.or_else(|| restored.get(name).cloned()).filter(is_csi)
        });
        let mut groups = groups.waits;
        assign_drivers(reader, &mut groups, "VolumeGroupSnapshot", |_| None);
        snapshots.append(&mut groups);
        snapshots.retain(|wait| is_wanted(&wait.driver));
        let snapshots = (single.contents != CrdListResult::Forbidden || !snapshots.is_empty())
            .then_some(snapshots);
        presumed.append(&mut known);
        let used = find_volume_uses(&pods, &presumed, is_wanted);

        let mut needed = BTreeMap::new();
        for wait in [&claims, &volumes, &snapshots].into_iter().flatten().flatten() {
            needed.insert(&*wait.uid, reasons(wait.waiting.operation).to_vec());
        }
        for (pod, ..) in used.iter().filter(|(pod, ..)| pod.stage == PodStage::Mounting) {
            needed.insert(&pod.uid, ConsumerPod::reasons());
        }
        needed.retain(|uid, reasons| !uid.is_empty() && !reasons.is_empty());
        let events = EventsByUid::read(reader, &needed).await?;

        let now = reader.now();
        let unsettled = attachments.as_deref_mut().unwrap_or_default();
        let mut mounts =
            find_mount_waits(reader, &pods, &used, &attached, unsettled, &events).await?;
        // Each pod is seen like this for a moment, and nothing says which of its volumes is left.
        mounts.retain(|it| it.waiting.operation != Operation::Unmount || it.is_stuck(now));
        let explain = |wait: ObservedWait| {
            let own = events.for_object(&wait.uid);
            let wait = with_node_problem(wait, topology).with_events(own);
            match restores.get(&wait.waiting.name) {
                Some(snapshot) if wait.waiting.operation == Operation::Provision => {
                    judge_restore(wait, snapshot, &single, own, now)
                }
                _ => wait,
            }
        };
        if let Some(claims) = &mut claims {
            claims.retain_mut(|it| is_in_demand(it, &events));
            add_scheduling_waits(claims, &used);
        }
        let [mut claims, attachments, mounts, volumes, snapshots] =
            [claims, attachments, has_pods.then_some(mounts), volumes, snapshots]
                .map(|all| Some(all?.into_iter().map(&explain).collect::<Vec<_>>()));
        running_pods::add_pods_to_pvc_changes(reader, claims.as_deref_mut().unwrap_or_default())
            .await?;
        let judge = |waits: ListedWaits| {
            let mut drivers = BTreeMap::<_, Vec<_>>::new();
            for mut wait in waits? {
                wait.waiting.stuck = wait.is_stuck(now);
                drivers.entry(wait.driver).or_default().push(wait.waiting);
            }
            drivers.values_mut().for_each(|all| all.sort_by_key(|it| it.since));
            Some(drivers)
        };
        Ok(Self {
            claims: judge(claims),
            attachments: judge(attachments),
            mounts: judge(mounts),
            volumes: judge(volumes),
            snapshots: judge(snapshots),
            non_csi_provisioners,
        })
    }

    /// Returns the names of the drivers for which a VolumeAttachment, a mount, a PV or a snapshot
    /// waits. A name can occur more than once.
    pub(super) fn drivers_with_non_pvc_waits(&self) -> impl Iterator<Item = &String> {
        let all = [&self.attachments, &self.mounts, &self.volumes, &self.snapshots];
        all.into_iter().flatten().flat_map(BTreeMap::keys)
    }
}

/// Calls `wait_of` for each object of a list, and returns the waits that `wait_of` has returned.
async fn list_waits<T: DeserializeOwned>(
    reader: &ClusterReader,
    list: ListRequest<'_>,
    mut judge: impl FnMut(T) -> Option<ObservedWait>,
) -> Result<ListedWaits, ReadError> {
    let mut all = Vec::new();
    let is_allowed = reader.for_each_object(list, |it| all.extend(judge(it))).await?;
    Ok(is_allowed.then_some(all))
}

/// Sets the driver of each wait that has no driver, by calling `driver_of` with the object's name.
///
/// Waits whose driver stays unknown are removed. If any of these waits is stuck, it is reported as
/// unchecked.
fn assign_drivers(
    reader: &ClusterReader,
    waits: &mut Vec<ObservedWait>,
    kind: &str,
    driver_of: impl Fn(&str) -> Option<String>,
) {
    for wait in waits.iter_mut().filter(|wait| wait.driver.is_empty()) {
        wait.driver = driver_of(&wait.waiting.name).unwrap_or_default();
    }
    let mut stuck =
        waits.iter().filter(|wait| wait.driver.is_empty() && wait.is_stuck(reader.now()));
    if let Some(ObservedWait { waiting: Waiting { name, reason, .. }, .. }) = stuck.next() {
        let more = match stuck.count() {
            0 => String::new(),
            more => format!(" (and {more} more without a known driver)"),
        };
        reader
            .add_unchecked(format!("the driver of {kind} {name}, which is stuck: {reason}{more}"));
    }
    waits.retain(|wait| !wait.driver.is_empty());
}

/// Adjusts the wait of a PVC that restores a VolumeSnapshot.
///
/// A restore may wait for any length of time, but only while its VolumeSnapshot is really not
/// ready. The restore is stuck if the snapshot CRD is missing, or if the provisioner has stopped
/// retrying although the VolumeSnapshot is no longer pending.
fn judge_restore(
    wait: ObservedWait,
    snapshot: &str,
    all: &UnreadySnapshots,
    events: &[AggregatedEvent],
    now: Timestamp,
) -> ObservedWait {
    let warned =
        events.iter().filter(|event| event.is_warning).filter_map(|event| event.last).max();
    let is_old =
        warned.is_some_and(|time| now.as_second() - time.as_second() > EVENT_REPEAT_SECONDS);
    match all.listed {
        CrdListResult::Missing => {
            let reason =
                "it restores a VolumeSnapshot, but the CRD volumesnapshots is not installed";
            wait.with_reason(StuckAfter::Immediately, reason)
        }
        CrdListResult::Listed
            if wait.limit == StuckAfter::Never && is_old && !all.unready.contains(snapshot) =>
        {
            let reason = format!(
                "VolumeSnapshot {snapshot} is no longer pending, but the provisioner has not retried"
            );
            wait.with_reason(StuckAfter::OneMinute, &reason)
        }
        _ => wait,
    }
}

/// Chooses for each PVC the pod that the report names: the pod that is furthest from running. A
/// deleted pod is chosen only if the PVC has no other pod, and only once its containers terminated.
fn choose_pod_for_each_pvc(pods: &[ConsumerPod]) -> ByPvc<'_, &ConsumerPod> {
    let progress = |pod: &ConsumerPod| match pod.stage {
        PodStage::Unscheduled(_) => 0,
        PodStage::Mounting => 1,
        PodStage::Mounted => 2,
        PodStage::Stopping | PodStage::Unmounting => 3,
    };
    let mut users = ByPvc::new();
    let pods = pods.iter().filter(|it| it.stage != PodStage::Stopping);
    for (claim, pod) in pods.flat_map(|pod| pod.pvc_names().map(move |it| (it, pod))) {
        let user = users.entry(claim).or_insert(pod);
        if progress(pod) < progress(user) {
            *user = pod;
        }
    }
    users
}

/// A pod, one of its volumes, and the name by which its user knows that volume.
type VolumeUse<'a> = (&'a ConsumerPod, &'a DriverVolume, &'a str);

/// Returns each pair of a pod and one of its volumes, if the volume belongs to a wanted driver.
fn find_volume_uses<'a>(
    pods: &'a [ConsumerPod],
    volumes: &'a ByPvc<Option<DriverVolume>>,
    is_wanted: &impl Fn(&str) -> bool,
) -> Vec<VolumeUse<'a>> {
    let sources = pods.iter().flat_map(|pod| pod.volumes.iter().map(move |it| (pod, it)));
    let all = sources.filter_map(|(pod, source)| match source {
        PodVolumeSource::Pvc(name) | PodVolumeSource::Ephemeral(name, _) => {
            Some((pod, volumes.get(&**name)?.as_ref()?, &**name))
        }
        PodVolumeSource::Inline(volume) => Some((pod, volume, &*volume.name)),
    });
    all.filter(|(_, volume, _)| is_wanted(&volume.driver)).collect()
}

/// Returns the waits of pods for their volumes on their nodes.
///
/// If a waiting VolumeAttachment already explains why a pod does not start, the pod gets no wait of
/// its own. The pod's name is added to the VolumeAttachment's wait instead.
async fn find_mount_waits(
    reader: &ClusterReader,
    pods: &[ConsumerPod],
    used: &[VolumeUse<'_>],
    attached: &AttachedPvNodes,
    attachments: &mut [ObservedWait],
    events: &EventsByUid,
) -> Result<Vec<ObservedWait>, ReadError> {
    let mut by_volume = BTreeMap::<_, Vec<_>>::new();
    for ObservedWait { waiting, .. } in attachments {
        by_volume.entry(waiting.name.clone()).or_default().push(waiting);
    }
    let (mut waits, mut blocked) = (Vec::new(), Vec::new());
    for &(pod, volume, name) in used {
        let events = events.for_object(&pod.uid);
        let nodes = || {
            let from = attached.range((volume.name.clone(), String::new())..);
            from.take_while(|(it, _)| *it == volume.name).map(|(_, node)| node.as_str())
        };
        if pod.stage == PodStage::Mounting && !nodes().any(|it| Some(it) == pod.node.as_deref()) {
            let mut is_explained = false;
            for attachment in by_volume.get_mut(&volume.name).into_iter().flatten() {
                // A detachment from another node holds the pod back too.
                if attachment.node == pod.node || attachment.operation == Operation::Detach {
                    attachment.pod.get_or_insert_with(|| pod.name.clone());
                    is_explained = true;
                }
            }
            if is_explained {
                continue;
            }
            // Kubernetes reports this in one event, which is soon out of date and expires.
            if let Some(node) =
                nodes().next().filter(|_| pod.is_waiting_for_attachment(volume, events))
            {
                blocked.push((pod, &volume.driver, (name, node)));
                continue;
            }
        }
        waits.extend(pod.wait(name, volume, events));
    }
    let holders =
        running_pods::find_pods_using_pvcs(reader, blocked.iter().map(|it| it.2).collect(), pods)
            .await?;
    for (pod, driver, place @ (claim, node)) in blocked {
        waits.push(pod.wait_for_other_node(
            claim,
            driver,
            node,
            holders.get(&place).and_then(Option::as_deref),
        ));
    }
    Ok(waits)
}

/// Adds a wait for each bound PVC whose pod the scheduler refuses because of the PVC's driver.
///
/// A PVC gets at most one such wait, and none if the PVC is already reported as unusable.
fn add_scheduling_waits(claims: &mut Vec<ObservedWait>, used: &[VolumeUse]) {
    let unusable = claims.iter().filter(|it| it.waiting.operation == Operation::Use);
    let mut seen: BTreeSet<_> = unusable.map(|it| it.waiting.name.clone()).collect();
    // The name of an inline volume has no namespace.
    let all = used.iter().filter(|(.., name)| name.contains('/'));
    let all = all.filter_map(|(pod, volume, claim)| pod.scheduling_wait(claim, &volume.driver));
    claims.extend(all.filter(|it| seen.insert(it.waiting.name.clone())));
}

/// A claim that no pod wants waits for nothing. If pods cannot be read, an event tells of one.
fn is_in_demand(wait: &mut ObservedWait, events: &EventsByUid) -> bool {
    if wait.waiting.operation != Operation::Schedule || wait.waiting.pod.is_some() {
        return true;
    }
    // Its errors may be those of a pod that is gone.
    let own = events.for_object(&std::mem::take(&mut wait.uid));
    let event = own.iter().find(|it| it.reason == "WaitForPodScheduled");
    event.inspect(|it| wait.waiting.reason.clone_from(&it.message)).is_some()
}

/// Sets the reason of an unexplained wait if the wait's node was deleted or is not ready.
fn with_node_problem(wait: ObservedWait, topology: &NodeTopology) -> ObservedWait {
    let is_silent = wait.limit == StuckAfter::OneMinute && wait.waiting.reason.is_empty();
    // A bound claim keeps the node that was chosen for its first pod.
    let is_current = !matches!(wait.waiting.operation, Operation::Expand | Operation::Modify);
    let node = wait.waiting.node.as_deref().filter(|_| is_silent && is_current);
    match node.map(|it| topology.health(it)) {
        Some(NodeHealth::Missing) => {
            wait.with_reason(StuckAfter::OneMinute, "the Node was deleted")
        }
        Some(NodeHealth::NotReady) => {
            wait.with_reason(StuckAfter::OneMinute, "the Node is not ready")
        }
        _ => wait,
    }
}
