//! File systems on disks: made, checked, mounted and grown with their usual tools.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tonic::{Code, Status};

use crate::device::Device;
use crate::mounts::mount;
use crate::tool::{Limit, failure, output, run_with};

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
    pub(crate) fn make(self, device: &Device, limit: Duration) -> Result<(), Status> {
        // A blank disk has nothing to discard, and that can take minutes.
        let options = match self {
            Self::Ext4 => &["-q", "-F", "-m0", "-Enodiscard"][..],
            Self::Xfs => &["-q", "-f", "-K"],
        };
        let mut mkfs = Command::new(format!("mkfs.{}", self.name()));
        run_with(mkfs.args(options).arg(device.path()?), Limit::Idle(limit))?;
        device.sync()
    }

    /// Repairs what can be repaired without a decision, and fails if more is damaged. XFS does this
    /// when it is mounted.
    pub(crate) fn repair(self, device: &Device, limit: Duration) -> Result<(), Status> {
        if self == Self::Xfs {
            return Ok(());
        }
        let mut e2fsck = Command::new("e2fsck");
        let output = output(e2fsck.arg("-p").arg(device.path()?), Limit::Idle(limit))?;
        // The exit code is a sum: 1 errors were repaired, 4 errors are left, 8 and more it could not
        // look, for example because another container still has the file system.
        match output.status.code() {
            Some(0) => {}
            Some(code) if code & 4 != 0 => {
                let found = String::from_utf8_lossy(&output.stdout);
                let found = found.split_whitespace().collect::<Vec<_>>().join(" ");
                return Err(damaged(&format!("e2fsck: {found}")));
            }
            Some(..4) => tracing::warn!(%device, "file system repaired"),
            Some(_) if device.is_busy()? => tracing::warn!(%device, "in use, so not checked"),
            // A read has failed, or it was killed in the middle of a repair.
            _ => return Err(failure(&e2fsck, &output)),
        }
        Ok(())
    }

    pub(crate) fn mount(
        self,
        device: &Device,
        target: &Path,
        options: &[String],
        limit: Duration,
    ) -> Result<(), Status> {
        let mut options = options.to_vec();
        // A clone has the UUID of its source.
        options.extend((self == Self::Xfs).then(|| "nouuid".into()));
        let from = device.path()?.as_os_str();
        let mount = |options: &[_]| mount(self.name(), from, target, options, Limit::Idle(limit));
        match mount(&options) {
            Err(error) if error.message().contains("Structure needs cleaning") => {
                Err(damaged(error.message()))
            }
            // The copy of a mounted volume has a journal, which cannot be replayed here.
            Err(error) if error.code() == Code::Internal && device.is_write_protected() => {
                options.push("norecovery".into());
                mount(&options)?;
                tracing::warn!(%device, "write-protected disk mounted without its last changes");
                Ok(())
            }
            mounted => mounted,
        }
    }

    /// Lets the mounted file system use the whole device.
    pub(crate) fn grow(self, device: &Device, point: &Path, limit: Duration) -> Result<(), Status> {
        let limit = Limit::Idle(limit);
        match self {
            Self::Ext4 => run_with(Command::new("resize2fs").arg(device.path()?), limit),
            Self::Xfs => run_with(Command::new("xfs_growfs").arg("-d").arg(point), limit),
        }
        .map(drop)
    }
}

fn damaged(reason: &str) -> Status {
    let advice = "repair the volume by hand, with e2fsck or xfs_repair";
    Status::data_loss(format!("the file system is damaged; {advice}: {reason}"))
}
