//! ControllerExpandVolume.

use csi_identity::proto::csi::v1::{ControllerExpandVolumeRequest, ControllerExpandVolumeResponse};
use csi_identity::{NodeCapability, VolumeExpansion};
use tonic::{Code, Status};

use super::objects::{Object, usable};
use super::recent_effects::Effect;
use super::{ControllerService, implemented};
use crate::volume::bytes;
use crate::{Call, Volume, Volumes};

impl<V: Volumes> ControllerService<V> {
    pub(super) async fn expand(
        &self,
        request: ControllerExpandVolumeRequest,
        call: &Call,
    ) -> Result<ControllerExpandVolumeResponse, Status> {
        implemented(&self.expansion)?;
        let _lock = self.declared.locks.try_lock(&request.volume_id)?;
        let volume = self.volume(&request.volume_id, call).await?;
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
        let has_node_part = self.kind.is_disk() && self.node_may_have(NodeCapability::ExpandVolume);
        Ok(ControllerExpandVolumeResponse {
            capacity_bytes: bytes(grown),
            node_expansion_required: has_node_part,
        })
    }

    /// Returns the new size.
    pub(super) async fn grow(
        &self,
        volume: &Volume,
        size: u64,
        call: &Call,
    ) -> Result<u64, Status> {
        let (id, mut shown) = (&volume.id, 0);
        let work = implemented(&self.expansion)?.expand_volume(volume, size, call);
        let confirm = async {
            // A size of 0 is unknown.
            let is_small = |it: &Volume| it.is_finished && (1..size).contains(&it.size);
            let found =
                self.wait_until(id, call, "expanded", |it| !it.is_some_and(is_small)).await?;
            shown = usable(id, found)?.size;
            Ok(Some((Volume::KIND, Effect::Expanded(size))))
        };
        let grown = self.change("expand_volume", id, call, work, confirm).await?.max(shown);
        if grown < size {
            let reason = format!("{id} has not grown: expected {size} bytes, got {grown}");
            return Err(Status::internal(reason));
        }
        Ok(grown)
    }
}
