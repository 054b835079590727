//! Where a volume is: on a disk, in a directory, or behind `mount -t`.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tonic::Status;

use crate::error::At;
use crate::kernel::device::{Device, wait_until};
use crate::kernel::serial;

/// Where a volume is on this node. A [`Disk`] converts into it.
pub struct Source {
    pub(crate) kind: Kind<Disk>,
    pub(crate) options: Vec<String>,
}

impl Source {
    /// An existing directory, which pods get through a bind mount.
    ///
    /// It must not be a mount point on the host: the kubelet would never unstage it.
    pub fn directory(path: impl Into<PathBuf>) -> Self {
        Self { kind: Kind::Directory(path.into()), options: Vec::new() }
    }

    /// What `mount -t FS_TYPE FROM` mounts, such as `nfs` and `server:/export`.
    ///
    /// An existing mount is recognised by its type. So [`Storage::find`](crate::Storage::find) may
    /// leave `from` empty if only [`Storage::attach`](crate::Storage::attach) knows it.
    pub fn mount(fs_type: impl Into<String>, from: impl Into<String>) -> Self {
        let kind = Kind::Share { fs_type: fs_type.into(), from: from.into() };
        Self { kind, options: Vec::new() }
    }

    /// Adds mount options. Those of the volume come after them, and so take precedence.
    #[must_use]
    pub fn options(mut self, options: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.options.extend(options.into_iter().map(Into::into));
        self
    }

    /// The disk, if it is one.
    pub fn as_disk(&self) -> Option<&Disk> {
        if let Kind::Disk(disk) = &self.kind { Some(disk) } else { None }
    }

    /// The path of the directory, if it is one.
    pub fn as_directory(&self) -> Option<&Path> {
        if let Kind::Directory(path) = &self.kind { Some(path) } else { None }
    }

    /// The arguments of [`mount`](Self::mount), if it was made with that.
    pub fn as_mount(&self) -> Option<(&str, &str)> {
        if let Kind::Share { fs_type, from } = &self.kind { Some((fs_type, from)) } else { None }
    }

    /// What [`options`](Self::options) has added.
    pub fn mount_options(&self) -> &[String] {
        &self.options
    }
}

impl From<Disk> for Source {
    fn from(disk: Disk) -> Self {
        Self { kind: Kind::Disk(disk), options: Vec::new() }
    }
}

/// Mount options and addresses can have passwords.
impl fmt::Debug for Source {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            Kind::Disk(disk) => formatter.debug_tuple("Disk").field(disk).finish(),
            Kind::Directory(path) => formatter.debug_tuple("Directory").field(path).finish(),
            Kind::Share { fs_type, .. } => {
                formatter.debug_struct("Share").field("fs_type", fs_type).finish_non_exhaustive()
            }
        }
    }
}

/// A block device with ext4 or XFS, or for a raw block volume.
#[derive(Debug)]
pub struct Disk {
    address: Address,
    pub(crate) serial: Option<String>,
    pub(crate) is_local: bool,
}

#[derive(Debug)]
enum Address {
    Path(PathBuf),
    Open(File),
}

impl Disk {
    /// The device at a path, which may be a link. Staging waits some seconds for it to appear.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self { address: Address::Path(path.into()), serial: None, is_local: false }
    }

    /// Refuses a device without this serial number or WWID. Links in `/dev` can be stale, so a
    /// disk is never formatted without it.
    ///
    /// It is compared with `serial`, `wwid`, `vpd_pg80` and `dm/uuid` in sysfs. A multipath device
    /// has the WWID of its disk, and a loop device the name of its file, without the directory.
    #[must_use]
    pub fn serial(mut self, serial: impl Into<String>) -> Self {
        self.serial = Some(serial.into());
        self
    }

    /// Says that no other node can reach the disk, so that access modes such as ReadWriteMany are safe.
    #[must_use]
    pub fn local(mut self) -> Self {
        self.is_local = true;
        self
    }

    /// The argument of [`at`](Self::at). `None` for a disk that was made from an open file.
    pub fn path(&self) -> Option<&Path> {
        if let Address::Path(path) = &self.address { Some(path) } else { None }
    }

    /// The argument of [`serial`](Self::serial).
    pub fn serial_number(&self) -> Option<&str> {
        self.serial.as_deref()
    }

    /// Waits for the disk, and fails if it is another one.
    pub(crate) fn open(self, limit: Duration) -> Result<Device, Status> {
        let device = match self.address {
            Address::Open(file) => Device::new(file)?,
            Address::Path(path) => {
                let mut device = None;
                wait_until(limit, || {
                    device = Device::open(&path)?;
                    Ok(device.is_some())
                })?;
                let missing = || Status::unavailable(format!("no disk at {}", path.display()));
                device.ok_or_else(missing)?
            }
        };
        if let Some(serial) = &self.serial {
            serial::check(&device, serial)?;
        }
        Ok(device)
    }

    /// None if the disk is gone, or its path leads to something else.
    pub(crate) fn open_if_there(self) -> Result<Option<Device>, Status> {
        let device = match self.address {
            Address::Open(file) => Some(Device::new(file)?),
            Address::Path(path) if path.is_file() => None,
            Address::Path(path) => Device::open(&path)?,
        };
        Ok(device.filter(|device| self.serial.is_none_or(|it| serial::check(device, &it).is_ok())))
    }
}

/// A device that the driver has opened for reading. It stays open until the step ends, which keeps
/// a device that the kernel removes after its last use.
impl From<File> for Disk {
    fn from(file: File) -> Self {
        Self { address: Address::Open(file), serial: None, is_local: false }
    }
}

/// The kinds of sources, with a disk as the driver names it or after it was opened.
pub(crate) enum Kind<D = Device> {
    Disk(D),
    Directory(PathBuf),
    Share { fs_type: String, from: String },
}

impl Kind<Disk> {
    /// Follows links once, so that all that comes later is about the same disk or directory.
    pub(crate) fn open(self, limit: Duration) -> Result<Kind, Status> {
        Ok(match self {
            Self::Disk(disk) => Kind::Disk(disk.open(limit)?),
            Self::Directory(path) => Kind::Directory(path.canonicalize().at(&path)?),
            Self::Share { fs_type, from } => Kind::Share { fs_type, from },
        })
    }
}
