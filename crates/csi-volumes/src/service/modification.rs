//! Handles ControllerModifyVolume, and sets the attributes of new volumes.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::{ControllerModifyVolumeRequest, ControllerModifyVolumeResponse};
use tonic::Status;

use super::objects::no_confirmation;
use super::{ControllerService, require_capability};
use crate::parameters::parse;
use crate::{Call, Modification, Volume, Volumes};

/// The unparsed parameters of a VolumeAttributesClass.
type AttributeMap = HashMap<String, String>;

impl<V: Volumes> ControllerService<V> {
    /// Handles ControllerModifyVolume: applies the parameters of a VolumeAttributesClass to a
    /// volume.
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

    /// Calls the driver to apply the parameters of a VolumeAttributesClass to a volume.
    pub(super) async fn set_attributes(
        &self,
        volume: &Volume,
        attributes: &AttributeMap,
        call: &Call,
    ) -> Result<(), Status> {
        let work = require_capability(&self.modification)?.set(volume, attributes, call);
        self.change_and_confirm("modify_volume", &volume.id, call, work, no_confirmation()).await
    }

    /// Fails with INVALID_ARGUMENT if the parameters of a VolumeAttributesClass are invalid, or if
    /// the driver does not support VolumeAttributesClasses. An empty map is always valid.
    pub(super) fn check_attributes(&self, attributes: &AttributeMap) -> Result<(), Status> {
        if attributes.is_empty() {
            return Ok(());
        }
        match &self.modification {
            Some(driver) => driver.check(attributes),
            None => {
                Err(Status::invalid_argument("the driver does not support VolumeAttributesClasses"))
            }
        }
    }
}

/// A version of [`Modification`] that takes unparsed attributes. The service can store it as a
/// trait object without knowing the driver's attribute type.
#[tonic::async_trait]
pub(super) trait DynModification: Send + Sync {
    /// Fails if the parameters of a VolumeAttributesClass cannot be parsed into the driver's type.
    fn check(&self, attributes: &AttributeMap) -> Result<(), Status>;
    /// Parses the attributes, and passes them to the driver's `modify_volume`.
    async fn set(
        &self,
        volume: &Volume,
        attributes: &AttributeMap,
        call: &Call,
    ) -> Result<(), Status>;
}

#[tonic::async_trait]
impl<V: Modification> DynModification for V {
    fn check(&self, attributes: &AttributeMap) -> Result<(), Status> {
        parse::<V::Attributes>(attributes, &[]).map(drop)
    }

    async fn set(
        &self,
        volume: &Volume,
        attributes: &AttributeMap,
        call: &Call,
    ) -> Result<(), Status> {
        self.modify_volume(volume, &parse(attributes, &[])?, call).await
    }
}
