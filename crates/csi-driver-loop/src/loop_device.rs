//! Loop devices, which show image files as disks.

use std::collections::HashMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use csi_identity::Mounts;
use csi_node::{At, run};
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use tonic::{Code, Status};

use crate::system::mounts;

/// Device number of loop devices in the kernel.
const LOOP_MAJOR: u32 = 7;

/// A loop device that shows an image.
#[derive(Clone)]
pub(crate) struct Device {
    pub(crate) path: PathBuf,
    /// Whether the kernel detaches it after its last use.
    pub(crate) is_temporary: bool,
}

/// All loop devices, read from the kernel at once.
pub(crate) struct Devices(HashMap<FileId, Device>);

/// Device and inode number. In a new container, an image has another path than when it was attached.
type FileId = (u64, u64);

impl Devices {
    pub(crate) fn read() -> Result<Self, Status> {
        let mut losetup = Command::new("losetup");
        losetup.args(["--list", "--raw", "--noheadings"]);
        let list = run(losetup.args(["--output", "NAME,BACK-INO,BACK-MAJ:MIN,AUTOCLEAR"]))?;
        Ok(Self(list.lines().filter_map(parse).collect()))
    }

    /// The device of an image, if it is attached.
    pub(crate) fn of(&self, image: &Path) -> Result<Option<&Device>, Status> {
        match fs::metadata(image) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            file => {
                let file = file.at(image)?;
                Ok(self.0.get(&(file.dev(), file.ino())))
            }
        }
    }
}

/// Reads a line such as `/dev/loop0 5318390 \x20\x20254:0\x20 0`.
fn parse(line: &str) -> Option<(FileId, Device)> {
    let line = line.replace("\\x20", "");
    let mut fields = line.split(' ');
    let (path, inode) = (fields.next()?.into(), fields.next()?.parse().ok()?);
    let (major, minor) = fields.next()?.split_once(':')?;
    let number = makedev(major.parse().ok()?, minor.parse().ok()?);
    Some(((number, inode), Device { path, is_temporary: fields.next()? == "1" }))
}

impl Device {
    /// The device of an image, if it is attached.
    pub(crate) fn of(image: &Path) -> Result<Option<Self>, Status> {
        Ok(Devices::read()?.of(image)?.cloned())
    }

    /// Attaches an image, if that has not been done.
    pub(crate) fn attach(
        image: &Path,
        sector_size: u32,
        is_read_only: bool,
    ) -> Result<Self, Status> {
        let mut losetup = Command::new("losetup");
        // Two devices for one image would have two caches. Without the option for direct I/O, it
        // depends on the disk, and on whether the image shares blocks.
        losetup.args(["--find", "--show", "--nooverlap", "--direct-io=on"]);
        losetup.arg(format!("--sector-size={sector_size}"));
        if is_read_only {
            losetup.arg("--read-only");
        }
        let path = run(losetup.arg(image))?.into();
        Ok(Self { path, is_temporary: false })
    }

    /// Detaches the device now, or when its last user has closed it.
    pub(crate) fn detach(&self) -> Result<(), Status> {
        run(Command::new("losetup").arg("--detach").arg(&self.path)).map(drop)
    }

    /// Detaches an image after its last use.
    pub(crate) fn release(image: &Path) -> Result<(), Status> {
        // The kernel detaches a temporary device itself, and gives its number to the next image at once.
        if let Some(device) = Self::of(image)?
            && !device.is_temporary
        {
            device.detach()?;
        }
        // Each `losetup --find` on the machine opens all devices for a moment. Until it is detached, the
        // volume cannot be deleted.
        for attempt in 1..=10 {
            if Self::of(image)?.is_none() {
                break;
            }
            sleep(attempt * Duration::from_millis(10));
        }
        Ok(())
    }

    /// Lets the device see that its image has grown.
    pub(crate) fn update_size(&self) -> Result<(), Status> {
        run(Command::new("losetup").arg("--set-capacity").arg(&self.path)).map(drop)
    }

    /// Brings the file system into a state that can be copied, and keeps it there.
    pub(crate) fn freeze(&self) -> Result<Frozen<'_>, Status> {
        let mounts = mounts()?;
        if let Some(path) = self.mount_point(&mounts)?
            && let Err(error) = run(Command::new("fsfreeze").arg("--freeze").arg(path))
        {
            // The kernel finishes a slow freeze although the tool is killed.
            if error.code() == Code::DeadlineExceeded {
                self.thaw(&mounts);
            }
            return Err(error);
        }
        Ok(Frozen(self))
    }

    /// Lets the file system work again, if it was frozen.
    pub(crate) fn thaw(&self, mounts: &Mounts) {
        if let Ok(Some(path)) = self.mount_point(mounts) {
            // Fails if it was not.
            let _ = run(Command::new("fsfreeze").arg("--unfreeze").arg(path));
        }
    }

    /// One place where the file system on the device is mounted.
    fn mount_point<'a>(&self, mounts: &'a Mounts) -> Result<Option<&'a Path>, Status> {
        let number = fs::metadata(&self.path).at(&self.path)?.rdev();
        Ok(mounts.iter().find(|mount| mount.device == number).map(|mount| &*mount.point))
    }
}

/// A device whose file system is frozen until this is dropped.
pub(crate) struct Frozen<'a>(&'a Device);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Ok(mounts) = mounts() {
            self.0.thaw(&mounts);
        }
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
        let (path, device) = (format!("/dev/loop{number}"), makedev(LOOP_MAJOR, number));
        // Fails if there is one.
        let _ = mknodat(CWD, path, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, device);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_losetup_is_read() {
        let (file, device) =
            parse(r"/dev/loop1 5318390 \x20\x20\x20\x20\x20254:0\x20\x20 1").unwrap();
        assert_eq!(file, (makedev(254, 0), 5_318_390));
        assert_eq!((device.path.to_str(), device.is_temporary), (Some("/dev/loop1"), true));
        // Nothing is attached, or another program has just detached it.
        assert!(parse("/dev/loop1   0").is_none() && parse("").is_none());
    }

    #[test]
    #[ignore = "needs root"]
    fn others_may_look_at_a_device_that_is_released() {
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(1 << 20).unwrap();
        let device = Device::attach(image.path(), 512, false).unwrap();
        let user = fs::File::open(&device.path).unwrap();
        let looking = std::thread::spawn(move || {
            sleep(Duration::from_millis(50));
            drop(user);
        });
        Device::release(image.path()).unwrap();
        assert!(Device::of(image.path()).unwrap().is_none());
        looking.join().unwrap();
    }
}
