//! Which file system a disk has, from its first 4 KiB.
//!
//! `blkid` also looks where the files of pods are, and takes a read error for an empty disk.

use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use tonic::Status;

use crate::device::{BLOCK, Device};
use crate::error::At;
use crate::file_system::FileSystem;

/// Returns the largest sector size, up to 4096, with which the ext4 or XFS in an image file mounts.
///
/// A driver needs it to make a device of the image. Other content is a FAILED_PRECONDITION.
pub fn sector_size(image: &Path) -> Result<u32, Status> {
    let mut head = [0; BLOCK];
    File::open(image).and_then(|mut file| file.read_exact(&mut head)).at(image)?;
    Ok(Superblock::parse(&head).map_err(|found| unexpected(image.display(), found))?.sector_size)
}

#[derive(Debug, PartialEq)]
pub(crate) struct Superblock {
    pub(crate) fs: FileSystem,
    sector_size: u32,
    /// Whether it has changed since `mkfs`. XFS writes this down late, so false proves nothing.
    pub(crate) was_mounted: bool,
}

impl Superblock {
    pub(crate) fn read(device: &Device) -> Result<Self, Status> {
        Self::parse(&device.read(0, BLOCK)?).map_err(|found| unexpected(device, found))
    }

    /// Takes the first [`BLOCK`] of a disk. The error says what is there instead.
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
        let found = Self::ext4(&head[1024..]).or_else(|| Self::xfs(head));
        found.ok_or(if is_zero(head) { "zeros" } else { "unknown data" })
    }

    /// Also ext2 and ext3, which the kernel's ext4 mounts.
    fn ext4(block: &[u8]) -> Option<Self> {
        let (block_shift, mount_time, magic) = (block[24], &block[44..48], &block[56..58]);
        // An XFS with small sectors has inode numbers here, which pods can influence.
        let is_ext4 = magic == [0x53, 0xef] && !block.starts_with(b"XAG");
        is_ext4.then(|| Self {
            fs: FileSystem::Ext4,
            sector_size: 1024 << block_shift.min(2),
            was_mounted: !is_zero(mount_time),
        })
    }

    fn xfs(block: &[u8]) -> Option<Self> {
        let (sector_shift, log_sequence) = (block[121], &block[240..248]);
        block.starts_with(b"XFSB").then(|| Self {
            fs: FileSystem::Xfs,
            sector_size: 1 << sector_shift.clamp(9, 12),
            was_mounted: !is_zero(log_sequence),
        })
    }
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// A GPT starts with such a table too. A boot loader has the same signature, but no valid entries.
fn has_partitions(head: &[u8]) -> bool {
    let entries = || head[446..510].chunks(16);
    head[510..512] == [0x55, 0xaa]
        && entries().all(|entry| matches!(entry[0], 0 | 0x80))
        && entries().any(|entry| entry[4] != 0)
}

fn unexpected(disk: impl Display, found: &str) -> Status {
    Status::failed_precondition(format!(
        "{disk}: expected ext4 or xfs, got {found}; not formatting it, because it may have data"
    ))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::tool::run;

    #[test]
    fn what_mkfs_makes_is_recognised() {
        for (mkfs, option, fs, sector_size) in [
            ("mkfs.ext4", "-b1024", FileSystem::Ext4, 1024),
            ("mkfs.ext4", "-b4096", FileSystem::Ext4, 4096),
            ("mkfs.xfs", "-ssize=512", FileSystem::Xfs, 512),
            ("mkfs.xfs", "-ssize=4096", FileSystem::Xfs, 4096),
        ] {
            let mut image = tempfile::NamedTempFile::new().unwrap();
            image.as_file().set_len(300 << 20).unwrap();
            run(Command::new(mkfs).arg(option).arg(image.path())).unwrap();
            let mut head = [0; BLOCK];
            image.read_exact(&mut head).unwrap();
            let expected = Superblock { fs, sector_size, was_mounted: false };
            assert_eq!(Superblock::parse(&head), Ok(expected));
        }
    }

    #[test]
    fn leftovers_do_not_mislead() {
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
            let mut head = [0; BLOCK];
            for (offset, bytes) in parts {
                head[offset..][..bytes.len()].copy_from_slice(bytes);
            }
            assert_eq!(Superblock::parse(&head).map(|found| found.fs), expected);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_damaged_superblock_has_a_valid_sector_size(seed: u64, is_xfs: bool) {
            let mut head = [0; BLOCK];
            fastrand::Rng::with_seed(seed).fill(&mut head);
            let (offset, magic) = if is_xfs { (0, &b"XFSB"[..]) } else { (1080, &b"\x53\xef"[..]) };
            head[offset..][..magic.len()].copy_from_slice(magic);
            let found = Superblock::parse(&head).unwrap();
            prop_assert!([512, 1024, 2048, 4096].contains(&found.sector_size));
        }
    }
}
