//! Wraps a driver's Controller or Node service with capability checks, request validation, volume
//! locks, and logs without secrets.
//!
//! Each call passes these steps:
//!
//! 1. If the driver has not declared the call's capability, the call returns UNIMPLEMENTED.
//! 2. If a required field is missing, the call returns INVALID_ARGUMENT.
//! 3. The call locks the volumes that it changes or copies, or returns ABORTED.
//! 4. The driver's method runs on a new thread, where the method may block.
//!
//! The thread owns the locks. A volume therefore stays locked until the driver's method returns,
//! even if the caller has timed out or disconnected.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use csi_proto::csi::v1::controller_server::Controller;
pub use csi_proto::csi::v1::controller_service_capability::rpc::Type as ControllerCapability;
use csi_proto::csi::v1::node_server::Node;
pub use csi_proto::csi::v1::node_service_capability::rpc::Type as NodeCapability;
use csi_proto::csi::v1::*;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

use super::request_checks::{RequestField, check_required_fields};
use crate::code_name;
use crate::storage::locks::{Lock, Locks};
use crate::text::one_line;

/// The gRPC metadata key under which a GetCapacity response explains, as UTF-8 text, why the
/// StorageClass cannot have volumes in the requested topology. The provisioner of `csi-controllers`
/// shows the text on a PVC that fits on no node.
#[doc(hidden)]
pub const NO_CAPACITY: &str = "csi-identity-no-capacity-bin";

/// How long a storage call may run before it returns DEADLINE_EXCEEDED. Kubernetes does not wait
/// longer either, and retries the call.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// How long NodePublishVolume and NodeUnpublishVolume wait for the volume's lock. The kubelet makes
/// these calls for all pods of a volume at once, and would double its backoff after each ABORTED.
const PUBLISH_LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// A wrapper around a driver's Controller or Node service `S`. The wrapper checks capabilities and
/// requests, locks volumes, and runs each method on its own thread.
pub(crate) struct ManagedService<S, C> {
    service: Arc<S>,
    /// The Controller or Node capabilities that the driver has declared.
    capabilities: Vec<C>,
    /// The driver's volume locks, or `None` if the wrapped service takes the locks itself.
    locks: Option<Locks>,
}

impl<S, C> ManagedService<S, C> {
    /// Wraps a service. Services that work on the same volumes must get the same `locks`.
    pub(crate) fn new(
        service: S,
        capabilities: impl IntoIterator<Item = C>,
        locks: Option<&Locks>,
    ) -> Self {
        let capabilities = capabilities.into_iter().collect();
        Self { service: Arc::new(service), capabilities, locks: locks.cloned() }
    }

    /// Takes the exclusive lock on the volume or snapshot that a call changes, and a shared lock on
    /// the source that the call copies. Waits up to `max_wait` for the exclusive lock, but does not
    /// wait for the shared lock.
    async fn lock_volumes(
        &self,
        changed_id: Option<&str>,
        source_id: Option<&str>,
        max_wait: Duration,
    ) -> Result<Vec<Lock>, Status> {
        let Some(locks) = &self.locks else { return Ok(Vec::new()) };
        let Some(changed_id) = changed_id else { return Ok(Vec::new()) };
        let mut held_locks = vec![locks.lock(changed_id, max_wait).await?];
        // A snapshot may have the same name as its source volume, and locks are not reentrant.
        if let Some(source_id) = source_id
            && source_id != changed_id
        {
            held_locks.push(locks.share(source_id, Duration::ZERO).await?);
        }
        Ok(held_locks)
    }
}

/// Implements the gRPC trait of the Controller or Node service for [`ManagedService`].
///
/// The header names the trait, its capability type, and the method and messages that report the
/// capabilities. Each other method has a block with these optional clauses:
///
/// | clause | meaning |
/// |---|---|
/// | `needs` | the capability that the driver must have declared |
/// | `requires` | the fields that must be set in the request |
/// | `changes` | the field that names the volume or snapshot to lock exclusively |
/// | `copies` | the field that names the source, which gets a shared lock |
/// | `waits` | how long the call waits for the exclusive lock; by default it does not wait |
/// | `default` | the response if the driver's method returns UNIMPLEMENTED |
macro_rules! impl_managed_service {
    (
        $service:ident, $capability:ident, $capabilities:ident($message:ident, $module:ident),
        $capabilities_request:ident -> $capabilities_response:ident;
        $($method:ident($request:ident) -> $response:ident {
            $(needs $needs:ident;)?
            $(requires $($required:ident),+;)?
            $(changes $changed:ident;)?
            $(copies $copied:ident;)?
            $(waits $wait:ident;)?
            $(default $default:expr;)?
        })*
    ) => {
        // Without this lint, a new RPC would get the trait's default, and never reach the driver.
        #[deny(clippy::missing_trait_methods)]
        #[tonic::async_trait]
        impl<S: $service> $service for ManagedService<S, $capability> {
            async fn $capabilities(
                &self,
                _: Request<$capabilities_request>,
            ) -> Result<Response<$capabilities_response>, Status> {
                let capabilities = self.capabilities.iter().map(|&capability| $message {
                    r#type: Some($module::Type::Rpc($module::Rpc { r#type: capability.into() })),
                });
                Ok(Response::new($capabilities_response { capabilities: capabilities.collect() }))
            }

            $(async fn $method(
                &self,
                request: Request<$request>,
            ) -> Result<Response<$response>, Status> {
                let name = stringify!($request).trim_end_matches("Request");
                $(if !self.capabilities.contains(&$capability::$needs) {
                    let capability = $capability::$needs.as_str_name();
                    let reason = format!("{name} needs the capability {capability}");
                    return Err(Status::unimplemented(reason));
                })?
                tracing::debug!(call = name, request = ?request.get_ref(), "call started");

                // Each of these values is empty, `None` or zero if its clause is absent.
                let required_fields: &[(&str, &dyn RequestField)] =
                    &[$($((stringify!($required), &request.get_ref().$required)),+)?];
                let changed_id = None::<&str> $(.or(request.get_ref().$changed.lock_key()))?;
                let source_id = None::<&str> $(.or(request.get_ref().$copied.lock_key()))?;
                let max_wait = Duration::ZERO $(.max($wait))?;

                let volumes = Vec::from_iter(changed_id.into_iter().chain(source_id)).join(" ");
                let start = Instant::now();
                let lock_result = match check_required_fields(required_fields) {
                    Ok(()) => self.lock_volumes(changed_id, source_id, max_wait).await,
                    Err(status) => Err(status),
                };
                let held_locks = lock_result
                    .inspect_err(|status| log_call(name, "", start.elapsed(), Some(status)))?;

                let service = Arc::clone(&self.service);
                let method = async move || service.$method(request).await;
                let result = run_on_thread(name, volumes, held_locks, method).await;
                $(if result.as_ref().is_err_and(|status| status.code() == Code::Unimplemented) {
                    return Ok(Response::new($default));
                })?
                result
            })*
        }
    };
}

impl_managed_service! {
    Controller, ControllerCapability,
    controller_get_capabilities(ControllerServiceCapability, controller_service_capability),
    ControllerGetCapabilitiesRequest -> ControllerGetCapabilitiesResponse;

    create_volume(CreateVolumeRequest) -> CreateVolumeResponse {
        needs CreateDeleteVolume;
        requires name, volume_capabilities;
        changes name;
        copies volume_content_source;
    }
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse {
        needs CreateDeleteVolume;
        requires volume_id;
        changes volume_id;
    }
    controller_publish_volume(ControllerPublishVolumeRequest) -> ControllerPublishVolumeResponse {
        needs PublishUnpublishVolume;
        requires volume_id, node_id, volume_capability;
        changes volume_id;
    }
    controller_unpublish_volume(ControllerUnpublishVolumeRequest) -> ControllerUnpublishVolumeResponse {
        needs PublishUnpublishVolume;
        requires volume_id;
        changes volume_id;
    }
    validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse {
        requires volume_id, volume_capabilities;
        // CSI requires every Controller service to implement this call.
        default ValidateVolumeCapabilitiesResponse {
            confirmed: None,
            message: "this driver does not check capabilities".to_owned(),
        };
    }
    list_volumes(ListVolumesRequest) -> ListVolumesResponse {
        needs ListVolumes;
    }
    get_capacity(GetCapacityRequest) -> GetCapacityResponse {
        needs GetCapacity;
    }
    create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse {
        needs CreateDeleteSnapshot;
        requires name, source_volume_id;
        changes name;
        copies source_volume_id;
    }
    delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse {
        needs CreateDeleteSnapshot;
        requires snapshot_id;
        changes snapshot_id;
    }
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse {
        needs ListSnapshots;
    }
    get_snapshot(GetSnapshotRequest) -> GetSnapshotResponse {
        needs GetSnapshot;
        requires snapshot_id;
    }
    controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse {
        needs ExpandVolume;
        requires volume_id, capacity_range;
        changes volume_id;
    }
    controller_get_volume(ControllerGetVolumeRequest) -> ControllerGetVolumeResponse {
        needs GetVolume;
        requires volume_id;
    }
    controller_modify_volume(ControllerModifyVolumeRequest) -> ControllerModifyVolumeResponse {
        needs ModifyVolume;
        requires volume_id;
        changes volume_id;
    }
    controller_get_volume_health(ControllerGetVolumeHealthRequest) -> ControllerGetVolumeHealthResponse {
        needs GetVolumeHealth;
        requires volume_id;
    }
    controller_list_volume_health(ControllerListVolumeHealthRequest) -> ControllerListVolumeHealthResponse {
        needs ListVolumeHealth;
    }
    controller_get_node_info(ControllerGetNodeInfoRequest) -> ControllerGetNodeInfoResponse {
        needs GetNodeInfo;
        requires node_id;
    }
}

impl_managed_service! {
    Node, NodeCapability,
    node_get_capabilities(NodeServiceCapability, node_service_capability),
    NodeGetCapabilitiesRequest -> NodeGetCapabilitiesResponse;

    node_stage_volume(NodeStageVolumeRequest) -> NodeStageVolumeResponse {
        needs StageUnstageVolume;
        requires volume_id, staging_target_path, volume_capability;
        changes volume_id;
    }
    node_unstage_volume(NodeUnstageVolumeRequest) -> NodeUnstageVolumeResponse {
        needs StageUnstageVolume;
        requires volume_id, staging_target_path;
        changes volume_id;
    }
    node_publish_volume(NodePublishVolumeRequest) -> NodePublishVolumeResponse {
        requires volume_id, target_path, volume_capability;
        changes volume_id;
        waits PUBLISH_LOCK_TIMEOUT;
    }
    node_unpublish_volume(NodeUnpublishVolumeRequest) -> NodeUnpublishVolumeResponse {
        requires volume_id, target_path;
        changes volume_id;
        waits PUBLISH_LOCK_TIMEOUT;
    }
    node_expand_volume(NodeExpandVolumeRequest) -> NodeExpandVolumeResponse {
        needs ExpandVolume;
        requires volume_id, volume_path;
        changes volume_id;
    }
    node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse {
        needs GetVolumeStats;
        requires volume_id, volume_path;
    }
    node_get_volume_health(NodeGetVolumeHealthRequest) -> NodeGetVolumeHealthResponse {
        needs GetVolumeHealth;
        requires volume_id;
    }
    node_get_storage_health(NodeGetStorageHealthRequest) -> NodeGetStorageHealthResponse {
        needs GetStorageHealth;
    }
    node_get_info(NodeGetInfoRequest) -> NodeGetInfoResponse {}
}

/// Runs a driver's method on a new thread, where the method may block, and logs the result.
///
/// After [`CALL_TIMEOUT`], the caller gets DEADLINE_EXCEEDED, but the thread keeps `held_locks`
/// until the method returns. The thread is not from tokio's blocking pool, because tokio waits for
/// that pool at shutdown, and a hanging mount never returns.
async fn run_on_thread<T: Send + 'static, F: Future<Output = Result<Response<T>, Status>>>(
    name: &'static str,
    volumes: String,
    held_locks: Vec<Lock>,
    method: impl FnOnce() -> F + Send + 'static,
) -> Result<Response<T>, Status> {
    let runtime = Handle::current();
    let (sender, receiver) = oneshot::channel();
    let start = Instant::now();
    let spawn_result = thread::Builder::new().name(name.to_owned()).spawn(move || {
        let result = runtime.block_on(method());
        log_call(name, &volumes, start.elapsed(), result.as_ref().err());
        // Unlock before responding, so that the caller's next call finds the volume unlocked.
        drop(held_locks);
        // Sending fails if the caller has timed out or disconnected.
        let _ = sender.send(result);
    });
    // The errors below use UNAVAILABLE and DEADLINE_EXCEEDED, so that Kubernetes retries the call.
    // For most other codes, Kubernetes assumes that nothing has happened and cleans nothing up.
    spawn_result.map_err(|error| Status::unavailable(format!("cannot run {name}: {error}")))?;
    match timeout(CALL_TIMEOUT, receiver).await {
        Ok(Ok(result)) => result,
        Ok(Err(_sender_dropped)) => Err(Status::unavailable(format!("{name} panicked"))),
        Err(_elapsed) => {
            let timeout = humantime::format_duration(CALL_TIMEOUT);
            Err(Status::deadline_exceeded(format!("{name} is still running after {timeout}")))
        }
    }
}

/// Logs the result of a storage call. A successful call that changes no volume is logged only at
/// debug level, because read-only calls are frequent.
fn log_call(call: &str, volumes: &str, took: Duration, error: Option<&Status>) {
    match error {
        // UNIMPLEMENTED is no reason for a warning, because drivers may omit optional methods.
        Some(error) if error.code() != Code::Unimplemented => {
            let code = code_name(error.code());
            let error = one_line(error.message());
            tracing::warn!(call, volumes, ?took, code, error, "call failed");
        }
        None if !volumes.is_empty() => {
            tracing::info!(call, volumes, ?took, code = "OK", "call finished");
        }
        _ => tracing::debug!(call, ?took, "call finished"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn storage_rpc_that_hangs_in_the_driver_returns_deadline_exceeded_and_keeps_its_volume_locked()
     {
        let locks = Locks::default();
        let lock = async || locks.lock("volume-1", Duration::ZERO).await;
        let (release, wait_for_release) = mpsc::channel::<()>();
        let (end_guard, method_ended) = oneshot::channel::<()>();
        // The test's clock is paused, so the timeout expires immediately.
        let result = run_on_thread(
            "NodeStageVolume",
            String::new(),
            vec![lock().await.unwrap()],
            async move || {
                let _end_guard = end_guard;
                let _ = wait_for_release.recv();
                Ok(Response::new(()))
            },
        );
        let error = result.await.unwrap_err();
        assert_eq!(
            (error.code(), error.message()),
            (Code::DeadlineExceeded, "NodeStageVolume is still running after 2m")
        );
        assert_eq!(lock().await.err().unwrap().code(), Code::Aborted);

        drop(release);
        let _ = method_ended.await;
        while lock().await.is_err() {
            thread::yield_now();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_volume_lock_returns_aborted_only_after_the_publish_lock_timeout() {
        let locks = Locks::default();
        let hold_lock_for = async |seconds| {
            let _lock = locks
                .lock("volume-1", PUBLISH_LOCK_TIMEOUT)
                .await
                .map_err(|status| status.code())?;
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            Ok(())
        };
        let results = tokio::join!(biased; hold_lock_for(5), hold_lock_for(5), hold_lock_for(60), hold_lock_for(1));
        assert_eq!(results, (Ok(()), Ok(()), Ok(()), Err(Code::Aborted)));
    }
}
