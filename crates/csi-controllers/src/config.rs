//! Turns the command line into the configuration that the controllers use.
//!
//! | module | what it holds |
//! |---|---|
//! | [`controller_selection`] | the public options that select the controllers and their volumes |
//! | [`selection_flags`] | the command-line flags of those options |
//! | [`tuning_flags`] | the public limits, intervals and feature gates, each with its flag |
//! | [`resolved`] | the final value of each setting. The controllers read only these values |

pub(crate) mod controller_selection;
pub(crate) mod resolved;
pub(crate) mod selection_flags;
pub(crate) mod tuning_flags;
