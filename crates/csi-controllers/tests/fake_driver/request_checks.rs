//! Rejects the calls that a real driver would reject, before they reach the fake driver.
//!
//! `Plugin::controller_with` has such checks too, but it runs each call on a thread, for which a
//! paused clock does not wait.

use std::collections::HashSet;
use std::sync::Arc;

use csi_identity::ControllerCapability;
use csi_identity::proto::csi::v1::controller_server::Controller;
use csi_identity::proto::csi::v1::controller_service_capability::{Rpc, Type};
use csi_identity::proto::csi::v1::*;
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

/// The Controller capabilities of the fake driver, which a test can change while the driver runs.
pub(crate) struct Capabilities {
    pub(crate) declared: Vec<ControllerCapability>,
    pub(crate) request_count: usize,
}

/// A Controller service that passes only valid calls to `service`.
pub(super) struct CheckedController<S> {
    service: S,
    capabilities: Arc<Mutex<Capabilities>>,
    /// The names and IDs of the volumes and snapshots that a running call changes.
    busy: Arc<Mutex<HashSet<String>>>,
}

impl<S> CheckedController<S> {
    pub(super) fn new(service: S, capabilities: Arc<Mutex<Capabilities>>) -> Self {
        Self { service, capabilities, busy: Arc::default() }
    }

    /// Runs a call that needs `capability` and changes the object `changed`. The call continues if
    /// its caller disconnects.
    async fn run<T: Send + 'static>(
        &self,
        capability: ControllerCapability,
        changed: Option<String>,
        has_required_fields: bool,
        call: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        if !self.capabilities.lock().declared.contains(&capability) {
            return Err(Status::unimplemented(capability.as_str_name()));
        }
        if !has_required_fields || changed.as_deref() == Some("") {
            return Err(Status::invalid_argument("a required field is missing"));
        }
        let Some(changed) = changed else { return call.await };
        if !self.busy.lock().insert(changed.clone()) {
            return Err(Status::aborted(format!("another call changes {changed}")));
        }
        let busy = Arc::clone(&self.busy);
        let task = tokio::spawn(async move {
            let result = call.await;
            busy.lock().remove(&changed);
            result
        });
        task.await.unwrap()
    }
}

/// Implements each listed method with its capability, the field that names the changed object, and
/// the check of its other required fields.
macro_rules! impl_controller {
    ($($method:ident($message:ident: $request:ty) -> $response:ty {
        needs $capability:ident; $(changes $changed:ident;)? $(requires $is_valid:expr;)?
    })*) => {
        #[tonic::async_trait]
        impl<S: Controller + Clone> Controller for CheckedController<S> {
            async fn controller_get_capabilities(
                &self,
                _: Request<ControllerGetCapabilitiesRequest>,
            ) -> Result<Response<ControllerGetCapabilitiesResponse>, Status> {
                let mut state = self.capabilities.lock();
                state.request_count += 1;
                let capabilities = state.declared.iter().map(|&capability| {
                    let rpc = Rpc { r#type: capability.into() };
                    ControllerServiceCapability { r#type: Some(Type::Rpc(rpc)) }
                });
                let capabilities = capabilities.collect();
                Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities }))
            }

            $(async fn $method(
                &self,
                request: Request<$request>,
            ) -> Result<Response<$response>, Status> {
                let $message = request.get_ref();
                let changed = None $(.or(Some($message.$changed.clone())))?;
                let is_valid = true $(&& $is_valid)?;
                let service = self.service.clone();
                let call = async move { service.$method(request).await };
                self.run(ControllerCapability::$capability, changed, is_valid, call).await
            })*
        }
    };
}

impl_controller! {
    create_volume(request: CreateVolumeRequest) -> CreateVolumeResponse {
        needs CreateDeleteVolume;
        changes name;
        requires are_complete(&request.volume_capabilities);
    }
    delete_volume(request: DeleteVolumeRequest) -> DeleteVolumeResponse {
        needs CreateDeleteVolume;
        changes volume_id;
    }
    controller_publish_volume(request: ControllerPublishVolumeRequest) -> ControllerPublishVolumeResponse {
        needs PublishUnpublishVolume;
        changes volume_id;
        requires !request.node_id.is_empty() && are_complete(request.volume_capability.as_slice());
    }
    controller_unpublish_volume(request: ControllerUnpublishVolumeRequest) -> ControllerUnpublishVolumeResponse {
        needs PublishUnpublishVolume;
        changes volume_id;
    }
    controller_expand_volume(request: ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse {
        needs ExpandVolume;
        changes volume_id;
        requires request.capacity_range.is_some();
    }
    controller_modify_volume(request: ControllerModifyVolumeRequest) -> ControllerModifyVolumeResponse {
        needs ModifyVolume;
        changes volume_id;
    }
    create_snapshot(request: CreateSnapshotRequest) -> CreateSnapshotResponse {
        needs CreateDeleteSnapshot;
        changes name;
        requires !request.source_volume_id.is_empty();
    }
    delete_snapshot(request: DeleteSnapshotRequest) -> DeleteSnapshotResponse {
        needs CreateDeleteSnapshot;
        changes snapshot_id;
    }
    list_volumes(_request: ListVolumesRequest) -> ListVolumesResponse {
        needs ListVolumes;
    }
    list_snapshots(_request: ListSnapshotsRequest) -> ListSnapshotsResponse {
        needs ListSnapshots;
    }
    get_capacity(_request: GetCapacityRequest) -> GetCapacityResponse {
        needs GetCapacity;
    }
}

/// Returns whether there is a volume capability, and each has an access type and an access mode.
fn are_complete(capabilities: &[VolumeCapability]) -> bool {
    let is_complete = |capability: &VolumeCapability| {
        capability.access_type.is_some() && capability.access_mode.unwrap_or_default().mode != 0
    };
    !capabilities.is_empty() && capabilities.iter().all(is_complete)
}
