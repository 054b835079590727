//! Parses the files in /proc that `doctor` needs. Malformed lines are skipped.

use std::path::{Path, PathBuf};

use csi_identity::Mounts;
use rustix::fs::makedev;

/// The flag in `/proc/PID/net/unix` that marks a listening socket.
const ACCEPTS_CONNECTIONS: u32 = 1 << 16;

/// The identity of a file, independent of its path: the device of its filesystem, and its inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct FileId {
    pub(super) device: u64,
    pub(super) inode: u64,
}

/// A Unix socket that accepts connections, as `/proc/PID/net/unix` lists it.
#[derive(Debug, PartialEq)]
pub(super) struct ListeningSocket<'a> {
    pub(super) inode: u64,
    pub(super) path: &'a Path,
}

/// Parses the text of `/proc/PID/net/unix`, and returns the listening sockets that have a path.
pub(super) fn parse_listening_sockets(text: &str) -> impl Iterator<Item = ListeningSocket<'_>> {
    text.lines().filter_map(|line| {
        // This skips abstract sockets, whose names start with '@'.
        let (columns, path) = line.split_at(line.find(" /")?);
        let columns: Vec<_> = columns.split_ascii_whitespace().collect();
        let [_, _, _, flags, _, _, inode] = columns[..] else { return None };
        let flags = u32::from_str_radix(flags, 16).ok()?;
        if flags & ACCEPTS_CONNECTIONS == 0 {
            return None;
        }
        Some(ListeningSocket { inode: inode.parse().ok()?, path: Path::new(&path[1..]) })
    })
}

/// Parses the text of `/proc/PID/fdinfo/FD`, and returns the files that this inotify instance
/// watches.
pub(super) fn parse_inotify_watches(text: &str) -> impl Iterator<Item = FileId> {
    text.lines().filter_map(|line| {
        let fields = line.strip_prefix("inotify ")?;
        let value_after = |prefix| fields.split(' ').find_map(|field| field.strip_prefix(prefix));
        // The kernel prints its internal device number, which has 20 bits for the minor number.
        let kernel_device = u32::from_str_radix(value_after("sdev:")?, 16).ok()?;
        let device = makedev(kernel_device >> 20, kernel_device & 0xf_ffff);
        let inode = u64::from_str_radix(value_after("ino:")?, 16).ok()?;
        Some(FileId { device, inode })
    })
}

/// Returns the value of the line `NAME: VALUE` in a /proc file, such as `25` for `mnt_id: 25`.
pub(super) fn field_value<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    Some(value.trim())
}

/// Returns the last value of a flag, such as `root-dir`, in the kubelet's `/proc/PID/cmdline`. The
/// flag may also be inside the `--kubelet-arg` of k3s.
pub(super) fn kubelet_flag<'a>(cmdline: &'a str, name: &str) -> Option<&'a str> {
    let mut args = cmdline.split('\0').map(|arg| {
        let arg = arg.strip_prefix("--kubelet-arg=").unwrap_or(arg);
        arg.trim_start_matches('-')
    });
    let mut last_value = None;
    while let Some(arg) = args.next() {
        match arg.split_once('=') {
            Some((flag, value)) if flag == name => last_value = Some(value),
            None if arg == name => last_value = args.next(),
            _ => {}
        }
    }
    last_value.filter(|value| !value.is_empty())
}

/// Returns all paths in the mount namespace `to` that may lead to the file that has `path` in the
/// namespace `from`, the shortest first. A returned path can still be wrong, if another mount
/// covers it.
pub(super) fn translate_path(path: &Path, from: &Mounts, to: &Mounts) -> Vec<PathBuf> {
    let Some(source_mount) = from.above(path) else { return Vec::new() };
    let below_mount_point = path.strip_prefix(&source_mount.point).unwrap_or(path);
    let path_in_filesystem = source_mount.root.join(below_mount_point);
    let mut candidates = Vec::new();
    for mount in to.iter().filter(|mount| mount.device == source_mount.device) {
        if let Ok(below_root) = path_in_filesystem.strip_prefix(&mount.root) {
            // Collecting the components removes a trailing slash.
            candidates.push(mount.point.join(below_root).components().collect::<PathBuf>());
        }
    }
    candidates.sort_by_key(|candidate| candidate.as_os_str().len());
    candidates.dedup();
    candidates
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn parsing_proc_net_unix_returns_only_listening_sockets_that_have_a_path() {
        let text = "\
Num       RefCount Protocol Flags    Type St Inode Path
ffff8881: 00000002 00000000 00010000 0001 01 20480 /run/a b.sock
ffff8882: 00000002 00000000 00010000 0001 01 20481 @/abstract
ffff8883: 00000003 00000000 00000000 0001 03 20482 /run/a b.sock
ffff8884: 00000002 00000000 00010000 0001 01 20483
ffff8885: 00000002 00000000 00010000 0001 01    17 /run/c.sock";
        let expected = [
            ListeningSocket { inode: 20480, path: Path::new("/run/a b.sock") },
            ListeningSocket { inode: 17, path: Path::new("/run/c.sock") },
        ];
        assert_eq!(parse_listening_sockets(text).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn parsing_proc_fdinfo_returns_the_inotify_watches_and_the_mount_id() {
        let text = "\
pos:	0
flags:	02004000
mnt_id:	16
ino:	1061
inotify wd:3 ino:9e7e sdev:800013 mask:800afce ignored_mask:0 fhandle-bytes:8 f_handle:7e9e00
inotify wd:2 ino:a111 sdev:fd00001 mask:800afce ignored_mask:0
inotify wd:1";
        let expected = [(8, 19, 0x9e7e), (253, 1, 0xa111)]
            .map(|(major, minor, inode)| FileId { device: makedev(major, minor), inode });
        assert_eq!(parse_inotify_watches(text).collect::<Vec<_>>(), expected);
        assert_eq!(field_value(text, "mnt_id"), Some("16"));
        assert_eq!(field_value(text, "mnt"), None);
    }

    #[test]
    fn the_root_dir_flag_is_found_in_the_command_lines_of_kubelet_and_k3s() {
        for (cmdline, expected) in [
            ("kubelet\0--v=2\0--root-dir=/a\0", Some("/a")),
            ("kubelet\0-root-dir\0/a\0", Some("/a")),
            ("kubelet\0--root-dir=/a\0--root-dir=/b", Some("/b")),
            ("k3s\0server\0--kubelet-arg=root-dir=/a", Some("/a")),
            ("k3s\0server\0--kubelet-arg\0root-dir=/a", Some("/a")),
            ("kubelet\0--root-dir", None),
            ("kubelet\0--root-dir\0", None),
            ("kubelet\0--root-directory=/a", None),
            ("", None),
        ] {
            assert_eq!(kubelet_flag(cmdline, "root-dir"), expected, "{cmdline:?}");
        }
    }

    #[test]
    fn a_path_in_a_container_is_translated_to_its_host_path_using_the_mount_tables() {
        let node = Mounts::parse(
            br"20 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw
21 20 0:5 / /proc rw - proc proc rw
22 20 8:2 /kubelet /data\040disk rw shared:2 - ext4 /dev/sdb rw
23 20 8:2 /other /other rw master:1 - ext4 /dev/sdb rw",
        );
        let container = Mounts::parse(
            b"90 80 0:40 / / rw - overlay overlay rw
91 90 8:1 /var/lib/kubelet/plugins_registry /registration rw - ext4 /dev/sda1 rw
92 90 8:2 /kubelet/plugins/a /csi rw - ext4 /dev/sdb rw",
        );
        for (path, expected) in [
            ("/registration", Some("/var/lib/kubelet/plugins_registry")),
            ("/registration/a", Some("/var/lib/kubelet/plugins_registry/a")),
            ("/csi", Some("/data disk/plugins/a")),
            ("/tmp", None),
        ] {
            let found = translate_path(Path::new(path), &container, &node);
            assert_eq!(found, Vec::from_iter(expected.map(PathBuf::from)), "{path}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parsers_for_proc_files_do_not_panic_on_random_text(
            prefix in "(inotify |mnt_id:|1 2 3:4 / / |0: 0 0 00010000 1 1 5 /)?",
            rest in "[ -~\n\\\\]{0,60}",
        ) {
            let text = prefix + &rest;
            let _ = parse_listening_sockets(&text).count();
            let _ = parse_inotify_watches(&text).count();
            let _ = kubelet_flag(&text, "a");
            let mounts = Mounts::parse(text.as_bytes());
            let _ = translate_path(Path::new("/a"), &mounts, &mounts);
        }
    }
}
