//! NodeGetVolumeHealth: reports the problems that would keep the next pod from using a volume.
//!
//! A problem is always an entry in the response, and never a gRPC error. After an error, the
//! kubelet would keep showing its previous result.

use std::path::Path;
use std::time::Duration;

use csi_identity::Fault;
use csi_identity::proto::csi::v1::volume_health::VolumeHealthEntry;
use csi_identity::proto::csi::v1::{NodeGetVolumeHealthRequest, VolumeHealthErrorType};
use rustix::fs::statvfs;
use tonic::{Code, Status};

use super::staging_state::StagingState;
use crate::disk::superblock::Superblock;
use crate::error::At;
use crate::kernel::device::{BlockDevice, IO_BLOCK_SIZE};
use crate::kernel::inspect::{TURNED_READ_ONLY, call_on_disk, call_on_mount, stat_mount};
use crate::kernel::mount_point::MountPoint;
use crate::source::SourceKind;
use crate::storage::Storage;

/// The longest timeout of one health check. It is short, because the kubelet checks the volumes
/// one after another.
const MAX_CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum length of a health message. The API server rejects a pod status with a longer one.
const MAX_MESSAGE_BYTES: usize = 1024;

/// The start of the health message for a filesystem that is smaller than its disk.
const FILESYSTEM_TOO_SMALL: &str = "the filesystem has not grown to the size of its disk";

/// Handles NodeGetVolumeHealth: returns the problems of a volume's storage, mounts and disk.
///
/// Each reason appears at most once, because a duplicate can keep a pod from being deleted.
pub(crate) async fn volume_health(
    storage: &dyn Storage,
    request: &NodeGetVolumeHealthRequest,
    timeout: Duration,
) -> Vec<VolumeHealthEntry> {
    use VolumeHealthErrorType::{Degraded, Inaccessible};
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
    let mounts = || find_mount_points(request).ok().map(|points| points.map(|it| Some(it?.id)));
    let before = mounts();
    entries.extend(match find_problem(storage, request, timeout.min(MAX_CHECK_TIMEOUT)).await {
        Ok(None) => None,
        // No lock keeps a pod from ending meanwhile.
        _ if mounts() != before => None,
        Ok(Some(it)) if it == TURNED_READ_ONLY => {
            Some(health_entry(Degraded, "TurnedReadOnly", &it))
        }
        Ok(Some(it)) if it.starts_with(FILESYSTEM_TOO_SMALL) => {
            Some(health_entry(Degraded, "FileSystemTooSmall", &it))
        }
        Ok(Some(reason)) => Some(health_entry(Inaccessible, "MountUnusable", &reason)),
        Err(error) => {
            let reason = match error.code() {
                Code::DeadlineExceeded => "NotAnswering",
                Code::NotFound => "NotFound",
                _ => "CheckFailed",
            };
            Some(health_entry(Inaccessible, reason, error.message()))
        }
    });
    entries
}

/// Checks the mounts and the disk of a volume, and describes the first problem.
///
/// A volume that is not mounted yet is healthy.
async fn find_problem(
    storage: &dyn Storage,
    request: &NodeGetVolumeHealthRequest,
    timeout: Duration,
) -> Result<Option<String>, Status> {
    let [published, staged] = find_mount_points(request)?;
    for point in published.iter().chain(&staged) {
        if let Err(reason) = stat_mount(point, timeout)? {
            return Ok(Some(reason));
        }
    }
    // After the mounts, because the driver may look at storage that hangs, and has no time limit.
    let source = storage.find(&request.volume_id).await?;
    // For a raw block volume, the kubelet names no mount.
    let is_mounted = published.is_some() || staged.is_some();
    let gone = || {
        Ok(is_mounted.then(|| "the volume is mounted, but no longer attached to this node".into()))
    };
    let source = match source.map(|it| it.kind) {
        None => return gone(),
        Some(SourceKind::Disk(disk)) => match disk.open_if_present()? {
            Some(device) => SourceKind::Disk(device),
            None => return gone(),
        },
        Some(_) if !is_mounted => return Ok(None),
        Some(other) => other.open(timeout)?,
    };
    match (staged, &source) {
        (Some(point), _) => {
            match (StagingState::read(&source, &point.path, false, timeout)?, &source) {
                (StagingState::Unusable(reason), _) => Ok(Some(reason)),
                (StagingState::Working(view), SourceKind::Disk(device)) if !view.is_read_only() => {
                    describe_missing_growth(device, &point, timeout)
                }
                _ => Ok(None),
            }
        }
        // The first read reports an earlier write that has failed.
        (None, SourceKind::Disk(device)) => call_on_disk(device, timeout, |it| {
            it.read(0, IO_BLOCK_SIZE).or_else(|_| it.read(0, IO_BLOCK_SIZE))
        })?
        .map(|_| None),
        (None, _) => Ok(None),
    }
}

/// Returns a message with both sizes if a filesystem is smaller than its disk, and otherwise
/// `None`.
fn describe_missing_growth(
    device: &BlockDevice,
    point: &MountPoint,
    timeout: Duration,
) -> Result<Option<String>, Status> {
    let (mut found, expected) = (call_on_disk(device, timeout, Superblock::read)??, device.size()?);
    if found.is_too_small_for(expected) {
        // XFS writes its new size to the disk late.
        let mounted = call_on_mount(point, timeout, |path| statvfs(path))?.at(&point.path)?;
        found.size = found.size.max(mounted.f_blocks * mounted.f_frsize + found.log_size);
    }
    Ok(found.is_too_small_for(expected).then(|| {
        let advice = "if this persists, the driver's log has the reason";
        format!("{FILESYSTEM_TOO_SMALL}: expected {expected} bytes, got {}; {advice}", found.size)
    }))
}

/// The mounts at the publish path and at the staging path.
fn find_mount_points(
    request: &NodeGetVolumeHealthRequest,
) -> Result<[Option<MountPoint>; 2], Status> {
    let point =
        |path: &str| if path.is_empty() { Ok(None) } else { MountPoint::at(Path::new(path)) };
    Ok([point(&request.volume_publish_path)?, point(&request.staging_target_path)?])
}

/// Builds an entry of the health response, and truncates its message to [`MAX_MESSAGE_BYTES`].
fn health_entry(status: VolumeHealthErrorType, reason: &str, message: &str) -> VolumeHealthEntry {
    let message = message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned();
    VolumeHealthEntry { status: status.into(), reason: reason.to_owned(), message }
}
