//! Defines the content of an image's metadata file, which is the JSON file next to the image.
//!
//! Other versions of the driver read these files, so the JSON fields must not change.

use std::ops::Not;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::Image;
use crate::filesystem::FsType;

/// The properties of a volume or snapshot that its image file does not show, stored as JSON.
///
/// An operator who has to rewrite a damaged file needs only `{"fs": "ext4"}`.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ImageMetadata {
    /// The filesystem in the image, or `None` for a raw block volume.
    pub(crate) fs: Option<FsType>,
    /// The expected size of the image file in bytes. A shorter file counts as truncated. The
    /// field may be missing or predate an expansion, so the file may be longer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) min_size: Option<u64>,
    /// Whether the volume was created for ReadWriteOncePod.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) single_pod: bool,
    /// The mount options of the volume's StorageClass. The value is `None` for snapshots, and if
    /// the options are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mount_options: Option<Vec<String>>,
    /// Whether the image allocates disk space only when data is written.
    #[serde(default)]
    pub(crate) thin: bool,
    /// The volume or snapshot that this image was copied from.
    #[serde(default)]
    pub(crate) source: Option<ImageSource>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) created: Option<SystemTime>,
    /// A value above 0 marks the image as a reflink, like `shares_blocks`. The driver only reads
    /// and keeps the value.
    #[serde(default)]
    pub(crate) reserved: u64,
    /// Whether the volume was created as a raw block volume, and its user has since formatted it.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) was_raw: bool,
    /// Whether the image was created as a reflink, and so shares disk blocks with its source.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(crate) shares_blocks: bool,
    /// The disk ID in the image's CSI ID, or `None` if the image was created in the default pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) disk: Option<String>,
    /// The name of the first image in the chain of reflink copies that has led to this image, or
    /// `None` if this image is not a reflink copy.
    ///
    /// That first image and all its direct and indirect reflink copies may share disk blocks. The
    /// code calls this group a *family*.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) family: Option<String>,
    /// The PVC or VolumeSnapshot that the image was created for, as `namespace/name`.
    #[serde(default, rename = "claim", skip_serializing_if = "Option::is_none")]
    pub(crate) created_for: Option<String>,
}

/// The CSI ID of the volume or snapshot that an image was copied from.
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

    /// Records that this new image is a reflink of `source`, and so shares disk blocks with it.
    pub(crate) fn mark_as_reflink_of(&mut self, source: &Image) {
        self.shares_blocks = true;
        self.family = Some(source.metadata.family(&source.name).to_owned());
    }

    /// Returns a name that is the same for all images that may share disk blocks through reflinks:
    /// the name of the first image that the others were copied from. `own_name` is the name of this
    /// image.
    pub(crate) fn family<'a>(&'a self, own_name: &'a str) -> &'a str {
        if let Some(family) = &self.family {
            return family;
        }
        match &self.source {
            Some(source) if self.has_unknown_family() => source.name(),
            _ => own_name,
        }
    }

    /// Returns whether the image is a reflink whose metadata does not name the group of images
    /// that share disk blocks.
    pub(crate) fn has_unknown_family(&self) -> bool {
        self.family.is_none() && (self.shares_blocks || self.reserved > 0)
    }
}

impl ImageSource {
    /// Returns the name of the source image, which is the last part of its ID. Unlike the rest of
    /// the ID, the name stays the same when the disk moves to another node.
    pub(crate) fn name(&self) -> &str {
        self.id().rsplit('/').next().unwrap_or_default()
    }

    pub(crate) fn id(&self) -> &str {
        match self {
            Self::Volume(id) | Self::Snapshot(id) => id,
        }
    }
}
