//! The VolumeAttachments that need work, as the watch has shown them, so that they need not be read.

use std::collections::HashMap;

use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::ResourceExt;

/// By name, with the latest version that the watch or a write has shown.
#[derive(Default)]
pub(super) struct Latest(HashMap<String, (Option<u64>, State)>);

enum State {
    /// As JSON it takes much less memory.
    Waiting(Box<[u8]>),
    /// An attempt has begun, so only the API server knows.
    Unknown,
    /// The watch has not shown our last write yet.
    Done,
}

/// What is known about an attachment.
pub(super) enum Known {
    NeedsNothing,
    Needs(Box<VolumeAttachment>),
    Unknown,
}

impl Latest {
    /// Follows the watch. Returns false for a version from before our own write.
    pub(super) fn see(&mut self, attachment: &VolumeAttachment, needs_work: bool) -> bool {
        let (name, seen) = (attachment.name_any(), version(attachment));
        if let Some((Some(done), State::Done)) = self.0.get(&name)
            && seen.is_some_and(|seen| seen < *done)
        {
            return false;
        }
        if needs_work {
            let text = serde_json::to_vec(attachment).ok().filter(|_| seen.is_some());
            self.0
                .insert(name, (seen, text.map_or(State::Unknown, |it| State::Waiting(it.into()))));
        } else {
            self.0.remove(&name);
        }
        true
    }

    pub(super) fn forget(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// The API server does not have it. The watch may have shown a new one of this name since.
    pub(super) fn forget_unknown(&mut self, name: &str) {
        if matches!(self.0.get(name), Some((_, State::Unknown))) {
            self.forget(name);
        }
    }

    /// The watch may have missed changes.
    pub(super) fn doubt_all(&mut self) {
        self.0.retain(|_, (_, state)| !matches!(state, State::Done));
        self.0.values_mut().for_each(|(_, state)| *state = State::Unknown);
    }

    /// Gives each version only once. Later attempts ask the API server.
    pub(super) fn take(&mut self, name: &str) -> Known {
        match self.0.get_mut(name) {
            None | Some((_, State::Done)) => Known::NeedsNothing,
            Some((_, state)) => match std::mem::replace(state, State::Unknown) {
                State::Waiting(text) => {
                    serde_json::from_slice(&text).map_or(Known::Unknown, Known::Needs)
                }
                _ => Known::Unknown,
            },
        }
    }

    /// Takes the result of a write or read after which nothing is left to do.
    pub(super) fn finish(&mut self, attachment: &VolumeAttachment) {
        let name = attachment.name_any();
        let Some((seen, state)) = self.0.get_mut(&name) else { return };
        match seen.zip(version(attachment)) {
            Some((old, new)) if old < new => (*seen, *state) = (Some(new), State::Done),
            Some((old, new)) if old == new => drop(self.0.remove(&name)),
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

    /// Version 1 is new, 2 and 3 are our writes, and 4 is its deletion.
    #[test]
    fn a_deletion_is_seen_whenever_our_write_is_answered() {
        for answered_after in 1..=4 {
            let mut latest = Latest::default();
            for version in 1..=4 {
                latest.see(&at(version), version != 3);
                if version == 1 {
                    assert!(matches!(latest.take("a"), Known::Needs(_)));
                    assert!(matches!(latest.take("a"), Known::Unknown));
                }
                if version == answered_after {
                    latest.finish(&at(3));
                }
                if (answered_after..4).contains(&version) {
                    assert!(matches!(latest.take("a"), Known::NeedsNothing), "{answered_after}");
                }
            }
            assert!(matches!(latest.take("a"), Known::Needs(it) if *it == at(4)));
        }
    }
}
