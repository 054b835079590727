//! Prevents images on XFS from holding blocks that they do not need.
//!
//! When a pod overwrites one shared block, XFS sets 32 blocks aside for later writes. The image
//! keeps those blocks while it is attached, even after its snapshots are deleted, and the pool's
//! capacity stays too low.

use std::fs::File;
use std::io;

use rustix::fs::fstatfs;
use rustix::ioctl::{Getter, Opcode, Setter, ioctl, opcode};

// These constants are from <linux/magic.h> and <linux/fs.h>.
const XFS_SUPER_MAGIC: u32 = 0x5846_5342;
const FS_XFLAG_COWEXTSIZE: u32 = 0x1_0000;
const FS_IOC_FSGETXATTR: Opcode = opcode::read::<FsXattr>(b'X', 31);
const FS_IOC_FSSETXATTR: Opcode = opcode::write::<FsXattr>(b'X', 32);

/// The XFS attributes of a file, in the layout of the kernel's `struct fsxattr`.
#[repr(C)]
struct FsXattr {
    xflags: u32,
    extsize: u32,
    nextents: u32,
    projid: u32,
    cowextsize: u32,
    pad: [u8; 8],
}

/// Sets the copy-on-write extent size of an image to one block, so that XFS allocates only the
/// blocks that a pod overwrites. Does nothing on other filesystems.
#[expect(unsafe_code, reason = "no crate has a safe form of FS_IOC_FSSETXATTR")]
pub(crate) fn limit_copy_on_write(image: &File) -> io::Result<()> {
    let filesystem = fstatfs(image)?;
    if filesystem.f_type as u32 != XFS_SUPER_MAGIC {
        return Ok(());
    }
    // SAFETY: this request fills one `struct fsxattr`.
    let mut attributes = unsafe { ioctl(image, Getter::<FS_IOC_FSGETXATTR, FsXattr>::new()) }?;
    attributes.xflags |= FS_XFLAG_COWEXTSIZE;
    attributes.cowextsize = filesystem.f_bsize as u32;
    // SAFETY: this request reads one `struct fsxattr`.
    Ok(unsafe { ioctl(image, Setter::<FS_IOC_FSSETXATTR, FsXattr>::new(attributes)) }?)
}
