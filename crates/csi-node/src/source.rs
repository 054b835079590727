//! Describes where a volume is on the node: on a disk, in a directory, or on a network share.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tonic::Status;

use crate::error::At;
use crate::kernel::device::{BlockDevice, wait_until};
use crate::kernel::serial;

/// The location of a volume on this node: a disk, a directory or a network share.
///
/// Convert a [`Disk`] to a `Source` with `into()`.
pub struct Source {
    pub(crate) kind: SourceKind<Disk>,
    /// The mount options that the driver adds before the options of the volume.
    pub(crate) options: Vec<String>,
    /// A text from the driver that is appended to the error if staging fails.
    pub(crate) advice: Option<String>,
}

impl Source {
    /// Creates a source for an existing directory, which pods get through a bind mount.
    ///
    /// The directory must not be a mount point on the host, because the kubelet would never unstage
    /// it. It has no size limit, and its stats describe the whole filesystem.
    ///
    /// The allowed mount options are `ro`, `nodev`, `noexec`, `nosuid`, `nosymfollow`, the options
    /// for access times, and their opposites. The service refuses other options.
    pub fn directory(path: impl Into<PathBuf>) -> Self {
        Self::new(SourceKind::Directory(path.into()))
    }

    /// Creates a source for a filesystem that is mounted with the `mount` command, such as an NFS
    /// export. `fs_type` is the type, such as `nfs`, and `from` is the address, such as
    /// `server:/export`. The type `fuse.PROGRAM` starts a FUSE server, such as `fuse.bindfs`.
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

    /// Adds a hint for the user to the error that is returned if the volume cannot be staged. The
    /// hint can say, for example, what to do if the storage has no free space.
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

    /// Returns the filesystem type and the address, such as `nfs` and `server:/export`, if the
    /// source was created with [`mount`](Self::mount).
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

/// Omits the mount options and the address of a network share from `Debug` output, because they can
/// contain passwords.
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

/// A block device that holds an ext4 or XFS filesystem, or that pods use as a raw block volume.
#[derive(Debug)]
pub struct Disk {
    address: DeviceAddress,
    /// The serial number or WWID that the device must have.
    serial: Option<String>,
    /// Whether the driver has declared that it has checked the identity of the device itself.
    is_identified_by_driver: bool,
    /// Whether the driver has declared that no other node can reach the disk.
    pub(crate) is_local: bool,
}

/// The way in which the driver names a block device: by its path, or as an open file.
#[derive(Debug)]
enum DeviceAddress {
    Path(PathBuf),
    Open(File),
}

impl Disk {
    /// Creates a disk from the path of its device, which may be a symbolic link. Staging waits for
    /// the device to appear, up to the [time limit](crate::NodeService::time_limit).
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self {
            address: DeviceAddress::Path(path.into()),
            serial: None,
            is_identified_by_driver: false,
            is_local: false,
        }
    }

    /// Makes the service refuse a device that does not have this serial number or WWID. Links in
    /// `/dev` can be stale, so the service formats a disk only after this check, or if the disk is
    /// [`identified`](Self::identified).
    ///
    /// The service compares the value with `serial`, `wwid`, `vpd_pg80` and `dm/uuid` in sysfs. For
    /// a multipath device, give the WWID of its disk. For a loop device, give the name of its file,
    /// without the directory.
    #[must_use]
    pub fn serial(mut self, serial: impl Into<String>) -> Self {
        self.serial = Some(serial.into());
        self
    }

    /// Declares that the driver has checked that this device is the disk of the volume, for example
    /// with a vendor's tool. The service may then format the disk without a
    /// [serial number](Self::serial). All other checks still apply, including a serial number that
    /// is set.
    ///
    /// **With the wrong device, the service can format another volume's disk.** Check the device in
    /// each call, after it has appeared. A path can lead to another disk later, so prefer to open
    /// the device, check the open file, and pass that file to `Disk::from`.
    #[must_use]
    pub fn identified(mut self) -> Self {
        self.is_identified_by_driver = true;
        self
    }

    /// Declares that no other node can reach the disk. Access modes such as ReadWriteMany are then
    /// allowed, because all pods run on this node and share one mounted filesystem.
    #[must_use]
    pub fn local(mut self) -> Self {
        self.is_local = true;
        self
    }

    /// Returns the path of the device, or `None` for a disk that was created from an open file.
    pub fn path(&self) -> Option<&Path> {
        if let DeviceAddress::Path(path) = &self.address { Some(path) } else { None }
    }

    /// Returns the serial number or WWID that was set with [`serial`](Self::serial).
    pub fn serial_number(&self) -> Option<&str> {
        self.serial.as_deref()
    }

    /// Returns whether the disk has a [serial number](Self::serial) or is declared as
    /// [`identified`](Self::identified). The service formats no other disk.
    pub fn is_identified(&self) -> bool {
        self.serial.is_some() || self.is_identified_by_driver
    }

    /// Waits for the device to appear, and opens it. Fails if the device stays missing or has the
    /// wrong serial number.
    pub(crate) fn open(self, timeout: Duration) -> Result<BlockDevice, Status> {
        let device = match self.address {
            DeviceAddress::Open(file) => BlockDevice::new(file)?,
            DeviceAddress::Path(path) => {
                let mut device = None;
                // A failed staging releases the volume, so a retry would start the delay again.
                wait_until(timeout, || {
                    device = BlockDevice::open(&path)?;
                    Ok(device.is_some())
                })?;
                device
                    .ok_or_else(|| Status::unavailable(format!("no disk at {}", path.display())))?
            }
        };
        if let Some(serial) = &self.serial {
            serial::check_serial_number(&device, serial)?;
        }
        Ok(device)
    }

    /// Opens the device without waiting. Returns `None` if the device is missing, has the wrong
    /// serial number, or is a regular file.
    pub(crate) fn open_if_present(self) -> Result<Option<BlockDevice>, Status> {
        let device = match self.address {
            DeviceAddress::Open(file) => Some(BlockDevice::new(file)?),
            DeviceAddress::Path(path) if path.is_file() => None,
            DeviceAddress::Path(path) => BlockDevice::open(&path)?,
        };
        if let Some(device) = &device
            && let Some(serial) = &self.serial
            && serial::check_serial_number(device, serial).is_err()
        {
            return Ok(None);
        }
        Ok(device)
    }
}

/// Creates a [`Disk`] from a block device that the driver has opened for reading. The file stays
/// open while the Node service works on the disk. This keeps a device alive that the kernel removes
/// when it is last closed, such as a loop device with autoclear.
impl From<File> for Disk {
    fn from(file: File) -> Self {
        Self {
            address: DeviceAddress::Open(file),
            serial: None,
            is_identified_by_driver: false,
            is_local: false,
        }
    }
}

/// The three kinds of storage that a volume can be mounted from.
///
/// `D` is [`Disk`] as the driver returns it, and [`BlockDevice`] after the disk has been opened.
pub(crate) enum SourceKind<D = BlockDevice> {
    Disk(D),
    Directory(PathBuf),
    /// A network share or another filesystem that is mounted with the `mount` command. The field
    /// `fs_type` is its type, such as `nfs`. The field `from` is its address, such as
    /// `server:/export`.
    Share {
        fs_type: String,
        from: String,
    },
}

impl SourceKind<Disk> {
    /// Opens the disk, or resolves the symlinks in the path of the directory.
    ///
    /// Symlinks are followed only once, so that all later steps use the same disk or directory.
    pub(crate) fn open(self, timeout: Duration) -> Result<SourceKind, Status> {
        Ok(match self {
            Self::Disk(disk) => SourceKind::Disk(disk.open(timeout)?),
            Self::Directory(path) => SourceKind::Directory(path.canonicalize().at(&path)?),
            Self::Share { fs_type, from } => SourceKind::Share { fs_type, from },
        })
    }
}
