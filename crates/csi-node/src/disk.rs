//! Recognizes, formats, checks, mounts and grows the ext4 or XFS filesystem on a disk.

mod e2fsck;
pub(crate) mod failed_writes;
pub(crate) mod file_system;
pub(crate) mod format;
pub(crate) mod journal;
pub(crate) mod lost_disk;
pub(crate) mod mounting;
pub(crate) mod offline_resize;
pub(crate) mod option_checks;
pub(crate) mod superblock;
