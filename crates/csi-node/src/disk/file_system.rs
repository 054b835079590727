//! Filesystems on disks: made, checked, mounted and grown with their usual tools.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tonic::Status;

use super::e2fsck;
use crate::kernel::device::BlockDevice;
use crate::mount::operations::mount;
use crate::mount::options::{MountOption, MountOptions};
use crate::tool::{ToolTimeout, run_tool, run_with_own_mount_table, tool_error};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    /// Reads the `fs_type` of a request, or the type of a mount.
    pub(crate) fn parse(name: &str) -> Result<Self, Status> {
        match &*name.to_lowercase() {
            "" | "ext4" => Ok(Self::Ext4),
            "xfs" => Ok(Self::Xfs),
            _ => Err(Status::invalid_argument(format!(
                "invalid fs_type {name:?}: expected ext4 or xfs"
            ))),
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    /// Overwrites whatever the device has.
    pub(crate) fn format(
        self,
        device: &BlockDevice,
        more: &[String],
        timeout: Duration,
    ) -> Result<(), Status> {
        // A blank disk has nothing to discard, and that can take minutes.
        let options = match self {
            Self::Ext4 => &["-q", "-F", "-m0", "-Enodiscard"][..],
            Self::Xfs => &["-q", "-f", "-K"],
        };
        let mut mkfs = Command::new(format!("mkfs.{}", self.name()));
        let more = if self == Self::Ext4 { without_discard(more) } else { more.to_vec() };
        mkfs.args(options).args(more).arg(device.path()?);
        match self {
            Self::Ext4 => run_tool(&mut mkfs, ToolTimeout::Idle(timeout))?,
            Self::Xfs => run_with_own_mount_table(&mut mkfs, "", ToolTimeout::Idle(timeout))?,
        };
        device.sync()
    }

    /// Repairs what can be repaired without a decision, and fails if more is damaged. XFS does this
    /// when it is mounted.
    pub(crate) fn repair(self, device: &BlockDevice, timeout: Duration) -> Result<(), Status> {
        if self == Self::Xfs {
            return Ok(());
        }
        let mut e2fsck = Command::new("e2fsck");
        let output = e2fsck::run(e2fsck.arg("-p").arg(device.path()?), timeout)?;
        // The exit code is a sum: 1 errors were repaired, 4 errors are left, 8 and more it could not
        // look, for example because another container still has the filesystem.
        match output.status.code() {
            Some(0) => {}
            Some(code) if code & 4 != 0 => {
                let found = String::from_utf8_lossy(&output.stdout);
                let found = found.split_whitespace().collect::<Vec<_>>().join(" ");
                return Err(damaged_filesystem_error(&format!("e2fsck: {found}")));
            }
            Some(..4) => tracing::warn!(%device, "filesystem repaired"),
            Some(_) if device.is_busy()? => {
                tracing::warn!(%device, "filesystem not checked, because the device is in use");
            }
            // A read has failed, or it was killed in the middle of a repair.
            _ => return Err(tool_error(&e2fsck, &output)),
        }
        Ok(())
    }

    /// Mounts a device or an image file.
    pub(crate) fn mount(
        self,
        from: &Path,
        target: &Path,
        options: &MountOptions,
        timeout: Duration,
    ) -> Result<(), Status> {
        let own = match self {
            // Otherwise the superblock decides, and its author may have chosen a panic of the node.
            Self::Ext4 => "errors=remount-ro",
            // A clone has the UUID of its source.
            Self::Xfs => "nouuid",
        };
        let options = MountOptions::default().with(own).followed_by(options);
        match mount(
            self.name(),
            from.as_os_str(),
            target,
            &options,
            &[],
            ToolTimeout::Idle(timeout),
        ) {
            Err(error) if error.message().contains("Structure needs cleaning") => {
                Err(damaged_filesystem_error(error.message()))
            }
            mounted => mounted,
        }
    }

    pub(crate) fn skips_journal(self, option: &MountOption) -> bool {
        matches!((self, option.name()), (_, "norecovery") | (Self::Ext4, "noload"))
    }

    /// The options for a mount that does not write to the disk at all. The kernel then refuses some
    /// that are only about writing.
    pub(crate) fn without_journal(self, options: &MountOptions) -> MountOptions {
        let rest = options.without(|option| match (self, option.name()) {
            (Self::Ext4, name) => {
                matches!(name, "commit" | "data" | "data_err") || name.contains("journal_")
            }
            (Self::Xfs, name) => name.ends_with("quota") || name.ends_with("qnoenforce"),
        });
        MountOptions::default().with("norecovery").followed_by(&rest)
    }

    /// Lets the mounted filesystem use the whole device.
    pub(crate) fn grow(
        self,
        device: &BlockDevice,
        point: &Path,
        timeout: Duration,
    ) -> Result<(), Status> {
        let (timeout, device) = (ToolTimeout::Idle(timeout), device.path()?);
        // Of several mounts, resize2fs would take the first, even if that is read-only.
        let table = format!(
            "{} {} {} rw 0 0\n",
            escape_for_mount_table(device),
            escape_for_mount_table(point),
            self.name()
        );
        match self {
            Self::Ext4 => {
                run_with_own_mount_table(Command::new("resize2fs").arg(device), &table, timeout)
            }
            Self::Xfs => run_with_own_mount_table(
                Command::new("xfs_growfs").arg("-d").arg(point),
                &table,
                timeout,
            ),
        }
        .map(drop)
    }
}

/// Whether the log of an XFS is known to have nothing to replay. Its superblock does not say.
pub(crate) fn has_clean_xfs_log(device: &BlockDevice, timeout: Duration) -> Result<bool, Status> {
    let mut print = Command::new("sh");
    // After the state, it would print the whole log.
    print.args(["-c", r#"xfs_logprint -t "$0" | head -c 4096"#]).arg(device.path()?);
    let log = run_with_own_mount_table(&mut print, "", ToolTimeout::Idle(timeout));
    Ok(log.is_ok_and(|log| log.contains("state: <CLEAN>")))
}

/// For mke2fs, only the last `-E` counts.
fn without_discard(arguments: &[String]) -> Vec<String> {
    let before = [""].into_iter().chain(arguments.iter().map(|it| &**it));
    let changed = before.zip(arguments).map(|(before, it)| match it.strip_prefix("-E") {
        _ if before == "-E" => format!("nodiscard,{it}"),
        Some(options) if !options.is_empty() => format!("-Enodiscard,{options}"),
        _ => it.clone(),
    });
    changed.collect()
}

/// A path as the mount table has it.
fn escape_for_mount_table(path: &Path) -> String {
    let escape = |c: char| match c {
        ' ' | '\t' | '\n' | '\\' => format!("\\{:03o}", u32::from(c)),
        _ => c.to_string(),
    };
    path.to_string_lossy().chars().map(escape).collect()
}

pub(crate) fn damaged_filesystem_error(reason: &str) -> Status {
    let advice = "repair the volume by hand, with e2fsck or xfs_repair";
    Status::data_loss(format!("the filesystem is damaged; {advice}: {reason}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn nodiscard_is_added_to_each_extended_mkfs_option_of_the_driver() {
        let arguments = ["-E", "stride=2", "-i", "4096", "-Ediscard"].map(str::to_owned);
        let expected = "-E nodiscard,stride=2 -i 4096 -Enodiscard,discard";
        assert_eq!(super::without_discard(&arguments).join(" "), expected);
    }
}
