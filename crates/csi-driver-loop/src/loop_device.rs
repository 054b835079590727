//! Attaches image files to loop devices, finds the device of an image, and detaches devices.
//!
//! A loop device is either free or attached to one file. A filesystem volume gets an *autoclear*
//! device, which the kernel detaches after the last unmount, even if no driver is running. A raw
//! block volume keeps its device until the driver detaches it.
//!
//! # Safety rules
//!
//! - An image has at most one device, because two devices would have two page caches.
//! - The kernel gives the number of a detached device to the next image at once, and other programs
//!   use loop devices too. So the driver remembers an [`Attachment`] instead of only a number, and
//!   it does not detach a device that the kernel detaches itself.
//! - The driver finds devices through sysfs, and queries only devices whose file has the right
//!   name. A device on a disk that hangs then blocks no other volume.

pub(crate) mod discard;
mod ioctls;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use csi_identity::Mounts;
use csi_node::{At, run};
use parking_lot::Mutex;
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::io::Errno;
use tonic::Status;

pub(crate) use self::ioctls::LoopSettings;
use crate::host_mounts::PinnedPath;
use crate::os_util::{read_direct, read_mounts};

/// The major device number of loop devices in Linux.
const LOOP_MAJOR: u32 = 7;

/// The last known loop device of each image file. With this cache, a call does not have to scan all
/// devices.
static KNOWN_ATTACHMENTS: Mutex<BTreeMap<FileId, Attachment>> = Mutex::new(BTreeMap::new());

/// The device number and inode number that identify an image file.
///
/// A path cannot identify the file, because an image has another path after the driver's container
/// restarts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FileId {
    device: u64,
    inode: u64,
}

/// Identifies one period in which a file is attached to a loop device.
///
/// The kernel reuses device numbers. Unlike a device number, this value never refers to the next
/// file that is attached to the same device.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Attachment {
    pub(crate) device: LoopDevice,
    /// The inode number of the device's `loop` directory in sysfs. The kernel creates a new
    /// directory each time that it attaches a file.
    sysfs_inode: u64,
}

/// The loop device `/dev/loopN`, which may be free or attached.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct LoopDevice {
    pub(crate) number: u32,
}

/// A list of all loop devices on the node that were attached when the list was read.
pub(crate) struct AttachedDevices(Vec<AttachedDevice>);

/// An attached loop device and the name of its backing file.
struct AttachedDevice {
    attachment: Attachment,
    /// The name of the backing file, without its directory.
    file_name: Vec<u8>,
}

impl FileId {
    fn from_metadata(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }
}

impl AttachedDevices {
    /// Reads the list of attached loop devices from sysfs.
    ///
    /// `losetup --list` would access each backing file, and would hang if one file is on a server
    /// that does not respond.
    pub(crate) fn read() -> Self {
        let read_device = |device: LoopDevice| {
            let attachment = device.attachment()?;
            let path = fs::read(device.sysfs_path("loop/backing_file")).ok()?;
            let path = path.strip_suffix(b"\n")?;
            // The file is deleted if somebody has unpacked a backup over the image.
            let path = path.strip_suffix(b" (deleted)").unwrap_or(path);
            let file_name = path.rsplit(|byte| *byte == b'/').next()?.to_vec();
            Some(AttachedDevice { attachment, file_name })
        };
        Self(LoopDevice::all().filter_map(read_device).collect())
    }

    /// Returns the loop device that an image file is attached to, or `None` if it is not attached.
    pub(crate) fn find_by_image(&self, image: &PinnedPath) -> Result<Option<Attachment>, Status> {
        let Some(file_id) = read_file_id(image)? else { return Ok(None) };
        let file_name = backing_file_name(image)?;
        for attachment in self.with_file_name(file_name.into_vec()) {
            let device = attachment.device;
            let backing_file = device.backing_file();
            // The device may have been detached since the list was read.
            if attachment.is_current() && backing_file.at(device.path())? == Some(file_id) {
                KNOWN_ATTACHMENTS.lock().insert(file_id, attachment);
                return Ok(Some(attachment));
            }
        }
        KNOWN_ATTACHMENTS.lock().remove(&file_id);
        Ok(None)
    }

    /// Returns the loop devices whose backing file is named `VOLUME.img`. The function does not
    /// access the file, whose disk may be gone.
    ///
    /// Other programs may use files with the same name. So a device is returned only if the
    /// volume's name is unique (`pvc-UID`), or if this process has seen the device attached to one
    /// of its images before.
    pub(crate) fn find_by_volume_name(&self, volume: &str) -> impl Iterator<Item = Attachment> {
        let is_unique_name = volume.starts_with("pvc-") && volume.len() == "pvc-".len() + 36;
        let attachments = self.with_file_name(format!("{volume}.img").into_bytes());
        attachments.filter(move |attachment| is_unique_name || attachment.is_known())
    }

    /// Returns the loop devices whose backing file has the given name, in any directory.
    fn with_file_name(&self, file_name: Vec<u8>) -> impl Iterator<Item = Attachment> {
        let devices = self.0.iter().filter(move |device| device.file_name == file_name);
        devices.map(|device| device.attachment)
    }
}

impl Attachment {
    /// Returns the loop device that an image file is attached to now, or `None` if the file is not
    /// attached.
    pub(crate) fn for_image(image: &PinnedPath) -> Result<Option<Self>, Status> {
        match last_known_attachment(image)? {
            Some(attachment) if attachment.is_current() => Ok(Some(attachment)),
            _ => AttachedDevices::read().find_by_image(image),
        }
    }

    /// Returns whether the loop device still has the same file attached as when this value was
    /// created.
    pub(crate) fn is_current(self) -> bool {
        self.device.attachment() == Some(self)
    }

    /// Returns whether the loop device is still attached, and its image can be read without errors.
    pub(crate) fn is_readable(self) -> bool {
        read_direct(&self.device.path()).is_ok_and(|length| length > 0) && self.is_current()
    }

    /// Detaches the loop device without accessing its image file, which may be unreachable.
    pub(crate) fn release(self) -> Result<(), Status> {
        if self.is_current() && !self.device.is_autoclear() {
            self.device.detach()?;
        }
        discard::restore(self.device);
        Ok(())
    }

    /// Returns whether the loop device is read-only, and this process has never seen it attached to
    /// one of the driver's images. An operator may have created the device to inspect a backup of
    /// an image.
    pub(crate) fn is_unrelated_read_only(self) -> bool {
        self.device.is_read_only() && !self.is_known()
    }

    /// Returns whether this process has attached one of the driver's images to this loop device, or
    /// has found one of these images attached to it.
    fn is_known(self) -> bool {
        KNOWN_ATTACHMENTS.lock().values().any(|known| *known == self)
    }
}

impl LoopDevice {
    /// Returns all loop devices of the node, including free devices.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let block_devices = fs::read_dir("/sys/block").into_iter().flatten().flatten();
        block_devices.filter_map(|entry| Self::from_name(entry.file_name().to_str()?))
    }

    /// Returns the loop device that an image file is attached to, or `None` if it is not attached.
    pub(crate) fn for_image(image: &PinnedPath) -> Result<Option<Self>, Status> {
        Ok(Attachment::for_image(image)?.map(|attachment| attachment.device))
    }

    /// Attaches an image to a loop device, and returns the device and an open handle to
    /// `/dev/loopN`. The kernel does not detach the device automatically while that handle is open.
    ///
    /// If the image is already attached, the function reuses its device, because two devices would
    /// have two page caches.
    pub(crate) fn attach(
        image: &PinnedPath,
        mut settings: LoopSettings,
    ) -> Result<(Self, File), Status> {
        let open_image =
            |is_read_only: bool| File::options().read(true).write(!is_read_only).open(image);
        let image_file = match open_image(settings.is_read_only) {
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => {
                settings.is_read_only = true;
                open_image(true)
            }
            result => result,
        };
        let image_file = image_file.at(image.display_path())?;
        if let Some(existing) = Self::open_existing(image, settings)? {
            return Ok(existing);
        }
        let (device, device_file) = ioctls::attach(&image_file, image.display_path(), settings)
            .map_err(|error| Status::internal(format!("cannot attach {image}: {error}")))?;
        let metadata = image_file.metadata();
        if let Some(attachment) = device.attachment()
            && let Ok(metadata) = metadata
        {
            KNOWN_ATTACHMENTS.lock().insert(FileId::from_metadata(&metadata), attachment);
        }
        Ok((device, device_file))
    }

    /// Opens the loop device that an image is already attached to, or returns `None` if the image
    /// is not attached. Fails if the device is read-only, but `settings` require writing.
    fn open_existing(
        image: &PinnedPath,
        settings: LoopSettings,
    ) -> Result<Option<(Self, File)>, Status> {
        let Some(attachment) = Attachment::for_image(image)? else { return Ok(None) };
        let device = attachment.device;
        let open_result = File::open(device.path());
        if !attachment.is_current() {
            // The kernel has just detached the device.
            return Ok(None);
        }
        if !settings.is_read_only && device.is_read_only() {
            let reason = format!("{image} is still attached read-only");
            return Err(Status::failed_precondition(reason));
        }
        let device_file = open_result.at(device.path())?;
        if settings.is_autoclear && !device.is_autoclear() {
            // The device is open, so this only sets its autoclear flag.
            device.detach()?;
        }
        Ok(Some((device, device_file)))
    }

    /// Detaches the loop device now, or as soon as its last user has closed it.
    pub(crate) fn detach(self) -> Result<(), Status> {
        run(Command::new("losetup").arg("--detach").arg(self.path())).map(drop)
    }

    /// Detaches an image from its loop device, and waits briefly until the kernel has finished.
    /// Returns the device that the image was last attached to, or `None` if this process knows of
    /// no device for the image.
    pub(crate) fn release(image: &PinnedPath) -> Result<Option<Self>, Status> {
        Self::release_with(image, sleep)
    }

    /// Detaches an image like [`release`](Self::release), and calls `pause` to wait.
    fn release_with(
        image: &PinnedPath,
        mut pause: impl FnMut(Duration),
    ) -> Result<Option<Self>, Status> {
        let last_device = last_known_attachment(image)?.map(|attachment| attachment.device);
        let Some(device) = Self::for_image(image)? else { return Ok(last_device) };
        // The kernel detaches an autoclear device itself, and gives its number to the next image at
        // once. Detaching that number again could hit the next image.
        if !device.is_autoclear() {
            device.detach()?;
        }
        // Other programs open devices for a moment, which delays the detach. The volume cannot be
        // deleted until the device is detached.
        for attempt in 1..=10 {
            if Self::for_image(image)?.is_none() {
                break;
            }
            pause(attempt * Duration::from_millis(10));
        }
        Ok(Some(device))
    }

    /// Updates the size of the loop device after its image file has grown.
    pub(crate) fn update_size(self) -> Result<(), Status> {
        run(Command::new("losetup").arg("--set-capacity").arg(self.path())).map(drop)
    }

    /// Returns whether the loop device has the autoclear flag, with which the kernel detaches the
    /// device after its last use. The driver sets this flag for every filesystem volume. The result
    /// is also true if no file is attached to the device.
    pub(crate) fn is_autoclear(self) -> bool {
        self.read_sysfs("loop/autoclear").is_none_or(|flag| flag == "1")
    }

    pub(crate) fn is_free(self) -> bool {
        self.attachment().is_none()
    }

    pub(crate) fn path(self) -> PathBuf {
        format!("/dev/loop{}", self.number).into()
    }

    pub(crate) fn sysfs_path(self, file: &str) -> PathBuf {
        format!("/sys/block/loop{}/{file}", self.number).into()
    }

    /// Returns the trimmed content of a file in the device's sysfs directory, or `None` if that
    /// file cannot be read.
    pub(crate) fn read_sysfs(self, file: &str) -> Option<String> {
        let text = fs::read_to_string(self.sysfs_path(file)).ok()?;
        Some(text.trim().to_owned())
    }

    fn is_read_only(self) -> bool {
        self.read_sysfs("ro").as_deref() == Some("1")
    }

    /// Parses a device name such as `loop3`. Returns `None` for other block devices.
    fn from_name(name: &str) -> Option<Self> {
        let number = name.strip_prefix("loop")?.parse().ok()?;
        Some(Self { number })
    }

    /// Returns a value that identifies the current use of this loop device, or `None` if no file is
    /// attached to the device.
    fn attachment(self) -> Option<Attachment> {
        let sysfs_inode = fs::metadata(self.sysfs_path("loop")).ok()?.ino();
        Some(Attachment { device: self, sysfs_inode })
    }

    /// Returns the identity of the file that is attached to the loop device. Returns `None` if the
    /// device was detached, or if the disk of the file returns errors.
    fn backing_file(self) -> io::Result<Option<FileId>> {
        match File::open(self.path()) {
            Ok(device_file) => Ok(ioctls::backing_file(&device_file).ok()),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => Ok(None),
            // A process without root cannot open the device, and can only use the path in sysfs.
            Err(error)
                if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotFound) =>
            {
                let Some(path) = self.read_sysfs("loop/backing_file") else { return Ok(None) };
                Ok(fs::metadata(path).ok().as_ref().map(FileId::from_metadata))
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns the file name that a loop device shows for an image. If the image is a symlink, this is
/// the name of the symlink's target.
pub(crate) fn backing_file_name(image: &PinnedPath) -> Result<OsString, Status> {
    let file = File::open(image).at(image.display_path())?;
    let proc_path = PinnedPath::new(file, image.display_path());
    let real_path = fs::read_link(&proc_path).at(image.display_path())?;
    Ok(real_path.file_name().unwrap_or_default().to_owned())
}

/// Creates `/dev/loop0` to `/dev/loop1023`, unless the kernel manages `/dev`.
///
/// If the node is itself a container, as with kind, the kernel does not add new devices to `/dev`.
pub(crate) fn create_device_files() {
    let has_devtmpfs = |mounts: Mounts| {
        mounts.at(Path::new("/dev")).is_some_and(|mount| mount.fs_type == "devtmpfs")
    };
    if read_mounts().is_ok_and(has_devtmpfs) {
        return;
    }
    for number in 0..1024 {
        let path = LoopDevice { number }.path();
        let device = makedev(LOOP_MAJOR, number);
        // This call fails if the file already exists.
        let _ = mknodat(CWD, path, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, device);
    }
}

/// Returns the loop device that this process last saw an image file attached to. The value comes
/// from a cache, so the device may have been detached since.
fn last_known_attachment(image: &PinnedPath) -> Result<Option<Attachment>, Status> {
    let Some(file_id) = read_file_id(image)? else { return Ok(None) };
    Ok(KNOWN_ATTACHMENTS.lock().get(&file_id).copied())
}

/// Returns the device and inode number of an image file, or `None` if the file does not exist.
fn read_file_id(image: &PinnedPath) -> Result<Option<FileId>, Status> {
    match fs::metadata(image) {
        Ok(metadata) => Ok(Some(FileId::from_metadata(&metadata))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).at(image.display_path()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    /// Creates an image file of 1 MiB in a new temporary directory.
    fn create_image() -> (tempfile::TempDir, PinnedPath) {
        let dir = tempfile::tempdir().unwrap();
        let image = PinnedPath::new(File::open(&dir).unwrap(), dir.path()).join("test.img");
        File::create(&image).unwrap().set_len(1 << 20).unwrap();
        (dir, image)
    }

    fn attach(image: &PinnedPath) -> LoopDevice {
        let settings = LoopSettings { sector_size: 512, is_read_only: false, is_autoclear: false };
        LoopDevice::attach(image, settings).unwrap().0
    }

    fn is_detached(image: &PinnedPath) -> bool {
        LoopDevice::for_image(image).unwrap().is_none()
    }

    /// Polls until `is_done` returns true. Panics with `description` after a minute.
    fn wait_for(description: &str, is_done: impl Fn() -> bool) {
        let start = Instant::now();
        while !is_done() {
            assert!(start.elapsed() < Duration::from_secs(60), "timed out: {description}");
            sleep(Duration::from_millis(1));
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn detaching_a_loop_device_succeeds_even_if_another_program_briefly_has_the_device_open() {
        let (_dir, image) = create_image();
        let device = attach(&image);
        let mut device_file = Some(File::open(device.path()).unwrap());
        let close_device = |_| {
            device_file = None;
            wait_for("the device is detached", || is_detached(&image));
        };
        LoopDevice::release_with(&image, close_device).unwrap();
        assert!(device_file.is_none() && LoopDevice::for_image(&image).unwrap().is_none());
    }

    #[test]
    #[ignore = "needs root"]
    fn looking_up_the_loop_device_of_an_image_ignores_a_device_reused_for_a_file_of_the_same_name()
    {
        let (_first_dir, image) = create_image();
        let (_second_dir, other_image) = create_image();
        let device = attach(&image);
        let first_attachment = Attachment::for_image(&image).unwrap().unwrap();
        device.detach().unwrap();
        wait_for("the device is detached", || device.is_free() || is_detached(&image));
        let next_device = attach(&other_image);
        let found = LoopDevice::for_image(&image).unwrap();
        let is_readable = first_attachment.is_readable();
        next_device.detach().unwrap();
        assert!(found.is_none() && !is_readable);
    }
}
