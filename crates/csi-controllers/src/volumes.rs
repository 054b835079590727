//! Facts about the driver and its volumes that several controllers need.

pub(crate) mod access;
pub(crate) mod attached;
pub(crate) mod attributes;
pub(crate) mod driver;
pub(crate) mod migration;
pub(crate) mod ownership;
pub(crate) mod parameters;
pub(crate) mod secrets;
pub(crate) mod space;
pub(crate) mod topology;
