//! Attaches volumes to nodes and detaches them: the job of external-attacher.

mod comparison;

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::{ControllerPublishVolumeRequest, ControllerUnpublishVolumeRequest};
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::{CSINode, VolumeAttachment};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::Event;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::api::error::Error;
use crate::api::key::Key;
use crate::api::metadata::set_finalizer;
use crate::api::names::object_name;
use crate::runtime::context::Context;
use crate::runtime::plugin::describe;
use crate::runtime::queue::{Attempts, Queue, Worker};
use crate::runtime::watch::Watches;
use crate::volumes::access;
use crate::volumes::attached::AttachedVolumes;
use crate::volumes::driver::Driver;
use crate::volumes::secrets;

/// The driver's name for a node, in case the node is gone when the volume has to be detached.
const NODE_ID: &str = "csi.alpha.kubernetes.io/node-id";
/// Until it is looked at again whether a volume is still attached. Usually a change comes first.
const LONGEST_WAIT: Duration = Duration::from_secs(5 * 60);
/// Clouds take their time.
const TIME_LIMIT: Duration = Duration::from_secs(15);

/// Attaches and detaches volumes as long as the controllers run.
pub(crate) fn start(context: &Context, watches: &mut Watches) {
    let plugin = context.plugin.clone().wait_at_least(TIME_LIMIT);
    let context = Context { plugin, ..context.clone() };
    let driver = Arc::clone(&context.driver);
    let attachments = Attachments { context: context.clone(), lost: Mutex::default() };
    let queue = Arc::new(Queue::new("attachments", &context.stats, attachments));
    comparison::start(&context, watches, Arc::clone(&queue));
    let releases = Releases { context: context.clone(), used: watches.used() };
    let releases = Arc::new(Queue::new("detached_volumes", &context.stats, releases));

    let (own, volumes) = (Arc::clone(&driver), Arc::clone(&releases));
    watches.volumes.push(Box::new(move |event| {
        if let Event::Apply(volume) | Event::InitApply(volume) = event
            && needs_release(volume, &own)
        {
            volumes.add(Key::of(volume));
        }
    }));
    watches.attachments.push(Box::new(move |event| match event {
        Event::Apply(attachment) | Event::InitApply(attachment) => {
            if next_step(attachment, &driver) != Step::Nothing {
                queue.add(Key::of(attachment));
            }
        }
        Event::Delete(_) | Event::InitDone => releases.wake_all(),
        Event::Init => {}
    }));
}

/// What a VolumeAttachment needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    Attach,
    Detach,
}

fn next_step(attachment: &VolumeAttachment, driver: &Driver) -> Step {
    let is_attached = attachment.status.as_ref().is_some_and(|status| status.attached);
    if !driver.owns_attachment(attachment) {
        return Step::Nothing;
    }
    if attachment.metadata.deletion_timestamp.is_none() {
        return if is_attached { Step::Nothing } else { Step::Attach };
    }
    // Without it, the volume has never been attached, or is detached by now.
    let is_protected = attachment.finalizers().contains(&finalizer(driver));
    if is_protected { Step::Detach } else { Step::Nothing }
}

/// Keeps a VolumeAttachment until its volume is detached, and a PersistentVolume as long as one needs
/// it.
fn finalizer(driver: &Driver) -> String {
    format!("external-attacher/{}", object_name(&driver.name))
}

struct Attachments {
    context: Context,
    /// Attachments that are there for Kubernetes, but not for the driver.
    lost: Mutex<HashSet<String>>,
}

impl Worker for Attachments {
    async fn work(&self, key: &Key, attempts: &mut Attempts) -> Result<(), Error> {
        let attachments = self.attachments();
        let attachment = attachments.get(&key.name).await?;
        let mut step = next_step(&attachment, &self.context.driver);
        if self.lock().remove(&key.name)
            && step == Step::Nothing
            && attachment.metadata.deletion_timestamp.is_none()
        {
            step = Step::Attach;
        }
        let result = match step {
            Step::Nothing => return Ok(()),
            Step::Attach => {
                attempts.begin(&(&attachment.metadata.uid, "attach"))?;
                self.attach(&attachment).await
            }
            Step::Detach => {
                attempts.begin(&(&attachment.metadata.uid, "detach"))?;
                self.detach(&attachment).await
            }
        };
        match result {
            Ok(()) => Ok(()),
            Err(Problem::ApiServer(error)) => Err(error),
            Err(Problem::Other(reason, code)) => {
                let error = json!({
                    "message": reason,
                    "time": Time(Timestamp::now()),
                    "errorCode": code.map(|code| code as i32),
                });
                let field = if step == Step::Attach { "attachError" } else { "detachError" };
                self.save(&attachment, &json!({field: error})).await?;
                Err(Error::Failed(reason))
            }
        }
    }
}

/// Why a volume is not attached or detached.
enum Problem {
    ApiServer(Error),
    Other(String, Option<Code>),
}

impl<E: Into<Error>> From<E> for Problem {
    fn from(error: E) -> Self {
        match error.into() {
            // Users look for the reason on the VolumeAttachment.
            Error::Failed(reason) => Self::Other(reason, None),
            error => Self::ApiServer(error),
        }
    }
}

impl Problem {
    fn new(reason: impl Into<String>) -> Self {
        Self::Other(reason.into(), None)
    }

    fn of_driver(status: &Status) -> Self {
        Self::Other(describe(status), Some(status.code()))
    }
}

impl Attachments {
    /// Attaches a volume although it is attached for Kubernetes.
    fn attach_again(&self, name: &str) {
        self.lock().insert(name.to_owned());
    }

    fn lock(&self) -> MutexGuard<'_, HashSet<String>> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn attach(&self, attachment: &VolumeAttachment) -> Result<(), Problem> {
        let Context { client, driver, plugin, settings, .. } = &self.context;
        if !driver.can(ControllerCapability::PublishUnpublishVolume) {
            return Ok(self.save(attachment, &json!({"attached": true})).await?);
        }
        // What fails before the VolumeAttachment is protected does not keep it from being deleted.
        let volume = self.volume(attachment).await?;
        let name = volume.name_any();
        if volume.metadata.deletion_timestamp.is_some() {
            return Err(Problem::new(format!("PersistentVolume {name} is being deleted")));
        }
        let spec = volume.spec.unwrap_or_default();
        let (finalizer, uid) = (finalizer(driver), volume.metadata.uid.as_deref());
        let volumes = Api::<PartialObjectMeta<PersistentVolume>>::all(client.clone());
        if !name.is_empty() {
            set_finalizer(&volumes, &name, uid, &finalizer, true).await?;
        }
        let csi = spec.csi.clone().unwrap_or_default();
        let secrets = secrets::read(client, csi.controller_publish_secret_ref.as_ref()).await?;
        let node = &attachment.spec.node_name;
        let node_id = self
            .node_id(node)
            .await?
            .ok_or_else(|| Problem::new(format!("the driver is not registered on node {node}")))?;

        let mut finalizers = attachment.finalizers().to_vec();
        if !finalizers.contains(&finalizer) {
            finalizers.push(finalizer);
        }
        let patch = json!({"metadata": {
            "resourceVersion": attachment.metadata.resource_version,
            "finalizers": finalizers,
            "annotations": {NODE_ID: node_id},
        }});
        let attachments = self.attachments();
        attachments
            .patch(&attachment.name_any(), &PatchParams::default(), &Patch::Merge(patch))
            .await?;
        let request = ControllerPublishVolumeRequest {
            volume_id: csi.volume_handle,
            node_id,
            volume_capability: Some(
                access::capability(&spec, driver, &settings.default_fstype)
                    .map_err(Problem::new)?,
            ),
            readonly: csi.read_only == Some(true)
                && driver.can(ControllerCapability::PublishReadonly),
            secrets,
            volume_context: csi.volume_attributes.unwrap_or_default().into_iter().collect(),
        };
        let answer = plugin.call(plugin.controller().controller_publish_volume(request)).await;
        let answer = answer.map_err(|status| Problem::of_driver(&status))?;
        let context: BTreeMap<_, _> = answer.publish_context.into_iter().collect();
        let context = (!context.is_empty()).then_some(context);
        let status = json!({"attached": true, "attachmentMetadata": context, "attachError": null});
        self.save(attachment, &status).await?;
        tracing::info!(volume = name, node, "volume attached");
        Ok(())
    }

    async fn detach(&self, attachment: &VolumeAttachment) -> Result<(), Problem> {
        let Context { client, plugin, driver, .. } = &self.context;
        let volume = self.volume(attachment).await?;
        let name = volume.name_any();
        let csi = volume.spec.unwrap_or_default().csi.unwrap_or_default();
        let secrets = secrets::read(client, csi.controller_publish_secret_ref.as_ref()).await?;
        let node = &attachment.spec.node_name;
        let node_id = match self.node_id(node).await? {
            Some(node_id) => node_id,
            None => attachment.annotations().get(NODE_ID).cloned().ok_or_else(|| {
                Problem::new(format!("node {node} is gone, and its ID is not known"))
            })?,
        };
        if driver.can(ControllerCapability::PublishUnpublishVolume) {
            let request = ControllerUnpublishVolumeRequest {
                volume_id: csi.volume_handle,
                node_id,
                secrets,
                ..ControllerUnpublishVolumeRequest::default()
            };
            let answer =
                plugin.call(plugin.controller().controller_unpublish_volume(request)).await;
            answer.map_err(|status| Problem::of_driver(&status))?;
        }
        // In the other order, the next look at it would detach the volume a second time.
        let attachments = Api::<PartialObjectMeta<VolumeAttachment>>::all(client.clone());
        let uid = attachment.metadata.uid.as_deref();
        set_finalizer(&attachments, &attachment.name_any(), uid, &finalizer(driver), false).await?;
        let status = json!({"attached": false, "attachmentMetadata": null, "detachError": null});
        match self.save(attachment, &status).await {
            Ok(()) | Err(Error::Gone) => {}
            Err(error) => return Err(error.into()),
        }
        tracing::info!(volume = name, node, "volume detached");
        Ok(())
    }

    /// The volume that has to be attached. Without a name if a pod describes it.
    async fn volume(&self, attachment: &VolumeAttachment) -> Result<PersistentVolume, Problem> {
        let source = &attachment.spec.source;
        if let Some(spec) = &source.inline_volume_spec {
            return Ok(PersistentVolume {
                spec: Some(spec.clone()),
                ..PersistentVolume::default()
            });
        }
        let name = source.persistent_volume_name.as_deref().unwrap_or_default();
        let volumes = Api::<PersistentVolume>::all(self.context.client.clone());
        let volume = volumes.get_opt(name).await?;
        volume.ok_or_else(|| Problem::new(format!("PersistentVolume {name} does not exist")))
    }

    /// What the driver calls a node.
    async fn node_id(&self, node: &str) -> Result<Option<String>, Error> {
        let Context { client, driver, .. } = &self.context;
        let node = Api::<CSINode>::all(client.clone()).get_opt(node).await?;
        Ok(node.and_then(|node| Some(driver.entry_in(&node)?.node_id.clone())))
    }

    async fn save(&self, attachment: &VolumeAttachment, status: &Value) -> Result<(), Error> {
        let patch = json!({"metadata": {"uid": attachment.metadata.uid}, "status": status});
        let (name, parameters) = (attachment.name_any(), PatchParams::default());
        self.attachments().patch_status(&name, &parameters, &Patch::Merge(patch)).await?;
        Ok(())
    }

    fn attachments(&self) -> Api<VolumeAttachment> {
        Api::all(self.context.client.clone())
    }
}

/// Lets PersistentVolumes go when their last VolumeAttachment has gone.
struct Releases {
    context: Context,
    used: AttachedVolumes,
}

fn needs_release(volume: &impl ResourceExt, driver: &Driver) -> bool {
    volume.meta().deletion_timestamp.is_some() && volume.finalizers().contains(&finalizer(driver))
}

impl Worker for Releases {
    async fn work(&self, key: &Key, attempts: &mut Attempts) -> Result<(), Error> {
        let Context { client, driver, .. } = &self.context;
        let volumes = Api::<PartialObjectMeta<PersistentVolume>>::all(client.clone());
        let volume = volumes.get(&key.name).await?;
        if !needs_release(&volume, driver) {
            return Ok(());
        }
        if self.used.has(&key.name) != Some(false) {
            attempts.pause_for(LONGEST_WAIT);
            return Err(Error::Paused);
        }
        let uid = volume.metadata.uid.as_deref();
        set_finalizer(&volumes, &key.name, uid, &finalizer(driver), false).await
    }
}
