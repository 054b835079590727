//! The Node service: one step for each call.

use std::time::Duration;

use csi_identity::proto::csi::v1::node_server::Node;
use csi_identity::proto::csi::v1::*;
use csi_identity::{Declared, NodeCapability, Plugin, StorageService};
use tonic::{Request, Response, Status};

use crate::calls::expand::expand;
use crate::calls::publish::{Target, publish, unpublish};
use crate::calls::stage::stage;
use crate::calls::stats::stats;
use crate::calls::unstage::unstage;
use crate::calls::volume_health::volume_health;
use crate::mount::caller::Caller;
use crate::storage::Storage;
use crate::tool::TIME_LIMIT;
use crate::volume::Volume;

/// Serves the Node service for a [`Storage`].
///
/// Give it to [`Plugin::with`], which declares its capabilities. It expands volumes if the Controller
/// service does, or after [`Plugin::volume_expansion`]. A driver that implements `Node` itself can call
/// individual steps instead.
///
/// Steps block their thread, and only one at a time may change a volume. `Plugin::with` and
/// [`Plugin::node_with`] take care of both, and answer for a step that is stuck in the kernel.
pub struct NodeService {
    storage: Box<dyn Storage>,
    limit: Duration,
    default_fs_type: String,
}

impl NodeService {
    /// A service for the volumes of this storage.
    pub fn new(storage: impl Storage) -> Self {
        Self { storage: Box::new(storage), limit: TIME_LIMIT, default_fs_type: String::new() }
    }

    /// Sets how long a mount or tool may hang before its call fails. One minute by default.
    #[must_use]
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }

    /// Attaches a volume, and checks, mounts and grows its file system.
    pub async fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), Status> {
        let default_fs_type = self.default_fs_type.clone();
        stage(&*self.storage, &Volume { default_fs_type, ..Volume::parse(request)? }, self.limit)
            .await
    }

    /// Gives a volume to a pod. Stages it again if its mount is gone or broken.
    ///
    /// [`Node::node_publish_volume`] also checks that the caller sees the mount.
    pub async fn publish(&self, request: NodePublishVolumeRequest) -> Result<(), Status> {
        self.publish_for(Caller::Unknown, request).await
    }

    async fn publish_for(
        &self,
        caller: Caller,
        request: NodePublishVolumeRequest,
    ) -> Result<(), Status> {
        let volume = Volume::parse(NodeStageVolumeRequest {
            volume_id: request.volume_id,
            publish_context: request.publish_context,
            staging_target_path: request.staging_target_path,
            volume_capability: request.volume_capability,
            secrets: request.secrets,
            volume_context: request.volume_context,
        })?;
        let volume = Volume { default_fs_type: self.default_fs_type.clone(), ..volume };
        let path = request.target_path.as_ref();
        let target = Target { path, is_read_only: request.readonly, caller };
        publish(&*self.storage, &volume, &target, self.limit).await
    }

    /// Grows a volume and its file system, and returns the new size in bytes.
    pub async fn expand(&self, request: NodeExpandVolumeRequest) -> Result<u64, Status> {
        expand(&*self.storage, request, self.limit).await
    }

    /// Returns the bytes and inodes of what is mounted at the volume's path.
    pub async fn stats(
        &self,
        request: NodeGetVolumeStatsRequest,
    ) -> Result<Vec<VolumeUsage>, Status> {
        stats(&*self.storage, &request.volume_id, request.volume_path.as_ref(), self.limit).await
    }

    /// Returns what is wrong with a volume, its mounts and its disk. Changes nothing.
    pub async fn health(&self, request: NodeGetVolumeHealthRequest) -> VolumeHealth {
        let health_statuses = volume_health(&*self.storage, &request, self.limit).await;
        VolumeHealth { volume_id: request.volume_id, health_statuses }
    }

    /// Takes a volume away from a pod, and removes the mount point if it is empty.
    pub async fn unpublish(&self, request: NodeUnpublishVolumeRequest) -> Result<(), Status> {
        unpublish(request.target_path.as_ref(), self.limit)
    }

    /// Unmounts and releases a volume. Fails while anything on the node has its disk mounted.
    pub async fn unstage(&self, request: NodeUnstageVolumeRequest) -> Result<(), Status> {
        let path = request.staging_target_path.as_ref();
        unstage(&*self.storage, &request.volume_id, path, self.limit).await
    }
}

impl StorageService for NodeService {
    fn add_to(mut self: Box<Self>, plugin: Plugin, declared: &Declared) -> Plugin {
        use NodeCapability::*;
        self.default_fs_type = declared.default_fs_type.clone().unwrap_or_default();
        let expands = declared.expansion.map(|_| ExpandVolume);
        let others = [StageUnstageVolume, GetVolumeStats, SingleNodeMultiWriter];
        let health = declared.has_health_calls.then_some(GetVolumeHealth);
        plugin.node_with(others.into_iter().chain(expands).chain(health), *self)
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Result<Response<NodeStageVolumeResponse>, Status> {
        self.stage(request.into_inner()).await?;
        Ok(Response::new(NodeStageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        self.publish_for(Caller::of(&request), request.into_inner()).await?;
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Result<Response<NodeExpandVolumeResponse>, Status> {
        let size = self.expand(request.into_inner()).await?;
        Ok(Response::new(NodeExpandVolumeResponse { capacity_bytes: size.cast_signed() }))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Result<Response<NodeGetVolumeStatsResponse>, Status> {
        let usage = self.stats(request.into_inner()).await?;
        Ok(Response::new(NodeGetVolumeStatsResponse { usage }))
    }

    async fn node_get_volume_health(
        &self,
        request: Request<NodeGetVolumeHealthRequest>,
    ) -> Result<Response<NodeGetVolumeHealthResponse>, Status> {
        let volume_health = Some(self.health(request.into_inner()).await);
        Ok(Response::new(NodeGetVolumeHealthResponse { volume_health }))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        self.unpublish(request.into_inner()).await?;
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Result<Response<NodeUnstageVolumeResponse>, Status> {
        self.unstage(request.into_inner()).await?;
        Ok(Response::new(NodeUnstageVolumeResponse {}))
    }
}
