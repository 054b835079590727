//! Expands volumes: the job of external-resizer.

mod claim;

use std::sync::Arc;
use std::time::Duration;

use csi_identity::{ControllerCapability, NodeCapability};
use csi_proto::csi::v1::node_service_capability::Type as NodeType;
use csi_proto::csi::v1::{
    CapacityRange, ControllerExpandVolumeRequest, GetCapacityRequest, NodeGetCapabilitiesRequest,
};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{ListParams, Patch, PatchParams};
use kube::runtime::watcher::Event;
use kube::{Api, Resource, ResourceExt};
use serde_json::json;
use tokio::sync::Mutex as AsyncMutex;
use tonic::{Code, Status};

use self::claim::{Progress, actual, capacity, is_finished, next_size, patch};
use crate::api::error::Error;
use crate::api::events::Kind;
use crate::api::key::Key;
use crate::api::quantity::{from_bytes, to_bytes};
use crate::resizer::bound::{find_volume, may_be_ours};
use crate::runtime::context::Context;
use crate::runtime::plugin::{UNCERTAIN, describe};
use crate::runtime::queue::{Attempts, Queue, Worker};
use crate::runtime::watch::Watches;
use crate::volumes::access;
use crate::volumes::driver::Driver;
use crate::volumes::parameters::driver_parameters;
use crate::volumes::secrets;

/// On a PersistentVolume that is larger than its volume: the old size.
const OLD_SIZE: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
/// Until the user asks for another size, or there is more room.
const PAUSE_AFTER_INFEASIBLE: Duration = Duration::from_secs(5 * 60);

/// Expands volumes as long as the controllers run.
pub(crate) fn start(context: &Context, watches: &mut Watches) {
    let expansion = Expansion { context: context.clone(), promise: AsyncMutex::default() };
    let queue = Arc::new(Queue::new("expansion", &context.stats, expansion));
    let (driver, claims) = (Arc::clone(&context.driver), Arc::clone(&queue));
    watches.claims.push(Box::new(move |event| {
        if let Event::Apply(claim) | Event::InitApply(claim) = event
            && !is_finished(claim)
            && may_be_ours(claim, &driver)
        {
            claims.add(Key::of(claim));
        }
    }));
    // There may be more room now.
    watches.volumes.push(Box::new(move |_| queue.wake_all()));
}

struct Expansion {
    context: Context,
    /// Held while a claim is promised space, so that no other one is promised the same.
    promise: AsyncMutex<()>,
}

impl Worker for Expansion {
    async fn work(&self, key: &Key, attempts: &mut Attempts) -> Result<(), Error> {
        let Context { client, driver, .. } = &self.context;
        let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &key.namespace);
        let claim = claims.get(&key.name).await?;
        if is_finished(&claim) {
            return Ok(());
        }
        let Some(volume) = find_volume(client, &claim, driver).await? else { return Ok(()) };
        if volume.annotations().contains_key(OLD_SIZE) && has_expanded(&claim, &volume) {
            self.finish(&volume).await?;
        }
        match next_size(&claim, &volume, driver.can(ControllerCapability::ExpandVolume)) {
            Some(size) => self.expand(&claim, &volume, size, attempts).await,
            None => Ok(()),
        }
    }
}

/// Whether the kubelet has done its part.
fn has_expanded(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    actual(claim).and_then(to_bytes) >= capacity(volume).and_then(to_bytes)
}

impl Expansion {
    async fn expand(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        size: &Quantity,
        attempts: &mut Attempts,
    ) -> Result<(), Error> {
        let Context { client, driver, events, .. } = &self.context;
        let expands_itself = driver.can(ControllerCapability::ExpandVolume);
        let promise = if expands_itself { None } else { Some(self.promise.lock().await) };
        let room = match promise {
            Some(_) => self.find_room(claim, volume, size).await,
            None => Ok(()),
        };
        // Asking is cheap, so a claim that waits for space grows as soon as there is some.
        attempts.begin(&(&claim.metadata.uid, &size.0, room.is_ok()))?;
        if let Err(refusal) = room {
            return Err(self.refuse(claim, size, refusal, attempts).await);
        }

        let claim = &self.save(claim, size, Progress::Begun).await?;
        let about = claim.object_ref(&());
        let name = volume.name_any();
        events.write(&about, Kind::Normal, "Resizing", &format!("Expanding volume {name}"));
        let (size, needs_node) = if expands_itself {
            match self.call_driver(volume, size).await {
                Ok((size, needs_node)) => (from_bytes(size), needs_node),
                Err(refusal) => return Err(self.refuse(claim, size, refusal, attempts).await),
            }
        } else {
            (size.clone(), true)
        };

        let mut patch = json!({
            "metadata": {"uid": volume.metadata.uid},
            "spec": {"capacity": {"storage": size}},
        });
        if needs_node {
            patch["metadata"]["annotations"] = json!({OLD_SIZE: actual(claim)});
        }
        let volumes = Api::<PersistentVolume>::all(client.clone());
        volumes.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        drop(promise);
        if needs_node {
            self.save(claim, &size, Progress::NodePending).await?;
            let note = "The kubelet has to expand the volume on the node";
            events.write(&about, Kind::Normal, "FileSystemResizeRequired", note);
        } else {
            self.save(claim, &size, Progress::Finished).await?;
            let note = format!("Volume {name} has {} now", size.0);
            events.write(&about, Kind::Normal, "VolumeResizeSuccessful", &note);
            self.has_changed(volume, &size);
        }
        Ok(())
    }

    /// Asks whether a volume can grow, for a driver that leaves the rest to the kubelet.
    async fn find_room(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        size: &Quantity,
    ) -> Result<(), Refusal> {
        let Context { client, driver, plugin, .. } = &self.context;
        let request = NodeGetCapabilitiesRequest {};
        let answer = plugin.call(plugin.node().node_get_capabilities(request)).await?;
        let can_expand = answer.capabilities.iter().any(|capability| match &capability.r#type {
            Some(NodeType::Rpc(rpc)) => rpc.r#type() == NodeCapability::ExpandVolume,
            None => false,
        });
        if !can_expand {
            return Err(Refusal::Infeasible("the driver cannot expand volumes".to_owned()));
        }
        let Some(node) = driver.node().filter(|_| driver.can(ControllerCapability::GetCapacity))
        else {
            return Ok(());
        };
        let classes = Api::<StorageClass>::all(client.clone());
        let class = match volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref()) {
            Some(name) if !name.is_empty() => classes.get_opt(name).await?,
            _ => None,
        };
        let labels = ListParams::default().labels(&driver.selector());
        let volumes = Api::<PersistentVolume>::all(client.clone()).list(&labels).await?;
        let request = GetCapacityRequest {
            parameters: driver_parameters(&class.unwrap_or_default()).unwrap_or_default(),
            accessible_topology: driver.topology().cloned(),
            ..GetCapacityRequest::default()
        };
        let answer = plugin.call(plugin.controller().get_capacity(request)).await?;

        let mut promised = 0;
        for other in volumes.iter().filter(|it| it.metadata.uid != volume.metadata.uid) {
            if promised_bytes(other) > 0 && self.is_growing(other).await? {
                promised += promised_bytes(other);
            }
        }
        let free = answer.maximum_volume_size.unwrap_or(answer.available_capacity) - promised;
        let actual = actual(claim).and_then(to_bytes).unwrap_or_default();
        let needed = to_bytes(size).unwrap_or(i64::MAX) - actual;
        if needed <= free {
            return Ok(());
        }
        let [needed, free] = [needed, free.max(0) >> 20 << 20].map(|bytes| from_bytes(bytes).0);
        let node = &node.name;
        Err(Refusal::Infeasible(format!("{needed} more needed, but only {free} free on {node}")))
    }

    /// Whether the kubelet still has to expand a volume that its PersistentVolume calls larger.
    async fn is_growing(&self, volume: &PersistentVolume) -> Result<bool, Error> {
        let claim =
            volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
        let (namespace, name) =
            (claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default());
        let claims =
            Api::<PersistentVolumeClaim>::namespaced(self.context.client.clone(), &namespace);
        let found = claims.get_opt(&name).await?.filter(|it| it.metadata.uid == claim.uid);
        Ok(found.is_some_and(|claim| !has_expanded(&claim, volume)))
    }

    /// Lets the driver expand a volume. Returns its new size, and whether the kubelet has to do more.
    async fn call_driver(
        &self,
        volume: &PersistentVolume,
        size: &Quantity,
    ) -> Result<(i64, bool), Refusal> {
        let plugin = &self.context.plugin;
        let required_bytes = to_bytes(size).unwrap_or_default();
        let request = expand_request(volume, required_bytes, &self.context.driver);
        let mut request = request.map_err(Refusal::Failed)?;
        let csi = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
        let secret = csi.and_then(|csi| csi.controller_expand_secret_ref.as_ref());
        request.secrets = match secrets::read(&self.context.client, secret).await {
            Err(Error::Failed(reason)) => return Err(Refusal::Failed(reason)),
            secrets => secrets?,
        };
        let answer = plugin.call(plugin.controller().controller_expand_volume(request)).await?;
        Ok((answer.capacity_bytes.max(required_bytes), answer.node_expansion_required))
    }

    /// Says on the claim why it does not grow, and when to try again.
    async fn refuse(
        &self,
        claim: &PersistentVolumeClaim,
        size: &Quantity,
        refusal: Refusal,
        attempts: &mut Attempts,
    ) -> Error {
        let (progress, reason) = match &refusal {
            Refusal::ApiServer(_) | Refusal::Uncertain(_) => (None, refusal.to_string()),
            Refusal::Failed(reason) => (Some(Progress::Failed(reason)), reason.clone()),
            Refusal::Infeasible(reason) => {
                attempts.pause_for(PAUSE_AFTER_INFEASIBLE);
                (Some(Progress::Infeasible(reason)), reason.clone())
            }
        };
        if let Some(progress) = progress
            && let Err(error) = self.save(claim, size, progress).await
        {
            tracing::debug!(claim = claim.name_any(), "cannot write the status: {error}");
        }
        if let Refusal::ApiServer(error) = refusal {
            return error;
        }
        let events = &self.context.events;
        events.write(&claim.object_ref(&()), Kind::Warning, "VolumeResizeFailed", &reason);
        Error::Failed(reason)
    }

    async fn save(
        &self,
        claim: &PersistentVolumeClaim,
        size: &Quantity,
        progress: Progress<'_>,
    ) -> Result<PersistentVolumeClaim, Error> {
        self.context.patch_status(claim, &patch(claim, size, progress)).await
    }

    /// The kubelet has expanded the volume to the size that its PersistentVolume has.
    async fn finish(&self, volume: &PersistentVolume) -> Result<(), Error> {
        let volumes = Api::<PersistentVolume>::all(self.context.client.clone());
        let uid = &volume.metadata.uid;
        let patch =
            Patch::Merge(json!({"metadata": {"uid": uid, "annotations": {OLD_SIZE: null}}}));
        volumes.patch(&volume.name_any(), &PatchParams::default(), &patch).await?;
        self.has_changed(volume, capacity(volume).unwrap_or(&Quantity::default()));
        Ok(())
    }

    fn has_changed(&self, volume: &PersistentVolume, size: &Quantity) {
        tracing::info!(volume = volume.name_any(), size = size.0, "volume expanded");
        self.context.space_changed.notify_one();
    }
}

fn expand_request(
    volume: &PersistentVolume,
    required_bytes: i64,
    driver: &Driver,
) -> Result<ControllerExpandVolumeRequest, String> {
    let spec = volume.spec.clone().unwrap_or_default();
    let volume_capability = Some(access::capability(&spec, driver, "")?);
    Ok(ControllerExpandVolumeRequest {
        volume_id: spec.csi.unwrap_or_default().volume_handle,
        capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
        volume_capability,
        ..ControllerExpandVolumeRequest::default()
    })
}

/// What a volume may still grow, because the kubelet has not expanded it yet.
fn promised_bytes(volume: &PersistentVolume) -> i64 {
    let old = volume.annotations().get(OLD_SIZE).and_then(|size| to_bytes(&Quantity(size.clone())));
    let new = capacity(volume).and_then(to_bytes);
    old.zip(new).map_or(0, |(old, new)| (new - old).max(0))
}

/// Why a volume does not grow.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error(transparent)]
    ApiServer(#[from] Error),
    /// The driver may still be busy with it.
    #[error("{0}")]
    Uncertain(String),
    #[error("{0}")]
    Failed(String),
    /// The same attempt will fail again.
    #[error("{0}")]
    Infeasible(String),
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        let reason = describe(&status);
        match status.code() {
            code if UNCERTAIN.contains(&code) => Self::Uncertain(reason),
            Code::InvalidArgument | Code::OutOfRange | Code::NotFound => Self::Infeasible(reason),
            _ => Self::Failed(reason),
        }
    }
}

impl From<kube::Error> for Refusal {
    fn from(error: kube::Error) -> Self {
        Self::ApiServer(error.into())
    }
}
