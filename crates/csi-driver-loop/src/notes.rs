//! What the node remembers of each disk, so that a missing one is not taken for an empty one.
//!
//! A note is a file in `disks`, next to the driver's socket and so on the kubelet's disk. Its name is the
//! ID of its disk, or `_` and the pool while that has none. People delete it when the disk is gone for good.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use csi_node::At;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::id::{DEFAULT, is_disk};
use crate::system::{mounts, replace_file};

/// What versions without pools read, also after a rollback: the directory of the default pool and its
/// place, while it has images.
const EARLIER_FILE: &str = "place-of-volumes";

#[derive(Clone)]
pub(crate) struct Notes(PathBuf);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Note {
    pub(crate) node: String,
    pub(crate) pool: String,
    pub(crate) dir: PathBuf,
    /// Where the directory is on its disk: `/` if it is the whole disk.
    pub(crate) place: PathBuf,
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
        if let Some((dir, place)) = earlier.split_once('\n').filter(|_| !self.0.exists()) {
            let (node, pool) = (node.to_owned(), DEFAULT.to_owned());
            let (dir, place) = (dir.into(), place.into());
            self.write(
                None,
                &Note { node, pool, dir, place, has_images: true, has_plain_ids: true },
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

    /// Replaces the notes of its directory, except those of other disks with images. Returns whether it
    /// has worked.
    pub(crate) fn write(&self, disk: Option<&str>, note: &Note) -> bool {
        let name = disk.map_or_else(|| format!("_{}", note.pool), str::to_owned);
        let file = self.file(&name);
        let text = fs::create_dir_all(&self.0).and_then(|()| Ok(serde_json::to_vec(note)?));
        if let Err(error) = text.and_then(|text| replace_file(&file, &text)) {
            tracing::warn!(file = %file.display(), "cannot note where the volumes are: {error}");
            return false;
        }
        for (other, old) in self.of(&note.dir).into_iter().filter(|it| it.0 != name) {
            // A disk without an ID has got one since.
            if !is_disk(&other) || !old.has_images {
                remove(&self.file(&other));
            }
        }
        if note.pool == DEFAULT {
            let file = self.0.with_file_name(EARLIER_FILE);
            let text = [&note.dir, &note.place].map(|it| it.as_os_str().as_bytes()).join(&b'\n');
            return if note.has_images {
                replace_file(&file, &text).is_ok()
            } else {
                remove(&file)
            };
        }
        true
    }

    pub(crate) fn file(&self, disk: &str) -> PathBuf {
        self.0.join(disk)
    }
}

impl Note {
    /// Whether an empty directory in this place stands in for the noted one. An unused directory may
    /// get a disk mounted on it, which makes its place shorter.
    pub(crate) fn is_missed_at(&self, place: &Path) -> bool {
        place != self.place && (self.has_images || place.iter().count() > self.place.iter().count())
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

/// Returns whether it is gone.
fn remove(file: &Path) -> bool {
    let error = fs::remove_file(file).err().filter(|error| error.kind() != ErrorKind::NotFound);
    error
        .inspect(|error| tracing::warn!(file = %file.display(), "cannot remove: {error}"))
        .is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_mount_point_is_told_from_a_new_disk() {
        for (noted, has_images, now, expected) in [
            ("/", true, "/mnt/fast", true),
            ("/", false, "/mnt/fast", true),
            ("/", true, "/", false),
            ("/mnt/fast", false, "/", false),
            ("/mnt/fast", true, "/", true),
        ] {
            let (node, pool, dir) = Default::default();
            let note =
                Note { node, pool, dir, place: noted.into(), has_images, has_plain_ids: false };
            assert_eq!(note.is_missed_at(now.as_ref()), expected, "{noted} {has_images} {now}");
        }
    }
}
