//! Finds the pending PVCs that name a given PVC or VolumeSnapshot as their data source.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::Client;
use kube::api::ListParams;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

use crate::api::error::ReconcileError;
use crate::api::object_id::{ObjectId, ObjectKey};
use crate::api::objects::Api;
use crate::api::pagination;
use crate::provisioner::create_request::is_pending;
use crate::provisioner::data_source::{PvcDataSource, SourceKind};

/// The kind, namespace and name of the source of a clone or restore.
pub(super) type SourceKey = (SourceKind, ObjectKey);

/// An index of the pending clones and restores, which the watch of PVCs keeps up to date.
#[derive(Default)]
pub(super) struct SourceUsers(Mutex<WatchedUsers>);

#[derive(Default)]
struct WatchedUsers {
    /// The source of each pending PVC that has a source.
    sources: HashMap<ObjectId, SourceKey>,
    /// Whether the watch has listed all PVCs. The watch of a node never knows that.
    is_complete: bool,
}

impl SourceUsers {
    pub(super) fn update(&self, event: &Event<PersistentVolumeClaim>) {
        let mut users = self.0.lock();
        match event {
            Event::Init => *users = WatchedUsers::default(),
            Event::InitDone => users.is_complete = true,
            Event::Apply(pvc) | Event::InitApply(pvc) | Event::Delete(pvc) => {
                let Some(source) = source_of(pvc) else { return };
                if is_pending(pvc) && !matches!(event, Event::Delete(_)) {
                    users.sources.insert(ObjectId::from_object(pvc), source);
                } else {
                    users.sources.remove(&ObjectId::from_object(pvc));
                }
            }
        }
    }

    /// Returns whether the watch has listed all PVCs, so that [`Self::any`] needs no request.
    pub(super) fn is_complete(&self) -> bool {
        self.0.lock().is_complete
    }

    /// Returns whether the watch shows a PVC as a pending clone or restore.
    pub(super) fn contains(&self, pvc_id: &ObjectId) -> bool {
        self.0.lock().sources.contains_key(pvc_id)
    }

    /// Returns whether a pending PVC other than `ignored_pvc` names `source`. If the index may be
    /// incomplete, this function lists the PVCs in the source's namespace.
    pub(super) async fn any(
        &self,
        client: &Client,
        source: &SourceKey,
        ignored_pvc: Option<&ObjectId>,
    ) -> Result<bool, ReconcileError> {
        let is_user =
            |pvc_id: &ObjectId, named: &SourceKey| named == source && Some(pvc_id) != ignored_pvc;
        {
            let users = self.0.lock();
            if users.is_complete {
                return Ok(users.sources.iter().any(|(pvc_id, named)| is_user(pvc_id, named)));
            }
        }
        let (_, ObjectKey { namespace, .. }) = source;
        let pvc_api = Api::namespaced(client.clone(), namespace);
        let found = pagination::any_object(&pvc_api, ListParams::default(), |pvc| {
            is_pending(&pvc)
                && source_of(&pvc)
                    .is_some_and(|named| is_user(&ObjectId::from_object(&pvc), &named))
        });
        Ok(found.await?)
    }
}

/// Returns the PVC or VolumeSnapshot that a PVC names as its data source.
pub(super) fn source_of(pvc: &PersistentVolumeClaim) -> Option<SourceKey> {
    match PvcDataSource::from_pvc_spec(pvc.spec.as_ref()?).ok()? {
        PvcDataSource::CloneOrRestore(kind, name) => {
            Some((kind, ObjectKey { name, ..ObjectKey::from_object(pvc) }))
        }
        PvcDataSource::Empty | PvcDataSource::Populator(_) => None,
    }
}
