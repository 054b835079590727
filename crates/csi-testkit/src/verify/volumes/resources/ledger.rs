//! Everything that a run has asked the driver to create, so that a report can list what is left.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::{Snapshot, Volume};
use parking_lot::Mutex;

#[derive(Default)]
pub(in super::super) struct ResourceLedger(Mutex<Vec<Arc<LedgerEntry>>>);

/// What a PVC asks for.
#[derive(Clone, Default)]
pub(in super::super) struct VolumeSpec {
    pub(in super::super) is_block: bool,
    pub(in super::super) is_inline: bool,
    /// None for the size of the options.
    pub(in super::super) size: Option<u64>,
    /// None for ReadWriteOnce.
    pub(in super::super) mode: Option<Mode>,
    /// One more than the StorageClass has.
    pub(in super::super) mount_option: Option<&'static str>,
}

pub(super) struct LedgerEntry {
    pub(super) name: String,
    pub(super) spec: VolumeSpec,
    pub(super) is_snapshot: bool,
    pub(super) source: Option<Arc<LedgerEntry>>,
    pub(super) state: Mutex<ResourceState>,
}

#[derive(Default)]
pub(super) struct ResourceState {
    /// The last response for a volume, or for a snapshot.
    pub(super) volume: Volume,
    pub(super) snapshot: Snapshot,
    /// Each ID that the driver has returned, and that is not deleted.
    pub(super) ids: BTreeSet<String>,
    /// The IDs for which a deletion has returned OK.
    pub(super) deleted: BTreeSet<String>,
    /// Whether the driver's deletions are known to have no effect.
    pub(super) is_deletion_ineffective: bool,
    /// The number of calls that are creating it right now.
    pub(super) running_creates: u32,
    /// Whether a call may have created something without returning its ID.
    pub(super) may_exist_without_id: bool,
    /// When the last call to create it has failed.
    pub(super) failed_at: Option<Instant>,
    /// Whether a pod has had it, and the file of its loop device then.
    pub(super) was_inspected: bool,
    pub(super) loop_file: Option<PathBuf>,
    /// The driver has returned a volume that has content. It may belong to somebody else.
    pub(super) has_unrelated_content: bool,
    /// What has to be undone. They are set from the first call on, whatever it returns.
    pub(super) needs_detach: bool,
    pub(super) needs_unstage: bool,
    pub(super) pods_to_unpublish: BTreeSet<u8>,
    /// What has succeeded, and need not be called again.
    pub(super) publish_context: Option<HashMap<String, String>>,
    pub(super) is_staged: bool,
    pub(super) published_pods: BTreeSet<u8>,
}

impl ResourceLedger {
    pub(super) fn add(&self, entry: LedgerEntry) -> Arc<LedgerEntry> {
        let entry = Arc::new(entry);
        self.0.lock().push(Arc::clone(&entry));
        entry
    }

    /// The IDs that are not deleted.
    pub(in super::super) fn ids(&self) -> BTreeSet<String> {
        self.0.lock().iter().flat_map(|entry| entry.state.lock().remaining_ids()).collect()
    }

    /// From now on, the deleted volumes or snapshots are considered to be left.
    pub(super) fn distrust_deletions(&self, of_snapshots: bool) {
        for entry in self.0.lock().iter().filter(|entry| entry.is_snapshot == of_snapshots) {
            entry.state.lock().is_deletion_ineffective = true;
        }
    }

    /// A line for each volume and snapshot that exists or may exist.
    pub(in super::super) fn left(&self) -> Vec<String> {
        self.0.lock().iter().flat_map(|entry| entry.left()).collect()
    }
}

impl LedgerEntry {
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
    fn remaining_ids(&self) -> Vec<String> {
        self.ids
            .iter()
            .chain(self.deleted.iter().filter(|_| self.is_deletion_ineffective))
            .cloned()
            .collect()
    }
}
