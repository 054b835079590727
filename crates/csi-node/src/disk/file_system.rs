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

/// What an error says before it names a repair tool, because such a tool loses data on full storage.
pub(super) const REPAIR_PREPARATION: &str =
    "first free space if the storage is full, then keep a copy of the volume on other storage";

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
        driver_arguments: &[String],
        timeout: Duration,
    ) -> Result<(), Status> {
        // A blank disk has nothing to discard, and discarding can take minutes.
        let default_arguments = match self {
            Self::Ext4 => &["-q", "-F", "-m0", "-Enodiscard"][..],
            Self::Xfs => &["-q", "-f", "-K"],
        };
        let driver_arguments = match self {
            Self::Ext4 => without_discard(driver_arguments),
            Self::Xfs => driver_arguments.to_vec(),
        };
        let mut mkfs = Command::new(format!("mkfs.{}", self.name()));
        mkfs.args(default_arguments).args(driver_arguments).arg(device.path()?);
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
        // The exit code is a sum of bits. 1 means that errors were repaired, and 4 that errors
        // remain. 8 and above mean that the check did not run, for example because another
        // container still has the filesystem mounted.
        match output.status.code() {
            Some(0) => {}
            Some(code) if code & 4 != 0 => {
                let report = String::from_utf8_lossy(&output.stdout);
                let report = report.split_whitespace().collect::<Vec<_>>().join(" ");
                return Err(damaged_filesystem_error(&format!("e2fsck: {report}")));
            }
            Some(..4) => tracing::warn!(%device, "filesystem repaired"),
            Some(_) if device.is_busy()? => {
                tracing::warn!(%device, "filesystem not checked, because the device is in use");
            }
            // A read has failed, or `e2fsck` was killed in the middle of a repair.
            _ => return Err(tool_error(&e2fsck, &output)),
        }
        Ok(())
    }

    /// Mounts the filesystem of a block device or an image file at `target`.
    pub(crate) fn mount(
        self,
        source: &Path,
        target: &Path,
        options: &MountOptions,
        timeout: Duration,
    ) -> Result<(), Status> {
        let default_option = match self {
            // Without this option the superblock decides, and it could make the node panic.
            Self::Ext4 => "errors=remount-ro",
            // A clone has the same UUID as its source, and XFS refuses to mount a UUID twice.
            Self::Xfs => "nouuid",
        };
        let options = MountOptions::default().with(default_option).followed_by(options);
        let timeout = ToolTimeout::Idle(timeout);
        match mount(self.name(), source.as_os_str(), target, &options, &[], timeout) {
            Err(error) if error.message().contains("Structure needs cleaning") => {
                Err(damaged_filesystem_error(error.message()))
            }
            result => result,
        }
    }

    /// Returns whether a mount option stops this filesystem from replaying its journal.
    pub(crate) fn skips_journal(self, option: &MountOption) -> bool {
        matches!((self, option.name()), (_, "norecovery") | (Self::Ext4, "noload"))
    }

    /// Returns `options`, changed so that the mount leaves the journal as it is. Unless the disk is
    /// write-protected, ext4 may still free the files that were deleted but open at a crash.
    ///
    /// Adds `norecovery`, and drops the journal and quota options that the kernel would then
    /// reject.
    pub(crate) fn without_journal(self, options: &MountOptions) -> MountOptions {
        let kept_options = options.without(|option| {
            let name = option.name();
            match self {
                Self::Ext4 => {
                    matches!(name, "commit" | "data" | "data_err") || name.contains("journal_")
                }
                Self::Xfs => name.ends_with("quota") || name.ends_with("qnoenforce"),
            }
        });
        MountOptions::default().with("norecovery").followed_by(&kept_options)
    }

    /// Grows the filesystem that is mounted at `mount_path` to the size of its device.
    pub(crate) fn grow(
        self,
        device: &BlockDevice,
        mount_path: &Path,
        timeout: Duration,
    ) -> Result<(), Status> {
        let device_path = device.path()?;
        // The tool sees only this mount. If it saw several, `resize2fs` would take the first mount,
        // even a read-only one.
        let mount_table = format!(
            "{} {} {} rw 0 0\n",
            escape_for_mount_table(device_path),
            escape_for_mount_table(mount_path),
            self.name()
        );
        let run = |command: &mut Command| {
            run_with_own_mount_table(command, &mount_table, ToolTimeout::Idle(timeout)).map(drop)
        };
        match self {
            // Only the English error shows whether an offline resize can help.
            Self::Ext4 => run(Command::new("resize2fs").env("LC_ALL", "C").arg(device_path)),
            Self::Xfs => run(Command::new("xfs_growfs").arg("-d").arg(mount_path)),
        }
    }
}

/// Returns whether `xfs_logprint` confirms that the journal (log) of an XFS filesystem has nothing
/// to replay. The superblock does not have this information.
pub(crate) fn has_clean_xfs_log(device: &BlockDevice, timeout: Duration) -> Result<bool, Status> {
    let mut logprint = Command::new("sh");
    // The state comes first. Without `head`, the tool would go on to print the whole log.
    logprint.args(["-c", r#"xfs_logprint -t "$0" | head -c 4096"#]).arg(device.path()?);
    let log = run_with_own_mount_table(&mut logprint, "", ToolTimeout::Idle(timeout));
    Ok(log.is_ok_and(|log| log.contains("state: <CLEAN>")))
}

/// Adds `nodiscard` to each `-E` option in the arguments for `mkfs.ext4`.
///
/// The Node service passes its own `-E nodiscard` before the driver's arguments. But `mkfs.ext4`
/// uses only its last `-E`, so an `-E` from the driver would otherwise cancel `nodiscard`.
fn without_discard(arguments: &[String]) -> Vec<String> {
    let mut changed_arguments = Vec::new();
    let mut previous = "";
    for argument in arguments {
        let changed = if previous == "-E" {
            format!("nodiscard,{argument}")
        } else if let Some(options) = argument.strip_prefix("-E")
            && !options.is_empty()
        {
            format!("-Enodiscard,{options}")
        } else {
            argument.clone()
        };
        changed_arguments.push(changed);
        previous = argument;
    }
    changed_arguments
}

/// Escapes whitespace and backslashes in a path as octal numbers, as `/proc/mounts` does.
fn escape_for_mount_table(path: &Path) -> String {
    let escape = |character: char| match character {
        ' ' | '\t' | '\n' | '\\' => format!("\\{:03o}", u32::from(character)),
        _ => character.to_string(),
    };
    path.to_string_lossy().chars().map(escape).collect()
}

/// Returns a DATA_LOSS error that tells the operator to repair the filesystem by hand.
pub(crate) fn damaged_filesystem_error(reason: &str) -> Status {
    let advice = format!("{REPAIR_PREPARATION}, and only then run e2fsck or xfs_repair");
    Status::data_loss(format!("the filesystem is damaged; {advice}: {reason}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn nodiscard_is_added_to_each_list_of_extended_options_that_the_driver_passes_to_mkfs_ext4() {
        let arguments = ["-E", "stride=2", "-i", "4096", "-Ediscard"].map(str::to_owned);
        let expected = "-E nodiscard,stride=2 -i 4096 -Enodiscard,discard";
        assert_eq!(super::without_discard(&arguments).join(" "), expected);
    }
}
