//! Verifies that a device is the disk of a volume, by its serial number or WWID in sysfs.

use std::fs;
use std::path::Path;

use tonic::Status;

use super::device::BlockDevice;

/// Fails unless `expected` is the serial number, the WWID or another identifier of the device.
pub(crate) fn check_serial_number(device: &BlockDevice, expected: &str) -> Result<(), Status> {
    let found = read(&device.sysfs_dir());
    if found.iter().any(|found| is_same_identifier(found, expected)) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "{device} is another disk: expected serial number or WWID {expected:?}, got {found:?}"
    )))
}

/// All that identifies a disk. Each kind of disk has other files.
fn read(sysfs: &Path) -> Vec<String> {
    let disk = sysfs.join(if sysfs.join("partition").exists() { ".." } else { "." });
    let text = |file: &str, header: usize| {
        let bytes = fs::read(disk.join(file)).ok()?;
        let text = String::from_utf8_lossy(bytes.get(header..)?);
        Some(text.trim_matches([' ', '\n', '\0']).to_owned())
    };
    let plain = ["serial", "device/serial", "wwid", "device/wwid", "dm/uuid"].map(|it| text(it, 0));
    let image = text("loop/backing_file", 0).and_then(|it| Some(it.rsplit('/').next()?.to_owned()));
    let all = plain.into_iter().chain([text("device/vpd_pg80", 4), image]);
    all.flatten().filter(|name| !name.is_empty()).collect()
}

/// Returns whether an identifier from sysfs equals `expected`, in any usual spelling of a WWID.
///
/// The kernel writes a WWID as `naa.6001`, storage arrays as `6001`, and udev as `0x6001` or
/// `36001`.
fn is_same_identifier(found: &str, expected: &str) -> bool {
    // A multipath device, or a partition of one, has udev's spelling.
    let partition = found.strip_prefix("part").and_then(|rest| Some(rest.split_once('-')?.1));
    if let Some(wwid) = partition.unwrap_or(found).strip_prefix("mpath-") {
        let kernel = match wwid.split_at_checked(1) {
            Some(("3", number)) => format!("naa.{number}"),
            Some(("2", number)) => format!("eui.{number}"),
            _ => wwid.to_owned(),
        };
        return found == expected || is_same_identifier(&kernel, expected);
    }
    let (kind, digit) = if found.starts_with("eui.") { ("eui.", "2") } else { ("naa.", "3") };
    let Some(number) = found.strip_prefix(kind) else { return found == expected };
    let spellings = [kind, "", "0x", digit].map(|prefix| format!("{prefix}{number}"));
    spellings.iter().any(|spelling| spelling.eq_ignore_ascii_case(expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_number_is_read_from_sysfs_and_matched_for_each_kind_of_disk() {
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
            let found = read(disk.path());
            assert_eq!(found, read(&disk.path().join("part1")));
            assert!(
                is_same_identifier(&found[0], right) && !is_same_identifier(&found[0], wrong),
                "{found:?}"
            );
        }
    }
}
