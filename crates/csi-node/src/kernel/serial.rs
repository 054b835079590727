//! Verifies that a device is the disk of a volume, by its serial number or WWID in sysfs.

use std::fs;
use std::path::Path;

use tonic::Status;

use super::device::BlockDevice;

/// Fails unless `expected` is the serial number, the WWID or another identifier of the device.
pub(crate) fn check_serial_number(device: &BlockDevice, expected: &str) -> Result<(), Status> {
    let found = read_identifiers(&device.sysfs_dir());
    if found.iter().any(|identifier| is_same_identifier(identifier, expected)) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "{device} is another disk: expected serial number or WWID {expected:?}, got {found:?}"
    )))
}

/// Reads all serial numbers and other identifiers of a disk from sysfs. A partition has the
/// identifiers of its disk.
///
/// Each kind of disk keeps its identifiers in other files.
fn read_identifiers(sysfs_dir: &Path) -> Vec<String> {
    let is_partition = sysfs_dir.join("partition").exists();
    let disk_dir = sysfs_dir.join(if is_partition { ".." } else { "." });
    let read_text = |file: &str, header_length: usize| {
        let bytes = fs::read(disk_dir.join(file)).ok()?;
        let text = String::from_utf8_lossy(bytes.get(header_length..)?);
        Some(text.trim_matches([' ', '\n', '\0']).to_owned())
    };
    let mut identifiers = Vec::new();
    for file in ["serial", "device/serial", "wwid", "device/wwid", "dm/uuid"] {
        identifiers.extend(read_text(file, 0));
    }
    let backing_file = read_text("loop/backing_file", 0);
    identifiers.extend(read_text("device/vpd_pg80", 4));
    if let Some(path) = backing_file {
        identifiers.extend(path.rsplit('/').next().map(str::to_owned));
    }
    identifiers.retain(|identifier| !identifier.is_empty());
    identifiers
}

/// Returns whether an identifier from sysfs equals `expected`, in any usual spelling of a WWID.
///
/// The kernel writes a WWID as `naa.6001`, storage arrays as `6001`, and udev as `0x6001` or
/// `36001`.
fn is_same_identifier(found: &str, expected: &str) -> bool {
    // A multipath device has `mpath-WWID`, and its partition `partN-mpath-WWID`, in udev's
    // spelling.
    let without_partition = match found.strip_prefix("part").and_then(|rest| rest.split_once('-')) {
        Some((_partition_number, rest)) => rest,
        None => found,
    };
    if let Some(wwid) = without_partition.strip_prefix("mpath-") {
        let kernel_spelling = match wwid.split_at_checked(1) {
            Some(("3", number)) => format!("naa.{number}"),
            Some(("2", number)) => format!("eui.{number}"),
            _ => wwid.to_owned(),
        };
        return found == expected || is_same_identifier(&kernel_spelling, expected);
    }
    let (kernel_prefix, udev_prefix) =
        if found.starts_with("eui.") { ("eui.", "2") } else { ("naa.", "3") };
    let Some(number) = found.strip_prefix(kernel_prefix) else { return found == expected };
    let spellings =
        [kernel_prefix, "", "0x", udev_prefix].map(|prefix| format!("{prefix}{number}"));
    spellings.iter().any(|spelling| spelling.eq_ignore_ascii_case(expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_number_check_accepts_a_disk_only_if_sysfs_shows_the_expected_identifier() {
        for (file, content, right, wrong) in [
            ("serial", &b"vol-1"[..], "vol-1", "vol-"),
            ("device/serial", b"vol0a1    \n", "vol0a1", "vol0a12"),
            ("device/vpd_pg80", b"\0\x80\0\x06 1042\0", "1042", ""),
            ("device/wwid", b"naa.6001ab\n", "36001AB", "26001ab"),
            ("wwid", b"eui.00a1\n", "0x00a1", "naa.00a1"),
            ("dm/uuid", b"LVM-aB\n", "LVM-aB", "LVM-ab"),
            ("dm/uuid", b"mpath-36001ab\n", "36001ab", "26001ab"),
            ("dm/uuid", b"mpath-36001ab\n", "0x6001AB", "6001a"),
            ("dm/uuid", b"part1-mpath-eui.00a1\n", "eui.00a1", "naa.00a1"),
            ("loop/backing_file", b"/data/pvc-1.img\n", "pvc-1.img", "1.img"),
        ] {
            let disk = tempfile::tempdir().unwrap();
            for (file, content) in [(file, content), ("part1/partition", b"1")] {
                let path = disk.path().join(file);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, content).unwrap();
            }
            let found = read_identifiers(disk.path());
            assert_eq!(found, read_identifiers(&disk.path().join("part1")));
            assert!(
                is_same_identifier(&found[0], right) && !is_same_identifier(&found[0], wrong),
                "{found:?}"
            );
        }
    }
}
