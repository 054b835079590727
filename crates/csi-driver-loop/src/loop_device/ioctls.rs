//! Sends the ioctls that attach, add and remove loop devices.
//!
//! The driver does not attach images with `losetup`. That tool cannot attach a
//! [`PinnedPath`](crate::host_mounts::PinnedPath), because it resolves the path again. It could
//! also outlive a killed driver, and attach an image a second time.

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr;
use std::thread::sleep;
use std::time::Duration;

use linux_raw_sys::ioctl::BLKROSET;
use linux_raw_sys::loop_device::{
    LO_FLAGS_AUTOCLEAR, LO_FLAGS_DIRECT_IO, LO_FLAGS_READ_ONLY, LOOP_CONFIGURE, LOOP_CTL_ADD,
    LOOP_CTL_GET_FREE, LOOP_CTL_REMOVE, LOOP_GET_STATUS64, loop_config, loop_info64,
};
use rustix::io::Errno;
use rustix::ioctl::{Getter, Ioctl, IoctlOutput, Opcode, Setter, ioctl};

use super::{FileId, LoopDevice};

/// The maximum number of attempts to attach an image to a loop device. An attempt fails if another
/// program or another CSI call takes the same free device first.
const ATTACH_ATTEMPTS: u64 = 200;

/// The settings with which an image is attached to a loop device.
#[derive(Clone, Copy)]
pub(crate) struct LoopSettings {
    pub(crate) sector_size: u32,
    pub(crate) is_read_only: bool,
    /// Whether the kernel detaches the device after its last use, even if no driver is running.
    pub(crate) is_autoclear: bool,
}

/// An ioctl for `/dev/loop-control` or for a loop device, with its argument.
enum LoopRequest {
    GetFree,
    Add(LoopDevice),
    Remove(LoopDevice),
    Configure(Box<loop_config>),
}

/// Attaches an image to a free loop device, and returns the device and a read-only handle to
/// `/dev/loopN`. Retries if another program takes the free device first.
pub(super) fn attach(
    image: &File,
    display_path: &Path,
    settings: LoopSettings,
) -> io::Result<(LoopDevice, File)> {
    let try_attach = || {
        let device = LoopDevice { number: send_to_control(LoopRequest::GetFree)?.cast_unsigned() };
        let writable_file =
            File::options().read(true).write(!settings.is_read_only).open(device.path())?;
        let config = build_config(image, display_path, settings);
        send(&writable_file, LoopRequest::Configure(Box::new(config)))?;
        // If this fails, a writable mount reports the write protection.
        let _ = clear_write_protection(&writable_file);
        // Some kernels do not mount a device that is open for writing.
        io::Result::Ok((device, File::open(device.path())?))
    };
    for attempt in 1..ATTACH_ATTEMPTS {
        match try_attach() {
            Err(error) if is_device_taken(&error) => sleep(Duration::from_millis(attempt.min(20))),
            result => return result,
        }
    }
    try_attach()
}

/// Returns the device and inode number of the file that is attached to a loop device.
#[expect(unsafe_code, reason = "see `send`")]
pub(super) fn backing_file(device: &File) -> io::Result<FileId> {
    // SAFETY: <linux/loop.h> defines that this request fills a `loop_info64`.
    let info =
        unsafe { ioctl(device, Getter::<{ LOOP_GET_STATUS64 as Opcode }, loop_info64>::new()) }?;
    Ok(FileId { device: info.lo_device, inode: info.lo_inode })
}

/// Creates a loop device with the given number in the kernel.
pub(super) fn add(device: LoopDevice) -> io::Result<()> {
    send_to_control(LoopRequest::Add(device)).map(drop)
}

/// Removes a free loop device from the kernel.
pub(super) fn remove(device: LoopDevice) -> io::Result<()> {
    send_to_control(LoopRequest::Remove(device)).map(drop)
}

/// Undoes a `blockdev --setro` of the device's previous user, which the kernel keeps for the next
/// image. A device that was attached read-only stays read-only.
#[expect(unsafe_code, reason = "see `send`")]
fn clear_write_protection(device: &File) -> rustix::io::Result<()> {
    // SAFETY: this request only reads an `int`.
    unsafe { ioctl(device, Setter::<{ BLKROSET as Opcode }, c_int>::new(0)) }
}

/// Returns whether an error means that another program has taken or replaced the free loop device.
fn is_device_taken(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound
        || matches!(Errno::from_io_error(error), Some(Errno::BUSY | Errno::NXIO | Errno::AGAIN))
}

/// Builds the argument of the `LOOP_CONFIGURE` ioctl for an image.
fn build_config(image: &File, display_path: &Path, settings: LoopSettings) -> loop_config {
    let mut lo_file_name = [0; 64];
    for (target, byte) in lo_file_name[..63].iter_mut().zip(display_path.as_os_str().as_bytes()) {
        *target = *byte;
    }
    // Without this flag, direct I/O depends on the disk, and on whether the image shares blocks.
    let mut lo_flags = LO_FLAGS_DIRECT_IO as u32;
    if settings.is_read_only {
        lo_flags |= LO_FLAGS_READ_ONLY as u32;
    }
    if settings.is_autoclear {
        lo_flags |= LO_FLAGS_AUTOCLEAR as u32;
    }
    let info = loop_info64 {
        lo_flags,
        lo_file_name,
        lo_device: 0,
        lo_inode: 0,
        lo_rdevice: 0,
        lo_offset: 0,
        lo_sizelimit: 0,
        lo_number: 0,
        lo_encrypt_type: 0,
        lo_encrypt_key_size: 0,
        lo_crypt_name: [0; 64],
        lo_encrypt_key: [0; 32],
        lo_init: [0; 2],
    };
    let fd = image.as_raw_fd().cast_unsigned();
    loop_config { fd, block_size: settings.sector_size, info, __reserved: [0; 8] }
}

/// Sends an ioctl to `/dev/loop-control`.
fn send_to_control(request: LoopRequest) -> io::Result<IoctlOutput> {
    send(&File::open("/dev/loop-control")?, request)
}

/// Sends an ioctl to an open file, which must be `/dev/loop-control` or a loop device.
#[expect(unsafe_code, reason = "no crate has LOOP_CONFIGURE and LOOP_CTL_REMOVE")]
fn send(file: &File, request: LoopRequest) -> io::Result<IoctlOutput> {
    // SAFETY: callers pass /dev/loop-control or a loop device.
    Ok(unsafe { ioctl(file, request) }?)
}

// SAFETY: each request has the argument that <linux/loop.h> defines for it. That is a number, or a
// `loop_config` that the kernel only reads, and that lives until the call returns.
#[expect(unsafe_code, reason = "see `send`")]
unsafe impl Ioctl for LoopRequest {
    type Output = IoctlOutput;

    const IS_MUTATING: bool = false;

    fn opcode(&self) -> Opcode {
        (match self {
            Self::GetFree => LOOP_CTL_GET_FREE,
            Self::Add(_) => LOOP_CTL_ADD,
            Self::Remove(_) => LOOP_CTL_REMOVE,
            Self::Configure(_) => LOOP_CONFIGURE,
        }) as Opcode
    }

    fn as_ptr(&mut self) -> *mut c_void {
        match self {
            Self::GetFree => ptr::null_mut(),
            Self::Add(device) | Self::Remove(device) => {
                ptr::without_provenance_mut(device.number as usize)
            }
            Self::Configure(config) => ptr::from_mut(&mut **config).cast(),
        }
    }

    unsafe fn output_from_ptr(
        output: IoctlOutput,
        _: *mut c_void,
    ) -> rustix::io::Result<IoctlOutput> {
        Ok(output)
    }
}
