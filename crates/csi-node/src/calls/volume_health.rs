//! NodeGetVolumeHealth: reports the problems that would keep the next pod from using a volume.
//!
//! A problem is always an entry in the response, and never a gRPC error. After an error, the
//! kubelet would keep showing its previous result.

use std::path::Path;
use std::time::Duration;

use csi_identity::Fault;
use csi_identity::proto::csi::v1::VolumeHealthErrorType::{Degraded, Inaccessible};
use csi_identity::proto::csi::v1::volume_health::VolumeHealthEntry;
use csi_identity::proto::csi::v1::{NodeGetVolumeHealthRequest, VolumeHealthErrorType};
use rustix::fs::statvfs;
use tonic::{Code, Status};

use super::staging_state::{StagingState, UnusableReason};
use crate::disk::superblock::Superblock;
use crate::error::At;
use crate::kernel::device::{BlockDevice, IO_BLOCK_SIZE};
use crate::kernel::inspect::{call_on_disk, call_on_mount, stat_mount};
use crate::kernel::mount_point::MountPoint;
use crate::source::SourceKind;
use crate::storage::Storage;

/// The longest timeout of one health check. It is short, because the kubelet checks the volumes
/// one after another.
const MAX_CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum length of a health message. The API server rejects a pod status with a longer one.
const MAX_MESSAGE_BYTES: usize = 1024;

/// Handles NodeGetVolumeHealth: returns the problems of a volume's storage, mounts and disk.
///
/// No two entries have the same `reason`, because a duplicate can keep a pod from being deleted.
pub(crate) async fn volume_health(
    storage: &dyn Storage,
    request: &NodeGetVolumeHealthRequest,
    timeout: Duration,
) -> Vec<VolumeHealthEntry> {
    let mut entries = Vec::new();
    match storage.fault(&request.volume_id).await {
        None => {}
        Some(Fault::Degraded(reason)) => {
            entries.push(health_entry(Degraded, "StorageDegraded", &reason));
        }
        Some(fault) => {
            return vec![health_entry(Inaccessible, "StorageUnreachable", fault.reason())];
        }
    }
    let mounts_before = VolumeMounts::find(request).ok();
    let problem_entry = match find_problem(storage, request, timeout.min(MAX_CHECK_TIMEOUT)).await {
        Ok(None) => return entries,
        Ok(Some(entry)) => entry,
        Err(error) => entry_for_failed_check(&error),
    };
    // This call holds no lock, so a pod may have terminated during the check. The problem is
    // real only if the mounts have not changed.
    if VolumeMounts::find(request).ok() == mounts_before {
        entries.push(problem_entry);
    }
    entries
}

/// The mounts at the publish path and the staging path of a NodeGetVolumeHealth request.
#[derive(PartialEq)]
struct VolumeMounts {
    published: Option<MountPoint>,
    staged: Option<MountPoint>,
}

impl VolumeMounts {
    fn find(request: &NodeGetVolumeHealthRequest) -> Result<Self, Status> {
        let mount_at =
            |path: &str| if path.is_empty() { Ok(None) } else { MountPoint::at(Path::new(path)) };
        Ok(Self {
            published: mount_at(&request.volume_publish_path)?,
            staged: mount_at(&request.staging_target_path)?,
        })
    }
}

/// Checks the mounts and the disk of a volume, and returns the health entry for the first problem.
///
/// A volume that is not mounted yet is healthy.
async fn find_problem(
    storage: &dyn Storage,
    request: &NodeGetVolumeHealthRequest,
    timeout: Duration,
) -> Result<Option<VolumeHealthEntry>, Status> {
    let VolumeMounts { published, staged } = VolumeMounts::find(request)?;
    for mount_point in published.iter().chain(&staged) {
        if let Err(reason) = stat_mount(mount_point, timeout)? {
            return Ok(Some(entry_for_unusable_mount(&reason)));
        }
    }
    // `find` comes after the mounts, because it has no timeout and may access storage that hangs.
    let source = storage.find(&request.volume_id).await?;
    // For a raw block volume, the request names no mount.
    let is_mounted = published.is_some() || staged.is_some();
    let problem_if_detached =
        is_mounted.then_some("the volume is mounted, but no longer attached to this node");
    let source = match source.map(|source| source.kind) {
        None => return Ok(problem_if_detached.map(entry_for_unusable_mount)),
        Some(SourceKind::Disk(disk)) => match disk.open_if_present()? {
            Some(device) => SourceKind::Disk(device),
            None => return Ok(problem_if_detached.map(entry_for_unusable_mount)),
        },
        Some(directory_or_share) => {
            if !is_mounted {
                return Ok(None);
            }
            directory_or_share.open(timeout)?
        }
    };
    let Some(staged) = staged else {
        if let SourceKind::Disk(device) = &source {
            call_on_disk(device, timeout, check_disk_is_readable)??;
        }
        return Ok(None);
    };
    let expects_read_only = false;
    match (StagingState::read(&source, &staged.path, expects_read_only, timeout)?, &source) {
        (StagingState::Unusable(reason @ UnusableReason::TurnedReadOnly), _) => {
            Ok(Some(health_entry(Degraded, "TurnedReadOnly", reason.message())))
        }
        (StagingState::Unusable(reason), _) => Ok(Some(entry_for_unusable_mount(reason.message()))),
        (StagingState::Working(stat), SourceKind::Disk(device)) if !stat.is_read_only() => {
            let message = describe_missing_growth(device, &staged, timeout)?;
            Ok(message.map(|message| health_entry(Degraded, "FileSystemTooSmall", &message)))
        }
        _ => Ok(None),
    }
}

/// Fails if the first block of a disk cannot be read.
fn check_disk_is_readable(device: &BlockDevice) -> Result<(), Status> {
    // The first read can return the error of an earlier write.
    device.read(0, IO_BLOCK_SIZE).or_else(|_| device.read(0, IO_BLOCK_SIZE)).map(drop)
}

/// Returns a message with both sizes if a filesystem is smaller than its disk, and otherwise
/// `None`.
fn describe_missing_growth(
    device: &BlockDevice,
    mount_point: &MountPoint,
    timeout: Duration,
) -> Result<Option<String>, Status> {
    let mut superblock = call_on_disk(device, timeout, Superblock::read)??;
    let disk_size = device.size()?;
    if superblock.is_too_small_for(disk_size) {
        // XFS writes its new size to the disk late, so the mount may already report more.
        let usage =
            call_on_mount(mount_point, timeout, |path| statvfs(path))?.at(&mount_point.path)?;
        let mounted_size = usage.f_blocks * usage.f_frsize + superblock.log_size;
        superblock.size = superblock.size.max(mounted_size);
    }
    if !superblock.is_too_small_for(disk_size) {
        return Ok(None);
    }
    let advice = "if this persists, the driver's log has the reason";
    let fs_size = superblock.size;
    Ok(Some(format!(
        "the filesystem has not grown to the size of its disk: expected {disk_size} bytes, got \
         {fs_size}; {advice}"
    )))
}

/// Returns the entry of the health response for a mount that no pod can use.
fn entry_for_unusable_mount(message: &str) -> VolumeHealthEntry {
    health_entry(Inaccessible, "MountUnusable", message)
}

/// Converts the error of a failed health check to an entry of the health response.
fn entry_for_failed_check(error: &Status) -> VolumeHealthEntry {
    let reason = match error.code() {
        Code::DeadlineExceeded => "NotAnswering",
        Code::NotFound => "NotFound",
        _ => "CheckFailed",
    };
    health_entry(Inaccessible, reason, error.message())
}

/// Builds an entry of the health response, and truncates its message to [`MAX_MESSAGE_BYTES`].
fn health_entry(status: VolumeHealthErrorType, reason: &str, message: &str) -> VolumeHealthEntry {
    let message = message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned();
    VolumeHealthEntry { status: status.into(), reason: reason.to_owned(), message }
}
