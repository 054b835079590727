//! The steps of each Node call. They combine the driver's [`Storage`](crate::Storage) with disks and mounts.

pub(crate) mod expand;
pub(crate) mod publish;
pub(crate) mod stage;
pub(crate) mod staging_state;
pub(crate) mod stats;
pub(crate) mod unstage;
pub(crate) mod volume_health;
