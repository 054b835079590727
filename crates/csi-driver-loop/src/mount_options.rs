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

/// The options that have worked, so that only the first PVC of a StorageClass waits for a mount.
#[derive(Clone, Default)]
pub(crate) struct MountOptionTester(Arc<Mutex<HashSet<Attempt>>>);

type Attempt = (FsType, Vec<String>);

impl MountOptionTester {
    /// Fails if a new volume could not be mounted with the options of one of its capabilities.
    pub(crate) fn check(
        &self,
        volumes: &ImageDir,
        reservation: &mut Reservation,
        name: &str,
        fs: FsType,
        thin: bool,
        uses: &[Access],
    ) -> Result<(), Status> {
        for access in uses {
            let mut options = access.mount_options.clone();
            if options.is_empty() {
                continue;
            }
            let mut each = options.iter().flat_map(|options| options.split(','));
            if !thin && each.any(|option| option.trim() == "discard") {
                tracing::warn!(
                    volume = name,
                    "the mount option discard only works for thin volumes"
                );
            }
            if access.is_read_only() {
                options.push("ro".into());
            }
            let key = (fs, options);
            if !self.0.lock().contains(&key) {
                let sample = || volumes.with_sample(name, fs, |image| try_on(image, &key.1));
                match reservation.raise_to(fs.overhead(fs.min_size())).and_then(|()| sample()) {
                    Ok(Ok(())) => _ = self.0.lock().insert(key),
                    Ok(Err(error)) => return Err(error),
                    // A copy may need less space than the sample. Staging names a wrong option too.
                    Err(error) => {
                        tracing::warn!(error = error.message(), "cannot test the mount options");
                    }
                }
            }
        }
        Ok(())
    }
}

/// The inner result says whether the options work. `mount` would resolve the image path again, so it
/// gets a device.
fn try_on(image: &PinnedPath, options: &[String]) -> Result<Result<(), Status>, Status> {
    let settings = LoopSettings { sector_size: 4096, is_read_only: false, is_autoclear: true };
    let (device, file) = LoopDevice::attach(image, settings)?;
    let result = try_mount_options(&device.path(), options);
    drop(file);
    LoopDevice::release(image).map(|_| result)
}
