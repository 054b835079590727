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
//! A thick volume can share blocks with an image in another pool. That image also counts while its
//! pool is down, and after the pool has moved to another disk, because the old file may remain.
//!
//! # Limits
//!
//! The ledger is in memory, so separate installations do not see each other's reservations. A pool
//! that has been down since the driver started reserves nothing, so other pools can use up its
//! space. A volume reserves nothing for the blocks that it shares with an image in such a pool, or
//! with a file outside the pools.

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

use self::needs::{Footprint, total_need};
use crate::host_mounts::PinnedPath;
use crate::images::{MIN_SIZE, SIZE_UNIT};
use crate::os_util::read_mounts;

/// The maximum size of a file on ext4, in bytes.
///
/// This is also the maximum size of a thin volume, for which `mkfs` could otherwise take any amount
/// of time and memory.
pub(crate) const MAX_FILE_SIZE: u64 = (16 << 40) - 4096;

/// How long an operation that finds too little free disk space waits for running operations to
/// finish. Those operations may use less space than they have reserved.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The accounting of free and reserved disk space for all filesystems that have a pool. Each
/// filesystem has one [`Ledger`], which all its pools share.
#[derive(Default)]
pub(crate) struct Ledgers {
    by_owner: Mutex<HashMap<SpaceOwner, Weak<Ledger>>>,
    accounts: Arc<PoolAccounts>,
}

/// The interface through which the accounting of a filesystem's free space reads the sizes of one
/// pool's images. The value outlives the pool, so it must not keep a file open.
pub(crate) trait LedgerAccount: Send + Sync {
    /// Returns the size and allocation of each image in the pool. The result must come from memory.
    fn footprints(&self) -> Vec<Footprint>;
}

/// A pool's handle for measuring and reserving the free space of its filesystem.
pub(crate) struct PoolSpace {
    dir: PinnedPath,
    ledger: Arc<Ledger>,
    accounts: Arc<PoolAccounts>,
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
    pub(crate) kept_for_kubelet: u64,
    /// The space that existing thick volumes may still need for their holes and shared blocks.
    pub(crate) needed: u64,
    /// The space that running operations have reserved.
    reserved: u64,
}

/// Disk space that is reserved for one running operation. Dropping the value releases the space.
pub(crate) struct Reservation<'a> {
    space: &'a PoolSpace,
    bytes: u64,
    /// The operation's entry in [`LedgerState::pending`], if it has an entry.
    pending: Option<Footprint>,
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
    state: Mutex<LedgerState>,
    /// The condition variable that wakes waiting operations when reserved space is released.
    released: Condvar,
}

/// The images of all pools on all filesystems, by pool name. A pool that is down keeps its last
/// known images, because running pods may still write to its volumes.
type PoolAccounts = Mutex<HashMap<String, PoolAccount>>;

/// The images of one pool, and the ledger of the filesystem that stores them.
struct PoolAccount {
    images: Arc<dyn LedgerAccount>,
    ledger: Arc<Ledger>,
}

/// The disk space that running operations have reserved on one filesystem.
#[derive(Default)]
struct LedgerState {
    /// A placeholder for each reflink copy and each expansion that is in progress. Both raise the
    /// free space that thick volumes need for overwriting shared blocks.
    pending: Vec<Footprint>,
    /// The total number of bytes that running operations have reserved.
    reserved: u64,
}

impl Ledgers {
    /// Removes the images of a pool from the accounting, when the node no longer has that pool.
    pub(crate) fn remove_account(&self, pool: &str) {
        self.accounts.lock().remove(pool);
    }

    /// Adds a pool to the free-space accounting of its filesystem, and returns the pool's handle
    /// for reserving space. The pool's images count only after [`PoolSpace::set_account`].
    ///
    /// If `kubelet_dir` is on the same filesystem, volumes must leave `keep_free` percent of it
    /// free. The kubelet evicts pods below 15 % free space, but an eviction does not shrink any
    /// volume.
    pub(crate) fn add_pool(
        &self,
        dir: &PinnedPath,
        mount: &Mount,
        kubelet_dir: &Path,
        keep_free: u8,
    ) -> Result<PoolSpace, Status> {
        let owner = SpaceOwner::from_mount(mount);
        let mounts = read_mounts()?;
        let kubelet_dir = kubelet_dir.ancestors().find_map(|dir| dir.canonicalize().ok());
        let kubelet_owner =
            kubelet_dir.and_then(|dir| mounts.above(&dir).map(SpaceOwner::from_mount));
        let keep_free = if kubelet_owner.as_ref() == Some(&owner) { keep_free } else { 0 };
        let ledger = self.get_or_create(owner);
        let accounts = Arc::clone(&self.accounts);
        tracing::info!(%dir, keep_free, "storing volumes");
        Ok(PoolSpace {
            dir: dir.clone(),
            ledger,
            accounts,
            keep_free,
            fs_type: mount.fs_type.clone(),
        })
    }

    /// Returns the shared free-space accounting of a filesystem, and creates it if no pool is using
    /// that filesystem yet.
    fn get_or_create(&self, owner: SpaceOwner) -> Arc<Ledger> {
        let mut ledgers = self.by_owner.lock();
        ledgers.retain(|_, ledger| ledger.strong_count() > 0);
        let ledger = ledgers.get(&owner).and_then(Weak::upgrade).unwrap_or_default();
        ledgers.insert(owner, Arc::downgrade(&ledger));
        ledger
    }
}

impl PoolSpace {
    /// Adds the images of a newly opened pool to the accounting. They replace the images that the
    /// pool had before, also if those were on another filesystem.
    pub(crate) fn set_account(&self, pool: &str, images: Arc<dyn LedgerAccount>) {
        let account = PoolAccount { images, ledger: Arc::clone(&self.ledger) };
        self.accounts.lock().insert(pool.to_owned(), account);
    }

    /// Returns the size and allocation of the images in all pools. The volumes on other filesystems
    /// count as thin, because they need no space on this filesystem.
    pub(crate) fn footprints(&self) -> Vec<Footprint> {
        let mut footprints = Vec::new();
        for account in self.accounts.lock().values() {
            let is_same_filesystem = Arc::ptr_eq(&account.ledger, &self.ledger);
            for image in account.images.footprints() {
                footprints
                    .push(Footprint { is_thick: image.is_thick && is_same_filesystem, ..image });
            }
        }
        footprints
    }

    /// Returns the current free space and reservations of the filesystem, without reading any
    /// image.
    pub(crate) fn free_space(&self) -> Result<FreeSpace, Status> {
        self.free_space_with(&self.ledger.state.lock())
    }

    /// Returns how many bytes an existing volume may allocate to fill the holes in its image: the
    /// filesystem's free space, minus the share that stays free for the kubelet.
    ///
    /// The space that is reserved for existing volumes is not subtracted, because it is reserved
    /// for exactly this purpose.
    pub(crate) fn available_for_holes(&self) -> Result<u64, Status> {
        let free_space = self.measure()?;
        Ok(free_space.free.saturating_sub(free_space.kept_for_kubelet))
    }

    /// Reserves disk space for an operation. Fails with RESOURCE_EXHAUSTED if too little is free.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<Reservation<'_>, Status> {
        self.reserve_with(bytes, None)
    }

    /// Reserves `bytes` of disk space for a reflink copy. `family` is the ID of the group of images
    /// that will share disk blocks with the new image.
    ///
    /// Overwriting a shared block needs a new block. So the function also reserves the space with
    /// which the thick volumes in that group can be overwritten.
    pub(crate) fn reserve_reflink(
        &self,
        bytes: u64,
        family: u64,
    ) -> Result<Reservation<'_>, Status> {
        self.reserve_with(bytes, Some(Footprint { family, ..Footprint::default() }))
    }

    /// Reserves the disk space for adding `bytes` to a thick volume. If the volume may share blocks,
    /// the new bytes count twice, as its other bytes do.
    pub(crate) fn reserve_expansion(
        &self,
        bytes: u64,
        volume: Footprint,
    ) -> Result<Reservation<'_>, Status> {
        let added = Footprint { size: bytes, allocated: bytes, ..volume };
        self.reserve_with(bytes, Some(added))
    }

    /// Reserves `bytes` of disk space, and the space by which the placeholder `pending` raises the
    /// needs of thick volumes.
    fn reserve_with(
        &self,
        bytes: u64,
        pending: Option<Footprint>,
    ) -> Result<Reservation<'_>, Status> {
        if pending.is_some() {
            // Pods may have used up the space that an earlier copy has reserved.
            self.sync_free_space();
        }
        let bytes = bytes.max(1);
        let deadline = Instant::now() + RESERVATION_TIMEOUT;
        let mut state = self.ledger.state.lock();
        loop {
            let free_space = self.free_space_with(&state)?;
            let added_need = pending.map_or(0, |pending| self.need_added_by(pending, &state));
            let total = bytes.saturating_add(added_need);
            if total <= free_space.available() {
                state.pending.extend(pending);
                state.reserved += bytes;
                return Ok(Reservation { space: self, bytes, pending });
            }
            // The bytes that a running operation has just allocated count twice until it ends.
            let may_fit_later = total <= FreeSpace { reserved: 0, ..free_space }.available();
            if !may_fit_later || self.ledger.released.wait_until(&mut state, deadline).timed_out() {
                return Err(self.no_space_error(total, free_space));
            }
        }
    }

    /// Returns whether two pools are on the same filesystem, and that filesystem may support
    /// reflinks.
    pub(crate) fn may_share_blocks_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.ledger, &other.ledger) && may_have_reflinks(&self.fs_type)
    }

    /// Returns the maximum size of an image file on the pool's filesystem.
    pub(crate) fn max_file_size(&self) -> u64 {
        if self.fs_type == "ext4" { MAX_FILE_SIZE } else { u64::MAX }
    }

    /// Syncs a Btrfs filesystem, which otherwise reports outdated free space. Does nothing on other
    /// filesystems.
    pub(crate) fn sync_free_space(&self) {
        if self.reports_free_space_late() {
            _ = syncfs(self.dir.handle());
        }
    }

    pub(crate) fn is_read_only(&self) -> Result<bool, Status> {
        let stat = fstatvfs(self.dir.handle()).at(self.dir.display_path())?;
        Ok(stat.f_flag.contains(StatVfsMountFlags::RDONLY))
    }

    /// Returns whether the filesystem reports changes of its free space only after its next sync,
    /// as Btrfs does.
    fn reports_free_space_late(&self) -> bool {
        self.fs_type == "btrfs"
    }

    /// Returns the free space of the filesystem, together with the space that is reserved for
    /// existing volumes and running operations. `state` is the locked accounting of that
    /// filesystem.
    fn free_space_with(&self, state: &LedgerState) -> Result<FreeSpace, Status> {
        // The needs are read before the free space. A pod's write lowers the free space before the
        // index lowers the need, so this order errs on the safe side.
        let needed = total_need(&self.footprints_with(state));
        Ok(FreeSpace { needed, reserved: state.reserved, ..self.measure()? })
    }

    /// Returns the size and allocation of all images, and the placeholders of running operations.
    fn footprints_with(&self, state: &LedgerState) -> Vec<Footprint> {
        let mut footprints = self.footprints();
        footprints.extend(&state.pending);
        footprints
    }

    /// Returns how much more free space, in bytes, the thick volumes need after the reflink copy or
    /// expansion that `pending` describes.
    fn need_added_by(&self, pending: Footprint, state: &LedgerState) -> u64 {
        let mut footprints = self.footprints_with(state);
        let need_before = total_need(&footprints);
        footprints.push(pending);
        total_need(&footprints) - need_before
    }

    /// Returns the size and free space that the kernel reports for the filesystem. The amounts that
    /// are reserved for volumes and running operations are 0 in the result.
    fn measure(&self) -> Result<FreeSpace, Status> {
        let stat = fstatvfs(self.dir.handle()).at(self.dir.display_path())?;
        let to_bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        let kept_blocks = stat.f_blocks.saturating_mul(self.keep_free.into()).div_ceil(100);
        Ok(FreeSpace {
            size: to_bytes(stat.f_blocks),
            free: to_bytes(stat.f_bavail),
            kept_for_kubelet: to_bytes(kept_blocks),
            needed: 0,
            reserved: 0,
        })
    }

    /// Returns a RESOURCE_EXHAUSTED error that explains why less space is available than `df`
    /// shows.
    fn no_space_error(&self, bytes: u64, free_space: FreeSpace) -> Status {
        let for_kubelet = format!("for the kubelet (keepFree is {} %)", self.keep_free);
        let deductions = [
            (free_space.kept_for_kubelet, &*for_kubelet),
            (
                free_space.needed,
                "for overwriting thick volumes that have snapshots, clones or holes",
            ),
            (free_space.reserved, "for running operations"),
            (free_space.metadata_margin(), "for metadata"),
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
    /// Returns the size in bytes of the largest new volume that fits in the free space, or 0 if not
    /// even a volume of the minimum size fits.
    pub(crate) fn capacity(&self) -> u64 {
        let size = self.available() / SIZE_UNIT * SIZE_UNIT;
        if size >= MIN_SIZE { size } else { 0 }
    }

    /// Returns the number of free bytes that new volumes may use.
    fn available(&self) -> u64 {
        self.free.saturating_sub(self.unavailable())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.free < self.full_threshold()
    }

    /// Returns the number of free bytes below which the filesystem counts as full. Filesystems
    /// refuse writes before the last block is used.
    fn full_threshold(&self) -> u64 {
        (self.size / 100).min(16 << 20)
    }

    /// Returns the number of bytes that stay free for extent trees and metadata files.
    fn metadata_margin(&self) -> u64 {
        self.full_threshold() + (1 << 20) + self.size / 4096
    }

    /// Returns the number of free bytes that new volumes must not use.
    fn unavailable(&self) -> u64 {
        self.metadata_margin()
            .saturating_add(self.kept_for_kubelet)
            .saturating_add(self.needed)
            .saturating_add(self.reserved)
    }
}

impl Reservation<'_> {
    /// Increases the reserved disk space to at least `bytes`, or fails with RESOURCE_EXHAUSTED.
    ///
    /// The function does not wait for other operations to release space, because the filesystem of
    /// a pod may be frozen during this call.
    pub(crate) fn raise_to(&mut self, bytes: u64) -> Result<(), Status> {
        let additional = bytes.saturating_sub(self.bytes);
        if additional == 0 {
            return Ok(());
        }
        let mut state = self.space.ledger.state.lock();
        let free_space = self.space.free_space_with(&state)?;
        if additional > free_space.available() {
            return Err(self.space.no_space_error(additional, free_space));
        }
        state.reserved += additional;
        self.bytes += additional;
        Ok(())
    }

    /// Returns whether the filesystem still has enough free space for everything that is reserved,
    /// both for running operations and for existing thick volumes.
    pub(crate) fn is_covered(&self) -> Result<bool, Status> {
        self.space.sync_free_space();
        let free_space = self.space.free_space()?;
        Ok(free_space.unavailable() <= free_space.free)
    }

    /// Reduces the reservation by bytes that the operation has now allocated on the disk.
    ///
    /// On Btrfs, the reservation stays, because the kernel still reports these bytes as free.
    pub(crate) fn mark_allocated(&mut self, bytes: u64) {
        if !self.space.reports_free_space_late() {
            self.release(bytes.min(self.bytes));
        }
    }

    /// Releases `bytes` of the reserved disk space, and wakes the operations that wait for space.
    fn release(&mut self, bytes: u64) {
        self.bytes -= bytes;
        self.space.ledger.state.lock().reserved -= bytes;
        self.space.ledger.released.notify_all();
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.space.sync_free_space();
        let mut state = self.space.ledger.state.lock();
        if let Some(pending) = self.pending
            && let Some(position) = state.pending.iter().position(|other| *other == pending)
        {
            state.pending.swap_remove(position);
        }
        drop(state);
        self.release(self.bytes);
    }
}

impl SpaceOwner {
    fn from_mount(mount: &Mount) -> Self {
        let source = mount.source.to_string_lossy();
        match (&*mount.fs_type, source.split('/').next()) {
            ("zfs", Some(zpool)) => Self::Zpool(zpool.to_owned()),
            _ => Self::Device(mount.device),
        }
    }
}

/// Returns whether a type of filesystem may support reflinks. The result is false only for ext4 and
/// tmpfs.
pub(crate) fn may_have_reflinks(fs_type: &str) -> bool {
    !matches!(fs_type, "ext4" | "tmpfs")
}

#[cfg(test)]
mod tests {
    use csi_identity::Mounts;

    use super::*;

    #[test]
    fn space_accounting_treats_datasets_of_one_zpool_or_subvolumes_of_one_btrfs_as_a_single_disk() {
        let mounts = Mounts::parse(
            b"1 0 0:30 / / rw - zfs rpool/ROOT rw\n2 1 0:31 / /a rw - zfs rpool/data rw\n\
              3 1 0:32 / /b rw - zfs tank rw\n\
              4 1 0:40 /@a /c rw - btrfs /dev/sda rw\n5 1 0:40 /@b /d rw - btrfs /dev/sda rw",
        );
        let owners = Vec::from_iter(mounts.iter().map(SpaceOwner::from_mount));
        let shares_with_next = Vec::from_iter(owners.windows(2).map(|pair| pair[0] == pair[1]));
        assert_eq!(shares_with_next, [true, false, false, true]);
    }
}
