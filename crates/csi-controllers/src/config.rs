//! Turns the command line into the configuration that the controllers use.
//!
//! | module | what it holds |
//! |---|---|
//! | [`flags`] | each flag, with its help, its default and the controller that it configures |
//! | [`resolved`] | the parsed flags, and the values that are computed from several flags |
//! | [`controller`] | the names of the controllers |

pub(crate) mod controller;
pub(crate) mod flags;
pub(crate) mod resolved;
