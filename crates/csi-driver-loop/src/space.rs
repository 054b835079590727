//! How much of the disk new volumes may take.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use csi_node::At;
use rustix::fs::{
    IFlags, Mode, OFlags, StatVfsMountFlags, ioctl_getflags, ioctl_setflags, open, statfs, statvfs,
};
use tonic::Status;

use crate::images::{Entry, Images, Source};
use crate::system::mounts;

/// As the kernel identifies Btrfs.
const BTRFS: i64 = 0x9123_683e;

/// The disk that has the images.
#[derive(Clone)]
pub(crate) struct Disk {
    dir: PathBuf,
    /// Percentage that volumes leave free.
    keep_free: u8,
    /// Whether the kubelet uses it too.
    pub(crate) is_shared: bool,
}

impl Disk {
    /// A share stays free if the kubelet uses the disk too: below 15 % it evicts pods, and that frees
    /// nothing of ours.
    pub(crate) fn new(dir: &Path, kubelet_dir: &Path, keep_free: u8) -> Result<Self, Status> {
        let mounts = mounts()?;
        let device = |dir: &Path| Some(mounts.above(&dir.canonicalize().ok()?)?.device);
        let is_shared = device(dir) == device(kubelet_dir);
        let keep_free = if is_shared { keep_free } else { 0 };
        tracing::info!(dir = %dir.display(), keep_free, "storing volumes");
        Ok(Self { dir: dir.to_owned(), keep_free, is_shared })
    }

    /// Bytes for new volumes. What existing ones may still need is not among them.
    pub(crate) fn free_space(&self, volumes: &Images, snapshots: &Images) -> Result<u64, Status> {
        let reserved = reserved(&volumes.scan()?.0, &snapshots.scan()?.0);
        Ok(self.available()?.saturating_sub(reserved))
    }

    /// Bytes that volumes may take, new and existing ones together.
    pub(crate) fn available(&self) -> Result<u64, Status> {
        Ok(self.room()?.available)
    }

    pub(crate) fn room(&self) -> Result<Room, Status> {
        let disk = statvfs(&self.dir).at(&self.dir)?;
        let kept = disk.f_blocks / 100 * u64::from(self.keep_free);
        let [size, free, available] =
            [disk.f_blocks, disk.f_bavail, disk.f_bavail.saturating_sub(kept)]
                .map(|blocks| blocks.saturating_mul(disk.f_frsize));
        Ok(Room { size, free, available })
    }

    pub(crate) fn is_read_only(&self) -> Result<bool, Status> {
        Ok(statvfs(&self.dir).at(&self.dir)?.f_flag.contains(StatVfsMountFlags::RDONLY))
    }
}

/// The bytes of a disk, as `df` shows them.
#[derive(Clone, Copy)]
pub(crate) struct Room {
    pub(crate) size: u64,
    pub(crate) free: u64,
    /// Without the share that stays free.
    pub(crate) available: u64,
}

impl Room {
    /// File systems refuse writes before the last block is gone.
    pub(crate) fn is_full(&self) -> bool {
        self.free < (self.size / 100).min(16 << 20)
    }
}

/// Bytes that volumes may still need.
pub(crate) fn reserved(volumes: &[Entry], snapshots: &[Entry]) -> u64 {
    // Snapshots are never written. Their volume needs new blocks for those that it shares with them, but only
    // once, however many snapshots there are.
    let mut shared = HashMap::new();
    for facts in snapshots.iter().filter_map(|snapshot| snapshot.facts.as_ref()) {
        let volume = facts.source.as_ref().map(Source::name);
        let most = shared.entry(volume).or_insert(0);
        *most = facts.reserved.max(*most);
    }
    let needed = |volume: &Entry| {
        let facts = volume.facts.as_ref()?;
        // A thick volume may need its holes again.
        let holes = if facts.thin { 0 } else { volume.size.saturating_sub(volume.allocated) };
        let shared = shared.get(&Some(&*volume.name)).copied().unwrap_or_default();
        Some(facts.reserved + holes + shared)
    };
    volumes.iter().filter_map(needed).sum()
}

/// On Btrfs, lets images keep the blocks that were taken for them. Otherwise each write takes new
/// ones, and a full disk stops volumes that have their space.
///
/// Images with and without this attribute cannot share blocks, so it needs two empty directories.
pub(crate) fn keep_blocks(images: [&Images; 2]) -> Result<(), Status> {
    let dirs = images.map(|images| &*images.dir);
    if !dirs.iter().all(|dir| statfs(*dir).is_ok_and(|disk| disk.f_type == BTRFS)) {
        return Ok(());
    }
    let is_empty = |dir: &&Path| dir.read_dir().is_ok_and(|mut files| files.next().is_none());
    let are_new = dirs.iter().all(is_empty);
    for dir in dirs {
        let file = open(dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).at(dir)?;
        let flags = ioctl_getflags(&file).at(dir)?;
        if flags.contains(IFlags::NOCOW) {
            continue;
        }
        if !are_new || ioctl_setflags(file, flags | IFlags::NOCOW).is_err() {
            let dir = dir.display();
            tracing::warn!(%dir, "without the attribute C, a full disk stops volumes");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn image(name: &str, source: Option<&str>, reserved: u64) -> Entry {
        let facts = json!({"fs": "ext4", "source": source.map(|id| json!({"volume": id})), "reserved": reserved});
        let facts = serde_json::from_value(facts).unwrap();
        Entry { name: name.to_owned(), size: 10, allocated: 10, facts }
    }

    #[test]
    fn snapshots_of_a_volume_reserve_its_size_once() {
        let volumes = [image("a", None, 0), image("b", None, 0), image("clone", Some("n/a"), 10)];
        let snapshots = [
            image("monday", Some("n/a"), 10),
            image("tuesday", Some("n/a"), 12),
            image("of a deleted volume", Some("n/c"), 10),
        ];
        assert_eq!(reserved(&volumes, &snapshots), 22);
    }

    #[test]
    fn a_share_of_the_kubelets_disk_stays_free() {
        let folder = tempfile::tempdir().unwrap();
        let images = Images::at(folder.path(), "", "node-1");
        let free = |kubelet_dir: &str, keep_free| {
            let disk = Disk::new(folder.path(), Path::new(kubelet_dir), keep_free).unwrap();
            disk.free_space(&images, &images).unwrap()
        };
        let kubelet_dir = folder.path().to_str().unwrap();
        assert_eq!(free(kubelet_dir, 100), 0);
        let (all, most) = (free(kubelet_dir, 0), free(kubelet_dir, 1));
        assert!(most < all, "{most} of {all}");
        // Another disk
        assert!(free("/proc", 100) > 0);
    }
}
