//! Implements the gRPC `Controller` trait by passing each call to its handler.

use std::collections::HashMap;

use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::controller_service_capability::{Rpc, Type};
use csi_identity::proto::csi::v1::*;
use tonic::{Request, Response, Status};

use super::ControllerService;
use crate::{Call, Volumes};

/// Implements `Controller` from a table of gRPC methods and their handlers.
///
/// A row ends with the words `with secrets` if its request has a `secrets` field. The handler then
/// gets the secrets in its [`Call`].
macro_rules! implement_controller {
    ($($method:ident($request:ident) -> $response:ident = $handler:ident $(with $secrets:ident)?;)*) => {
        /// Implements the gRPC `Controller` trait, so that a driver can forward calls to this
        /// service from its own `Controller`. In that setup, the service does not know the topology
        /// of the local node, and shares no locks with the Node service.
        #[tonic::async_trait]
        impl<V: Volumes> Controller for ControllerService<V> {
            async fn controller_get_capabilities(
                &self,
                _: Request<ControllerGetCapabilitiesRequest>,
            ) -> Result<Response<ControllerGetCapabilitiesResponse>, Status> {
                let mut capabilities = Vec::new();
                for capability in self.capabilities() {
                    let rpc = Type::Rpc(Rpc { r#type: capability.into() });
                    capabilities.push(ControllerServiceCapability { r#type: Some(rpc) });
                }
                Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities }))
            }

            async fn get_capacity(
                &self,
                request: Request<GetCapacityRequest>,
            ) -> Result<Response<GetCapacityResponse>, Status> {
                let call = Call::new(request.metadata(), HashMap::new());
                self.handle_get_capacity(request.into_inner(), &call).await
            }

            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let secrets = None $(.or(Some(request.get_ref().$secrets.clone())))?;
                let call = Call::new(request.metadata(), secrets.unwrap_or_default());
                self.$handler(request.into_inner(), &call).await.map(Response::new)
            })*
        }
    };
}

implement_controller! {
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse = handle_create_volume with secrets;
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse = handle_delete_volume with secrets;
    validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse = handle_validate_capabilities with secrets;
    controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse = handle_expand_volume with secrets;
    controller_modify_volume(ControllerModifyVolumeRequest) -> ControllerModifyVolumeResponse = handle_modify_volume with secrets;
    controller_publish_volume(ControllerPublishVolumeRequest) -> ControllerPublishVolumeResponse = handle_publish_volume with secrets;
    controller_unpublish_volume(ControllerUnpublishVolumeRequest) -> ControllerUnpublishVolumeResponse = handle_unpublish_volume with secrets;
    list_volumes(ListVolumesRequest) -> ListVolumesResponse = handle_list_volumes;
    create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse = handle_create_snapshot with secrets;
    delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse = handle_delete_snapshot with secrets;
    get_snapshot(GetSnapshotRequest) -> GetSnapshotResponse = handle_get_snapshot with secrets;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse = handle_list_snapshots with secrets;
}
