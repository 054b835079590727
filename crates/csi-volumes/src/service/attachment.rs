//! Handles ControllerPublishVolume, and has the locks and lookups that a detach needs too.
//!
//! A *change* here is an attach or detach. A volume is *idle* if the backend is not changing it.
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
use super::objects::{ConfirmedChange, ObjectState, StorageObject, require_usable};
use super::recent_effects::ChangeEffect;
use super::{ControllerService, require_capability};
use crate::{Access, Call, Volume, Volumes};

/// The key-value pairs that an attach returns, and that Kubernetes passes to the Node service.
type PublishContext = HashMap<String, String>;

/// The longest time for which later calls wait for an attach or detach that the backend has not
/// finished.
const MAX_NODE_WAIT: Duration = Duration::from_secs(300);

/// The locks for attaches and detaches, and a list of the attaches and detaches that may still be
/// running in the backend.
#[derive(Default)]
pub(super) struct AttachmentState {
    /// One lock for each volume, which makes the attaches and detaches of that volume wait for each
    /// other.
    volume_locks: Locks,
    /// The locks on each node, and on each pair of a volume and a node.
    node_locks: Locks,
    /// For each node, the last attach or detach on that node, if the backend may still be running
    /// it.
    last_changes: Mutex<HashMap<String, NodeChange>>,
    /// Whether the driver's `attach_volume` has ever returned a non-empty publish context. `None`
    /// until an attach has succeeded.
    returns_publish_context: Mutex<Option<bool>>,
    /// The attaches that failed with an error that leaves their outcome unknown, such as a timeout.
    /// The set is not used for remote storage (such as a cloud), where the service polls for the
    /// outcome instead.
    uncertain_attaches: Mutex<HashSet<AttachmentKey>>,
    /// The detaches that the backend has accepted but not finished, each with its start time.
    running_detaches: Mutex<HashMap<AttachmentKey, Instant>>,
}

/// Identifies the attachment of one volume to one node.
#[derive(PartialEq, Eq, Hash)]
struct AttachmentKey {
    volume_id: String,
    node: String,
}

/// An attach or detach on a node that the backend may not have finished.
#[derive(Clone)]
struct NodeChange {
    volume_id: String,
    /// The time at which the attach or detach started, or at which its gRPC call stopped waiting
    /// for the result.
    since: Instant,
}

/// The locks on a volume that an attach or detach holds until its call ends.
struct AttachmentLocks {
    _volume_id: Lock,
    _volume_attachments: Lock,
    _volume_and_node: Lock,
}

/// The result of locking a node for an attach or detach: the lock, and the current state of the
/// volume to attach or detach.
struct VolumeWithNodeLock {
    /// The lock that keeps other attaches and detaches off the node, or `None` if this gRPC call
    /// does not need that lock.
    node_lock: Option<Lock>,
    /// The volume, which the backend is not changing at the moment, or `None` if it does not exist.
    volume: Option<Volume>,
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
        let id = &request.volume_id;
        let node = &request.node_id;
        let call = &mut call.clone();
        call.volume_context = request.volume_context;
        let capability = request.volume_capability.unwrap_or_default();
        let access = self.kind.parse_capability(&capability, "")?;
        let _locks = self.lock_attachment(id, node, access.is_multi_node(), call).await?;
        let volume = self.find_idle(id, call).await?;
        let VolumeWithNodeLock { node_lock: _node_lock, volume } =
            self.lock_node(id, volume, node, call).await?;
        self.attachment_state.running_detaches.lock().remove(&attachment_key(id, node));
        let volume = with_pv_attributes(require_usable(id, volume)?, call);
        self.check_access(std::slice::from_ref(&access), Some(&volume), call).await?;
        let nodes = self.find_nodes(&volume, call).await?;
        let is_attached = nodes.contains(node);
        if !is_attached
            && !access.is_multi_node()
            && let Some(other_node) = nodes.first()
        {
            return Err(still_attached_error(id, other_node));
        }
        let publish_context = match self.remote {
            Some(_) => self.attach_remote(volume, node, &access, is_attached, call).await?,
            None => self.attach_directly(&volume, node, &access, is_attached, call).await?,
        };
        Ok(ControllerPublishVolumeResponse { publish_context })
    }

    /// Fails with FAILED_PRECONDITION if the volume is attached to any node.
    pub(super) async fn check_detached(&self, volume: &Volume, call: &Call) -> Result<(), Status> {
        if self.attachment.is_none() {
            return Ok(());
        }
        // No caller has the ID of an unfinished volume, and the driver may be unable to look up its
        // nodes.
        let is_unfinished = volume.state() == ObjectState::Unfinished;
        if is_unfinished && volume.nodes.is_none() && self.remote.is_none() {
            return Ok(());
        }
        match self.find_nodes_unless_deleted(volume, call).await?.first() {
            Some(node) => Err(still_attached_error(&volume.id, node)),
            None => Ok(()),
        }
    }

    /// Returns the IDs of the nodes that a volume is attached to. Calls the driver only if
    /// `volume.nodes` is `None`.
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
        let error = match self.find_nodes(volume, call).await {
            Err(error) if error.code() == Code::NotFound => error,
            result => return result,
        };
        // NOT_FOUND can also be about a missing server, so the volume is looked up again.
        match self.find_object::<Volume>(&volume.id, call).await? {
            Some(_) => Err(error),
            None => Ok(Vec::new()),
        }
    }

    /// Attaches a volume with one driver call, without polling for the result, and returns the
    /// publish context. The service attaches in this way unless the driver has declared remote
    /// storage, such as a cloud.
    ///
    /// The driver is called even if the volume is already attached, because only the driver knows
    /// the publish context.
    async fn attach_directly(
        &self,
        volume: &Volume,
        node: &str,
        access: &Access,
        is_attached: bool,
        call: &Call,
    ) -> Result<PublishContext, Status> {
        let work = require_capability(&self.attachment)?.attach_volume(volume, node, access, call);
        let result = self.supervisor.run_change("attach_volume", &volume.id, call, work).await;
        let key = attachment_key(&volume.id, node);
        let mut uncertain_attaches = self.attachment_state.uncertain_attaches.lock();
        let mut returns_context = self.attachment_state.returns_publish_context.lock();
        match result {
            Ok(context) => {
                uncertain_attaches.remove(&key);
                *returns_context = Some(*returns_context == Some(true) || !context.is_empty());
                Ok(context)
            }
            // This code means that another node has the volume, but the volume is on this node. The
            // attach can succeed anyway, unless the node needs a publish context.
            Err(error) if is_attached && error.code() == Code::FailedPrecondition => {
                let needs_context = returns_context.unwrap_or(!uncertain_attaches.contains(&key));
                if needs_context { Err(error) } else { Ok(PublishContext::new()) }
            }
            Err(error) => {
                if !is_refusal(&error) {
                    uncertain_attaches.insert(key);
                }
                Err(error)
            }
        }
    }

    /// Attaches a volume on remote storage, such as a cloud, waits until the storage API shows the
    /// attachment, and returns the publish context. The attach request is skipped if `is_attached`
    /// is true.
    async fn attach_remote(
        &self,
        mut volume: Volume,
        node: &str,
        access: &Access,
        is_attached: bool,
        call: &Call,
    ) -> Result<PublishContext, Status> {
        let driver = require_capability(&self.attachment)?;
        let id = &volume.id.clone();
        let mut context_from_attach = PublishContext::new();
        if !is_attached {
            let mut attached_volume = None;
            let work = driver.attach_volume(&volume, node, access, call);
            let confirm = async {
                attached_volume = self.wait_for_node(id, node, true, call).await?;
                if attached_volume.is_none() {
                    return Ok(None);
                }
                let effect = ChangeEffect::AttachedTo(node.to_owned());
                Ok(Some(ConfirmedChange { kind: Volume::KIND, effect }))
            };
            let change = self.change_and_confirm("attach_volume", id, call, work, confirm);
            context_from_attach = self.track_change(node, id, change).await?;
            volume = with_pv_attributes(require_usable(id, attached_volume)?, call);
        }
        let lookup = driver.publish_context(&volume, node, access, call);
        let context = self.supervisor.run_lookup("publish_context", id, call, lookup).await?;
        match context_from_attach.keys().find(|key| !context.contains_key(*key)) {
            None => Ok(context),
            Some(key) => Err(Status::internal(format!(
                "attach_volume returns {key:?}, which a retried call would lack; return it from \
                 Attachment::publish_context"
            ))),
        }
    }

    /// Polls until the backend has stopped changing the volume, and the volume is attached to
    /// `node` (or detached from `node`, if `expects_attached` is false). Returns the volume, or
    /// `None` if it has been deleted.
    async fn wait_for_node(
        &self,
        id: &str,
        node: &str,
        expects_attached: bool,
        call: &Call,
    ) -> Result<Option<Volume>, Status> {
        let relation = if expects_attached { "attached to" } else { "detached from" };
        let goal = format!("{relation} node {node}");
        let mut backoff = call.poll_backoff();
        loop {
            let found = self.find_with_retries::<Volume>(id, call, &goal, &mut backoff).await?;
            let Some(volume) = found else { return Ok(None) };
            if !volume.is_busy {
                let nodes = self.find_nodes_unless_deleted(&volume, call).await?;
                let is_attached = nodes.iter().any(|listed| listed == node);
                if is_attached == expects_attached {
                    return Ok(Some(volume));
                }
            }
            backoff.wait(format!("volume {id} is not yet {goal}")).await?;
        }
    }

    /// Takes the locks on a volume for an attach or detach. Clones and snapshots of the volume may
    /// continue meanwhile.
    ///
    /// If another attach or detach of the volume is running, this method waits instead of failing
    /// with ABORTED. Kubernetes sends attaches for many nodes at once, and each ABORTED would
    /// double the delay until its next retry.
    async fn lock_attachment(
        &self,
        id: &str,
        node: &str,
        allows_other_nodes: bool,
        call: &Call,
    ) -> Result<AttachmentLocks, Status> {
        let AttachmentState { volume_locks, node_locks, .. } = &self.attachment_state;
        let id_lock = self.declared.locks.share(id, Duration::ZERO).await?;
        let attachments_lock = if self.remote.is_some() && allows_other_nodes {
            volume_locks.share(id, call.max_wait()).await?
        } else {
            volume_locks.lock(id, call.max_wait()).await?
        };
        let pair_lock = node_locks.lock(&format!("{id} and node {node}"), call.max_wait()).await?;
        Ok(AttachmentLocks {
            _volume_id: id_lock,
            _volume_attachments: attachments_lock,
            _volume_and_node: pair_lock,
        })
    }

    /// Locks `node` for an attach or detach of the volume `id`, if the driver allows only one
    /// attach or detach at a time on each node. Returns the lock and the volume's current state.
    ///
    /// `volume` is the result of the caller's last lookup, or `None` if the volume does not exist.
    /// If this method has to wait for the lock, it looks up the volume again. If the backend is
    /// then busy with the volume, the method unlocks the node for other volumes, waits until the
    /// backend has finished, and tries again.
    async fn lock_node(
        &self,
        id: &str,
        mut volume: Option<Volume>,
        node: &str,
        call: &Call,
    ) -> Result<VolumeWithNodeLock, Status> {
        let AttachmentState { node_locks, last_changes, .. } = &self.attachment_state;
        let lock_name = format!("node {node}");
        loop {
            if !self.has_one_call_per_node() || node.is_empty() || volume.is_none() {
                return Ok(VolumeWithNodeLock { node_lock: None, volume });
            }
            if let Ok(lock) = node_locks.try_lock(&lock_name)
                && !last_changes.lock().contains_key(node)
            {
                return Ok(VolumeWithNodeLock { node_lock: Some(lock), volume });
            }
            let lock = node_locks.lock(&lock_name, call.max_wait()).await?;
            self.wait_for_last_change(node, call).await?;
            // The volume may have changed while the call waited for the node.
            if self.unconfirmed.remaining_lag(id).is_zero() {
                let volume = self.find_object::<Volume>(id, call).await?;
                if !volume.as_ref().is_some_and(Volume::is_busy) {
                    return Ok(VolumeWithNodeLock { node_lock: Some(lock), volume });
                }
            }
            drop(lock);
            volume = self.find_idle(id, call).await?;
        }
    }

    fn has_one_call_per_node(&self) -> bool {
        self.remote.as_ref().is_some_and(|remote| remote.has_one_call_per_node)
    }

    /// Runs `change`, an attach or detach of the volume `id`. If its outcome stays unknown,
    /// remembers that the backend may still be working on `node`.
    ///
    /// If the driver allows only one attach or detach at a time on each node, the next gRPC call
    /// for that node then waits for the backend. For other drivers, nothing is remembered.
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
        let record_change = || {
            let change = NodeChange { volume_id: id.to_owned(), since: Instant::now() };
            last_changes.lock().insert(node.to_owned(), change);
        };
        // The change is recorded before it starts, so that the record exists even after a panic.
        record_change();
        let result = change.await;
        let is_outcome_unknown = result.as_ref().is_err_and(|error| !is_refusal(error));
        if is_outcome_unknown {
            record_change();
        } else {
            last_changes.lock().remove(node);
        }
        result
    }

    /// Waits until the backend has finished the last attach or detach on a node.
    ///
    /// An attach or detach older than [`MAX_NODE_WAIT`] is ignored, so that one stuck volume cannot
    /// block the node forever.
    async fn wait_for_last_change(&self, node: &str, call: &Call) -> Result<(), Status> {
        let last_changes = &self.attachment_state.last_changes;
        let last_change = last_changes.lock().get(node).cloned();
        // A final error is ignored, because the secrets of this call may not work for that volume.
        if let Some(change) = last_change
            && change.since.elapsed() < MAX_NODE_WAIT
            && let Err(error) = self.find_idle::<Volume>(&change.volume_id, call).await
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
        self.uncertain_attaches.lock().remove(&attachment_key(id, node));
        self.running_detaches.lock().remove(&attachment_key(id, node));
    }
}

fn attachment_key(volume_id: &str, node: &str) -> AttachmentKey {
    AttachmentKey { volume_id: volume_id.to_owned(), node: node.to_owned() }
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
