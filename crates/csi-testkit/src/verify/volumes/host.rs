//! The node: the kubelet's folder, the mounts in it, and the loop devices of our volumes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use csi_identity::Mounts;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::linux;

const MOUNTINFO_PATH: &str = "/proc/thread-self/mountinfo";
const DETACH_TIMEOUT: Duration = Duration::from_secs(3);
const CAP_SYS_RESOURCE: u32 = 24;

pub(super) struct HostNode {
    /// A new folder, so all in it is ours.
    pub(super) root: PathBuf,
    /// Whether this thread and its children have other mounts than the process.
    has_mount_namespace: bool,
    /// Those that were attached at the start.
    preexisting_devices: BTreeSet<LoopDevice>,
    own_devices: Mutex<BTreeSet<LoopDevice>>,
}

/// A loop device with what tells it from a later one of this name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LoopDevice {
    name: String,
    /// Linux has this from 5.15 on.
    sequence: Option<String>,
    pub(super) file: PathBuf,
}

/// A block device, with what tells it from a later device that has its number.
#[derive(PartialEq)]
pub(super) struct BlockDevice {
    sysfs: PathBuf,
    sequence: Option<String>,
}

impl HostNode {
    /// With `is_separate`, the calling thread gets a copy of the mounts. The kernel removes all that is
    /// mounted there when the thread and its children end, also after a kill.
    pub(super) fn new(root: PathBuf, has_mount_namespace: bool) -> io::Result<Self> {
        let preexisting_devices = fs::read_dir("/sys/block").into_iter().flatten().flatten();
        let preexisting_devices = preexisting_devices
            .filter_map(|device| LoopDevice::from_sysfs(&device.path()))
            .collect();
        fs::create_dir(&root)
            .map_err(|error| with_context(&format!("create {}", root.display()), error))?;
        let host = Self {
            root: root.canonicalize()?,
            has_mount_namespace,
            preexisting_devices,
            own_devices: Mutex::default(),
        };
        if has_mount_namespace {
            linux::separate_mounts(&host.root)
                .map_err(|error| with_context("make a mount namespace", error))?;
        }
        Ok(host)
    }

    /// The mount points at and below a path, the oldest first.
    pub(super) fn mounts(&self, below: &Path) -> Vec<PathBuf> {
        let mounts = read_mount_table().unwrap_or_default();
        let points = mounts.iter().map(|mount| mount.point.clone());
        points.filter(|point| point.starts_with(below) && *point != self.root).collect()
    }

    /// Returns as soon as something is mounted at this path, or when `is_over`.
    pub(super) fn wait_for_mount(&self, path: &Path, is_over: impl Fn() -> bool) {
        let Ok(table) = File::open(MOUNTINFO_PATH) else { return };
        let interval = Timespec::try_from(Duration::from_millis(20)).unwrap_or_default();
        while !is_over() && self.mounts(path).is_empty() {
            let _ = poll(&mut [PollFd::new(&table, PollFlags::PRI)], Some(&interval));
        }
    }

    pub(super) fn unmount_all(&self) {
        let points = self.mounts(&self.root);
        // Otherwise the unmount of a copy would reach its original, outside of our folder.
        for point in &points {
            let _ = linux::stop_propagation(point);
        }
        for point in points.iter().rev() {
            // It may have gone with another one.
            let _ = linux::unmount_lazily(point);
        }
    }

    /// The loop device that a target shows as a whole.
    pub(super) fn loop_device_at(&self, target: &Path) -> Option<LoopDevice> {
        let mounts = read_mount_table().unwrap_or_default();
        let device = match mounts.at(target) {
            Some(mount) if mount.root.parent().is_none() => Some(mount.device),
            _ if target.starts_with(self.root.join("pods")) => None,
            _ => fs::metadata(target)
                .ok()
                .filter(|it| it.file_type().is_block_device())
                .map(|it| it.rdev()),
        };
        LoopDevice::from_sysfs(&fs::canonicalize(linux::sysfs_directory(device?)?).ok()?)
    }

    /// The block device with the filesystem that is mounted at a target.
    pub(super) fn block_device_at(&self, target: &Path) -> Option<BlockDevice> {
        let device = read_mount_table().ok()?.at(target)?.device;
        BlockDevice::from_sysfs(linux::sysfs_directory(device)?)
    }

    /// Call this only for the device of one of our volumes.
    pub(super) fn record_own_device(&self, device: LoopDevice) {
        if !self.preexisting_devices.iter().any(LoopDevice::is_attached_as(&device)) {
            self.own_devices.lock().insert(device);
        }
    }

    /// The kernel delays a detach while another process, such as udev, has the device open.
    pub(super) fn wait_for_detach(&self) {
        let start = Instant::now();
        while self.own_devices.lock().iter().any(LoopDevice::is_still_attached)
            && start.elapsed() < DETACH_TIMEOUT
        {
            sleep(Duration::from_millis(10));
        }
    }

    /// Detaches the loop devices of our volumes, and returns the names of those that were attached.
    pub(super) fn detach_devices(&self) -> Vec<String> {
        let mut own_devices = std::mem::take(&mut *self.own_devices.lock());
        own_devices.retain(LoopDevice::is_still_attached);
        let names = own_devices.into_iter().map(|device| format!("/dev/{}", device.name));
        let detach = |name: &String| {
            let _ = Command::new("losetup").args(["--detach", name]).stderr(Stdio::null()).status();
        };
        names.inspect(detach).collect()
    }
}

impl Drop for HostNode {
    fn drop(&mut self) {
        self.unmount_all();
        // Otherwise the files of a volume could be deleted.
        if read_mount_table().is_ok() && self.mounts(&self.root).is_empty() {
            if self.has_mount_namespace {
                let _ = linux::unmount_lazily(&self.root);
            }
            let _ = fs::remove_dir_all(&self.root);
        }
    }
}

impl BlockDevice {
    /// A detached loop device or network block device stays in sysfs, with a size of zero.
    fn from_sysfs(sysfs: PathBuf) -> Option<Self> {
        let has_size = fs::read_to_string(sysfs.join("size")).ok()?.trim() != "0";
        let sequence = fs::read_to_string(sysfs.join("diskseq")).ok();
        has_size.then_some(Self { sysfs, sequence })
    }

    pub(super) fn is_present(&self) -> bool {
        Self::from_sysfs(self.sysfs.clone()).as_ref() == Some(self)
    }
}

impl LoopDevice {
    /// None unless this folder of sysfs is that of an attached loop device.
    fn from_sysfs(sysfs: &Path) -> Option<Self> {
        let file = fs::read_to_string(sysfs.join("loop/backing_file")).ok()?;
        let sequence = fs::read_to_string(sysfs.join("diskseq")).ok();
        let file = file.trim_end().trim_end_matches(" (deleted)").into();
        Some(Self { name: sysfs.file_name()?.to_str()?.to_owned(), sequence, file })
    }

    /// The kernel shows only the end of a path whose mount has gone with a container.
    pub(super) fn has_file(&self, file: &Path) -> bool {
        let ends_with = |a: &Path, b: &Path| a.ends_with(b.strip_prefix("/").unwrap_or(b));
        ends_with(&self.file, file) || ends_with(file, &self.file)
    }

    fn is_still_attached(&self) -> bool {
        Self::from_sysfs(&Path::new("/sys/block").join(&self.name))
            .iter()
            .any(Self::is_attached_as(self))
    }

    fn is_attached_as(earlier: &Self) -> impl Fn(&Self) -> bool {
        |it| {
            (&it.name, &it.sequence) == (&earlier.name, &earlier.sequence)
                && it.has_file(&earlier.file)
        }
    }
}

/// Whether processes here can grow a mounted ext4. Root in a container often cannot.
pub(super) fn can_grow_mounted_ext4() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bits = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    let bits = bits.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    bits.is_none_or(|bits| bits >> CAP_SYS_RESOURCE & 1 == 1)
}

/// This thread may have other mounts than its process.
fn read_mount_table() -> io::Result<Mounts> {
    Ok(Mounts::parse(&fs::read(MOUNTINFO_PATH)?))
}

fn with_context(what: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {what}: {error}"))
}
