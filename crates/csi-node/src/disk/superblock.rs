//! Identifies the filesystem of a disk from the first 4 KiB, and reads its superblock.
//!
//! `blkid` is not used. It also searches areas that hold the files of pods, and it reports a disk
//! with read errors as empty.

use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use tonic::Status;

use super::file_system::FileSystem;
use crate::error::At;
use crate::kernel::device::{BlockDevice, IO_BLOCK_SIZE};

/// Returns the largest sector size, up to 4096, with which the ext4 or XFS in an image file mounts.
///
/// A driver needs this size to create a loop device for the image.
///
/// # Errors
///
/// FAILED_PRECONDITION if the image has neither ext4 nor XFS, and INTERNAL if it cannot be read.
pub fn sector_size(image: &Path) -> Result<u32, Status> {
    Ok(Superblock::read_from_image(image)?.sector_size)
}

/// The offset of the Btrfs superblock on a disk. The headers of RAID, bcache and ZFS come before
/// this offset, and can also follow a first block of zeros.
const BTRFS_SUPERBLOCK_OFFSET: usize = 64 << 10;

/// The properties of an ext4 or XFS filesystem that the service reads from its superblock.
#[derive(Debug, PartialEq)]
pub(crate) struct Superblock {
    pub(crate) fs: FileSystem,
    /// The largest sector size of a disk, up to 4096 bytes, with which the filesystem mounts.
    sector_size: u32,
    /// Whether the filesystem has been mounted since `mkfs`. XFS records this late, so `false`
    /// proves nothing.
    pub(crate) was_mounted: bool,
    /// The size of the filesystem in bytes. While the filesystem is mounted, this may still be the
    /// size before its last resize.
    pub(crate) size: u64,
    /// The most bytes by which the disk can exceed the filesystem without a resize adding any
    /// space. So few bytes are not enough for a new block group.
    unusable_tail: u64,
    /// The size in bytes up to which ext4 can grow without moving a block that is in use, or 0 if
    /// that size is unknown.
    pub(crate) max_size_in_place: u64,
    /// The size of the XFS log in bytes, which `statfs` leaves out of the total. 0 for ext4.
    pub(crate) log_size: u64,
    /// The time of the last writable mount of ext4, in seconds since the Unix epoch. 0 for XFS.
    pub(crate) mount_time: u64,
    /// The inode number of the root directory.
    pub(crate) root_inode: u64,
    /// Whether the ext4 journal has to be replayed. `None` for XFS, and for ext4 without a journal.
    ///
    /// The kernel sets this flag for a writable mount, and clears it at an unmount or a freeze.
    pub(crate) needs_recovery: Option<bool>,
}

impl Superblock {
    /// Reads the superblock from a disk. Fails if the disk has neither ext4 nor XFS.
    pub(crate) fn read(device: &BlockDevice) -> Result<Self, Status> {
        Self::read_with(device, |length| device.read(0, length))
    }

    /// Reads the superblock from an image file. Fails if the image has neither ext4 nor XFS.
    pub(crate) fn read_from_image(image: &Path) -> Result<Self, Status> {
        Self::read_with(image.display(), |length| {
            let mut head = vec![0; length];
            File::open(image).and_then(|mut file| file.read_exact(&mut head)).at(image)?;
            Ok(head)
        })
    }

    /// Returns whether a resize would grow this filesystem on a disk of `disk_size` bytes.
    pub(crate) fn is_too_small_for(&self, disk_size: u64) -> bool {
        disk_size.saturating_sub(self.size) > self.unusable_tail
    }

    /// Reads the superblock through `read_head`, which returns the given number of bytes from the
    /// start of a disk. If there is no superblock, the error says what the disk has instead.
    fn read_with(
        disk: impl Display,
        read: impl Fn(usize) -> Result<Vec<u8>, Status>,
    ) -> Result<Self, Status> {
        Self::parse(&read(IO_BLOCK_SIZE)?).map_err(|found| {
            // The word "zeros" invites somebody to format it.
            let more = if found == "zeros" { read(BTRFS_SUPERBLOCK_OFFSET + IO_BLOCK_SIZE).ok() } else { None };
            let found = match more {
                Some(more) if more[BTRFS_SUPERBLOCK_OFFSET + 64..].starts_with(b"_BHRfS_M") => "Btrfs",
                Some(more) if !is_zero(&more) => "unknown data",
                _ => found,
            };
            Status::failed_precondition(format!(
                "{disk}: expected ext4 or xfs, got {found}; not formatting it, because it may have data"
            ))
        })
    }

    /// Parses the superblock in the first [`IO_BLOCK_SIZE`] bytes of a disk. The error names what
    /// the disk has instead, such as `LUKS` or `zeros`.
    pub(crate) fn parse(head: &[u8]) -> Result<Self, &'static str> {
        // These can leave an older superblock in place.
        if head.starts_with(b"LUKS\xba\xbe") {
            return Err("LUKS");
        }
        if head[512..].starts_with(b"LABELONE") {
            return Err("LVM");
        }
        if has_partitions(head) {
            return Err("a partition table");
        }
        // An ext4 does not use the first sector, so a restore can leave that of an XFS.
        let found = Self::parse_ext4(&head[1024..]).or_else(|| Self::parse_xfs(head));
        found.ok_or(if is_zero(head) { "zeros" } else { "unknown data" })
    }

    /// Parses an ext4 superblock, or returns `None` if `block` is something else.
    ///
    /// ext2 and ext3 count as ext4, because the kernel's ext4 driver mounts them.
    fn parse_ext4(block: &[u8]) -> Option<Self> {
        let (block_shift, mount_time, magic) = (block[24], &block[44..48], &block[56..58]);
        // An XFS with small sectors has inode numbers here, which pods can influence.
        let is_ext4 = magic == [0x53, 0xef] && !block.starts_with(b"XAG");
        let number = |at: usize, length| big_endian(block[at..at + length].iter().rev());
        let (has_journal, needs_recovery, has_64_bits) =
            (block[92] & 4 != 0, block[96] & 4 != 0, block[96] & 0x80 != 0);
        let blocks = number(4, 4) | if has_64_bits { number(336, 4) << 32 } else { 0 };
        let block_size: u64 = 1024 << block_shift.min(6);
        let (first_block, group_blocks) = (number(20, 4), number(32, 4).max(1));
        let (has_sparse_super2, has_bigalloc) = (block[93] & 2 != 0, block[101] & 2 != 0);
        let descriptor_size = if has_64_bits { number(254, 2).clamp(32, 1024) } else { 32 };
        // How many blocks one block of group descriptors covers, and how many of these are set aside
        let covered = block_size / descriptor_size * group_blocks;
        let descriptor_blocks =
            blocks.saturating_sub(first_block).div_ceil(covered).saturating_add(number(206, 2));
        // resize2fs rounds down to pages and clusters. It adds a group only if that has space for two
        // bitmaps, a superblock, the descriptors, its inode table and 50 more blocks.
        let mut unusable_tail: u64 = 1024 << block[28].clamp(6, 30);
        if blocks.saturating_sub(first_block) % group_blocks == 0 {
            let inode_table = (number(40, 4) * number(88, 2).max(128)).div_ceil(block_size);
            let overhead = descriptor_blocks.saturating_add(3 + inode_table + 50);
            unusable_tail = unusable_tail.saturating_add(overhead.saturating_mul(block_size));
        }
        let in_place = descriptor_blocks.saturating_mul(covered).saturating_mul(block_size);
        is_ext4.then(|| Self {
            fs: FileSystem::Ext4,
            sector_size: 1024 << block_shift.min(2),
            was_mounted: !is_zero(mount_time),
            size: blocks.saturating_mul(block_size),
            unusable_tail,
            max_size_in_place: if has_sparse_super2 || has_bigalloc { 0 } else { in_place },
            log_size: 0,
            mount_time: number(44, 4),
            root_inode: 2,
            needs_recovery: has_journal.then_some(needs_recovery),
        })
    }

    /// Parses an XFS superblock, or returns `None` if `block` is something else.
    fn parse_xfs(block: &[u8]) -> Option<Self> {
        let (sector_shift, log_sequence) = (block[121], &block[240..248]);
        let block_size = big_endian(&block[4..8]);
        block.starts_with(b"XFSB").then(|| Self {
            fs: FileSystem::Xfs,
            sector_size: 1 << sector_shift.clamp(9, 12),
            was_mounted: !is_zero(log_sequence),
            size: big_endian(&block[8..16]).saturating_mul(block_size),
            // The kernel adds no allocation group of fewer blocks.
            unusable_tail: 64 * block_size,
            max_size_in_place: 0,
            log_size: big_endian(&block[96..100]) * block_size,
            mount_time: 0,
            root_inode: big_endian(&block[56..64]),
            needs_recovery: None,
        })
    }
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Reads up to eight bytes as a big-endian number.
fn big_endian<'a>(bytes: impl IntoIterator<Item = &'a u8>) -> u64 {
    bytes.into_iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Returns whether the first sector of a disk has an MBR partition table. A GPT disk has one too.
///
/// A boot loader has the same signature, but no valid partition entries.
fn has_partitions(head: &[u8]) -> bool {
    let entries = || head[446..510].chunks(16);
    head[510..512] == [0x55, 0xaa]
        && entries().all(|entry| matches!(entry[0], 0 | 0x80))
        && entries().any(|entry| entry[4] != 0)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::tool::run;

    #[test]
    #[ignore = "needs mkfs.ext4 and mkfs.xfs"]
    fn superblock_of_a_new_filesystem_gives_its_type_size_and_sector_size() {
        for (mkfs, option, fs, sector_size) in [
            ("mkfs.ext4", "-b1024", FileSystem::Ext4, 1024),
            ("mkfs.ext4", "-b4096", FileSystem::Ext4, 4096),
            ("mkfs.xfs", "-ssize=512", FileSystem::Xfs, 512),
            ("mkfs.xfs", "-ssize=4096", FileSystem::Xfs, 4096),
        ] {
            let image = tempfile::NamedTempFile::new().unwrap();
            image.as_file().set_len(300 << 20).unwrap();
            run(Command::new(mkfs).arg(option).arg(image.path())).unwrap();
            let found = Superblock::read_from_image(image.path()).unwrap();
            assert_eq!((found.fs, found.sector_size, found.size), (fs, sector_size, 300 << 20));
            assert!(!found.was_mounted && found.needs_recovery != Some(true));
        }
    }

    #[test]
    #[ignore = "needs mkfs.ext4 and resize2fs"]
    fn ext4_counts_as_too_small_exactly_when_resize2fs_can_grow_it() {
        for option in ["-b1024", "-b4096"] {
            let image = tempfile::NamedTempFile::new().unwrap();
            image.as_file().set_len(120 << 20).unwrap();
            run(Command::new("mkfs.ext4").arg(option).arg(image.path())).unwrap();
            let mut tails = 0;
            for size in (254..280).map(|half_mebibytes| half_mebibytes << 19) {
                let before = Superblock::read_from_image(image.path()).unwrap();
                image.as_file().set_len(size).unwrap();
                run(Command::new("resize2fs").arg(image.path())).unwrap();
                let after = Superblock::read_from_image(image.path()).unwrap();
                assert_eq!(
                    before.is_too_small_for(size),
                    after.size > before.size,
                    "{option} {size}"
                );
                assert!(!after.is_too_small_for(size), "{option} {size}");
                tails += u32::from(after.size + (1 << 18) < size);
            }
            assert!(tails > 0, "{option}: no size has left a tail");
        }
    }

    #[test]
    fn error_does_not_report_zeros_if_data_follows_the_first_block() {
        for (offset, bytes, expected) in [
            (0, &b""[..], "got zeros;"),
            (BTRFS_SUPERBLOCK_OFFSET + 64, b"_BHRfS_M", "got Btrfs;"),
            (IO_BLOCK_SIZE, b"\xfc\x4e\x2b\xa9", "got unknown data;"),
        ] {
            let mut disk = vec![0; 1 << 20];
            disk[offset..][..bytes.len()].copy_from_slice(bytes);
            let error =
                Superblock::read_with("disk", |length| Ok(disk[..length].to_vec())).unwrap_err();
            assert!(error.message().contains(expected), "{error}");
        }
    }

    #[test]
    fn leftover_signatures_do_not_change_the_detected_disk_content() {
        let ext4: (usize, &[u8]) = (1080, b"\x53\xef");
        for (parts, expected) in [
            (vec![], Err("zeros")),
            (vec![(9, &b"x"[..])], Err("unknown data")),
            (vec![ext4, (0, b"LUKS\xba\xbe")], Err("LUKS")),
            (vec![ext4, (512, b"LABELONE")], Err("LVM")),
            (vec![ext4, (450, b"\x83"), (510, b"\x55\xaa")], Err("a partition table")),
            (vec![ext4, (446, b"Boot error"), (510, b"\x55\xaa")], Ok(FileSystem::Ext4)),
            (vec![ext4, (0, b"XFSB")], Ok(FileSystem::Ext4)),
            (vec![ext4, (0, b"XFSB"), (1024, b"XAGI")], Ok(FileSystem::Xfs)),
        ] {
            let mut head = [0; IO_BLOCK_SIZE];
            for (offset, bytes) in parts {
                head[offset..][..bytes.len()].copy_from_slice(bytes);
            }
            assert_eq!(Superblock::parse(&head).map(|found| found.fs), expected);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parsing_a_random_superblock_gives_a_valid_sector_size(seed: u64, is_xfs: bool) {
            let mut head = [0; IO_BLOCK_SIZE];
            fastrand::Rng::with_seed(seed).fill(&mut head);
            let (offset, magic) = if is_xfs { (0, &b"XFSB"[..]) } else { (1080, &b"\x53\xef"[..]) };
            head[offset..][..magic.len()].copy_from_slice(magic);
            let found = Superblock::parse(&head).unwrap();
            prop_assert!([512, 1024, 2048, 4096].contains(&found.sector_size));
        }
    }
}
