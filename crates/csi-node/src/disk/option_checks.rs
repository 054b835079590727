//! Validates mount options, and finds the option that makes a mount fail.
//!
//! `mount` itself only reports "bad option, bad superblock".

use std::path::Path;
use std::time::Duration;

use csi_identity::Mount;
use rustix::io::Errno;
use rustix::mount::{
    FsOpenFlags, MountFlags, UnmountFlags, fsconfig_set_flag, fsconfig_set_string, fsopen, unmount,
};
use tonic::Status;

use super::file_system::FileSystem;
use super::superblock::Superblock;
use crate::kernel::mount_point::{MountPoint, read_mount_table};
use crate::kernel::{mount_flags, namespace, optional_checks};
use crate::mount::options::{MountOption, MountOptions};
use crate::tool::DEFAULT_TIMEOUT;

/// The mount options that every filesystem accepts, apart from mount flags such as `ro`. Spaces
/// separate the names.
const COMMON_OPTIONS: &str = "async dirsync lazytime loud mand nofail nolazytime nomand silent sync _netdev \
    auto noauto user nouser users group owner iversion noiversion comment context defcontext \
    fscontext rootcontext";

/// The known mount options of ext4, separated by spaces.
const EXT4_OPTIONS: &str = "acl auto_da_alloc barrier block_validity bsddf bsdgroups commit data \
    data_err dax debug delalloc dioread_lock dioread_nolock discard errors grpid grpjquota \
    grpquota i_version init_itable inlinecrypt inode_readahead_blks journal_async_commit \
    journal_checksum journal_ioprio jqfmt max_batch_time max_dir_size_kb mb_optimize_scan \
    min_batch_time minixdf no_mbcache noacl noauto_da_alloc nobarrier noblock_validity nodelalloc \
    nodiscard nogrpid noinit_itable nojournal_checksum noload nombcache noquota norecovery \
    nouser_xattr prjquota quota resgid resuid sb stripe sysvgroups user_xattr usrjquota usrquota \
    warn_on_error nowarn_on_error";

/// The known mount options of XFS, separated by spaces.
const XFS_OPTIONS: &str = "allocsize attr2 bsdgroups dax discard filestreams gqnoenforce gquota grpid \
    grpquota ikeep inode32 inode64 largeio logbsize logbufs logdev noalign noattr2 nodiscard \
    nogrpid noikeep nolargeio noquota norecovery nouuid pqnoenforce pquota prjquota qnoenforce \
    quota rtdev sunit swalloc swidth sysvgroups uqnoenforce uquota usrquota wsync";

/// The options that set SELinux labels.
const SELINUX_OPTIONS: [&str; 4] = ["context", "fscontext", "defcontext", "rootcontext"];

/// The mount options that the service rejects although `mount` accepts them. `abort` would mount a
/// filesystem that is already shut down, and `X-mount.subdir` would mount only a subdirectory.
const UNSUPPORTED_OPTIONS: [&str; 2] = ["abort", "X-mount.subdir"];

/// Checks mount options for `ext4` or `xfs`. If the process has permission to mount, the kernel
/// also checks each value.
///
/// Staging does this check itself. Call the function in CreateVolume to report a typo before
/// Kubernetes copies the option to a PV.
///
/// # Errors
///
/// INVALID_ARGUMENT for an unknown or invalid option, or for another `fs_type`.
pub fn check_mount_options(fs_type: &str, options: &[String]) -> Result<(), Status> {
    check_names_and_values(FileSystem::parse(fs_type)?, &MountOptions::parse(options)?)
}

/// Checks mount options by mounting the ext4 or XFS in an image file. If the process has no
/// permission to mount, this function only does the checks of [`check_mount_options`].
///
/// A mount finds more mistakes, such as two options that exclude each other. The mount writes to
/// the image, so use an empty image that is formatted like your volumes. Other processes do not see
/// the mount.
///
/// # Errors
///
/// INVALID_ARGUMENT for an option with which the image does not mount on this machine, and
/// FAILED_PRECONDITION if the image has neither ext4 nor XFS.
pub fn try_mount_options(image: &Path, options: &[String]) -> Result<(), Status> {
    let fs = Superblock::read_from_image(image)?.fs;
    let options = MountOptions::parse(options)?;
    let dir = image.parent().unwrap_or(image);
    check_by_mounting(fs, image, dir, &options, DEFAULT_TIMEOUT)?;
    if !SELINUX_OPTIONS.iter().any(|name| options.has(name)) {
        return Ok(());
    }
    let mount_and_read_table_entry = || {
        fs.mount(image, dir, &options, DEFAULT_TIMEOUT).ok()?;
        let Ok(Some(mount_point)) = MountPoint::at(dir) else { return None };
        let table_entry = mount_point.table_entry().ok();
        unmount(dir, UnmountFlags::empty()).ok()?;
        table_entry
    };
    if let Ok(Some(mount)) = namespace::run_in_private_namespace(mount_and_read_table_entry) {
        find_ignored_selinux_option(&mount, &options)?;
    }
    Ok(())
}

/// Returns the name of an SELinux option, such as `context`, that is requested in `options` but is
/// missing from the actual `mount`. Returns `None` if no such option is missing.
///
/// A missing option is harmless only on a node without SELinux. On a node with SELinux, this
/// function fails with INVALID_ARGUMENT instead.
pub(crate) fn find_ignored_selinux_option(
    mount: &Mount,
    options: &MountOptions,
) -> Result<Option<&'static str>, Status> {
    let is_ignored = |name: &&str| options.has(name) && !mount.has_fs_value(name);
    let Some(option) = SELINUX_OPTIONS.into_iter().find(is_ignored) else { return Ok(None) };
    let node_has_selinux = read_mount_table()?.iter().any(|mount| mount.has_fs_option("seclabel"));
    if node_has_selinux {
        return Err(Status::invalid_argument(format!(
            "mount ignores the option {option:?}; for SELinux, the driver's container needs \
             /etc/selinux and /sys/fs/selinux of the node"
        )));
    }
    Ok(Some(option))
}

/// Fails if an option is not a mount flag, because the kernel would ignore it for a bind mount.
pub(crate) fn check_bind_options(options: &MountOptions) -> Result<(), Status> {
    let Some(option) = options.iter().find(|option| !option.is_flag()) else { return Ok(()) };
    let label = option.label();
    let known = mount_flags::option_names(MountFlags::all());
    let reason = format!("unknown mount option {label} for a directory; expected {known}");
    Err(Status::invalid_argument(reason))
}

/// Uses trial mounts to find invalid mount options, and returns an error that names them.
///
/// The options are invalid if the filesystem mounts without them, but not with them. The trial
/// mounts are in a private mount namespace, so `mount_dir` can be any directory.
pub(crate) fn check_by_mounting(
    fs: FileSystem,
    source: &Path,
    mount_dir: &Path,
    options: &MountOptions,
    timeout: Duration,
) -> Result<(), Status> {
    check_names_and_values(fs, options)?;
    if fs == FileSystem::Xfs && options.has("norecovery") && !options.is_read_only() {
        return Err(Status::invalid_argument("mount option \"norecovery\" for xfs needs ro"));
    }
    // All trials keep `ro` and `norecovery`, so that no trial writes more than the real mount
    // would.
    let is_always_kept = |option: &MountOption| option.is_flag() || fs.skips_journal(option);
    let suspects: Vec<_> = options.iter().filter(|option| !is_always_kept(option)).collect();
    let mounts_without = |is_dropped: &dyn Fn(&str) -> bool| {
        let options =
            options.without(|option| !is_always_kept(option) && is_dropped(option.name()));
        let trial = || {
            let is_mounted = fs.mount(source, mount_dir, &options, timeout).is_ok();
            // With `nofail`, `mount` can succeed without a mount. The unmount then fails.
            is_mounted && unmount(mount_dir, UnmountFlags::empty()).is_ok()
        };
        namespace::run_in_private_namespace(trial).unwrap_or(false)
    };
    let mounts_with_all_suspects = || mounts_without(&|_| false);
    let mounts_with_no_suspect = || mounts_without(&|_| true);
    if suspects.is_empty() || mounts_with_all_suspects() || !mounts_with_no_suspect() {
        return Ok(());
    }
    // The trial is repeated, because its first failure may have been transient.
    if mounts_with_all_suspects() {
        return Ok(());
    }

    let labels_of_suspects = |is_wrong: &dyn Fn(&str) -> bool| -> Vec<String> {
        let wrong_options = suspects.iter().filter(|option| is_wrong(option.name()));
        wrong_options.map(|option| option.label()).collect()
    };
    let mut labels = labels_of_suspects(&|suspect| mounts_without(&|name| name == suspect));
    if labels.is_empty() {
        // If two options are wrong, dropping one does not help. So each option is tried alone.
        labels = labels_of_suspects(&|suspect| !mounts_without(&|name| name != suspect));
    }
    if labels.is_empty() {
        labels = labels_of_suspects(&|_| true);
    }
    Err(Status::invalid_argument(format!(
        "{} does not mount with the mount option {} on this node; dmesg has the reason",
        fs.name(),
        labels.join(", ")
    )))
}

/// Fails if a mount option is unknown or has an invalid value. Mounts nothing.
///
/// The kernel validates each option if it supports that. Otherwise the name of the option is
/// compared with built-in lists of known options.
fn check_names_and_values(fs: FileSystem, options: &MountOptions) -> Result<(), Status> {
    let fs_name = fs.name();
    let fs_options = if fs == FileSystem::Ext4 { EXT4_OPTIONS } else { XFS_OPTIONS };
    for option in options.iter() {
        let name = option.name();
        let label = option.label();
        if UNSUPPORTED_OPTIONS.contains(&name) {
            let reason = format!("mount option {label} does not work for a volume");
            return Err(Status::invalid_argument(reason));
        }
        let is_listed_in = |list: &str| list.split(' ').any(|known| known == name);
        let is_for_other_program = name.starts_with("x-") || name.starts_with("X-");
        if option.is_flag() || is_for_other_program || is_listed_in(COMMON_OPTIONS) {
            continue;
        }
        let is_known = is_listed_in(fs_options);
        if is_accepted_by_kernel(fs, option).unwrap_or(is_known) {
            continue;
        }
        let reason = if !is_known {
            let flags = mount_flags::option_names(MountFlags::all()).replace(',', " ");
            format!(
                "unknown mount option {label} for {fs_name}; expected {fs_options} \
                 {COMMON_OPTIONS} {flags}"
            )
        } else if option.value().is_some() {
            format!("invalid value of the mount option {label} for {fs_name}")
        } else {
            format!(
                "mount option {label} for {fs_name} needs a value, or this kernel does not have it"
            )
        };
        return Err(Status::invalid_argument(reason));
    }
    Ok(())
}

/// Returns whether the kernel accepts a mount option, or `None` if the kernel cannot check it.
fn is_accepted_by_kernel(fs: FileSystem, option: &MountOption) -> Option<bool> {
    let context = fsopen(fs.name(), FsOpenFlags::FSOPEN_CLOEXEC).ok();
    // Before Linux 5.17, ext4 accepts any option here, even an invented one.
    let context = context.filter(|context| fsconfig_set_flag(context, "no-such-option").is_err());
    let Some(context) = context else {
        optional_checks::OPTION_VALUES.log_skipped();
        return None;
    };
    let result = match option.value() {
        // An empty value clears a setting, as in `usrjquota=`. Kernels differ in how `fsconfig`
        // must pass that.
        Some("") => return None,
        Some(value) => fsconfig_set_string(&context, option.name(), value),
        None => fsconfig_set_flag(&context, option.name()),
    };
    match result {
        Ok(()) => Some(true),
        Err(Errno::INVAL | Errno::RANGE) => Some(false),
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_option_validation_accepts_only_options_that_are_known_and_supported() {
        let check = |fs, flags: &str| check_mount_options(fs, &[flags.to_owned()]);
        for flags in ["", "noatime", "noatime,data=journal", "x-systemd.automount", "discard,"] {
            check("ext4", flags).unwrap();
        }
        check("xfs", r#"context="system_u:object_r:container_file_t:s0:c1,c2",noatime"#).unwrap();
        for (fs, flags, expected) in [
            ("ext4", "noatimee", "unknown mount option \"noatimee\" for ext4; expected"),
            ("xfs", "noatime,data=journal", "unknown mount option \"data\" for xfs"),
            ("xfs", "password abc", "unknown mount option \"password...\" for xfs"),
            ("ext4", "abort", "mount option \"abort\" does not work for a volume"),
        ] {
            let error = check(fs, flags).unwrap_err();
            assert!(error.message().starts_with(expected), "{error}");
        }
    }
}
