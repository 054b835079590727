//! Finds the VolumeSnapshots and VolumeGroupSnapshots that wait for the snapshot-controller or for
//! their driver.
//!
//! A *wait* is an entry of the status report for an operation that has not finished.
//!
//! Only a VolumeSnapshotContent names a driver, and the snapshot-controller creates that object.
//! Until then, the driver is taken from the VolumeSnapshotClass, from the snapshot's source PVC, or
//! from a PVC that restores the snapshot.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::common_fields::{PartialMetadata, PartialObject};
use super::reader::{ClusterReader, CrdListResult, ReadError};
use super::volume_objects::{PartialSnapshotContent, StatusError};
use super::waiting::{ObservedWait, Operation, StuckAfter};

/// The API versions and resource names of either VolumeSnapshots or VolumeGroupSnapshots.
pub(super) struct SnapshotApi {
    /// The URL path of each API version, with the preferred version first.
    api_paths: &'static [&'static str],
    snapshots_plural: &'static str,
    contents_plural: &'static str,
    classes_plural: &'static str,
    /// The advice that the status report shows if the snapshot-controller has not processed a
    /// snapshot.
    advice: &'static str,
}

pub(super) const VOLUME_SNAPSHOT_API: SnapshotApi = SnapshotApi {
    api_paths: &["/apis/snapshot.storage.k8s.io/v1"],
    snapshots_plural: "volumesnapshots",
    contents_plural: "volumesnapshotcontents",
    classes_plural: "volumesnapshotclasses",
    advice: "check that it is installed and running",
};

pub(super) const GROUP_SNAPSHOT_API: SnapshotApi = SnapshotApi {
    api_paths: &[
        "/apis/groupsnapshot.storage.k8s.io/v1",
        "/apis/groupsnapshot.storage.k8s.io/v1beta2",
        "/apis/groupsnapshot.storage.k8s.io/v1beta1",
        "/apis/groupsnapshot.storage.k8s.io/v1alpha1",
    ],
    snapshots_plural: "volumegroupsnapshots",
    contents_plural: "volumegroupsnapshotcontents",
    classes_plural: "volumegroupsnapshotclasses",
    advice: "check that it is installed and running with the feature gate CSIVolumeGroupSnapshot",
};

/// The VolumeSnapshots or VolumeGroupSnapshots that are not ready to use, and what they wait for.
pub(super) struct UnreadySnapshots {
    /// Whether the VolumeSnapshots or VolumeGroupSnapshots could be listed.
    pub(super) snapshots_result: CrdListResult,
    /// Whether the VolumeSnapshotContents or VolumeGroupSnapshotContents could be listed.
    pub(super) contents_result: CrdListResult,
    /// The names of all snapshots that are not ready to use, as `namespace/name`.
    pub(super) names: BTreeSet<String>,
    /// The status report's entries for the snapshots that wait for their driver or for the
    /// snapshot-controller. The `driver` of an entry is empty if neither a VolumeSnapshotContent
    /// nor a VolumeSnapshotClass names the driver.
    pub(super) waits: Vec<ObservedWait>,
    /// Maps each snapshot whose driver is unknown to its source PVC, both as `namespace/name`.
    pub(super) source_pvcs: BTreeMap<String, String>,
}

/// The fields of a VolumeSnapshot or VolumeGroupSnapshot that show its source and its progress.
type PartialSnapshot = PartialObject<SnapshotSpec, Option<SnapshotStatus>>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct SnapshotSpec {
    #[serde(rename = "volumeSnapshotClassName", alias = "volumeGroupSnapshotClassName")]
    class_name: Option<String>,
    source: SnapshotSource,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SnapshotSource {
    #[serde(rename = "persistentVolumeClaimName")]
    pvc_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SnapshotStatus {
    ready_to_use: Option<bool>,
    error: Option<StatusError>,
}

#[derive(Deserialize)]
struct PartialSnapshotClass {
    metadata: PartialMetadata,
    driver: String,
}

impl UnreadySnapshots {
    /// Whether the API server has failed to list the snapshots or their contents.
    pub(super) fn is_broken(&self) -> bool {
        [self.snapshots_result, self.contents_result].contains(&CrdListResult::Broken)
    }

    /// Lists either the VolumeSnapshots or the VolumeGroupSnapshots with their contents, and finds
    /// out what each unready snapshot waits for. The snapshot classes are listed only if a snapshot
    /// has no content object.
    pub(super) async fn read(reader: &ClusterReader, api: &SnapshotApi) -> Result<Self, ReadError> {
        // This map has the unready snapshots for which no VolumeSnapshotContent was found so far.
        let mut pending = BTreeMap::new();
        let add_snapshot = |snapshot: PartialSnapshot| {
            if snapshot.status.as_ref().is_none_or(|status| status.ready_to_use != Some(true)) {
                pending.insert(snapshot.metadata.full_name(), snapshot);
            }
        };
        let snapshots_result = reader
            .for_each_custom_object(api.api_paths, api.snapshots_plural, add_snapshot)
            .await?;
        let names = pending.keys().cloned().collect();
        pending.retain(|_, snapshot| snapshot.metadata.deletion_timestamp.0.is_none());

        let mut waits = Vec::new();
        let add_content = |content: PartialSnapshotContent| {
            let snapshot = take_snapshot_of(&content, &mut pending);
            waits.extend(wait_of_content_or_snapshot(&content, snapshot, api));
        };
        let contents_result =
            reader.for_each_custom_object(api.api_paths, api.contents_plural, add_content).await?;
        let mut missing_crd = None;
        if contents_result == CrdListResult::Missing {
            missing_crd = Some(api.contents_plural);
        } else if !reader.has_read_all(api.contents_plural) {
            // A snapshot with a status may have a VolumeSnapshotContent that could not be read.
            pending.retain(|_, snapshot| snapshot.status.is_none());
        }

        let mut drivers_by_class = BTreeMap::new();
        if !pending.is_empty() {
            let add_class = |class: PartialSnapshotClass| {
                drivers_by_class.insert(class.metadata.name, class.driver);
            };
            let classes_result =
                reader.for_each_custom_object(api.api_paths, api.classes_plural, add_class).await?;
            if classes_result == CrdListResult::Missing {
                missing_crd = Some(api.classes_plural);
            }
        }

        let mut source_pvcs = BTreeMap::new();
        for (name, snapshot) in pending {
            let class_name = snapshot.spec.class_name.as_ref();
            let driver = class_name.and_then(|class_name| drivers_by_class.get(class_name));
            if driver.is_none()
                && let Some(pvc_name) = &snapshot.spec.source.pvc_name
            {
                source_pvcs.insert(name, format!("{}/{pvc_name}", snapshot.metadata.namespace));
            }
            let driver = driver.map_or("", String::as_str);
            waits.push(snapshot.wait_for_controller(driver, api, missing_crd));
        }
        Ok(Self { snapshots_result, contents_result, names, waits, source_pvcs })
    }
}

impl PartialSnapshot {
    /// Returns the status report's entry for a snapshot that waits for the snapshot-controller.
    /// `missing_crd` names a CRD that the snapshot-controller needs and that is not installed.
    fn wait_for_controller(
        &self,
        driver: &str,
        api: &SnapshotApi,
        missing_crd: Option<&str>,
    ) -> ObservedWait {
        let error = self.status.as_ref().and_then(|status| status.error.as_ref());
        let reason = if let Some(plural) = missing_crd {
            format!("the snapshot-controller needs the CRD {plural}, which is not installed")
        } else if let Some(error) = error {
            format!("the snapshot-controller reports: {}", error.message)
        } else {
            format!("the snapshot-controller has not processed it; {}", api.advice)
        };
        // Even an error counts only after a minute. The snapshot-controller's errors are often
        // transient, such as a source PVC that is not bound yet.
        ObservedWait::new(driver, Operation::Snapshot, self.metadata.full_name(), "")
            .since(self.metadata.creation_timestamp.0)
            .with_reason(StuckAfter::OneMinute, &reason)
    }
}

/// Removes from `snapshots` the VolumeSnapshot that `content` refers to, and returns it. A
/// VolumeSnapshot with the right name but another UID stays in the map.
fn take_snapshot_of(
    content: &PartialSnapshotContent,
    snapshots: &mut BTreeMap<String, PartialSnapshot>,
) -> Option<PartialSnapshot> {
    let reference = content.snapshot_ref();
    let name = reference.full_name();
    let snapshot = snapshots.get(&name)?;
    if !reference.uid.is_empty() && reference.uid != snapshot.metadata.uid {
        return None;
    }
    snapshots.remove(&name)
}

/// Returns an entry for the status report if a VolumeSnapshotContent waits for the driver. If the
/// driver has finished, but the VolumeSnapshot is still not ready, the entry says that the snapshot
/// waits for the snapshot-controller.
fn wait_of_content_or_snapshot(
    content: &PartialSnapshotContent,
    unready_snapshot: Option<PartialSnapshot>,
    api: &SnapshotApi,
) -> Option<ObservedWait> {
    if let Some(wait) = content.pending_wait() {
        return Some(wait);
    }
    // When the VolumeSnapshotContent is ready, the snapshot-controller still has to copy that
    // status to the snapshot.
    let wait = unready_snapshot?.wait_for_controller(content.driver(), api, None);
    let since = wait.waiting.since.max(content.metadata.last_write_time());
    Some(wait.since(since))
}
