//! Rejects storage calls while the driver is not ready.

use axum::extract::{Request as HttpRequest, State};
use axum::middleware::Next;
use axum::response::Response as HttpResponse;
use tonic::Status;

use crate::ReadinessHandle;

/// Refuses storage calls while the driver is not ready. Callers repeat them later.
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

/// All storage calls, except calls needed to remove pods, register nodes, and read capabilities and
/// health. After an error, the kubelet would go on showing the last good health.
fn needs_readiness(path: &str) -> bool {
    let call = path.strip_prefix("/csi.v1.").and_then(|path| path.split_once('/'));
    call.is_some_and(|(service, method)| {
        service != "Identity"
            && !method.contains("Unpublish")
            && !method.contains("Unstage")
            && !method.ends_with("GetCapabilities")
            && !method.ends_with("Health")
            && method != "NodeGetInfo"
    })
}
