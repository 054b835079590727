//! Rejects storage calls while the driver is not ready.

use axum::extract::{Request as HttpRequest, State};
use axum::middleware::Next;
use axum::response::Response as HttpResponse;
use tonic::Status;

use crate::ReadinessHandle;

/// A middleware that rejects storage calls with UNAVAILABLE while the driver is not ready.
/// Kubernetes retries these calls later.
pub(crate) async fn reject_while_not_ready(
    State(readiness): State<ReadinessHandle>,
    request: HttpRequest,
    next: Next,
) -> HttpResponse {
    if needs_readiness(request.uri().path())
        && let Some(reason) = readiness.get().reason()
    {
        return Status::unavailable(format!("driver is not ready: {reason}")).into_http();
    }
    next.run(request).await
}

/// Returns whether the gRPC method at `path` is rejected while the driver is not ready.
///
/// All storage calls are rejected, except for unpublish and unstage calls, NodeGetInfo, and calls
/// that read capabilities or health. If a health call failed, the kubelet would keep showing the
/// last good health.
fn needs_readiness(path: &str) -> bool {
    let Some(csi_call) = path.strip_prefix("/csi.v1.") else { return false };
    let Some((service, method)) = csi_call.split_once('/') else { return false };
    let is_always_allowed = service == "Identity"
        || method.contains("Unpublish")
        || method.contains("Unstage")
        || method.ends_with("GetCapabilities")
        || method.ends_with("Health")
        || method == "NodeGetInfo";
    !is_always_allowed
}
