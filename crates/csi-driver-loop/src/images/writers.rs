//! Finds out whether a process, such as `cp`, has an image open for writing.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::path::Path;

use rustix::fs::fstatfs;

/// The `fcntl` command that chooses the signal for a broken lease, from `<fcntl.h>`.
const F_SETSIG: libc::c_int = 10;
/// NFS, CIFS and SMB2 also refuse a lease if their server has granted none.
const NETWORK_FILE_SYSTEMS: [u32; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// The kernel refuses a read lease while a file has a writer, which includes a loop device. Returns
/// false on a filesystem without leases.
#[expect(unsafe_code, reason = "no crate has a safe form of F_SETLEASE")]
/// Returns whether a process or a loop device has an image file open for writing.
///
/// The function requests a read lease, which the kernel refuses while the file has a writer. The
/// result is false on a filesystem without leases.
pub(crate) fn has_writer(image: &Path) -> io::Result<bool> {
    let file = File::open(image)?;
    if NETWORK_FILE_SYSTEMS.contains(&(fstatfs(&file)?.f_type as u32)) {
        return Ok(false);
    }
    // SAFETY: the file is open, and both commands take only a number.
    let fcntl = |command, number: libc::c_int| match unsafe {
        libc::fcntl(file.as_raw_fd(), command, number)
    } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    };
    // A new writer would otherwise kill the driver with SIGIO. SIGURG is ignored by default.
    fcntl(F_SETSIG, libc::SIGURG)?;
    // The lease ends when the file is closed.
    Ok(fcntl(libc::F_SETLEASE, libc::F_RDLCK)
        .is_err_and(|error| error.kind() == ErrorKind::WouldBlock))
}
