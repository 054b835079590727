//! Whether the directory of a pool has the right disk, and whether that disk works.
//!
//! Each pool has the files `disk-id` and `generation`. The driver advances the generation whenever it
//! creates, deletes, expands, attaches or detaches an image, and once a minute while pods write. The
//! node keeps a note on each disk, with the generation and with the size and modification time of each
//! image. The driver accepts a copy of a disk if the copy has at least the noted generation and all
//! noted images are unchanged. It rejects a copy that was made while a pod could write.
//!
//! A node without notes accepts any copy. If `/etc/fstab` does not list the disk of the default pool
//! either, the driver reports no volume as deleted until it has created a new volume.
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
