//! The VolumeAttachments that need work, as the watch has shown them, so that they need not be read.

use std::collections::HashMap;

use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::ResourceExt;

use crate::api::key::Id;

#[derive(Default)]
pub(super) struct Latest {
    /// By name, with the latest version that the watch or a write has shown.
    states: HashMap<String, (Option<u64>, State)>,
    /// A late version of one of these could detach its volume a second time. False if the list
    /// that is being read has not shown it yet.
    detached: HashMap<Id, bool>,
}

enum State {
    /// As JSON it takes much less memory.
    Waiting(Box<[u8]>),
    /// An attempt has begun, so only the API server knows.
    Unknown,
    /// The watch has not shown our last write yet.
    Done,
}

/// What is known about an attachment.
pub(super) enum CachedState {
    NeedsNothing,
    Needs(Box<VolumeAttachment>),
    Unknown,
}

impl Latest {
    /// Follows the watch. Returns false for a version from before our own write.
    pub(super) fn see(&mut self, attachment: &VolumeAttachment, needs_work: bool) -> bool {
        let (name, seen) = (attachment.name_any(), version(attachment));
        self.detached.entry(Id::of(attachment)).and_modify(|exists| *exists = true);
        if let Some((Some(done), State::Done)) = self.states.get(&name)
            && seen.is_some_and(|seen| seen < *done)
        {
            return false;
        }
        if needs_work {
            let text = serde_json::to_vec(attachment).ok().filter(|_| seen.is_some());
            self.states
                .insert(name, (seen, text.map_or(State::Unknown, |it| State::Waiting(it.into()))));
        } else {
            self.states.remove(&name);
        }
        true
    }

    /// The watch has shown its end, so no late version can follow.
    pub(super) fn forget(&mut self, id: &Id) {
        self.states.remove(&id.key.name);
        self.detached.remove(id);
    }

    /// The API server does not have it. The watch may have shown a new one of this name since.
    pub(super) fn forget_unknown(&mut self, name: &str) {
        if matches!(self.states.get(name), Some((_, State::Unknown))) {
            self.states.remove(name);
        }
    }

    /// The watch may have missed changes.
    pub(super) fn doubt_all(&mut self) {
        self.detached.values_mut().for_each(|exists| *exists = false);
        self.states.retain(|_, (_, state)| !matches!(state, State::Done));
        self.states.values_mut().for_each(|(_, state)| *state = State::Unknown);
    }

    /// The watch has shown all that exist.
    pub(super) fn end_list(&mut self) {
        self.detached.retain(|_, exists| *exists);
    }

    /// From now on, only the API server knows whether it has to be detached.
    pub(super) fn begin_detach(&mut self, attachment: &VolumeAttachment) {
        self.detached.insert(Id::of(attachment), true);
    }

    /// Gives each version only once. Later attempts ask the API server.
    pub(super) fn take(&mut self, name: &str) -> CachedState {
        match self.states.get_mut(name) {
            None | Some((_, State::Done)) => CachedState::NeedsNothing,
            Some((_, state)) => match std::mem::replace(state, State::Unknown) {
                State::Waiting(text) => serde_json::from_slice::<VolumeAttachment>(&text)
                    .ok()
                    .filter(|it| !self.detached.contains_key(&Id::of(it)))
                    .map_or(CachedState::Unknown, |it| CachedState::Needs(Box::new(it))),
                _ => CachedState::Unknown,
            },
        }
    }

    /// Takes the result of a write or read after which nothing is left to do.
    pub(super) fn finish(&mut self, attachment: &VolumeAttachment) {
        let name = attachment.name_any();
        let Some((seen, state)) = self.states.get_mut(&name) else { return };
        match seen.zip(version(attachment)) {
            Some((old, new)) if old < new => (*seen, *state) = (Some(new), State::Done),
            Some((old, new)) if old == new => drop(self.states.remove(&name)),
            // It has changed again.
            _ => {}
        }
    }
}

/// Kubernetes orders versions as numbers. With a server that has others, each attempt reads.
fn version(attachment: &VolumeAttachment) -> Option<u64> {
    attachment.metadata.resource_version.as_ref()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(version: u64) -> VolumeAttachment {
        let mut attachment = VolumeAttachment::default();
        attachment.metadata.name = Some("a".into());
        attachment.metadata.resource_version = Some(version.to_string());
        attachment
    }

    /// Version 1 is the deletion, and 2 has the error of a first attempt.
    #[test]
    fn a_late_version_does_not_detach_again() {
        let mut latest = Latest::default();
        latest.see(&at(1), true);
        assert!(matches!(latest.take("a"), CachedState::Needs(_)));
        latest.begin_detach(&at(1));
        latest.finish(&at(1));
        latest.end_list();
        latest.see(&at(2), true);
        assert!(matches!(latest.take("a"), CachedState::Unknown));
        latest.forget(&Id::of(&at(2)));
        assert!(latest.states.is_empty() && latest.detached.is_empty());
    }

    /// Version 1 is new, 2 and 3 are our writes, and 4 is its deletion.
    #[test]
    fn a_deletion_is_seen_whenever_our_write_is_answered() {
        for answered_after in 1..=4 {
            let mut latest = Latest::default();
            for version in 1..=4 {
                latest.see(&at(version), version != 3);
                if version == 1 {
                    assert!(matches!(latest.take("a"), CachedState::Needs(_)));
                    assert!(matches!(latest.take("a"), CachedState::Unknown));
                }
                if version == answered_after {
                    latest.finish(&at(3));
                }
                if (answered_after..4).contains(&version) {
                    assert!(
                        matches!(latest.take("a"), CachedState::NeedsNothing),
                        "{answered_after}"
                    );
                }
            }
            assert!(matches!(latest.take("a"), CachedState::Needs(it) if *it == at(4)));
        }
    }
}
