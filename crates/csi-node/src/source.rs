//! Where a volume is: on a disk, in a directory, or behind `mount -t`.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tonic::Status;

use crate::error::At;
use crate::kernel::device::{BlockDevice, wait_until};
use crate::kernel::serial;

/// Where a volume is on this node. Convert a [`Disk`] to a `Source` with `into()`.
pub struct Source {
    pub(crate) kind: SourceKind<Disk>,
    pub(crate) options: Vec<String>,
    pub(crate) advice: Option<String>,
}

impl Source {
    /// An existing directory, which pods get through a bind mount.
    ///
    /// The directory must not be a mount point on the host, because the kubelet would never unstage
    /// it. It has no size limit, and its stats describe the whole filesystem.
    ///
    /// The allowed mount options are `ro`, `nodev`, `noexec`, `nosuid`, `nosymfollow`, the options
    /// for access times, and their opposites. The service refuses other options.
    pub fn directory(path: impl Into<PathBuf>) -> Self {
        Self::new(SourceKind::Directory(path.into()))
    }

    /// A filesystem that `mount -t FS_TYPE FROM` mounts, such as `nfs` and `server:/export`.
    ///
    /// Each volume needs its own export or subdirectory, because the kubelet does not unstage a
    /// filesystem that the host has mounted twice. All mount options are passed on.
    ///
    /// The service recognizes an existing mount by its type. So
    /// [`Storage::find`](crate::Storage::find) may leave `from` empty if only
    /// [`Storage::attach`](crate::Storage::attach) knows the address.
    pub fn mount(fs_type: impl Into<String>, from: impl Into<String>) -> Self {
        Self::new(SourceKind::Share { fs_type: fs_type.into(), from: from.into() })
    }

    /// Adds mount options. The options of the volume come after them, and so take precedence.
    #[must_use]
    pub fn options(mut self, options: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.options.extend(options.into_iter().map(Into::into));
        self
    }

    /// Adds a text to the error if the volume cannot be staged, such as what to do about full storage.
    #[must_use]
    pub fn advice(mut self, advice: impl Into<String>) -> Self {
        self.advice = Some(advice.into());
        self
    }

    /// Returns the disk, if the source is a disk.
    pub fn as_disk(&self) -> Option<&Disk> {
        if let SourceKind::Disk(disk) = &self.kind { Some(disk) } else { None }
    }

    /// Returns the path, if the source is a [directory](Self::directory).
    pub fn as_directory(&self) -> Option<&Path> {
        if let SourceKind::Directory(path) = &self.kind { Some(path) } else { None }
    }

    /// Returns the filesystem type and the address, if the source is a [mount](Self::mount).
    pub fn as_mount(&self) -> Option<(&str, &str)> {
        if let SourceKind::Share { fs_type, from } = &self.kind {
            Some((fs_type, from))
        } else {
            None
        }
    }

    /// Returns the mount options that [`options`](Self::options) has added.
    pub fn mount_options(&self) -> &[String] {
        &self.options
    }

    fn new(kind: SourceKind<Disk>) -> Self {
        Self { kind, options: Vec::new(), advice: None }
    }
}

impl From<Disk> for Source {
    fn from(disk: Disk) -> Self {
        Self::new(SourceKind::Disk(disk))
    }
}

/// Mount options and addresses can have passwords.
impl fmt::Debug for Source {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            SourceKind::Disk(disk) => formatter.debug_tuple("Disk").field(disk).finish(),
            SourceKind::Directory(path) => formatter.debug_tuple("Directory").field(path).finish(),
            SourceKind::Share { fs_type, .. } => {
                formatter.debug_struct("Share").field("fs_type", fs_type).finish_non_exhaustive()
            }
        }
    }
}

/// A block device with ext4 or XFS, or for a raw block volume.
#[derive(Debug)]
pub struct Disk {
    address: DeviceAddress,
    pub(crate) serial: Option<String>,
    pub(crate) is_local: bool,
}

#[derive(Debug)]
enum DeviceAddress {
    Path(PathBuf),
    Open(File),
}

impl Disk {
    /// The device at `path`, which may be a symbolic link. Staging waits a few seconds for the
    /// device to appear.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self { address: DeviceAddress::Path(path.into()), serial: None, is_local: false }
    }

    /// Makes the service refuse a device that does not have this serial number or WWID. Links in
    /// `/dev` can be stale, so the service never formats a disk without this check.
    ///
    /// The service compares the value with `serial`, `wwid`, `vpd_pg80` and `dm/uuid` in sysfs. For
    /// a multipath device, give the WWID of its disk. For a loop device, give the name of its file,
    /// without the directory.
    #[must_use]
    pub fn serial(mut self, serial: impl Into<String>) -> Self {
        self.serial = Some(serial.into());
        self
    }

    /// Declares that no other node can reach the disk, so that access modes such as ReadWriteMany
    /// are safe.
    #[must_use]
    pub fn local(mut self) -> Self {
        self.is_local = true;
        self
    }

    /// Returns the argument of [`at`](Self::at), or `None` for a disk that was created from an open
    /// file.
    pub fn path(&self) -> Option<&Path> {
        if let DeviceAddress::Path(path) = &self.address { Some(path) } else { None }
    }

    /// Returns the argument of [`serial`](Self::serial).
    pub fn serial_number(&self) -> Option<&str> {
        self.serial.as_deref()
    }

    /// Waits for the disk, and fails if it is another one.
    pub(crate) fn open(self, timeout: Duration) -> Result<BlockDevice, Status> {
        let device = match self.address {
            DeviceAddress::Open(file) => BlockDevice::new(file)?,
            DeviceAddress::Path(path) => {
                let mut device = None;
                wait_until(timeout, || {
                    device = BlockDevice::open(&path)?;
                    Ok(device.is_some())
                })?;
                let missing = || Status::unavailable(format!("no disk at {}", path.display()));
                device.ok_or_else(missing)?
            }
        };
        if let Some(serial) = &self.serial {
            serial::check_serial_number(&device, serial)?;
        }
        Ok(device)
    }

    /// None if the disk is gone, or its path leads to something else.
    pub(crate) fn open_if_present(self) -> Result<Option<BlockDevice>, Status> {
        let device = match self.address {
            DeviceAddress::Open(file) => Some(BlockDevice::new(file)?),
            DeviceAddress::Path(path) if path.is_file() => None,
            DeviceAddress::Path(path) => BlockDevice::open(&path)?,
        };
        Ok(device.filter(|device| {
            self.serial.is_none_or(|it| serial::check_serial_number(device, &it).is_ok())
        }))
    }
}

/// Uses a device that the driver has opened for reading. The file stays open until the step ends.
/// This preserves a device that the kernel removes after its last use.
impl From<File> for Disk {
    fn from(file: File) -> Self {
        Self { address: DeviceAddress::Open(file), serial: None, is_local: false }
    }
}

/// The kinds of sources, with a disk as the driver names it or after it was opened.
pub(crate) enum SourceKind<D = BlockDevice> {
    Disk(D),
    Directory(PathBuf),
    Share { fs_type: String, from: String },
}

impl SourceKind<Disk> {
    /// Follows links once, so that all that comes later is about the same disk or directory.
    pub(crate) fn open(self, timeout: Duration) -> Result<SourceKind, Status> {
        Ok(match self {
            Self::Disk(disk) => SourceKind::Disk(disk.open(timeout)?),
            Self::Directory(path) => SourceKind::Directory(path.canonicalize().at(&path)?),
            Self::Share { fs_type, from } => SourceKind::Share { fs_type, from },
        })
    }
}
