//! Identifies the filesystem of a disk from the first 4 KiB, and reads its superblock.
//!
//! `blkid` is not used. It also searches areas that hold the files of pods, and it reports a disk
//! with read errors as empty.

use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::Path;

use tonic::Status;

use super::file_system::FileSystem;
use crate::error::At;
use crate::kernel::device::{BlockDevice, IO_BLOCK_SIZE};

/// Returns the largest sector size, up to 4096, with which the ext4 or XFS filesystem in an image
/// file can be mounted.
///
/// A driver needs this size to create a loop device for the image.
///
/// # Errors
///
/// FAILED_PRECONDITION if the image has neither ext4 nor XFS, and INTERNAL if it cannot be read.
pub fn sector_size(image: &Path) -> Result<u32, Status> {
    Ok(Superblock::read_from_image(image)?.sector_size)
}

/// The byte range of a disk that holds the ext4 superblock.
pub(super) const EXT4_SUPERBLOCK: Range<usize> = 1024..2048;
/// The offset of the checksum within an ext4 superblock.
pub(super) const CHECKSUM_OFFSET: usize = 1020;

/// The offset of the Btrfs superblock on a disk. A disk whose first block has only zeros is read up
/// to here, to find Btrfs or the headers of RAID, bcache and ZFS.
const BTRFS_SUPERBLOCK_OFFSET: usize = 64 << 10;

/// The properties of an ext4 or XFS filesystem that the service reads from its superblock.
#[derive(Debug, PartialEq)]
pub(crate) struct Superblock {
    pub(crate) fs: FileSystem,
    /// The largest sector size of a disk, up to 4096 bytes, with which the filesystem mounts.
    sector_size: u32,
    /// Whether the filesystem has been mounted since `mkfs`. XFS writes this information to the
    /// disk with a delay, so `false` proves nothing.
    pub(crate) was_mounted: bool,
    /// The size of the filesystem in bytes. While the filesystem is mounted, this may still be the
    /// size before its last resize.
    pub(crate) size: u64,
    /// The largest amount of free space after the end of the filesystem, in bytes, that a resize
    /// cannot use, because it is too small for a new block group.
    unusable_tail: u64,
    /// The size in bytes up to which ext4 can grow without moving a block that is in use, or 0 if
    /// that size is unknown.
    pub(crate) max_size_in_place: u64,
    /// The size of the XFS log in bytes, which `statfs` leaves out of the total. 0 for ext4.
    pub(crate) log_size: u64,
    /// The time of the last writable mount of ext4, in seconds since the Unix epoch. 0 for XFS.
    pub(crate) mount_time: u64,
    /// The time of the last writable mount or full `e2fsck`, whichever came later. 0 for XFS.
    pub(super) last_use_time: u64,
    /// Whether ext4 has the feature `fast_commit`.
    pub(super) has_fast_commits: bool,
    /// Whether ext4 has recorded an error that no `e2fsck` has repaired yet.
    pub(super) has_errors: bool,
    /// Whether ext4 has the feature `metadata_csum`.
    pub(super) has_checksums: bool,
    /// Whether ext4 has the feature `mmp`, for disks that several hosts can reach.
    pub(super) has_multi_mount_protection: bool,
    /// The inode number of the root directory.
    pub(crate) root_inode: u64,
    /// Whether a mount replays the ext4 journal. `None` for XFS, and for ext4 without a journal.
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
        disk_name: impl Display,
        read_head: impl Fn(usize) -> Result<Vec<u8>, Status>,
    ) -> Result<Self, Status> {
        let mut content = match Self::parse(&read_head(IO_BLOCK_SIZE)?) {
            Ok(superblock) => return Ok(superblock),
            Err(content) => content,
        };
        // The word "zeros" invites an operator to format the disk, so more of the disk is checked.
        if content == "zeros"
            && let Ok(head) = read_head(BTRFS_SUPERBLOCK_OFFSET + IO_BLOCK_SIZE)
        {
            if head[BTRFS_SUPERBLOCK_OFFSET + 64..].starts_with(b"_BHRfS_M") {
                content = "Btrfs";
            } else if !is_zero(&head) {
                content = "unknown data";
            }
        }
        Err(Status::failed_precondition(format!(
            "{disk_name}: expected ext4 or xfs, got {content}; not formatting it, because it may \
             have data"
        )))
    }

    /// Parses the superblock in the first [`IO_BLOCK_SIZE`] bytes of a disk. The error names what
    /// the disk has instead, such as `LUKS` or `zeros`.
    pub(crate) fn parse(head: &[u8]) -> Result<Self, &'static str> {
        // LUKS, LVM and partition tables come first, because they can leave an old superblock
        // intact.
        if head.starts_with(b"LUKS\xba\xbe") {
            return Err("LUKS");
        }
        if head[512..].starts_with(b"LABELONE") {
            return Err("LVM");
        }
        if has_partitions(head) {
            return Err("a partition table");
        }
        // ext4 comes before XFS. It does not use the first sector, so a restored ext4 can still
        // have the superblock of an earlier XFS there.
        let superblock = Self::parse_ext4(&head[1024..]).or_else(|| Self::parse_xfs(head));
        superblock.ok_or(if is_zero(head) { "zeros" } else { "unknown data" })
    }

    /// Parses an ext4 superblock, or returns `None` if `block` is something else.
    ///
    /// ext2 and ext3 count as ext4, because the kernel's ext4 driver mounts them.
    fn parse_ext4(block: &[u8]) -> Option<Self> {
        // On XFS with small sectors, these bytes are inode numbers, which pods can influence.
        let has_ext4_magic = block[56..58] == [0x53, 0xef];
        if !has_ext4_magic || block.starts_with(b"XAG") {
            return None;
        }
        let little_endian =
            |offset: usize, length: usize| little_endian(&block[offset..offset + length]);

        let has_journal = block[92] & 4 != 0;
        let has_sparse_super2 = block[93] & 2 != 0;
        let needs_recovery = block[96] & 4 != 0;
        let has_64_bits = block[96] & 0x80 != 0;
        let has_bigalloc = block[101] & 2 != 0;

        let block_shift = block[24];
        let block_size: u64 = 1024 << block_shift.min(6);
        let cluster_shift = block[28];
        let block_count_high = if has_64_bits { little_endian(336, 4) } else { 0 };
        let block_count = little_endian(4, 4) | (block_count_high << 32);
        let first_data_block = little_endian(20, 4);
        let blocks_per_group = little_endian(32, 4).max(1);
        let inodes_per_group = little_endian(40, 4);
        let mount_time = little_endian(44, 4);
        let mount_count = little_endian(52, 2);
        let check_time = little_endian(64, 4);
        let inode_size = little_endian(88, 2).max(128);
        let reserved_descriptor_blocks = little_endian(206, 2);
        let descriptor_size = if has_64_bits { little_endian(254, 2).clamp(32, 1024) } else { 32 };

        // The filesystem can grow in place until its blocks for group descriptors are full.
        let blocks_in_groups = block_count.saturating_sub(first_data_block);
        let blocks_per_descriptor_block = block_size / descriptor_size * blocks_per_group;
        let descriptor_blocks = blocks_in_groups
            .div_ceil(blocks_per_descriptor_block)
            .saturating_add(reserved_descriptor_blocks);
        let max_size_in_place = if has_sparse_super2 || has_bigalloc {
            0
        } else {
            descriptor_blocks.saturating_mul(blocks_per_descriptor_block).saturating_mul(block_size)
        };

        // `resize2fs` rounds down to pages and clusters. It adds a group only if the group has
        // space for two bitmaps, a superblock, the descriptors, its inode table and 50 more blocks.
        let mut unusable_tail: u64 = 1024 << cluster_shift.clamp(6, 30);
        if blocks_in_groups % blocks_per_group == 0 {
            let inode_table_blocks = (inodes_per_group * inode_size).div_ceil(block_size);
            let overhead_blocks = descriptor_blocks.saturating_add(3 + inode_table_blocks + 50);
            unusable_tail =
                unusable_tail.saturating_add(overhead_blocks.saturating_mul(block_size));
        }

        Some(Self {
            fs: FileSystem::Ext4,
            sector_size: 1024 << block_shift.min(2),
            was_mounted: mount_time != 0,
            size: block_count.saturating_mul(block_size),
            unusable_tail,
            max_size_in_place,
            log_size: 0,
            mount_time,
            // A check resets the count. The times can come from the clocks of different nodes.
            last_use_time: if mount_count == 0 { check_time } else { mount_time },
            has_fast_commits: block[93] & 4 != 0,
            has_errors: block[58] & 2 != 0,
            has_checksums: block[101] & 4 != 0,
            has_multi_mount_protection: block[97] & 1 != 0,
            root_inode: 2,
            needs_recovery: has_journal.then_some(needs_recovery),
        })
    }

    /// Parses an XFS superblock, or returns `None` if `block` is something else.
    fn parse_xfs(block: &[u8]) -> Option<Self> {
        if !block.starts_with(b"XFSB") {
            return None;
        }
        let block_size = big_endian(&block[4..8]);
        let block_count = big_endian(&block[8..16]);
        let log_blocks = big_endian(&block[96..100]);
        let sector_shift = block[121];
        let log_sequence_number = &block[240..248];
        Some(Self {
            fs: FileSystem::Xfs,
            sector_size: 1 << sector_shift.clamp(9, 12),
            was_mounted: !is_zero(log_sequence_number),
            size: block_count.saturating_mul(block_size),
            // The kernel adds no allocation group of fewer than 64 blocks.
            unusable_tail: 64 * block_size,
            max_size_in_place: 0,
            log_size: log_blocks * block_size,
            mount_time: 0,
            last_use_time: 0,
            has_fast_commits: false,
            has_errors: false,
            has_checksums: false,
            has_multi_mount_protection: false,
            root_inode: big_endian(&block[56..64]),
            needs_recovery: None,
        })
    }
}

/// Sets the flag `needs_recovery` in an ext4 superblock. A valid checksum stays valid.
pub(super) fn set_needs_recovery(superblock: &mut [u8]) {
    let has_checksum = has_valid_checksum(superblock);
    superblock[96] |= 4;
    if has_checksum {
        let new_checksum = checksum(superblock);
        superblock[CHECKSUM_OFFSET..].copy_from_slice(&new_checksum);
    }
}

/// Returns whether an ext4 superblock matches its checksum. Returns false if the filesystem lacks
/// the feature `metadata_csum`.
pub(super) fn has_valid_checksum(superblock: &[u8]) -> bool {
    checksum(superblock) == superblock[CHECKSUM_OFFSET..]
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Reads up to eight bytes as a big-endian number.
pub(super) fn big_endian<'a>(bytes: impl IntoIterator<Item = &'a u8>) -> u64 {
    bytes.into_iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Reads up to eight bytes as a little-endian number.
pub(super) fn little_endian(bytes: &[u8]) -> u64 {
    big_endian(bytes.iter().rev())
}

/// Computes the checksum of an ext4 superblock, which is a CRC-32C without the final inversion.
fn checksum(superblock: &[u8]) -> [u8; 4] {
    const CRC32C_POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut crc = u32::MAX;
    for &byte in &superblock[..CHECKSUM_OFFSET] {
        crc ^= u32::from(byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ ((crc & 1) * CRC32C_POLYNOMIAL);
        }
    }
    crc.to_le_bytes()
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
    fn superblock_of_a_new_filesystem_is_parsed_into_the_values_that_mkfs_has_written() {
        for (mkfs, option, fs, sector_size) in [
            ("mkfs.ext4", "-b1024", FileSystem::Ext4, 1024),
            ("mkfs.ext4", "-b4096", FileSystem::Ext4, 4096),
            ("mkfs.xfs", "-ssize=512", FileSystem::Xfs, 512),
            ("mkfs.xfs", "-ssize=4096", FileSystem::Xfs, 4096),
        ] {
            let image = tempfile::NamedTempFile::new().unwrap();
            image.as_file().set_len(300 << 20).unwrap();
            run(Command::new(mkfs).arg(option).arg(image.path())).unwrap();
            let superblock = Superblock::read_from_image(image.path()).unwrap();
            assert_eq!(
                (superblock.fs, superblock.sector_size, superblock.size),
                (fs, sector_size, 300 << 20)
            );
            assert!(!superblock.was_mounted && superblock.needs_recovery != Some(true));
        }
    }

    #[test]
    #[ignore = "needs mkfs.ext4 and resize2fs"]
    fn ext4_is_reported_as_smaller_than_its_disk_exactly_when_resize2fs_can_grow_it() {
        for option in ["-b1024", "-b4096"] {
            let image = tempfile::NamedTempFile::new().unwrap();
            image.as_file().set_len(120 << 20).unwrap();
            run(Command::new("mkfs.ext4").arg(option).arg(image.path())).unwrap();
            let mut sizes_with_tail = 0;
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
                sizes_with_tail += u32::from(after.size + (1 << 18) < size);
            }
            assert!(sizes_with_tail > 0, "{option}: no size has left a tail");
        }
    }

    #[test]
    fn filesystem_detection_finds_data_on_a_disk_even_if_the_first_block_has_only_zeros() {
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
    fn filesystem_detection_is_not_misled_by_magic_bytes_that_remain_from_an_earlier_format() {
        let ext4_magic: (usize, &[u8]) = (1080, b"\x53\xef");
        for (parts, expected) in [
            (vec![], Err("zeros")),
            (vec![(9, &b"x"[..])], Err("unknown data")),
            (vec![ext4_magic, (0, b"LUKS\xba\xbe")], Err("LUKS")),
            (vec![ext4_magic, (512, b"LABELONE")], Err("LVM")),
            (vec![ext4_magic, (450, b"\x83"), (510, b"\x55\xaa")], Err("a partition table")),
            (vec![ext4_magic, (446, b"Boot error"), (510, b"\x55\xaa")], Ok(FileSystem::Ext4)),
            (vec![ext4_magic, (0, b"XFSB")], Ok(FileSystem::Ext4)),
            (vec![ext4_magic, (0, b"XFSB"), (1024, b"XAGI")], Ok(FileSystem::Xfs)),
        ] {
            let mut head = [0; IO_BLOCK_SIZE];
            for (offset, bytes) in parts {
                head[offset..][..bytes.len()].copy_from_slice(bytes);
            }
            assert_eq!(Superblock::parse(&head).map(|superblock| superblock.fs), expected);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parsing_a_superblock_with_random_fields_returns_a_sector_size_from_512_to_4096(seed: u64, is_xfs: bool) {
            let mut head = [0; IO_BLOCK_SIZE];
            fastrand::Rng::with_seed(seed).fill(&mut head);
            let (offset, magic) = if is_xfs { (0, &b"XFSB"[..]) } else { (1080, &b"\x53\xef"[..]) };
            head[offset..][..magic.len()].copy_from_slice(magic);
            let superblock = Superblock::parse(&head).unwrap();
            prop_assert!([512, 1024, 2048, 4096].contains(&superblock.sector_size));
        }
    }
}
