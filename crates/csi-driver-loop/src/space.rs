//! Accounts for the free space of each filesystem, so that a thick volume can always be written.
//!
//! All pools on one filesystem share one [`Ledger`]. The space for new volumes is the free space
//! that the kernel reports, minus:
//!
//! - the share that stays free for the kubelet;
//! - a margin for filesystem metadata;
//! - the *needs* of existing thick volumes, for their holes and shared blocks (see `needs.rs`);
//! - the *reservations* of running operations.
//!
//! # Safety rule
//!
//! Each byte that the driver has promised is counted at least once at all times. An operation takes
//! a [`Reservation`] before it allocates. It keeps the reservation until the kernel reports less
//! free space, or until the pool's index includes the new need. A byte may briefly count twice, so
//! an operation that does not fit waits for running operations before it fails.
//!
//! # Limits
//!
//! The ledger is in memory, so separate installations do not see each other's reservations. A pool
//! that has been down since the driver started reserves nothing, so other pools can use up its
//! space.

pub(crate) mod needs;

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use csi_identity::Mount;
use csi_node::At;
use parking_lot::{Condvar, Mutex};
use rustix::fs::{StatVfsMountFlags, fstatvfs, syncfs};
use tonic::Status;

use self::needs::{Footprint, needed};
use crate::host_mounts::PinnedPath;
use crate::images::{MIN_SIZE, SIZE_UNIT};
use crate::os_util::mounts;

/// The maximum size of a file on ext4, in bytes.
///
/// This is also the maximum size of a thin volume, for which `mkfs` could otherwise take any amount
/// of time and memory.
pub(crate) const MAX_FILE_SIZE: u64 = (16 << 40) - 4096;

/// How long a new reservation waits for running operations to release their reserved space. Running
/// operations may need less space than they have reserved.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The free-space ledgers of all filesystems that have a pool, one ledger for each filesystem.
#[derive(Default)]
pub(crate) struct Ledgers(Mutex<HashMap<SpaceOwner, Weak<Ledger>>>);

/// The interface through which a free-space ledger reads the sizes of one pool's images.
pub(crate) trait LedgerAccount: Send + Sync {
    /// Returns the size and allocation of each image in the pool. The result must come from memory.
    fn footprints(&self) -> Vec<Footprint>;
}

/// A pool's handle for measuring and reserving the free space of its filesystem.
pub(crate) struct PoolSpace {
    dir: PinnedPath,
    ledger: Arc<Ledger>,
    /// The percentage of the filesystem that volumes must leave free for the kubelet.
    keep_free: u8,
    fs_type: String,
}

/// The size and free space of a filesystem, and the parts of the free space that new volumes must
/// not use. All values are in bytes.
#[derive(Clone, Copy)]
pub(crate) struct FreeSpace {
    /// The size of the filesystem, as `df` shows it.
    pub(crate) size: u64,
    /// The available space of the filesystem, as `df` shows it.
    pub(crate) free: u64,
    /// The share that stays free for the kubelet.
    pub(crate) kept: u64,
    /// The space that existing thick volumes may still need for their holes and shared blocks.
    pub(crate) needed: u64,
    /// The space that running operations have reserved.
    reserved: u64,
}

/// Disk space that is reserved for one running operation. Dropping the value releases the space.
pub(crate) struct Reservation<'a> {
    space: &'a PoolSpace,
    bytes: u64,
    /// The family of images whose blocks the new image will share, if the operation makes a
    /// reflink.
    family: Option<u64>,
}

/// The storage whose free space several pools share: a filesystem, or the zpool of a ZFS dataset.
#[derive(Clone, PartialEq, Eq, Hash)]
enum SpaceOwner {
    Device(u64),
    Zpool(String),
}

/// The accounting of one filesystem's free space, which all pools on that filesystem share.
#[derive(Default)]
struct Ledger {
    books: Mutex<LedgerState>,
    /// The condition variable that wakes waiting operations when reserved space is released.
    released: Condvar,
    /// The last needs of the pools that are down. Their pods may still write.
    absent: Mutex<HashMap<String, u64>>,
}

/// The open pools and the current space reservations on one filesystem.
#[derive(Default)]
struct LedgerState {
    pools: Vec<Weak<dyn LedgerAccount>>,
    /// The family of each reflink copy that is being made.
    new_members: Vec<u64>,
    /// The total number of bytes that running operations have reserved.
    reserved: u64,
}

impl Ledgers {
    /// Ends [`PoolSpace::leave`], on whichever file system the pool was.
    pub(crate) fn end_absence(&self, pool: &str) {
        let ledgers = Vec::from_iter(self.0.lock().values().filter_map(Weak::upgrade));
        ledgers.iter().for_each(|ledger| _ = ledger.absent.lock().remove(pool));
    }

    /// Adds a pool to the ledger of its file system, for as long as its account exists.
    ///
    /// A share stays free if the kubelet uses the file system too: below 15 % it evicts pods, and that
    /// frees nothing of the volumes.
    pub(crate) fn join(
        &self,
        dir: &PinnedPath,
        mount: &Mount,
        account: Weak<dyn LedgerAccount>,
        kubelet_dir: &Path,
        keep_free: u8,
    ) -> Result<PoolSpace, Status> {
        let (owner, mounts) = (SpaceOwner::of(mount), mounts()?);
        let kubelet_dir = kubelet_dir.ancestors().find_map(|dir| dir.canonicalize().ok());
        let kubelets = kubelet_dir.and_then(|dir| mounts.above(&dir).map(SpaceOwner::of));
        let is_kubelets = kubelets.as_ref() == Some(&owner);
        let ledger = {
            let mut ledgers = self.0.lock();
            ledgers.retain(|_, ledger| ledger.strong_count() > 0);
            let ledger = ledgers.get(&owner).and_then(Weak::upgrade).unwrap_or_default();
            ledgers.insert(owner, Arc::downgrade(&ledger));
            ledger
        };
        let mut books = ledger.books.lock();
        books.pools.retain(|pool| pool.strong_count() > 0);
        books.pools.push(account);
        drop(books);
        let (keep_free, fs_type) = (if is_kubelets { keep_free } else { 0 }, mount.fs_type.clone());
        tracing::info!(%dir, keep_free, "storing volumes");
        Ok(PoolSpace { dir: dir.clone(), ledger, keep_free, fs_type })
    }
}

impl PoolSpace {
    /// Keeps the needs of a pool in the ledger while the pool is down.
    pub(crate) fn leave(&self, pool: &str, needed: u64) {
        self.ledger.absent.lock().insert(pool.to_owned(), needed);
    }

    /// Returns the current free space and reservations of the filesystem, without reading any
    /// image.
    pub(crate) fn free_space(&self) -> Result<FreeSpace, Status> {
        self.free_space_with(&self.ledger.books.lock())
    }

    /// Bytes that an existing volume may take to fill its holes. The ledger counts those already.
    pub(crate) fn spare(&self) -> Result<u64, Status> {
        self.measure().map(|free_space| free_space.free.saturating_sub(free_space.kept))
    }

    /// Reserves disk space for an operation. Fails with RESOURCE_EXHAUSTED if too little is free.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<Reservation<'_>, Status> {
        self.reserve_in_family(bytes, None)
    }

    /// Reserves disk space for a new image that will share blocks with a family of existing images.
    ///
    /// In addition to `bytes`, the reservation covers the space that the family's thick volumes
    /// need as soon as their blocks are shared.
    pub(crate) fn reserve_in_family(
        &self,
        bytes: u64,
        family: Option<u64>,
    ) -> Result<Reservation<'_>, Status> {
        if family.is_some() {
            // Pods may have used up the space that an earlier copy has reserved.
            self.settle();
        }
        let bytes = bytes.max(1);
        let (deadline, mut books) =
            (Instant::now() + RESERVATION_TIMEOUT, self.ledger.books.lock());
        loop {
            let free_space = self.free_space_with(&books)?;
            let total =
                bytes.saturating_add(family.map_or(0, |family| books.cost_of_member(family)));
            if total <= free_space.available() {
                books.new_members.extend(family);
                books.reserved += bytes;
                return Ok(Reservation { space: self, bytes, family });
            }
            // What a running operation has just allocated counts twice until it ends.
            let may_fit = total <= FreeSpace { reserved: 0, ..free_space }.available();
            if !may_fit || self.ledger.released.wait_until(&mut books, deadline).timed_out() {
                return Err(self.too_little(total, free_space));
            }
        }
    }

    /// Whether an image here may be able to share the blocks of an image there.
    pub(crate) fn may_share_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.ledger, &other.ledger) && may_have_reflinks(&self.fs_type)
    }

    pub(crate) fn largest_file(&self) -> u64 {
        if self.fs_type == "ext4" { MAX_FILE_SIZE } else { u64::MAX }
    }

    /// Makes the free space that the kernel reports exact. Btrfs updates it only with a commit.
    pub(crate) fn settle(&self) {
        if self.reports_late() {
            _ = syncfs(self.dir.dir());
        }
    }

    pub(crate) fn is_read_only(&self) -> Result<bool, Status> {
        let disk = fstatvfs(self.dir.dir()).at(self.dir.display_path())?;
        Ok(disk.f_flag.contains(StatVfsMountFlags::RDONLY))
    }

    fn reports_late(&self) -> bool {
        self.fs_type == "btrfs"
    }

    /// The needs come first. A pod's write lowers the free space before the index lowers the need,
    /// so the result errs on the safe side.
    fn free_space_with(&self, books: &LedgerState) -> Result<FreeSpace, Status> {
        let absent = self.ledger.absent.lock().values().sum();
        let needed = needed(&books.footprints()).saturating_add(absent);
        Ok(FreeSpace { needed, reserved: books.reserved, ..self.measure()? })
    }

    /// Returns the size and free space that the kernel reports, without any needs or reservations.
    fn measure(&self) -> Result<FreeSpace, Status> {
        let disk = fstatvfs(self.dir.dir()).at(self.dir.display_path())?;
        let kept = disk.f_blocks.saturating_mul(self.keep_free.into()).div_ceil(100);
        let [size, free, kept] =
            [disk.f_blocks, disk.f_bavail, kept].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        Ok(FreeSpace { size, free, kept, needed: 0, reserved: 0 })
    }

    /// Returns a refusal that explains how the available space differs from `df`.
    fn too_little(&self, bytes: u64, free_space: FreeSpace) -> Status {
        let for_kubelet = format!("for the kubelet (keepFree is {} %)", self.keep_free);
        let deductions = [
            (free_space.kept, &*for_kubelet),
            (
                free_space.needed,
                "for overwriting thick volumes that have snapshots, clones or holes",
            ),
            (free_space.reserved, "for running operations"),
            (free_space.margin(), "for metadata"),
        ];
        let deductions = deductions.into_iter().filter(|(bytes, _)| *bytes > 0);
        let deductions: Vec<_> =
            deductions.map(|(bytes, purpose)| format!("{} MiB {purpose}", bytes >> 20)).collect();
        Status::resource_exhausted(format!(
            "{bytes} bytes are needed, but only {} are free for new volumes in {}: df shows {} MiB as \
             available, but the driver reserves {}",
            free_space.available(),
            self.dir,
            free_space.free >> 20,
            deductions.join(", ")
        ))
    }
}

impl FreeSpace {
    /// Returns the size of the largest new volume that fits, or 0 if not even the smallest fits.
    pub(crate) fn capacity(&self) -> u64 {
        Some(self.available() / SIZE_UNIT * SIZE_UNIT).filter(|size| *size >= MIN_SIZE).unwrap_or(0)
    }

    /// Returns the number of free bytes that new volumes may use.
    fn available(&self) -> u64 {
        self.free.saturating_sub(self.taken())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.free < self.last_blocks()
    }

    /// File systems refuse writes before the last block is gone.
    fn last_blocks(&self) -> u64 {
        (self.size / 100).min(16 << 20)
    }

    /// The bytes that stay free for extent trees and metadata files.
    fn margin(&self) -> u64 {
        self.last_blocks() + (1 << 20) + self.size / 4096
    }

    /// The part of the free space that new volumes do not get.
    fn taken(&self) -> u64 {
        [self.kept, self.needed, self.reserved].into_iter().fold(self.margin(), u64::saturating_add)
    }
}

impl Reservation<'_> {
    /// Increases the reservation to at least `bytes`, or fails with RESOURCE_EXHAUSTED.
    ///
    /// The function does not wait for other operations, because a pod's filesystem may be frozen.
    pub(crate) fn raise_to(&mut self, bytes: u64) -> Result<(), Status> {
        let more = bytes.saturating_sub(self.bytes);
        if more > 0 {
            let mut books = self.space.ledger.books.lock();
            let free_space = self.space.free_space_with(&books)?;
            if more > free_space.available() {
                return Err(self.space.too_little(more, free_space));
            }
            books.reserved += more;
            self.bytes += more;
        }
        Ok(())
    }

    /// Returns whether the free space still covers all reservations and the needs of all volumes.
    pub(crate) fn is_covered(&self) -> Result<bool, Status> {
        self.space.settle();
        self.space.free_space().map(|free_space| free_space.taken() <= free_space.free)
    }

    /// Ends the reservation for bytes that the file system has allocated.
    pub(crate) fn spend(&mut self, bytes: u64) {
        if !self.space.reports_late() {
            self.release(bytes.min(self.bytes));
        }
    }

    /// Returns reserved bytes to the ledger, and wakes the operations that wait for space.
    fn release(&mut self, bytes: u64) {
        self.bytes -= bytes;
        self.space.ledger.books.lock().reserved -= bytes;
        self.space.ledger.released.notify_all();
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.space.settle();
        let mut books = self.space.ledger.books.lock();
        if let Some(own) = books.new_members.iter().position(|family| Some(*family) == self.family)
        {
            books.new_members.swap_remove(own);
        }
        drop(books);
        self.release(self.bytes);
    }
}

impl LedgerState {
    /// Returns the size and allocation of all images on the filesystem, with an empty placeholder
    /// for each reflink copy that is in progress.
    fn footprints(&self) -> Vec<Footprint> {
        let existing =
            self.pools.iter().filter_map(Weak::upgrade).flat_map(|pool| pool.footprints());
        let new =
            self.new_members.iter().map(|&family| Footprint { family, ..Footprint::default() });
        existing.chain(new).collect()
    }

    fn cost_of_member(&self, family: u64) -> u64 {
        let mut images = self.footprints();
        let before = needed(&images);
        images.push(Footprint { family, ..Footprint::default() });
        needed(&images) - before
    }
}

impl SpaceOwner {
    fn of(mount: &Mount) -> Self {
        let source = mount.source.to_string_lossy();
        match (&*mount.fs_type, source.split('/').next()) {
            ("zfs", Some(zpool)) => Self::Zpool(zpool.to_owned()),
            _ => Self::Device(mount.device),
        }
    }
}

/// Returns whether a type of filesystem may support reflinks. An unknown type counts as "yes".
pub(crate) fn may_have_reflinks(fs_type: &str) -> bool {
    !matches!(fs_type, "ext4" | "tmpfs")
}

#[cfg(test)]
mod tests {
    use csi_identity::Mounts;

    use super::*;

    #[test]
    fn datasets_of_one_zpool_and_subvolumes_of_one_btrfs_share_their_free_space() {
        let mounts = Mounts::parse(
            b"1 0 0:30 / / rw - zfs rpool/ROOT rw\n2 1 0:31 / /a rw - zfs rpool/data rw\n\
              3 1 0:32 / /b rw - zfs tank rw\n\
              4 1 0:40 /@a /c rw - btrfs /dev/sda rw\n5 1 0:40 /@b /d rw - btrfs /dev/sda rw",
        );
        let owners = Vec::from_iter(mounts.iter().map(SpaceOwner::of));
        let same = Vec::from_iter(owners.windows(2).map(|pair| pair[0] == pair[1]));
        assert_eq!(same, [true, false, false, true]);
    }
}
