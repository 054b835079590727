//! Parses and validates the volume in a NodeStageVolume or NodePublishVolume request.

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};

use csi_identity::proto::csi::v1::NodeStageVolumeRequest;
use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;
use csi_identity::proto::csi::v1::volume_capability::{AccessType, MountVolume};
use tonic::Status;

use crate::mount::options::MountOptions;

/// The context key with which the kubelet marks an inline volume, which is defined in the pod spec.
/// The kubelet does not stage inline volumes.
const EPHEMERAL_KEY: &str = "csi.storage.k8s.io/ephemeral";

/// A volume that the kubelet wants to stage.
///
/// For a unit test, create a value with [`new`](Self::new), or from a `NodeStageVolumeRequest`.
#[derive(Clone)]
#[non_exhaustive]
pub struct NodeVolume {
    /// The ID that CreateVolume returned.
    pub id: String,
    /// The volume context that CreateVolume returned.
    pub context: HashMap<String, String>,
    /// The publish context that ControllerPublishVolume returned.
    pub publish_context: HashMap<String, String>,
    /// The secrets of NodeStageVolume. If NodePublishVolume stages the volume again, these are the
    /// secrets of NodePublishVolume.
    pub secrets: HashMap<String, String>,
    /// Whether pods get the raw device instead of a filesystem.
    pub is_block: bool,
    /// Whether the access mode or the mount options forbid writing.
    pub is_read_only: bool,
    pub(crate) staging_path: PathBuf,
    pub(crate) mode: Mode,
    /// The filesystem type that the request names, or an empty string.
    pub(crate) fs_type: String,
    /// The filesystem type for formatting the disk if `fs_type` is empty. An empty string means
    /// ext4.
    pub(crate) default_fs_type: String,
    /// The mount options of the request, followed by `ro` if the access mode is read-only.
    pub(crate) options: MountOptions,
}

impl NodeVolume {
    /// Creates a volume with a filesystem that one node writes to. Set the public fields as needed.
    pub fn new(id: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            context: HashMap::new(),
            publish_context: HashMap::new(),
            secrets: HashMap::new(),
            is_block: false,
            is_read_only: false,
            staging_path: PathBuf::new(),
            mode: Mode::SingleNodeWriter,
            fs_type: String::new(),
            default_fs_type: String::new(),
            options: MountOptions::default(),
        }
    }

    /// Returns the `fsType` of the PV, if it has one.
    pub fn fs_type(&self) -> Option<&str> {
        if self.fs_type.is_empty() { None } else { Some(&self.fs_type) }
    }

    /// Returns the access mode.
    pub fn access_mode(&self) -> Mode {
        self.mode
    }

    /// Returns the mount options, one in each entry. They can contain passwords.
    pub fn mount_options(&self) -> Vec<&str> {
        self.options.iter().map(|option| option.text()).collect()
    }

    /// Returns the path at which the service mounts the volume.
    pub fn staging_path(&self) -> &Path {
        &self.staging_path
    }

    /// Validates a NodeStageVolume request, and converts it to a volume.
    pub(crate) fn parse(request: NodeStageVolumeRequest) -> Result<Self, Status> {
        let capability = request.volume_capability.unwrap_or_default();
        let (is_block, mount) = match capability.access_type {
            Some(AccessType::Block(_)) => (true, MountVolume::default()),
            Some(AccessType::Mount(mount)) => (false, mount),
            None => return Err(Status::invalid_argument("volume_capability has no access type")),
        };
        if request.staging_target_path.is_empty() {
            // The kubelet marks an inline volume only for drivers with `podInfoOnMount`.
            let reason = match request.volume_context.get(EPHEMERAL_KEY).map(String::as_str) {
                Some("true") => "inline volumes are not supported; use a PVC",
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
        let mut options = MountOptions::parse(&mount.mount_flags)?;
        if is_reader_only(mode) {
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
            default_fs_type: String::new(),
            options,
        })
    }
}

impl TryFrom<NodeStageVolumeRequest> for NodeVolume {
    type Error = Status;

    fn try_from(request: NodeStageVolumeRequest) -> Result<Self, Status> {
        Self::parse(request)
    }
}

/// Prints only the volume ID in `Debug` output, because not only the secrets, but also the contexts
/// and the mount options can contain passwords.
impl fmt::Debug for NodeVolume {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("NodeVolume").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Returns whether an access mode forbids writing.
pub(crate) fn is_reader_only(mode: Mode) -> bool {
    matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly)
}
