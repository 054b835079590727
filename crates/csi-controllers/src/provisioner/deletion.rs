//! Deletes volumes whose claims are gone: the other half of external-provisioner's job.

use std::collections::{BTreeMap, HashMap};
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::DeleteVolumeRequest;
use k8s_openapi::api::core::v1::{PersistentVolume, SecretReference};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::Event;
use kube::{Api, Resource, ResourceExt};
use serde_json::json;
use tokio::time::sleep;
use tonic::Code;

use crate::api::error::Error;
use crate::api::events::Kind;
use crate::api::key::Key;
use crate::api::metadata::set_finalizer;
use crate::api::names::{DELETION_SECRET, FINALIZER};
use crate::api::pages;
use crate::runtime::context::Context;
use crate::runtime::plugin::describe;
use crate::runtime::queue::{Attempts, Queue, Worker};
use crate::runtime::watch::Watches;
use crate::volumes::attached::AttachedVolumes;
use crate::volumes::driver::Driver;
use crate::volumes::secrets::{self, Secrets, Values};

const PAUSE: Duration = Duration::from_secs(5);
/// A volume is released a moment before the kubelet has unmounted it.
const TIME_TO_UNMOUNT: Duration = Duration::from_secs(10);
const PAUSE_FOR_UNMOUNT: Duration = Duration::from_millis(500);
/// Usually a change comes first.
const PAUSE_FOR_DETACH: Duration = Duration::from_secs(60);

/// Deletes volumes as long as the controllers run.
pub(crate) fn start(context: &Context, watches: &mut Watches) {
    // On a node, the kubelet has to release them first.
    let is_attached = context.driver.can(ControllerCapability::PublishUnpublishVolume);
    let used = is_attached.then(|| watches.used());
    let worker = Deletion { context: context.clone(), used };
    let queue = Arc::new(Queue::new("deletion", &context.stats, worker));
    if is_attached {
        let queue = Arc::clone(&queue);
        watches.attachments.push(Box::new(move |event| match event {
            Event::Delete(attachment) => {
                if let Some(volume) = &attachment.spec.source.persistent_volume_name {
                    queue.wake(&Key { namespace: String::new(), name: volume.clone() });
                }
            }
            Event::InitDone => queue.wake_all(),
            _ => {}
        }));
    }
    let driver = Arc::clone(&context.driver);
    watches.volumes.push(Box::new(move |event| match event {
        Event::Apply(volume) | Event::InitApply(volume)
            if next_step(volume, &driver) != Step::Nothing =>
        {
            queue.add(Key::of(volume));
        }
        _ => {}
    }));
    if context.driver.node().is_none() {
        return;
    }
    let context = context.clone();
    watches.others.push(Box::pin(async move {
        while let Err(error) = adopt_volumes(&context).await {
            tracing::warn!("cannot look for volumes of external-provisioner: {error}");
            sleep(PAUSE).await;
        }
        pending().await
    }));
}

/// Deletes the volumes that are taken care of here.
struct Deletion {
    context: Context,
    /// Which volumes are attached, if the driver attaches them.
    used: Option<AttachedVolumes>,
}

/// What a volume needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    /// Its PersistentVolume must not go before the volume.
    Protect,
    /// Its PersistentVolume may go, and the volume stays.
    Release,
    Delete,
}

/// Decides what a volume needs. Nothing, if it is not surely taken care of here.
fn next_step(volume: &PersistentVolume, driver: &Driver) -> Step {
    let (Some(spec), Some(status)) = (&volume.spec, &volume.status) else { return Step::Nothing };
    if !driver.may_delete(volume) {
        return Step::Nothing;
    }
    let is_protected = volume.finalizers().iter().any(|it| it == FINALIZER);
    let is_being_deleted = volume.metadata.deletion_timestamp.is_some();
    match (spec.persistent_volume_reclaim_policy.as_deref(), status.phase.as_deref()) {
        (Some("Delete"), Some("Released")) if is_protected || !is_being_deleted => Step::Delete,
        (Some("Delete"), Some("Bound")) if !is_protected && !is_being_deleted => Step::Protect,
        (Some("Retain" | "Recycle"), _) if is_protected => Step::Release,
        _ => Step::Nothing,
    }
}

impl Worker for Deletion {
    async fn work(&self, key: &Key, attempts: &mut Attempts) -> Result<(), Error> {
        let Context { client, driver, .. } = &self.context;
        // What the watch has seen may be old, and a deleted volume does not come back.
        let volume = Api::<PersistentVolume>::all(client.clone()).get(&key.name).await?;
        let uid = volume.metadata.uid.as_deref();
        let metadata = Api::<PartialObjectMeta<PersistentVolume>>::all(client.clone());
        let is_used = self.used.as_ref().map_or(Some(false), |used| used.has(&key.name));
        match next_step(&volume, driver) {
            Step::Nothing => Ok(()),
            Step::Protect => set_finalizer(&metadata, &key.name, uid, FINALIZER, true).await,
            Step::Release => set_finalizer(&metadata, &key.name, uid, FINALIZER, false).await,
            Step::Delete if is_used != Some(false) => {
                if is_used == Some(true) {
                    let (about, note) =
                        (volume.object_ref(&()), "Waiting until the volume is detached");
                    self.context.events.write(&about, Kind::Normal, "VolumeDelete", note);
                }
                attempts.pause_for(PAUSE_FOR_DETACH);
                Err(Error::Paused)
            }
            Step::Delete => {
                attempts.begin(&uid)?;
                self.delete(&volume, attempts).await?;
                let preconditions =
                    Some(Preconditions { uid: volume.uid(), resource_version: None });
                let parameters = DeleteParams { preconditions, ..DeleteParams::default() };
                let deleted = metadata.delete(&key.name, &parameters).await;
                deleted.map_err(Error::of_change)?;
                set_finalizer(&metadata, &key.name, uid, FINALIZER, false).await
            }
        }
    }
}

impl Deletion {
    /// Deletes a volume in the driver.
    async fn delete(
        &self,
        volume: &PersistentVolume,
        attempts: &mut Attempts,
    ) -> Result<(), Error> {
        let Context { client, plugin, events, stats, .. } = &self.context;
        let start = Instant::now();
        let class = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.clone());
        let labels = [("class", class.unwrap_or_default())];
        let csi = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
        let volume_id = csi.map(|csi| csi.volume_handle.clone()).unwrap_or_default();
        let secrets = match secrets::read(client, self.secret(volume).await?.as_ref()).await {
            // It may have gone with the claim's namespace, and not every driver needs it here.
            Err(Error::Failed(reason)) => {
                let volume = volume.name_any();
                tracing::warn!(volume, "deleting the volume without its secret: {reason}");
                HashMap::new()
            }
            secrets => secrets?,
        };
        let request = DeleteVolumeRequest { volume_id, secrets };
        if let Err(status) = plugin.call(plugin.controller().delete_volume(request)).await {
            if status.code() == Code::FailedPrecondition
                && is_just_released(volume, Timestamp::now())
            {
                attempts.pause_for(PAUSE_FOR_UNMOUNT);
                return Err(Error::Paused);
            }
            let reason = describe(&status);
            events.write(&volume.object_ref(&()), Kind::Warning, "VolumeFailedDelete", &reason);
            stats.deleted.fail(&labels);
            return Err(Error::Failed(reason));
        }
        stats.deleted.succeed(&labels, start.elapsed());
        tracing::info!(volume = volume.name_any(), "volume deleted");
        self.context.space_changed.notify_one();
        Ok(())
    }

    /// The secret with which a volume is deleted.
    async fn secret(&self, volume: &PersistentVolume) -> Result<Option<SecretReference>, Error> {
        if volume.annotations().contains_key(DELETION_SECRET[0]) {
            return Ok(secrets::annotated(volume, DELETION_SECRET));
        }
        // Releases of external-provisioner before 3.2 left no annotation.
        let spec = volume.spec.clone().unwrap_or_default();
        let class = spec.storage_class_name.filter(|name| !name.is_empty());
        let Some(class) = class else { return Ok(None) };
        let classes = Api::<StorageClass>::all(self.context.client.clone());
        let class = classes.get_opt(&class).await?.unwrap_or_default();
        let claim = spec.claim_ref.unwrap_or_default();
        let values = Values {
            volume: &volume.name_any(),
            namespace: claim.namespace.as_deref().unwrap_or_default(),
            claim: claim.name.as_deref().unwrap_or_default(),
            annotations: &BTreeMap::new(),
        };
        let secrets = Secrets::of(&class.parameters.unwrap_or_default(), &values);
        Ok(secrets.map_err(Error::Failed)?.provisioner)
    }
}

fn is_just_released(volume: &PersistentVolume, now: Timestamp) -> bool {
    let status = volume.status.as_ref();
    let released = status.and_then(|status| status.last_phase_transition_time.as_ref());
    released.is_some_and(|time| now.duration_since(time.0).unsigned_abs() < TIME_TO_UNMOUNT)
}

/// Labels the volumes of this node that somebody else has made, so that they are watched too.
async fn adopt_volumes(context: &Context) -> Result<(), Error> {
    let driver = &context.driver;
    let volumes = Api::<PersistentVolume>::all(context.client.clone());
    let labels = driver.labels();
    let unlabelled = labels.keys().map(|key| format!("!{key}")).collect::<Vec<_>>().join(",");
    let mut own = Vec::new();
    pages::for_each(&volumes, ListParams::default().labels(&unlabelled), |volume| {
        if driver.may_delete(&volume) {
            own.push((volume.name_any(), volume.uid()));
        }
    })
    .await?;
    for (name, uid) in own {
        let patch = Patch::Merge(json!({"metadata": {"uid": uid, "labels": labels}}));
        volumes.patch(&name, &PatchParams::default(), &patch).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::api::names::PROVISIONED_BY;

    fn step(phase: &str, policy: &str, change: impl FnOnce(&mut Value)) -> Step {
        let driver = Driver::example();
        let mut volume = json!({
            "metadata": {
                "finalizers": ["kubernetes.io/pv-protection", FINALIZER],
                "annotations": {PROVISIONED_BY: "loop.csi.internal"},
            },
            "spec": {
                "csi": {"driver": "loop.csi.internal", "volumeHandle": "pvc-f0e1"},
                "persistentVolumeReclaimPolicy": policy,
                "nodeAffinity": {"required": {"nodeSelectorTerms": [
                    {"matchExpressions": [{"key": "node", "operator": "In", "values": ["node-1"]}]}
                ]}},
            },
            "status": {"phase": phase},
        });
        change(&mut volume);
        next_step(&from_value(volume).unwrap(), &driver)
    }

    fn unprotected(volume: &mut Value) {
        volume["metadata"]["finalizers"] = json!(["kubernetes.io/pv-protection"]);
    }

    fn being_deleted(volume: &mut Value) {
        volume["metadata"]["deletionTimestamp"] = json!("2026-01-02T03:04:05Z");
    }

    #[test]
    fn steps() {
        for (phase, policy, change, expected) in [
            ("Released", "Delete", (|_| {}) as fn(&mut Value), Step::Delete),
            ("Released", "Delete", being_deleted, Step::Delete),
            ("Released", "Delete", unprotected, Step::Delete),
            // The volume is already deleted.
            (
                "Released",
                "Delete",
                |it| {
                    unprotected(it);
                    being_deleted(it);
                },
                Step::Nothing,
            ),
            ("Released", "Retain", |_| {}, Step::Release),
            ("Released", "Retain", unprotected, Step::Nothing),
            ("Bound", "Delete", |_| {}, Step::Nothing),
            ("Bound", "Delete", being_deleted, Step::Nothing),
            ("Bound", "Delete", unprotected, Step::Protect),
            ("Bound", "Retain", |_| {}, Step::Release),
            ("Available", "Delete", |_| {}, Step::Nothing),
            ("Pending", "Delete", |_| {}, Step::Nothing),
            ("Failed", "Delete", |_| {}, Step::Nothing),
        ] {
            assert_eq!(step(phase, policy, change), expected, "{phase} {policy}");
        }
    }

    #[test]
    fn foreign_volumes_are_left_alone() {
        let changes: [fn(&mut Value); 5] = [
            |it| it["metadata"]["annotations"][PROVISIONED_BY] = json!("other.csi.internal"),
            |it| it["spec"]["csi"]["driver"] = json!("other.csi.internal"),
            |it| it["spec"]["csi"] = Value::Null,
            |it| it["spec"]["nodeAffinity"] = Value::Null,
            |it| {
                let terms = &mut it["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
                terms[0]["matchExpressions"][0]["values"] = json!(["node-2"]);
            },
        ];
        for (index, change) in changes.into_iter().enumerate() {
            for policy in ["Delete", "Retain"] {
                assert_eq!(step("Released", policy, change), Step::Nothing, "{index}");
            }
        }
        // Somebody has written this PersistentVolume, not a provisioner.
        let written = step("Released", "Delete", |it| it["metadata"]["annotations"] = Value::Null);
        assert_eq!(written, Step::Delete);
    }

    #[test]
    fn volumes_that_may_still_be_mounted() {
        let now: Timestamp = "2026-01-02T03:04:15Z".parse().unwrap();
        for (released, expected) in [
            (json!("2026-01-02T03:04:14Z"), true),
            (json!("2026-01-02T03:04:05Z"), false),
            // The clock of the API server is ahead.
            (json!("2026-01-02T03:04:17Z"), true),
            (json!(null), false),
        ] {
            let volume = json!({"status": {"lastPhaseTransitionTime": released}});
            let volume: PersistentVolume = from_value(volume).unwrap();
            assert_eq!(is_just_released(&volume, now), expected, "{released}");
        }
    }
}
