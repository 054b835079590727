//! The Identity service: GetPluginInfo, GetPluginCapabilities and Probe.

use csi_proto::csi::v1::identity_server::Identity;
use csi_proto::csi::v1::{
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest,
    GetPluginInfoResponse, ProbeRequest, ProbeResponse,
};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::readiness::Assessment;
use crate::{Readiness, ReadinessHandle};

/// The start of the message with which FAILED_PRECONDITION from Probe means that the driver is not
/// ready.
pub(crate) const NOT_READY_PREFIX: &str = "NOT_READY:";

/// The gRPC metadata key that a failed Probe sets if restarting the driver may help. The health
/// server of this crate then fails `/livez`. Other clients ignore the key.
pub(crate) const RESTART_HELPS_KEY: &str = "csi-identity-restart-helps";

/// The gRPC metadata key under which a successful Probe lists the storage problems that leave the
/// driver ready, as UTF-8 text. Third-party clients ignore the key.
pub(crate) const FAULTS_KEY: &str = "csi-identity-faults-bin";

/// The gRPC Identity service. All three calls return stored values, so many clients cause no load
/// on the storage backend.
#[derive(Debug)]
pub(crate) struct IdentityService {
    pub(crate) info: GetPluginInfoResponse,
    pub(crate) capabilities: GetPluginCapabilitiesResponse,
    pub(crate) readiness: ReadinessHandle,
}

#[tonic::async_trait]
impl Identity for IdentityService {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> Result<Response<GetPluginInfoResponse>, Status> {
        Ok(Response::new(self.info.clone()))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> Result<Response<GetPluginCapabilitiesResponse>, Status> {
        Ok(Response::new(self.capabilities.clone()))
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        let Assessment { readiness, restart_helps } = self.readiness.assess();
        // Only a broken driver returns an error, because the upstream sidecars exit after an error.
        // After `ready: false`, they wait.
        if readiness.is_broken()
            && let Some(reason) = readiness.reason()
        {
            let mut status = Status::failed_precondition(format!("{NOT_READY_PREFIX} {reason}"));
            if restart_helps {
                status.metadata_mut().insert(RESTART_HELPS_KEY, MetadataValue::from_static("true"));
            }
            return Err(status);
        }
        let ready = readiness == Readiness::Ready;
        let mut response = Response::new(ProbeResponse { ready: Some(ready) });
        if let Some(faults) = self.readiness.fault_summary() {
            let value = MetadataValue::from_bytes(faults.as_bytes());
            response.metadata_mut().insert_bin(FAULTS_KEY, value);
        }
        Ok(response)
    }
}
