//! Manages the host that acts as the node: the run's kubelet directory, the mounts in that
//! directory, and the loop devices of the run's volumes.
//!
//! The cleanup must never harm the host. It unmounts only below the run's own directory, and
//! detaches only the loop devices that the run's volumes have used. It deletes the directory only
//! if nothing is mounted there any more.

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
/// How long to wait until the loop devices of deleted volumes are detached.
const DETACH_TIMEOUT: Duration = Duration::from_secs(3);
const CAP_SYS_RESOURCE: u32 = 24;

/// The host on which the test run mounts volumes. Dropping the value removes the run's mounts and
/// its directory.
pub(super) struct HostNode {
    /// The directory that acts as the kubelet's directory. The test run has created it, so
    /// everything in it belongs to the run.
    pub(super) root: PathBuf,
    /// Whether the test run's thread and its child processes have their own mount namespace.
    has_mount_namespace: bool,
    /// The loop devices that were already attached when the test run started. The run never
    /// detaches them.
    preexisting_devices: BTreeSet<LoopDevice>,
    /// The loop devices that the test run's volumes have used.
    own_devices: Mutex<BTreeSet<LoopDevice>>,
}

/// An attached loop device. Its sequence number and backing file distinguish it from a later device
/// with the same name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LoopDevice {
    name: String,
    /// The kernel's `diskseq` number of the device, which exists since Linux 5.15.
    sequence: Option<String>,
    /// The path of the backing file.
    pub(super) file: PathBuf,
}

/// A block device. Its sequence number distinguishes it from a later device with the same device
/// number.
#[derive(PartialEq)]
pub(super) struct BlockDevice {
    sysfs: PathBuf,
    sequence: Option<String>,
}

impl HostNode {
    /// Creates the test run's directory at `root`.
    ///
    /// If `has_mount_namespace` is true, this also moves the calling thread into a new mount
    /// namespace. The kernel removes all mounts of that namespace when the thread and its children
    /// end, even after a kill.
    pub(super) fn new(root: PathBuf, has_mount_namespace: bool) -> io::Result<Self> {
        let devices = fs::read_dir("/sys/block").into_iter().flatten().flatten();
        let preexisting_devices =
            devices.filter_map(|device| LoopDevice::from_sysfs(&device.path())).collect();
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

    /// Returns the mount points at and below a path, the oldest first. The simulated kubelet
    /// directory is left out, although it can be a mount point itself.
    pub(super) fn mounts(&self, below: &Path) -> Vec<PathBuf> {
        let mounts = read_mount_table().unwrap_or_default();
        let points = mounts.iter().map(|mount| mount.point.clone());
        points.filter(|point| point.starts_with(below) && *point != self.root).collect()
    }

    /// Waits until something is mounted at this path, or until `is_over` returns true.
    pub(super) fn wait_for_mount(&self, path: &Path, is_over: impl Fn() -> bool) {
        let Ok(table) = File::open(MOUNTINFO_PATH) else { return };
        let interval = Timespec::try_from(Duration::from_millis(20)).unwrap_or_default();
        while !is_over() && self.mounts(path).is_empty() {
            let _ = poll(&mut [PollFd::new(&table, PollFlags::PRI)], Some(&interval));
        }
    }

    /// Lazily unmounts everything below the simulated kubelet directory, without calling the
    /// driver.
    pub(super) fn unmount_all(&self) {
        let points = self.mounts(&self.root);
        // Propagation is stopped first. Otherwise, unmounting a bind mount could also unmount its
        // original, outside the run's directory.
        for point in &points {
            let _ = linux::stop_propagation(point);
        }
        for point in points.iter().rev() {
            // The unmount fails if the mount has already vanished together with another mount.
            let _ = linux::unmount_lazily(point);
        }
    }

    /// Returns the loop device whose whole filesystem is mounted at a target path, or whose device
    /// file is the target path.
    pub(super) fn loop_device_at(&self, target: &Path) -> Option<LoopDevice> {
        let device = self.device_number_at(target)?;
        LoopDevice::from_sysfs(&fs::canonicalize(linux::sysfs_directory(device)?).ok()?)
    }

    /// Returns the device number of the block device that is published at a target path, as a
    /// mounted filesystem or as a device file. Returns `None` for a bind mount of only a
    /// subdirectory.
    fn device_number_at(&self, target: &Path) -> Option<u64> {
        let mounts = read_mount_table().unwrap_or_default();
        if let Some(mount) = mounts.at(target)
            && mount.root.parent().is_none()
        {
            return Some(mount.device);
        }
        // The target paths of raw block volumes are outside this directory.
        if target.starts_with(self.root.join("pods")) {
            return None;
        }
        let metadata = fs::metadata(target).ok()?;
        metadata.file_type().is_block_device().then(|| metadata.rdev())
    }

    /// Returns the block device with the filesystem that is mounted at a target path.
    pub(super) fn block_device_at(&self, target: &Path) -> Option<BlockDevice> {
        let device = read_mount_table().ok()?.at(target)?.device;
        BlockDevice::from_sysfs(linux::sysfs_directory(device)?)
    }

    /// Records a loop device for the cleanup, unless the device was attached before the test run.
    /// Call this only for the device of a volume that the run has created.
    pub(super) fn record_own_device(&self, device: LoopDevice) {
        if !self
            .preexisting_devices
            .iter()
            .any(|preexisting| preexisting.is_same_attachment(&device))
        {
            self.own_devices.lock().insert(device);
        }
    }

    /// Waits up to [`DETACH_TIMEOUT`] until the test run's loop devices are detached. The kernel
    /// delays a detach while another process, such as udev, has the device open.
    pub(super) fn wait_for_detach(&self) {
        let start = Instant::now();
        while self.own_devices.lock().iter().any(LoopDevice::is_still_attached)
            && start.elapsed() < DETACH_TIMEOUT
        {
            sleep(Duration::from_millis(10));
        }
    }

    /// Detaches the loop devices of the test run's volumes, and returns the paths of the devices
    /// that were still attached.
    pub(super) fn detach_devices(&self) -> Vec<String> {
        let mut own_devices = std::mem::take(&mut *self.own_devices.lock());
        own_devices.retain(LoopDevice::is_still_attached);
        let paths: Vec<_> =
            own_devices.into_iter().map(|device| format!("/dev/{}", device.name)).collect();
        for path in &paths {
            let _ = Command::new("losetup").args(["--detach", path]).stderr(Stdio::null()).status();
        }
        paths
    }
}

impl Drop for HostNode {
    fn drop(&mut self) {
        self.unmount_all();
        // The directory is removed only if nothing is mounted in it. Otherwise the files of a
        // volume could be deleted.
        if read_mount_table().is_ok() && self.mounts(&self.root).is_empty() {
            if self.has_mount_namespace {
                let _ = linux::unmount_lazily(&self.root);
            }
            let _ = fs::remove_dir_all(&self.root);
        }
    }
}

impl BlockDevice {
    /// Reads the block device with this sysfs directory. Returns `None` if its size is zero,
    /// because a detached loop device or network block device stays in sysfs with that size.
    fn from_sysfs(sysfs: PathBuf) -> Option<Self> {
        let has_size = fs::read_to_string(sysfs.join("size")).ok()?.trim() != "0";
        let sequence = fs::read_to_string(sysfs.join("diskseq")).ok();
        has_size.then_some(Self { sysfs, sequence })
    }

    /// Whether the device is still attached, and has not been replaced by another device.
    pub(super) fn is_present(&self) -> bool {
        Self::from_sysfs(self.sysfs.clone()).as_ref() == Some(self)
    }
}

impl LoopDevice {
    /// Reads the loop device with this sysfs directory. Returns `None` if the directory does not
    /// belong to an attached loop device.
    fn from_sysfs(sysfs: &Path) -> Option<Self> {
        let file = fs::read_to_string(sysfs.join("loop/backing_file")).ok()?;
        let sequence = fs::read_to_string(sysfs.join("diskseq")).ok();
        let file = file.trim_end().trim_end_matches(" (deleted)").into();
        Some(Self { name: sysfs.file_name()?.to_str()?.to_owned(), sequence, file })
    }

    /// Whether `file` is the backing file of this device. Only the ends of the paths are compared,
    /// because the kernel shows a shortened path if the file's mount has vanished with a container.
    pub(super) fn has_file(&self, file: &Path) -> bool {
        let ends_with =
            |path: &Path, suffix: &Path| path.ends_with(suffix.strip_prefix("/").unwrap_or(suffix));
        ends_with(&self.file, file) || ends_with(file, &self.file)
    }

    fn is_still_attached(&self) -> bool {
        let current = Self::from_sysfs(&Path::new("/sys/block").join(&self.name));
        current.is_some_and(|current| current.is_same_attachment(self))
    }

    /// Whether both values describe the same loop device with the same backing file.
    fn is_same_attachment(&self, other: &Self) -> bool {
        self.name == other.name && self.sequence == other.sequence && self.has_file(&other.file)
    }
}

/// Whether processes on this host can have CAP_SYS_RESOURCE, which is needed to grow a mounted ext4
/// filesystem. Root in a container often lacks this capability.
pub(super) fn can_grow_mounted_ext4() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bits = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    let bits = bits.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    bits.is_none_or(|bits| bits >> CAP_SYS_RESOURCE & 1 == 1)
}

/// Reads the mount table of the calling thread, which may have another mount namespace than its
/// process.
fn read_mount_table() -> io::Result<Mounts> {
    Ok(Mounts::parse(&fs::read(MOUNTINFO_PATH)?))
}

/// Prefixes an error with the action that has failed.
fn with_context(action: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {action}: {error}"))
}
