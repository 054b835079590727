//! Support for a driver's storage services, which are the Controller service and the Node service.
//!
//! A storage call passes these steps before it reaches the driver's code:
//!
//! 1. [`readiness_gate`] rejects the call while the driver is not ready, if the driver has turned
//!    the gate on.
//! 2. [`managed_service`] checks the capability, validates the request with [`request_checks`],
//!    takes the volume's lock from [`locks`], and runs the driver's method on a new thread. The
//!    Controller service of `csi-volumes` takes its locks itself, so [`managed_service`] takes no
//!    lock for that service.
//!
//! [`default_node`] implements the Node calls that a driver may omit. [`node_info`] validates node
//! IDs and topologies, and [`mounts`] reads the mount table.

pub(crate) mod default_node;
pub(crate) mod locks;
pub(crate) mod managed_service;
pub(crate) mod mounts;
pub(crate) mod node_info;
pub(crate) mod readiness_gate;
mod request_checks;
