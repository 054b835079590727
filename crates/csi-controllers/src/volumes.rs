//! Code about the driver and its volumes that several controllers share.

pub(crate) mod attached_pvs;
pub(crate) mod attributes_class;
pub(crate) mod capacity_changes;
pub(crate) mod csi_conversion;
pub(crate) mod driver_info;
pub(crate) mod migration;
pub(crate) mod ownership;
pub(crate) mod parameters;
pub(crate) mod secrets;
pub(crate) mod topology;
