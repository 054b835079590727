//! ControllerModifyVolume, and the attributes of new volumes.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::{ControllerModifyVolumeRequest, ControllerModifyVolumeResponse};
use tonic::Status;

use super::objects::no_confirmation;
use super::{ControllerService, implemented};
use crate::parameters::parse;
use crate::{Call, Modification, Volume, Volumes};

type Class = HashMap<String, String>;

impl<V: Volumes> ControllerService<V> {
    pub(super) async fn modify(
        &self,
        request: ControllerModifyVolumeRequest,
        call: &Call,
    ) -> Result<ControllerModifyVolumeResponse, Status> {
        implemented(&self.modification)?;
        let _lock = self.declared.locks.try_lock(&request.volume_id)?;
        let volume = self.volume(&request.volume_id, call).await?;
        self.set_attributes(&volume, &request.mutable_parameters, call).await?;
        Ok(ControllerModifyVolumeResponse {})
    }

    pub(super) async fn set_attributes(
        &self,
        volume: &Volume,
        class: &Class,
        call: &Call,
    ) -> Result<(), Status> {
        let work = implemented(&self.modification)?.set(volume, class, call);
        self.change("modify_volume", &volume.id, call, work, no_confirmation()).await
    }

    pub(super) fn check_attributes(&self, class: &Class) -> Result<(), Status> {
        match &self.modification {
            _ if class.is_empty() => Ok(()),
            Some(driver) => driver.check(class),
            None => {
                Err(Status::invalid_argument("the driver does not support VolumeAttributesClasses"))
            }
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
