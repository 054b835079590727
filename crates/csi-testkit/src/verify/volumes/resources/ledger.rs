//! Everything that a run has asked the driver to create, so that a report can list what is left.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::{Snapshot, Volume};
use parking_lot::Mutex;

#[derive(Default)]
pub(in super::super) struct Ledger(Mutex<Vec<Arc<Object>>>);

/// What a PVC asks for.
#[derive(Clone, Default)]
pub(in super::super) struct Spec {
    pub(in super::super) is_block: bool,
    pub(in super::super) is_inline: bool,
    /// None for the size of the options.
    pub(in super::super) size: Option<u64>,
    /// None for ReadWriteOnce.
    pub(in super::super) mode: Option<Mode>,
    /// One more than the StorageClass has.
    pub(in super::super) mount_option: Option<&'static str>,
}

pub(super) struct Object {
    pub(super) name: String,
    pub(super) spec: Spec,
    pub(super) is_snapshot: bool,
    pub(super) source: Option<Arc<Object>>,
    pub(super) state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    /// The last response for a volume, or for a snapshot.
    pub(super) volume: Volume,
    pub(super) snapshot: Snapshot,
    /// Each ID that the driver has returned, and that is not deleted.
    pub(super) ids: BTreeSet<String>,
    /// The IDs for which a deletion has returned OK.
    pub(super) deleted: BTreeSet<String>,
    /// Whether the driver's deletions are known to have no effect.
    pub(super) is_distrusted: bool,
    /// The number of calls that are creating it right now.
    pub(super) creating: u32,
    /// Whether a call may have created something without returning its ID.
    pub(super) is_uncertain: bool,
    /// When the last call to create it has failed.
    pub(super) failed_at: Option<Instant>,
    /// Whether a pod has had it, and the file of its loop device then.
    pub(super) was_seen: bool,
    pub(super) image: Option<PathBuf>,
    /// The driver has returned a volume that has content. It may belong to somebody else.
    pub(super) is_foreign: bool,
    /// What has to be undone. They are set from the first call on, whatever it returns.
    pub(super) is_attached: bool,
    pub(super) is_staged: bool,
    pub(super) pods: BTreeSet<u8>,
    /// What has succeeded, and need not be called again.
    pub(super) publish_context: Option<HashMap<String, String>>,
    pub(super) has_staged: bool,
    pub(super) published: BTreeSet<u8>,
}

impl Ledger {
    pub(super) fn add(&self, object: Object) -> Arc<Object> {
        let object = Arc::new(object);
        self.0.lock().push(Arc::clone(&object));
        object
    }

    /// The IDs that are not deleted.
    pub(in super::super) fn ids(&self) -> BTreeSet<String> {
        self.0.lock().iter().flat_map(|object| object.state.lock().remaining()).collect()
    }

    /// From now on, the deleted volumes or snapshots are considered to be left.
    pub(super) fn distrust_deletions(&self, of_snapshots: bool) {
        for object in self.0.lock().iter().filter(|object| object.is_snapshot == of_snapshots) {
            object.state.lock().is_distrusted = true;
        }
    }

    /// A line for each volume and snapshot that exists or may exist.
    pub(in super::super) fn left(&self) -> Vec<String> {
        self.0.lock().iter().flat_map(|object| object.left()).collect()
    }
}

impl Object {
    fn left(&self) -> Vec<String> {
        let state = self.state.lock();
        let kind = if self.is_snapshot { "snapshot" } else { "volume" };
        if self.spec.is_inline && !state.pods.is_empty() {
            vec![format!("inline volume {}", self.name)]
        } else if state.ids.is_empty() && (state.is_uncertain || state.creating > 0) {
            vec![format!("{kind} with the name {}, if it was created", self.name)]
        } else {
            state.remaining().iter().map(|id| format!("{kind} {id}")).collect()
        }
    }
}

impl State {
    fn remaining(&self) -> Vec<String> {
        self.ids.iter().chain(self.deleted.iter().filter(|_| self.is_distrusted)).cloned().collect()
    }
}
