//! Records every volume and snapshot that a run has asked the driver to create, so that a report
//! can list the resources that are left.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::{Snapshot, Volume};
use parking_lot::Mutex;

/// The list of all volumes and snapshots of a test run. Entries are never removed.
#[derive(Default)]
pub(in super::super) struct ResourceLedger(Mutex<Vec<Arc<LedgerEntry>>>);

/// The properties that a test case requests for a volume, as a PVC would.
#[derive(Clone, Default)]
pub(in super::super) struct VolumeSpec {
    pub(in super::super) is_block: bool,
    pub(in super::super) is_inline: bool,
    /// The size in bytes, or `None` for the size from the test run's options.
    pub(in super::super) size: Option<u64>,
    /// The CSI access mode, or `None` for the test run's default, which is ReadWriteOnce or
    /// ReadWriteMany.
    pub(in super::super) mode: Option<Mode>,
    /// A mount option in addition to the mount options of the StorageClass.
    pub(in super::super) mount_option: Option<&'static str>,
}

/// One volume or snapshot that a test has requested from the driver, with its name, its properties
/// and its current state.
pub(super) struct LedgerEntry {
    pub(super) name: String,
    pub(super) spec: VolumeSpec,
    pub(super) is_snapshot: bool,
    /// The volume or snapshot that this clone, restore or snapshot is made from, or `None` for an
    /// empty volume.
    pub(super) source: Option<Arc<LedgerEntry>>,
    pub(super) state: Mutex<ResourceState>,
}

/// The progress of one volume or snapshot: what the driver has returned, and which steps must be
/// undone.
#[derive(Default)]
pub(super) struct ResourceState {
    /// The volume from the last response to CreateVolume.
    pub(super) volume: Volume,
    /// The snapshot from the last response to CreateSnapshot.
    pub(super) snapshot: Snapshot,
    /// The IDs that the driver has returned and that are not deleted yet. A correct driver returns
    /// only one ID.
    pub(super) ids: BTreeSet<String>,
    /// The IDs for which a deletion has returned OK.
    pub(super) deleted: BTreeSet<String>,
    /// Whether a test has found that the driver's delete calls return OK but delete nothing. The
    /// report then lists even the deleted IDs as left in the storage system.
    pub(super) is_deletion_ineffective: bool,
    /// The number of create calls for this volume or snapshot that are running right now.
    pub(super) running_creates: u32,
    /// Whether a create call may have created the volume or snapshot without returning its ID, as
    /// after a timeout.
    pub(super) may_exist_without_id: bool,
    /// The time at which the last create call failed, or `None` if that call succeeded.
    pub(super) failed_at: Option<Instant>,
    /// Whether the volume was already mounted once, and has passed the check that it is not
    /// somebody else's volume.
    pub(super) was_inspected: bool,
    /// The backing file of the volume's loop device at its first mount, if the volume has a loop
    /// device.
    pub(super) loop_file: Option<PathBuf>,
    /// Whether the new volume already had content. Such a volume may belong to somebody else, and
    /// is never deleted.
    pub(super) has_unrelated_content: bool,
    /// Whether the cleanup has to detach the volume. This is set before the attach call, whatever
    /// that call returns.
    pub(super) needs_detach: bool,
    /// Whether the cleanup has to unstage the volume. This is set before the stage call, whatever
    /// that call returns.
    pub(super) needs_unstage: bool,
    /// The pods for which the cleanup has to unpublish the volume. A pod is added before the
    /// publish call, whatever that call returns.
    pub(super) pods_to_unpublish: BTreeSet<u8>,
    /// The publish context from ControllerPublishVolume, or `None` if the volume is not attached.
    pub(super) publish_context: Option<HashMap<String, String>>,
    /// Whether NodeStageVolume has succeeded, so that the next mount can skip that call.
    pub(super) is_staged: bool,
    /// The pods for which NodePublishVolume has succeeded, so that the next mount can skip that
    /// call.
    pub(super) published_pods: BTreeSet<u8>,
}

impl ResourceLedger {
    pub(super) fn add(&self, entry: LedgerEntry) -> Arc<LedgerEntry> {
        let entry = Arc::new(entry);
        self.0.lock().push(Arc::clone(&entry));
        entry
    }

    /// Returns the IDs of all volumes and snapshots that are not deleted.
    pub(in super::super) fn ids(&self) -> BTreeSet<String> {
        self.0.lock().iter().flat_map(|entry| entry.state.lock().remaining_ids()).collect()
    }

    /// Records that the driver has not really deleted any volume so far, so that the report lists
    /// these volumes as left in the storage system. If `of_snapshots` is true, this applies to
    /// snapshots instead.
    pub(super) fn distrust_deletions(&self, of_snapshots: bool) {
        for entry in self.0.lock().iter().filter(|entry| entry.is_snapshot == of_snapshots) {
            entry.state.lock().is_deletion_ineffective = true;
        }
    }

    /// Returns a line for the report about each volume and snapshot that exists or may exist.
    pub(in super::super) fn left(&self) -> Vec<String> {
        self.0.lock().iter().flat_map(|entry| entry.left()).collect()
    }
}

impl LedgerEntry {
    /// Returns the report's lines that list this volume or snapshot as left in the storage system.
    /// The result is empty if it surely does not exist.
    fn left(&self) -> Vec<String> {
        let state = self.state.lock();
        let kind = if self.is_snapshot { "snapshot" } else { "volume" };
        if self.spec.is_inline && !state.pods_to_unpublish.is_empty() {
            vec![format!("inline volume {}", self.name)]
        } else if state.ids.is_empty() && (state.may_exist_without_id || state.running_creates > 0)
        {
            vec![format!("{kind} with the name {}, if it was created", self.name)]
        } else {
            state.remaining_ids().iter().map(|id| format!("{kind} {id}")).collect()
        }
    }
}

impl ResourceState {
    /// Returns the IDs that still exist in the storage system, as far as the test run knows.
    fn remaining_ids(&self) -> Vec<String> {
        let mut ids: Vec<_> = self.ids.iter().cloned().collect();
        if self.is_deletion_ineffective {
            ids.extend(self.deleted.iter().cloned());
        }
        ids
    }
}
