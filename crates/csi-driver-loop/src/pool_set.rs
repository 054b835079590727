//! Holds all pools of the node, finds the pool that has an image, and chooses the pool for a new
//! image.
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

use self::lookup::{ExpectedPool, LookupOutcome, SearchResults};
use crate::disk_check::records::{DiskRecord, FaultyPools, KnownDisk};
use crate::image_id::{DEFAULT_POOL, ImageId};
use crate::images::{Image, ImageKind, check_name};
use crate::open_pool::{FoundImage, OpenPool, PoolContext};
use crate::os_util::absolute;
use crate::pool::coordinator::PoolCoordinator;
use crate::pool::{Pool, PoolHealth, PoolState, PoolStatus};
use crate::pool_setting::PoolSetting;

/// How long a call waits for a pool that is not expected to have the requested image. The disk of
/// that pool may have just begun to hang.
const OTHER_POOL_TIMEOUT: Duration = Duration::from_secs(3);

/// All pools of the node. Clones of this value share the same pools.
#[derive(Clone)]
pub(crate) struct PoolSet {
    /// The configured pools. The default pool is the first.
    pools: Arc<[Arc<Pool>]>,
    setup: Arc<PoolContext>,
    peers: Arc<PoolCoordinator>,
}

/// Where an image is, complete or damaged, and its name.
type ImageLocation<'a> = Option<(Arc<OpenPool>, &'a str)>;

/// The result of looking up an image name in one pool.
enum PoolLookup {
    /// The pool has the image, and both of its files are readable.
    Complete(Box<Image>),
    /// The pool has the image, but one of its files is missing or damaged. The value is the error
    /// for calls that need a complete image.
    Damaged(Status),
    NotFound,
    /// The pool has failed, hangs, or has just lost its disk.
    Unavailable(Status),
}

impl PoolSet {
    /// Validates the configured pools, and starts one thread for each pool.
    pub(crate) fn start(
        dir: PathBuf,
        mut all: Vec<PoolSetting>,
        setup: PoolContext,
    ) -> anyhow::Result<Self> {
        all.insert(0, PoolSetting { name: DEFAULT_POOL.to_owned(), dir: absolute(dir) });
        let real = |PoolSetting { dir, .. }: &PoolSetting| {
            let (host, link) = (Arc::clone(&setup.host), dir.clone());
            let resolve = move || host.open_dir(&link).and_then(|dir| host.real_path(&dir)).ok();
            run_with_timeout("resolve-pool", OTHER_POOL_TIMEOUT, resolve)
                .ok()
                .flatten()
                .unwrap_or(dir.clone())
        };
        let dirs = Vec::from_iter(all.iter().map(real));
        for (index, PoolSetting { name, .. }) in all.iter().enumerate() {
            for (other, dir) in all[..index].iter().zip(&dirs) {
                ensure!(other.name != *name, "--pool: {name} is given twice");
                ensure!(
                    *dir != dirs[index],
                    "--pool: {name} has the same directory as {}",
                    other.name
                );
            }
        }
        setup.records.tidy(&setup.node, &Vec::from_iter(all.iter().map(|pool| &*pool.dir)));
        let (setup, peers) =
            (Arc::new(setup), Arc::new(PoolCoordinator::new(all.iter().map(|pool| &*pool.name))));
        let pools = all.into_iter().map(|setting| Pool::start(setting, &setup, &peers));
        Ok(Self { pools: pools.collect::<Result<_, _>>()?, setup, peers })
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Pool> {
        self.pools.iter().map(|pool| &**pool)
    }

    pub(crate) fn default_pool(&self) -> &Pool {
        &self.pools[0]
    }

    pub(crate) fn is_single(&self) -> bool {
        self.pools.len() == 1
    }

    pub(crate) fn stores(&self) -> impl Iterator<Item = Arc<OpenPool>> {
        self.all().filter_map(|pool| pool.store().ok())
    }

    /// Returns the pool with the given name if it accepts new volumes now, or a message that
    /// explains why it does not.
    pub(crate) fn pool_for_new_volume(&self, name: &str) -> Result<Arc<OpenPool>, String> {
        let Some(pool) = self.all().find(|pool| pool.name == name) else {
            let names = Vec::from_iter(self.all().map(|pool| &*pool.name)).join(", ");
            return Err(format!("unknown pool {name:?}; expected one of {names}"));
        };
        self.wait_for_ledgers();
        if !pool.writable().is_ok_and(|store| store.is_still_valid().unwrap_or(false)) {
            self.poll_now();
        }
        pool.writable()
    }

    /// Waits until all pools on a newly mounted disk are open, so that the disk's free space
    /// accounts for the volumes of all these pools.
    pub(crate) fn wait_for_ledgers(&self) {
        self.peers.wait();
    }

    /// Whether a pool that is down may have an image under any name: it is about to be opened, or an
    /// earlier version has recorded no names.
    pub(crate) fn may_have_unlisted_images(&self, name: &str) -> bool {
        let is_opening =
            |pool: &Pool| matches!(pool.health().state, PoolState::Starting | PoolState::Busy);
        let is_nameless = |(_, record): &KnownDisk| {
            record.pool == name && record.has_images && record.images.is_none()
        };
        self.all().any(|pool| pool.name == name && is_opening(pool))
            || self.absent_disks(&Vec::from_iter(self.stores())).iter().any(is_nameless)
    }

    /// The ID of the image with this name. Fails if a disk that is not there has such an image.
    pub(crate) fn id(&self, kind: ImageKind, name: &str) -> Result<Option<String>, Status> {
        check_name(name)?;
        self.with_retry(|| {
            let mut stores = Vec::from_iter(self.stores());
            let mut unavailable = Vec::new();
            for store in &stores {
                match look_up(store, kind, name, self.is_single()) {
                    PoolLookup::Complete(image) => return Ok(Some(image.id)),
                    PoolLookup::Damaged(error) => return Err(error),
                    PoolLookup::NotFound => {}
                    PoolLookup::Unavailable(_) => unavailable.push(store.pool.clone()),
                }
            }
            let is_missing = |store: &OpenPool| {
                !unavailable.contains(&store.pool) && store.index.has(kind, name) && {
                    store.index.refresh(kind, name);
                    store.index.missing(kind, name).is_some()
                }
            };
            if let Some(store) = stores.iter().find(|store| is_missing(store)) {
                return Err(store.images(kind).missing(name));
            }
            // A disk that has just failed must not stop the other pools. Its record lists its images.
            stores.retain(|store| !unavailable.contains(&store.pool));
            let key = kind.key(name);
            let has_image = |(_, record): &KnownDisk| record.state(&key).is_some();
            match self.absent_disks(&stores).into_iter().find(has_image) {
                Some(absent) => Err(Status::unavailable(self.why_absent(&absent))),
                None => Ok(None),
            }
        })
    }

    /// None only if the image surely does not exist.
    pub(crate) fn find(&self, kind: ImageKind, id: &str) -> Result<Option<FoundImage>, Status> {
        let Some((store, name)) = self.locate(kind, id)? else { return Ok(None) };
        let image = store.images(kind).get(name);
        // The pod of a missing image may have the only copy of the data.
        if kind == ImageKind::Volume
            && (matches!(image, Ok(Some(_))) || store.previous_device(name).is_some())
        {
            store.check_not_replaced(name)?;
        }
        let Some(image) = image? else {
            return if store.index.has(kind, name) {
                Err(store.images(kind).missing(name))
            } else {
                Ok(None)
            };
        };
        // A metadata file that was written by hand does not name the disk.
        Ok(Some(FoundImage { store, kind, image: Image { id: id.to_owned(), ..image } }))
    }

    pub(crate) fn existing(&self, kind: ImageKind, id: &str) -> Result<FoundImage, Status> {
        self.find(kind, id)?.ok_or_else(|| Status::not_found(format!("{id} not found")))?.complete()
    }

    /// Finds the pool that is responsible for an image, even if the image is damaged or missing.
    /// Returns `None` only if the image certainly does not exist.
    pub(crate) fn locate<'a>(
        &self,
        kind: ImageKind,
        id: &'a str,
    ) -> Result<ImageLocation<'a>, Status> {
        let Some(id) = ImageId::parse(id, &self.setup.node)? else { return Ok(None) };
        self.with_retry(|| self.search(kind, id))
    }

    pub(crate) fn locate_for_unstage<'a>(&self, id: &'a str) -> Result<ImageLocation<'a>, Status> {
        ImageId::parse_for_any_node(id, &self.setup.node)
            .map_or(Ok(None), |id| self.search(ImageKind::Volume, id))
    }

    /// Returns the undamaged volumes or snapshots of all pools.
    ///
    /// Fails with UNAVAILABLE if a disk is missing or down, because the list would be incomplete.
    pub(crate) fn list(&self, kind: ImageKind) -> Result<Vec<Image>, Status> {
        self.with_retry(|| {
            let present = self.all().filter(|pool| pool.health().state != PoolState::Absent);
            let stores: Result<Vec<_>, _> = present.map(Pool::store).collect();
            let stores = stores.map_err(Status::unavailable)?;
            if let Some(absent) =
                self.absent_disks(&stores).iter().find(|(_, record)| record.has_images)
            {
                return Err(Status::unavailable(self.why_absent(absent)));
            }
            let list = |store: &Arc<OpenPool>| {
                store.check_still_valid().and_then(|()| store.images(kind).list())
            };
            let lists: Result<Vec<_>, _> = stores.iter().map(list).collect();
            Ok(lists?.into_iter().flatten().collect())
        })
    }

    /// What is wrong with the pool of a volume.
    pub(crate) fn volume_fault<'a>(&self, id: &'a str) -> Option<Fault> {
        let current = |(store, name): &(Arc<OpenPool>, &str)| store.check_not_replaced(name);
        let check = |found: ImageLocation<'a>| found.iter().try_for_each(current).map(|()| found);
        let (store, name) = match self.locate_for_unstage(id).and_then(check) {
            Ok(found) => found?,
            Err(error) => return Some(Fault::Unreachable(error.message().to_owned())),
        };
        let pool = self.all().find(|pool| pool.name == store.pool)?;
        let health = pool.health();
        if health.state == PoolState::Full && store.is_fully_allocated(name) {
            return None;
        }
        PoolHealth { reason: pool.describe(&health), ..health }.fault()
    }

    /// Returns the ID and an explanation for each lost disk. A disk with images is lost if another
    /// disk has replaced it, or if its pool is no longer configured.
    ///
    /// The result omits the disk of a closed pool, because that pool reports the problem itself.
    pub(crate) fn lost_disks(&self) -> Vec<(String, String)> {
        self.setup.records.reload();
        let is_explained = |record: &DiskRecord| {
            self.all().any(|pool| match pool.health().state {
                PoolState::Starting => true,
                _ => pool.dir == record.dir && pool.store().is_err(),
            })
        };
        let mut lost = self.absent_disks(&Vec::from_iter(self.stores()));
        lost.retain(|(_, record)| record.has_images && !is_explained(record));
        lost.iter().map(|disk| (disk.0.clone(), self.why_absent(disk))).collect()
    }

    /// Saves the list of pools that have a fault or may need `confirm-disk`. Commands read this
    /// list, because such a pool may have no disk record.
    pub(crate) fn record_faulty_pools(&self) {
        let is_faulty = |pool: &&Pool| match pool.status() {
            PoolStatus { store: Some(store), .. } => store.identity.is_tentative(),
            PoolStatus { health, .. } => health.state != PoolState::Absent,
        };
        let named = |pool: &Pool| PoolSetting { name: pool.name.clone(), dir: pool.dir.clone() };
        let pools = self.all().filter(is_faulty).map(named).collect();
        self.setup.records.set_faulty(&FaultyPools { node: self.setup.node.clone(), pools });
    }

    /// Thaws all volumes that are frozen for a running copy, because the driver is stopping.
    pub(crate) fn end_freezes(&self) {
        thread::scope(|scope| {
            for store in self.stores() {
                // A disk that hangs must not keep the volumes of another disk frozen.
                _ = thread::Builder::new().spawn_scoped(scope, move || store.end_freezes());
            }
        });
    }

    /// Runs an operation. If it fails with UNAVAILABLE, polls all disks and runs it once more.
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

    /// Reloads the disk records, makes all pools poll their disks, and waits for the results.
    fn poll_now(&self) {
        self.setup.records.reload();
        self.peers.wake();
        self.peers.wait();
    }

    fn search<'a>(&self, kind: ImageKind, id: ImageId<'a>) -> Result<ImageLocation<'a>, Status> {
        let mut stores = Vec::from_iter(self.stores());
        let is_expected = |store: &OpenPool| match id.disk {
            Some(disk) => store.identity.disk_id() == Some(disk),
            None => store.pool == DEFAULT_POOL,
        };
        stores.sort_by_key(|store| !is_expected(store));
        let expected_pool = stores.first().filter(|store| is_expected(store));
        let (mut search, mut holder) = (
            SearchResults {
                expected_pool: self.expected_pool(id, expected_pool),
                ..SearchResults::default()
            },
            None,
        );
        // The default pool may have got a name, or somebody has moved the files.
        for store in &stores {
            let is_indexed = store.index.has(kind, id.name);
            let is_likely = is_expected(store) || is_indexed;
            if holder.is_some() && !is_likely {
                continue;
            }
            let response = look_up(store, kind, id.name, is_expected(store));
            if is_indexed && matches!(response, PoolLookup::NotFound | PoolLookup::Damaged(_)) {
                store.index.refresh(kind, id.name);
            }
            let missing = store.index.missing(kind, id.name);
            let state = match response {
                PoolLookup::Complete(image) if image.metadata.disk.as_deref() == id.disk => {
                    Some((image.size, image.modified))
                }
                PoolLookup::Complete(image)
                    if image.metadata.disk.is_none() && is_expected(store) =>
                {
                    Some((image.size, image.modified))
                }
                PoolLookup::Damaged(_) if is_expected(store) || missing.is_some() => None,
                PoolLookup::NotFound => {
                    search.removed.extend(missing.map(|state| (&*store.pool, state)));
                    continue;
                }
                PoolLookup::Damaged(error) if id.disk.is_none() && store.index.has_plain_ids() => {
                    search.uncertain.push(error.message().to_owned());
                    continue;
                }
                PoolLookup::Unavailable(error) if is_likely => return Err(error),
                _ => continue,
            };
            if !is_indexed || missing.is_some() {
                store.index.refresh(kind, id.name);
            }
            search.holders.push((&store.pool, state));
            holder = Some(Arc::clone(store));
        }
        let absent = self.absent_disks(&stores);
        for pool in self.all() {
            let health = pool.health();
            let may_have_unlisted_images = match health.state {
                PoolState::Starting => true,
                PoolState::Ready | PoolState::Full | PoolState::ReadOnly | PoolState::Absent => {
                    false
                }
                // Somebody may have moved the image to this pool.
                _ if !search.removed.is_empty() => true,
                // Only `/etc/fstab` knows of its disk.
                PoolState::Missing if !matches!(search.expected_pool, ExpectedPool::Forgotten) => {
                    absent.iter().all(|(_, record)| record.dir != pool.dir)
                }
                _ => false,
            };
            search.uncertain.extend(may_have_unlisted_images.then(|| pool.describe(&health)));
        }
        search.absent =
            absent.iter().map(|disk| (&*disk.0, &*disk.1, self.why_absent(disk))).collect();
        let mut sources = stores
            .iter()
            .filter(|store| search.removed.iter().any(|(pool, _)| *pool == store.pool));
        match lookup::decide(id, &kind.key(id.name), &search) {
            LookupOutcome::Found => {
                // A moved image enters the record of its new pool before it leaves the old record.
                for source in sources.filter(|_| search.holders[0].1.is_some()) {
                    holder.iter().try_for_each(|store| store.commit())?;
                    source.forget(kind, id.name)?;
                }
                Ok(holder.map(|store| (store, id.name)))
            }
            LookupOutcome::Gone => Ok(sources.next().map(|store| (Arc::clone(store), id.name))),
            LookupOutcome::Unknown(reason) => Err(Status::unavailable(reason)),
        }
    }

    fn expected_pool(&self, id: ImageId, store: Option<&Arc<OpenPool>>) -> ExpectedPool {
        ExpectedPool::Unavailable(match (store, id.disk) {
            (Some(store), None) if store.identity.is_tentative() => {
                self.setup.records.enable_files();
                format!(
                    "pool {DEFAULT_POOL} has never had a volume, so the disk for {} may not be mounted; mount \
                 it, or run `csi-driver-loop confirm-disk {DEFAULT_POOL}`",
                    store.dir
                )
            }
            (Some(_), _) => return ExpectedPool::Open,
            (None, None) => self.default_pool().describe(&self.default_pool().health()),
            (None, Some(disk)) if self.setup.records.is_forgotten(disk) => {
                return ExpectedPool::Forgotten;
            }
            (None, Some(disk)) => format!(
                "no pool of this node has the disk {disk}; mount it as a pool, or run \
                 `csi-driver-loop forget-disk {disk}` if its volumes are lost"
            ),
        })
    }

    /// The disks that the node remembers, and that none of these pools has open.
    fn absent_disks(&self, stores: &[Arc<OpenPool>]) -> Vec<KnownDisk> {
        let mut records = self.setup.records.all();
        records.retain(|record| !stores.iter().any(|store| store.has_record(record)));
        records
    }

    fn why_absent(&self, recorded: &KnownDisk) -> String {
        let with_copy =
            self.all().find(|pool| pool.health().refused_disk.as_ref() == Some(&recorded.0));
        match with_copy
            .or_else(|| self.all().find(|pool| pool.dir == recorded.1.dir))
            .map(Pool::store)
        {
            Some(Err(reason)) => reason,
            _ => lost_disk_reason(recorded),
        }
    }
}

/// The reason for a disk that was replaced, or whose pool was removed.
pub(crate) fn lost_disk_reason((disk, record): &KnownDisk) -> String {
    let (pool, dir) = (&record.pool, record.dir.display());
    format!(
        "the disk that pool {pool} had in {dir} is missing; add the disk as a pool, or run \
         `csi-driver-loop forget-disk {disk}` if its volumes are lost or elsewhere"
    )
}

/// A call waits without a timeout only for the pool that should have the image.
fn look_up(
    store: &Arc<OpenPool>,
    kind: ImageKind,
    name: &str,
    is_expected_pool: bool,
) -> PoolLookup {
    let (pool, store, name) = (store.pool.clone(), Arc::clone(store), name.to_owned());
    let read = move || match (store.images(kind).get(&name), store.check_still_valid()) {
        (_, Err(error)) => PoolLookup::Unavailable(Status::unavailable(error.message())),
        (Ok(image), _) => image.map(Box::new).map_or(PoolLookup::NotFound, PoolLookup::Complete),
        (Err(error), _) if error.code() == Code::FailedPrecondition => PoolLookup::Damaged(error),
        (Err(error), _) => PoolLookup::Unavailable(error),
    };
    if is_expected_pool {
        return read();
    }
    let unavailable =
        |_| PoolLookup::Unavailable(Status::unavailable(format!("pool {pool} does not respond")));
    run_with_timeout("ask-disk", OTHER_POOL_TIMEOUT, read).unwrap_or_else(unavailable)
}
