//! The API server and its objects.

pub(crate) mod cause;
pub(crate) mod client;
pub(crate) mod conditions;
pub(crate) mod error;
pub(crate) mod events;
pub(crate) mod index;
pub(crate) mod key;
pub(crate) mod lean;
pub(crate) mod metadata;
pub(crate) mod missing;
pub(crate) mod names;
pub(crate) mod objects;
pub(crate) mod outage;
pub(crate) mod pages;
pub(crate) mod parse;
pub(crate) mod quantity;
pub(crate) mod snapshots;
pub(crate) mod text;
pub(crate) mod watch;
