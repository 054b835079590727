//! Decides whether an image on one node matches what another node has recorded about it. This module
//! does no I/O.
//!
//! A node accepts any disk that is new to it, so only the node that had the disk can recognize an
//! outdated copy. `list` prints what each node knows, and `move-volumes` compares the two.

use serde::{Deserialize, Serialize};

use super::generation::FileIdentity;
use crate::images::{ImageState, SizeAndTime};

/// The change counter that a disk had when it moved from one node to another.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct MovedGeneration {
    pub(crate) disk: String,
    pub(crate) number: u64,
    /// The identity of the counter's file, which differs in a file-by-file copy of the disk.
    pub(crate) file: FileIdentity,
}

/// An image that a node has recorded, but that is in none of the node's usable pools now.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct AbsentImage {
    pub(crate) name: String,
    /// The pool that had the image.
    pub(crate) pool: String,
    /// The ID of the image's disk if that disk is missing, or `None` if only the image is.
    pub(crate) missing_disk: Option<String>,
    /// The last change counter of the missing disk, or `None` if the node has recorded none.
    pub(crate) generation: Option<MovedGeneration>,
    pub(crate) state: ImageState,
}

impl AbsentImage {
    /// Returns why a copy of this image is or may be outdated, or `None` if the copy is current.
    ///
    /// `generation` is the change counter with which the copy's disk has arrived on its node.
    pub(crate) fn outdated_reason(
        &self,
        copy: SizeAndTime,
        generation: Option<&MovedGeneration>,
    ) -> Option<String> {
        if let (Some(expected), Some(found)) = (&self.generation, generation)
            && expected.disk == found.disk
            && found.number < expected.number
        {
            return Some(format!(
                "is an old copy: expected generation {}, got {}",
                expected.number, found.number
            ));
        }
        // The disk itself is current even if it was unplugged while a pod used the image.
        if self.is_own_disk(generation) {
            return None;
        }
        let reason = match self.state {
            ImageState::Incomplete => return None,
            state if state.is_matched_by(copy) => return None,
            ImageState::Idle(..) => "has another size or modification time than the original",
            _ => "is a copy of an image that was last seen in use",
        };
        Some(format!("{reason}, so it may be outdated or incomplete"))
    }

    /// Returns whether the disk that has arrived with `generation` is this image's disk itself, and
    /// not a file-by-file copy.
    pub(crate) fn is_own_disk(&self, generation: Option<&MovedGeneration>) -> bool {
        let (Some(expected), Some(found)) = (&self.generation, generation) else { return false };
        expected.disk == found.disk && found.file.is_same(expected.file)
    }
}
