//! Loop devices, which show image files as disks.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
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
use tonic::Status;

use crate::system::mounts;

/// Device number of loop devices in the kernel.
const LOOP_MAJOR: u32 = 7;

/// Where each image was last seen, so that a call does not have to look at all devices.
static SEEN: Mutex<BTreeMap<FileId, Attachment>> = Mutex::new(BTreeMap::new());

/// Device and inode number. In a new container, an image has another path than when it was attached.
type FileId = (u64, u64);

/// One use of a device. The kernel makes a new directory in sysfs for each, with a new inode number.
type Attachment = (Device, u64);

/// A loop device, by the number in its name.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Device(pub(crate) u32);

/// The loop devices of the node, with the names of their files.
pub(crate) struct Devices(Vec<(Attachment, Vec<u8>)>);

impl Devices {
    /// `losetup --list` would ask each file, and hang with one on a server that does not answer.
    pub(crate) fn read() -> Self {
        let read = |device: Device| {
            let attachment = device.attachment()?;
            let path = fs::read(device.sysfs("loop/backing_file")).ok()?;
            let name = path.strip_suffix(b"\n")?.rsplit(|byte| *byte == b'/').next()?;
            Some((attachment, name.to_vec()))
        };
        Self(Device::all().filter_map(read).collect())
    }

    /// The device of an image, if it is attached.
    pub(crate) fn of(&self, image: &Path) -> Result<Option<Device>, Status> {
        let Some(file) = file_id(image)? else { return Ok(None) };
        let path = image.canonicalize().at(image)?;
        let name = path.file_name().unwrap_or_default().as_bytes();
        for &(attachment @ (device, _), _) in self.0.iter().filter(|(_, other)| other == name) {
            let mut losetup = Command::new("losetup");
            losetup.args(["--list", "--raw", "--noheadings", "--output=BACK-INO,BACK-MAJ:MIN"]);
            let listed = run(losetup.arg(device.path()));
            // It may have been detached meanwhile.
            if device.attachment() == Some(attachment) && parse(&listed?) == Some(file) {
                SEEN.lock().insert(file, attachment);
                return Ok(Some(device));
            }
        }
        SEEN.lock().remove(&file);
        Ok(None)
    }
}

impl Device {
    /// All devices, also free ones.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let disks = fs::read_dir("/sys/block").into_iter().flatten().flatten();
        disks.filter_map(|disk| Self::parse(disk.file_name().to_str()?))
    }

    /// The device of an image, if it is attached.
    pub(crate) fn of(image: &Path) -> Result<Option<Self>, Status> {
        match Self::last_seen(image)? {
            Some(attachment @ (device, _)) if device.attachment() == Some(attachment) => {
                Ok(Some(device))
            }
            _ => Devices::read().of(image),
        }
    }

    /// The device of an image with this name. Does not touch the image, whose disk may be gone. So it has
    /// to be a device that this process has seen, or a name with the UID of a claim.
    pub(crate) fn last_with(file: &str) -> Option<Self> {
        let is_unique = file.starts_with("pvc-") && file.len() == "pvc-.img".len() + 36;
        let mut named = Devices::read().0.into_iter().filter(|(_, name)| name == file.as_bytes());
        let found = named.find(|it| is_unique || SEEN.lock().values().any(|seen| *seen == it.0));
        found.map(|((device, _), _)| device)
    }

    /// Attaches an image, if that has not been done.
    pub(crate) fn attach(
        image: &Path,
        sector_size: u32,
        is_read_only: bool,
    ) -> Result<Self, Status> {
        let mut losetup = Command::new("losetup");
        // Without the option for direct I/O, it depends on the disk, and on whether the image shares
        // blocks.
        losetup.args(["--find", "--show", "--direct-io=on"]);
        losetup.arg(format!("--sector-size={sector_size}"));
        // Two devices for one image would have two caches. The option looks at all devices.
        losetup.args(Self::of(image)?.map(|_| "--nooverlap"));
        losetup.args(is_read_only.then_some("--read-only")).arg(image);
        let path = match run(&mut losetup) {
            // The free device that it had chosen was just being replaced.
            Err(error) if error.message().contains("No such") => run(&mut losetup)?,
            path => path?,
        };
        let device = Self::parse(path.trim_start_matches("/dev/"));
        let device = device.ok_or_else(|| Status::internal(format!("losetup printed {path:?}")))?;
        if let Some((file, attachment)) = file_id(image)?.zip(device.attachment()) {
            SEEN.lock().insert(file, attachment);
        }
        Ok(device)
    }

    /// Detaches the device now, or when its last user has closed it.
    pub(crate) fn detach(self) -> Result<(), Status> {
        run(Command::new("losetup").arg("--detach").arg(self.path())).map(drop)
    }

    /// Detaches an image after its last use. Returns the device that it had, if that is known.
    pub(crate) fn release(image: &Path) -> Result<Option<Self>, Status> {
        let last = Self::last_seen(image)?.map(|(device, _)| device);
        let Some(device) = Self::of(image)? else { return Ok(last) };
        // The kernel detaches a temporary device itself, and gives its number to the next image at once.
        if !device.is_temporary() {
            device.detach()?;
        }
        // Other programs open devices for a moment. Until it is detached, the volume cannot be deleted.
        for attempt in 1..=10 {
            if Self::of(image)?.is_none() {
                break;
            }
            sleep(attempt * Duration::from_millis(10));
        }
        Ok(Some(device))
    }

    /// Lets the device see that its image has grown.
    pub(crate) fn update_size(self) -> Result<(), Status> {
        run(Command::new("losetup").arg("--set-capacity").arg(self.path())).map(drop)
    }

    /// Whether the kernel detaches it after its last use, as for every volume that we mount.
    pub(crate) fn is_temporary(self) -> bool {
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

    fn attachment(self) -> Option<Attachment> {
        Some((self, fs::metadata(self.sysfs("loop")).ok()?.ino()))
    }

    fn last_seen(image: &Path) -> Result<Option<Attachment>, Status> {
        Ok(file_id(image)?.and_then(|file| SEEN.lock().get(&file).copied()))
    }
}

/// Creates the files of loop devices where the node is a container, as with kind. There /dev does
/// not get new ones from the kernel.
pub(crate) fn create_device_files() {
    let has_own = |mounts: Mounts| {
        mounts.at(Path::new("/dev")).is_some_and(|mount| mount.fs_type == "devtmpfs")
    };
    if mounts().is_ok_and(has_own) {
        return;
    }
    for number in 0..1024 {
        let (path, device) = (Device(number).path(), makedev(LOOP_MAJOR, number));
        // Fails if there is one.
        let _ = mknodat(CWD, path, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, device);
    }
}

fn file_id(image: &Path) -> Result<Option<FileId>, Status> {
    match fs::metadata(image) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        file => file.map(|file| Some((file.dev(), file.ino()))).at(image),
    }
}

/// Reads a line such as `5318390 \x20\x20254:0\x20`.
fn parse(line: &str) -> Option<FileId> {
    let line = line.replace("\\x20", "");
    let (inode, device) = line.split_once(' ')?;
    let (major, minor) = device.split_once(':')?;
    Some((makedev(major.parse().ok()?, minor.parse().ok()?), inode.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image() -> tempfile::NamedTempFile {
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(1 << 20).unwrap();
        image
    }

    #[test]
    fn the_list_of_losetup_is_read() {
        let line = r"5318390 \x20\x20\x20\x20\x20254:0\x20\x20";
        assert_eq!(parse(line), Some((makedev(254, 0), 5_318_390)));
        // Nothing is attached, or another program has just detached it.
        assert!(parse("  ").is_none() && parse("").is_none());
    }

    #[test]
    #[ignore = "needs root"]
    fn others_may_look_at_a_device_that_is_released() {
        let image = image();
        let device = Device::attach(image.path(), 512, false).unwrap();
        let user = fs::File::open(device.path()).unwrap();
        let looking = std::thread::spawn(move || {
            sleep(Duration::from_millis(50));
            drop(user);
        });
        Device::release(image.path()).unwrap();
        assert!(Device::of(image.path()).unwrap().is_none());
        looking.join().unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn a_device_that_went_to_an_image_of_the_same_name_is_not_ours() {
        let (image, folder) = (image(), tempfile::tempdir().unwrap());
        let other = folder.path().join(image.path().file_name().unwrap());
        fs::copy(&image, &other).unwrap();
        let device = Device::attach(image.path(), 512, false).unwrap();
        device.detach().unwrap();
        while !device.is_free() && Device::of(image.path()).unwrap().is_some() {
            std::thread::yield_now();
        }
        let next = Device::attach(&other, 512, false).unwrap();
        let found = Device::of(image.path()).unwrap();
        next.detach().unwrap();
        assert!(found.is_none());
    }
}
