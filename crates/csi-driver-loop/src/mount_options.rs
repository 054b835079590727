//! Tests the mount options of a new PVC, so that no PV is created with an invalid option.

use std::collections::HashSet;
use std::sync::Arc;

use csi_node::try_mount_options;
use csi_volumes::Access;
use parking_lot::Mutex;
use tonic::Status;

use crate::filesystem::FsType;
use crate::host_mounts::PinnedPath;
use crate::images::ImageDir;
use crate::loop_device::{LoopDevice, LoopSettings};
use crate::space::Reservation;

/// Tests mount options by mounting a small sample filesystem with these options.
#[derive(Clone, Default)]
pub(crate) struct MountOptionTester {
    /// The combinations of filesystem and mount options for which a test mount has succeeded. With
    /// this cache, only the first PVC of a StorageClass waits for a test mount.
    passed: Arc<Mutex<HashSet<MountConfig>>>,
}

/// A filesystem type and the options with which that filesystem is mounted.
#[derive(PartialEq, Eq, Hash)]
struct MountConfig {
    fs_type: FsType,
    options: Vec<String>,
}

impl MountOptionTester {
    /// Tests the mount options in the `capabilities` of a CreateVolume request by mounting a small
    /// temporary filesystem. Fails if the new volume could not be mounted with these options.
    pub(crate) fn check(
        &self,
        volumes: &ImageDir,
        reservation: &mut Reservation,
        name: &str,
        fs_type: FsType,
        thin: bool,
        capabilities: &[Access],
    ) -> Result<(), Status> {
        for access in capabilities {
            let mut options = access.mount_options.clone();
            if options.is_empty() {
                continue;
            }
            let mut single_options = options.iter().flat_map(|list| list.split(','));
            if !thin && single_options.any(|option| option.trim() == "discard") {
                tracing::warn!(
                    volume = name,
                    "the mount option discard only works for thin volumes"
                );
            }
            if access.is_read_only() {
                options.push("ro".into());
            }
            let config = MountConfig { fs_type, options };
            if self.passed.lock().contains(&config) {
                continue;
            }
            match mount_sample(volumes, reservation, name, &config) {
                Ok(Ok(())) => _ = self.passed.lock().insert(config),
                Ok(Err(error)) => return Err(error),
                // The volume is still created, because a clone or restore may need less space than
                // the sample. NodeStageVolume also reports an invalid option.
                Err(error) => {
                    tracing::warn!(error = error.message(), "cannot test the mount options");
                }
            }
        }
        Ok(())
    }
}

/// Tests mount options: reserves disk space, creates a small temporary filesystem, and tries to
/// mount it with the options in `config`.
///
/// The outer result says whether the test could run. The inner result says whether the mount
/// options work.
fn mount_sample(
    volumes: &ImageDir,
    reservation: &mut Reservation,
    name: &str,
    config: &MountConfig,
) -> Result<Result<(), Status>, Status> {
    let fs_type = config.fs_type;
    reservation.raise_to(fs_type.format_overhead(fs_type.min_size()))?;
    volumes.with_sample_filesystem(name, fs_type, |image| mount_image(image, &config.options))
}

/// Tries to mount an image with the given options, through a temporary loop device.
///
/// The outer result says whether the test could run. The inner result says whether the mount
/// options work.
fn mount_image(image: &PinnedPath, options: &[String]) -> Result<Result<(), Status>, Status> {
    // `mount` gets a device and not the image, because `mount` would resolve the path again.
    let settings = LoopSettings { sector_size: 4096, is_read_only: false, is_autoclear: true };
    let (device, device_file) = LoopDevice::attach(image, settings)?;
    let result = try_mount_options(&device.path(), options);
    drop(device_file);
    LoopDevice::release(image)?;
    Ok(result)
}
