//! Creates, checks, mounts and grows ext4 and XFS with their usual command-line tools.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tonic::Status;

use super::e2fsck;
use crate::kernel::device::BlockDevice;
use crate::mount::operations::mount;
use crate::mount::options::{MountOption, MountOptions};
use crate::tool::{ToolTimeout, run_tool, run_with_own_mount_table, tool_error};

/// A type of filesystem that the service supports on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    /// Parses the `fs_type` of a request or of a mount. An empty name means ext4.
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

    /// Runs `mkfs`, which overwrites any content of the device.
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

    /// Repairs the ext4 errors that `e2fsck -p` can fix automatically, and fails if errors remain.
    ///
    /// Does nothing for XFS, which recovers when it is mounted.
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

    /// Mounts the filesystem of a block device or an image file at `target`.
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

    /// Returns whether a mount option stops this filesystem from replaying its journal.
    pub(crate) fn skips_journal(self, option: &MountOption) -> bool {
        matches!((self, option.name()), (_, "norecovery") | (Self::Ext4, "noload"))
    }

    /// Returns `options`, changed so that the mount does not write to the disk at all.
    ///
    /// Adds `norecovery`, and drops the journal and quota options that the kernel would then
    /// reject.
    pub(crate) fn without_journal(self, options: &MountOptions) -> MountOptions {
        let rest = options.without(|option| match (self, option.name()) {
            (Self::Ext4, name) => {
                matches!(name, "commit" | "data" | "data_err") || name.contains("journal_")
            }
            (Self::Xfs, name) => name.ends_with("quota") || name.ends_with("qnoenforce"),
        });
        MountOptions::default().with("norecovery").followed_by(&rest)
    }

    /// Grows the filesystem that is mounted at `mount_path` to the size of its device.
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

/// Returns whether `xfs_logprint` confirms that the XFS log has nothing to replay. The superblock
/// does not have this information.
pub(crate) fn has_clean_xfs_log(device: &BlockDevice, timeout: Duration) -> Result<bool, Status> {
    let mut print = Command::new("sh");
    // After the state, it would print the whole log.
    print.args(["-c", r#"xfs_logprint -t "$0" | head -c 4096"#]).arg(device.path()?);
    let log = run_with_own_mount_table(&mut print, "", ToolTimeout::Idle(timeout));
    Ok(log.is_ok_and(|log| log.contains("state: <CLEAN>")))
}

/// Adds `nodiscard` to each `-E` option in the arguments for `mkfs.ext4`.
///
/// `mkfs.ext4` uses only its last `-E`, so a driver's `-E` would cancel the service's own option.
fn without_discard(arguments: &[String]) -> Vec<String> {
    let before = [""].into_iter().chain(arguments.iter().map(|it| &**it));
    let changed = before.zip(arguments).map(|(before, it)| match it.strip_prefix("-E") {
        _ if before == "-E" => format!("nodiscard,{it}"),
        Some(options) if !options.is_empty() => format!("-Enodiscard,{options}"),
        _ => it.clone(),
    });
    changed.collect()
}

/// Escapes whitespace and backslashes in a path as octal numbers, as `/proc/mounts` does.
fn escape_for_mount_table(path: &Path) -> String {
    let escape = |c: char| match c {
        ' ' | '\t' | '\n' | '\\' => format!("\\{:03o}", u32::from(c)),
        _ => c.to_string(),
    };
    path.to_string_lossy().chars().map(escape).collect()
}

/// Returns a DATA_LOSS error that tells the operator to repair the filesystem by hand.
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
