//! Maps each gRPC call to its handler.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::controller_service_capability::{Rpc, Type};
use csi_identity::proto::csi::v1::*;
use tonic::{Request, Response, Status};

use super::ControllerService;
use crate::{Call, Volumes};

macro_rules! calls {
    ($($method:ident($request:ident) -> $response:ident = $step:ident $(with $secrets:ident)?;)*) => {
        /// For a driver that wraps the service. Used like this, it has no local topology, and shares no
        /// locks with the Node service.
        #[tonic::async_trait]
        impl<V: Volumes> Controller for ControllerService<V> {
            async fn controller_get_capabilities(
                &self,
                _: Request<ControllerGetCapabilitiesRequest>,
            ) -> Result<Response<ControllerGetCapabilitiesResponse>, Status> {
                let types = self.capabilities().into_iter().map(|it| Type::Rpc(Rpc { r#type: it.into() }));
                let capabilities = types.map(|it| ControllerServiceCapability { r#type: Some(it) });
                Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities: capabilities.collect() }))
            }

            async fn get_capacity(
                &self,
                request: Request<GetCapacityRequest>,
            ) -> Result<Response<GetCapacityResponse>, Status> {
                let call = Call::new(request.metadata(), HashMap::new());
                self.space(request.into_inner(), &call).await
            }

            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let secrets = None $(.or(Some(request.get_ref().$secrets.clone())))?;
                let call = Call::new(request.metadata(), secrets.unwrap_or_default());
                self.$step(request.into_inner(), &call).await.map(Response::new)
            })*
        }
    };
}

calls! {
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse = create with secrets;
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse = delete with secrets;
    validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse = validate with secrets;
    controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse = expand with secrets;
    controller_modify_volume(ControllerModifyVolumeRequest) -> ControllerModifyVolumeResponse = modify with secrets;
    controller_publish_volume(ControllerPublishVolumeRequest) -> ControllerPublishVolumeResponse = attach with secrets;
    controller_unpublish_volume(ControllerUnpublishVolumeRequest) -> ControllerUnpublishVolumeResponse = detach with secrets;
    list_volumes(ListVolumesRequest) -> ListVolumesResponse = list;
    create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse = take_snapshot with secrets;
    delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse = remove_snapshot with secrets;
    get_snapshot(GetSnapshotRequest) -> GetSnapshotResponse = show_snapshot with secrets;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse = show_snapshots with secrets;
}
