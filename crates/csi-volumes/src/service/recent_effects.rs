//! Remembers the effects of the service's recent changes, to recognize stale lookups.
//!
//! An API with replicas can show a change, and then show the older state again. So until the lag
//! has passed, a lookup that contradicts a recent effect proves nothing, and is repeated.
//!
//! A later change does not remove an earlier effect. If the later change undoes that effect, its
//! own confirmation therefore waits for the end of the lag. Until then, a lookup could show the
//! state before both changes.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The effect that a successful change has had on a volume or snapshot.
#[derive(Clone, Debug)]
pub(super) enum ChangeEffect {
    /// The volume or snapshot was created.
    Exists,
    Deleted,
    /// The volume was attached to the node with this ID.
    AttachedTo(String),
    /// The volume was detached from the node with this ID.
    DetachedFrom(String),
    /// The volume was expanded to at least this many bytes.
    Expanded(u64),
}

/// The kind and the ID of an object.
type Key = (&'static str, String);

/// The effects of recent changes that a lookup in a lagging backend may not show yet.
#[derive(Default)]
pub(super) struct RecentEffects {
    /// The longest time until all lookups show a change.
    lag: Duration,
    /// Each effect with the time from which all lookups show it.
    effects: Mutex<HashMap<Key, Vec<(ChangeEffect, Instant)>>>,
}

impl RecentEffects {
    pub(super) fn new(lag: Duration) -> Self {
        Self { lag, ..Self::default() }
    }

    /// Records the effect of a change on a volume or snapshot. The lag starts at `accepted_at`,
    /// when the backend accepted the change.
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

    /// Returns the effects on a volume or snapshot that a lookup may miss if it starts now.
    pub(super) fn unsettled_effects(&self, kind: &'static str, id: &str) -> Vec<ChangeEffect> {
        let effects = self.effects.lock();
        let of_object = effects.get(&(kind, id.to_owned())).into_iter().flatten();
        let recent = of_object.filter(|(_, visible_at)| Instant::now() < *visible_at);
        recent.map(|(effect, _)| effect.clone()).collect()
    }
}

impl ChangeEffect {
    /// Returns whether the list of a volume's nodes is stale, because it does not show this attach
    /// or detach.
    pub(super) fn contradicts_nodes(&self, nodes: &[String]) -> bool {
        match self {
            Self::AttachedTo(node) => !nodes.contains(node),
            Self::DetachedFrom(node) => nodes.contains(node),
            Self::Exists | Self::Deleted | Self::Expanded(_) => false,
        }
    }
}
