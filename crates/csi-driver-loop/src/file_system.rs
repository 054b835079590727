//! The file systems that new images get.

use std::fs::File;
use std::io::Read;
use std::process::Command;

use clap::ValueEnum;
use csi_node::{At, run, sector_size};
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::host::Pinned;

/// A type of file system that volumes can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    /// What the user of a raw block volume has put on it. Other content is a FAILED_PRECONDITION.
    pub(crate) fn of_image(image: &Pinned) -> Result<Self, Status> {
        sector_size(image).map_err(|error| image.reword(&error))?;
        let mut magic = [0; 4];
        File::open(image).and_then(|mut file| file.read_exact(&mut magic)).at(image.shown())?;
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

    /// Creates the file system in an image, without giving its free space back to the disk.
    pub(crate) fn make(self, image: &Pinned, size: u64, thin: bool) -> Result<(), Status> {
        let mut mkfs;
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
                mkfs.args(["-q", "-f", "-ssize=4096", "-K"]);
            }
        }
        run(mkfs.arg(&**image)).map(drop).map_err(|error| {
            let noise = " is mounted; mke2fs forced anyway. Hope /etc/mtab is incorrect.";
            image.reword(&Status::new(error.code(), error.message().replace(noise, ":")))
        })
    }
}
