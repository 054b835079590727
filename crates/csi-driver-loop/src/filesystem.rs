//! Creates the ext4 or XFS filesystem of a new image.

use std::fs::File;
use std::io::{Read, Write};
use std::process::Command;

use clap::ValueEnum;
use csi_node::{At, Tool, run, sector_size};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use crate::host_mounts::PinnedPath;

/// The protofile with which `mkfs.xfs` creates a root directory that everybody can write to.
const XFS_ROOT: &str = "unused\n0 0\nd--777 0 0\n$\n";
/// The commands with which `debugfs` does the same for ext4. PostgreSQL refuses a directory with `lost+found`.
///
/// Without `lost+found`, `resize2fs` and `e2fsck` can leave fewer used inodes than the kernel expects when it
/// zeroes the first inode table. It then turns the filesystem read-only. A new image has only zeros there, so
/// that table gets the flag ITABLE_ZEROED.
const EXT4_ROOT: &str =
    "set_inode_field / mode 040777\nrmdir lost+found\nset_bg 0 flags 4\nset_bg 0 checksum calc\n";

/// A type of filesystem that volumes can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum FsType {
    Ext4,
    Xfs,
}

impl FsType {
    /// What the user of a raw block volume has put on it. Other content is a FAILED_PRECONDITION.
    pub(crate) fn of_image(image: &PinnedPath) -> Result<Self, Status> {
        sector_size(image).map_err(|error| image.rewrite_error(&error))?;
        let mut magic = [0; 4];
        File::open(image)
            .and_then(|mut file| file.read_exact(&mut magic))
            .at(image.display_path())?;
        Ok(if &magic == b"XFSB" { Self::Xfs } else { Self::Ext4 })
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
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

    /// The most bytes that [`make`](Self::make) writes to a thin image: the journal, and the headers of
    /// the block groups.
    pub(crate) fn overhead(self, size: u64) -> u64 {
        let journal = match self {
            Self::Ext4 if size < 512 << 20 => (size / 8).clamp(4 << 20, 16 << 20),
            Self::Ext4 => (size >> 6).min(128 << 20),
            Self::Xfs => (size >> 11).clamp(64 << 20, 2 << 30),
        };
        journal + (1 << 20) + (size >> 14)
    }

    /// Creates the file system in an image, without giving its free space back to the disk. Its root
    /// directory is empty, and all users can write to it, as with local-path-provisioner.
    pub(crate) fn make(self, image: &PinnedPath, size: u64, thin: bool) -> Result<(), Status> {
        let mut mkfs;
        let protofile;
        match self {
            Self::Ext4 => {
                mkfs = Command::new("mkfs.ext4");
                // It would ask each mounted loop device whether it has this new file, and hang with one
                // whose disk does. With this it takes the file for mounted, and the second -F goes on.
                mkfs.env("EXT2FS_PRETEND_RO_MOUNT", "1");
                mkfs.args(["-q", "-F", "-F", "-m0", "-b4096"]);
                // The kernel would turn the unused inode tables into holes after the first mount.
                mkfs.arg(format!("-Enodiscard,lazy_itable_init={}", u8::from(thin)));
                if size >= 512 << 20 {
                    // Without this, the journal takes 3 to 6 % of a small volume.
                    mkfs.arg(format!("-Jsize={}", (size >> 26).min(128)));
                }
            }
            Self::Xfs => {
                mkfs = Command::new("mkfs.xfs");
                protofile = file_in_memory(XFS_ROOT)?;
                mkfs.args(["-q", "-f", "-ssize=4096", "-K", "-p"]).arg(&*protofile);
            }
        }
        run(mkfs.arg(&**image)).map_err(|error| {
            let noise = " is mounted; mke2fs forced anyway. Hope /etc/mtab is incorrect.";
            image.rewrite_error(&Status::new(error.code(), error.message().replace(noise, ":")))
        })?;
        if self == Self::Ext4 {
            let mut debugfs = Command::new("debugfs");
            debugfs.args(["-w", "-f", "-"]).arg(&**image);
            match Tool::new(&mut debugfs).input(EXT4_ROOT.as_bytes()).run() {
                // Container images that were built for earlier versions may lack it.
                Err(error) if error.code() == Code::NotFound => {
                    tracing::warn!(
                        error = error.message(),
                        "only root can write to the new volume"
                    );
                }
                result => drop(result.map_err(|error| image.rewrite_error(&error))?),
            }
        }
        Ok(())
    }
}

/// Creates an in-memory file with the given text, and returns a path that child processes can open.
fn file_in_memory(text: &str) -> Result<PinnedPath, Status> {
    let name = "protofile";
    let mut file = File::from(memfd_create(name, MemfdFlags::CLOEXEC).at(name)?);
    file.write_all(text.as_bytes()).at(name)?;
    Ok(PinnedPath::new(file, name.as_ref()))
}
