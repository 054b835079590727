//! Reads, writes and watches the objects of the Kubernetes API server.
//!
//! [`client`] creates the HTTP clients, [`objects`] sends the requests for one kind of object, and
//! [`watch`] reports changes. [`error`] says what a failure means for a controller.

pub(crate) mod client;
pub(crate) mod error;
pub(crate) mod event_cause;
pub(crate) mod events;
pub(crate) mod health_report;
pub(crate) mod lease_holder;
pub(crate) mod managed_fields;
pub(crate) mod metadata;
pub(crate) mod missing_api;
pub(crate) mod object_id;
pub(crate) mod objects;
pub(crate) mod pagination;
pub(crate) mod parse;
pub(crate) mod pvc_conditions;
pub(crate) mod quantity;
pub(crate) mod snapshot_types;
pub(crate) mod watch;
pub(crate) mod watch_index;
pub(crate) mod well_known_names;
