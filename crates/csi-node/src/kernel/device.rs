//! Opens a block device, and reads and writes it.

use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use csi_identity::Mount;
use rustix::fs::{Mode, OFlags, SeekFrom, fcntl_setfl, major, minor, open, seek};
use rustix::io::Errno;
use tonic::Status;

use crate::error::At;

/// The alignment in bytes at which direct I/O works on every disk. Offsets and lengths of reads
/// must be multiples of this size.
pub(crate) const IO_BLOCK_SIZE: usize = 4096;

/// The longest wait in [`wait_briefly_until`].
const MAX_BRIEF_WAIT: Duration = Duration::from_secs(5);

/// An open block device. While it is open, the kernel cannot give its name and number to another
/// device.
pub(crate) struct BlockDevice {
    file: File,
    /// The path of the device file, with symlinks resolved.
    path: PathBuf,
    /// The device number (`dev_t`), which combines the major and minor numbers.
    pub(crate) number: u64,
}

impl BlockDevice {
    /// Opens the block device at `path`. Returns `None` if the path or its disk is missing, or if
    /// the disk has the size 0.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>, Status> {
        let device = match open(path, OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::NOENT | Errno::NXIO | Errno::NODEV | Errno::NOMEDIUM) => return Ok(None),
            result => Self::new(result.at(path)?.into())?,
        };
        if device.size()? == 0 {
            return Ok(None);
        }
        Ok(Some(device))
    }

    /// Wraps an open file, and switches it to direct I/O. Fails if the file is not a block device.
    pub(crate) fn new(file: File) -> Result<Self, Status> {
        let link = format!("/proc/self/fd/{}", file.as_raw_fd());
        let path = fs::read_link(&link).at(&link)?;
        let metadata = file.metadata().at(&path)?;
        if !metadata.file_type().is_block_device() {
            let reason = format!("{} is not a block device", path.display());
            return Err(Status::failed_precondition(reason));
        }
        // The page cache may be stale, because another node may have written to the disk.
        fcntl_setfl(&file, OFlags::DIRECT).at(&path)?;
        Ok(Self { file, path, number: metadata.rdev() })
    }

    /// Returns the path of the device file, for example to pass it to a tool. Fails if that path
    /// now belongs to another device.
    pub(crate) fn path(&self) -> Result<&Path, Status> {
        if fs::metadata(&self.path).at(&self.path)?.rdev() != self.number {
            return Err(Status::unavailable(format!("{self} was replaced by another device")));
        }
        Ok(&self.path)
    }

    pub(crate) fn try_clone(&self) -> Result<Self, Status> {
        let file = self.file.try_clone().at(&self.path)?;
        Ok(Self { file, path: self.path.clone(), number: self.number })
    }

    /// Returns the current size of the device in bytes.
    pub(crate) fn size(&self) -> Result<u64, Status> {
        seek(&self.file, SeekFrom::End(0)).at(&self.path)
    }

    /// Reads exactly `length` bytes from the disk, and bypasses the page cache.
    pub(crate) fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, Status> {
        let mut buffer = vec![0; length + IO_BLOCK_SIZE];
        let start = buffer.as_ptr().align_offset(IO_BLOCK_SIZE);
        let aligned = &mut buffer[start..start + length];
        match self.file.read_exact_at(aligned, offset) {
            Ok(()) => Ok(aligned.to_vec()),
            Err(error) => Err(Status::unavailable(format!("cannot read {self}: {error}"))),
        }
    }

    /// Writes `bytes` at `offset`, and waits until they are stored on the disk.
    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Status> {
        let link = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        let file = File::options().write(true).open(link).at(&self.path)?;
        file.write_all_at(bytes, offset).and_then(|()| file.sync_all()).at(&self.path)
    }

    pub(crate) fn sync(&self) -> Result<(), Status> {
        self.file.sync_all().at(&self.path)
    }

    /// Returns whether the device is in exclusive use: by a filesystem in any mount namespace, by
    /// another device, or by a command such as `mkfs`.
    pub(crate) fn is_busy(&self) -> Result<bool, Status> {
        Ok(self.claim()?.is_none())
    }

    /// Takes the device into exclusive use until the result is dropped. Returns `None` if the
    /// device [is busy](Self::is_busy).
    pub(crate) fn claim(&self) -> Result<Option<OwnedFd>, Status> {
        let link = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        match open(link, OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::BUSY) => Ok(None),
            opened => opened.map(Some).at(&self.path),
        }
    }

    pub(crate) fn is_write_protected(&self) -> bool {
        fs::read(self.sysfs_dir().join("ro")).is_ok_and(|flag| flag == b"1\n")
    }

    /// Returns whether `mount` is a bind mount of this device file, as for a raw block volume.
    ///
    /// For such a mount, the mount table has only the device number of the `/dev` filesystem.
    pub(crate) fn is_bound_by(&self, mount: &Mount) -> bool {
        mount.root.file_name() == self.path.file_name()
            && fs::metadata(&mount.point).is_ok_and(|file| file.rdev() == self.number)
    }

    /// Returns the directory of this device in sysfs.
    pub(crate) fn sysfs_dir(&self) -> PathBuf {
        format!("/sys/dev/block/{}:{}", major(self.number), minor(self.number)).into()
    }
}

impl fmt::Display for BlockDevice {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(formatter)
    }
}

/// Polls like [`wait_until`], but for at most [`MAX_BRIEF_WAIT`].
///
/// This suits a wait that the kubelet's retry continues, such as for a device to grow or become
/// unused. The early error tells the user what the call is waiting for.
pub(crate) fn wait_briefly_until(
    timeout: Duration,
    is_done: impl FnMut() -> Result<bool, Status>,
) -> Result<bool, Status> {
    wait_until(timeout.min(MAX_BRIEF_WAIT), is_done)
}

/// Polls `is_done` until it returns true, and returns false after `timeout`.
pub(crate) fn wait_until(
    timeout: Duration,
    mut is_done: impl FnMut() -> Result<bool, Status>,
) -> Result<bool, Status> {
    let start = Instant::now();
    while !is_done()? {
        if start.elapsed() >= timeout {
            return Ok(false);
        }
        thread::sleep(Duration::from_millis(20));
    }
    Ok(true)
}
