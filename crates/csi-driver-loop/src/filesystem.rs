//! Creates the ext4 or XFS filesystem of a new image.

use std::fs::File;
use std::io::{Read, Write};
use std::process::Command;

use clap::ValueEnum;
use csi_node::{At, Tool, run, sector_size};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::host_mounts::PinnedPath;

/// The content of the prototype file (`mkfs.xfs -p`) that gives a new XFS a root directory which
/// all users can write to.
const XFS_PROTOFILE: &str = "unused\n0 0\nd--777 0 0\n$\n";

/// The `debugfs` commands that make the root directory of a new ext4 empty and writable for all
/// users. PostgreSQL refuses a directory that contains `lost+found`.
///
/// The two `set_bg` commands mark the first inode table as already zeroed (ITABLE_ZEROED), which is
/// safe in a new image. Otherwise, the kernel zeroes that table and expects a minimum number of
/// used inodes in it. Without `lost+found`, `resize2fs` and `e2fsck` can leave fewer, and the
/// kernel then turns the filesystem read-only.
const EXT4_ROOT_COMMANDS: &str =
    "set_inode_field / mode 040777\nrmdir lost+found\nset_bg 0 flags 4\nset_bg 0 checksum calc\n";

/// A type of filesystem that volumes can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum FsType {
    Ext4,
    Xfs,
}

impl FsType {
    /// Detects the filesystem that a user has created on a raw block volume.
    ///
    /// Fails with FAILED_PRECONDITION if the image contains neither ext4 nor XFS.
    pub(crate) fn detect(image: &PinnedPath) -> Result<Self, Status> {
        sector_size(image).map_err(|error| image.rewrite_error(&error))?;
        let mut magic = [0; 4];
        let mut file = File::open(image).at(image.display_path())?;
        file.read_exact(&mut magic).at(image.display_path())?;
        Ok(if &magic == b"XFSB" { Self::Xfs } else { Self::Ext4 })
    }

    /// Parses a filesystem name such as `ext4`, in any letter case.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::from_str(name, true).ok()
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    /// Returns the size in bytes of the smallest volume that can have this filesystem.
    pub(crate) fn min_size(self) -> u64 {
        csi_volumes::smallest_size(self.name()).unwrap_or_default()
    }

    /// Returns the maximum number of bytes that formatting writes to a thin image of this size.
    /// These bytes are the journal and the headers of the block groups.
    pub(crate) fn format_overhead(self, size: u64) -> u64 {
        let journal = match self {
            Self::Ext4 if size < 512 << 20 => (size / 8).clamp(4 << 20, 16 << 20),
            Self::Ext4 => (size >> 6).min(128 << 20),
            Self::Xfs => (size >> 11).clamp(64 << 20, 2 << 30),
        };
        journal + (1 << 20) + (size >> 14)
    }

    /// Creates the filesystem in an image, without discarding the image's allocated blocks.
    ///
    /// The root directory is empty, and all users can write to it, as with local-path-provisioner.
    pub(crate) fn format(self, image: &PinnedPath, size: u64, thin: bool) -> Result<(), Status> {
        match self {
            Self::Ext4 => {
                format_ext4(image, size, thin)?;
                prepare_ext4_root(image)
            }
            Self::Xfs => format_xfs(image),
        }
    }
}

fn format_ext4(image: &PinnedPath, size: u64, thin: bool) -> Result<(), Status> {
    let mut mkfs = Command::new("mkfs.ext4");
    // mkfs.ext4 would query each mounted loop device to see whether the image is mounted, and would
    // hang if the disk of any device hangs. With this variable, mkfs.ext4 assumes that the image is
    // mounted, and the second -F makes it continue anyway.
    mkfs.env("EXT2FS_PRETEND_RO_MOUNT", "1");
    mkfs.args(["-q", "-F", "-F", "-m0", "-b4096"]);
    // With lazy initialization, the kernel turns the unused inode tables into holes after the first
    // mount. A thick image must not get holes.
    mkfs.arg(format!("-Enodiscard,lazy_itable_init={}", u8::from(thin)));
    if size >= 512 << 20 {
        // Without this option, the journal takes 3 to 6 % of a small volume.
        mkfs.arg(format!("-Jsize={}", (size >> 26).min(128)));
    }
    run_mkfs(&mut mkfs, image)
}

fn format_xfs(image: &PinnedPath) -> Result<(), Status> {
    let mut mkfs = Command::new("mkfs.xfs");
    let protofile = file_in_memory(XFS_PROTOFILE)?;
    mkfs.args(["-q", "-f", "-ssize=4096", "-K", "-p"]).arg(&*protofile);
    run_mkfs(&mut mkfs, image)
}

/// Runs a `mkfs` command on an image, and removes a misleading warning from its error message.
fn run_mkfs(mkfs: &mut Command, image: &PinnedPath) -> Result<(), Status> {
    let Err(error) = run(mkfs.arg(&**image)) else { return Ok(()) };
    let warning = " is mounted; mke2fs forced anyway. Hope /etc/mtab is incorrect.";
    let error = Status::new(error.code(), error.message().replace(warning, ":"));
    Err(image.rewrite_error(&error))
}

/// Makes the root directory of a new ext4 filesystem empty and writable for all users.
fn prepare_ext4_root(image: &PinnedPath) -> Result<(), Status> {
    let mut debugfs = Command::new("debugfs");
    debugfs.args(["-w", "-f", "-"]).arg(&**image);
    let result = Tool::new(&mut debugfs).input(EXT4_ROOT_COMMANDS.as_bytes()).run();
    result.map(drop).map_err(|error| image.rewrite_error(&error))
}

/// Creates an in-memory file with the given text, and returns a path that child processes can open.
fn file_in_memory(text: &str) -> Result<PinnedPath, Status> {
    let name = "protofile";
    let mut file = File::from(memfd_create(name, MemfdFlags::CLOEXEC).at(name)?);
    file.write_all(text.as_bytes()).at(name)?;
    Ok(PinnedPath::new(file, name.as_ref()))
}
