//! Implements the Node RPCs, which combine the driver's [`Storage`](crate::Storage) with disks and
//! mounts.
//!
//! The service keeps no state in memory. Each call reads the current mounts from the kernel and
//! continues from there, so a call can be retried after a crash at any point.
//!
//! To *release* a volume means to call the driver's `Storage::release`, which detaches the volume
//! from the node. A *share* is a filesystem without a local disk, such as NFS or FUSE.

pub(crate) mod expand;
pub(crate) mod publish;
pub(crate) mod stage;
pub(crate) mod staging_state;
pub(crate) mod stats;
pub(crate) mod unstage;
pub(crate) mod volume_health;
