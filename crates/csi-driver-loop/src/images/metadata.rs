//! The metadata file of an image: the JSON file next to it.

use std::ops::Not;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::Image;
use crate::filesystem::FsType;

/// What the image file itself does not say. `{"fs": "ext4"}` is enough when somebody has to write it
/// again.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ImageMetadata {
    /// None for raw block volumes.
    pub(crate) fs: Option<FsType>,
    /// A shorter image file is incomplete. Earlier versions do not write or update this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) min_size: Option<u64>,
    /// Whether the volume was created for ReadWriteOncePod.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) single_pod: bool,
    /// The mount options of the StorageClass. None for snapshots, and for volumes of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mount_options: Option<Vec<String>>,
    /// Takes space only when it is written.
    #[serde(default)]
    pub(crate) thin: bool,
    #[serde(default)]
    pub(crate) source: Option<ImageSource>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) created: Option<SystemTime>,
    /// The bytes that versions before 0.2.0 reserve for shared blocks, also after a rollback.
    #[serde(default)]
    pub(crate) reserved: u64,
    /// Whether it was created as a raw block volume, and has got its file system from its user.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) was_raw: bool,
    /// Whether it was created with the blocks of its source, and not with a copy of them.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) shares_blocks: bool,
    /// The disk that its ID names. None if it was created in the default pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) disk: Option<String>,
    /// The first of the images that have got blocks from each other, if this image is a later member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) family: Option<String>,
    /// The PVC or VolumeSnapshot that it was created for, as `namespace/name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) claim: Option<String>,
}

/// The ID of what an image was copied from.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ImageSource {
    Volume(String),
    Snapshot(String),
}

impl ImageMetadata {
    pub(crate) fn new(fs: Option<FsType>, thin: bool, source: Option<ImageSource>) -> Self {
        Self { fs, thin, source, created: Some(SystemTime::now()), ..Self::default() }
    }

    /// Records that a new image has got the blocks of another image.
    pub(crate) fn share_blocks_of(&mut self, source: &Image) {
        self.shares_blocks = true;
        self.reserved = if source.metadata.thin && self.thin { 0 } else { source.size };
        self.family = Some(source.metadata.family(&source.name).to_owned());
    }

    /// The family of the image with this name.
    pub(crate) fn family<'a>(&'a self, name: &'a str) -> &'a str {
        let source =
            self.source.as_ref().filter(|_| self.has_unknown_family()).map(ImageSource::name);
        self.family.as_deref().or(source).unwrap_or(name)
    }

    /// Whether it has got blocks from another image, and its version has recorded no family.
    pub(crate) fn has_unknown_family(&self) -> bool {
        self.family.is_none() && (self.shares_blocks || self.reserved > 0)
    }
}

impl ImageSource {
    /// The rest of the ID changes when the disk moves to another node.
    pub(crate) fn name(&self) -> &str {
        self.id().rsplit('/').next().unwrap_or_default()
    }

    pub(crate) fn id(&self) -> &str {
        match self {
            Self::Volume(id) | Self::Snapshot(id) => id,
        }
    }
}
