//! What the watches have shown, so that the first attempt for a PVC has to read nothing.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

use crate::api::index::Index;
use crate::api::key::Id;
use crate::runtime::context::Context;
use crate::runtime::watch::Watches;
use crate::volumes::ownership::Owner;

#[derive(Clone, Default)]
pub(super) struct Seen {
    /// PVCs that wait for their turn, by UID. As JSON they take much less memory.
    claims: Arc<Mutex<HashMap<String, Box<[u8]>>>>,
    /// PersistentVolumes that Kubernetes has not bound yet.
    unbound: Index<()>,
}

impl Seen {
    pub(super) fn watch(context: &Context, watches: &mut Watches) -> Self {
        let seen = Self::default();
        // With an old version of a PVC, two nodes could both create its volume.
        if context.driver.node().is_some() {
            return seen;
        }
        let (claims, driver) = (Arc::clone(&seen.claims), Arc::clone(&context.driver));
        watches.claims.push(Box::new(move |event| match event {
            Event::Apply(claim) | Event::InitApply(claim)
                if super::needs_volume(claim, &driver) =>
            {
                let text = serde_json::to_vec(claim).unwrap_or_default();
                claims.lock().extend(claim.uid().map(|uid| (uid, text[..].into())));
            }
            Event::Apply(claim) | Event::InitApply(claim) | Event::Delete(claim) => {
                claims.lock().remove(claim.metadata.uid.as_deref().unwrap_or_default());
            }
            Event::Init => claims.lock().clear(),
            Event::InitDone => {}
        }));
        let (unbound, driver) = (seen.unbound.clone(), Arc::clone(&context.driver));
        watches.volumes.push(Box::new(move |event| {
            unbound.update(event, |volume| {
                let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
                (phase != Some("Bound") && driver.owner_of_volume(volume) == Owner::Us)
                    .then_some(())
            });
        }));
        seen
    }

    /// The latest version of a PVC, but only once. Later attempts ask the API server.
    pub(super) fn take(&self, id: &Id) -> Option<PersistentVolumeClaim> {
        serde_json::from_slice(&self.claims.lock().remove(id.uid.as_ref()?)?).ok()
    }

    /// Whether there may be a PersistentVolume of this name for an unbound PVC. A wrong no only
    /// repeats an idempotent call.
    pub(super) fn may_have_volume(&self, name: &str) -> bool {
        !self.unbound.is_complete() || self.unbound.get(name).is_some()
    }
}
