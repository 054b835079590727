//! Handles ControllerUnpublishVolume. The parent module describes the locks.
//!
//! A detach normally waits until the volume is *idle*, which means that the backend is not changing
//! it. But a volume can be stuck in an attach that only a detach ends, so a volume that stays busy
//! for half of the gRPC timeout is detached anyway.

use csi_identity::proto::csi::v1::{
    ControllerUnpublishVolumeRequest, ControllerUnpublishVolumeResponse,
};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{AttachmentState, MAX_NODE_WAIT, VolumeWithNodeLock, attachment_key};
use crate::service::objects::{ConfirmedChange, StorageObject};
use crate::service::recent_effects::ChangeEffect;
use crate::service::{ControllerService, require_capability};
use crate::{Call, Volume, Volumes};

impl<V: Volumes> ControllerService<V> {
    /// Handles ControllerUnpublishVolume: detaches a volume from one node, or from all nodes if the
    /// request names no node.
    pub(in crate::service) async fn handle_unpublish_volume(
        &self,
        request: ControllerUnpublishVolumeRequest,
        call: &Call,
    ) -> Result<ControllerUnpublishVolumeResponse, Status> {
        require_capability(&self.attachment)?;
        let ControllerUnpublishVolumeRequest { volume_id: id, node_id: node, .. } = &request;
        let allows_other_nodes = self.kind.is_multi_node() && !node.is_empty();
        let _locks = self.lock_attachment(id, node, allows_other_nodes, call).await?;
        let volume = self.wait_or_detach_stuck(id, node, call).await?;
        let VolumeWithNodeLock { node_lock: _node_lock, volume } =
            self.lock_node(id, volume, node, call).await?;
        // A missing volume counts as detached. After NOT_FOUND, its VolumeAttachment would stay.
        if let Some(volume) = volume {
            let mut nodes = self.find_nodes_unless_deleted(&volume, call).await?;
            let has_no_nodes = nodes.is_empty();
            nodes.retain(|listed| listed == node || node.is_empty());
            // The driver may still have to remove the remains of an interrupted attach.
            if has_no_nodes && !node.is_empty() && self.remote.is_none() {
                nodes.push(node.clone());
            }
            for node in &nodes {
                let change = self.detach_from(&volume, node, has_no_nodes, call);
                self.track_change(node, id, change).await?;
            }
        }
        self.attachment_state.forget(id, node);
        Ok(ControllerUnpublishVolumeResponse {})
    }

    /// Calls the driver to detach a volume from a node, and waits until the backend shows the
    /// result.
    ///
    /// `has_no_nodes` says whether the backend showed the volume as not attached to any node before
    /// this detach. If so, a NOT_FOUND error from the driver counts as success.
    async fn detach_from(
        &self,
        volume: &Volume,
        node: &str,
        has_no_nodes: bool,
        call: &Call,
    ) -> Result<(), Status> {
        let driver = require_capability(&self.attachment)?;
        let id = &volume.id;
        let work = async {
            let not_found = match driver.detach_volume(volume, node, call).await {
                Err(error) if error.code() == Code::NotFound => error,
                result => return result,
            };
            if has_no_nodes {
                return Ok(());
            }
            if self.remote.is_none() {
                return Err(not_found);
            }
            self.check_not_listed(id, node, not_found, call).await
        };
        let confirm = async {
            let key = attachment_key(id, node);
            self.attachment_state.running_detaches.lock().insert(key, Instant::now());
            self.wait_for_node(id, node, false, call).await?;
            let effect = ChangeEffect::DetachedFrom(node.to_owned());
            Ok(Some(ConfirmedChange { kind: Volume::KIND, effect }))
        };
        self.change_and_confirm("detach_volume", id, call, work, confirm).await?;
        self.attachment_state.forget(id, node);
        Ok(())
    }

    /// Waits until the backend has stopped changing a volume, and returns the volume, or `None` if
    /// it does not exist.
    ///
    /// If the volume is still busy after half of the gRPC timeout, this method sends a detach from
    /// `node` and then continues to wait. The volume may be stuck in an attach that only a detach
    /// can end.
    async fn wait_or_detach_stuck(
        &self,
        id: &str,
        node: &str,
        call: &Call,
    ) -> Result<Option<Volume>, Status> {
        self.unconfirmed.wait(id, call).await?;
        let half_of_time = call.time_left() / 2;
        let mut backoff = call.poll_backoff();
        let mut found = self.find_object::<Volume>(id, call).await?;
        while found.as_ref().is_some_and(Volume::is_busy) && call.time_left() > half_of_time {
            backoff.wait(format!("volume {id} is not yet idle")).await?;
            found = self.find_with_retries(id, call, "idle", &mut backoff).await?;
        }
        let busy_volume = match found {
            Some(volume) if volume.is_busy => volume,
            idle_or_missing => return Ok(idle_or_missing),
        };
        // An error does not end the call. Many backends refuse to detach a busy volume, and the
        // volume may still become idle.
        let detach_result = self.detach_busy(&busy_volume, node, call).await;
        self.find_idle(id, call).await.map_err(|wait_error| {
            let Err(detach_error) = detach_result else { return wait_error };
            let message = format!("{}; detach: {}", wait_error.message(), detach_error.message());
            Status::new(wait_error.code(), message)
        })
    }

    /// Detaches a volume from `node` although the backend is still changing the volume. Does
    /// nothing if the volume is not attached to `node`, or if this detach is already running.
    async fn detach_busy(&self, volume: &Volume, node: &str, call: &Call) -> Result<(), Status> {
        let AttachmentState { node_locks, last_changes, running_detaches, .. } =
            &self.attachment_state;
        let running_since = running_detaches.lock().get(&attachment_key(&volume.id, node)).copied();
        let is_running = running_since.is_some_and(|since| since.elapsed() < MAX_NODE_WAIT);
        if is_running || !self.is_attached_to(volume, node, call).await? {
            return Ok(());
        }
        // This detach does not use `track_change`, because a volume that stays stuck must not block
        // its node.
        if !self.has_one_call_per_node() {
            return self.detach_from(volume, node, false, call).await;
        }
        let _node_lock = node_locks.lock(&format!("node {node}"), call.max_wait()).await?;
        if last_changes.lock().get(node).is_some_and(|change| change.volume_id != volume.id) {
            self.wait_for_last_change(node, call).await?;
        }
        // The volume may have moved to another node while the call waited. The backend's detach
        // request may name no node, and would then detach the volume from that other node.
        if let Some(volume) = self.find_object::<Volume>(&volume.id, call).await?
            && self.is_attached_to(&volume, node, call).await?
        {
            return self.detach_from(&volume, node, false, call).await;
        }
        Ok(())
    }

    /// Returns whether a volume is completely created and is attached to `node`.
    async fn is_attached_to(
        &self,
        volume: &Volume,
        node: &str,
        call: &Call,
    ) -> Result<bool, Status> {
        if !volume.is_finished {
            return Ok(false);
        }
        let nodes = self.find_nodes_unless_deleted(volume, call).await?;
        Ok(nodes.iter().any(|listed| listed == node))
    }

    /// Decides whether a detach has succeeded although the driver's `detach_volume` has returned
    /// NOT_FOUND (`error`). Fails if the backend still shows the volume as attached to `node`.
    ///
    /// NOT_FOUND usually means that the volume is already detached. But it can also mean that the
    /// node's machine was deleted, while the backend still shows the attachment.
    async fn check_not_listed(
        &self,
        id: &str,
        node: &str,
        error: Status,
        call: &Call,
    ) -> Result<(), Status> {
        let Some(volume) = self.find_idle::<Volume>(id, call).await? else { return Ok(()) };
        let nodes = self.find_nodes_unless_deleted(&volume, call).await?;
        if nodes.iter().all(|listed| listed != node) {
            return Ok(());
        }
        Err(Status::not_found(format!(
            "{}; {id} is still attached to node {node}; if that machine is deleted, remove the \
             attachment in the backend",
            error.message()
        )))
    }
}
