//! Handles ControllerExpandVolume, and grows new volumes that the backend has created too small.

use csi_identity::proto::csi::v1::{ControllerExpandVolumeRequest, ControllerExpandVolumeResponse};
use csi_identity::{NodeCapability, VolumeExpansion};
use tonic::{Code, Status};

use super::objects::{StorageObject, require_usable};
use super::recent_effects::ChangeEffect;
use super::{ControllerService, require_capability};
use crate::volume::to_csi_size;
use crate::{Call, Volume, Volumes};

impl<V: Volumes> ControllerService<V> {
    /// Handles ControllerExpandVolume: grows a volume to the requested size.
    pub(super) async fn handle_expand_volume(
        &self,
        request: ControllerExpandVolumeRequest,
        call: &Call,
    ) -> Result<ControllerExpandVolumeResponse, Status> {
        require_capability(&self.expansion)?;
        let _lock = self.declared.locks.try_lock(&request.volume_id)?;
        let volume = self.find_usable_volume(&request.volume_id, call).await?;
        let size = self.kind.grown_size(volume.size, request.capacity_range.unwrap_or_default())?;
        if size > volume.size && self.declared.expansion == Some(VolumeExpansion::Offline) {
            self.check_detached(&volume, call).await?;
        }
        let is_repeated = size == volume.size;
        let grown = if is_repeated && self.remote.is_some() {
            size
        } else {
            match self.grow(&volume, size, call).await {
                // Many backends refuse a size that is not larger.
                Err(error) if is_repeated && error.code() == Code::InvalidArgument => size,
                grown => grown?,
            }
        };
        let has_node_part =
            self.kind.is_disk() && self.node_service_supports(NodeCapability::ExpandVolume);
        Ok(ControllerExpandVolumeResponse {
            capacity_bytes: to_csi_size(grown),
            node_expansion_required: has_node_part,
        })
    }

    /// Calls the driver to grow a volume to at least `size` bytes, and returns the new size. For
    /// remote storage, it waits until a lookup shows that size.
    pub(super) async fn grow(
        &self,
        volume: &Volume,
        size: u64,
        call: &Call,
    ) -> Result<u64, Status> {
        let (id, mut shown) = (&volume.id, 0);
        let work = require_capability(&self.expansion)?.expand_volume(volume, size, call);
        let confirm = async {
            // A size of 0 is unknown.
            let is_small = |it: &Volume| it.is_finished && (1..size).contains(&it.size);
            let found =
                self.wait_until(id, call, "expanded", |it| !it.is_some_and(is_small)).await?;
            shown = require_usable(id, found)?.size;
            Ok(Some((Volume::KIND, ChangeEffect::Expanded(size))))
        };
        let grown =
            self.change_and_confirm("expand_volume", id, call, work, confirm).await?.max(shown);
        if grown < size {
            let reason = format!("{id} has not grown: expected {size} bytes, got {grown}");
            return Err(Status::internal(reason));
        }
        Ok(grown)
    }
}
