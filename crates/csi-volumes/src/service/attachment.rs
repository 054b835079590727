//! Handles ControllerPublishVolume, and has the locks and lookups that a detach needs too.
//!
//! An attach or detach takes its locks in this order:
//!
//! 1. A shared lock on the volume ID. It excludes a deletion, an expansion and a modification, but
//!    not a clone or a snapshot of the volume.
//! 2. The attachment lock of the volume. It is shared only for a multi-node volume on remote
//!    storage, and exclusive otherwise.
//! 3. The lock on the pair of volume and node.
//! 4. The lock on the node, only with
//!    [`Remote::one_call_per_node`](crate::Remote::one_call_per_node).
//!
//! An attach or detach can continue in the backend after its call has ended and released these
//! locks. [`AttachmentState`] remembers such changes for later calls.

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

/// The key-value pairs that an attach returns, and that Kubernetes passes to the Node service.
type PublishContext = HashMap<String, String>;

/// The longest time for which later calls wait for an attach or detach that the backend has not
/// finished.
const MAX_NODE_WAIT: Duration = Duration::from_secs(300);

/// The locks for attaches and detaches, and the service's memory of those that may still be
/// running.
#[derive(Default)]
pub(super) struct AttachmentState {
    volumes: Locks,
    /// On a node, or on a volume and a node.
    nodes: Locks,
    /// For each node, the last attach or detach on that node, if the backend may still be running
    /// it.
    last_changes: Mutex<HashMap<String, (String, Instant)>>,
    /// Whether `attach_volume` has ever returned a publish context. None until it has succeeded.
    has_context: Mutex<Option<bool>>,
    /// The volume and node of each attach with an unknown outcome, unless the storage is remote.
    unknown: Mutex<HashSet<[String; 2]>>,
    /// The detaches that the backend has accepted but not finished, each with its start time.
    running_detaches: Mutex<HashMap<[String; 2], Instant>>,
}

impl<V: Volumes> ControllerService<V> {
    /// Handles ControllerPublishVolume: attaches a volume to a node.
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

    /// Fails with FAILED_PRECONDITION if the volume is attached to any node.
    pub(super) async fn check_detached(&self, volume: &Volume, call: &Call) -> Result<(), Status> {
        // No caller has its ID, and the driver may be unable to look at it.
        let is_hidden = volume.state() == ObjectState::Unfinished && volume.nodes.is_none();
        if self.attachment.is_none() || is_hidden && self.remote.is_none() {
            return Ok(());
        }
        let nodes = self.find_nodes_unless_deleted(volume, call).await?;
        nodes.first().map_or(Ok(()), |node| Err(still_attached_error(&volume.id, node)))
    }

    /// Returns the IDs of the nodes that a volume is attached to. Calls the driver only if the
    /// volume does not list its nodes.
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

    /// Returns the IDs of the nodes that a volume is attached to, or an empty list if the volume
    /// has just been deleted.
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

    /// Attaches a volume on storage that is not remote, and returns the driver's publish context.
    ///
    /// The driver is called even if the volume is already attached, because only the driver knows
    /// the publish context.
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

    /// Attaches a volume on remote storage unless it is already attached, waits until the backend
    /// shows the attachment, and returns the publish context.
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

    /// Polls until the volume is idle and is attached to `node`, or is detached from it if
    /// `expects_attached` is false. Returns the volume, or `None` if it has been deleted.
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

    /// Takes the locks on a volume for an attach or detach. Clones and snapshots of the volume may
    /// continue meanwhile.
    ///
    /// The call waits for other attaches and detaches instead of failing. Kubernetes sends them for
    /// many nodes at once, and doubles its backoff after each ABORTED.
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

    /// Locks the node if the driver allows only one call per node, and returns the lock with an
    /// up-to-date copy of the volume. `volume` must be idle.
    ///
    /// The node is not locked while the call waits for a busy volume, so other volumes can use it.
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

    /// Runs an attach or detach, and remembers it for the node if its outcome stays unknown.
    ///
    /// The change can continue in the backend after its call has ended. If the driver allows only
    /// one call per node, the next call for that node must wait for the change.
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

    /// Waits until the backend has finished the last attach or detach on a node.
    ///
    /// A change older than [`MAX_NODE_WAIT`] is ignored, so that one stuck volume cannot block the
    /// node forever.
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
    /// Forgets any unfinished attach or detach of a volume on a node. Call this after the volume is
    /// detached from the node.
    fn forget(&self, id: &str, node: &str) {
        self.unknown.lock().remove(&attachment_key(id, node));
        self.running_detaches.lock().remove(&attachment_key(id, node));
    }
}

fn attachment_key(id: &str, node: &str) -> [String; 2] {
    [id.to_owned(), node.to_owned()]
}

/// Adds the `volumeAttributes` of the PV to the context of a volume. Values that the driver has
/// just returned are newer, and are kept.
fn with_pv_attributes(mut volume: Volume, call: &Call) -> Volume {
    for (key, value) in &call.volume_context {
        volume.context.entry(key.clone()).or_insert_with(|| value.clone());
    }
    volume
}

fn still_attached_error(id: &str, node: &str) -> Status {
    Status::failed_precondition(format!("{id} is still attached to node {node}"))
}
