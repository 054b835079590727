//! Reduces the risk that an unmount or a freeze of ext4 discards the journal on an old kernel.
//!
//! Both write the journal's changes to their final blocks, and then empty the journal.
//! An [old kernel](kernel_can_discard_journal) empties it even if those writes have failed, as on
//! thin storage that is full. Synced files are then lost without an error.
//!
//! Since Linux 5.9, ext4 does look for failed writes of metadata whenever a change begins. With
//! `errors=remount-ro`, it then aborts the journal, and nothing empties an aborted journal. So
//! this module writes all metadata, and then begins a change that has no effect.
//!
//! Only the kernel decides whether the filesystem stops. The result of `syncfs` cannot decide that,
//! because it reports each error only once, possibly to a pod or to a driver that is then killed.

use std::path::Path;
use std::time::Duration;

use csi_identity::Mount;
use rustix::fs::{CWD, Mode, OFlags, fremovexattr, open, syncfs};
use rustix::io::Errno;
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fsconfig_set_string, fspick};
use rustix::system::uname;
use tonic::Status;

use super::superblock::Superblock;
use crate::error::At;
use crate::kernel::device::BlockDevice;
use crate::kernel::inspect::call_on_mount;
use crate::kernel::mount_point::MountPoint;

/// The first Linux version that always keeps the journal after a failed write (commit fcf37549ae19).
///
/// Earlier versions can miss such a write, and 5.10.211 has removed their checks. The patch level
/// is not compared, because distributions such as Debian report it as 0.
const FIXED_KERNEL: (u32, u32) = (5, 14);

/// An extended attribute that no file has. No mount option disables its namespace.
const MISSING_XATTR: &str = "trusted.csi-node";

/// Returns whether this kernel is older than Linux 5.14. On such a kernel, ext4 can lose synced
/// files whenever writes to its storage fail, also while pods run.
///
/// [`NodeService`](crate::NodeService) and [`protect_journal_before_freeze`] reduce that risk, but
/// cannot remove it. Advise your users to choose XFS or a newer kernel.
pub fn kernel_can_discard_journal() -> bool {
    is_affected(&uname().release().to_string_lossy())
}

/// Reduces the risk that the freeze of a mounted ext4 discards its journal on an
/// [old kernel](kernel_can_discard_journal). Does nothing for other filesystems and kernels.
///
/// If writes of metadata have failed, the filesystem turns read-only, as it would at its next
/// change. It then needs no freeze.
///
/// # Errors
///
/// Fails if `device` or `path` cannot be opened. Returns DEADLINE_EXCEEDED if the filesystem hangs
/// for `timeout` after its data is written.
pub fn protect_journal_before_freeze(
    device: &Path,
    path: &Path,
    timeout: Duration,
) -> Result<(), Status> {
    if !kernel_can_discard_journal() {
        return Ok(());
    }
    let Some(mount_point) = MountPoint::at(path)? else { return Ok(()) };
    if !is_writable_ext4(&mount_point.table_entry()?) {
        return Ok(());
    }
    let Some(device) = BlockDevice::open(device)? else { return Ok(()) };
    // Without the flag, the filesystem is frozen already, or has no journal.
    if Superblock::read(&device).is_ok_and(|superblock| superblock.needs_recovery != Some(true)) {
        return Ok(());
    }
    look_for_failed_writes(&mount_point, timeout)
}

/// Makes an old kernel notice failed writes before the unmount of `mount`, which must be the last
/// mount of a volume. A check that cannot run only logs a warning.
pub(crate) fn protect_journal_before_unmount(mount: &Mount, timeout: Duration) {
    if !kernel_can_discard_journal() || !is_writable_ext4(mount) {
        return;
    }
    let path = &mount.point;
    if !mount.has_fs_option("errors=remount-ro") {
        let flags = FsPickFlags::FSPICK_SYMLINK_NOFOLLOW | FsPickFlags::FSPICK_CLOEXEC;
        let result = fspick(CWD, path, flags).and_then(|context| {
            fsconfig_set_string(&context, "errors", "remount-ro")?;
            fsconfig_reconfigure(&context)
        });
        if let Err(error) = result {
            tracing::warn!(path = %path.display(), %error, "cannot set errors=remount-ro for the unmount");
        }
    }
    let mount_point = MountPoint { path: path.clone(), id: mount.id };
    if let Err(error) = look_for_failed_writes(&mount_point, timeout) {
        warn_unchecked(path, error.message());
    }
}

fn is_writable_ext4(mount: &Mount) -> bool {
    mount.fs_type == "ext4" && mount.has_fs_option("rw")
}

fn warn_unchecked(path: &Path, error: &str) {
    tracing::warn!(path = %path.display(), error, "cannot check the filesystem for failed writes");
}

/// Writes all metadata of an ext4, and makes the kernel check whether any such write has failed.
fn look_for_failed_writes(mount_point: &MountPoint, timeout: Duration) -> Result<(), Status> {
    let path = &mount_point.path;
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let root = match open(path, flags, Mode::empty()) {
        // The filesystem has stopped already, or the mount is a single file.
        Err(Errno::IO | Errno::NOTDIR) => return Ok(()),
        result => result.at(path)?,
    };
    // Like an unmount, this has no timeout. A call that fails may have skipped the metadata.
    if syncfs(&root).is_err() {
        let _ = syncfs(&root);
    }
    // This blocks while the filesystem is frozen.
    let result = call_on_mount(mount_point, timeout, move |_| fremovexattr(root, MISSING_XATTR))?;
    if mount_point.table_entry()?.has_fs_option("ro") {
        tracing::warn!(path = %path.display(), "writes have failed; the journal stays for the next mount");
    } else if let Err(error) = result
        && error != Errno::NODATA
    {
        warn_unchecked(path, &error.to_string());
    }
    Ok(())
}

/// Returns whether a kernel release, such as `5.10.0-46-amd64`, is older than [`FIXED_KERNEL`].
fn is_affected(release: &str) -> bool {
    let parts = release.split(|character: char| !character.is_ascii_digit());
    let mut numbers = parts.map_while(|number| number.parse().ok());
    numbers.next().zip(numbers.next()).is_some_and(|version| version < FIXED_KERNEL)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn only_linux_before_5_14_is_affected() {
        for release in ["4.18.0-553.el8", "5.4.0-216-generic", "5.10.0-46-amd64", "5.13+"] {
            assert!(is_affected(release), "{release}");
        }
        for release in ["5.14.0-503.el9", "5.15.0", "6.1.0-38-amd64", "7-rc1", "10.0", ""] {
            assert!(!is_affected(release), "{release}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_suffix_of_a_release_does_not_matter(suffix in "[^0-9].*") {
            assert!(is_affected(&format!("5.10{suffix}")));
            assert!(!is_affected(&format!("6.1{suffix}")));
        }
    }
}
