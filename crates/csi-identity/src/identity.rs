//! The Identity service, and the data that its three calls return.
//!
//! | call | returns | module |
//! |---|---|---|
//! | GetPluginInfo | the driver's name, version and manifest | [`info`] |
//! | GetPluginCapabilities | the services and features of the driver | [`capabilities`] |
//! | Probe | whether the driver is ready | [`readiness`] |
//!
//! [`service`] implements the gRPC calls. Each call reads only memory, so no call waits for the
//! storage backend.

pub(crate) mod capabilities;
pub(crate) mod info;
pub(crate) mod readiness;
pub(crate) mod service;
