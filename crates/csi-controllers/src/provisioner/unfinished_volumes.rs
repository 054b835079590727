//! The CreateVolume calls whose outcome is unknown, and what has happened to their PVCs since.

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

/// File name extension while it is being written.
const TEMPORARY_EXTENSION: &str = "new";
/// The parameters and mount options of a StorageClass can contain passwords.
const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// The PVC may be gone after a restart, so a file has everything that its volume is made from.
#[derive(Clone, Default)]
pub(super) struct UnfinishedVolumes {
    /// None if a restart may leave volumes behind, as with external-provisioner.
    dir: Option<PathBuf>,
    requests: Arc<Mutex<HashMap<ObjectId, UnfinishedVolume>>>,
}

type UnfinishedVolume = (Arc<ProvisioningRequest>, PvcState);

/// What we know about the PVC of an unfinished call. A later variant replaces an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PvcState {
    /// We have not seen the PVC since a restart or a handover, so it may have been bound and used.
    Unknown,
    Pending,
    /// The PVC was deleted without ever being bound.
    Deleted,
    /// The PVC is or was bound, maybe by an operator and to this very volume.
    Bound,
}

impl PvcState {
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
    /// Finds what an earlier process has left.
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

    pub(super) fn pvc_ids(&self) -> Vec<ObjectId> {
        self.requests.lock().keys().cloned().collect()
    }

    pub(super) fn get(&self, claim: &ObjectId) -> Option<ProvisioningRequest> {
        self.requests.lock().get(claim).map(|(request, _)| ProvisioningRequest::clone(request))
    }

    pub(super) fn contains(&self, claim: &ObjectId) -> bool {
        self.requests.lock().contains_key(claim)
    }

    pub(super) fn pvc_state(&self, claim: &ObjectId) -> PvcState {
        self.requests.lock().get(claim).map_or(PvcState::Unknown, |(_, state)| *state)
    }

    /// Records the state of a PVC, unless a later state is known.
    pub(super) fn record_pvc_state(&self, claim: &ObjectId, new: PvcState) {
        if let Some((_, state)) = self.requests.lock().get_mut(claim) {
            *state = new.max(*state);
        }
    }

    pub(super) fn deleted_pvc_ids(&self) -> Vec<ObjectId> {
        let mut claims = self.pvc_ids();
        claims.retain(|claim| self.pvc_state(claim) == PvcState::Deleted);
        claims
    }

    /// Whether the volume of some PVC is being copied from some source.
    pub(super) fn any_source(&self, matches: impl Fn(&ObjectId, &ResolvedSource) -> bool) -> bool {
        self.requests.lock().iter().any(|(claim, (request, _))| {
            request.source.as_ref().is_some_and(|source| matches(claim, source))
        })
    }

    /// Must have returned before the driver is called, and again before the PV is written.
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

    /// The result is certain: the volume is saved in the API server, or was not created.
    pub(super) fn remove(&self, request: &ProvisioningRequest) -> io::Result<()> {
        self.requests.lock().remove(&request.pvc_id());
        match &self.dir {
            Some(dir) => fs::remove_file(dir.join(state_file_name(request))),
            None => Ok(()),
        }
    }

    /// This replica will not see what happens to the pending PVCs.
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

    /// Logs the calls that no later process will know.
    pub(super) fn on_exit(&self) {
        if self.dir.is_none() {
            self.requests.lock().values().for_each(|(request, _)| log_unknown_outcome(request));
        }
    }
}

fn log_unknown_outcome(request: &ProvisioningRequest) {
    tracing::warn!(
        volume = request.name,
        claim = %request.pvc_id().key,
        "possible leak: the outcome of CreateVolume is unknown; if no PV gets this name, look for \
         the volume in the storage system"
    );
}

/// Earlier releases let all users read.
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
