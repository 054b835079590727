//! ControllerModifyVolume, and the attributes of new volumes.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::{ControllerModifyVolumeRequest, ControllerModifyVolumeResponse};
use tonic::Status;

use super::objects::no_confirmation;
use super::{ControllerService, require_capability};
use crate::parameters::parse;
use crate::{Call, Modification, Volume, Volumes};

type AttributeMap = HashMap<String, String>;

impl<V: Volumes> ControllerService<V> {
    pub(super) async fn handle_modify_volume(
        &self,
        request: ControllerModifyVolumeRequest,
        call: &Call,
    ) -> Result<ControllerModifyVolumeResponse, Status> {
        require_capability(&self.modification)?;
        let _lock = self.declared.locks.try_lock(&request.volume_id)?;
        let volume = self.find_usable_volume(&request.volume_id, call).await?;
        self.set_attributes(&volume, &request.mutable_parameters, call).await?;
        Ok(ControllerModifyVolumeResponse {})
    }

    pub(super) async fn set_attributes(
        &self,
        volume: &Volume,
        class: &AttributeMap,
        call: &Call,
    ) -> Result<(), Status> {
        let work = require_capability(&self.modification)?.set(volume, class, call);
        self.change_and_confirm("modify_volume", &volume.id, call, work, no_confirmation()).await
    }

    pub(super) fn check_attributes(&self, class: &AttributeMap) -> Result<(), Status> {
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
pub(super) trait DynModification: Send + Sync {
    fn check(&self, class: &AttributeMap) -> Result<(), Status>;
    async fn set(&self, volume: &Volume, class: &AttributeMap, call: &Call) -> Result<(), Status>;
}

#[tonic::async_trait]
impl<V: Modification> DynModification for V {
    fn check(&self, class: &AttributeMap) -> Result<(), Status> {
        parse::<V::Attributes>(class, &[]).map(drop)
    }

    async fn set(&self, volume: &Volume, class: &AttributeMap, call: &Call) -> Result<(), Status> {
        self.modify_volume(volume, &parse(class, &[])?, call).await
    }
}
