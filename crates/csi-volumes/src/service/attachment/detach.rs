//! Handles ControllerUnpublishVolume. The parent module describes the locks.
//!
//! A detach normally waits until the volume is idle. But a volume can be stuck in an attach that
//! only a detach ends, so a volume that stays busy for half of the call is detached anyway.

use csi_identity::proto::csi::v1::{
    ControllerUnpublishVolumeRequest, ControllerUnpublishVolumeResponse,
};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{AttachmentState, MAX_NODE_WAIT, attachment_key};
use crate::service::objects::StorageObject;
use crate::service::recent_effects::ChangeEffect;
use crate::service::{ControllerService, require_capability};
use crate::{Call, Volume, Volumes};

impl<V: Volumes> ControllerService<V> {
    pub(in crate::service) async fn handle_unpublish_volume(
        &self,
        request: ControllerUnpublishVolumeRequest,
        call: &Call,
    ) -> Result<ControllerUnpublishVolumeResponse, Status> {
        require_capability(&self.attachment)?;
        let ControllerUnpublishVolumeRequest { volume_id: id, node_id: node, .. } = &request;
        let is_parallel = self.kind.is_multi_node() && !node.is_empty();
        let _locks = self.lock_attachment(id, node, is_parallel, call).await?;
        let volume = self.wait_or_detach_stuck(id, node, call).await?;
        let (_node_lock, volume) = self.lock_node(id, volume, node, call).await?;
        // After NOT_FOUND, the VolumeAttachment of a deleted volume would stay.
        if let Some(volume) = volume {
            let mut nodes = self.find_nodes_unless_deleted(&volume, call).await?;
            let is_detached = nodes.is_empty();
            nodes.retain(|attached| attached == node || node.is_empty());
            // The driver may have the rest of an interrupted attach to remove.
            if is_detached && !node.is_empty() && self.remote.is_none() {
                nodes.push(node.clone());
            }
            for node in &nodes {
                let change = self.detach_from(&volume, node, is_detached, call);
                self.track_change(node, id, change).await?;
            }
        }
        self.attachment_state.forget(id, node);
        Ok(ControllerUnpublishVolumeResponse {})
    }

    /// Calls the driver to detach a volume from a node, and waits until the backend shows the
    /// result.
    ///
    /// `has_no_nodes` says that the volume lists no node, so NOT_FOUND from the driver is a
    /// success.
    async fn detach_from(
        &self,
        volume: &Volume,
        node: &str,
        is_detached: bool,
        call: &Call,
    ) -> Result<(), Status> {
        let driver = require_capability(&self.attachment)?;
        let id = &volume.id;
        let work = async {
            match driver.detach_volume(volume, node, call).await {
                Err(error) if error.code() != Code::NotFound => Err(error),
                Err(_) if is_detached => Ok(()),
                Err(error) if self.remote.is_some() => {
                    self.check_not_listed(id, node, error, call).await
                }
                result => result,
            }
        };
        let confirm = async {
            self.attachment_state
                .running_detaches
                .lock()
                .insert(attachment_key(id, node), Instant::now());
            self.wait_for_node(id, node, false, call).await?;
            Ok(Some((Volume::KIND, ChangeEffect::DetachedFrom(node.to_owned()))))
        };
        self.change_and_confirm("detach_volume", id, call, work, confirm).await?;
        self.attachment_state.forget(id, node);
        Ok(())
    }

    /// Waits until a volume is idle, and returns it. If the volume stays busy for half of the call,
    /// this method detaches it without waiting further.
    ///
    /// Such a volume may be stuck in an attach that only a detach can end.
    async fn wait_or_detach_stuck(
        &self,
        id: &str,
        node: &str,
        call: &Call,
    ) -> Result<Option<Volume>, Status> {
        self.unconfirmed.wait(id, call).await?;
        let halfway = call.time_left() / 2;
        let mut backoff = call.poll_backoff();
        let mut found = self.find_object::<Volume>(id, call).await?;
        while found.as_ref().is_some_and(Volume::is_busy) && call.time_left() > halfway {
            backoff.wait(format!("volume {id} is not yet idle")).await?;
            found = self.find_with_retries(id, call, "idle", &mut backoff).await?;
        }
        let Some(volume) = found.as_ref().filter(|volume| volume.is_busy) else { return Ok(found) };
        // Many backends refuse to detach a busy volume, and the volume may become idle anyway.
        let early = self.detach_busy(volume, node, call).await;
        self.find_idle(id, call).await.map_err(|error| match early {
            Ok(()) => error,
            Err(cause) => Status::new(
                error.code(),
                format!("{}; detach: {}", error.message(), cause.message()),
            ),
        })
    }

    /// Detaches a busy volume from a node that the volume lists, unless that detach is already
    /// running.
    async fn detach_busy(&self, volume: &Volume, node: &str, call: &Call) -> Result<(), Status> {
        let AttachmentState { nodes, last_changes, running_detaches, .. } = &self.attachment_state;
        let running_since = running_detaches.lock().get(&attachment_key(&volume.id, node)).copied();
        let is_running = running_since.is_some_and(|since| since.elapsed() < MAX_NODE_WAIT);
        if is_running || !self.is_attached_to(volume, node, call).await? {
            return Ok(());
        }
        // This change is not tracked, because a volume that stays stuck must not hold up its node.
        if !self.has_one_call_per_node() {
            return self.detach_from(volume, node, false, call).await;
        }
        let _node_lock = nodes.lock(&format!("node {node}"), call.max_wait()).await?;
        if last_changes.lock().get(node).is_some_and(|(changed, _)| *changed != volume.id) {
            self.wait_for_last_change(node, call).await?;
        }
        // The volume may have moved while the call waited, and the backend's detach may name no node.
        match self.find_object::<Volume>(&volume.id, call).await? {
            Some(volume) if self.is_attached_to(&volume, node, call).await? => {
                self.detach_from(&volume, node, false, call).await
            }
            _ => Ok(()),
        }
    }

    /// Returns whether a volume is finished and is attached to `node`.
    async fn is_attached_to(
        &self,
        volume: &Volume,
        node: &str,
        call: &Call,
    ) -> Result<bool, Status> {
        Ok(volume.is_finished
            && self
                .find_nodes_unless_deleted(volume, call)
                .await?
                .iter()
                .any(|listed| listed == node))
    }

    /// Fails if a volume still lists `node` after the driver's detach has returned NOT_FOUND.
    ///
    /// That error usually means that the volume is detached. But a backend can keep listing a
    /// machine that was deleted.
    async fn check_not_listed(
        &self,
        id: &str,
        node: &str,
        error: Status,
        call: &Call,
    ) -> Result<(), Status> {
        let Some(volume) = self.find_idle::<Volume>(id, call).await? else { return Ok(()) };
        if self
            .find_nodes_unless_deleted(&volume, call)
            .await?
            .iter()
            .all(|attached| attached != node)
        {
            return Ok(());
        }
        Err(Status::not_found(format!(
            "{}; {id} is still attached to node {node}; if that machine is deleted, remove the \
             attachment in the backend",
            error.message()
        )))
    }
}
