//! Whether the directory of a pool has the right disk, and whether that disk works.
//!
//! | file | what it does |
//! |---|---|
//! | `generation.rs` | what a disk says about itself |
//! | `notes.rs` | what the node remembers of each disk |
//! | `evidence.rs` | collects both, and the node's mounts |
//! | `verdict.rs` | decides, without I/O: here, missing, stale or unknown |
//! | `survey.rs` | the same for commands that run next to the driver |
//! | `commands.rs` | `confirm-disk` and `forget-disk`, by which the operator decides instead |
//! | `probe.rs` | notices a dead disk, and lets an idle disk spin down |

pub(crate) mod commands;
pub(crate) mod evidence;
pub(crate) mod generation;
pub(crate) mod notes;
pub(crate) mod probe;
pub(crate) mod survey;
pub(crate) mod verdict;
