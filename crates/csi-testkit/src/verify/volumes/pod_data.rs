//! Writes test data to a volume as a pod would, and reads it back to detect changes.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use rustix::fs::{FallocateFlags, XattrFlags, fallocate, lgetxattr, setxattr};

use super::linux;

/// The name of the directory with the test files. A volume may also have other directories, such as
/// `lost+found`.
const DATA_DIRECTORY: &str = "csi-verify";
const EXTENDED_ATTRIBUTE: &str = "user.csi-verify";
const MIB: usize = 1 << 20;

/// A fingerprint of the test data in a volume: the properties of each file, by relative path. A
/// block device has one entry with an empty path, for its first MiB.
#[derive(Clone, Debug, Default)]
pub(super) struct VolumeData(BTreeMap<String, FileProperties>);

/// The properties of one file, by property name, such as `mode` or `content`.
type FileProperties = BTreeMap<&'static str, String>;

/// The file property that holds a hash of the content.
pub(super) const CONTENT: &[&str] = &["content"];
/// The file properties that a clone or restore must keep: owner, mode and symlink target.
pub(super) const OWNERSHIP: &[&str] = &["owner", "mode", "link to"];
/// The file properties that a clone or restore should keep: time, hard links and attributes.
pub(super) const EXTRA_METADATA: &[&str] = &["time", "hard links", "extended attribute"];

impl VolumeData {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Describes how the data in `found` differs from this expected data. Only missing files and
    /// the listed `properties` are compared. Returns `None` if there is no difference.
    pub(super) fn difference(&self, found: &Self, properties: &[&str]) -> Option<String> {
        let missing = self.0.keys().filter(|name| !found.0.contains_key(*name)).count();
        let mut changes = Vec::new();
        for (name, expected) in &self.0 {
            let Some(actual) = found.0.get(name) else { continue };
            for &property in properties {
                let old = expected.get(property);
                let new = actual.get(property);
                if old != new {
                    let old = old.map_or("none", String::as_str);
                    let new = new.map_or("none", String::as_str);
                    changes.push(format!("{name} had {property} {old}, and has {new}"));
                }
            }
        }
        let changed = changes.len();
        if missing == 0 && changed == 0 {
            return None;
        }
        let is_device = self.0.contains_key("");
        if is_device {
            return Some("the device has other data".to_owned());
        }
        if missing > 0 || properties == CONTENT {
            let all = self.0.len();
            return Some(format!("of {all} files, {missing} are missing and {changed} differ"));
        }
        Some(changes[..changed.min(4)].join("; "))
    }
}

/// Writes and syncs files with random content, and returns the fingerprint of all test data in the
/// volume. Existing files with these names are overwritten. On a block device, this overwrites the
/// first MiB instead.
pub(super) fn write(
    target: &Path,
    name_prefix: &str,
    file_count: usize,
    file_size: usize,
) -> io::Result<VolumeData> {
    if is_device(target) {
        write_random_file(target, MIB)?;
        return read(target);
    }
    let directory = target.join(DATA_DIRECTORY);
    // `create_dir_all` would hide a bug, because it would create a target path that has vanished.
    if let Err(error) = fs::create_dir(&directory)
        && !directory.is_dir()
    {
        return Err(error);
    }
    for number in 0..file_count {
        write_random_file(&directory.join(format!("{name_prefix}-{number:03}")), file_size)?;
    }
    sync_directories(&[&directory, target]);
    read(target)
}

/// Writes a file of this size whose only purpose is to use up space in the volume.
pub(super) fn add_ballast(target: &Path, bytes: usize) -> io::Result<()> {
    write_random_file(&target.join("csi-verify-ballast"), bytes)?;
    let _ = linux::sync_filesystem(target);
    Ok(())
}

/// Adds files with special owners, modes, links, times and extended attributes, as a database or a
/// Git checkout has. Features that the volume does not support are left out. Returns the new
/// fingerprint.
pub(super) fn add_attributes(target: &Path) -> io::Result<VolumeData> {
    let path = |name: &str| target.join(DATA_DIRECTORY).join(name);
    fs::create_dir(path("private"))?;
    ["private/key", "shared", "old"]
        .iter()
        .try_for_each(|name| write_random_file(&path(name), 16))?;
    for (name, mode) in [("private", 0o700), ("private/key", 0o600), ("shared", 0o666)] {
        let _ = fs::set_permissions(path(name), Permissions::from_mode(mode));
        let _ = chown(path(name), Some(999), Some(998));
    }
    let _ = symlink("old", path("link"));
    let _ = fs::hard_link(path("old"), path("hard"));
    let _ = setxattr(path("shared"), EXTENDED_ATTRIBUTE, b"yes", XattrFlags::empty());
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    let _ = File::open(path("old")).and_then(|file| file.set_modified(long_ago));
    let _ = linux::sync_filesystem(target);
    read(target)
}

/// Returns the fingerprint of the test data in a mounted volume or a block device.
pub(super) fn read(target: &Path) -> io::Result<VolumeData> {
    let mut data = VolumeData::default();
    if is_device(target) {
        let mut start = vec![0; MIB];
        File::open(target)?.read_exact(&mut start)?;
        data.0.insert(String::new(), [("content", hash(&start))].into());
    } else if fs::read_dir(target)?.flatten().any(|entry| entry.file_name() == DATA_DIRECTORY) {
        read_directory(&target.join(DATA_DIRECTORY), "", &mut data)?;
    }
    Ok(data)
}

/// Describes unexpected content in a volume: data that neither this test run nor `mkfs` has
/// written. Returns `None` if the volume has no such content.
pub(super) fn unrelated_content(target: &Path) -> io::Result<Option<String>> {
    if is_device(target) {
        let mut blkid = Command::new("blkid");
        let output = blkid.args(["--probe", "--output=export"]).arg(target).output();
        let has_signature = output.is_ok_and(|output| output.status.success());
        return Ok(has_signature.then(|| "a signature".to_owned()));
    }
    for entry in fs::read_dir(target)? {
        let entry = entry?;
        let name = entry.file_name().display().to_string();
        let is_empty =
            || fs::read_dir(entry.path()).is_ok_and(|mut entries| entries.next().is_none());
        if !(name.starts_with('.')
            || name.starts_with(DATA_DIRECTORY)
            || name == "lost+found"
            || is_empty())
        {
            return Ok(Some("files".to_owned()));
        }
    }
    Ok(None)
}

/// Whether a volume has free space for this many bytes. This allocates the space to find out,
/// because a filesystem may report the size of its whole pool.
pub(super) fn has_space(target: &Path, bytes: u64) -> io::Result<bool> {
    if is_device(target) {
        return Ok(File::open(target)?.seek(SeekFrom::End(0))? >= bytes);
    }
    let path = target.join("csi-verify-filler");
    let mut file = File::create(&path)?;
    let filled = match fallocate(&file, FallocateFlags::empty(), 0, bytes).map_err(io::Error::from)
    {
        Err(error) if !is_full(&error) => {
            let mut pieces = (0..bytes).step_by(MIB);
            pieces
                .try_for_each(|_| file.write_all(&random_bytes(MIB)))
                .and_then(|()| file.sync_all())
        }
        allocated => allocated,
    };
    // On XFS, truncating the file frees the space at once, but removing the file does not.
    file.set_len(0)?;
    fs::remove_file(path)?;
    match filled {
        Ok(()) => Ok(true),
        Err(error) if is_full(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Tries to write a file, and returns whether the volume allows that.
pub(super) fn accepts_writes(target: &Path) -> io::Result<bool> {
    match write_random_file(&target.join("csi-verify-write"), 16) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied
            ) =>
        {
            Ok(false)
        }
        written => written.map(|()| true),
    }
}

pub(super) fn is_device(target: &Path) -> bool {
    fs::metadata(target).is_ok_and(|metadata| metadata.file_type().is_block_device())
}

/// Adds the properties of everything in a directory and its subdirectories to `data`. `prefix` is
/// the directory's relative path.
fn read_directory(directory: &Path, prefix: &str, data: &mut VolumeData) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        let metadata = entry.metadata()?;
        let name = format!("{prefix}{}", entry.file_name().display());
        let mut properties = FileProperties::new();
        properties.insert("owner", format!("{}:{}", metadata.uid(), metadata.gid()));
        if metadata.is_symlink() {
            properties.insert("link to", fs::read_link(&path)?.display().to_string());
        } else {
            properties.insert("mode", format!("{:04o}", metadata.mode() & 0o7777));
        }
        if metadata.is_dir() {
            read_directory(&path, &format!("{name}/"), data)?;
        } else if metadata.is_file() {
            let mut value = [0; 16];
            if let Ok(len) = lgetxattr(&path, EXTENDED_ATTRIBUTE, &mut value) {
                properties.insert("extended attribute", value[..len].escape_ascii().to_string());
            }
            // Only this file has a fixed modification time, from `add_attributes`.
            if name == "old" {
                properties.insert("time", metadata.mtime().to_string());
            }
            properties.insert("content", hash(&fs::read(&path)?));
            properties.insert("hard links", metadata.nlink().to_string());
        }
        data.0.insert(name, properties);
    }
    Ok(())
}

/// Writes a whole file with random content, and syncs it. Object stores cannot change a part of a
/// file, and some cannot even replace a file, so this removes the old file if necessary.
fn write_random_file(path: &Path, bytes: usize) -> io::Result<()> {
    let mut file = match File::create(path) {
        Ok(file) => file,
        Err(error) if path.is_file() => {
            fs::remove_file(path).map_err(|_| error)?;
            File::create(path)?
        }
        Err(error) => return Err(error),
    };
    file.write_all(&random_bytes(bytes))?;
    file.sync_all()
}

/// Syncs directories to storage. Errors are ignored, because some network filesystems cannot sync a
/// directory.
fn sync_directories(directories: &[&Path]) {
    for directory in directories {
        let _ = File::open(directory).and_then(|file| file.sync_all());
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

fn random_bytes(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::new().fill(&mut bytes);
    bytes
}

fn hash(bytes: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish().to_string()
}
