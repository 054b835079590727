//! Holds all pools of the node, finds the pool that has an image, and chooses the pool for a new
//! image.
//!
//! A pool is *open* while CSI calls can use it, and *closed* otherwise. A *disk record* is the
//! description of a disk that the node saves next to the driver's socket, including the list of the
//! disk's images. A disk is *absent* if it has a record, but no open pool uses it.
//!
//! The ID of an image says which disk should have the image. But operators rename pools and move
//! files, so a search also checks the other pools, and the node's records of disks that are absent.
//! A search has one of three results:
//!
//! - **Found:** exactly one pool has the image, and no other disk is known to have newer data.
//! - **Gone:** no disk that could have the image has it. DeleteVolume then succeeds.
//! - **Unknown:** the call fails with UNAVAILABLE, and Kubernetes retries.
//!
//! # Safety rules
//!
//! - An image never counts as gone while a disk that may have it cannot be checked. `lookup.rs`
//!   makes this decision.
//! - A call waits without a timeout only for the pool that should have the image. A disk that hangs
//!   therefore does not stop the other pools.

mod lookup;

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use csi_identity::{Fault, run_with_timeout};
use tonic::{Code, Status};

use self::lookup::{
    AbsentDisk, ExpectedPool, ImageCopy, LookupOutcome, RemovedImage, SearchResults,
};
use crate::disk_check::probe::check_disk_is_readable;
use crate::disk_check::records::{DiskRecord, FaultyPools, KnownDisk};
use crate::image_id::{DEFAULT_POOL, ImageId};
use crate::images::{Image, ImageKind, SizeAndTime, check_name};
use crate::open_pool::{FoundImage, OpenPool, PoolContext};
use crate::os_util::to_absolute;
use crate::pool::coordinator::PoolCoordinator;
use crate::pool::{Pool, PoolHealth, PoolState, PoolStatus};
use crate::pool_setting::PoolSetting;

/// How long a CSI call waits when it searches for an image in another pool than the one that the
/// image's ID points to. The timeout keeps a hanging disk from blocking the volumes of other pools.
const OTHER_POOL_TIMEOUT: Duration = Duration::from_secs(3);

/// All pools of the node. Clones of this value share the same pools.
#[derive(Clone)]
pub(crate) struct PoolSet {
    /// The configured pools. The default pool is the first.
    pools: Arc<[Arc<Pool>]>,
    context: Arc<PoolContext>,
    coordinator: Arc<PoolCoordinator>,
}

/// The pool that is responsible for an image, and the name of the image in that pool. The image's
/// files may be damaged or missing.
pub(crate) struct ImageLocation<'a> {
    pub(crate) pool: Arc<OpenPool>,
    pub(crate) name: &'a str,
}

/// The result of looking up an image name in one pool.
enum PoolLookup {
    /// The pool has the image, and both the image file and its metadata file are readable.
    Complete(Box<Image>),
    /// The pool has the image, but the image file or its metadata file is missing or damaged. The
    /// value is the error for CSI calls that need an intact image.
    Damaged(Status),
    NotFound,
    /// The pool has failed, hangs, or has just lost its disk.
    Unavailable(Status),
}

impl PoolSet {
    /// Validates the configured pools, and starts one thread for each pool.
    pub(crate) fn start(
        default_dir: PathBuf,
        mut settings: Vec<PoolSetting>,
        context: PoolContext,
    ) -> anyhow::Result<Self> {
        let default = PoolSetting { name: DEFAULT_POOL.to_owned(), dir: to_absolute(default_dir) };
        settings.insert(0, default);
        check_no_duplicates(&settings, &context)?;
        let dirs = Vec::from_iter(settings.iter().map(|setting| &*setting.dir));
        context.records.migrate_and_prune(&context.node, &dirs);
        let context = Arc::new(context);
        let names = settings.iter().map(|setting| &*setting.name);
        let coordinator = Arc::new(PoolCoordinator::new(names));
        let mut pools = Vec::new();
        for setting in settings {
            pools.push(Pool::start(setting, &context, &coordinator)?);
        }
        Ok(Self { pools: pools.into(), context, coordinator })
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Pool> {
        self.pools.iter().map(|pool| &**pool)
    }

    pub(crate) fn default_pool(&self) -> &Pool {
        &self.pools[0]
    }

    fn has_single_pool(&self) -> bool {
        self.pools.len() == 1
    }

    /// Returns the pools that CSI calls can use now, including full and read-only pools.
    pub(crate) fn open_pools(&self) -> impl Iterator<Item = Arc<OpenPool>> {
        self.all().filter_map(|pool| pool.open_pool().ok())
    }

    /// Returns the pool with the given name if it accepts new volumes now, or a message that
    /// explains why it does not.
    pub(crate) fn pool_for_new_volume(&self, name: &str) -> Result<Arc<OpenPool>, String> {
        let Some(pool) = self.all().find(|pool| pool.name == name) else {
            let names = Vec::from_iter(self.all().map(|pool| &*pool.name)).join(", ");
            return Err(format!("unknown pool {name:?}; expected one of {names}"));
        };
        self.wait_for_ledgers();
        let is_usable =
            pool.writable_pool().is_ok_and(|open_pool| open_pool.is_still_valid().unwrap_or(false));
        if !is_usable {
            self.poll_now();
        }
        let open_pool = pool.writable_pool()?;
        open_pool.check_filesystem_is_allowed()?;
        Ok(open_pool)
    }

    /// Waits briefly until all pools on a newly mounted disk are ready for use. Before that, the
    /// driver does not know how much of the disk's free space the volumes of these pools still
    /// need.
    pub(crate) fn wait_for_ledgers(&self) {
        self.coordinator.wait_for_requested_polls();
    }

    /// Returns whether a pool that is not usable now may contain images whose names the driver does
    /// not know.
    ///
    /// This is true while the pool is starting or another driver process has locked it. It is also
    /// true if the pool's disk is missing and its record has no list of images.
    pub(crate) fn may_have_unlisted_images(&self, pool_name: &str) -> bool {
        let is_opening = self.all().any(|pool| {
            pool.name == pool_name
                && matches!(pool.health().state, PoolState::Starting | PoolState::Busy)
        });
        if is_opening {
            return true;
        }
        let absent_disks = self.absent_disks(&Vec::from_iter(self.open_pools()));
        absent_disks.iter().any(|KnownDisk { record, .. }| {
            record.pool == pool_name && record.has_images && record.images.is_none()
        })
    }

    /// Returns the CSI ID of the volume or snapshot with the given name, or `None` if no pool has
    /// it.
    ///
    /// Fails if the image's files are damaged or were removed, or if the node remembers an image
    /// with this name on a disk that is not available now.
    pub(crate) fn id_for_name(
        &self,
        kind: ImageKind,
        name: &str,
    ) -> Result<Option<String>, Status> {
        check_name(name)?;
        self.with_retry(|| self.search_by_name(kind, name))
    }

    /// Finds a volume or snapshot by its CSI ID. Returns `None` only if the image certainly does
    /// not exist.
    pub(crate) fn find(&self, kind: ImageKind, id: &str) -> Result<Option<FoundImage>, Status> {
        let Some(ImageLocation { pool, name }) = self.locate(kind, id)? else { return Ok(None) };
        let read_result = pool.images(kind).get(name);
        // If the image is missing but still attached, its pod may have the only copy of the data.
        // The error then has to say so, instead of advising to delete the PVC.
        if kind == ImageKind::Volume
            && (matches!(read_result, Ok(Some(_))) || pool.replaced_file_attachment(name).is_some())
        {
            pool.check_not_replaced(name)?;
        }
        match read_result? {
            Some(image) => {
                // The requested ID is kept, because a metadata file that was written by hand does
                // not name the disk.
                let image = Image { id: id.to_owned(), ..image };
                Ok(Some(FoundImage { pool, kind, image }))
            }
            None if pool.index.contains(kind, name) => {
                Err(pool.images(kind).missing_image_error(name))
            }
            None => Ok(None),
        }
    }

    /// Finds a volume or snapshot by its CSI ID. Fails if the image does not exist, is damaged or
    /// truncated, or is being written by another process.
    pub(crate) fn get_complete(&self, kind: ImageKind, id: &str) -> Result<FoundImage, Status> {
        let found = self.find(kind, id)?;
        found.ok_or_else(|| Status::not_found(format!("{id} not found")))?.ensure_complete()
    }

    /// Finds the pool that is responsible for an image, even if the image is damaged or missing.
    /// Returns `None` only if the image certainly does not exist.
    pub(crate) fn locate<'a>(
        &self,
        kind: ImageKind,
        id: &'a str,
    ) -> Result<Option<ImageLocation<'a>>, Status> {
        let Some(id) = ImageId::parse(id, &self.context.node)? else { return Ok(None) };
        self.with_retry(|| self.search(kind, id))
    }

    /// Finds the pool of a volume like [`locate`](Self::locate), but accepts an ID with another
    /// node name, and does not wait for a new poll of the disks.
    pub(crate) fn locate_for_unstage<'a>(
        &self,
        id: &'a str,
    ) -> Result<Option<ImageLocation<'a>>, Status> {
        let Some(id) = ImageId::parse_for_any_node(id, &self.context.node) else { return Ok(None) };
        self.search(ImageKind::Volume, id)
    }

    /// Returns the undamaged volumes or snapshots of all pools.
    ///
    /// Fails with UNAVAILABLE if a disk is missing or not usable, because the list would be
    /// incomplete.
    pub(crate) fn list(&self, kind: ImageKind) -> Result<Vec<Image>, Status> {
        self.with_retry(|| {
            let mut open_pools = Vec::new();
            for pool in self.all() {
                if pool.health().state != PoolState::Absent {
                    open_pools.push(pool.open_pool().map_err(Status::unavailable)?);
                }
            }
            let absent_disks = self.absent_disks(&open_pools);
            if let Some(disk) = absent_disks.iter().find(|disk| disk.record.has_images) {
                return Err(Status::unavailable(self.absent_disk_reason(disk)));
            }
            let mut images = Vec::new();
            for pool in &open_pools {
                pool.check_still_valid()?;
                let check_disk = || {
                    check_disk_is_readable(&pool.dir)
                        .map_err(|error| Status::unavailable(error.message()))
                };
                images.extend(pool.images(kind).list(&pool.index.names(kind), check_disk)?);
            }
            Ok(images)
        })
    }

    /// Returns the fault that NodeGetVolumeHealth reports for a volume, if its pool has a problem
    /// or its image file was replaced while in use.
    pub(crate) fn volume_fault(&self, id: &str) -> Option<Fault> {
        let to_fault = |error: Status| Fault::Unreachable(error.message().to_owned());
        let location = match self.locate_for_unstage(id) {
            Ok(location) => location?,
            Err(error) => return Some(to_fault(error)),
        };
        if let Err(error) = location.pool.check_not_replaced(location.name) {
            return Some(to_fault(error));
        }
        let pool = self.all().find(|pool| pool.name == location.pool.name)?;
        let health = pool.health();
        if health.state == PoolState::Full && location.pool.is_fully_allocated(location.name) {
            return None;
        }
        PoolHealth { reason: pool.describe(&health), ..health }.fault()
    }

    /// Returns the disk ID and an error message for each disk that had images but no longer belongs
    /// to any pool. Either another disk has replaced it, or its pool is no longer configured.
    ///
    /// The result omits a disk whose pool is only waiting for it, because that pool reports the
    /// problem itself.
    pub(crate) fn lost_disks(&self) -> Vec<(String, String)> {
        self.context.records.reload();
        let is_reported_by_pool = |record: &DiskRecord| {
            self.all().any(|pool| {
                // A pool that is starting may turn out to have any disk.
                pool.health().state == PoolState::Starting
                    || (pool.dir == record.dir && pool.open_pool().is_err())
            })
        };
        let mut lost = self.absent_disks(&Vec::from_iter(self.open_pools()));
        lost.retain(|disk| disk.record.has_images && !is_reported_by_pool(&disk.record));
        lost.iter().map(|disk| (disk.id.clone(), self.absent_disk_reason(disk))).collect()
    }

    /// Saves a list of the pools that are not usable, or whose real disk may not be mounted yet.
    /// CLI commands such as `confirm-disk` read this list to find pools that have never been
    /// usable.
    pub(crate) fn record_faulty_pools(&self) {
        let mut pools = Vec::new();
        for pool in self.all() {
            let status = pool.status();
            let is_faulty = match &status.open_pool {
                Some(open_pool) => open_pool.identity.is_tentative(),
                None => status.health.state != PoolState::Absent,
            };
            if is_faulty {
                pools.push(PoolSetting { name: pool.name.clone(), dir: pool.dir.clone() });
            }
        }
        let faulty = FaultyPools { node: self.context.node.clone(), pools };
        self.context.records.set_faulty_pools(&faulty);
    }

    /// Unfreezes the filesystems, in all pools, that the driver has frozen for a snapshot or clone
    /// that is still in progress. The driver calls this when it shuts down.
    pub(crate) fn end_freezes(&self) {
        thread::scope(|scope| {
            for pool in self.open_pools() {
                // A disk that hangs must not keep the volumes of another disk frozen.
                _ = thread::Builder::new().spawn_scoped(scope, move || pool.end_freezes());
            }
        });
    }

    /// Runs `attempt`. If that fails with UNAVAILABLE, makes all pools check their disks, and runs
    /// `attempt` once more.
    ///
    /// A disk may have been mounted or unmounted since the last poll.
    fn with_retry<T>(&self, attempt: impl Fn() -> Result<T, Status>) -> Result<T, Status> {
        match attempt() {
            Err(error) if error.code() == Code::Unavailable => {
                self.poll_now();
                attempt()
            }
            result => result,
        }
    }

    /// Rereads the node's saved list of disks, makes all pools check their disks now, and waits for
    /// the results.
    fn poll_now(&self) {
        self.context.records.reload();
        self.coordinator.request_poll();
        self.coordinator.wait_for_requested_polls();
    }

    /// Searches all usable pools for an image with the given name, and returns its CSI ID, or
    /// `None` if the image does not exist. Fails if the image is damaged, or if the node remembers
    /// it on a disk that is not available now.
    fn search_by_name(&self, kind: ImageKind, name: &str) -> Result<Option<String>, Status> {
        let mut open_pools = Vec::from_iter(self.open_pools());
        let mut unavailable_pools = Vec::new();
        for pool in &open_pools {
            match look_up(pool, kind, name, self.has_single_pool()) {
                PoolLookup::Complete(image) => {
                    pool.finish_creation(kind, name)?;
                    return Ok(Some(image.id));
                }
                PoolLookup::Damaged(error) => return Err(error),
                PoolLookup::NotFound => {}
                PoolLookup::Unavailable(_) => unavailable_pools.push(pool.name.clone()),
            }
        }
        for pool in &open_pools {
            if unavailable_pools.contains(&pool.name) || !pool.index.contains(kind, name) {
                continue;
            }
            pool.index.refresh(kind, name);
            if pool.index.missing_image_state(kind, name).is_some() {
                return Err(pool.images(kind).missing_image_error(name));
            }
        }
        // A disk that has just failed must not stop the other pools. It counts as absent, and its
        // record shows whether it has the image.
        open_pools.retain(|pool| !unavailable_pools.contains(&pool.name));
        let key = kind.record_key(name);
        let absent_disks = self.absent_disks(&open_pools);
        match absent_disks.iter().find(|disk| disk.record.image_state(&key).is_some()) {
            Some(disk) => Err(Status::unavailable(self.absent_disk_reason(disk))),
            None => Ok(None),
        }
    }

    /// Finds the pool of the image with the given ID. Returns `None` if the image certainly does
    /// not exist. If somebody has removed the image's files by hand, the result is the pool that
    /// had them.
    ///
    /// Fails with UNAVAILABLE if the driver cannot tell where the up-to-date image is, for example
    /// because a disk is missing.
    fn search<'a>(
        &self,
        kind: ImageKind,
        id: ImageId<'a>,
    ) -> Result<Option<ImageLocation<'a>>, Status> {
        let mut open_pools = Vec::from_iter(self.open_pools());
        open_pools.sort_by_key(|pool| !is_expected_pool(pool, id));
        let expected_pool = open_pools.first().filter(|pool| is_expected_pool(pool, id));
        let expected_pool = self.expected_pool_state(id, expected_pool);
        let mut results = SearchResults { expected_pool, ..SearchResults::default() };
        let pool_with_image = search_open_pools(&open_pools, kind, id, &mut results)?;
        let absent_disks = self.absent_disks(&open_pools);
        self.add_unchecked_pools(&open_pools, &absent_disks, &mut results);
        for disk in &absent_disks {
            let reason = self.absent_disk_reason(disk);
            results.absent_disks.push(AbsentDisk { id: &disk.id, record: &disk.record, reason });
        }
        let mut former_pools = open_pools
            .iter()
            .filter(|pool| results.removed.iter().any(|removed| removed.pool == pool.name));
        let pool = match lookup::decide(id, &kind.record_key(id.name), &results) {
            LookupOutcome::Found => {
                let is_damaged = results.copies[0].size_and_time.is_none();
                if !is_damaged && let Some(new_pool) = &pool_with_image {
                    for former_pool in former_pools {
                        // A moved image enters the record of its new pool before it leaves the
                        // record of its former pool.
                        new_pool.commit()?;
                        former_pool.forget_image(kind, id.name)?;
                    }
                }
                pool_with_image
            }
            LookupOutcome::Gone => former_pools.next().cloned(),
            LookupOutcome::Unknown(reason) => return Err(Status::unavailable(reason)),
        };
        Ok(pool.map(|pool| ImageLocation { pool, name: id.name }))
    }

    /// Adds an error message to `results` for each pool that may have the wanted image, but was not
    /// usable during the search of `searched_pools`.
    fn add_unchecked_pools(
        &self,
        searched_pools: &[Arc<OpenPool>],
        absent_disks: &[KnownDisk],
        results: &mut SearchResults,
    ) {
        // If the image was removed from a pool, somebody may have moved it to any other pool.
        let may_be_moved = !results.removed.is_empty();
        let is_disk_forgotten = matches!(results.expected_pool, ExpectedPool::Forgotten);
        for pool in self.all() {
            let was_searched = searched_pools.iter().any(|searched| searched.name == pool.name);
            let PoolStatus { open_pool, mut health, .. } = pool.status();
            if open_pool.is_some() && !was_searched {
                health = PoolStatus::starting(&pool.dir).health;
            }
            let may_have_image = match health.state {
                PoolState::Starting => true,
                PoolState::Ready | PoolState::Full | PoolState::ReadOnly | PoolState::Absent => {
                    false
                }
                PoolState::Missing
                | PoolState::Stale
                | PoolState::Failed
                | PoolState::Hanging
                | PoolState::Busy => {
                    // After a reset of the kubelet's directory, no record lists the disk's images.
                    let has_record = absent_disks.iter().any(|disk| disk.record.dir == pool.dir);
                    may_be_moved || (!is_disk_forgotten && !has_record)
                }
            };
            if may_have_image {
                results.unchecked_errors.push(pool.describe(&health));
            }
        }
    }

    /// Returns whether the driver can search the pool that an image's ID points to, and if not,
    /// why. `open_pool` is that pool, or `None` if no usable pool matches the ID.
    fn expected_pool_state(&self, id: ImageId, open_pool: Option<&Arc<OpenPool>>) -> ExpectedPool {
        let reason = match (open_pool, id.disk) {
            (Some(pool), None) if pool.identity.is_tentative() => {
                format!(
                    "pool {DEFAULT_POOL} has never had a volume, so the disk for {} may not be mounted; mount \
                     it, or run `csi-driver-loop confirm-disk {DEFAULT_POOL}`",
                    pool.dir
                )
            }
            (Some(_), _) => return ExpectedPool::Open,
            (None, None) => self.default_pool().describe(&self.default_pool().health()),
            (None, Some(disk)) if self.context.records.is_forgotten(disk) => {
                return ExpectedPool::Forgotten;
            }
            (None, Some(disk)) => format!(
                "no pool of this node has the disk {disk}; mount it as a pool, or run \
                 `csi-driver-loop forget-disk {disk}` if its volumes are lost"
            ),
        };
        ExpectedPool::Unavailable(reason)
    }

    /// Returns the disks that the node has used before and still remembers, but that none of
    /// `open_pools` uses now.
    fn absent_disks(&self, open_pools: &[Arc<OpenPool>]) -> Vec<KnownDisk> {
        let mut disks = self.context.records.all();
        disks.retain(|disk| !open_pools.iter().any(|pool| pool.uses_disk(disk)));
        disks
    }

    /// Returns a message that explains why a disk that the node has used before is not available
    /// now.
    fn absent_disk_reason(&self, disk: &KnownDisk) -> String {
        let pool_with_copy =
            self.all().find(|pool| pool.health().refused_disk.as_ref() == Some(&disk.id));
        let pool = pool_with_copy.or_else(|| self.all().find(|pool| pool.dir == disk.record.dir));
        match pool.map(Pool::open_pool) {
            Some(Err(reason)) => reason,
            _ => lost_disk_reason(disk),
        }
    }
}

/// Returns the error message for a disk that another disk has replaced, or whose pool is no longer
/// configured.
pub(crate) fn lost_disk_reason(disk: &KnownDisk) -> String {
    let id = &disk.id;
    let pool = &disk.record.pool;
    let dir = disk.record.dir.display();
    format!(
        "the disk that pool {pool} had in {dir} is missing; add the disk as a pool, or run \
         `csi-driver-loop forget-disk {id}` if its volumes are lost or elsewhere"
    )
}

/// Fails if two pools have the same name, or the same directory after resolving symlinks.
fn check_no_duplicates(settings: &[PoolSetting], context: &PoolContext) -> anyhow::Result<()> {
    let resolve_symlinks = |setting: &PoolSetting| {
        let host = Arc::clone(&context.host);
        let dir = setting.dir.clone();
        let resolve = move || host.open_dir(&dir).and_then(|dir| host.real_path(&dir));
        match run_with_timeout("resolve-pool", OTHER_POOL_TIMEOUT, resolve) {
            Ok(Ok(real_dir)) => real_dir,
            _ => setting.dir.clone(),
        }
    };
    let real_dirs = Vec::from_iter(settings.iter().map(resolve_symlinks));
    for (index, PoolSetting { name, .. }) in settings.iter().enumerate() {
        for (earlier, earlier_dir) in settings[..index].iter().zip(&real_dirs) {
            ensure!(earlier.name != *name, "--pool: {name} is given twice");
            ensure!(
                *earlier_dir != real_dirs[index],
                "--pool: {name} has the same directory as {}",
                earlier.name
            );
        }
    }
    Ok(())
}

/// Returns whether an image's ID points to this pool. An ID that contains a disk ID points to the
/// pool with that disk. Any other ID points to the default pool.
fn is_expected_pool(pool: &OpenPool, id: ImageId) -> bool {
    match id.disk {
        Some(disk_id) => pool.identity.disk_id() == Some(disk_id),
        None => pool.name == DEFAULT_POOL,
    }
}

/// Looks for an image in all usable pools, and adds each finding to `results`. Returns the last
/// pool that has the image, or `None` if no pool has it.
///
/// The search includes pools that the image's ID does not point to, because an operator may have
/// renamed the default pool or moved the image's files.
fn search_open_pools<'a>(
    open_pools: &'a [Arc<OpenPool>],
    kind: ImageKind,
    id: ImageId,
    results: &mut SearchResults<'a>,
) -> Result<Option<Arc<OpenPool>>, Status> {
    let mut pool_with_image = None;
    for pool in open_pools {
        let is_expected = || is_expected_pool(pool, id);
        let is_indexed = pool.index.contains(kind, id.name);
        let is_likely = is_expected() || is_indexed;
        if pool_with_image.is_some() && !is_likely {
            continue;
        }
        let lookup = look_up(pool, kind, id.name, is_expected());
        if is_indexed && matches!(lookup, PoolLookup::NotFound | PoolLookup::Damaged(_)) {
            pool.index.refresh(kind, id.name);
        }
        let missing_state = pool.index.missing_image_state(kind, id.name);
        let size_and_time = match lookup {
            PoolLookup::Complete(image) => {
                // A metadata file that was written by hand names no disk.
                let disk_id = image.metadata.disk.as_deref();
                let is_wanted_image = disk_id == id.disk || (disk_id.is_none() && is_expected());
                if !is_wanted_image {
                    continue;
                }
                Some(SizeAndTime { size: image.size, modified: image.modified })
            }
            PoolLookup::Damaged(_) if is_expected() || missing_state.is_some() => None,
            PoolLookup::Damaged(error) => {
                if id.disk.is_none() && pool.index.has_plain_ids() {
                    results.unchecked_errors.push(error.message().to_owned());
                }
                continue;
            }
            PoolLookup::NotFound => {
                if let Some(last_state) = missing_state {
                    results.removed.push(RemovedImage { pool: &pool.name, last_state });
                }
                continue;
            }
            PoolLookup::Unavailable(error) if is_likely => return Err(error),
            PoolLookup::Unavailable(_) => continue,
        };
        if !is_indexed || missing_state.is_some() {
            pool.index.refresh(kind, id.name);
        }
        results.copies.push(ImageCopy { pool: &pool.name, size_and_time });
        pool_with_image = Some(Arc::clone(pool));
    }
    Ok(pool_with_image)
}

/// Reads an image from one pool, and checks that the pool still has its disk.
///
/// `is_expected` says whether the image should be in this pool. If not, the read has a timeout, so
/// that a hanging disk does not block the volumes of other pools.
fn look_up(pool: &Arc<OpenPool>, kind: ImageKind, name: &str, is_expected: bool) -> PoolLookup {
    let pool_name = &pool.name;
    let pool = Arc::clone(pool);
    let name = name.to_owned();
    let read = move || {
        let read_result = pool.images(kind).get(&name);
        if let Err(error) = pool.check_still_valid() {
            return PoolLookup::Unavailable(Status::unavailable(error.message()));
        }
        match read_result {
            Ok(Some(image)) => PoolLookup::Complete(Box::new(image)),
            Ok(None) => PoolLookup::NotFound,
            Err(error) if error.code() == Code::FailedPrecondition => PoolLookup::Damaged(error),
            Err(error) => PoolLookup::Unavailable(error),
        }
    };
    if is_expected {
        return read();
    }
    run_with_timeout("ask-disk", OTHER_POOL_TIMEOUT, read).unwrap_or_else(|_| {
        PoolLookup::Unavailable(Status::unavailable(format!("pool {pool_name} does not respond")))
    })
}
