//! Handles the flags that each mount of a filesystem has separately, such as `ro`, `noexec` and
//! `noatime`.

use rustix::mount::MountFlags;

/// The three flags that choose how access times are updated. A mount has exactly one of them.
const ATIME_FLAGS: MountFlags =
    MountFlags::NOATIME.union(MountFlags::RELATIME).union(MountFlags::STRICTATIME);

/// The table of mount flags: each flag, the option that sets it, and the option that clears it.
const FLAG_OPTIONS: [(MountFlags, &str, &str); 9] = [
    (MountFlags::RDONLY, "ro", "rw"),
    (MountFlags::NODEV, "nodev", "dev"),
    (MountFlags::NOEXEC, "noexec", "exec"),
    (MountFlags::NOSUID, "nosuid", "suid"),
    (MountFlags::NOSYMFOLLOW, "nosymfollow", "symfollow"),
    (MountFlags::NOATIME, "noatime", "atime"),
    (MountFlags::RELATIME, "relatime", "norelatime"),
    (MountFlags::STRICTATIME, "strictatime", "nostrictatime"),
    (MountFlags::NODIRATIME, "nodiratime", "diratime"),
];

/// The mount flags that a list of mount options sets and clears. Other flags keep their value.
#[derive(Clone, Copy)]
pub(crate) struct FlagChanges {
    set: MountFlags,
    cleared: MountFlags,
}

impl Default for FlagChanges {
    fn default() -> Self {
        Self { set: MountFlags::empty(), cleared: MountFlags::empty() }
    }
}

impl FlagChanges {
    /// Adds the effect of one mount option, such as `noexec`, to the mount flags that `self` sets
    /// and clears, and returns the result. An option that is not a mount flag has no effect.
    pub(crate) fn with(self, option: &str) -> Self {
        for (flag, set_option, clear_option) in FLAG_OPTIONS {
            if option == set_option && ATIME_FLAGS.contains(flag) {
                return self.set(flag).clear(ATIME_FLAGS - flag);
            }
            if option == set_option {
                return self.set(flag);
            }
            if option == clear_option {
                return self.clear(flag);
            }
        }
        // `mount` adds these flags implicitly.
        match option {
            "owner" | "group" => self.set(MountFlags::NODEV | MountFlags::NOSUID),
            "user" | "users" => {
                self.set(MountFlags::NODEV | MountFlags::NOSUID | MountFlags::NOEXEC)
            }
            _ => self,
        }
    }

    /// Returns whether the mount options set `flag`.
    pub(crate) fn sets(self, flag: MountFlags) -> bool {
        self.set.contains(flag)
    }

    /// Returns whether `option` is an access time option that a later option has overridden.
    ///
    /// The kernel does not see the order of these options, so the overridden option must not be
    /// passed to `mount`.
    pub(crate) fn overrides(self, option: &str) -> bool {
        let unset_atime_flags = ATIME_FLAGS - self.set;
        FLAG_OPTIONS
            .iter()
            .any(|&(flag, set_option, _)| set_option == option && unset_atime_flags.contains(flag))
    }

    /// Returns the flags for a bind mount: `source_flags`, which are the flags of its source mount,
    /// plus the flags that `self` sets and minus the flags that `self` clears. A read-only source
    /// stays read-only.
    pub(crate) fn apply(self, source_flags: MountFlags) -> MountFlags {
        let cleared = self.cleared - MountFlags::RDONLY;
        let flags = (source_flags - cleared) | self.set;
        if flags.intersects(ATIME_FLAGS) { flags } else { flags | MountFlags::RELATIME }
    }

    fn set(self, flags: MountFlags) -> Self {
        Self { set: self.set | flags, cleared: self.cleared - flags }
    }

    fn clear(self, flags: MountFlags) -> Self {
        Self { set: self.set - flags, cleared: self.cleared | flags }
    }
}

/// Returns whether a mount option only sets or clears a mount flag, or is `defaults`.
pub(crate) fn is_flag(option: &str) -> bool {
    option == "defaults"
        || FLAG_OPTIONS
            .iter()
            .any(|&(_, set_option, clear_option)| option == set_option || option == clear_option)
}

/// Returns the mount options that set `flags`, separated by commas, such as `ro,nodev`.
pub(crate) fn option_names(flags: MountFlags) -> String {
    let names: Vec<_> = FLAG_OPTIONS
        .iter()
        .filter(|(flag, ..)| flags.contains(*flag))
        .map(|(_, set_option, _)| *set_option)
        .collect();
    names.join(",")
}

/// Converts the flag bits that `statfs` returns to the flags of `mount`.
///
/// `statfs` uses other bits for `relatime` and `nosymfollow`, and has no bit for `strictatime`.
pub(crate) fn from_statfs(bits: u32) -> MountFlags {
    let identical_bits = MountFlags::RDONLY
        | MountFlags::NODEV
        | MountFlags::NOEXEC
        | MountFlags::NOSUID
        | MountFlags::NOATIME
        | MountFlags::NODIRATIME;
    let mut flags = MountFlags::from_bits_retain(bits) & identical_bits;
    flags.set(MountFlags::RELATIME, bits & 0x1000 != 0);
    flags.set(MountFlags::NOSYMFOLLOW, bits & 0x2000 != 0);
    flags.set(MountFlags::STRICTATIME, !flags.intersects(ATIME_FLAGS));
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_later_of_two_conflicting_mount_options_decides_the_mount_flag() {
        for (source_flags, options, expected) in [
            (MountFlags::RELATIME, "noexec suid errors=remount-ro exec nosuid", "nosuid,relatime"),
            (MountFlags::RELATIME, "noatime strictatime", "strictatime"),
            (MountFlags::NOATIME | MountFlags::NODEV, "atime", "nodev,relatime"),
            (MountFlags::RELATIME, "ro rw", "relatime"),
            (MountFlags::RDONLY | MountFlags::RELATIME, "rw", "ro,relatime"),
            (MountFlags::RELATIME, "user exec", "nodev,nosuid,relatime"),
        ] {
            let flags = options.split(' ').fold(FlagChanges::default(), FlagChanges::with);
            assert_eq!(option_names(flags.apply(source_flags)), expected);
        }
    }
}
