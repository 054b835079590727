//! Creates and deletes snapshots: the job of csi-snapshotter.

mod content;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::{DeleteSnapshotRequest, ListSnapshotsRequest, Snapshot};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::{ListParams, Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::Event;
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::Code;

use self::content::{FINALIZER, Source, Step};
use crate::api::error::Error;
use crate::api::events::Kind;
use crate::api::key::Key;
use crate::api::metadata::set_finalizer;
use crate::api::names::MANAGED_BY;
use crate::api::snapshots::{API_VERSION, VolumeSnapshotClass, VolumeSnapshotContent};
use crate::runtime::context::Context;
use crate::runtime::plugin::{UNCERTAIN, describe};
use crate::runtime::queue::{Attempts, Queue, Worker};
use crate::runtime::watch::{Listeners, Watches, watch};
use crate::volumes::ownership::Owner;
use crate::volumes::secrets;

/// How often to look whether the cluster knows snapshots.
const PAUSE: Duration = Duration::from_secs(10);
/// Some drivers copy the whole volume, and give up together with their caller.
const TIME_LIMIT: Duration = Duration::from_secs(60);
const CREATION_FAILED: &str = "SnapshotCreationFailed";

/// Takes care of snapshots as long as the controllers run, if the cluster has their CRDs.
pub(crate) fn start(context: &Context, watches: &mut Watches) {
    if !context.driver.can(ControllerCapability::CreateDeleteSnapshot) {
        return;
    }
    let plugin = context.plugin.clone().wait_at_least(TIME_LIMIT);
    let context = Context { plugin, ..context.clone() };
    watches.others.push(Box::pin(async move {
        wait_for_crds(&context.client).await;
        let contents = Api::<VolumeSnapshotContent>::all(context.client.clone());
        let queue = Arc::new(Queue::new(
            "snapshots",
            &context.stats,
            Snapshots { context: context.clone() },
        ));
        let listeners = || -> Listeners<VolumeSnapshotContent> {
            let (queue, driver) = (queue.clone(), context.driver.clone());
            vec![Box::new(move |event| {
                if let Event::Apply(content) | Event::InitApply(content) = event
                    && content.next_step(&driver) != Step::Nothing
                {
                    queue.add(Key::of(content));
                }
            })]
        };
        let Some(node) = context.driver.node() else {
            return watch(contents, None, listeners()).await;
        };
        let own = format!("{MANAGED_BY}={}", node.name);
        // Nobody says of these where they are.
        let unlabelled = format!("!{MANAGED_BY}");
        let own = watch(contents.clone(), Some(own), listeners());
        tokio::join!(own, watch(contents, Some(unlabelled), listeners())).0
    }));
}

async fn wait_for_crds(client: &Client) {
    let mut is_first = true;
    loop {
        let problem = match client.list_api_group_resources(API_VERSION).await {
            Ok(list) if list.resources.iter().any(|it| it.name == "volumesnapshotcontents") => {
                return;
            }
            Ok(_) => "not installed".to_owned(),
            Err(kube::Error::Api(status)) if status.is_not_found() => "not installed".to_owned(),
            Err(error) => error.to_string(),
        };
        if is_first {
            tracing::info!("waiting for the CRDs of snapshots: {problem}");
            is_first = false;
        }
        sleep(PAUSE).await;
    }
}

struct Snapshots {
    context: Context,
}

impl Worker for Snapshots {
    async fn work(&self, key: &Key, attempts: &mut Attempts) -> Result<(), Error> {
        let content = self.contents().get(&key.name).await?;
        let uid = &content.metadata.uid;
        match content.next_step(&self.context.driver) {
            Step::Nothing => Ok(()),
            Step::Adopt(source) => self.adopt(&content, source).await,
            Step::Make(source) => {
                attempts.begin(&(uid, "make"))?;
                self.make(&content, source).await
            }
            Step::Unmark => self.patch(&content, &content.mark(false)).await,
            Step::Delete { snapshot_id } => {
                attempts.begin(&(uid, "delete"))?;
                if let Some(snapshot_id) = snapshot_id {
                    self.delete(&content, snapshot_id).await?;
                }
                let contents = self.metadata();
                set_finalizer(&contents, &key.name, uid.as_deref(), FINALIZER, false).await
            }
        }
    }
}

impl Snapshots {
    /// Labels a snapshot if it is on this node. Then all controllers know whose it is.
    ///
    /// People who write a VolumeSnapshotContent for an existing snapshot do not set the label. The
    /// snapshot-controller only does so with `--enable-distributed-snapshotting`.
    async fn adopt(
        &self,
        content: &VolumeSnapshotContent,
        source: Source<'_>,
    ) -> Result<(), Error> {
        let driver = &self.context.driver;
        let is_here = match source {
            // CSI wants IDs to be unique among all snapshots of a driver.
            Source::Snapshot(id) => {
                driver.can(ControllerCapability::ListSnapshots)
                    && self.find(id, HashMap::new()).await.map_err(Error::Failed)?.is_some()
            }
            Source::Volume(id) => self.has_volume(id).await?,
        };
        if !is_here {
            return Ok(());
        }
        let version = &content.metadata.resource_version;
        // With the version, another node that was faster stays the owner.
        let node = driver.node().map(|node| &node.name);
        let labels = json!({"resourceVersion": version, "labels": {MANAGED_BY: node}});
        self.patch(content, &json!({"metadata": labels})).await
    }

    async fn has_volume(&self, id: &str) -> Result<bool, Error> {
        let Context { client, driver, .. } = &self.context;
        let own = ListParams::default().labels(&driver.selector());
        let volumes = Api::<PersistentVolume>::all(client.clone()).list(&own).await?;
        let own = volumes.iter().filter(|it| driver.owner_of_volume(it) == Owner::Us);
        Ok(own.filter_map(|it| it.spec.as_ref()?.csi.as_ref()).any(|csi| csi.volume_handle == id))
    }

    /// Asks the driver for a snapshot.
    async fn find(
        &self,
        id: &str,
        secrets: HashMap<String, String>,
    ) -> Result<Option<Snapshot>, String> {
        let plugin = &self.context.plugin;
        let snapshot_id = id.to_owned();
        let request = ListSnapshotsRequest { snapshot_id, secrets, ..Default::default() };
        let answer = plugin.call(plugin.controller().list_snapshots(request)).await;
        let answer = answer.map_err(|status| describe(&status))?;
        // A driver may ignore the filter.
        let mut snapshots = answer.entries.into_iter().filter_map(|entry| entry.snapshot);
        Ok(snapshots.find(|snapshot| snapshot.snapshot_id == id))
    }

    /// Creates a snapshot, or asks whether it is ready now.
    async fn make(&self, content: &VolumeSnapshotContent, source: Source<'_>) -> Result<(), Error> {
        let snapshot = match source {
            Source::Volume(id) => self.create(content, id).await?,
            Source::Snapshot(id) => self.check(content, id).await?,
        };
        self.patch_status(content, &content.save(&snapshot)).await?;
        self.patch(content, &content.mark(false)).await?;
        if !snapshot.ready_to_use {
            return Err(Error::Failed("the snapshot is not ready yet".to_owned()));
        }
        tracing::info!(snapshot = snapshot.snapshot_id, "snapshot ready");
        self.context.space_changed.notify_one();
        Ok(())
    }

    async fn create(
        &self,
        content: &VolumeSnapshotContent,
        volume_id: &str,
    ) -> Result<Snapshot, Error> {
        let Context { client, plugin, settings, .. } = &self.context;
        let class = self.class(content).await?;
        let mut request = match content.request(volume_id, class, settings) {
            Ok(request) => request,
            Err(reason) => return Err(self.fail(content, CREATION_FAILED, reason).await),
        };
        if settings.extra_create_metadata {
            request.parameters.extend(content.metadata_parameters());
        }
        request.secrets = match secrets::read(client, content.secret().as_ref()).await {
            Err(Error::Failed(reason)) => {
                return Err(self.fail(content, CREATION_FAILED, reason).await);
            }
            secrets => secrets?,
        };
        // The snapshot-controller adds it too, but maybe only after somebody has deleted the object.
        set_finalizer(
            &self.metadata(),
            &content.name_any(),
            content.uid().as_deref(),
            FINALIZER,
            true,
        )
        .await?;
        // If the answer gets lost, nobody knows the ID with which the snapshot can be deleted.
        if content.status.as_ref().is_none_or(|status| status.snapshot_handle.is_none()) {
            self.patch(content, &content.mark(true)).await?;
        }
        match plugin.call(plugin.controller().create_snapshot(request)).await {
            Ok(answer) => Ok(answer.snapshot.unwrap_or_default()),
            Err(status) => {
                if !may_exist(status.code(), content.is_unfinished()) {
                    self.patch(content, &content.mark(false)).await?;
                }
                Err(self.fail(content, CREATION_FAILED, describe(&status)).await)
            }
        }
    }

    async fn class(
        &self,
        content: &VolumeSnapshotContent,
    ) -> Result<Option<VolumeSnapshotClass>, Error> {
        let classes = Api::<VolumeSnapshotClass>::all(self.context.client.clone());
        match &content.spec.volume_snapshot_class_name {
            Some(name) => Ok(classes.get_opt(name).await?),
            None => Ok(None),
        }
    }

    /// Looks for a snapshot that somebody else has made.
    async fn check(&self, content: &VolumeSnapshotContent, id: &str) -> Result<Snapshot, Error> {
        if !self.context.driver.can(ControllerCapability::ListSnapshots) {
            let (snapshot_id, ready_to_use) = (id.to_owned(), true);
            return Ok(Snapshot { snapshot_id, ready_to_use, ..Snapshot::default() });
        }
        let reason = match self.look_up(content, id).await {
            Ok(Some(snapshot)) => return Ok(snapshot),
            Ok(None) => format!("snapshot {id} not found"),
            Err(Error::Failed(reason)) => reason,
            Err(error) => return Err(error),
        };
        Err(self.fail(content, "SnapshotContentCheckandUpdateFailed", reason).await)
    }

    /// Asks the driver for a snapshot with the secret that its class names.
    async fn look_up(
        &self,
        content: &VolumeSnapshotContent,
        id: &str,
    ) -> Result<Option<Snapshot>, Error> {
        let parameters = self.class(content).await?.unwrap_or_default().parameters;
        let secret = secrets::for_listing(&parameters, &content.name_any());
        let secret = secret.map_err(Error::Failed)?;
        let secrets = secrets::read(&self.context.client, secret.as_ref()).await?;
        self.find(id, secrets).await.map_err(Error::Failed)
    }

    /// Deletes a snapshot in the driver.
    async fn delete(&self, content: &VolumeSnapshotContent, id: &str) -> Result<(), Error> {
        let Context { client, plugin, events, space_changed, .. } = &self.context;
        let result = match secrets::read(client, content.secret().as_ref()).await {
            Err(Error::Failed(reason)) => Err(reason),
            secrets => {
                let request =
                    DeleteSnapshotRequest { snapshot_id: id.to_owned(), secrets: secrets? };
                let answer = plugin.call(plugin.controller().delete_snapshot(request)).await;
                answer.map_err(|status| describe(&status))
            }
        };
        if let Err(reason) = result {
            events.write(&content.object_ref(&()), Kind::Warning, "SnapshotDeleteError", &reason);
            return Err(Error::Failed(reason));
        }
        tracing::info!(snapshot = id, "snapshot deleted");
        space_changed.notify_one();
        self.patch_status(content, &VolumeSnapshotContent::save_deletion()).await
    }

    /// Says on the snapshot why it is not ready.
    async fn fail(
        &self,
        content: &VolumeSnapshotContent,
        event: &'static str,
        reason: String,
    ) -> Error {
        let events = &self.context.events;
        events.write(&content.object_ref(&()), Kind::Warning, event, &reason);
        if let Some(patch) = content.save_error(&reason)
            && let Err(error) = self.patch_status(content, &patch).await
        {
            tracing::debug!(content = content.name_any(), "cannot write the status: {error}");
        }
        Error::Failed(reason)
    }

    async fn patch(&self, content: &VolumeSnapshotContent, patch: &Value) -> Result<(), Error> {
        let (name, parameters) = (content.name_any(), PatchParams::default());
        self.contents().patch(&name, &parameters, &Patch::Merge(patch)).await?;
        Ok(())
    }

    async fn patch_status(
        &self,
        content: &VolumeSnapshotContent,
        patch: &Value,
    ) -> Result<(), Error> {
        let (name, parameters) = (content.name_any(), PatchParams::default());
        self.contents().patch_status(&name, &parameters, &Patch::Merge(patch)).await?;
        Ok(())
    }

    fn contents(&self) -> Api<VolumeSnapshotContent> {
        Api::all(self.context.client.clone())
    }

    fn metadata(&self) -> Api<PartialObjectMeta<VolumeSnapshotContent>> {
        Api::all(self.context.client.clone())
    }
}

/// Whether there may be a snapshot after an error, or if it `was_uncertain` already.
fn may_exist(code: Code, was_uncertain: bool) -> bool {
    match code {
        // Otherwise nobody could delete a snapshot for which the disk has no room.
        Code::ResourceExhausted => was_uncertain,
        code => UNCERTAIN.contains(&code),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_create_snapshot() {
        for code in 1..=16 {
            let (code, is_uncertain) = (Code::from(code), [1, 4, 10, 14].contains(&code));
            assert_eq!(may_exist(code, false), is_uncertain, "{code:?}");
            let is_uncertain = is_uncertain || code == Code::ResourceExhausted;
            assert_eq!(may_exist(code, true), is_uncertain, "{code:?}");
        }
    }
}
