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
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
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
use crate::os_util::{mounts, read_direct};

/// The major device number of loop devices in Linux.
const LOOP_MAJOR: u32 = 7;

/// Where each image was last seen, so that a call does not have to look at all devices.
static SEEN: Mutex<BTreeMap<FileId, Attachment>> = Mutex::new(BTreeMap::new());

/// Device and inode number. In a new container, an image has another path than when it was attached.
type FileId = (u64, u64);

/// One use of a loop device, from attaching a file until detaching that file.
///
/// Unlike a device number, an attachment never refers to the next file that gets the same device.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Attachment {
    pub(crate) device: LoopDevice,
    inode: u64,
}

/// A loop device, by the number in its name.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct LoopDevice(pub(crate) u32);

/// The loop devices of the node, with the names of their files.
pub(crate) struct AttachedDevices(Vec<(Attachment, Vec<u8>)>);

impl AttachedDevices {
    /// Reads the list of attached loop devices from sysfs.
    ///
    /// `losetup --list` would access each backing file, and would hang if one file is on a server
    /// that does not respond.
    pub(crate) fn read() -> Self {
        let read = |device: LoopDevice| {
            let attachment = device.attachment()?;
            let path = fs::read(device.sysfs("loop/backing_file")).ok()?;
            let path = path.strip_suffix(b"\n")?;
            // The file is deleted if somebody has unpacked a backup over the image.
            let path = path.strip_suffix(b" (deleted)").unwrap_or(path);
            Some((attachment, path.rsplit(|byte| *byte == b'/').next()?.to_vec()))
        };
        Self(LoopDevice::all().filter_map(read).collect())
    }

    /// The device of an image, if it is attached.
    pub(crate) fn of(&self, image: &PinnedPath) -> Result<Option<Attachment>, Status> {
        let Some(file) = file_id(image)? else { return Ok(None) };
        let name = backing_file_name(image)?;
        for &(attachment, _) in self.0.iter().filter(|(_, other)| other == name.as_bytes()) {
            let backing_file = attachment.device.backing_file();
            // It may have been detached meanwhile.
            if attachment.is_current() && backing_file.at(attachment.device.path())? == Some(file) {
                SEEN.lock().insert(file, attachment);
                return Ok(Some(attachment));
            }
        }
        SEEN.lock().remove(&file);
        Ok(None)
    }

    /// The devices of a volume with this name. Does not touch the image, whose disk may be gone. So
    /// this process has to have seen the device, or the name has to contain the UID of a PVC.
    pub(crate) fn named(&self, volume: &str) -> impl Iterator<Item = Attachment> {
        let is_unique = volume.starts_with("pvc-") && volume.len() == "pvc-".len() + 36;
        let file = format!("{volume}.img");
        let named = self.0.iter().filter(move |(_, name)| name == file.as_bytes()).map(|it| it.0);
        named.filter(move |it| is_unique || SEEN.lock().values().any(|seen| seen == it))
    }
}

impl Attachment {
    /// The device of an image, if it is attached.
    pub(crate) fn of(image: &PinnedPath) -> Result<Option<Self>, Status> {
        match last_seen(image)? {
            Some(attachment) if attachment.is_current() => Ok(Some(attachment)),
            _ => AttachedDevices::read().of(image),
        }
    }

    /// Returns whether the loop device is still attached, and has not been reused since.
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

    /// Returns whether the loop device is read-only and unknown to this process. An operator may
    /// have attached such a device to inspect a backup of an image.
    pub(crate) fn is_unrelated_read_only(self) -> bool {
        self.device.read("ro").as_deref() == Some("1")
            && SEEN.lock().values().all(|seen| *seen != self)
    }
}

impl LoopDevice {
    /// Returns all loop devices of the node, including free devices.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let disks = fs::read_dir("/sys/block").into_iter().flatten().flatten();
        disks.filter_map(|disk| Self::parse(disk.file_name().to_str()?))
    }

    /// The device of an image, if it is attached.
    pub(crate) fn of(image: &PinnedPath) -> Result<Option<Self>, Status> {
        Ok(Attachment::of(image)?.map(|attachment| attachment.device))
    }

    /// Attaches an image to a loop device, and returns the device and an open file for the device.
    ///
    /// If the image is already attached, the function reuses its device, because two devices would
    /// have two page caches. The kernel does not detach an autoclear device while the file is open.
    pub(crate) fn attach(
        image: &PinnedPath,
        mut settings: LoopSettings,
    ) -> Result<(Self, File), Status> {
        let open = |is_read_only: bool| File::options().read(true).write(!is_read_only).open(image);
        let file = match open(settings.is_read_only) {
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => {
                settings.is_read_only = true;
                open(true)
            }
            file => file,
        };
        let file = file.at(image.display_path())?;
        if let Some(attachment @ Attachment { device, .. }) = Attachment::of(image)? {
            match File::open(device.path()) {
                // The kernel has just detached it.
                _ if !attachment.is_current() => {}
                _ if !settings.is_read_only && device.read("ro").as_deref() == Some("1") => {
                    let reason = format!("{image} is still attached read-only");
                    return Err(Status::failed_precondition(reason));
                }
                opened => {
                    let opened = opened.at(device.path())?;
                    if settings.is_autoclear && !device.is_autoclear() {
                        device.detach()?;
                    }
                    return Ok((device, opened));
                }
            }
        }
        let failed = |error: io::Error| Status::internal(format!("cannot attach {image}: {error}"));
        let (device, opened) =
            ioctls::attach(&file, image.display_path(), settings).map_err(failed)?;
        if let Some((file, attachment)) = file.metadata().ok().zip(device.attachment()) {
            SEEN.lock().insert((file.dev(), file.ino()), attachment);
        }
        Ok((device, opened))
    }

    /// Detaches the loop device now, or as soon as its last user has closed it.
    pub(crate) fn detach(self) -> Result<(), Status> {
        run(Command::new("losetup").arg("--detach").arg(self.path())).map(drop)
    }

    /// Detaches an image from its loop device, and waits briefly until the kernel has finished.
    /// Returns the device that the image last had, if that device is known.
    pub(crate) fn release(image: &PinnedPath) -> Result<Option<Self>, Status> {
        let last = last_seen(image)?.map(|attachment| attachment.device);
        let Some(device) = Self::of(image)? else { return Ok(last) };
        // The kernel detaches an autoclear device itself, and gives its number to the next image at
        // once. Detaching that number again could hit the next image.
        if !device.is_autoclear() {
            device.detach()?;
        }
        // Other programs open devices for a moment, which delays the detach. The volume cannot be
        // deleted until the device is detached.
        for attempt in 1..=10 {
            if Self::of(image)?.is_none() {
                break;
            }
            sleep(attempt * Duration::from_millis(10));
        }
        Ok(Some(device))
    }

    /// Updates the size of the loop device after its image file has grown.
    pub(crate) fn update_size(self) -> Result<(), Status> {
        run(Command::new("losetup").arg("--set-capacity").arg(self.path())).map(drop)
    }

    /// Returns whether the kernel detaches the loop device after its last use. The driver sets this
    /// flag for every filesystem volume. The result is also true for a free device.
    pub(crate) fn is_autoclear(self) -> bool {
        self.read("loop/autoclear").is_none_or(|flag| flag == "1")
    }

    pub(crate) fn is_free(self) -> bool {
        self.attachment().is_none()
    }

    pub(crate) fn path(self) -> PathBuf {
        format!("/dev/loop{}", self.0).into()
    }

    pub(crate) fn sysfs(self, file: &str) -> PathBuf {
        format!("/sys/block/loop{}/{file}", self.0).into()
    }

    /// One of its files in sysfs.
    pub(crate) fn read(self, file: &str) -> Option<String> {
        Some(fs::read_to_string(self.sysfs(file)).ok()?.trim().to_owned())
    }

    fn parse(name: &str) -> Option<Self> {
        name.strip_prefix("loop")?.parse().ok().map(Self)
    }

    /// Returns the current attachment of the loop device, or `None` if the device is free.
    fn attachment(self) -> Option<Attachment> {
        Some(Attachment { device: self, inode: fs::metadata(self.sysfs("loop")).ok()?.ino() })
    }

    /// Returns the identity of the file that is attached to the loop device. Returns `None` if the
    /// device was detached, or if the disk of the file returns errors.
    fn backing_file(self) -> io::Result<Option<FileId>> {
        match File::open(self.path()) {
            Ok(device) => Ok(ioctls::backing_file(&device).ok()),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => Ok(None),
            // A process without root cannot open the device, and can only use the path in sysfs.
            Err(error)
                if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotFound) =>
            {
                let file = self.read("loop/backing_file").and_then(|path| fs::metadata(path).ok());
                Ok(file.map(|file| (file.dev(), file.ino())))
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns the file name that a loop device shows for an image. If the image is a symlink, this is
/// the name of the symlink's target.
pub(crate) fn backing_file_name(image: &PinnedPath) -> Result<OsString, Status> {
    let file = PinnedPath::new(File::open(image).at(image.display_path())?, image.display_path());
    Ok(fs::read_link(&file).at(image.display_path())?.file_name().unwrap_or_default().to_owned())
}

/// Creates `/dev/loop0` to `/dev/loop1023`, unless the kernel manages `/dev`.
///
/// If the node is itself a container, as with kind, the kernel does not add new devices to `/dev`.
pub(crate) fn create_device_files() {
    let has_own = |mounts: Mounts| {
        mounts.at(Path::new("/dev")).is_some_and(|mount| mount.fs_type == "devtmpfs")
    };
    if mounts().is_ok_and(has_own) {
        return;
    }
    for number in 0..1024 {
        let (path, device) = (LoopDevice(number).path(), makedev(LOOP_MAJOR, number));
        // This call fails if the file already exists.
        let _ = mknodat(CWD, path, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, device);
    }
}

fn last_seen(image: &PinnedPath) -> Result<Option<Attachment>, Status> {
    Ok(file_id(image)?.and_then(|file| SEEN.lock().get(&file).copied()))
}

fn file_id(image: &PinnedPath) -> Result<Option<FileId>, Status> {
    match fs::metadata(image) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        file => file.map(|file| Some((file.dev(), file.ino()))).at(image.display_path()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image() -> (tempfile::TempDir, PinnedPath) {
        let dir = tempfile::tempdir().unwrap();
        let image = PinnedPath::new(File::open(&dir).unwrap(), dir.path()).join("test.img");
        File::create(&image).unwrap().set_len(1 << 20).unwrap();
        (dir, image)
    }

    fn attach(image: &PinnedPath) -> LoopDevice {
        let settings = LoopSettings { sector_size: 512, is_read_only: false, is_autoclear: false };
        LoopDevice::attach(image, settings).unwrap().0
    }

    #[test]
    #[ignore = "needs root"]
    fn release_detaches_a_device_that_another_program_briefly_has_open() {
        let (_folder, image) = image();
        let device = attach(&image);
        let user = fs::File::open(device.path()).unwrap();
        let looking = std::thread::spawn(move || {
            sleep(Duration::from_millis(50));
            drop(user);
        });
        LoopDevice::release(&image).unwrap();
        assert!(LoopDevice::of(&image).unwrap().is_none());
        looking.join().unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn a_device_reused_for_another_image_with_the_same_name_is_not_found_for_the_first_image() {
        let [(_first, image), (_second, other)] = [image(), image()];
        let device = attach(&image);
        let first = Attachment::of(&image).unwrap().unwrap();
        device.detach().unwrap();
        while !device.is_free() && LoopDevice::of(&image).unwrap().is_some() {
            std::thread::yield_now();
        }
        let next = attach(&other);
        let found = LoopDevice::of(&image).unwrap();
        let is_readable = first.is_readable();
        next.detach().unwrap();
        assert!(found.is_none() && !is_readable);
    }
}
