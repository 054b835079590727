//! Keeps the last unmount of ext4 from discarding the journal on an old kernel.
//!
//! That unmount writes the journal's changes to their final blocks, and then empties the journal.
//! An [old kernel](kernel_can_discard_journal) empties it even if those writes have failed, as on
//! thin storage that is full. Synced files are then lost without an error.
//!
//! Since Linux 5.9, ext4 does look for failed writes of metadata whenever a change begins. With
//! `errors=remount-ro`, it then aborts the journal, and no unmount empties an aborted journal. So
//! this module writes all metadata, and then begins a change that has no effect.
//!
//! Only the kernel decides whether the filesystem stops. The result of `syncfs` cannot decide that,
//! because it reports each error only once, possibly to a pod or to a driver that is then killed.

use std::path::Path;
use std::time::Duration;

use rustix::fs::{Mode, OFlags, fremovexattr, open, syncfs};
use rustix::io::Errno;
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fsconfig_set_string, fspick};
use rustix::system::uname;
use tonic::Status;

use crate::error::At;
use crate::kernel::inspect::call_on_mount;
use crate::kernel::mount_point::{MountPoint, read_mount_table};
use crate::mount::operations::check_not_mounted_elsewhere;

/// The first Linux version that always keeps the journal after a failed write (commit fcf37549ae19).
///
/// Earlier versions can miss such a write, and 5.10.211 has removed their checks. The patch level
/// is no guide, because distributions hide it.
const FIXED_KERNEL: (u32, u32) = (5, 14);

/// An extended attribute that no file has. No mount option disables its namespace.
const MISSING_XATTR: &str = "trusted.csi-node";

/// Returns whether this kernel can discard the journal of ext4 after failed writes, as Linux before
/// 5.14 can. Synced files are then lost, for example on thin storage that is full.
///
/// From Linux 5.9 on, [`NodeService`](crate::NodeService) prevents that when it unmounts a volume.
/// It cannot protect a freeze, or an unmount by other software, as at a reboot.
pub fn kernel_can_discard_journal() -> bool {
    is_affected(&uname().release().to_string_lossy())
}

/// Makes an old kernel notice failed writes, if `path` is the only mount of a writable ext4.
pub(crate) fn protect_journal(path: &Path, timeout: Duration) -> Result<(), Status> {
    if !kernel_can_discard_journal() {
        return Ok(());
    }
    let Some(mount_point) = MountPoint::at(path)? else { return Ok(()) };
    let mount = mount_point.table_entry()?;
    if mount.fs_type != "ext4" || mount.has_fs_option("ro") {
        return Ok(());
    }
    let mounts = read_mount_table()?;
    if check_not_mounted_elsewhere(&mounts, &[path], |other| other.device == mount.device).is_err()
    {
        return Ok(());
    }

    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let root = match open(path, flags, Mode::empty()) {
        // The filesystem has stopped already, or the mount is a single file.
        Err(Errno::IO | Errno::NOTDIR) => return Ok(()),
        result => result.at(path)?,
    };
    if !mount.has_fs_option("errors=remount-ro") {
        let flags = FsPickFlags::FSPICK_EMPTY_PATH | FsPickFlags::FSPICK_CLOEXEC;
        let result = fspick(&root, "", flags).and_then(|context| {
            fsconfig_set_string(&context, "errors", "remount-ro")?;
            fsconfig_reconfigure(&context)
        });
        if let Err(error) = result {
            tracing::warn!(path = %path.display(), %error, "cannot set errors=remount-ro for the unmount");
        }
    }
    // Like the unmount, this has no timeout. A call that fails may have skipped the metadata.
    if let Err(error) = syncfs(&root) {
        tracing::warn!(path = %path.display(), %error, "writes have failed before the unmount");
        let _ = syncfs(&root);
    }
    // This blocks while the filesystem is frozen.
    call_on_mount(&mount_point, timeout, move |_| _ = fremovexattr(root, MISSING_XATTR))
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
