//! Reads the mount table, and finds the mount that is visible at a path.
//!
//! A crate such as `procfs` would replace only the parser, which is the small part of this file.
//! Callers also need to know which mounts are hidden by other mounts.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::makedev;

/// The mount table of a process.
///
/// Reading the table never touches the filesystems. It therefore works even if the kernel has shut
/// down a filesystem after an error, or if its server is unreachable.
#[derive(Clone, Debug, Default)]
pub struct Mounts(Vec<Mount>);

/// An entry of the mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mount {
    /// The ID of this mount. The kernel reuses the IDs of removed mounts.
    pub id: u64,
    /// The ID of the parent mount, which may be missing from the table.
    pub parent: u64,
    /// The device number of the mounted filesystem.
    pub device: u64,
    /// The path within the filesystem that is mounted. It is `/` unless the mount is a bind mount
    /// or a subvolume.
    pub root: PathBuf,
    /// The mount point.
    pub point: PathBuf,
    /// The type of the filesystem, such as `ext4`.
    pub fs_type: String,
    /// Whether the mount has shared propagation, so that mounts below it propagate between the node
    /// and containers.
    pub is_shared: bool,
    /// The device or address that was mounted, such as `/dev/sda1`.
    pub source: PathBuf,
    /// The comma-separated options of this mount, such as `ro,noexec`.
    options: String,
    /// The comma-separated options of the filesystem, which apply to all mounts of that filesystem.
    fs_options: String,
}

impl Mounts {
    /// Reads the mount table of this process.
    ///
    /// # Errors
    ///
    /// Fails if `/proc/self/mountinfo` cannot be read.
    pub fn read() -> io::Result<Self> {
        if !cfg!(target_os = "linux") {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "reading mounts needs Linux"));
        }
        Ok(Self::parse(&fs::read("/proc/self/mountinfo")?))
    }

    /// Parses the content of `/proc/PID/mountinfo`. Malformed lines are skipped.
    pub fn parse(table: &[u8]) -> Self {
        Self(table.split(|byte| *byte == b'\n').filter_map(Mount::parse).collect())
    }

    /// Returns all mounts in the order of the table, which has the oldest mount first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Mount> {
        self.0.iter()
    }

    /// Returns the mount whose mount point is `path`. Mounts that are hidden by another mount are
    /// ignored.
    ///
    /// The table contains no symbolic links, so use [`Path::canonicalize`] first.
    pub fn at(&self, path: &Path) -> Option<&Mount> {
        self.above(path).filter(|mount| mount.point == path)
    }

    /// Returns the mount that contains `path`, which is the nearest mount at or above `path` in the
    /// directory tree. Mounts that are hidden by another mount are ignored.
    pub fn above(&self, path: &Path) -> Option<&Mount> {
        let mut candidates: Vec<&Mount> =
            self.iter().filter(|mount| path.starts_with(&mount.point)).collect();
        let mut current: Option<&Mount> = None;
        // Walk the path as the kernel does: always enter the mount with the shortest mount point.
        // Among mounts at the same mount point, the newest mount wins, so the search is reversed.
        loop {
            let newest_first = candidates.iter().enumerate().rev();
            let next = newest_first
                .filter(|(_, mount)| self.is_reachable_from(current, mount))
                .min_by_key(|(_, mount)| mount.point.as_os_str().len());
            match next {
                Some((index, _)) => current = Some(candidates.remove(index)),
                None => return current,
            }
        }
    }

    /// Returns whether a path lookup that has reached the mount `current` can enter `mount` next.
    /// `current` is `None` at the start of the lookup.
    fn is_reachable_from(&self, current: Option<&Mount>, mount: &Mount) -> bool {
        if let Some(current) = current {
            if mount.parent == current.id {
                return true;
            }
            if !mount.point.starts_with(&current.point) {
                return false;
            }
        }
        // A mount without a known parent, such as the root mount, is placed by its mount point.
        let has_known_parent =
            self.iter().any(|other| other.id == mount.parent && other.id != mount.id);
        !has_known_parent
    }
}

impl Mount {
    /// Returns whether this mount has a per-mount option, such as `ro` or `noexec`.
    pub fn has_option(&self, option: &str) -> bool {
        self.options.split(',').any(|entry| entry == option)
    }

    /// Returns whether the mounted filesystem has an option. A filesystem option applies to all
    /// mounts of that filesystem.
    pub fn has_fs_option(&self, option: &str) -> bool {
        self.fs_options.split(',').any(|entry| entry == option)
    }

    /// Returns whether the mounted filesystem has an option of the form `name=VALUE`, such as
    /// `context=...`.
    pub fn has_fs_value(&self, name: &str) -> bool {
        let mut assignments = self.fs_options.split(',').filter_map(|entry| entry.split_once('='));
        assignments.any(|(key, _value)| key == name)
    }

    /// Parses one line of `mountinfo`, or returns `None` if the line is malformed. An example is
    /// `36 35 98:0 /sub /mnt rw,noatime shared:1 - ext3 /dev/root rw`.
    fn parse(line: &[u8]) -> Option<Self> {
        let mut fields = line.split(|byte| *byte == b' ');
        let mut next_text = || str::from_utf8(fields.next()?).ok();
        let id = next_text()?.parse().ok()?;
        let parent = next_text()?.parse().ok()?;
        let (major, minor) = next_text()?.split_once(':')?;
        let device = makedev(major.parse().ok()?, minor.parse().ok()?);
        #[cfg(not(target_os = "linux"))]
        let device = u64::from(device.cast_unsigned());
        let root = fields.next()?;
        let point = fields.next()?;
        let options = fields.next()?;
        // The number of optional fields varies, and a hyphen follows the last optional field.
        let mut is_shared = false;
        for optional_field in fields.by_ref().take_while(|field| *field != b"-") {
            is_shared |= optional_field.starts_with(b"shared:");
        }
        let fs_type = str::from_utf8(fields.next()?).ok()?;
        let source = fields.next().unwrap_or_default();
        let fs_options = fields.next().unwrap_or_default();
        Some(Self {
            id,
            parent,
            device,
            root: unescape(root),
            point: unescape(point),
            fs_type: fs_type.to_owned(),
            is_shared,
            source: unescape(source),
            options: String::from_utf8_lossy(options).into_owned(),
            fs_options: String::from_utf8_lossy(fs_options).into_owned(),
        })
    }
}

/// Decodes the octal escapes in a path from `mountinfo`, such as `\040` for a space. The kernel
/// escapes the bytes that would make the table ambiguous.
fn unescape(text: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&first_byte, after_first_byte)) = rest.split_first() {
        if let Some(escaped_byte) = parse_octal_escape(rest) {
            path.push(escaped_byte);
            rest = &rest[4..];
        } else {
            path.push(first_byte);
            rest = after_first_byte;
        }
    }
    OsString::from_vec(path).into()
}

/// Returns the escaped byte if `text` starts with a backslash and three octal digits.
fn parse_octal_escape(text: &[u8]) -> Option<u8> {
    let digits = text.strip_prefix(b"\\")?.get(..3)?;
    u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn mountinfo_lines_are_parsed_and_malformed_lines_are_rejected() {
        let line = br"36 35 98:0 /mnt\0401 /a\134b\011c rw,noatime shared:1 - ext3 /dev/root rw";
        let expected = Mount {
            id: 36,
            parent: 35,
            device: makedev(98, 0),
            root: "/mnt 1".into(),
            point: "/a\\b\tc".into(),
            fs_type: "ext3".into(),
            is_shared: true,
            source: "/dev/root".into(),
            options: "rw,noatime".into(),
            fs_options: "rw".into(),
        };
        assert_eq!(Mount::parse(line), Some(expected));
        let line = b"36 35 98:0 / / rw master:1 - ext3 /dev/root rw shared:1";
        assert!(!Mount::parse(line).unwrap().is_shared);
        for malformed in
            ["", "36 35", "36 35 98:0 /", "36 35 98:0 / / rw", "36 35 98 / / rw - ext3"]
        {
            assert_eq!(Mount::parse(malformed.as_bytes()), None, "{malformed}");
        }
    }

    #[test]
    fn mount_table_lookup_returns_the_newest_of_several_mounts_at_the_same_path() {
        let mounts = Mounts::parse(
            b"1 0 8:1 / / rw - ext4 a rw
2 1 8:2 / /data rw - xfs b rw
odd line
3 1 0:9 / /data rw - tmpfs c rw",
        );
        assert_eq!(mounts.iter().count(), 3);
        let fs_type = |mount: Option<&Mount>| mount.map(|mount| mount.fs_type.clone());
        for (path, at, above) in [
            ("/data", Some("tmpfs"), Some("tmpfs")),
            ("/data/a", None, Some("tmpfs")),
            ("/database", None, Some("ext4")),
            ("data", None, None),
        ] {
            let path = Path::new(path);
            assert_eq!(fs_type(mounts.at(path)).as_deref(), at, "{path:?}");
            assert_eq!(fs_type(mounts.above(path)).as_deref(), above, "{path:?}");
        }
    }

    #[test]
    fn mount_table_lookup_ignores_a_mount_that_is_covered_by_another_mount() {
        let mounts = Mounts::parse(
            b"1 1 8:1 / / rw - ext4 a rw
2 1 8:2 / /disk rw - xfs b rw
5 2 8:2 /kubelet /disk/kubelet rw - xfs b rw
3 2 7:0 / /disk/kubelet/old rw - ext4 c rw
6 5 7:1 / /disk/kubelet/both rw - ext4 d rw
4 2 7:1 / /disk/kubelet/both rw - ext4 d rw
8 7 0:8 / /stack rw - tmpfs e rw
7 1 0:7 / /stack rw - tmpfs f rw
9 7 0:9 / /stack/below rw - tmpfs g rw",
        );
        for (path, at, above) in [
            ("/disk/kubelet/old", None, 5),
            ("/disk/kubelet/both", Some(6), 6),
            ("/disk/volumes", None, 2),
            ("/stack", Some(8), 8),
            ("/stack/below", None, 8),
        ] {
            assert_eq!(mounts.at(path.as_ref()).map(|mount| mount.id), at, "{path}");
            assert_eq!(mounts.above(path.as_ref()).unwrap().id, above, "{path}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn mountinfo_parser_decodes_any_octal_escaped_mount_point_to_the_original_path(path in prop::collection::vec(1u8.., 0..40)) {
            let escaped = path.iter().flat_map(|byte| match byte {
                b' ' | b'\t' | b'\n' | b'\\' | b'#' => format!("\\{byte:03o}").into_bytes(),
                _ => vec![*byte],
            });
            let line = [b"1 0 8:1 / ", &*escaped.collect::<Vec<_>>(), b" rw - ext4 x rw"].concat();
            let mounts = Mounts::parse(&line);
            let expected = PathBuf::from(OsString::from_vec(path));
            prop_assert_eq!(&mounts.iter().next().unwrap().point, &expected);
        }

        #[test]
        fn mountinfo_parser_does_not_panic_on_arbitrary_bytes(
            prefix in "(1 2 3:4 / / )?",
            line in prop::collection::vec(any::<u8>(), 0..80),
        ) {
            let _ = Mounts::parse(&[prefix.as_bytes(), &line].concat());
        }
    }
}
