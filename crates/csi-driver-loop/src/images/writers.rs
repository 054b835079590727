//! Finds out whether a process, such as `cp`, has an image open for writing.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::path::Path;

use rustix::fs::fstatfs;

/// The `fcntl` command that chooses which signal the holder of a file lease gets when another
/// process opens the file. The value is from `<fcntl.h>`.
const F_SETSIG: libc::c_int = 10;
/// The `statfs` magic numbers of NFS, CIFS and SMB2.
///
/// The driver detects writers of a file by requesting a read lease (`F_SETLEASE`). That does not
/// work on these filesystems, where the kernel may also refuse the lease for a file without
/// writers.
const NETWORK_FILESYSTEMS: [u32; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// Returns whether a process or a loop device has an image file open for writing.
///
/// The function requests a read lease, which the kernel refuses while the file has a writer. The
/// result is false on a filesystem without leases.
pub(crate) fn has_writer(image: &Path) -> io::Result<bool> {
    let file = File::open(image)?;
    if NETWORK_FILESYSTEMS.contains(&(fstatfs(&file)?.f_type as u32)) {
        return Ok(false);
    }
    #[expect(unsafe_code, reason = "no crate has a safe form of F_SETLEASE")]
    let fcntl = |command, argument: libc::c_int| {
        // SAFETY: the file is open, and both commands take only a number.
        let result = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
        if result == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    // A new writer would otherwise kill the driver with SIGIO. SIGURG is ignored by default.
    fcntl(F_SETSIG, libc::SIGURG)?;
    // The lease ends when the file is closed.
    let lease = fcntl(libc::F_SETLEASE, libc::F_RDLCK);
    Ok(lease.is_err_and(|error| error.kind() == ErrorKind::WouldBlock))
}
