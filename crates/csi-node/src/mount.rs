//! Mounts of any type: their options, creating and removing them, and whether the kubelet sees them.

pub(crate) mod bind;
pub(crate) mod caller;
pub(crate) mod operations;
pub(crate) mod options;
