//! Remembers the effects of the service's recent changes, to recognize stale lookups.
//!
//! An API with replicas can show a change, and then show the older state again. The *lag* is the
//! longest time until all reads (*lookups*) show a change. During that time, a lookup that
//! contradicts the result (*effect*) of the change proves nothing, and is repeated.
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

/// The results of the service's recent changes, such as attaches, that the storage API may not show
/// yet. They are used to recognize stale responses.
#[derive(Default)]
pub(super) struct RecentEffects {
    /// The longest delay until all reads from the storage API show a change.
    lag: Duration,
    by_object: Mutex<HashMap<ObjectKey, Vec<TimedEffect>>>,
}

/// Identifies a volume or a snapshot. A volume and a snapshot may have the same ID.
#[derive(PartialEq, Eq, Hash)]
struct ObjectKey {
    kind: &'static str,
    id: String,
}

/// The result of a change to a volume or snapshot, with the time from which all reads from the
/// storage API show that result.
struct TimedEffect {
    effect: ChangeEffect,
    visible_at: Instant,
}

impl RecentEffects {
    pub(super) fn new(lag: Duration) -> Self {
        Self { lag, ..Self::default() }
    }

    /// Remembers the result of a change to a volume or snapshot, for as long as the storage API may
    /// still show the older state. That time is counted from now, because the backend may have
    /// finished the change long after accepting it.
    pub(super) fn add(&self, kind: &'static str, id: &str, effect: ChangeEffect) {
        if self.lag.is_zero() {
            return;
        }
        let now = Instant::now();
        let visible_at = now + self.lag;
        let is_recent = |timed: &TimedEffect| now < timed.visible_at;
        let mut by_object = self.by_object.lock();
        if by_object.len() == by_object.capacity() {
            by_object.retain(|_, effects| effects.iter().any(is_recent));
            // The spare capacity delays the next cleanup until as many new objects have been added.
            let remaining = by_object.len();
            by_object.reserve(remaining);
        }
        let effects = by_object.entry(ObjectKey { kind, id: id.to_owned() }).or_default();
        effects.retain(is_recent);
        effects.push(TimedEffect { effect, visible_at });
    }

    /// Returns the results of recent changes to a volume or snapshot that the storage API may not
    /// show yet.
    pub(super) fn unsettled_effects(&self, kind: &'static str, id: &str) -> Vec<ChangeEffect> {
        let by_object = self.by_object.lock();
        let Some(effects) = by_object.get(&ObjectKey { kind, id: id.to_owned() }) else {
            return Vec::new();
        };
        effects
            .iter()
            .filter(|timed| Instant::now() < timed.visible_at)
            .map(|timed| timed.effect.clone())
            .collect()
    }
}

impl ChangeEffect {
    /// Returns whether `nodes`, the nodes that a volume is reported as attached to, is stale
    /// because it does not show this attach or detach.
    pub(super) fn contradicts_nodes(&self, nodes: &[String]) -> bool {
        match self {
            Self::AttachedTo(node) => !nodes.contains(node),
            Self::DetachedFrom(node) => nodes.contains(node),
            Self::Exists | Self::Deleted | Self::Expanded(_) => false,
        }
    }
}
