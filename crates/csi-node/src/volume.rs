//! A volume as the kubelet asks for it.

use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;

use csi_identity::proto::csi::v1::NodeStageVolumeRequest;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_identity::proto::csi::v1::volume_capability::{AccessType, MountVolume};
use tonic::Status;

use crate::mount_options::Options;

/// The kubelet adds this to the context of a volume that is written in the pod. It stages none of them.
const EPHEMERAL: &str = "csi.storage.k8s.io/ephemeral";

/// A volume that is being staged.
#[non_exhaustive]
pub struct Volume {
    /// The ID that CreateVolume returned.
    pub id: String,
    /// The context that CreateVolume returned.
    pub context: HashMap<String, String>,
    /// The context that ControllerPublishVolume returned.
    pub publish_context: HashMap<String, String>,
    /// The secrets of NodeStageVolume, or of NodePublishVolume if that has to stage it again.
    pub secrets: HashMap<String, String>,
    /// Whether pods get the device, and not a file system.
    pub is_block: bool,
    /// Whether its access mode or mount options let no pod write.
    pub is_read_only: bool,
    pub(crate) staging_path: PathBuf,
    pub(crate) mode: Mode,
    pub(crate) fs_type: String,
    pub(crate) options: Options,
}

impl Volume {
    pub(crate) fn parse(request: NodeStageVolumeRequest) -> Result<Self, Status> {
        let capability = request.volume_capability.unwrap_or_default();
        let (is_block, mount) = match capability.access_type {
            Some(AccessType::Block(_)) => (true, MountVolume::default()),
            Some(AccessType::Mount(mount)) => (false, mount),
            None => return Err(Status::invalid_argument("volume_capability has no access type")),
        };
        if request.staging_target_path.is_empty() {
            // The kubelet marks an inline volume only for drivers with `podInfoOnMount`.
            let reason = match request.volume_context.get(EPHEMERAL).map(String::as_str) {
                Some("true") => "inline volumes are not supported; use a claim",
                _ => {
                    "staging_target_path is missing; the driver needs STAGE_UNSTAGE_VOLUME, and \
                     inline volumes are not supported"
                }
            };
            return Err(Status::failed_precondition(reason));
        }
        if !mount.volume_mount_group.is_empty() {
            let reason = "volume_mount_group is not supported; do not declare VOLUME_MOUNT_GROUP";
            return Err(Status::invalid_argument(reason));
        }
        let mode = capability.access_mode.unwrap_or_default().mode();
        let mut options = Options::parse(&mount.mount_flags)?;
        if matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly) {
            options = options.with("ro");
        }
        Ok(Self {
            id: request.volume_id,
            context: request.volume_context,
            publish_context: request.publish_context,
            secrets: request.secrets,
            is_block,
            is_read_only: options.is_read_only(),
            staging_path: request.staging_target_path.into(),
            mode,
            fs_type: mount.fs_type,
            options,
        })
    }
}

/// Contexts and mount options can have secrets too.
impl fmt::Debug for Volume {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Volume").field("id", &self.id).finish_non_exhaustive()
    }
}
