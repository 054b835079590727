//! Distinguishes a user's edit of an object from other changes. An edit skips the object's current
//! backoff.

use std::hash::{DefaultHasher, Hash, Hasher};

use kube::ResourceExt;

use crate::api::well_known_names::{NODE_ID_ANNOTATION, OWN_KEY_PREFIX, SELECTED_NODE_ANNOTATION};

/// Returns a hash of an object's labels and annotations, without the keys that the controllers
/// write themselves.
pub(crate) fn metadata_fingerprint(object: &impl ResourceExt) -> u64 {
    let mut hasher = DefaultHasher::new();
    for (key, value) in object.labels().iter().chain(object.annotations()) {
        if !is_written_by_controllers(key) {
            (key, value).hash(&mut hasher);
        }
    }
    hasher.finish()
}

/// Whether the controllers themselves write this label or annotation. A user's edit of an object
/// ends the object's backoff, so the controllers' own writes must not count as edits.
fn is_written_by_controllers(key: &str) -> bool {
    key.starts_with(OWN_KEY_PREFIX)
        || key.ends_with("snapshot-being-created")
        || [NODE_ID_ANNOTATION, SELECTED_NODE_ANNOTATION].contains(&key)
}
