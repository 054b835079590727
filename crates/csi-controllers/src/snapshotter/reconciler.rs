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

use std::collections::{BTreeMap, HashMap};

use csi_identity::{ControllerCapability, printable_line};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DynamicObject, Patch};
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use serde_json::{Value, from_value, json};
use tonic::Code;

use super::driver_calls::{self, SnapshotHandle, SnapshotResponse, SourceVolumes};
use super::group_readiness::UnreadyGroupCache;
use super::kind_names::{
    GROUP_MEMBER_ANNOTATION, GROUP_SNAPSHOT_NAMES, IMPORTED_MEMBER_LABEL, SINGLE_SNAPSHOT_NAMES,
};
use super::snapshot_content::{SnapshotOrigin, SnapshotStep};
use crate::api::error::ReconcileError;
use crate::api::metadata::set_custom_resource_finalizer;
use crate::api::object_id::ObjectId;
use crate::api::objects::Api;
use crate::api::snapshot_types::{SnapshotContent, SnapshotKind};
use crate::runtime::call_tracking::{set_call_copies_data, set_call_namespace};
use crate::runtime::context::ControllerContext;
use crate::runtime::driver_client::UNKNOWN_OUTCOME_CODES;
use crate::runtime::driver_watch::Evidence;
use crate::runtime::queue::{Reconciler, RetryState};
use crate::volumes::capacity_changes::CapacityChange;
use crate::volumes::secrets;

/// The reconciler that creates and deletes snapshots in the driver. One instance handles either
/// VolumeSnapshotContents or VolumeGroupSnapshotContents.
pub(super) struct SnapshotReconciler {
    pub(super) context: ControllerContext,
    /// Whether this reconciler manages VolumeSnapshotContents or VolumeGroupSnapshotContents, and
    /// in which API version. The value is set before the watch of those objects starts.
    kind: Mutex<SnapshotKind>,
    unready_groups: UnreadyGroupCache,
    /// The responses of CreateSnapshot or CreateVolumeGroupSnapshot that could not be written into
    /// the status of their Kubernetes object. A retry repeats only the write, because a driver that
    /// is not idempotent would take a second snapshot.
    unsaved_responses: Mutex<HashMap<ObjectId, SnapshotResponse>>,
}

impl Reconciler for SnapshotReconciler {
    const QUEUE_NAME: &str = "snapshots";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let content = &self.content_api().get(&id.key.name).await?;
        let uid = &content.metadata.uid;
        let step = content.next_step(&self.context.driver);
        set_call_namespace(content.spec.snapshot_ref.namespace.as_deref().unwrap_or_default());
        set_call_copies_data(matches!(step, SnapshotStep::Make(SnapshotOrigin::New(_))));
        match step {
            SnapshotStep::Nothing | SnapshotStep::Adopt => Ok(()),
            SnapshotStep::Make(origin) => self.make_ready(content, origin, attempts).await,
            SnapshotStep::RemoveCreationMark => {
                attempts.begin_step("unmark", uid)?;
                self.remove_creation_mark(content).await
            }
            SnapshotStep::Delete(handle) => {
                attempts.begin_step("delete", uid)?;
                if let Some(handle) = handle {
                    self.delete_in_driver(content, handle, attempts).await?;
                } else if content.is_group_member() {
                    self.report_kept_member(content);
                }
                self.set_finalizer(content, false).await
            }
        }
    }

    /// Emits a warning event for a failed snapshot operation. If creating the snapshot or checking
    /// its readiness has failed, also writes the error into the status of the VolumeSnapshotContent
    /// or VolumeGroupSnapshotContent, unless the snapshotter only waits for the driver.
    async fn report_failure(&self, id: &ObjectId, step: &'static str, error: &ReconcileError) {
        let names = match self.kind() {
            SnapshotKind::Single => SINGLE_SNAPSHOT_NAMES,
            SnapshotKind::Group(_) => GROUP_SNAPSHOT_NAMES,
        };
        let reason = match step {
            "create" => names.creation_failed_reason,
            "delete" => names.deletion_failed_reason,
            _ => names.check_failed_reason,
        };
        let content_ref = id.object_reference::<SnapshotContent>(&self.kind());
        self.context.events.emit_warning(content_ref, reason, error);
        let driver_watch = &self.context.driver_watch;
        let is_paused = matches!(error, ReconcileError::Unconfirmed(_))
            || (error.grpc_code().is_none() && driver_watch.check_ready().is_err());
        if matches!(step, "create" | "check")
            && !is_paused
            && !driver_watch.is_caused_by_restart(error)
        {
            let status_error = json!({
                "message": printable_line(&error.to_string()),
                "time": Time(Timestamp::now()),
            });
            // A failure of this write is ignored, because the event has already reported the error.
            _ = self.patch_status(id, json!({"readyToUse": false, "error": status_error})).await;
        }
    }
}

impl SnapshotReconciler {
    pub(super) fn new(context: ControllerContext) -> Self {
        Self {
            context,
            kind: Mutex::default(),
            unready_groups: UnreadyGroupCache::default(),
            unsaved_responses: Mutex::default(),
        }
    }

    /// Sets whether this reconciler manages VolumeSnapshotContents or VolumeGroupSnapshotContents,
    /// and in which API version.
    pub(super) fn set_kind(&self, kind: SnapshotKind) {
        *self.kind.lock() = kind;
    }

    /// Returns the API client for the objects that this reconciler manages: either
    /// VolumeSnapshotContents or VolumeGroupSnapshotContents.
    pub(super) fn content_api(&self) -> Api<SnapshotContent> {
        Api::all_with(self.context.client.clone(), &self.kind())
    }

    /// Looks up an existing snapshot or group snapshot in the driver, with the Secret that
    /// `content` or its snapshot class names. Returns None if the driver does not find the
    /// snapshot.
    pub(super) async fn find_existing(
        &self,
        content: &SnapshotContent,
        handle: SnapshotHandle<'_>,
    ) -> Result<Option<SnapshotResponse>, ReconcileError> {
        self.check_driver()?;
        let secret_ref = if content.is_created_with_group() {
            content.secret_ref()
        } else {
            let parameters = self.class_parameters(content).await?.unwrap_or_default();
            let names = content.kind_names();
            let placeholder = format!("{}content.name", names.user_kind);
            secrets::snapshot_lookup_secret_ref(
                &parameters,
                names.lookup_secret_purpose,
                &placeholder,
                &content.name_any(),
            )?
        };
        let secrets = secrets::read_secret(&self.context.client, secret_ref.as_ref()).await?;
        driver_calls::find_snapshot(&self.context, handle, secrets).await
    }

    /// Applies a merge patch to a VolumeSnapshotContent or VolumeGroupSnapshotContent.
    pub(super) async fn patch_content(
        &self,
        id: &ObjectId,
        patch: Value,
    ) -> Result<(), ReconcileError> {
        let result = self.content_api().patch(&id.key.name, &Patch::Merge(patch)).await;
        result.map(drop).map_err(ReconcileError::from_write_error)
    }

    /// Creates a new snapshot or checks the readiness of an existing snapshot, and saves the
    /// driver's response in the status of `content`. Returns the error `Pending` until the snapshot
    /// is ready.
    async fn make_ready(
        &self,
        content: &SnapshotContent,
        origin: SnapshotOrigin<'_>,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let id = &ObjectId::from_object(content);
        let is_creation = matches!(origin, SnapshotOrigin::New(_));
        attempts.begin_step(if is_creation { "create" } else { "check" }, &id.uid)?;
        let unsaved_response = self.unsaved_responses.lock().remove(id);
        let response = match (unsaved_response, origin) {
            (Some(response), _) => response,
            (None, SnapshotOrigin::New(volumes)) => self.create_or_poll(content, volumes).await?,
            (None, SnapshotOrigin::Existing(handle)) => {
                // A new member of a group exists, and its group shows whether it is ready.
                if !content.is_created_with_group() {
                    self.confirm_skipped_lookup(attempts)?;
                }
                self.check_existing(content, handle).await?
            }
        };
        if let Err(reason) = content.check_same_snapshot(&response) {
            self.remove_creation_mark(content).await?;
            // The driver is not idempotent, so each retry might take one more snapshot.
            if is_creation {
                attempts.give_up();
            }
            return Err(reason.into());
        }
        let write_result = self.patch_status(id, content.status_patch_for(&response)).await;
        if let Err(ReconcileError::ObjectDeleted) = write_result {
            let message = format!(
                "the content of snapshot {} was removed during the call; if nobody needs the \
                 snapshot, delete it in the storage system",
                response.snapshot.snapshot_id
            );
            let content_ref = id.object_reference::<SnapshotContent>(&self.kind());
            self.context.events.report_leak(content_ref, &message);
        } else if write_result.is_err() && is_creation {
            self.unsaved_responses.lock().insert(id.clone(), response.clone());
        }
        write_result?;
        if !response.snapshot.ready_to_use {
            self.remove_creation_mark(content).await?;
            return Err(ReconcileError::Pending("the snapshot is not ready yet"));
        }
        // A new step begins, so that a later failure does not mark the snapshot as not ready.
        attempts.begin_step("unmark", &id.uid)?;
        let snapshot_id = &response.snapshot.snapshot_id;
        tracing::info!(content = %id.key, snapshot = snapshot_id, "snapshot ready");
        self.on_capacity_changed();
        self.remove_creation_mark(content).await
    }

    /// Calls CreateSnapshot or CreateVolumeGroupSnapshot for `content`. These calls are idempotent,
    /// so the snapshotter also repeats them to find out whether the snapshot has become ready.
    async fn create_or_poll(
        &self,
        content: &SnapshotContent,
        volumes: SourceVolumes<'_>,
    ) -> Result<SnapshotResponse, ReconcileError> {
        let ControllerContext { client, config, driver, .. } = &self.context;
        self.check_driver()?;
        let Some(class_parameters) = self.class_parameters(content).await? else {
            let class_kind = self.kind().class_resource().kind;
            let class_name = content.spec.class_name.as_deref().unwrap_or_default();
            return Err(format!("{class_kind} {class_name:?} does not exist").into());
        };
        let (name, parameters) = content.name_and_parameters(&class_parameters, config)?;
        let secrets = secrets::read_secret(client, content.secret_ref().as_ref()).await?;
        // The snapshot-controller also adds the finalizer, but perhaps only after somebody has
        // deleted the content.
        self.set_finalizer(content, true).await?;
        // If the response gets lost, the mark shows that a snapshot with an unknown ID may exist.
        if content.saved_handle().is_none() {
            let id = ObjectId::from_object(content);
            self.patch_content(&id, content.creation_mark_patch(true)).await?;
        }
        let result =
            driver_calls::create_snapshot(&self.context, volumes, name, parameters, secrets).await;
        let runs_on_node = driver.local_node().is_some();
        let may_exist = match result {
            Err(ReconcileError::Driver(code, _)) => {
                snapshot_may_exist(code, content.has_creation_mark(), runs_on_node)
            }
            Err(ReconcileError::CallNotSent) => content.has_creation_mark(),
            _ => true,
        };
        if !may_exist {
            self.remove_creation_mark(content).await?;
        }
        result
    }

    /// Removes the `being-created` label and annotation from a VolumeSnapshotContent or
    /// VolumeGroupSnapshotContent. They show that the outcome of CreateSnapshot is not known yet.
    ///
    /// If `content` has no snapshot ID in its status, the patch is always sent, because `content`
    /// might have been read before [`Self::create_or_poll`] added the label and annotation.
    async fn remove_creation_mark(&self, content: &SnapshotContent) -> Result<(), ReconcileError> {
        if content.has_creation_mark() || content.saved_handle().is_none() {
            let id = ObjectId::from_object(content);
            self.patch_content(&id, content.creation_mark_patch(false)).await?;
        }
        Ok(())
    }

    /// Queries the driver for the state of a snapshot that already exists: a pre-provisioned
    /// snapshot, or a member of a group snapshot.
    ///
    /// If the driver says that a pre-provisioned snapshot belongs to a group, `content` gets the
    /// label `csi-identity/group-member`.
    async fn check_existing(
        &self,
        content: &SnapshotContent,
        handle: SnapshotHandle<'_>,
    ) -> Result<SnapshotResponse, ReconcileError> {
        let snapshot_id = handle.id().to_owned();
        let Some(mut response) = self.find_existing(content, handle).await? else {
            return Err(format!("snapshot {snapshot_id} not found").into());
        };
        response.snapshot.snapshot_id = snapshot_id;
        // A driver without ListSnapshots reports a member's readiness only with the group. The
        // status is not set to unready, because that could undo a write of the snapshot-controller.
        if content.is_created_with_group()
            && !self.context.driver.has_capability(ControllerCapability::ListSnapshots)
            && self.unready_groups.must_wait_for_group(&self.context, content).await?
        {
            if content.status.as_ref().is_some_and(|status| status.error.is_some()) {
                self.patch_status(&ObjectId::from_object(content), json!({"error": null})).await?;
            }
            return Err(ReconcileError::Pending("its group is not ready yet"));
        }
        if !response.snapshot.group_snapshot_id.is_empty() && !content.is_group_member() {
            let metadata = json!({"uid": content.uid(), "labels": {IMPORTED_MEMBER_LABEL: "yes"}});
            let id = ObjectId::from_object(content);
            self.patch_content(&id, json!({"metadata": metadata})).await?;
        }
        Ok(response)
    }

    /// Deletes a snapshot or group snapshot in the driver, and then clears the status of its
    /// VolumeSnapshotContent or VolumeGroupSnapshotContent.
    async fn delete_in_driver(
        &self,
        content: &SnapshotContent,
        handle: SnapshotHandle<'_>,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        self.check_driver()?;
        // An import with this annotation can be ready and still lack the label of a member,
        // so the driver has to say whether the snapshot belongs to a group.
        if content.annotations().contains_key(GROUP_MEMBER_ANNOTATION) {
            self.confirm_skipped_lookup(attempts)?;
            let response = match self.find_existing(content, handle.clone()).await {
                // Some drivers return this code instead of an empty list.
                Err(ReconcileError::Driver(Code::NotFound, _)) => None,
                result => result?,
            };
            if response.is_some_and(|response| !response.snapshot.group_snapshot_id.is_empty()) {
                self.report_kept_member(content);
                return Ok(());
            }
        }
        // A missing Secret is an error. Without the Secret, a driver could search another account,
        // find nothing to delete, and return success.
        let secret_ref = content.secret_ref();
        let secrets = secrets::read_secret(&self.context.client, secret_ref.as_ref()).await?;
        let result = driver_calls::delete_snapshot(&self.context, handle.clone(), secrets).await;
        // Drivers return INVALID_ARGUMENT for a member of a group, which reaches this point if its
        // label is missing. That is not an error, because the member is deleted with its group.
        if let Err(ReconcileError::Driver(Code::InvalidArgument, _)) = result
            && let Ok(Some(SnapshotResponse { snapshot, .. })) =
                self.find_existing(content, handle.clone()).await
            && snapshot.snapshot_id == handle.id()
            && !snapshot.group_snapshot_id.is_empty()
        {
            self.report_kept_member(content);
            return Ok(());
        }
        result?;
        tracing::info!(content = content.name_any(), snapshot = handle.id(), "snapshot deleted");
        self.on_capacity_changed();
        self.patch_status(&ObjectId::from_object(content), content.status_after_deletion()).await
    }

    /// Warns that an imported member of a group snapshot stays despite its policy Delete. Only the
    /// whole group can be deleted, and a backup tool may have discarded the group's objects.
    fn report_kept_member(&self, content: &SnapshotContent) {
        if content.spec.deletion_policy == "Delete"
            && let Some(handle) = &content.spec.source.snapshot_handle
        {
            let message = format!(
                "snapshot {handle} belongs to a group snapshot, and is deleted only with that \
                 group; if the group has no VolumeGroupSnapshotContent and nobody needs it, delete \
                 it in the storage system"
            );
            self.context.events.report_leak(content.object_ref(&self.kind()), &message);
        }
    }

    /// Checks that the driver is ready, and that it supports single snapshots or group snapshots,
    /// whichever this reconciler manages.
    fn check_driver(&self) -> Result<(), ReconcileError> {
        let ControllerContext { driver, driver_watch, .. } = &self.context;
        let has_snapshots = driver.has_capability(ControllerCapability::CreateDeleteSnapshot);
        match self.kind() {
            SnapshotKind::Single if !has_snapshots => {
                Err(ReconcileError::Unsupported("the driver does not support snapshots"))
            }
            SnapshotKind::Group(_) if !driver.has_group_snapshots => {
                Err(ReconcileError::Unsupported("the driver does not support group snapshots"))
            }
            _ => driver_watch.check_ready(),
        }
    }

    /// Fails while it is not confirmed that the driver lacks ListSnapshots, without which
    /// [`Self::find_existing`] takes each snapshot for an existing and ready one.
    fn confirm_skipped_lookup(&self, attempts: &mut RetryState) -> Result<(), ReconcileError> {
        self.check_driver()?;
        let capability = ControllerCapability::ListSnapshots;
        if self.kind() != SnapshotKind::Single || self.context.driver.has_capability(capability) {
            return Ok(());
        }
        attempts.require_evidence(&self.context, capability.as_str_name(), Evidence::NewAnswer)
    }

    /// Reads the parameters of the VolumeSnapshotClass or VolumeGroupSnapshotClass that `content`
    /// names.
    ///
    /// Returns None if `content` names no class, or if the class does not exist.
    async fn class_parameters(
        &self,
        content: &SnapshotContent,
    ) -> Result<Option<BTreeMap<String, String>>, ReconcileError> {
        let Some(name) = content.spec.class_name.as_ref().filter(|name| !name.is_empty()) else {
            return Ok(None);
        };
        let resource = self.kind().class_resource();
        let class_api = Api::<DynamicObject>::all_with(self.context.client.clone(), &resource);
        let Some(class) = class_api.get_opt(name).await? else { return Ok(None) };
        Ok(Some(from_value(class.data["parameters"].clone()).unwrap_or_default()))
    }

    /// Adds or removes the finalizer that keeps a VolumeSnapshotContent or
    /// VolumeGroupSnapshotContent until its snapshot is deleted.
    async fn set_finalizer(
        &self,
        content: &SnapshotContent,
        is_wanted: bool,
    ) -> Result<(), ReconcileError> {
        let name = content.name_any();
        let uid = content.metadata.uid.as_deref();
        let finalizer = content.kind_names().finalizer;
        set_custom_resource_finalizer(&self.content_api(), &name, uid, finalizer, is_wanted).await
    }

    /// Merges fields into the status of a VolumeSnapshotContent or VolumeGroupSnapshotContent.
    async fn patch_status(&self, id: &ObjectId, status: Value) -> Result<(), ReconcileError> {
        let patch = Patch::Merge(json!({"metadata": {"uid": id.uid}, "status": status}));
        let result = self.content_api().patch_status(&id.key.name, &patch).await;
        result.map(drop).map_err(ReconcileError::from_write_error)
    }

    /// Triggers an update of this node's CSIStorageCapacity objects, after a snapshot was created
    /// or deleted.
    ///
    /// Does nothing in a cluster-wide snapshotter, which does not know the affected topology
    /// segment. The objects are then updated at the next periodic refresh.
    fn on_capacity_changed(&self) {
        if self.context.driver.local_node().is_some() {
            self.context.capacity_changes.add(CapacityChange::Everything);
        }
    }

    /// Returns whether this reconciler manages VolumeSnapshotContents or
    /// VolumeGroupSnapshotContents, and in which API version.
    fn kind(&self) -> SnapshotKind {
        *self.kind.lock()
    }
}

/// Returns whether the driver might have created a snapshot although CreateSnapshot has failed with
/// `code`.
///
/// `had_unknown_outcome` is true if an earlier call for the same snapshot has ended without a clear
/// result, for example with a timeout. `runs_on_node` is true if this snapshotter manages only one
/// node's local volumes.
fn snapshot_may_exist(code: Code, had_unknown_outcome: bool, runs_on_node: bool) -> bool {
    match code {
        // On a node, this code means a full disk, and the content must stay deletable. A cloud also
        // returns this code if its rate limit is reached after the snapshot was taken.
        Code::ResourceExhausted => had_unknown_outcome || !runs_on_node,
        code => UNKNOWN_OUTCOME_CODES.contains(&code),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_code_of_create_snapshot_decides_whether_a_snapshot_might_have_been_created_anyway()
    {
        for number in 1..=16 {
            let code = Code::from(number);
            // These are CANCELLED, DEADLINE_EXCEEDED, ABORTED and UNAVAILABLE.
            let is_outcome_unknown = [1, 4, 10, 14].contains(&number);
            assert_eq!(snapshot_may_exist(code, false, true), is_outcome_unknown, "{code:?}");
            let may_exist = is_outcome_unknown || code == Code::ResourceExhausted;
            assert_eq!(snapshot_may_exist(code, true, true), may_exist, "{code:?}");
            assert_eq!(snapshot_may_exist(code, false, false), may_exist, "{code:?}");
        }
    }
}
