//! Thin wrappers around what the kernel reports about devices, mounts and processes.

pub(crate) mod device;
pub(crate) mod holders;
pub(crate) mod inspect;
pub(crate) mod mount_flags;
pub(crate) mod mount_point;
pub(crate) mod namespace;
pub(crate) mod optional_checks;
pub(crate) mod serial;
