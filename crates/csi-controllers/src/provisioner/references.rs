//! Finds the PVs that refer to a volume. A volume has two PVs if an operator writes a PV for it.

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

/// Follows the watch, so that an ordinary deletion needs no list of all PVs.
#[derive(Clone, Default)]
pub(super) struct References(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// By the hash of a PV's name: the hash of its volume ID, and whether it [`needs_volume`].
    volumes: HashMap<u64, (u64, bool)>,
    /// By the hash of a volume ID: the number of its PVs.
    counts: HashMap<u64, u32>,
    is_listing: bool,
}

impl State {
    fn set(&mut self, name: u64, volume: Option<(u64, bool)>) {
        if let Some((id, _)) = self.volumes.remove(&name)
            && let Some(count @ 2..) = self.counts.remove(&id)
        {
            self.counts.insert(id, count - 1);
        }
        if let Some(volume @ (id, _)) = volume {
            self.volumes.insert(name, volume);
            *self.counts.entry(id).or_default() += 1;
        }
    }
}

impl References {
    pub(super) fn watch(context: &Context, watches: &mut Watches) -> Self {
        let references = Self::default();
        let (state, driver) = (Arc::clone(&references.0), Arc::clone(&context.driver));
        watches.volumes.push(Box::new(move |event| {
            let mut state = state.lock();
            match event {
                Event::Init => *state = State { is_listing: true, ..State::default() },
                Event::InitDone => state.is_listing = false,
                Event::Apply(volume) | Event::InitApply(volume) | Event::Delete(volume) => {
                    let id = id_of(volume, &driver).filter(|_| !matches!(event, Event::Delete(_)));
                    state.set(
                        hash(&volume.name_any()),
                        id.map(|id| (hash(&id), needs_volume(volume))),
                    );
                }
            }
        }));
        references
    }

    pub(super) fn is_listing(&self) -> bool {
        self.0.lock().is_listing
    }

    /// Whether [`find`] may find more than this released PV. None while the watch lists the PVs.
    ///
    /// A watch that has not shown a PV's release still counts that PV, so a late watch is safe.
    pub(super) fn may_be_shared(&self, volume_id: &str, released_pv: &str) -> Option<bool> {
        let (state, id) = (self.0.lock(), hash(volume_id));
        let is_released = state.volumes.get(&hash(released_pv)) == Some(&(id, false));
        let count = state.counts.get(&id).copied().unwrap_or_default();
        (!state.is_listing).then_some(count > u32::from(is_released))
    }
}

/// Lists all PVs, and returns those that refer to a volume.
pub(super) async fn find(
    context: &Context,
    volume_id: &str,
) -> Result<Vec<PersistentVolume>, Error> {
    let mut found = Vec::new();
    pages::for_each(&Api::all(context.client.clone()), ListParams::default(), |volume| {
        if id_of(&volume, &context.driver).is_some_and(|id| id == volume_id) {
            found.push(volume);
        }
    })
    .await?;
    Ok(found)
}

/// False if a PV asks for the deletion of its volume.
pub(super) fn needs_volume(volume: &PersistentVolume) -> bool {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let policy =
        volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    (phase, policy) != (Some("Released"), Some("Delete"))
}

/// The ID of a PV's volume, unless the volume is surely managed elsewhere.
fn id_of<'a>(volume: &'a PersistentVolume, driver: &Driver) -> Option<Cow<'a, str>> {
    match &volume.spec.as_ref().filter(|_| driver.may_be_here(volume))?.csi {
        Some(csi) => Some(csi.volume_handle.as_str().into()),
        None => Some(csi_volume(volume).ok()?.1.volume_handle.into()),
    }
}

fn hash(text: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_shared_unless_only_the_released_pv_refers_to_it() {
        let references = References::default();
        for (pv, volume, expected) in [
            ("own", Some(("disk", true)), true),
            ("own", Some(("disk", false)), false),
            ("other", Some(("disk", true)), true),
            ("other", Some(("disk", false)), true),
            ("other", Some(("second disk", true)), false),
            ("other", Some(("disk", true)), true),
            ("own", None, true),
            ("other", None, false),
        ] {
            references.0.lock().set(hash(pv), volume.map(|(id, is_needed)| (hash(id), is_needed)));
            assert_eq!(references.may_be_shared("disk", "own"), Some(expected), "{pv}: {volume:?}");
        }
        assert!(references.0.lock().counts.is_empty());
    }
}
