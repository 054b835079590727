//! Describes how pods use a volume: its access mode, filesystem and mount options.

use std::fmt;

use csi_identity::proto::csi::v1::volume_capability::access_mode::Mode;

/// A requested use of a volume: its access mode, filesystem and mount options. This is CSI's volume
/// capability, with the defaults filled in.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Access {
    /// The CSI access mode, which says how many nodes may use the volume, and whether they may
    /// write.
    pub mode: Mode,
    /// Whether pods get the raw device instead of a filesystem.
    pub is_block: bool,
    /// The filesystem of a disk, in lower case. `None` for a raw block volume or a directory.
    pub fs_type: Option<String>,
    /// The mount options of the StorageClass. They can contain passwords.
    pub mount_options: Vec<String>,
}

impl Access {
    /// Returns whether the access mode lets several nodes use the volume at once.
    pub fn is_multi_node(&self) -> bool {
        use Mode::*;
        matches!(self.mode, MultiNodeReaderOnly | MultiNodeSingleWriter | MultiNodeMultiWriter)
    }

    /// Returns whether the access mode forbids writing.
    pub fn is_read_only(&self) -> bool {
        matches!(self.mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly)
    }
}

/// Returns the default `Access` for unit tests: one node may write, and the volume is a directory
/// without mount options.
impl Default for Access {
    fn default() -> Self {
        Self {
            mode: Mode::SingleNodeWriter,
            is_block: false,
            fs_type: None,
            mount_options: Vec::new(),
        }
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = formatter.debug_struct("Access");
        fields.field("mode", &self.mode).field("is_block", &self.is_block);
        fields.field("fs_type", &self.fs_type).finish_non_exhaustive()
    }
}
