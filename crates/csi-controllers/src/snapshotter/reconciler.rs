//! Creates, checks and deletes the snapshot of each VolumeSnapshotContent or
//! VolumeGroupSnapshotContent.
//!
//! A new content goes through these steps:
//!
//! 1. The content gets the finalizer, and a mark that says that its snapshot is being created.
//! 2. The reconciler calls CreateSnapshot, and repeats the call until the snapshot is ready.
//! 3. After each response, the snapshot's ID is saved in the status, and then the mark is removed.
//!    The mark is also removed after an error that proves that no snapshot exists.
//!
//! A content with the mark keeps its finalizer. Its creation is finished first, because only the
//! response contains the ID with which the snapshot can be deleted.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use csi_identity::ControllerCapability;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::{DynamicObject, Patch};
use serde_json::{Value, from_value, json};
use tonic::Code;

use super::driver_calls::{self, SnapshotHandle, SnapshotResponse, SourceVolumes};
use super::group_readiness::UnreadyGroupCache;
use super::kind_names::{GROUP_SNAPSHOT_NAMES, IMPORTED_MEMBER_LABEL, SINGLE_SNAPSHOT_NAMES};
use super::snapshot_content::{SnapshotOrigin, SnapshotStep};
use crate::api::error::ReconcileError;
use crate::api::metadata::set_custom_resource_finalizer;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::single_line::to_single_line;
use crate::api::snapshot_types::{SnapshotContent, SnapshotKind};
use crate::runtime::call_tracking::{set_call_copies_data, set_call_namespace};
use crate::runtime::context::ControllerContext;
use crate::runtime::driver_client::UNKNOWN_OUTCOME_CODES;
use crate::runtime::queue::{Reconciler, RetryState};
use crate::volumes::capacity_changes::CapacityChange;
use crate::volumes::secrets;

/// The reconciler that creates and deletes snapshots in the driver. One instance handles either
/// VolumeSnapshotContents or VolumeGroupSnapshotContents.
pub(super) struct SnapshotReconciler {
    pub(super) context: ControllerContext,
    /// The kind and API version of the snapshot contents. It is set before their watch starts.
    kind: OnceLock<SnapshotKind>,
    groups: UnreadyGroupCache,
}

impl Reconciler for SnapshotReconciler {
    const QUEUE_NAME: &str = "snapshots";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let content = &self.content_api().get(&id.key.name).await?;
        let id = &ObjectId::from_object(content);
        let step = content.next_step(&self.context.driver);
        set_call_namespace(content.spec.snapshot_ref.namespace.as_deref().unwrap_or_default());
        set_call_copies_data(matches!(step, SnapshotStep::Make(SnapshotOrigin::New(_))));
        match step {
            SnapshotStep::Nothing | SnapshotStep::Adopt => Ok(()),
            SnapshotStep::Make(source) => {
                let is_creation = matches!(source, SnapshotOrigin::New(_));
                attempts.begin_step(if is_creation { "create" } else { "check" }, &id.uid)?;
                let response = match source {
                    SnapshotOrigin::New(volumes) => self.create_or_poll(content, volumes).await?,
                    SnapshotOrigin::Existing(handle) => {
                        self.check_existing(content, handle).await?
                    }
                };
                if let Err(reason) = content.check_same_snapshot(&response) {
                    self.remove_creation_mark(content).await?;
                    // Each retry might take one more snapshot.
                    if is_creation {
                        attempts.give_up();
                    }
                    return Err(reason.into());
                }
                let saved = self.patch_status(id, content.status_patch_for(&response)).await;
                if let Err(ReconcileError::ObjectDeleted) = saved {
                    let text = format!(
                        "the content of snapshot {} was removed during the call; if nobody needs the \
                         snapshot, delete it in the storage system",
                        response.snapshot.snapshot_id
                    );
                    self.context
                        .events
                        .report_leak(id.object_reference::<SnapshotContent>(&self.kind()), &text);
                }
                saved?;
                let is_ready = response.snapshot.ready_to_use;
                if is_ready {
                    // A failure from here on must not call it unready.
                    attempts.begin_step("unmark", &id.uid)?;
                    tracing::info!(content = %id.key, snapshot = response.snapshot.snapshot_id, "snapshot ready");
                    self.on_capacity_changed();
                }
                self.remove_creation_mark(content).await?;
                if is_ready {
                    Ok(())
                } else {
                    Err(ReconcileError::Pending("the snapshot is not ready yet"))
                }
            }
            SnapshotStep::RemoveCreationMark => {
                attempts.begin_step("unmark", &id.uid)?;
                self.remove_creation_mark(content).await
            }
            SnapshotStep::Delete(handle) => {
                attempts.begin_step("delete", &id.uid)?;
                if let Some(handle) = handle {
                    self.delete_in_driver(content, handle).await?;
                }
                self.set_finalizer(content, false).await
            }
        }
    }

    /// Emits a warning event. A failed creation or check is also written into the content's status,
    /// from where the snapshot-controller copies it to the user's VolumeSnapshot.
    async fn report_failure(&self, id: &ObjectId, step: &'static str, error: &ReconcileError) {
        let names = if self.kind() == SnapshotKind::Single {
            SINGLE_SNAPSHOT_NAMES
        } else {
            GROUP_SNAPSHOT_NAMES
        };
        let reason = match step {
            "create" => names.creation_failed,
            "delete" => names.deletion_failed,
            _ => names.check_failed,
        };
        self.context.events.emit_warning(
            id.object_reference::<SnapshotContent>(&self.kind()),
            reason,
            error,
        );
        if ["create", "check"].contains(&step) {
            let error = json!({"message": to_single_line(&error.to_string()), "time": Time(Timestamp::now())});
            // If this fails, the event still says it.
            _ = self.patch_status(id, json!({"readyToUse": false, "error": error})).await;
        }
    }
}

impl SnapshotReconciler {
    pub(super) fn new(context: ControllerContext) -> Self {
        Self { context, kind: OnceLock::new(), groups: UnreadyGroupCache::default() }
    }

    /// Sets the kind and API version of the snapshot contents. Only the first call has an effect.
    pub(super) fn set_kind(&self, kind: SnapshotKind) {
        self.kind.get_or_init(|| kind);
    }

    /// Returns the API for the kind of snapshot content that this reconciler manages.
    pub(super) fn content_api(&self) -> Api<SnapshotContent> {
        Api::all_with(self.context.client.clone(), &self.kind())
    }

    /// Looks up an existing snapshot or group snapshot in the driver, with the Secret that the
    /// content or its class names. Returns None if the driver does not find the snapshot.
    pub(super) async fn find_existing(
        &self,
        content: &SnapshotContent,
        handle: SnapshotHandle<'_>,
    ) -> Result<Option<SnapshotResponse>, ReconcileError> {
        self.check_driver()?;
        let (names, name) = (content.kind_names(), content.name_any());
        let secret = if content.is_created_with_group() {
            content.secret_ref()
        } else {
            let parameters = self.class_parameters(content).await?.unwrap_or_default();
            let placeholder = format!("{}content.name", names.object);
            secrets::snapshot_lookup_secret_ref(
                &parameters,
                names.lookup_secret,
                (&placeholder, &name),
            )?
        };
        driver_calls::find_snapshot(
            &self.context,
            handle,
            secrets::read_secret(&self.context.client, secret.as_ref()).await?,
        )
        .await
    }

    /// Applies a merge patch to a snapshot content.
    pub(super) async fn patch_content(
        &self,
        id: &ObjectId,
        patch: Value,
    ) -> Result<(), ReconcileError> {
        let (name, patch) = (&id.key.name, Patch::Merge(patch));
        self.content_api().patch(name, &patch).await.map_err(ReconcileError::from_write_error)?;
        Ok(())
    }

    /// Calls the driver to create a content's snapshot or group snapshot. The same call is repeated
    /// to find out whether the snapshot has become ready.
    async fn create_or_poll(
        &self,
        content: &SnapshotContent,
        volumes: SourceVolumes<'_>,
    ) -> Result<SnapshotResponse, ReconcileError> {
        let (ControllerContext { client, config, .. }, id) =
            (&self.context, &ObjectId::from_object(content));
        self.check_driver()?;
        let Some(class) = self.class_parameters(content).await? else {
            let (kind, name) = (
                self.kind().class_resource().kind,
                content.spec.class_name.as_deref().unwrap_or_default(),
            );
            return Err(format!("{kind} {name:?} does not exist").into());
        };
        let (name, parameters) = content.name_and_parameters(&class, config)?;
        let secrets = secrets::read_secret(client, content.secret_ref().as_ref()).await?;
        // The snapshot-controller adds it too, but maybe only after somebody has deleted the object.
        self.set_finalizer(content, true).await?;
        // If the response gets lost, the ID is unknown with which the snapshot can be deleted.
        if content.saved_handle().is_none() {
            self.patch_content(id, content.creation_mark_patch(true)).await?;
        }
        let response =
            driver_calls::create_snapshot(&self.context, volumes, name, parameters, secrets).await;
        if let Err(ReconcileError::Driver(code, _)) = response
            && !snapshot_may_exist(
                code,
                content.has_creation_mark(),
                self.context.driver.local_node().is_some(),
            )
        {
            self.remove_creation_mark(content).await?;
        }
        response
    }

    /// Removes the "being created" mark from a snapshot content.
    ///
    /// `content` is the version from the start of this attempt. If that version has no snapshot ID,
    /// [`Self::create_or_poll`] may have added the mark since.
    async fn remove_creation_mark(&self, content: &SnapshotContent) -> Result<(), ReconcileError> {
        if content.has_creation_mark() || content.saved_handle().is_none() {
            self.patch_content(&ObjectId::from_object(content), content.creation_mark_patch(false))
                .await?;
        }
        Ok(())
    }

    /// Queries the driver for the state of an imported snapshot, or of a member of a group
    /// snapshot.
    ///
    /// If an imported snapshot turns out to belong to a group, its content gets a label.
    async fn check_existing(
        &self,
        content: &SnapshotContent,
        handle: SnapshotHandle<'_>,
    ) -> Result<SnapshotResponse, ReconcileError> {
        let id = handle.id().to_owned();
        let mut response = self
            .find_existing(content, handle)
            .await?
            .ok_or_else(|| format!("snapshot {id} not found"))?;
        response.snapshot.snapshot_id = id;
        // Such a driver cannot be asked, and says it only with the group. Writing that it is not ready
        // could undo what the snapshot-controller has just written.
        if content.is_created_with_group()
            && !self.context.driver.has_capability(ControllerCapability::ListSnapshots)
            && self.groups.must_wait_for_group(&self.context, content).await?
        {
            return Err(ReconcileError::Pending("its group is not ready yet"));
        }
        if !response.snapshot.group_snapshot_id.is_empty() && !content.is_group_member() {
            let metadata = json!({"uid": content.uid(), "labels": {IMPORTED_MEMBER_LABEL: "yes"}});
            self.patch_content(&ObjectId::from_object(content), json!({"metadata": metadata}))
                .await?;
        }
        Ok(response)
    }

    /// Deletes a snapshot or group snapshot in the driver, and clears the content's status.
    async fn delete_in_driver(
        &self,
        content: &SnapshotContent,
        handle: SnapshotHandle<'_>,
    ) -> Result<(), ReconcileError> {
        self.check_driver()?;
        // Without it, a driver could look in another account and find nothing to delete.
        let secrets =
            secrets::read_secret(&self.context.client, content.secret_ref().as_ref()).await?;
        let result = driver_calls::delete_snapshot(&self.context, handle.clone(), secrets).await;
        // So drivers refuse the member of a group whose label is missing. It goes with its group.
        if let Err(ReconcileError::Driver(Code::InvalidArgument, _)) = result
            && let Ok(Some(SnapshotResponse { snapshot, .. })) =
                self.find_existing(content, handle.clone()).await
            && snapshot.snapshot_id == handle.id()
            && !snapshot.group_snapshot_id.is_empty()
        {
            return Ok(());
        }
        result?;
        tracing::info!(content = content.name_any(), snapshot = handle.id(), "snapshot deleted");
        self.on_capacity_changed();
        self.patch_status(&ObjectId::from_object(content), content.status_after_deletion()).await
    }

    /// Checks that the driver supports this reconciler's kind of snapshots, and that it is ready.
    fn check_driver(&self) -> Result<(), ReconcileError> {
        let ControllerContext { driver, driver_watch, .. } = &self.context;
        match self.kind() {
            SnapshotKind::Single
                if !driver.has_capability(ControllerCapability::CreateDeleteSnapshot) =>
            {
                Err("the driver does not support snapshots".into())
            }
            SnapshotKind::Group(_) if !driver.has_group_snapshots => {
                Err("the driver does not support group snapshots".into())
            }
            _ => driver_watch.check_ready(),
        }
    }

    /// Reads the parameters of a content's VolumeSnapshotClass or VolumeGroupSnapshotClass.
    ///
    /// Returns None if the content names no class, or if the class does not exist.
    async fn class_parameters(
        &self,
        content: &SnapshotContent,
    ) -> Result<Option<BTreeMap<String, String>>, ReconcileError> {
        let Some(name) = content.spec.class_name.as_ref().filter(|it| !it.is_empty()) else {
            return Ok(None);
        };
        let classes = Api::<DynamicObject>::all_with(
            self.context.client.clone(),
            &self.kind().class_resource(),
        );
        Ok(classes
            .get_opt(name)
            .await?
            .map(|it| from_value(it.data["parameters"].clone()).unwrap_or_default()))
    }

    /// Adds or removes the finalizer that keeps a snapshot content until its snapshot is deleted.
    async fn set_finalizer(
        &self,
        content: &SnapshotContent,
        is_wanted: bool,
    ) -> Result<(), ReconcileError> {
        let (name, uid) = (content.name_any(), content.metadata.uid.as_deref());
        set_custom_resource_finalizer(
            &self.content_api(),
            &name,
            uid,
            content.kind_names().finalizer,
            is_wanted,
        )
        .await
    }

    /// Merges fields into the status of a snapshot content.
    async fn patch_status(&self, id: &ObjectId, status: Value) -> Result<(), ReconcileError> {
        let patch = Patch::Merge(json!({"metadata": {"uid": id.uid}, "status": status}));
        let saved = self.content_api().patch_status(&id.key.name, &patch).await;
        saved.map(drop).map_err(ReconcileError::from_write_error)
    }

    /// Tells the capacity publisher that a snapshot has changed this node's free space.
    ///
    /// A cluster-wide snapshotter does not know the affected topology segment, so it leaves the
    /// update to the next poll.
    fn on_capacity_changed(&self) {
        if self.context.driver.local_node().is_some() {
            self.context.capacity_changes.add(CapacityChange::Everything);
        }
    }

    /// Returns the kind and API version of the contents that this reconciler manages.
    fn kind(&self) -> SnapshotKind {
        self.kind.get().copied().unwrap_or_default()
    }
}

/// Returns whether a snapshot may exist although CreateSnapshot has failed with `code`.
///
/// `had_unknown_outcome` says that the outcome of an earlier call is still unknown.
fn snapshot_may_exist(code: Code, was_uncertain: bool, is_on_node: bool) -> bool {
    match code {
        // A snapshot for which a node's disk has no space must stay deletable. A cloud also returns this code
        // when its rate limit is reached after the snapshot was made.
        Code::ResourceExhausted => was_uncertain || !is_on_node,
        code => UNKNOWN_OUTCOME_CODES.contains(&code),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_may_exist_only_after_an_unknown_outcome_or_resource_exhausted() {
        for code in 1..=16 {
            let (code, is_uncertain) = (Code::from(code), [1, 4, 10, 14].contains(&code));
            assert_eq!(snapshot_may_exist(code, false, true), is_uncertain, "{code:?}");
            let is_uncertain = is_uncertain || code == Code::ResourceExhausted;
            assert_eq!(snapshot_may_exist(code, true, true), is_uncertain, "{code:?}");
            assert_eq!(snapshot_may_exist(code, false, false), is_uncertain, "{code:?}");
        }
    }
}
