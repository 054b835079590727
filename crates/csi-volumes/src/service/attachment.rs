//! ControllerPublishVolume, and the locks and lookups that ControllerUnpublishVolume needs too.

mod detach;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use csi_identity::proto::csi::v1::{
    ControllerPublishVolumeRequest, ControllerPublishVolumeResponse,
};
use csi_identity::{Lock, Locks};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::error_codes::{is_final, is_refusal};
use super::objects::{ObjectState, StorageObject, require_usable};
use super::recent_effects::ChangeEffect;
use super::{ControllerService, require_capability};
use crate::{Access, Call, Volume, Volumes};

type PublishContext = HashMap<String, String>;

/// How long a node waits for an attach or detach whose call has ended.
const MAX_NODE_WAIT: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(super) struct AttachmentState {
    volumes: Locks,
    /// On a node, or on a volume and a node.
    nodes: Locks,
    /// By node: the volume whose attach or detach the backend may still work on, and since when.
    last_changes: Mutex<HashMap<String, (String, Instant)>>,
    /// Whether `attach_volume` has ever returned a publish context. None until it has succeeded.
    has_context: Mutex<Option<bool>>,
    /// The volume and node of each attach with an unknown outcome, unless the storage is remote.
    unknown: Mutex<HashSet<[String; 2]>>,
    /// The volume and node of each detach that the backend has accepted and not finished, and since when.
    running_detaches: Mutex<HashMap<[String; 2], Instant>>,
}

impl<V: Volumes> ControllerService<V> {
    pub(super) async fn handle_publish_volume(
        &self,
        request: ControllerPublishVolumeRequest,
        call: &Call,
    ) -> Result<ControllerPublishVolumeResponse, Status> {
        require_capability(&self.attachment)?;
        if request.readonly {
            return Err(Status::invalid_argument("readonly needs the capability PUBLISH_READONLY"));
        }
        let (id, node, call) = (&request.volume_id, &request.node_id, &mut call.clone());
        call.volume_context = request.volume_context;
        let access =
            self.kind.parse_capability(&request.volume_capability.unwrap_or_default(), "")?;
        let _locks = self.lock_attachment(id, node, access.is_multi_node(), call).await?;
        let volume = self.find_idle(id, call).await?;
        let (_node_lock, volume) = self.lock_node(id, volume, node, call).await?;
        self.attachment_state.running_detaches.lock().remove(&attachment_key(id, node));
        let volume = with_pv_attributes(require_usable(id, volume)?, call);
        self.check_access(std::slice::from_ref(&access), Some(&volume), call).await?;
        let nodes = self.find_nodes(&volume, call).await?;
        let is_repeated = nodes.contains(node);
        if let Some(other) = nodes.first().filter(|_| !is_repeated && !access.is_multi_node()) {
            return Err(still_attached_error(id, other));
        }
        let publish_context = match self.remote {
            Some(_) => self.attach_remote(volume, node, &access, is_repeated, call).await?,
            None => self.attach_directly(&volume, node, &access, is_repeated, call).await?,
        };
        Ok(ControllerPublishVolumeResponse { publish_context })
    }

    /// Fails with FAILED_PRECONDITION if the volume is attached.
    pub(super) async fn check_detached(&self, volume: &Volume, call: &Call) -> Result<(), Status> {
        // No caller has its ID, and the driver may be unable to look at it.
        let is_hidden = volume.state() == ObjectState::Unfinished && volume.nodes.is_none();
        if self.attachment.is_none() || is_hidden && self.remote.is_none() {
            return Ok(());
        }
        let nodes = self.find_nodes_unless_deleted(volume, call).await?;
        nodes.first().map_or(Ok(()), |node| Err(still_attached_error(&volume.id, node)))
    }

    pub(super) async fn find_nodes(
        &self,
        volume: &Volume,
        call: &Call,
    ) -> Result<Vec<String>, Status> {
        if let Some(nodes) = &volume.nodes {
            return Ok(nodes.clone());
        }
        let driver = require_capability(&self.attachment)?;
        let id = &volume.id;
        let look_up = || {
            self.supervisor.run_lookup(
                "attached_nodes",
                id,
                call,
                driver.attached_nodes(volume, call),
            )
        };
        let contradicts =
            |nodes: &Vec<String>, effect: &ChangeEffect| effect.contradicts_nodes(nodes);
        self.repeat_while_stale(Volume::KIND, id, call, look_up, contradicts).await
    }

    /// A volume that has just been deleted has no nodes.
    async fn find_nodes_unless_deleted(
        &self,
        volume: &Volume,
        call: &Call,
    ) -> Result<Vec<String>, Status> {
        match self.find_nodes(volume, call).await {
            Err(error) if error.code() == Code::NotFound => self
                .find_object::<Volume>(&volume.id, call)
                .await?
                .map_or(Ok(Vec::new()), |_| Err(error)),
            nodes => nodes,
        }
    }

    /// The driver gets a repeated call too, because only it knows the publish context.
    async fn attach_directly(
        &self,
        volume: &Volume,
        node: &str,
        access: &Access,
        is_repeated: bool,
        call: &Call,
    ) -> Result<PublishContext, Status> {
        let work = require_capability(&self.attachment)?.attach_volume(volume, node, access, call);
        let result = self.supervisor.run_change("attach_volume", &volume.id, call, work).await;
        let pair = attachment_key(&volume.id, node);
        let mut unknown = self.attachment_state.unknown.lock();
        let mut has_context = self.attachment_state.has_context.lock();
        match result {
            Ok(context) => {
                unknown.remove(&pair);
                *has_context.get_or_insert(false) |= !context.is_empty();
                Ok(context)
            }
            // The code means that another node has the volume, but it is this node.
            Err(error) if is_repeated && error.code() == Code::FailedPrecondition => {
                let needs_context = has_context.unwrap_or(!unknown.contains(&pair));
                if needs_context { Err(error) } else { Ok(PublishContext::new()) }
            }
            Err(error) => {
                unknown.extend((!is_refusal(&error)).then_some(pair));
                Err(error)
            }
        }
    }

    async fn attach_remote(
        &self,
        mut volume: Volume,
        node: &str,
        access: &Access,
        is_repeated: bool,
        call: &Call,
    ) -> Result<PublishContext, Status> {
        let (driver, id) = (require_capability(&self.attachment)?, &volume.id.clone());
        let mut returned = PublishContext::new();
        if !is_repeated {
            let mut attached = None;
            let work = driver.attach_volume(&volume, node, access, call);
            let confirm = async {
                attached = self.wait_for_node(id, node, true, call).await?;
                let effect = ChangeEffect::AttachedTo(node.to_owned());
                Ok(attached.is_some().then_some((Volume::KIND, effect)))
            };
            let change = self.change_and_confirm("attach_volume", id, call, work, confirm);
            returned = self.track_change(node, id, change).await?;
            volume = with_pv_attributes(require_usable(id, attached)?, call);
        }
        let lookup = driver.publish_context(&volume, node, access, call);
        let context = self.supervisor.run_lookup("publish_context", id, call, lookup).await?;
        match returned.keys().find(|key| !context.contains_key(*key)) {
            None => Ok(context),
            Some(key) => Err(Status::internal(format!(
                "attach_volume returns {key:?}, which a retried call would lack; return it from \
                 Attachment::publish_context"
            ))),
        }
    }

    /// Waits until the node has the volume, or does not have it. None if the volume is gone.
    async fn wait_for_node(
        &self,
        id: &str,
        node: &str,
        is_attached: bool,
        call: &Call,
    ) -> Result<Option<Volume>, Status> {
        let goal =
            format!("{} node {node}", if is_attached { "attached to" } else { "detached from" });
        let mut backoff = call.poll_backoff();
        loop {
            let Some(volume) = self.wait_until::<Volume>(id, call, &goal, |_| true).await? else {
                return Ok(None);
            };
            if self
                .find_nodes_unless_deleted(&volume, call)
                .await?
                .iter()
                .any(|attached| attached == node)
                == is_attached
            {
                return Ok(Some(volume));
            }
            backoff.wait(format!("volume {id} is not yet {goal}")).await?;
        }
    }

    /// Clones and snapshots may continue. Other attaches and detaches wait for their turn, because
    /// Kubernetes makes them for many nodes at once, and doubles its backoff after each ABORTED.
    async fn lock_attachment(
        &self,
        id: &str,
        node: &str,
        is_parallel: bool,
        call: &Call,
    ) -> Result<[Lock; 3], Status> {
        let AttachmentState { volumes, nodes, .. } = &self.attachment_state;
        let unchanged = self.declared.locks.share(id, Duration::ZERO).await?;
        let volume = match &self.remote {
            Some(_) if is_parallel => volumes.share(id, call.max_wait()).await?,
            _ => volumes.lock(id, call.max_wait()).await?,
        };
        let pair = nodes.lock(&format!("{id} and node {node}"), call.max_wait()).await?;
        Ok([unchanged, volume, pair])
    }

    /// Takes the idle volume, and returns it with the node's lock if the driver needs that lock. While
    /// the call waits for the volume, the node stays free for other volumes.
    async fn lock_node(
        &self,
        id: &str,
        mut volume: Option<Volume>,
        node: &str,
        call: &Call,
    ) -> Result<(Option<Lock>, Option<Volume>), Status> {
        let AttachmentState { nodes, last_changes, .. } = &self.attachment_state;
        let key = format!("node {node}");
        loop {
            if !self.has_one_call_per_node() || node.is_empty() || volume.is_none() {
                return Ok((None, volume));
            }
            if let Ok(lock) = nodes.try_lock(&key)
                && !last_changes.lock().contains_key(node)
            {
                return Ok((Some(lock), volume));
            }
            let lock = nodes.lock(&key, call.max_wait()).await?;
            self.wait_for_last_change(node, call).await?;
            // The volume may have changed while the call waited for the node.
            if self.unconfirmed.remaining_lag(id).is_zero() {
                let volume = self.find_object::<Volume>(id, call).await?;
                if !volume.as_ref().is_some_and(Volume::is_busy) {
                    return Ok((Some(lock), volume));
                }
            }
            drop(lock);
            volume = self.find_idle(id, call).await?;
        }
    }

    fn has_one_call_per_node(&self) -> bool {
        self.remote.as_ref().is_some_and(|remote| remote.has_one_call_per_node)
    }

    /// Runs an attach or detach, which can continue in the backend after its call has ended.
    async fn track_change<R>(
        &self,
        node: &str,
        id: &str,
        change: impl Future<Output = Result<R, Status>>,
    ) -> Result<R, Status> {
        if !self.has_one_call_per_node() {
            return change.await;
        }
        let last_changes = &self.attachment_state.last_changes;
        let record =
            || last_changes.lock().insert(node.to_owned(), (id.to_owned(), Instant::now()));
        // In case of a panic.
        record();
        let result = change.await;
        if result.as_ref().err().is_none_or(is_refusal) {
            last_changes.lock().remove(node);
        } else {
            record();
        }
        result
    }

    /// Waits for the end of the last change on a node. One stuck volume must not block the node forever.
    async fn wait_for_last_change(&self, node: &str, call: &Call) -> Result<(), Status> {
        let last_changes = &self.attachment_state.last_changes;
        let last = last_changes.lock().get(node).cloned();
        if let Some((id, _)) = last.filter(|(_, since)| since.elapsed() < MAX_NODE_WAIT)
            && let Err(error) = self.find_idle::<Volume>(&id, call).await
            // The secrets of this call may not be for that volume.
            && !is_final(&error)
        {
            return Err(Status::aborted(format!("waiting for node {node}: {}", error.message())));
        }
        last_changes.lock().remove(node);
        Ok(())
    }
}

impl AttachmentState {
    /// Forgets the unfinished changes of a volume on a node, because the volume is detached.
    fn forget(&self, id: &str, node: &str) {
        self.unknown.lock().remove(&attachment_key(id, node));
        self.running_detaches.lock().remove(&attachment_key(id, node));
    }
}

fn attachment_key(id: &str, node: &str) -> [String; 2] {
    [id.to_owned(), node.to_owned()]
}

/// Adds the attributes of the PV. What the driver has just found is newer.
fn with_pv_attributes(mut volume: Volume, call: &Call) -> Volume {
    for (key, value) in &call.volume_context {
        volume.context.entry(key.clone()).or_insert_with(|| value.clone());
    }
    volume
}

fn still_attached_error(id: &str, node: &str) -> Status {
    Status::failed_precondition(format!("{id} is still attached to node {node}"))
}
