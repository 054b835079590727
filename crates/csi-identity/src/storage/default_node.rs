//! Default implementations of NodeGetInfo, NodeGetCapabilities and NodeGetStorageHealth.

use std::sync::Arc;

use csi_proto::csi::v1::node_get_storage_health_response::StorageBackendHealth;
use csi_proto::csi::v1::node_server::Node;
use csi_proto::csi::v1::node_service_capability::{Rpc, Type};
use csi_proto::csi::v1::*;
use tonic::{Code, Request, Response, Status};

use crate::text::one_line;
use crate::{Fault, NodeCapability, ReadinessHandle};

/// The maximum number of entries in a NodeGetStorageHealth response. The API server rejects a
/// CSINode with more entries.
const MAX_HEALTH_ENTRIES: usize = 16;

/// The length to which the reason of a storage health entry is truncated. The API server rejects a
/// CSINode whose reasons are too long.
const MAX_REASON_LEN: usize = 200;

/// The Node capability that tells the kubelet to call NodeGetStorageHealth.
const STORAGE_HEALTH_CAPABILITY: NodeServiceCapability = NodeServiceCapability {
    r#type: Some(Type::Rpc(Rpc { r#type: NodeCapability::GetStorageHealth as i32 })),
};

/// A Node service that calls the driver's Node service first, and provides defaults for the calls
/// that the driver does not implement. A driver without a Node service needs the defaults too,
/// because the kubelet cannot register a driver without NodeGetInfo.
pub(crate) struct NodeWithDefaults {
    /// The driver's own Node service, if the driver has a Node service.
    pub(crate) driver: Option<Arc<dyn Node>>,
    /// The default response to NodeGetInfo.
    pub(crate) info: NodeGetInfoResponse,
    /// The driver's readiness, from which the built-in NodeGetStorageHealth builds its response, or
    /// `None` if the driver has turned off that built-in call.
    pub(crate) readiness: Option<ReadinessHandle>,
}

impl NodeWithDefaults {
    /// The gRPC paths that are routed to this service instead of directly to the driver's Node
    /// service.
    pub(crate) const PATHS: [&str; 3] = [
        "/csi.v1.Node/NodeGetInfo",
        "/csi.v1.Node/NodeGetCapabilities",
        "/csi.v1.Node/NodeGetStorageHealth",
    ];
}

#[tonic::async_trait]
impl Node for NodeWithDefaults {
    async fn node_get_info(
        &self,
        request: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        if let Some(driver) = &self.driver {
            match driver.node_get_info(request).await {
                Err(status) if status.code() == Code::Unimplemented => {}
                result => return result,
            }
        }
        if self.info.node_id.is_empty() {
            return Err(Status::failed_precondition("the node ID is not known; set --node-id"));
        }
        Ok(Response::new(self.info.clone()))
    }

    async fn node_get_capabilities(
        &self,
        request: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        let Some(driver) = &self.driver else { return Ok(Response::new(Default::default())) };
        let mut response = driver.node_get_capabilities(request).await?;
        let capabilities = &mut response.get_mut().capabilities;
        if self.readiness.is_some() && !capabilities.contains(&STORAGE_HEALTH_CAPABILITY) {
            capabilities.push(STORAGE_HEALTH_CAPABILITY);
        }
        Ok(response)
    }

    async fn node_get_storage_health(
        &self,
        request: Request<NodeGetStorageHealthRequest>,
    ) -> Result<Response<NodeGetStorageHealthResponse>, Status> {
        let Some(driver) = &self.driver else { return Err(Status::unimplemented("")) };
        let result = driver.node_get_storage_health(request).await;
        let is_unimplemented =
            result.as_ref().is_err_and(|status| status.code() == Code::Unimplemented);
        if is_unimplemented && let Some(readiness) = &self.readiness {
            let backend_health = health_entries(readiness.faulty_parts());
            return Ok(Response::new(NodeGetStorageHealthResponse { backend_health }));
        }
        result
    }
}

/// Converts the name and the problem of each unhealthy component of a driver into the entries of a
/// NodeGetStorageHealth response. Each entry gets a different reason, because Kubernetes identifies
/// an entry by its status and reason.
fn health_entries(parts: Vec<(String, Fault)>) -> Vec<StorageBackendHealth> {
    let mut entries = Vec::<StorageBackendHealth>::new();
    for (part, fault) in parts.into_iter().take(MAX_HEALTH_ENTRIES) {
        let status = match fault {
            Fault::Degraded(_) => StorageHealthErrorType::StorageDegraded,
            Fault::Unreachable(_) => StorageHealthErrorType::StorageUnreachable,
        };
        let mut reason = reason_from_part_name(&part);
        if entries.iter().any(|entry| entry.reason == reason) {
            reason = format!("{reason}_{}", entries.len());
        }
        let message = one_line(&format!("{part}: {}", fault.reason()));
        entries.push(StorageBackendHealth {
            status: status.into(),
            reason,
            message,
            volume_capability: None,
        });
    }
    entries
}

/// Converts the name of a driver's component, such as a background check, into a CamelCase `reason`
/// that Kubernetes accepts in a health entry. For example, `pool fast` becomes `PoolFast`.
fn reason_from_part_name(part: &str) -> String {
    let mut reason = String::new();
    for word in part.split(|character: char| !character.is_ascii_alphanumeric()) {
        if let Some((first_character, rest)) = word.split_at_checked(1) {
            reason.push_str(&first_character.to_ascii_uppercase());
            reason.push_str(rest);
        }
    }
    if !reason.starts_with(|character: char| character.is_ascii_alphabetic()) {
        reason.insert_str(0, "Check");
    }
    reason.truncate(MAX_REASON_LEN);
    reason
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_get_storage_health_entries_have_unique_camel_case_reasons_and_fit_kubernetes_size_limits()
     {
        let parts = ["pool fast-1", "pool fast 1", "10.0.0.1", "阵列"];
        let parts = parts.map(|name| (name.to_owned(), Fault::Degraded("full".into())));
        let reasons =
            Vec::from_iter(health_entries(parts.to_vec()).into_iter().map(|entry| entry.reason));
        assert_eq!(reasons, ["PoolFast1", "PoolFast1_1", "Check10001", "Check"]);

        let long_entries =
            health_entries(vec![("x".repeat(2000), Fault::Degraded("full".into())); 20]);
        assert_eq!(long_entries.len(), 16);
        assert!(
            long_entries
                .iter()
                .all(|entry| entry.reason.len() <= 256 && entry.message.len() <= 1024)
        );
    }
}
