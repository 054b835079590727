//! ControllerPublishVolume and ControllerUnpublishVolume.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::{
    ControllerPublishVolumeRequest, ControllerPublishVolumeResponse,
    ControllerUnpublishVolumeRequest, ControllerUnpublishVolumeResponse,
};
use tonic::Status;

use super::{ControllerService, implemented};
use crate::{Call, Volumes};

impl<V: Volumes> ControllerService<V> {
    pub(super) async fn attach(
        &self,
        request: ControllerPublishVolumeRequest,
    ) -> Result<ControllerPublishVolumeResponse, Status> {
        let (driver, call) = (implemented(&self.attachment)?, &Call { secrets: request.secrets });
        if request.readonly {
            return Err(Status::invalid_argument("readonly needs the capability PUBLISH_READONLY"));
        }
        let access =
            self.access(&[request.volume_capability.unwrap_or_default()], &HashMap::new())?;
        let (volume, node) = (self.volume(&request.volume_id, call).await?, &request.node_id);
        self.check_access(&access, Some(&volume), call).await?;
        if !access[0].is_multi_node() {
            let nodes = driver.attached_nodes(&volume, call).await?;
            if let Some(other) = nodes.first().filter(|_| !nodes.contains(node)) {
                let reason = format!("{} is still attached to node {other}", volume.id);
                return Err(Status::failed_precondition(reason));
            }
        }
        let publish_context = driver.attach_volume(&volume, node, &access[0], call).await?;
        Ok(ControllerPublishVolumeResponse { publish_context })
    }

    pub(super) async fn detach(
        &self,
        request: ControllerUnpublishVolumeRequest,
    ) -> Result<ControllerUnpublishVolumeResponse, Status> {
        let (driver, call) = (implemented(&self.attachment)?, &Call { secrets: request.secrets });
        // After NOT_FOUND, the VolumeAttachment of a deleted volume would stay.
        if let Some(volume) = self.driver.find_volume(&request.volume_id, call).await? {
            let nodes = match request.node_id {
                all if all.is_empty() => driver.attached_nodes(&volume, call).await?,
                node => vec![node],
            };
            for node in nodes {
                driver.detach_volume(&volume, &node, call).await?;
            }
        }
        Ok(ControllerUnpublishVolumeResponse {})
    }
}
