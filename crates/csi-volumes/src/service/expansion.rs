//! Handles ControllerExpandVolume, and grows new volumes that the backend has created smaller than
//! requested.

use csi_identity::proto::csi::v1::{ControllerExpandVolumeRequest, ControllerExpandVolumeResponse};
use csi_identity::{NodeCapability, VolumeExpansion};
use tonic::{Code, Status};

use super::objects::{ConfirmedChange, StorageObject, require_usable};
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
        let is_large_enough = size == volume.size;
        let new_size = if is_large_enough && self.remote.is_some() {
            size
        } else {
            match self.grow(&volume, size, call).await {
                // Many backends refuse a size that is not larger than the current size.
                Err(error) if is_large_enough && error.code() == Code::InvalidArgument => size,
                result => result?,
            }
        };
        let node_expansion_required =
            self.kind.is_disk() && self.node_service_supports(NodeCapability::ExpandVolume);
        Ok(ControllerExpandVolumeResponse {
            capacity_bytes: to_csi_size(new_size),
            node_expansion_required,
        })
    }

    /// Calls the driver to grow a volume to at least `size` bytes, and returns the new size. For
    /// remote storage, such as a cloud, also waits until the storage API shows that size.
    pub(super) async fn grow(
        &self,
        volume: &Volume,
        size: u64,
        call: &Call,
    ) -> Result<u64, Status> {
        let id = &volume.id;
        let mut size_from_lookup = 0;
        let work = require_capability(&self.expansion)?.expand_volume(volume, size, call);
        let confirm = async {
            // A size of 0 means that the size is unknown.
            let is_too_small =
                |volume: &Volume| volume.is_finished && (1..size).contains(&volume.size);
            let found = self
                .wait_until(id, call, "expanded", |found| !found.is_some_and(is_too_small))
                .await?;
            size_from_lookup = require_usable(id, found)?.size;
            Ok(Some(ConfirmedChange { kind: Volume::KIND, effect: ChangeEffect::Expanded(size) }))
        };
        let size_from_driver =
            self.change_and_confirm("expand_volume", id, call, work, confirm).await?;
        let new_size = size_from_driver.max(size_from_lookup);
        if new_size < size {
            let reason = format!("{id} has not grown: expected {size} bytes, got {new_size}");
            return Err(Status::internal(reason));
        }
        Ok(new_size)
    }
}
