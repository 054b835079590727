//! Which mount options exist, so that a typing error in a StorageClass is named.

use rustix::mount::{FsOpenFlags, fsconfig_set_flag, fsconfig_set_string, fsopen};
use tonic::Status;

use crate::file_system::FileSystem;

/// For every file system.
const COMMON: &str = "async atime defaults dev diratime dirsync exec lazytime loud mand noatime \
    nodev nodiratime noexec nofail nolazytime nomand norelatime nostrictatime nosuid nosymfollow \
    relatime ro rw silent strictatime suid symfollow sync _netdev auto noauto user nouser users \
    group owner iversion noiversion comment context defcontext fscontext rootcontext";

const EXT4: &str = "abort acl auto_da_alloc barrier block_validity bsddf bsdgroups commit data \
    data_err dax debug delalloc dioread_lock dioread_nolock discard errors grpid grpjquota \
    grpquota i_version init_itable inlinecrypt inode_readahead_blks journal_async_commit \
    journal_checksum journal_ioprio jqfmt max_batch_time max_dir_size_kb mb_optimize_scan \
    min_batch_time minixdf no_mbcache noacl noauto_da_alloc nobarrier noblock_validity nodelalloc \
    nodiscard nogrpid noinit_itable nojournal_checksum noload nombcache noquota norecovery \
    nouser_xattr prjquota quota resgid resuid sb stripe sysvgroups user_xattr usrjquota usrquota \
    warn_on_error nowarn_on_error";

const XFS: &str = "allocsize attr2 bsdgroups dax discard filestreams gqnoenforce gquota grpid \
    grpquota ikeep inode32 inode64 largeio logbsize logbufs logdev noalign noattr2 nodiscard \
    nogrpid noikeep nolargeio noquota norecovery nouuid pqnoenforce pquota prjquota qnoenforce \
    quota rtdev sunit swalloc swidth sysvgroups uqnoenforce uquota usrquota wsync";

/// What one mount of a file system can have without the others.
const BIND: &str = "ro nodev noexec nosuid nosymfollow noatime nodiratime";

/// Fails with INVALID_ARGUMENT for a mount option that `ext4` or `xfs` does not have.
///
/// Staging does this by itself. Call it in CreateVolume to report a typing error before a
/// PersistentVolume has copied it.
pub fn check_mount_options(fs_type: &str, options: &[String]) -> Result<(), Status> {
    check(FileSystem::parse(fs_type)?, options)
}

pub(crate) fn has(options: &[String], wanted: &str) -> bool {
    options.iter().flat_map(|options| split(options)).any(|option| option == wanted)
}

/// The options that apply to a bind mount, unless their opposite comes later.
pub(crate) fn bind_flags(options: &[String]) -> Vec<&'static str> {
    let is_set = |flag: &&str| {
        let all = options.iter().flat_map(|options| split(options));
        let related =
            all.filter(|option| option == flag || Some(*option) == flag.strip_prefix("no"));
        related.last() == Some(flag)
    };
    BIND.split(' ').filter(is_set).collect()
}

/// Fails for an option that the kernel would ignore for a bind mount.
pub(crate) fn check_bind(options: &[String]) -> Result<(), Status> {
    let is_known = |option| BIND.split(' ').chain(["", "rw", "defaults"]).any(|it| it == option);
    let mut options = options.iter().flat_map(|options| split(options));
    let Some(option) = options.find(|option| !is_known(*option)) else { return Ok(()) };
    let name = option.split('=').next().unwrap_or_default();
    let reason = format!("unknown mount option {name:?} for a directory; expected {BIND}");
    Err(Status::invalid_argument(reason))
}

/// Fails for an option that neither these lists nor the kernel know.
pub(crate) fn check(fs: FileSystem, flags: &[String]) -> Result<(), Status> {
    let own = match fs {
        FileSystem::Ext4 => EXT4,
        FileSystem::Xfs => XFS,
    };
    for option in flags.iter().flat_map(|flags| split(flags)) {
        let (name, value) = option.split_once('=').map_or((option, None), |(a, b)| (a, Some(b)));
        let mut known = COMMON.split(' ').chain(own.split(' '));
        // Options for other programs start with x- or X-.
        let is_foreign = name.starts_with("x-") || name.starts_with("X-") || name.is_empty();
        if !is_foreign && !known.any(|known| known == name) && !kernel_knows(fs, name, value) {
            let reason = format!("unknown mount option {name:?} for {}", fs.name());
            return Err(Status::invalid_argument(format!("{reason}; expected {own} {COMMON}")));
        }
    }
    Ok(())
}

/// Splits at commas, except in quotes: `context="a:b:c0,c1",noatime`.
fn split(flags: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    flags.split(move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    })
}

/// Whether a newer kernel has this option. Without the rights to ask, the answer is no.
fn kernel_knows(fs: FileSystem, name: &str, value: Option<&str>) -> bool {
    let Ok(context) = fsopen(fs.name(), FsOpenFlags::FSOPEN_CLOEXEC) else { return false };
    match value {
        Some(value) => fsconfig_set_string(&context, name, value),
        None => fsconfig_set_flag(&context, name),
    }
    .is_ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn joined_options_are_split_again(
            options in prop::collection::vec(r#"[a-z]{1,5}(=[a-z]|="[a-z,:]*")?"#, 1..6),
        ) {
            let joined = options.join(",");
            prop_assert_eq!(split(&joined).collect::<Vec<_>>(), options);
        }
    }

    #[test]
    fn the_last_of_two_opposite_flags_counts() {
        let options = ["noexec,suid,errors=remount-ro", "exec", "nosuid"].map(String::from);
        assert_eq!(bind_flags(&options), ["nosuid"]);
    }

    #[test]
    fn only_unknown_options_are_refused() {
        let check = |fs, flags: &str| check(fs, &[flags.to_owned()]);
        for flags in ["", "noatime", "noatime,data=journal", "x-systemd.automount", "discard,"] {
            check(FileSystem::Ext4, flags).unwrap();
        }
        let context = r#"context="system_u:object_r:container_file_t:s0:c1,c2",noatime"#;
        check(FileSystem::Xfs, context).unwrap();
        for (fs, flags, expected) in [
            (FileSystem::Ext4, "noatimee", "unknown mount option \"noatimee\" for ext4; expected"),
            (FileSystem::Xfs, "noatime,data=journal", "unknown mount option \"data\" for xfs"),
        ] {
            let error = check(fs, flags).unwrap_err();
            assert!(error.message().starts_with(expected), "{error}");
        }
    }
}
