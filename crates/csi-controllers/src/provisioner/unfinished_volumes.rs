//! Records the CreateVolume calls whose outcome is unknown, and what has happened to their PVCs.
//!
//! A request is "unfinished" while it is saved here. It is saved before its call, and removed when
//! its volume has a PV, certainly does not exist, or was reported as a possible leak. With
//! `--state-dir`, each request is also written to a file, so that it survives a restart.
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

/// The file name extension of a saved CreateVolume request while the file is still being written.
/// The complete file is renamed to `.json`.
const TEMPORARY_EXTENSION: &str = "new";
/// The permissions of a file that stores a CreateVolume request. Only the file's owner can read it,
/// because the parameters and mount options of a StorageClass can contain passwords.
const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// The CreateVolume requests whose outcome is unknown, by PVC. Cloning this value does not copy the
/// requests.
///
/// Each request can also be saved in a file. The file contains the whole request, because the PVC
/// might no longer exist after a restart.
#[derive(Clone, Default)]
pub(super) struct UnfinishedVolumes {
    /// The directory in which each CreateVolume request is saved until its outcome is known. If it
    /// is None, the requests are kept only in memory, and a restart during a call can leak the
    /// volume.
    directory: Option<PathBuf>,
    volumes: Arc<Mutex<HashMap<ObjectId, UnfinishedVolume>>>,
}

/// One CreateVolume request whose outcome is unknown, with the known state of its PVC.
struct UnfinishedVolume {
    request: Arc<ProvisioningRequest>,
    pvc_state: PvcState,
}

/// The last known state of a PVC that has a CreateVolume call whose outcome is unknown.
///
/// The order of the variants matters: an update can change the state only to a variant that is
/// listed later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PvcState {
    /// This process has not seen the PVC since a restart or a change of the leader. In the
    /// meantime, the PVC might have been bound, and a pod might have used its volume.
    Unknown,
    /// The PVC exists and is not bound.
    Pending,
    /// The PVC was deleted without ever being bound.
    Deleted,
    /// The PVC is bound, or was bound before it was deleted. An administrator might have bound it
    /// by hand to the volume that is being created.
    Bound,
}

impl PvcState {
    /// Classifies a PVC as bound, deleted or pending. `is_gone` is true if the PVC comes from a
    /// watch event that reports its deletion.
    pub(super) fn from_pvc(pvc: &PersistentVolumeClaim, is_gone: bool) -> Self {
        if is_bound(pvc) {
            Self::Bound
        } else if is_gone || pvc.metadata.deletion_timestamp.is_some() {
            Self::Deleted
        } else {
            Self::Pending
        }
    }
}

impl UnfinishedVolumes {
    /// Loads the CreateVolume requests that an earlier process has saved in `directory`, and
    /// creates the directory if it is missing. A file that cannot be read is logged and skipped.
    ///
    /// If `directory` is None, requests are kept only in memory.
    pub(super) fn open(directory: Option<PathBuf>) -> io::Result<Self> {
        let Some(directory) = directory else { return Ok(Self::default()) };
        DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(&directory)?;
        make_private(&directory, DIRECTORY_MODE);
        let mut volumes = HashMap::new();
        for entry in fs::read_dir(&directory)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == TEMPORARY_EXTENSION) {
                // The file was not written completely, so the call had not begun.
                fs::remove_file(path)?;
                continue;
            }
            make_private(&path, if path.is_dir() { DIRECTORY_MODE } else { FILE_MODE });
            match read_state_file(&path) {
                Ok(request) => {
                    let request = Arc::new(request);
                    let volume = UnfinishedVolume { request, pvc_state: PvcState::Unknown };
                    volumes.insert(volume.request.pvc_id(), volume);
                }
                Err(error) => {
                    let file = path.display();
                    tracing::warn!(%file, "cannot read which volume was being created: {error}");
                }
            }
        }
        Ok(Self { directory: Some(directory), volumes: Arc::new(Mutex::new(volumes)) })
    }

    /// Returns the IDs of all PVCs that have a CreateVolume call whose outcome is unknown.
    pub(super) fn pvc_ids(&self) -> Vec<ObjectId> {
        self.volumes.lock().keys().cloned().collect()
    }

    /// Returns a copy of a PVC's saved CreateVolume request, or None if the PVC has no call whose
    /// outcome is unknown.
    pub(super) fn get(&self, pvc_id: &ObjectId) -> Option<ProvisioningRequest> {
        self.volumes.lock().get(pvc_id).map(|volume| ProvisioningRequest::clone(&volume.request))
    }

    /// Returns whether a PVC has a CreateVolume call whose outcome is unknown.
    pub(super) fn contains(&self, pvc_id: &ObjectId) -> bool {
        self.volumes.lock().contains_key(pvc_id)
    }

    /// Returns whether a PVC was last seen as pending, deleted or bound. Returns `Unknown` if no
    /// CreateVolume request is saved for the PVC.
    pub(super) fn pvc_state(&self, pvc_id: &ObjectId) -> PvcState {
        self.volumes.lock().get(pvc_id).map_or(PvcState::Unknown, |volume| volume.pvc_state)
    }

    /// Updates the state of a PVC that has a saved CreateVolume request. The state only moves
    /// forward, in the order `Unknown`, `Pending`, `Deleted`, `Bound`. A step backward is ignored.
    pub(super) fn record_pvc_state(&self, pvc_id: &ObjectId, new_state: PvcState) {
        if let Some(volume) = self.volumes.lock().get_mut(pvc_id) {
            volume.pvc_state = new_state.max(volume.pvc_state);
        }
    }

    /// Returns the PVCs that were deleted without ever being bound, and that have a CreateVolume
    /// call whose outcome is unknown.
    pub(super) fn deleted_pvc_ids(&self) -> Vec<ObjectId> {
        let mut pvc_ids = self.pvc_ids();
        pvc_ids.retain(|pvc_id| self.pvc_state(pvc_id) == PvcState::Deleted);
        pvc_ids
    }

    /// Returns whether `matches` is true for any clone or restore whose CreateVolume outcome is
    /// unknown. `matches` gets the ID of the new PVC, and the PVC or VolumeSnapshot that is copied.
    pub(super) fn any_source(&self, matches: impl Fn(&ObjectId, &ResolvedSource) -> bool) -> bool {
        self.volumes.lock().iter().any(|(pvc_id, volume)| {
            volume.request.source.as_ref().is_some_and(|source| matches(pvc_id, source))
        })
    }

    /// Saves the CreateVolume request of a PVC, first in a file and then in memory. An earlier
    /// request for the same PVC is replaced.
    ///
    /// Call this function before CreateVolume, and again before the PV is created.
    pub(super) async fn save(&self, request: Arc<ProvisioningRequest>) -> Result<(), String> {
        if let Some(directory) = self.directory.clone() {
            let path = directory.join(state_file_name(&request));
            let json = serde_json::to_vec(&*request);
            let write = move || write_state_file(&directory, &path, json);
            let result = spawn_blocking(write).await.unwrap_or_else(|panic| Err(panic.into()));
            result.map_err(|error| format!("cannot write to the state directory: {error}"))?;
        }
        let pvc_id = request.pvc_id();
        let mut volumes = self.volumes.lock();
        let pvc_state = volumes.get(&pvc_id).map_or(PvcState::Pending, |volume| volume.pvc_state);
        volumes.insert(pvc_id, UnfinishedVolume { request, pvc_state });
        Ok(())
    }

    /// Removes a saved CreateVolume request from memory and deletes its file, once the request
    /// needs no more retries.
    pub(super) fn remove(&self, request: &ProvisioningRequest) -> io::Result<()> {
        self.volumes.lock().remove(&request.pvc_id());
        match &self.directory {
            Some(directory) => fs::remove_file(directory.join(state_file_name(request))),
            None => Ok(()),
        }
    }

    /// Handles the loss of leadership. This replica no longer watches PVCs, so the state of each
    /// pending PVC with a saved CreateVolume request becomes `Unknown`.
    ///
    /// The function warns that the volume of each saved request might leak, unless the request's
    /// PVC is known to be deleted.
    pub(super) fn on_handover(&self) {
        for volume in self.volumes.lock().values_mut() {
            if volume.pvc_state == PvcState::Pending {
                volume.pvc_state = PvcState::Unknown;
            }
            if volume.pvc_state != PvcState::Deleted {
                log_unknown_outcome(&volume.request);
            }
        }
    }

    /// Logs at shutdown that the volume of each CreateVolume call with an unknown outcome might
    /// leak. Does nothing if the requests are saved in files, because the next process then retries
    /// them.
    pub(super) fn on_exit(&self) {
        if self.directory.is_some() {
            return;
        }
        for volume in self.volumes.lock().values() {
            log_unknown_outcome(&volume.request);
        }
    }
}

/// Logs a warning that a volume might leak, because the outcome of its CreateVolume call is
/// unknown.
fn log_unknown_outcome(request: &ProvisioningRequest) {
    tracing::warn!(
        volume = request.name,
        claim = %request.pvc_id().key,
        "possible leak: the outcome of CreateVolume is unknown; if no PV gets this name, look for \
         the volume in the storage system"
    );
}

fn read_state_file(path: &Path) -> io::Result<ProvisioningRequest> {
    let json = fs::read(path)?;
    Ok(serde_json::from_slice(&json)?)
}

/// Writes the JSON of a CreateVolume request to a file atomically, and syncs the file and its
/// directory to the disk.
fn write_state_file(
    directory: &Path,
    path: &Path,
    json: serde_json::Result<Vec<u8>>,
) -> io::Result<()> {
    let temporary_path = path.with_extension(TEMPORARY_EXTENSION);
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(FILE_MODE);
    let mut file = options.open(&temporary_path)?;
    file.write_all(&json?)?;
    file.sync_all()?;
    fs::rename(temporary_path, path)?;
    File::open(directory)?.sync_all()
}

/// Sets the permissions of a file or directory to `mode`, unless the path is a symlink. An existing
/// state directory can be world-readable, but the saved CreateVolume requests are private.
fn make_private(path: &Path, mode: u32) {
    if path.symlink_metadata().is_ok_and(|metadata| !metadata.is_symlink())
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode))
    {
        tracing::warn!(path = %path.display(), "cannot make a state file private: {error}");
    }
}

fn state_file_name(request: &ProvisioningRequest) -> String {
    format!("{}.json", request.name)
}
