//! Which step answers which gRPC call.

use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::controller_service_capability::{Rpc, Type};
use csi_identity::proto::csi::v1::*;
use tonic::{Request, Response, Status};

use super::ControllerService;
use crate::Volumes;

macro_rules! calls {
    ($($method:ident($request:ident) -> $response:ident = $step:ident;)*) => {
        /// For a driver that wraps the service. Used like this, it has no locks and no local topology.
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
                self.space(request.into_inner()).await
            }

            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                self.$step(request.into_inner()).await.map(Response::new)
            })*
        }
    };
}

calls! {
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse = create;
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse = delete;
    validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse = validate;
    controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse = expand;
    controller_modify_volume(ControllerModifyVolumeRequest) -> ControllerModifyVolumeResponse = modify;
    controller_publish_volume(ControllerPublishVolumeRequest) -> ControllerPublishVolumeResponse = attach;
    controller_unpublish_volume(ControllerUnpublishVolumeRequest) -> ControllerUnpublishVolumeResponse = detach;
    list_volumes(ListVolumesRequest) -> ListVolumesResponse = list;
    create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse = take_snapshot;
    delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse = remove_snapshot;
    get_snapshot(GetSnapshotRequest) -> GetSnapshotResponse = show_snapshot;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse = show_snapshots;
}
