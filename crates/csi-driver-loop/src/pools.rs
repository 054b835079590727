//! All pools of the node: which one has an image, and whether an image is surely gone.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use csi_identity::Fault;
use tonic::{Code, Status};

use crate::id::{DEFAULT, Id};
use crate::images::{Image, check_name};
use crate::notes::Note;
use crate::pool::{Health, Named, Pool, Seen, State};
use crate::store::{Setup, Sort, Store};
use crate::system::within;

/// How long a call waits for a pool that it is not about, which may have just begun to hang.
const PATIENCE: Duration = Duration::from_secs(3);

/// The default pool comes first. Clones share them.
#[derive(Clone)]
pub(crate) struct Pools {
    pools: Arc<[Arc<Pool>]>,
    setup: Arc<Setup>,
}

pub(crate) struct Found {
    pub(crate) store: Arc<Store>,
    pub(crate) image: Image,
}

/// Where an image is, whole or damaged, and its name.
type Located<'a> = Option<(Arc<Store>, &'a str)>;

impl Pools {
    pub(crate) fn start(dir: PathBuf, mut all: Vec<Named>, setup: Setup) -> anyhow::Result<Self> {
        all.insert(0, Named { name: DEFAULT.to_owned(), dir });
        let real = |Named { dir, .. }: &Named| {
            let link = dir.clone();
            within(PATIENCE, move || link.canonicalize().ok()).flatten().unwrap_or(dir.clone())
        };
        let dirs = Vec::from_iter(all.iter().map(real));
        for (index, Named { name, .. }) in all.iter().enumerate() {
            for (other, dir) in all[..index].iter().zip(&dirs) {
                ensure!(other.name != *name, "--pool: {name} is given twice");
                ensure!(*dir != dirs[index], "--pool: {name} has the directory of {}", other.name);
            }
        }
        setup.notes.update(&setup.node, &Vec::from_iter(all.iter().map(|it| &*it.dir)));
        let setup = Arc::new(setup);
        let pools = all.into_iter().map(|named| Pool::start(named, Arc::clone(&setup)));
        Ok(Self { pools: pools.collect::<Result<_, _>>()?, setup })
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

    /// The pool for new volumes of a class, or why this node cannot have them.
    pub(crate) fn for_new(&self, name: &str) -> Result<Arc<Store>, String> {
        let Some(pool) = self.all().find(|pool| pool.name == name) else {
            let names = Vec::from_iter(self.all().map(|pool| &*pool.name)).join(", ");
            return Err(format!("unknown pool {name:?}; expected one of {names}"));
        };
        pool.writable()
    }

    /// The ID of the image with this name, if a pool that can be read has one.
    pub(crate) fn id(&self, sort: Sort, name: &str) -> Result<Option<String>, Status> {
        check_name(name)?;
        for store in self.stores() {
            let image = match self.is_single() {
                true => store.images(sort).get(name)?,
                // A disk that has just failed must not stop the other pools.
                false => match look_in(&store, sort, name) {
                    Some(Err(damage)) if damage.code() == Code::FailedPrecondition => Err(damage)?,
                    image => image.and_then(Result::ok).flatten(),
                },
            };
            if let Some(image) = image {
                return Ok(Some(image.id));
            }
        }
        Ok(None)
    }

    /// None only if the image surely does not exist.
    pub(crate) fn find(&self, sort: Sort, id: &str) -> Result<Option<Found>, Status> {
        let Some((store, name)) = self.locate(sort, id)? else { return Ok(None) };
        let Some(image) = store.images(sort).get(name)? else {
            return store.check_there().map(|()| None);
        };
        // A description that was written by hand does not name the disk.
        Ok(Some(Found { image: Image { id: id.to_owned(), ..image }, store }))
    }

    pub(crate) fn existing(&self, sort: Sort, id: &str) -> Result<Found, Status> {
        self.find(sort, id)?.ok_or_else(|| Status::not_found(format!("{id} not found")))
    }

    /// The same, also for an image that is damaged.
    pub(crate) fn locate<'a>(&self, sort: Sort, id: &'a str) -> Result<Located<'a>, Status> {
        Id::parse(id, &self.setup.node)?.map_or(Ok(None), |id| self.search(sort, id))
    }

    pub(crate) fn locate_for_unstage<'a>(&self, id: &'a str) -> Result<Located<'a>, Status> {
        Id::of_any_node(id, &self.setup.node).map_or(Ok(None), |id| self.search(Sort::Volume, id))
    }

    /// All images that are whole. Fails rather than leave out those of a disk that is not there.
    pub(crate) fn list(&self, sort: Sort) -> Result<Vec<Image>, Status> {
        if let Some(absent) = self.absent_disks().iter().find(|(_, note)| note.has_images) {
            return Err(Status::unavailable(self.why_absent(absent)));
        }
        let present = self.all().filter(|pool| pool.health().state != State::Absent);
        let list = |pool: &Pool| pool.store().map_err(Status::unavailable)?.images(sort).list();
        let lists: Result<Vec<_>, _> = present.map(list).collect();
        Ok(lists?.into_iter().flatten().collect())
    }

    /// What is wrong with the pool of a volume.
    pub(crate) fn fault_of(&self, id: &str) -> Option<Fault> {
        let (store, name) = match self.locate_for_unstage(id) {
            Ok(found) => found?,
            Err(error) => return Some(Fault::Unreachable(error.message().to_owned())),
        };
        let pool = self.all().find(|pool| pool.name == store.pool)?;
        let Seen { health, usage, .. } = pool.seen();
        // Blocks that are shared with a copy need new space when they are written.
        let has_its_space = || {
            let image = store.volumes.get(name).ok().flatten();
            usage.is_some_and(|it| it.reserved == 0) && image.is_some_and(|it| !it.facts.thin)
        };
        if health.state == State::Full && has_its_space() {
            return None;
        }
        Health { reason: pool.describe(&health), ..health }.fault()
    }

    /// The ID and the reason for each disk with images that was replaced, or whose pool was removed.
    /// A pool that is down reports its disk itself.
    pub(crate) fn lost_disks(&self) -> Vec<(String, String)> {
        let is_explained = |note: &Note| {
            self.all().any(|pool| match pool.health().state {
                State::Starting => true,
                _ => pool.dir == note.dir && pool.store().is_err(),
            })
        };
        let lost =
            self.absent_disks().into_iter().filter(|it| it.1.has_images && !is_explained(&it.1));
        lost.map(|it| (it.0.clone(), self.why_absent(&it))).collect()
    }

    /// Ends the freezes of copies that still run.
    pub(crate) fn end_freezes(&self) {
        thread::scope(|scope| {
            for store in self.stores() {
                let stop = move || store.freezes.stop(&store.volumes.dir);
                // A disk that hangs must not keep the volumes of another frozen.
                _ = thread::Builder::new().spawn_scoped(scope, stop);
            }
        });
    }

    pub(crate) fn stores(&self) -> impl Iterator<Item = Arc<Store>> {
        self.all().filter_map(|pool| pool.store().ok())
    }

    fn search<'a>(&self, sort: Sort, id: Id<'a>) -> Result<Located<'a>, Status> {
        let home = match id.disk {
            Some(disk) => self.all().find(|pool| pool.disk_id().as_deref() == Some(disk)),
            None => Some(self.default_pool()),
        };
        let home = home.map(Pool::store);
        if let Some(Ok(store)) = &home {
            match store.images(sort).get(id.name) {
                Ok(Some(it)) if it.facts.disk.is_none() || it.facts.disk.as_deref() == id.disk => {
                    return Ok(Some((Arc::clone(store), id.name)));
                }
                Ok(_) => store.check_there()?,
                Err(damage) if damage.code() == Code::FailedPrecondition => {
                    return Ok(Some((Arc::clone(store), id.name)));
                }
                Err(error) => return Err(error),
            }
        }
        // The default pool may have got a name, or somebody has moved the files.
        let is_home = |store| matches!(&home, Some(Ok(home)) if Arc::ptr_eq(home, &store));
        for store in self.stores().filter(|store| !is_home(Arc::clone(store))) {
            // Only a pool that may well have the image can keep this call from succeeding.
            let is_likely = id.disk.is_none() && store.has_plain_ids();
            match look_in(&store, sort, id.name) {
                Some(Ok(Some(image))) if image.facts.disk.as_deref() == id.disk => {
                    return Ok(Some((store, id.name)));
                }
                _ if !is_likely => {}
                Some(Ok(_)) => store.check_there()?,
                Some(Err(error)) => return Err(error),
                None => Err(Status::unavailable(format!("pool {} does not answer", store.pool)))?,
            }
        }
        let could_have = |(disk, note): &&(String, Note)| match id.disk {
            Some(wanted) => disk == wanted,
            None => note.has_plain_ids,
        };
        let reason = match (home, self.absent_disks().iter().find(could_have)) {
            (Some(Err(reason)), _) => reason,
            (_, Some(absent)) => self.why_absent(absent),
            (Some(Ok(_)), None) => return Ok(None),
            (None, None) => {
                format!("no pool of this node has the disk {}", id.disk.unwrap_or_default())
            }
        };
        Err(Status::unavailable(reason))
    }

    /// The disks that the node remembers, and that no pool has open.
    fn absent_disks(&self) -> Vec<(String, Note)> {
        let mut notes = self.setup.notes.all();
        notes.retain(|note| !self.stores().any(|store| store.is_noted(note)));
        notes
    }

    fn why_absent(&self, (disk, note): &(String, Note)) -> String {
        if let Some(Err(reason)) = self.all().find(|pool| pool.dir == note.dir).map(Pool::store) {
            return reason;
        }
        let (pool, dir, file) = (&note.pool, note.dir.display(), self.setup.notes.file(disk));
        format!(
            "no pool has the disk that pool {pool} had in {dir}; add it as a pool, or delete {} if its \
             volumes are lost or elsewhere",
            file.display()
        )
    }
}

/// None if the disk does not answer.
fn look_in(store: &Arc<Store>, sort: Sort, name: &str) -> Option<Result<Option<Image>, Status>> {
    let (store, name) = (Arc::clone(store), name.to_owned());
    within(PATIENCE, move || store.images(sort).get(&name))
}
