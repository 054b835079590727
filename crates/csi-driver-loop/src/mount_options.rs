//! Tries the mount options of a claim, before a PersistentVolume has copied a wrong one.

use std::collections::HashSet;
use std::sync::Arc;

use csi_identity::proto::csi::v1::VolumeCapability;
use csi_identity::proto::csi::v1::volume_capability::AccessType;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_node::try_mount_options;
use parking_lot::Mutex;
use tonic::Status;

use crate::file_system::FileSystem;
use crate::images::Images;

/// The options that have worked, so that only the first claim of a StorageClass waits for a mount.
#[derive(Clone, Default)]
pub(crate) struct TriedOptions(Arc<Mutex<HashSet<Attempt>>>);

type Attempt = (FileSystem, Vec<String>);

impl TriedOptions {
    /// Fails if a new volume would not mount for one of its uses.
    pub(crate) fn check(
        &self,
        volumes: &Images,
        name: &str,
        fs: FileSystem,
        thin: bool,
        uses: &[VolumeCapability],
    ) -> Result<(), Status> {
        for capability in uses {
            let Some(AccessType::Mount(mount)) = &capability.access_type else { continue };
            let mut options = mount.mount_flags.clone();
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
            if capability.access_mode.unwrap_or_default().mode() == Mode::SingleNodeReaderOnly {
                options.push("ro".into());
            }
            let key = (fs, options);
            if !self.0.lock().contains(&key) {
                match volumes.with_sample(name, fs, |image| try_mount_options(image, &key.1)) {
                    Ok(Ok(())) => _ = self.0.lock().insert(key),
                    Ok(Err(error)) => return Err(error),
                    // A copy may need less space than the sample. Staging names a wrong option too.
                    Err(error) => {
                        tracing::warn!(error = error.message(), "mount options not tried");
                    }
                }
            }
        }
        Ok(())
    }
}
