//! Whether the directory of a pool has the right disk, and whether that disk works.
//!
//! Each pool has the files `disk-id` and `generation`. The driver advances the generation whenever it
//! creates, deletes, expands, attaches or detaches an image, and once a minute while pods write. The
//! node keeps a record of each disk, with the generation and the state of each image.
//!
//! | file | what it does |
//! |---|---|
//! | `generation.rs` | the files that identify a disk |
//! | `records.rs` | the node's record of each disk |
//! | `observation.rs` | reads both, and the node's mounts |
//! | `verdict.rs` | decides, without I/O, whether a pool may use its directory |
//! | `inspector.rs` | the same for commands that run next to the driver |
//! | `commands.rs` | `confirm-disk` and `forget-disk`, by which the operator decides instead |
//! | `probe.rs` | notices a dead disk, and lets an idle disk spin down |

pub(crate) mod commands;
pub(crate) mod generation;
pub(crate) mod inspector;
pub(crate) mod observation;
pub(crate) mod probe;
pub(crate) mod records;
pub(crate) mod verdict;
