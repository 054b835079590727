//! What the node remembers of each disk, so that a missing one is not taken for an empty one.
//!
//! A note is a file in `disks`, next to the driver's socket and so on the kubelet's disk. Its name is the
//! ID of its disk, or `_` and the pool while that has none. People delete it when the disk is gone for good.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use csi_node::At;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::id::{DEFAULT, is_disk};
use crate::system::{mounts, replace_file};

/// What versions without pools read, also after a rollback: the directory of the default pool and its
/// place, while it has images.
const EARLIER_FILE: &str = "place-of-volumes";

#[derive(Clone)]
pub(crate) struct Notes(PathBuf);

/// One pool must not remove the directory while another is about to write to it.
static WRITING: Mutex<()> = Mutex::new(());

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Note {
    pub(crate) node: String,
    pub(crate) pool: String,
    pub(crate) dir: PathBuf,
    /// Where the directory is on its disk: `/` if it is the whole disk.
    pub(crate) place: PathBuf,
    /// As `statvfs` identifies it.
    pub(crate) file_system: Option<u64>,
    pub(crate) has_images: bool,
    /// Whether it has images whose IDs name no disk.
    pub(crate) has_plain_ids: bool,
}

impl Notes {
    pub(crate) fn at(socket_dir: &Path) -> Self {
        Self(socket_dir.join("disks"))
    }

    /// Takes over what an earlier version has noted, and forgets empty disks that no pool has now.
    pub(crate) fn update(&self, node: &str, dirs: &[&Path]) {
        let earlier = fs::read_to_string(self.0.with_file_name(EARLIER_FILE)).unwrap_or_default();
        if let Some((dir, place)) = earlier.split_once('\n')
            && !self
                .of(dir.as_ref())
                .iter()
                .any(|it| it.1.has_images && it.1.place == Path::new(place))
        {
            let (node, pool) = (node.to_owned(), DEFAULT.to_owned());
            let (dir, place) = (dir.into(), place.into());
            let (file_system, has_images, has_plain_ids) = (None, true, true);
            self.write(
                None,
                &Note { node, pool, dir, place, file_system, has_images, has_plain_ids },
                true,
            );
        }
        for (disk, note) in self.all() {
            if !note.has_images && !dirs.contains(&&*note.dir) {
                remove(&self.file(&disk));
            }
        }
    }

    /// With the ID of the disk. They are read each time, because people delete them.
    pub(crate) fn all(&self) -> Vec<(String, Note)> {
        let read = |file: io::Result<fs::DirEntry>| {
            let file = file.ok()?;
            let disk = file.file_name().into_string().ok().filter(|it| !it.starts_with('.'))?;
            Some((disk, serde_json::from_slice(&fs::read(file.path()).ok()?).ok()?))
        };
        let mut notes: Vec<_> = self.0.read_dir().into_iter().flatten().filter_map(read).collect();
        notes.sort_by(|a, b| a.0.cmp(&b.0));
        notes
    }

    pub(crate) fn of(&self, dir: &Path) -> Vec<(String, Note)> {
        self.all().into_iter().filter(|(_, note)| note.dir == dir).collect()
    }

    /// Replaces the notes of its directory, except those of other disks with images. Writes only what
    /// has changed. CSI wants no files next to the socket, so a note that is not needed is removed.
    pub(crate) fn write(&self, disk: Option<&str>, note: &Note, is_needed: bool) {
        let _writing = WRITING.lock();
        let name = disk.map_or_else(|| format!("_{}", note.pool), str::to_owned);
        if !is_needed {
            remove(&self.file(&name));
        } else if !save(&self.file(&name), &serde_json::to_vec(note).unwrap_or_default()) {
            return;
        }
        for (other, old) in self.of(&note.dir).into_iter().filter(|it| it.0 != name) {
            // A disk without an ID has got one since.
            if disk.is_some() && (!is_disk(&other) || !old.has_images || old.was_emptied(note)) {
                remove(&self.file(&other));
            }
        }
        let earlier = self.0.with_file_name(EARLIER_FILE);
        if note.pool == DEFAULT && note.has_images {
            save(
                &earlier,
                &[&note.dir, &note.place].map(|it| it.as_os_str().as_bytes()).join(&b'\n'),
            );
        } else if note.pool == DEFAULT {
            remove(&earlier);
        }
        // Fails while there are notes.
        _ = fs::remove_dir(&self.0);
    }

    /// All files that remember the disks of a pool.
    pub(crate) fn files(&self, pool: &str, dir: &Path) -> Vec<PathBuf> {
        let earlier = Some(self.0.with_file_name(EARLIER_FILE));
        let earlier = earlier.filter(|file| pool == DEFAULT && file.exists());
        self.of(dir).iter().map(|(disk, _)| self.file(disk)).chain(earlier).collect()
    }

    pub(crate) fn file(&self, disk: &str) -> PathBuf {
        self.0.join(disk)
    }
}

impl Note {
    /// Whether a directory in this place only stands in for the noted one.
    pub(crate) fn is_missed_at(&self, place: &Path, is_empty: bool) -> bool {
        // Under a mount point, the place is the path of that point and then the noted place.
        let is_unmounted = place.ends_with(self.place.strip_prefix("/").unwrap_or(&self.place));
        place != self.place
            && if is_empty {
                is_unmounted || self.has_images
            } else {
                is_unmounted && self.has_images
            }
    }

    /// Whether the same directory is empty now, as after a new installation. A whole disk that is
    /// empty may be another one with the same device number.
    fn was_emptied(&self, now: &Self) -> bool {
        (&self.place, self.file_system) == (&now.place, now.file_system)
            && !now.has_images
            && now.place != Path::new("/")
    }
}

/// Where a directory is on its disk, or would be.
pub(crate) fn place(dir: &Path) -> Result<PathBuf, Status> {
    let dir = std::path::absolute(dir).at(dir)?;
    let existing = dir.ancestors().find(|it| it.exists()).unwrap_or(&dir);
    let path =
        existing.canonicalize().at(existing)?.join(dir.strip_prefix(existing).unwrap_or(&dir));
    let mounts = mounts()?;
    let place =
        mounts.above(&path).and_then(|it| Some(it.root.join(path.strip_prefix(&it.point).ok()?)));
    place.ok_or_else(|| Status::internal(format!("{}: no mount", path.display())))
}

/// Returns whether the file has this content now.
fn save(file: &Path, content: &[u8]) -> bool {
    if fs::read(file).is_ok_and(|old| old == content) {
        return true;
    }
    let result =
        fs::create_dir_all(file.with_file_name("")).and_then(|()| replace_file(file, content));
    let report = |error: &io::Error| {
        tracing::warn!(file = %file.display(), "cannot note where the volumes are: {error}");
    };
    result.inspect_err(report).is_ok()
}

fn remove(file: &Path) {
    if let Err(error) = fs::remove_file(file)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(file = %file.display(), "cannot remove: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_mount_point_is_told_from_a_new_disk() {
        // Whether it is missed if the directory is empty, and if it has images
        for (noted, has_images, now, expected) in [
            ("/", true, "/mnt/fast", [true, true]),
            ("/loop", true, "/mnt/disk/loop", [true, true]),
            ("/", false, "/mnt/fast", [true, false]),
            ("/", true, "/", [false, false]),
            ("/mnt/fast", false, "/", [false, false]),
            ("/mnt/fast", true, "/", [true, false]),
            ("/@/data", true, "/@/.snapshots/5/data", [true, false]),
        ] {
            let (node, pool, dir, file_system, has_plain_ids) = Default::default();
            let place = noted.into();
            let note = Note { node, pool, dir, place, file_system, has_images, has_plain_ids };
            let found = [true, false].map(|is_empty| note.is_missed_at(now.as_ref(), is_empty));
            assert_eq!(found, expected, "{noted} {has_images} {now}");
        }
    }
}
