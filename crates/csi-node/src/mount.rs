//! Creates and removes mounts of any type, parses their options, and checks that the kubelet sees
//! them.

pub(crate) mod bind;
pub(crate) mod caller;
pub(crate) mod operations;
pub(crate) mod options;
