//! Finds the VolumeSnapshots and VolumeGroupSnapshots that wait for the snapshot-controller or for
//! their driver.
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
    versions: &'static [&'static str],
    snapshots: &'static str,
    contents: &'static str,
    classes: &'static str,
    /// The advice for the user if the snapshot-controller has not processed a snapshot.
    advice: &'static str,
}

pub(super) const VOLUME_SNAPSHOT_API: SnapshotApi = SnapshotApi {
    versions: &["/apis/snapshot.storage.k8s.io/v1"],
    snapshots: "volumesnapshots",
    contents: "volumesnapshotcontents",
    classes: "volumesnapshotclasses",
    advice: "check that it is installed and running",
};

pub(super) const GROUP_SNAPSHOT_API: SnapshotApi = SnapshotApi {
    versions: &[
        "/apis/groupsnapshot.storage.k8s.io/v1",
        "/apis/groupsnapshot.storage.k8s.io/v1beta2",
        "/apis/groupsnapshot.storage.k8s.io/v1beta1",
        "/apis/groupsnapshot.storage.k8s.io/v1alpha1",
    ],
    snapshots: "volumegroupsnapshots",
    contents: "volumegroupsnapshotcontents",
    classes: "volumegroupsnapshotclasses",
    advice: "check that it is installed and running with the feature gate CSIVolumeGroupSnapshot",
};

/// The VolumeSnapshots or VolumeGroupSnapshots that are not ready to use, and what they wait for.
pub(super) struct UnreadySnapshots {
    /// Whether the snapshots themselves could be listed.
    pub(super) listed: CrdListResult,
    /// Whether their contents could be listed.
    pub(super) contents: CrdListResult,
    /// All that are not ready, as `namespace/name`.
    pub(super) unready: BTreeSet<String>,
    /// The waits of VolumeSnapshotContents for the driver, and of snapshots for the
    /// snapshot-controller. A wait's driver is empty if the snapshot has neither a
    /// VolumeSnapshotContent nor a VolumeSnapshotClass that names the driver.
    pub(super) waits: Vec<ObservedWait>,
    /// The source PVC of each snapshot without a driver, both as `namespace/name`.
    pub(super) sources: BTreeMap<String, String>,
}

/// The fields of a VolumeSnapshot or VolumeGroupSnapshot that show its source and its progress.
type PartialSnapshot = PartialObject<SnapshotSpec, Option<SnapshotStatus>>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct SnapshotSpec {
    #[serde(rename = "volumeSnapshotClassName", alias = "volumeGroupSnapshotClassName")]
    class: Option<String>,
    source: SnapshotSource,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SnapshotSource {
    #[serde(rename = "persistentVolumeClaimName")]
    claim: Option<String>,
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
    /// Lists the snapshots of one API and their VolumeSnapshotContents, and collects their waits.
    /// The VolumeSnapshotClasses are listed only if a snapshot has no VolumeSnapshotContent.
    pub(super) async fn read(
        reader: &ClusterReader,
        kind: &SnapshotApi,
    ) -> Result<Self, ReadError> {
        let mut pending = BTreeMap::new();
        let add = |snapshot: PartialSnapshot| {
            if snapshot.status.as_ref().is_none_or(|status| status.ready_to_use != Some(true)) {
                pending.insert(snapshot.metadata.full_name(), snapshot);
            }
        };
        let listed = reader.for_each_custom_object(kind.versions, kind.snapshots, add).await?;
        let unready = pending.keys().cloned().collect();
        pending.retain(|_, snapshot| snapshot.metadata.deletion_timestamp.0.is_none());

        let mut waits = Vec::new();
        let add = |content: PartialSnapshotContent| {
            let user = content.snapshot_ref();
            let is_own = |snapshot: &PartialSnapshot| {
                user.uid.is_empty() || user.uid == snapshot.metadata.uid
            };
            let has_user = pending.get(&user.full_name()).is_some_and(is_own);
            let snapshot = if has_user { pending.remove(&user.full_name()) } else { None };
            let (driver, changed) =
                (content.driver().to_owned(), content.metadata.last_write_time());
            // If the content is ready, the snapshot-controller has to copy that to the snapshot.
            waits.extend(content.wait().or_else(|| {
                let wait = snapshot?.wait(&driver, kind, None);
                let since = wait.waiting.since.max(changed);
                Some(wait.since(since))
            }));
        };
        let contents = reader.for_each_custom_object(kind.versions, kind.contents, add).await?;
        // A snapshot that has a status may have a content that we could not read.
        if contents != CrdListResult::Missing && !reader.has_read_all(kind.contents) {
            pending.retain(|_, snapshot| snapshot.status.is_none());
        }

        let mut drivers = BTreeMap::new();
        let mut missing_crd = (contents == CrdListResult::Missing).then_some(kind.contents);
        if !pending.is_empty() {
            let add =
                |class: PartialSnapshotClass| _ = drivers.insert(class.metadata.name, class.driver);
            if reader.for_each_custom_object(kind.versions, kind.classes, add).await?
                == CrdListResult::Missing
            {
                missing_crd = Some(kind.classes);
            }
        }
        let mut sources = BTreeMap::new();
        for (name, snapshot) in pending {
            let driver = snapshot.spec.class.as_ref().and_then(|class| drivers.get(class));
            if let (None, Some(claim)) = (driver, &snapshot.spec.source.claim) {
                sources.insert(name, format!("{}/{claim}", snapshot.metadata.namespace));
            }
            waits.push(snapshot.wait(driver.map_or("", String::as_str), kind, missing_crd));
        }
        Ok(Self { listed, contents, unready, waits, sources })
    }
}

impl PartialSnapshot {
    fn wait(&self, driver: &str, kind: &SnapshotApi, missing_crd: Option<&str>) -> ObservedWait {
        let error = self.status.as_ref().and_then(|status| status.error.as_ref());
        let reason = match (missing_crd, error) {
            (Some(plural), _) => {
                format!("the snapshot-controller needs the CRD {plural}, which is not installed")
            }
            // Its errors are often transient, such as a source PVC that is not bound yet.
            (None, Some(error)) => format!("the snapshot-controller reports: {}", error.message),
            (None, None) => {
                format!("the snapshot-controller has not processed it; {}", kind.advice)
            }
        };
        ObservedWait::new(driver, Operation::Snapshot, self.metadata.full_name(), "")
            .since(self.metadata.creation_timestamp.0)
            .with_reason(StuckAfter::OneMinute, &reason)
    }
}
