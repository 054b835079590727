//! Volumes whose creation has begun, on disk, so that a restart in the middle leaves none behind.

use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::request::CreateRequest;
use super::source::Source;
use crate::api::key::Id;

/// File name extension while it is being written.
const NEW: &str = "new";
/// The parameters and mount options of a StorageClass can contain passwords.
const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// The PVC may be gone after a restart, so a file has everything that its volume is made from.
#[derive(Clone, Default)]
pub(super) struct Unfinished {
    /// None if a restart may leave volumes behind, as with external-provisioner.
    dir: Option<PathBuf>,
    requests: Arc<Mutex<HashMap<Id, CreateRequest>>>,
    /// The keys of `requests` whose PVC is known to be deleted.
    deleted: Arc<Mutex<HashSet<Id>>>,
}

impl Unfinished {
    /// Finds what an earlier process has left.
    pub(super) fn open(dir: Option<PathBuf>) -> io::Result<Self> {
        let mut requests = HashMap::new();
        let Some(dir) = dir else { return Ok(Self::default()) };
        DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(&dir)?;
        make_private(&dir, DIRECTORY_MODE);
        for file in fs::read_dir(&dir)? {
            let path = file?.path();
            if path.extension().is_some_and(|it| it == NEW) {
                // It was not written to the end, so the call had not begun.
                fs::remove_file(path)?;
                continue;
            }
            make_private(&path, if path.is_dir() { DIRECTORY_MODE } else { FILE_MODE });
            let request =
                fs::read(&path).and_then(|text| Ok(serde_json::from_slice::<CreateRequest>(&text)?));
            match request {
                Ok(request) => drop(requests.insert(request.id(), request)),
                Err(error) => {
                    let file = path.display();
                    tracing::warn!(%file, "cannot read which volume was being created: {error}");
                }
            }
        }
        Ok(Self { dir: Some(dir), requests: Arc::new(Mutex::new(requests)), deleted: Arc::default() })
    }

    pub(super) fn claims(&self) -> Vec<Id> {
        self.requests.lock().keys().cloned().collect()
    }

    pub(super) fn get(&self, claim: &Id) -> Option<CreateRequest> {
        self.requests.lock().get(claim).cloned()
    }

    pub(super) fn has(&self, claim: &Id) -> bool {
        self.requests.lock().contains_key(claim)
    }

    /// Records that a PVC is deleted, if its volume is unfinished.
    pub(super) fn mark_deleted(&self, claim: &Id) {
        let requests = self.requests.lock();
        if requests.contains_key(claim) {
            self.deleted.lock().insert(claim.clone());
        }
    }

    pub(super) fn is_deleted(&self, claim: &Id) -> bool {
        self.deleted.lock().contains(claim)
    }

    pub(super) fn deleted_claims(&self) -> Vec<Id> {
        self.deleted.lock().iter().cloned().collect()
    }

    /// Whether the volume of some PVC is being copied from some source.
    pub(super) fn is_copied(&self, matches: impl Fn(&Id, &Source) -> bool) -> bool {
        self.requests.lock().iter().any(|(claim, request)| {
            request.source.as_ref().is_some_and(|source| matches(claim, source))
        })
    }

    /// Must have returned before the driver is called.
    pub(super) async fn add(&self, request: &CreateRequest) -> io::Result<()> {
        if let Some(dir) = self.dir.clone() {
            let (path, text) = (dir.join(file_name(request)), serde_json::to_vec(request)?);
            let write = move || {
                let new = path.with_extension(NEW);
                let mut options = File::options();
                options.write(true).create(true).truncate(true).mode(FILE_MODE);
                let mut file = options.open(&new)?;
                file.write_all(&text)?;
                file.sync_all()?;
                fs::rename(new, path)?;
                File::open(dir)?.sync_all()
            };
            spawn_blocking(write).await??;
        }
        self.requests.lock().insert(request.id(), request.clone());
        Ok(())
    }

    /// The result is certain: the volume is saved in the API server, or was not created.
    pub(super) fn remove(&self, request: &CreateRequest) -> io::Result<()> {
        self.requests.lock().remove(&request.id());
        self.deleted.lock().remove(&request.id());
        match &self.dir {
            Some(dir) => fs::remove_file(dir.join(file_name(request))),
            None => Ok(()),
        }
    }

    /// Forgets those that are not on disk, and not for these PVCs. Only the log has their names then.
    pub(super) fn forget_except(&self, claims: &[Id]) {
        if self.dir.is_some() {
            return;
        }
        for (claim, request) in self.requests.lock().extract_if(|claim, _| !claims.contains(claim)) {
            self.deleted.lock().remove(&claim);
            tracing::warn!(
                volume = request.name,
                claim = %claim.key,
                "the outcome of CreateVolume is unknown; if no PV gets this name, look for the \
                 volume in the storage"
            );
        }
    }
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

fn file_name(request: &CreateRequest) -> String {
    format!("{}.json", request.name)
}
