//! The results of our recent changes, which expose stale lookups.
//!
//! An API with replicas can show a change, and then the older state again. So until the lag has passed,
//! a lookup that contradicts a result proves nothing, and is repeated.
//!
//! A later change does not remove a result. If that change undoes the result, its own confirmation
//! therefore waits for the end of the lag. Until then, a lookup could show the state before both changes.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// What a change has made true for a volume or snapshot.
#[derive(Clone, Debug)]
pub(super) enum ChangeEffect {
    Exists,
    Deleted,
    AttachedTo(String),
    DetachedFrom(String),
    /// The volume has at least this many bytes.
    Expanded(u64),
}

/// The kind and the ID of an object.
type Key = (&'static str, String);

#[derive(Default)]
pub(super) struct RecentEffects {
    lag: Duration,
    /// Each effect with the time from which all lookups show it.
    effects: Mutex<HashMap<Key, Vec<(ChangeEffect, Instant)>>>,
}

impl RecentEffects {
    pub(super) fn new(lag: Duration) -> Self {
        Self { lag, ..Self::default() }
    }

    /// Records the effect of a change that the backend has `accepted` at that time.
    pub(super) fn add(
        &self,
        kind: &'static str,
        id: &str,
        effect: ChangeEffect,
        accepted: Instant,
    ) {
        let now = Instant::now();
        let visible_at = accepted + self.lag;
        if visible_at <= now {
            return;
        }
        let mut effects = self.effects.lock();
        if effects.len() == effects.capacity() {
            effects.retain(|_, effects| effects.iter().any(|(_, visible_at)| now < *visible_at));
            // The next sweep comes only after as many new objects.
            let remaining = effects.len();
            effects.reserve(remaining);
        }
        let of_object = effects.entry((kind, id.to_owned())).or_default();
        of_object.retain(|(_, visible_at)| now < *visible_at);
        of_object.push((effect, visible_at));
    }

    /// Returns the effects that a lookup may miss if it starts now.
    pub(super) fn unsettled_effects(&self, kind: &'static str, id: &str) -> Vec<ChangeEffect> {
        let effects = self.effects.lock();
        let of_object = effects.get(&(kind, id.to_owned())).into_iter().flatten();
        let recent = of_object.filter(|(_, visible_at)| Instant::now() < *visible_at);
        recent.map(|(effect, _)| effect.clone()).collect()
    }
}

impl ChangeEffect {
    pub(super) fn contradicts_nodes(&self, nodes: &[String]) -> bool {
        match self {
            Self::AttachedTo(node) => !nodes.contains(node),
            Self::DetachedFrom(node) => nodes.contains(node),
            Self::Exists | Self::Deleted | Self::Expanded(_) => false,
        }
    }
}
