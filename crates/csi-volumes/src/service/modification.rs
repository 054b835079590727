//! ControllerModifyVolume, and the attributes of new volumes.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::{ControllerModifyVolumeRequest, ControllerModifyVolumeResponse};
use tonic::Status;

use super::{ControllerService, implemented};
use crate::parameters::parse;
use crate::{Call, Modification, Volume, Volumes};

type Class = HashMap<String, String>;

impl<V: Volumes> ControllerService<V> {
    pub(super) async fn modify(
        &self,
        request: ControllerModifyVolumeRequest,
    ) -> Result<ControllerModifyVolumeResponse, Status> {
        let (driver, call) = (implemented(&self.modification)?, &Call { secrets: request.secrets });
        let volume = self.volume(&request.volume_id, call).await?;
        driver.set(&volume, &request.mutable_parameters, call).await?;
        Ok(ControllerModifyVolumeResponse {})
    }

    pub(super) fn check_attributes(&self, class: &Class) -> Result<(), Status> {
        match &self.modification {
            _ if class.is_empty() => Ok(()),
            Some(driver) => driver.check(class),
            None => Err(Status::invalid_argument("the driver takes no VolumeAttributesClass")),
        }
    }
}

/// [`Modification`] without the driver's type for attributes.
#[tonic::async_trait]
pub(super) trait Attributes: Send + Sync {
    fn check(&self, class: &Class) -> Result<(), Status>;
    async fn set(&self, volume: &Volume, class: &Class, call: &Call) -> Result<(), Status>;
}

#[tonic::async_trait]
impl<V: Modification> Attributes for V {
    fn check(&self, class: &Class) -> Result<(), Status> {
        parse::<V::Attributes>(class, &[]).map(drop)
    }

    async fn set(&self, volume: &Volume, class: &Class, call: &Call) -> Result<(), Status> {
        self.modify_volume(volume, &parse(class, &[])?, call).await
    }
}
