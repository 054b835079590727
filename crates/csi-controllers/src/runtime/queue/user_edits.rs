//! Tells an operator's edit of an object from other changes. An edit ends the object's backoff.

use std::hash::{DefaultHasher, Hash, Hasher};

use kube::ResourceExt;

use crate::api::well_known_names::{NODE_ID_ANNOTATION, OWN_KEY_PREFIX, SELECTED_NODE_ANNOTATION};

/// Changes when somebody else edits the labels or annotations of an object.
pub(super) fn metadata_fingerprint(object: &impl ResourceExt) -> u64 {
    let mut hasher = DefaultHasher::new();
    let entries = object.labels().iter().chain(object.annotations());
    entries
        .filter(|(key, _)| !is_written_by_controllers(key))
        .for_each(|entry| entry.hash(&mut hasher));
    hasher.finish()
}

/// Whether an attempt can write this key. If that ended the backoff, there would be none.
fn is_written_by_controllers(key: &str) -> bool {
    key.starts_with(OWN_KEY_PREFIX)
        || key.ends_with("snapshot-being-created")
        || [NODE_ID_ANNOTATION, SELECTED_NODE_ANNOTATION].contains(&key)
}
