//! Detaches a disk from each machine to which it may be attached.
//!
//! A disk stays attached to an earlier machine if another VolumeAttachment needs it there. An
//! attachment can leak if the driver finishes a slow ControllerPublishVolume after the detach call.

use std::time::Duration;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::ControllerUnpublishVolumeRequest;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::ListParams;
use kube::{Resource, ResourceExt};
use serde_json::json;
use tonic::Code;

use super::target::{Disk, HANDLE, Target};
use super::{Attachments, finalizer, target};
use crate::api::error::Error;
use crate::api::key::Id;
use crate::api::metadata::{change_finalizer, merge_finalizer};
use crate::api::names::NODE_ID;
use crate::api::pages;
use crate::runtime::context::Context;
use crate::runtime::queue::Attempts;
use crate::volumes::secrets;

/// Some drivers fail permanently for a machine that is deleted. external-attacher never asks for an
/// earlier machine or a vanished attachment, so these calls must not block anything for long.
const TIME_FOR_EARLIER_MACHINES: Duration = Duration::from_secs(2 * 60);
const TIME_FOR_VANISHED_ATTACHMENTS: Duration = Duration::from_secs(10 * 60);

impl Attachments {
    /// Returns the attachment as it is afterwards, unless it is gone.
    pub(super) async fn detach(
        &self,
        mut attachment: VolumeAttachment,
        attempts: &mut Attempts,
    ) -> Result<VolumeAttachment, Error> {
        let Context { client, driver, events, .. } = &self.context;
        if driver.can(ControllerCapability::PublishUnpublishVolume)
            && let Some(target) = self.target(&attachment).await?
        {
            if let Some(error) = self.unpublish(&target).await? {
                if attempts.age() < TIME_FOR_EARLIER_MACHINES {
                    attempts.retry_within(TIME_FOR_EARLIER_MACHINES / 4);
                    return Err(error);
                }
                let reason: Error =
                    format!("volume {} may stay attached: {error}", target.disk.handle).into();
                tracing::warn!(attachment = attachment.name_any(), "{reason}");
                events.warning(attachment.object_ref(&()), "AttachmentFailed", &reason);
            }
            self.unconfirmed.remove(&attachment.name_any(), &target.disk);
            let spec = &attachment.spec;
            let (volume, node) = (&spec.source.persistent_volume_name, &spec.node_name);
            tracing::info!(volume, node, "volume detached");
        }
        // In the other order, the next look at it would detach the volume a second time.
        merge_finalizer(client, &attachment, &finalizer(driver), false).await?;
        change_finalizer(&mut attachment.metadata, &finalizer(driver), false);
        if attachment.finalizers().is_empty() {
            return Ok(attachment);
        }
        let status = json!({"attached": false, "attachmentMetadata": null, "detachError": null});
        self.save(&Id::of(&attachment), status).await
    }

    /// Undoes a call whose VolumeAttachment was removed before it had the result.
    pub(super) async fn detach_unconfirmed(
        &self,
        attachment: &str,
        mut target: Target,
        attempts: &Attempts,
    ) -> Result<(), Error> {
        let taken = self.machines_of_others(attachment, &target.disk, None).await?;
        target.node_ids.retain(|node_id| !taken.contains(node_id));
        let (volume, node_ids) = (&*target.disk.handle, &target.node_ids);
        match self.unpublish(&target).await.unwrap_or_else(Some) {
            None => tracing::warn!(
                attachment,
                volume,
                "detached a volume whose VolumeAttachment was deleted"
            ),
            Some(error) if attempts.age() < TIME_FOR_VANISHED_ATTACHMENTS => return Err(error),
            Some(error) => {
                tracing::warn!(
                    attachment,
                    volume,
                    ?node_ids,
                    "a volume may stay attached: {error}"
                );
            }
        }
        self.unconfirmed.remove(attachment, &target.disk);
        Ok(())
    }

    /// None if the disk is unknown, because its PV was replaced.
    async fn target(&self, attachment: &VolumeAttachment) -> Result<Option<Target>, Error> {
        let Some(disk) = self.disk(attachment).await? else {
            let reason = format!(
                "the PV now refers to another disk, and the attachment has no annotation {HANDLE}; detach \
                 the earlier disk by hand"
            );
            tracing::warn!(attachment = attachment.name_any(), "{reason}");
            let about = attachment.object_ref(&());
            self.context.events.warning(about, "AttachmentFailed", &reason.into());
            return Ok(None);
        };
        let node = &attachment.spec.node_name;
        let mut target = self.known_target(attachment, disk);
        // The same machine has another ID if a new release of the driver has changed the format.
        match self.node_ids.get(&self.context, node).await? {
            Some(node_id) => target.add(node_id),
            None if target.node_ids.is_empty() => {
                return Err(format!("node {node} was deleted, and its node ID is unknown").into());
            }
            None => {}
        }
        if let [earlier @ .., latest] = &target.node_ids[..]
            && !earlier.is_empty()
        {
            let (name, latest) = (attachment.name_any(), latest.clone());
            let volume = attachment.spec.source.persistent_volume_name.as_deref();
            let taken = self.machines_of_others(&name, &target.disk, volume).await?;
            target.node_ids.retain(|node_id| *node_id == latest || !taken.contains(node_id));
        }
        Ok(Some(target))
    }

    /// The machines on which other VolumeAttachments need a disk. An earlier machine may have joined the
    /// cluster again under another name.
    async fn machines_of_others(
        &self,
        attachment: &str,
        disk: &Disk,
        volume: Option<&str>,
    ) -> Result<Vec<String>, Error> {
        let mut node_ids = Vec::new();
        let add = |other: VolumeAttachment| {
            let has_disk = match Disk::recorded(&other) {
                Some(recorded) => recorded.handle == disk.handle,
                None => {
                    volume.is_some()
                        && other.spec.source.persistent_volume_name.as_deref() == volume
                }
            };
            if has_disk
                && other.name_any() != attachment
                && self.context.driver.owns_attachment(&other)
            {
                node_ids.extend(other.annotations().get(NODE_ID).cloned());
            }
        };
        pages::for_each(&self.attachments(), ListParams::default(), add).await?;
        Ok(node_ids)
    }

    async fn disk(&self, attachment: &VolumeAttachment) -> Result<Option<Disk>, Error> {
        let recorded = Disk::recorded(attachment);
        let name = attachment.spec.source.persistent_volume_name.as_deref();
        let fits = |disk: &Disk| match &recorded {
            Some(recorded) => recorded.handle == disk.handle,
            None => target::fits_name(attachment, &disk.handle),
        };
        // The PV comes first, because it may have been written again with a better secret.
        if let Some(disk) = name.and_then(|name| self.protected.get(name)).filter(fits) {
            return Ok(Some(disk));
        }
        let volume = match self.volume(attachment, false).await {
            Err(Error::Failed(_)) if recorded.is_some() => return Ok(recorded),
            volume => volume?,
        };
        if target::is_replaced(attachment, &volume) {
            return Ok(recorded);
        }
        match Disk::of(&volume) {
            Ok(disk) if recorded.is_none() || fits(&disk) => Ok(Some(disk)),
            Err(error) if recorded.is_none() => Err(error),
            _ => Ok(recorded),
        }
    }

    /// Fails if the call for the latest machine fails. Otherwise returns an error of an earlier machine.
    async fn unpublish(&self, target: &Target) -> Result<Option<Error>, Error> {
        let Context { client, plugin, .. } = &self.context;
        // Without it, a driver could look in another account and find nothing attached.
        let secrets = secrets::read(client, target.disk.secret.as_deref()).await?;
        let call = async |node_id: &String| {
            let request = ControllerUnpublishVolumeRequest {
                volume_id: target.disk.handle.to_string(),
                node_id: node_id.clone(),
                secrets: secrets.clone(),
                ..ControllerUnpublishVolumeRequest::default()
            };
            plugin.call(plugin.controller().controller_unpublish_volume(request)).await
        };
        let Some((latest, earlier)) = target.node_ids.split_last() else { return Ok(None) };
        // A failure for one machine must not keep the disk on another.
        let (result, mut has_detached, mut failure) = (call(latest).await, false, None);
        for node_id in earlier {
            match call(node_id).await {
                Ok(_) => has_detached = true,
                Err(Error::Driver(Code::NotFound | Code::InvalidArgument, _)) => {}
                Err(error) => {
                    failure = Some(format!("{error} (for the earlier machine {node_id})").into());
                }
            }
        }
        match result {
            // The disk has never been on the latest machine.
            Err(Error::Driver(Code::NotFound, _)) if has_detached => Ok(failure),
            result => result.map(|_| failure),
        }
    }
}
