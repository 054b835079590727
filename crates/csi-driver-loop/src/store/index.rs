//! What is known about all images of a pool, in memory, so that no call has to read them all.
//!
//! Calls refresh the images that they change. The pool's thread follows attached volumes, and the
//! files that people add or remove.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tonic::Status;

use crate::disk::notes::Stamps;
use crate::images::{Entry, ImageKind, Images, Stamp};
use crate::loop_device::Attachment;
use crate::space::Account;
use crate::space::needs::Footprint;

/// Two changes to a directory within this time may get the same modification time.
const TIME_STEP: Duration = Duration::from_secs(2);

pub(crate) struct Index {
    images: [Images; 2],
    /// Never held during I/O, so that a disk that hangs blocks no other pool.
    state: Mutex<State>,
    /// Keeps an older read from overwriting a newer read.
    reading: Mutex<()>,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Use {
    #[default]
    Idle,
    Attaching,
    Attached(Attachment),
    /// See [`Stamp::Elsewhere`].
    Elsewhere,
}

#[derive(Default)]
pub(super) struct Changes {
    pub(super) has_writes: bool,
    pub(super) may_end_sharing: bool,
}

/// A volume whose shared blocks can be measured, as it was at one moment.
pub(super) struct Candidate {
    pub(super) name: String,
    pub(super) footprint: Footprint,
    copies_ended: u64,
}

/// Ends [`Index::announce`] or [`Index::hold`] when it is dropped.
pub(super) struct Guard<'a> {
    index: &'a Index,
    key: Key,
    end: fn(&mut State, &Key),
}

type Key = (ImageKind, String);

#[derive(Default)]
struct State {
    entries: BTreeMap<Key, Tracked>,
    /// Images that are being created, and whether their ID names no disk.
    announced: BTreeMap<Key, bool>,
    /// The modification time of each directory when it was last listed.
    listed: [Option<SystemTime>; 2],
    is_loaded: bool,
    version: u64,
}

struct Tracked {
    entry: Entry,
    used: Use,
    shared: Option<u64>,
    /// False while somebody may still be writing the files.
    is_settled: bool,
    copies_begun: u64,
    copies_ended: u64,
}

impl Index {
    pub(super) fn new(images: [Images; 2]) -> Self {
        Self { images, state: Mutex::default(), reading: Mutex::default() }
    }

    pub(super) fn images(&self, kind: ImageKind) -> &Images {
        &self.images[kind as usize]
    }

    /// Rises with each change.
    pub(crate) fn version(&self) -> u64 {
        self.state.lock().version
    }

    pub(crate) fn has(&self, kind: ImageKind, name: &str) -> bool {
        self.state.lock().entries.contains_key(&(kind, name.to_owned()))
    }

    /// Whether an ID without a disk may belong to an image here.
    pub(crate) fn has_plain_ids(&self) -> bool {
        self.state.lock().has_plain_ids()
    }

    pub(super) fn footprint(&self, kind: ImageKind, name: &str) -> Option<Footprint> {
        let key = (kind, name.to_owned());
        self.state.lock().entries.get(&key).map(|image| image.footprint(kind))
    }

    /// The function must not block.
    pub(super) fn map<T>(&self, function: impl Fn(ImageKind, &Entry, Footprint) -> T) -> Vec<T> {
        let state = self.state.lock();
        let all = state.entries.iter();
        all.map(|((kind, _), image)| function(*kind, &image.entry, image.footprint(*kind)))
            .collect()
    }

    /// The stamps for the note, and whether the ID of some image names no disk.
    pub(super) fn stamps(&self) -> (Stamps, bool) {
        let state = self.state.lock();
        let announced = state.announced.keys().map(|key| (key, Stamp::Incomplete));
        let all = announced.chain(state.entries.iter().map(|(key, image)| (key, image.stamp())));
        let stamps = all.map(|((kind, name), stamp)| (kind.key(name), stamp));
        (stamps.collect(), state.has_plain_ids())
    }

    /// Reads one image again. Returns whether it has changed.
    pub(crate) fn refresh(&self, kind: ImageKind, name: &str) -> bool {
        let _reading = self.reading.lock();
        let entry = match self.images(kind).entry(name) {
            // The last known size and time are better than none.
            Err(_) if self.has(kind, name) => return false,
            Err(_) => self.images(kind).entry_or_damaged(name),
            Ok(entry) => entry,
        };
        self.state.lock().apply((kind, name.to_owned()), entry)
    }

    /// Finds what has changed without a call. For an idle pool, it looks only at two directories.
    pub(super) fn update(&self) -> Result<Changes, Status> {
        let mut changes = Changes::default();
        let mut due = BTreeSet::new();
        for kind in ImageKind::ALL {
            due.extend(self.added_or_removed(kind)?);
        }
        changes.may_end_sharing = !due.is_empty();
        let mut attached = Vec::new();
        for (key, image) in &self.state.lock().entries {
            match image.used {
                Use::Attached(attachment) => attached.push((key.1.clone(), attachment)),
                _ if !image.is_settled || image.entry.facts.is_none() => {
                    _ = due.insert(key.clone());
                }
                _ => {}
            }
        }
        for (kind, name) in due {
            self.refresh(kind, &name);
        }
        for (name, attachment) in attached {
            // The last write comes before the end of the attachment.
            let has_ended = !attachment.is_current();
            let is_written = self.refresh(ImageKind::Volume, &name);
            let mut state = self.state.lock();
            let Some(image) = state.entries.get_mut(&(ImageKind::Volume, name)) else { continue };
            changes.has_writes |= is_written;
            changes.may_end_sharing |= is_written && image.shared != Some(0);
            if has_ended && image.used == Use::Attached(attachment) {
                image.used = Use::Idle;
                state.version += 1;
            }
        }
        self.state.lock().is_loaded = true;
        Ok(changes)
    }

    pub(super) fn used(&self, volume: &str) -> Use {
        let key = (ImageKind::Volume, volume.to_owned());
        self.state.lock().entries.get(&key).map_or(Use::Idle, |image| image.used)
    }

    pub(super) fn set_used(&self, volume: &str, used: Use) {
        let mut state = self.state.lock();
        state.version += 1;
        if let Some(image) = state.entries.get_mut(&(ImageKind::Volume, volume.to_owned())) {
            image.used = used;
        }
    }

    pub(super) fn has_attached(&self) -> bool {
        self.state.lock().entries.values().any(|image| matches!(image.used, Use::Attached(_)))
    }

    /// Puts an image into the note before it exists.
    pub(super) fn announce(&self, kind: ImageKind, name: &str, has_plain_id: bool) -> Guard<'_> {
        let (mut state, key) = (self.state.lock(), (kind, name.to_owned()));
        state.announced.insert(key.clone(), has_plain_id);
        state.version += 1;
        let end = |state: &mut State, key: &Key| _ = state.announced.remove(key);
        Guard { index: self, key, end }
    }

    /// Keeps the need of an image from falling while a copy may share all its blocks again. Afterwards
    /// its shared blocks have to be measured.
    pub(super) fn hold(&self, kind: ImageKind, name: &str) -> Guard<'_> {
        let key = (kind, name.to_owned());
        if let Some(image) = self.state.lock().entries.get_mut(&key) {
            image.copies_begun += 1;
        }
        let end = |state: &mut State, key: &Key| {
            if let Some(image) = state.entries.get_mut(key) {
                image.copies_ended = image.copies_begun.min(image.copies_ended + 1);
                image.shared = None;
            }
        };
        Guard { index: self, key, end }
    }

    /// The volumes that may share blocks.
    pub(super) fn candidates(&self) -> Vec<Candidate> {
        let state = self.state.lock();
        let volumes = state.entries.iter().filter(|((kind, _), image)| {
            *kind == ImageKind::Volume && image.shared != Some(0) && !image.is_held()
        });
        let candidate = |((_, name), image): (&Key, &Tracked)| Candidate {
            name: name.clone(),
            footprint: image.footprint(ImageKind::Volume),
            copies_ended: image.copies_ended,
        };
        volumes.map(candidate).collect()
    }

    /// Does nothing if a copy has begun since the candidate was chosen.
    pub(super) fn set_shared(&self, candidate: Candidate, shared: u64) {
        let mut state = self.state.lock();
        if let Some(image) = state.entries.get_mut(&(ImageKind::Volume, candidate.name))
            && image.copies_begun == candidate.copies_ended
            && image.shared.replace(shared) != Some(shared)
        {
            state.version += 1;
        }
    }

    fn added_or_removed(&self, kind: ImageKind) -> Result<Vec<Key>, Status> {
        let modified = self.images(kind).modified()?;
        if self.state.lock().listed[kind as usize] == Some(modified) {
            return Ok(Vec::new());
        }
        let is_final = !modified.elapsed().is_ok_and(|age| age < TIME_STEP);
        let found =
            BTreeSet::from_iter(self.images(kind).names()?.into_iter().map(|it| (kind, it)));
        let mut state = self.state.lock();
        state.listed[kind as usize] = is_final.then_some(modified);
        let removed = state.entries.keys().filter(|key| key.0 == kind && !found.contains(key));
        let added = found.iter().filter(|key| !state.entries.contains_key(key));
        Ok(removed.chain(added).cloned().collect())
    }
}

impl Account for Index {
    fn footprints(&self) -> Vec<Footprint> {
        self.map(|_, _, footprint| footprint)
    }
}

impl State {
    fn apply(&mut self, key: Key, entry: Option<Entry>) -> bool {
        let has_changed = match (entry, self.entries.get_mut(&key)) {
            (None, _) => self.entries.remove(&key).is_some(),
            (Some(entry), Some(image)) => {
                image.is_settled = image.entry == entry;
                image.entry = entry;
                !image.is_settled
            }
            (Some(entry), None) => {
                let (used, shared, is_settled) = (Use::Idle, None, !self.is_loaded);
                let image =
                    Tracked { entry, used, shared, is_settled, copies_begun: 0, copies_ended: 0 };
                self.entries.insert(key, image);
                true
            }
        };
        self.version += u64::from(has_changed);
        has_changed
    }

    fn has_plain_ids(&self) -> bool {
        let is_plain =
            |image: &Tracked| image.entry.facts.as_ref().is_none_or(|it| it.disk.is_none());
        self.announced.values().any(|is_plain| *is_plain) || self.entries.values().any(is_plain)
    }
}

impl Tracked {
    fn stamp(&self) -> Stamp {
        match self.used {
            Use::Idle => self.entry.stamp(),
            Use::Attaching | Use::Attached(_) => Stamp::Attached,
            Use::Elsewhere => Stamp::Elsewhere,
        }
    }

    fn is_held(&self) -> bool {
        self.copies_begun != self.copies_ended
    }

    fn footprint(&self, kind: ImageKind) -> Footprint {
        let Entry { name, size, allocated, facts, .. } = &self.entry;
        // Two families with the same hash count as one, which only raises the needs.
        let mut family = DefaultHasher::new();
        facts.as_ref().map_or(&**name, |facts| facts.family(name)).hash(&mut family);
        Footprint {
            family: family.finish(),
            is_stray: facts.as_ref().is_none_or(|facts| facts.is_stray()),
            is_thick: kind == ImageKind::Volume && facts.as_ref().is_some_and(|facts| !facts.thin),
            size: *size,
            allocated: *allocated,
            shared: self.shared,
        }
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        let mut state = self.index.state.lock();
        (self.end)(&mut state, &self.key);
        state.version += 1;
    }
}
