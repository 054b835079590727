//! Decides whether the directory of a pool has the right disk, and whether that disk works.
//!
//! The driver must never mistake an unmounted disk for an empty disk, or an old copy for the
//! current disk. Otherwise it would report existing volumes as deleted, or give old data to pods.
//! So it compares two sources before it opens a pool:
//!
//! - **On the disk**, the file `disk-id` identifies the disk, and the file `generation` has a
//!   counter. The driver increments the counter whenever it creates, deletes, expands, attaches or
//!   detaches an image, and once a minute while pods write.
//! - **On the node**, next to the driver's socket, a *disk record* has the last generation of each
//!   disk and the state of each image.
//!
//! The driver always writes the generation to the disk first, and to the record second. After a
//! crash, the right disk may be ahead of its record, but is never behind it. A directory with a
//! lower generation is therefore an old copy.
//!
//! If the driver cannot tell whether a directory is right, it refuses the directory and writes
//! nothing there. The operator can then decide with `confirm-disk` or `forget-disk`.
//!
//! | file | what it does |
//! |---|---|
//! | `generation.rs` | reads and writes the two files on the disk |
//! | `records.rs` | stores the node's disk records |
//! | `observation.rs` | reads both sources, and the node's mounts |
//! | `verdict.rs` | decides, without I/O, whether a pool may use its directory |
//! | `moved_copy.rs` | decides, without I/O, whether a copy on another node is outdated |
//! | `inspector.rs` | makes the same observation for commands that run next to the driver |
//! | `commands.rs` | implements `confirm-disk` and `forget-disk` |
//! | `probe.rs` | detects a failed disk, but lets an idle disk spin down |

pub(crate) mod commands;
pub(crate) mod generation;
pub(crate) mod inspector;
pub(crate) mod moved_copy;
pub(crate) mod observation;
pub(crate) mod probe;
pub(crate) mod records;
#[cfg(test)]
mod stored_data;
pub(crate) mod verdict;
