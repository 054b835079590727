//! Records the CreateVolume calls whose outcome is unknown, and what has happened to their PVCs.
//!
//! A request is saved before its call, and removed when its volume has a PV, certainly does not
//! exist, or was reported as a possible leak. With `--state-dir`, each request is also written to
//! a file, so that it survives a restart.
//!
//! Each request has a [`PvcState`], which decides whether a retry is safe. A new request starts as
//! `Pending`, and a request from a file as `Unknown`. The state only moves forward, in the order
//! `Unknown`, `Pending`, `Deleted`, `Bound`. The one exception is the loss of the Lease, which
//! turns `Pending` into `Unknown`.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::create_request::{ProvisioningRequest, is_bound};
use super::data_source::ResolvedSource;
use crate::api::object_id::ObjectId;

/// The extension of a state file while it is being written.
const TEMPORARY_EXTENSION: &str = "new";
/// The permissions of a state file. Only the owner may read it, because the parameters and mount
/// options of a StorageClass can contain passwords.
const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// The CreateVolume requests whose outcome is unknown, by PVC. Clones share the same requests.
///
/// A state file contains the whole request, because the PVC may be gone after a restart.
#[derive(Clone, Default)]
pub(super) struct UnfinishedVolumes {
    /// None if a restart may leave volumes behind, as with external-provisioner.
    dir: Option<PathBuf>,
    requests: Arc<Mutex<HashMap<ObjectId, UnfinishedVolume>>>,
}

type UnfinishedVolume = (Arc<ProvisioningRequest>, PvcState);

/// The known state of the PVC of an unfinished CreateVolume call.
///
/// The variants are ordered: a later variant replaces an earlier variant, but not the reverse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PvcState {
    /// This process has not seen the PVC since a restart or a change of the leader, so the PVC may
    /// have been bound and used.
    Unknown,
    /// The PVC exists and is not bound.
    Pending,
    /// The PVC was deleted without ever being bound.
    Deleted,
    /// The PVC is or was bound. An operator may have bound it to this very volume.
    Bound,
}

impl PvcState {
    /// Returns the state that a PVC shows. `is_gone` says that the watch has reported its removal.
    pub(super) fn from_pvc(claim: &PersistentVolumeClaim, is_gone: bool) -> Self {
        if is_bound(claim) {
            Self::Bound
        } else if is_gone || claim.metadata.deletion_timestamp.is_some() {
            Self::Deleted
        } else {
            Self::Pending
        }
    }
}

impl UnfinishedVolumes {
    /// Creates the state directory if necessary, and loads the requests that an earlier process has
    /// left there. A file that cannot be read is logged and skipped.
    pub(super) fn open(dir: Option<PathBuf>) -> io::Result<Self> {
        let mut requests = HashMap::new();
        let Some(dir) = dir else { return Ok(Self::default()) };
        DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(&dir)?;
        make_private(&dir, DIRECTORY_MODE);
        for file in fs::read_dir(&dir)? {
            let path = file?.path();
            if path.extension().is_some_and(|it| it == TEMPORARY_EXTENSION) {
                // It was not written to the end, so the call had not begun.
                fs::remove_file(path)?;
                continue;
            }
            make_private(&path, if path.is_dir() { DIRECTORY_MODE } else { FILE_MODE });
            let request = fs::read(&path).and_then(|text| {
                Ok(Arc::new(serde_json::from_slice::<ProvisioningRequest>(&text)?))
            });
            match request {
                Ok(request) => {
                    drop(requests.insert(request.pvc_id(), (request, PvcState::Unknown)))
                }
                Err(error) => {
                    let file = path.display();
                    tracing::warn!(%file, "cannot read which volume was being created: {error}");
                }
            }
        }
        Ok(Self { dir: Some(dir), requests: Arc::new(Mutex::new(requests)) })
    }

    /// Returns the IDs of all PVCs that have an unfinished request.
    pub(super) fn pvc_ids(&self) -> Vec<ObjectId> {
        self.requests.lock().keys().cloned().collect()
    }

    /// Returns a copy of a PVC's unfinished request, if it has one.
    pub(super) fn get(&self, claim: &ObjectId) -> Option<ProvisioningRequest> {
        self.requests.lock().get(claim).map(|(request, _)| ProvisioningRequest::clone(request))
    }

    /// Returns whether a PVC has an unfinished request.
    pub(super) fn contains(&self, claim: &ObjectId) -> bool {
        self.requests.lock().contains_key(claim)
    }

    /// Returns the recorded state of a PVC, or `Unknown` if the PVC has no unfinished request.
    pub(super) fn pvc_state(&self, claim: &ObjectId) -> PvcState {
        self.requests.lock().get(claim).map_or(PvcState::Unknown, |(_, state)| *state)
    }

    /// Records the state of a PVC that has an unfinished request, unless a later state is known.
    pub(super) fn record_pvc_state(&self, claim: &ObjectId, new: PvcState) {
        if let Some((_, state)) = self.requests.lock().get_mut(claim) {
            *state = new.max(*state);
        }
    }

    /// Returns the PVCs with an unfinished request that were deleted without ever being bound.
    pub(super) fn deleted_pvc_ids(&self) -> Vec<ObjectId> {
        let mut claims = self.pvc_ids();
        claims.retain(|claim| self.pvc_state(claim) == PvcState::Deleted);
        claims
    }

    /// Returns whether any unfinished clone or restore satisfies `matches`, which gets the ID of
    /// the new PVC and its source.
    pub(super) fn any_source(&self, matches: impl Fn(&ObjectId, &ResolvedSource) -> bool) -> bool {
        self.requests.lock().iter().any(|(claim, (request, _))| {
            request.source.as_ref().is_some_and(|source| matches(claim, source))
        })
    }

    /// Adds or replaces the unfinished request of a PVC, on disk and then in memory.
    ///
    /// This must have returned before CreateVolume is called, and again before the PV is written.
    pub(super) async fn save(&self, request: Arc<ProvisioningRequest>) -> Result<(), String> {
        if let Some(dir) = self.dir.clone() {
            let (path, text) = (dir.join(state_file_name(&request)), serde_json::to_vec(&*request));
            let write = move || {
                let new = path.with_extension(TEMPORARY_EXTENSION);
                let mut options = File::options();
                options.write(true).create(true).truncate(true).mode(FILE_MODE);
                let mut file = options.open(&new)?;
                file.write_all(&text?)?;
                file.sync_all()?;
                fs::rename(new, path)?;
                File::open(dir)?.sync_all()
            };
            let written = spawn_blocking(write).await.unwrap_or_else(|panic| Err(panic.into()));
            written.map_err(|error| format!("cannot write to the state directory: {error}"))?;
        }
        let id = request.pvc_id();
        let mut requests = self.requests.lock();
        let state = requests.get(&id).map_or(PvcState::Pending, |(_, state)| *state);
        requests.insert(id, (request, state));
        Ok(())
    }

    /// Removes a request and its state file, after the request has ended.
    pub(super) fn remove(&self, request: &ProvisioningRequest) -> io::Result<()> {
        self.requests.lock().remove(&request.pvc_id());
        match &self.dir {
            Some(dir) => fs::remove_file(dir.join(state_file_name(request))),
            None => Ok(()),
        }
    }

    /// Marks the pending PVCs as `Unknown`, because this replica has lost the Lease and no longer
    /// watches them. Logs a possible leak for each request, unless its PVC is known to be deleted.
    pub(super) fn on_handover(&self) {
        for (request, state) in self.requests.lock().values_mut() {
            if *state == PvcState::Pending {
                *state = PvcState::Unknown;
            }
            if *state != PvcState::Deleted {
                log_unknown_outcome(request);
            }
        }
    }

    /// Logs a possible leak for each request if there is no state directory, because no later
    /// process will know about these requests.
    pub(super) fn on_exit(&self) {
        if self.dir.is_none() {
            self.requests.lock().values().for_each(|(request, _)| log_unknown_outcome(request));
        }
    }
}

/// Logs that the volume of an unfinished request may leak.
fn log_unknown_outcome(request: &ProvisioningRequest) {
    tracing::warn!(
        volume = request.name,
        claim = %request.pvc_id().key,
        "possible leak: the outcome of CreateVolume is unknown; if no PV gets this name, look for \
         the volume in the storage system"
    );
}

/// Restricts the permissions of a state file or directory, because earlier releases let all users
/// read them. A symlink is left unchanged.
fn make_private(path: &Path, mode: u32) {
    let is_plain = |metadata: fs::Metadata| !metadata.is_symlink();
    if path.symlink_metadata().is_ok_and(is_plain)
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode))
    {
        tracing::warn!(path = %path.display(), "cannot make a state file private: {error}");
    }
}

fn state_file_name(request: &ProvisioningRequest) -> String {
    format!("{}.json", request.name)
}
