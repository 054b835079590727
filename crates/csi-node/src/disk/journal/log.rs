//! Finds the journal of an ext4 filesystem on its disk, and reads whether and since when it has
//! data.
//!
//! The journal is a hidden file, and the ext4 superblock has a copy of that file's block map. The
//! numbers of ext4 are little-endian, and the numbers in the journal are big-endian. `dumpe2fs` is
//! not used, because it does not show the time of a commit, and a driver's image may lack it.

use std::ops::Range;

use tonic::Status;

use crate::disk::superblock::{big_endian, little_endian};

/// The first bytes of each journal block that is not a copy of a filesystem block.
const JOURNAL_MAGIC: [u8; 4] = [0xc0, 0x3b, 0x39, 0x98];
/// The type of the journal block that completes a transaction.
const COMMIT_TYPE: [u8; 4] = [0, 0, 0, 2];
/// The first bytes of each node of an extent tree.
const EXTENT_MAGIC: [u8; 2] = [0x0a, 0xf3];
/// The length in bytes of the header of such a node, and of each of its entries.
const ENTRY_LENGTH: usize = 12;
const BLOCKS_PER_READ: u64 = 256;

/// A function that reads a byte range of a disk, or returns `None` if the disk ends earlier.
pub(super) type ReadRange<'a> = &'a dyn Fn(Range<u64>) -> Result<Option<Vec<u8>>, Status>;

/// The journal inside an ext4 filesystem.
pub(super) struct JournalLog<'a> {
    blocks: BlockReader<'a>,
    /// The numbers of the journal's blocks on the disk. For ext3, only the first block is listed.
    extents: Vec<Range<u64>>,
    /// The first block of the journal, which describes the others.
    header: Vec<u8>,
}

impl<'a> JournalLog<'a> {
    /// Finds the journal from the 1 KiB of an ext4 superblock. Returns `None` if the journal is on
    /// another disk, or is not where the superblock says.
    pub(super) fn find(superblock: &[u8], read: ReadRange<'a>) -> Result<Option<Self>, Status> {
        let journal_inode = little_endian(&superblock[224..228]);
        if journal_inode == 0 {
            return Ok(None);
        }
        let blocks = BlockReader { read, block_size: 1024 << superblock[24].min(6) };
        let extents = blocks.extents_of(&superblock[268..328])?;
        let Some(first_extent) = extents.first() else { return Ok(None) };
        let header = blocks.read(first_extent.start, 1)?;
        let header = header.filter(|header| header.starts_with(&JOURNAL_MAGIC));
        Ok(header.map(|header| Self { blocks, extents, header }))
    }

    /// Returns whether the journal has begun a transaction since it was last emptied.
    pub(super) fn has_data(&self) -> bool {
        big_endian(&self.header[28..32]) != 0
    }

    /// Returns whether a replay surely applies no transaction from before `time`, in seconds since
    /// the Unix epoch. This may read the whole journal.
    pub(super) fn has_nothing_older_than(&self, time: u64) -> Result<bool, Status> {
        let oldest_transaction = &self.header[24..28];
        let oldest_commit = [&JOURNAL_MAGIC, &COMMIT_TYPE, oldest_transaction].concat();
        let mut unread_blocks = big_endian(&self.header[16..20]);
        let mut has_older_commit = false;
        for extent in &self.extents {
            for start in extent.clone().step_by(BLOCKS_PER_READ as usize) {
                let count = BLOCKS_PER_READ.min(extent.end - start);
                let Some(bytes) = self.blocks.read(start, count)? else { return Ok(false) };
                unread_blocks = unread_blocks.saturating_sub(count);
                let blocks = bytes.chunks(self.blocks.block_size as usize);
                for commit in blocks.filter(|block| block.starts_with(&oldest_commit)) {
                    if big_endian(&commit[48..56]) >= time {
                        return Ok(true);
                    }
                    // The search continues, because an earlier filesystem may have left this block.
                    has_older_commit = true;
                }
            }
        }
        // If the oldest transaction has no commit, a replay applies none.
        Ok(!has_older_commit && unread_blocks == 0)
    }
}

/// Reads a disk in the blocks of its filesystem.
struct BlockReader<'a> {
    read: ReadRange<'a>,
    block_size: u64,
}

impl BlockReader<'_> {
    fn read(&self, first_block: u64, count: u64) -> Result<Option<Vec<u8>>, Status> {
        let offset = |block: u64| block.saturating_mul(self.block_size);
        (self.read)(offset(first_block)..offset(first_block + count))
    }

    /// Returns the blocks of a file from the block map in its inode.
    ///
    /// The list is incomplete for a map without extents, and for a tree of more than two levels.
    /// With blocks of 4 KiB, two levels hold 1,360 extents of up to 128 MiB.
    fn extents_of(&self, block_map: &[u8]) -> Result<Vec<Range<u64>>, Status> {
        if !block_map.starts_with(&EXTENT_MAGIC) {
            let start = little_endian(&block_map[..4]);
            return Ok(vec![Range { start, end: start + 1 }]);
        }
        let mut extents: Vec<_> = entries(block_map, 0).map(parse_extent).collect();
        for index in entries(block_map, 1) {
            if let Some(leaf) = self.read(little_endian(&index[4..10]), 1)? {
                extents.extend(entries(&leaf, 0).map(parse_extent));
            }
        }
        Ok(extents)
    }
}

/// Returns the entries of a node of an extent tree, if the node has `depth` levels below it.
fn entries(node: &[u8], depth: u64) -> impl Iterator<Item = &[u8]> {
    let is_expected = node.starts_with(&EXTENT_MAGIC) && little_endian(&node[6..8]) == depth;
    let count = if is_expected { little_endian(&node[2..4]) } else { 0 };
    let (entries, _) = node.as_chunks::<ENTRY_LENGTH>();
    entries.iter().skip(1).take(count as usize).map(|entry| entry.as_slice())
}

fn parse_extent(entry: &[u8]) -> Range<u64> {
    let start = little_endian(&[&entry[8..12], &entry[6..8]].concat());
    start..start + little_endian(&entry[4..6])
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::process::Command;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::tool::run;

    /// Returns a disk with blocks of 1 KiB. Its journal has the blocks 4 to 303 and 400 to 409, and
    /// starts with transaction 7. Each commit is given as its block, transaction and time.
    fn disk_with_commits(commits: &[(usize, u8, u8)]) -> Vec<u8> {
        let mut disk = vec![0; 500 << 10];
        let mut write = |offset: usize, parts: &[&[u8]]| {
            let bytes = parts.concat();
            disk[offset..][..bytes.len()].copy_from_slice(&bytes);
        };
        write(1024 + 224, &[&[8]]);
        write(1024 + 268, &[&EXTENT_MAGIC, &[1, 0, 4, 0, 1, 0], &[0; 8], &[2]]);
        write(2048, &[&EXTENT_MAGIC, &[2]]);
        write(2048 + 16, &[&300_u32.to_le_bytes(), &[4]]);
        write(2048 + 28, &[&10_u32.to_le_bytes(), &400_u32.to_le_bytes()]);
        let fields = [4, 0, 1024, 310, 1, 7, 1].map(u32::to_be_bytes);
        write(4096, &[&JOURNAL_MAGIC, fields.as_flattened()]);
        for &(block, transaction, time) in commits {
            let number = [0, 0, 0, transaction];
            write(block << 10, &[&JOURNAL_MAGIC, &COMMIT_TYPE, &number, &[0; 43], &[time]]);
        }
        disk
    }

    fn has_nothing_older_than(disk: &[u8], time: u64) -> Option<bool> {
        let read = |range: Range<u64>| {
            Ok(disk.get(range.start as usize..range.end as usize).map(<[u8]>::to_vec))
        };
        let log = JournalLog::find(&disk[1024..2048], &read).unwrap()?;
        Some(log.has_nothing_older_than(time).unwrap())
    }

    #[test]
    fn the_age_of_a_journal_is_that_of_its_oldest_transaction() {
        for (commits, expected) in [
            (&[][..], true),
            (&[(5, 7, 100)], true),
            (&[(5, 7, 99), (6, 8, 100)], false),
            (&[(303, 7, 99)], false),
            (&[(409, 7, 99)], false),
            // An earlier transaction, blocks outside the journal, and an earlier filesystem
            (&[(5, 6, 99)], true),
            (&[(304, 7, 99), (410, 7, 99)], true),
            (&[(5, 7, 1), (400, 7, 100)], true),
        ] {
            let disk = disk_with_commits(commits);
            assert_eq!(has_nothing_older_than(&disk, 100), Some(expected), "{commits:?}");
        }
    }

    #[test]
    fn a_journal_that_is_not_found_completely_never_counts_as_current() {
        for (change, offset, byte, expected) in [
            ("it is on another disk", 1024 + 224, 0, None),
            ("the tree is deeper", 1024 + 274, 2, None),
            ("the leaf is damaged", 2048, 0, None),
            ("the header is damaged", 4096, 0, None),
            ("an extent is missing", 2048 + 2, 1, Some(false)),
            ("an extent is outside the disk", 2048 + 30, 1, Some(false)),
        ] {
            let mut disk = disk_with_commits(&[]);
            disk[offset] = byte;
            assert_eq!(has_nothing_older_than(&disk, 0), expected, "{change}");
        }
    }

    #[test]
    #[ignore = "needs mkfs.ext4 and debugfs"]
    fn the_journal_of_a_new_filesystem_is_empty_and_has_the_blocks_that_debugfs_finds() {
        for options in ["-b1024", "-b4096", "-b65536", "-Obigalloc", "-Jsize=1024", "-text3"] {
            let image = tempfile::NamedTempFile::new().unwrap();
            image.as_file().set_len(4 << 30).unwrap();
            let arguments = ["-F", "-N1000", "-Elazy_journal_init=1", options];
            run(Command::new("mkfs.ext4").args(arguments).arg(image.path())).unwrap();
            let read = |range: Range<u64>| {
                let mut bytes = vec![0; range.clone().count()];
                image.as_file().read_exact_at(&mut bytes, range.start).unwrap();
                Ok(Some(bytes))
            };
            let superblock = read(1024..2048).unwrap().unwrap();
            let log = JournalLog::find(&superblock, &read).unwrap().unwrap();
            assert!(!log.has_data(), "{options}");
            let blocks: Vec<_> = log.extents.iter().cloned().flatten().collect();
            let length = if options == "-text3" { 1 } else { big_endian(&log.header[16..20]) };
            assert_eq!(blocks.len() as u64, length, "{options}");
            let request = format!("-Rbmap <8> {}", length - 1);
            let last_block = run(Command::new("debugfs").arg(request).arg(image.path())).unwrap();
            assert_eq!(blocks.last().unwrap().to_string(), last_block, "{options}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_damaged_block_map_never_makes_an_old_journal_current(
            damage in prop::collection::vec((prop_oneof![1292..1352_usize, 2048..2096_usize], any::<u8>()), 0..6),
        ) {
            let mut disk = disk_with_commits(&[(5, 7, 99)]);
            for (offset, byte) in damage {
                disk[offset] = byte;
            }
            prop_assert_ne!(has_nothing_older_than(&disk, 100), Some(true));
        }
    }
}
