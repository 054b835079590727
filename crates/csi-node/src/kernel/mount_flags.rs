//! What one mount of a filesystem can have without the others: `ro`, `noexec`, `noatime` and so on.

use rustix::mount::MountFlags as F;

/// A mount has exactly one of these.
const ATIME: F = F::NOATIME.union(F::RELATIME).union(F::STRICTATIME);

/// Each flag, the option that sets it, and the one that takes it back.
const FLAGS: [(F, &str, &str); 9] = [
    (F::RDONLY, "ro", "rw"),
    (F::NODEV, "nodev", "dev"),
    (F::NOEXEC, "noexec", "exec"),
    (F::NOSUID, "nosuid", "suid"),
    (F::NOSYMFOLLOW, "nosymfollow", "symfollow"),
    (F::NOATIME, "noatime", "atime"),
    (F::RELATIME, "relatime", "norelatime"),
    (F::STRICTATIME, "strictatime", "nostrictatime"),
    (F::NODIRATIME, "nodiratime", "diratime"),
];

/// What mount options say about flags. Those that they do not mention stay as they are.
#[derive(Clone, Copy)]
pub(crate) struct Flags {
    set: F,
    cleared: F,
}

impl Default for Flags {
    fn default() -> Self {
        Self { set: F::empty(), cleared: F::empty() }
    }
}

impl Flags {
    /// Applies one more option. Most have no effect.
    pub(crate) fn with(self, option: &str) -> Self {
        let (set, cleared) = match FLAGS.iter().find(|(_, on, off)| [*on, *off].contains(&option)) {
            Some(&(flag, on, _)) if option == on && ATIME.contains(flag) => (flag, ATIME - flag),
            Some(&(flag, on, _)) if option == on => (flag, F::empty()),
            Some(&(flag, ..)) => (F::empty(), flag),
            // `mount` adds these.
            None if matches!(option, "owner" | "group") => (F::NODEV | F::NOSUID, F::empty()),
            None if matches!(option, "user" | "users") => {
                (F::NODEV | F::NOSUID | F::NOEXEC, F::empty())
            }
            None => return self,
        };
        Self { set: (self.set - cleared) | set, cleared: (self.cleared - set) | cleared }
    }

    pub(crate) fn asks_for(self, flag: F) -> bool {
        self.set.contains(flag)
    }

    /// Whether an option has lost to a later one, which the kernel would not see for access times.
    pub(crate) fn overrides(self, option: &str) -> bool {
        FLAGS.iter().any(|&(flag, on, _)| on == option && (ATIME - self.set).contains(flag))
    }

    /// The flags for the copy of a mount that has these. What is read-only stays so.
    pub(crate) fn apply(self, present: F) -> F {
        let flags = (present - (self.cleared - F::RDONLY)) | self.set;
        if flags.intersects(ATIME) { flags } else { flags | F::RELATIME }
    }
}

pub(crate) fn is_flag(option: &str) -> bool {
    option == "defaults" || FLAGS.iter().any(|(_, on, off)| [*on, *off].contains(&option))
}

/// The options for some flags.
pub(crate) fn names(flags: F) -> String {
    let names = FLAGS.iter().filter(|(flag, ..)| flags.contains(*flag)).map(|(_, on, _)| *on);
    names.collect::<Vec<_>>().join(",")
}

/// `statfs` has other numbers than `mount` for two flags, and none for `strictatime`.
pub(crate) fn from_statfs(bits: u32) -> F {
    let same = F::RDONLY | F::NODEV | F::NOEXEC | F::NOSUID | F::NOATIME | F::NODIRATIME;
    let mut flags = F::from_bits_retain(bits) & same;
    flags.set(F::RELATIME, bits & 0x1000 != 0);
    flags.set(F::NOSYMFOLLOW, bits & 0x2000 != 0);
    flags.set(F::STRICTATIME, !flags.intersects(ATIME));
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_option_counts() {
        for (present, options, expected) in [
            (F::RELATIME, "noexec suid errors=remount-ro exec nosuid", "nosuid,relatime"),
            (F::RELATIME, "noatime strictatime", "strictatime"),
            (F::NOATIME | F::NODEV, "atime", "nodev,relatime"),
            (F::RELATIME, "ro rw", "relatime"),
            (F::RDONLY | F::RELATIME, "rw", "ro,relatime"),
            (F::RELATIME, "user exec", "nodev,nosuid,relatime"),
        ] {
            let flags = options.split(' ').fold(Flags::default(), Flags::with);
            assert_eq!(names(flags.apply(present)), expected);
        }
    }
}
