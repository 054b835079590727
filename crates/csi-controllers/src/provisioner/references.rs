//! Finds the PVs that still need a volume. A volume has two PVs if an operator writes a PV for it.

use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use kube::api::ListParams;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

use crate::api::error::Error;
use crate::api::objects::Api;
use crate::api::pages;
use crate::runtime::context::Context;
use crate::runtime::watch::Watches;
use crate::volumes::access::csi_volume;
use crate::volumes::driver::Driver;
use crate::volumes::ownership::Owner;

/// Follows the watch, so that an ordinary deletion needs no list of all PVs.
#[derive(Clone, Default)]
pub(super) struct References(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The hash of each needed volume ID, by the hash of its PV's name.
    needed: HashMap<u64, u64>,
    is_listing: bool,
}

impl References {
    pub(super) fn watch(context: &Context, watches: &mut Watches) -> Self {
        let references = Self::default();
        let (state, driver) = (Arc::clone(&references.0), Arc::clone(&context.driver));
        watches.volumes.push(Box::new(move |event| {
            let mut state = state.lock();
            match event {
                Event::Init => *state = State { needed: HashMap::new(), is_listing: true },
                Event::InitDone => state.is_listing = false,
                Event::Apply(volume) | Event::InitApply(volume) | Event::Delete(volume) => {
                    let name = hash(&volume.name_any());
                    match needed_id(volume, &driver).filter(|_| !matches!(event, Event::Delete(_)))
                    {
                        Some(id) => state.needed.insert(name, hash(&id)),
                        None => state.needed.remove(&name),
                    };
                }
            }
        }));
        references
    }

    pub(super) fn is_listing(&self) -> bool {
        self.0.lock().is_listing
    }

    /// Whether [`find`] may find a PV. None while the watch lists the PVs.
    ///
    /// A watch that has not shown a PV's release still counts that PV, so a late watch is safe.
    pub(super) fn may_exist(&self, volume_id: &str) -> Option<bool> {
        let (state, wanted) = (self.0.lock(), hash(volume_id));
        (!state.is_listing).then(|| state.needed.values().any(|id| *id == wanted))
    }
}

/// Lists all PVs, and returns the name of a PV that needs the volume.
pub(super) async fn find(context: &Context, volume_id: &str) -> Result<Option<String>, Error> {
    let mut found = None;
    pages::any(&Api::all(context.client.clone()), ListParams::default(), |volume| {
        let is_same = needed_id(&volume, &context.driver).is_some_and(|id| id == volume_id);
        found = is_same.then(|| volume.name_any());
        is_same
    })
    .await?;
    Ok(found)
}

/// The ID of a PV's volume, unless the PV asks for the volume's deletion or is managed elsewhere.
fn needed_id<'a>(volume: &'a PersistentVolume, driver: &Driver) -> Option<Cow<'a, str>> {
    let spec = volume.spec.as_ref()?;
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let policy = spec.persistent_volume_reclaim_policy.as_deref();
    if (phase, policy) == (Some("Released"), Some("Delete"))
        || matches!(driver.owner_of_volume(volume), Owner::OtherDriver | Owner::OtherNode)
    {
        return None;
    }
    match &spec.csi {
        Some(csi) => Some(csi.volume_handle.as_str().into()),
        None => Some(csi_volume(volume).ok()?.1.volume_handle.into()),
    }
}

fn hash(text: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(text)
}
