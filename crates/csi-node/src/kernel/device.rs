//! A block device that is held open, so that its name and number cannot go to another one.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use csi_identity::Mount;
use rustix::fs::{Mode, OFlags, SeekFrom, fcntl_setfl, major, minor, open, seek};
use rustix::io::Errno;
use tonic::Status;

use crate::error::At;

/// Direct I/O works with multiples of this on every disk.
pub(crate) const IO_BLOCK_SIZE: usize = 4096;

/// The longest wait for a device to appear, grow or become free. The kubelet then repeats its call.
const MAX_DEVICE_WAIT: Duration = Duration::from_secs(5);

pub(crate) struct BlockDevice {
    file: File,
    path: PathBuf,
    pub(crate) number: u64,
}

impl BlockDevice {
    /// Returns `None` if the path or its disk is missing.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>, Status> {
        let device = match open(path, OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::NOENT | Errno::NXIO | Errno::NODEV | Errno::NOMEDIUM) => return Ok(None),
            file => Self::new(file.at(path)?.into())?,
        };
        Ok((device.size()? > 0).then_some(device))
    }

    pub(crate) fn new(file: File) -> Result<Self, Status> {
        let link = format!("/proc/self/fd/{}", file.as_raw_fd());
        let path = fs::read_link(&link).at(&link)?;
        let metadata = file.metadata().at(&path)?;
        if !metadata.file_type().is_block_device() {
            let reason = format!("{} is not a block device", path.display());
            return Err(Status::failed_precondition(reason));
        }
        // The cache may be from before another node wrote to the disk.
        fcntl_setfl(&file, OFlags::DIRECT).at(&path)?;
        Ok(Self { file, path, number: metadata.rdev() })
    }

    /// The path for a tool. Fails if it now leads to another device.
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

    pub(crate) fn size(&self) -> Result<u64, Status> {
        seek(&self.file, SeekFrom::End(0)).at(&self.path)
    }

    /// Reads from the disk itself. A short read is an error too.
    pub(crate) fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, Status> {
        let mut buffer = vec![0; length + IO_BLOCK_SIZE];
        let start = buffer.as_ptr().align_offset(IO_BLOCK_SIZE);
        let aligned = &mut buffer[start..start + length];
        match self.file.read_exact_at(aligned, offset) {
            Ok(()) => Ok(aligned.to_vec()),
            Err(error) => Err(Status::unavailable(format!("cannot read {self}: {error}"))),
        }
    }

    /// Returns when the bytes are on the disk.
    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Status> {
        let link = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        let file = File::options().write(true).open(link).at(&self.path)?;
        file.write_all_at(bytes, offset).and_then(|()| file.sync_all()).at(&self.path)
    }

    pub(crate) fn sync(&self) -> Result<(), Status> {
        self.file.sync_all().at(&self.path)
    }

    /// Whether a filesystem in any mount namespace, another device or a tool has claimed it.
    pub(crate) fn is_busy(&self) -> Result<bool, Status> {
        let link = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        match open(link, OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::BUSY) => Ok(true),
            opened => opened.map(|_| false).at(&self.path),
        }
    }

    pub(crate) fn is_write_protected(&self) -> bool {
        fs::read(self.sysfs_dir().join("ro")).is_ok_and(|flag| flag == b"1\n")
    }

    /// Whether a mount shows the device itself. The table has only the filesystem of /dev then.
    pub(crate) fn is_bound_by(&self, mount: &Mount) -> bool {
        mount.root.file_name() == self.path.file_name()
            && fs::metadata(&mount.point).is_ok_and(|file| file.rdev() == self.number)
    }

    pub(crate) fn sysfs_dir(&self) -> PathBuf {
        format!("/sys/dev/block/{}:{}", major(self.number), minor(self.number)).into()
    }
}

impl fmt::Display for BlockDevice {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(formatter)
    }
}

/// Gives the kernel a moment to change a device or let go of it. Returns whether it has.
pub(crate) fn wait_until(
    timeout: Duration,
    mut is_done: impl FnMut() -> Result<bool, Status>,
) -> Result<bool, Status> {
    let start = Instant::now();
    while !is_done()? {
        if start.elapsed() >= timeout.min(MAX_DEVICE_WAIT) {
            return Ok(false);
        }
        thread::sleep(Duration::from_millis(20));
    }
    Ok(true)
}
