//! Decides the next step for a snapshot content, and builds the patches that update the content.
//!
//! A "content" is a VolumeSnapshotContent or a VolumeGroupSnapshotContent. Nothing in this file
//! calls the driver or the API server.

use std::collections::{BTreeMap, HashMap};

use csi_proto::csi::v1::Snapshot;
use k8s_openapi::api::core::v1::{ObjectReference, SecretReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::driver_calls::{SnapshotHandle, SnapshotResponse, SourceVolumes};
use super::kind_names::{
    GROUP_MEMBER_ANNOTATION, GROUP_SNAPSHOT_NAMES, IMPORTED_MEMBER_LABEL, SECRET_PURPOSES,
    SINGLE_SNAPSHOT_NAMES, SnapshotKindNames,
};
use crate::api::snapshot_types::SnapshotContent;
use crate::api::well_known_names::{RESERVED_PARAMETER_PREFIX, name_from_uid};
use crate::config::resolved::ResolvedConfig;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::ownership::ObjectOwner;
use crate::volumes::parameters::{find_unknown_parameter, parameters_for_driver};
use crate::volumes::secrets;

/// The `spec.source` of a VolumeSnapshotContent or VolumeGroupSnapshotContent: either the volumes
/// to take a new snapshot of, or an existing snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SnapshotOrigin<'a> {
    /// The driver has to take a new snapshot of these volumes.
    New(SourceVolumes<'a>),
    /// The snapshot already exists in the driver, with this ID.
    Existing(SnapshotHandle<'a>),
}

/// The next action that the snapshotter has to take for a VolumeSnapshotContent or
/// VolumeGroupSnapshotContent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SnapshotStep<'a> {
    Nothing,
    /// Find out whether the snapshot's data is on this node. If it is, write this node's name into
    /// the `managed-by` label of the VolumeSnapshotContent or VolumeGroupSnapshotContent.
    Adopt,
    /// Create the snapshot, or check whether an existing snapshot is ready.
    Make(SnapshotOrigin<'a>),
    /// Remove the label and the annotation that say that the snapshot is still being created,
    /// because the snapshot is ready.
    RemoveCreationMark,
    /// Delete the snapshot with this ID in the driver, and then remove the finalizer from the
    /// Kubernetes object. If the ID is None, only remove the finalizer.
    Delete(Option<SnapshotHandle<'a>>),
}

impl SnapshotContent {
    /// Decides what the snapshotter has to do next for this VolumeSnapshotContent or
    /// VolumeGroupSnapshotContent. An object of another driver or node needs no action.
    pub(super) fn next_step(&self, driver: &DriverInfo) -> SnapshotStep<'_> {
        let owner = driver.owner_of_snapshot_content(&self.spec.driver, self);
        if matches!(owner, ObjectOwner::OtherDriver | ObjectOwner::OtherNode) {
            return SnapshotStep::Nothing;
        }
        let Some(origin) = self.origin() else { return SnapshotStep::Nothing };
        if self.is_ready_for_deletion(&origin) {
            return self.deletion_step(owner);
        }
        if owner != ObjectOwner::ThisProcess {
            return SnapshotStep::Adopt;
        }
        if self.status.as_ref().is_some_and(|status| status.ready_to_use == Some(true)) {
            if self.has_creation_mark() {
                return SnapshotStep::RemoveCreationMark;
            }
            return SnapshotStep::Nothing;
        }
        // A member's snapshot is created with its group, so it is only checked.
        if self.is_created_with_group() {
            return match self.saved_handle() {
                Some(handle) => SnapshotStep::Make(SnapshotOrigin::Existing(handle)),
                None => SnapshotStep::Nothing,
            };
        }
        SnapshotStep::Make(origin)
    }

    /// Returns the source volumes or the existing snapshot that `spec.source` names, or None if
    /// `spec.source` is invalid.
    pub(super) fn origin(&self) -> Option<SnapshotOrigin<'_>> {
        let source = &self.spec.source;
        match (&source.volume_handle, &source.snapshot_handle, &source.group_snapshot_handles) {
            (Some(volume_handle), None, None) => {
                Some(SnapshotOrigin::New(SourceVolumes::Single(volume_handle)))
            }
            (None, Some(snapshot_handle), None) => {
                Some(SnapshotOrigin::Existing(SnapshotHandle::Single(snapshot_handle)))
            }
            (None, None, Some(group)) => Some(SnapshotOrigin::Existing(SnapshotHandle::Group(
                &group.volume_group_snapshot_handle,
                group.volume_snapshot_handles.clone(),
            ))),
            (None, None, None) if self.is_group() => {
                Some(SnapshotOrigin::New(SourceVolumes::Group(&source.volume_handles)))
            }
            _ => None,
        }
    }

    /// Returns the driver's ID of the snapshot from the status of this VolumeSnapshotContent or
    /// VolumeGroupSnapshotContent, or None if the status has no ID yet.
    pub(super) fn saved_handle(&self) -> Option<SnapshotHandle<'_>> {
        let status = self.status.as_ref()?;
        if !self.is_group() {
            return status.snapshot_handle.as_deref().map(SnapshotHandle::Single);
        }
        let member_ids = match &self.spec.source.group_snapshot_handles {
            Some(imported) => imported.volume_snapshot_handles.clone(),
            None => {
                let members = status.volume_snapshot_info_list.iter();
                members.map(|member| member.snapshot_handle.clone()).collect()
            }
        };
        Some(SnapshotHandle::Group(status.volume_group_snapshot_handle.as_ref()?, member_ids))
    }

    /// Returns the names of the finalizer, annotations and status field that this object uses. They
    /// differ between a VolumeSnapshotContent and a VolumeGroupSnapshotContent.
    pub(super) fn kind_names(&self) -> SnapshotKindNames {
        if self.is_group() { GROUP_SNAPSHOT_NAMES } else { SINGLE_SNAPSHOT_NAMES }
    }

    /// Returns whether this object is a VolumeSnapshotContent whose snapshot is a member of a group
    /// snapshot.
    pub(super) fn is_group_member(&self) -> bool {
        let has_group_in_status = self
            .status
            .as_ref()
            .is_some_and(|status| status.volume_group_snapshot_handle.is_some());
        // Backup tools copy the annotation to the snapshots that they import.
        let has_original_annotation = self.spec.source.volume_handle.is_some()
            && self.annotations().contains_key(GROUP_MEMBER_ANNOTATION);
        !self.is_group()
            && (has_group_in_status
                || has_original_annotation
                || self.labels().contains_key(IMPORTED_MEMBER_LABEL))
    }

    /// Returns whether the snapshot-controller has created this VolumeSnapshotContent for a member
    /// of a new group snapshot. Returns false for a pre-provisioned VolumeSnapshotContent.
    pub(super) fn is_created_with_group(&self) -> bool {
        self.is_group_member() && self.spec.source.volume_handle.is_some()
    }

    /// Returns whether this VolumeSnapshotContent or VolumeGroupSnapshotContent has the
    /// `being-created` label or annotation. Either one means that the driver might have created a
    /// snapshot whose ID is not in the status yet.
    pub(super) fn has_creation_mark(&self) -> bool {
        let key = self.kind_names().being_created;
        self.labels().contains_key(key) || self.annotations().contains_key(key)
    }

    /// Builds the merge patch that adds (if `is_marked`) or removes the `being-created` label and
    /// annotation. They show that the outcome of CreateSnapshot is not known yet.
    pub(super) fn creation_mark_patch(&self, is_marked: bool) -> Value {
        let mark = json!({self.kind_names().being_created: is_marked.then_some("yes")});
        json!({"metadata": {"uid": self.metadata.uid, "labels": mark, "annotations": mark}})
    }

    /// Returns the snapshot name and the parameters for the CreateSnapshot or
    /// CreateVolumeGroupSnapshot call.
    ///
    /// Fails if the snapshot class has an unknown parameter that starts with `csi.storage.k8s.io/`,
    /// or if this object is not bound to a VolumeSnapshot or VolumeGroupSnapshot.
    pub(super) fn name_and_parameters(
        &self,
        class_parameters: &BTreeMap<String, String>,
        config: &ResolvedConfig,
    ) -> Result<(String, HashMap<String, String>), String> {
        if let Some(key) = find_unknown_parameter(class_parameters, &[], &SECRET_PURPOSES) {
            return Err(format!("the snapshot class has an unknown parameter {key}"));
        }
        let user_kind = self.kind_names().user_kind;
        let Some(uid) = self.bound_snapshot_uid() else {
            return Err(format!("the content is not bound to a {user_kind}"));
        };
        let mut parameters = parameters_for_driver(class_parameters);
        if config.settings.extra_create_metadata {
            let ObjectReference { name, namespace, .. } = self.spec.snapshot_ref.clone();
            for (suffix, value) in [
                ("/name", name),
                ("/namespace", namespace),
                ("content/name", self.metadata.name.clone()),
            ] {
                let key = format!("{RESERVED_PARAMETER_PREFIX}{user_kind}{suffix}");
                parameters.insert(key, value.unwrap_or_default());
            }
        }
        let name_format = if self.is_group() {
            &config.group_snapshot_name_format
        } else {
            &config.snapshot_name_format
        };
        Ok((name_from_uid(&name_format.prefix, uid, name_format.uid_digits), parameters))
    }

    /// Returns the Secret for creating and deleting a snapshot, as named in the annotations of this
    /// VolumeSnapshotContent or VolumeGroupSnapshotContent.
    pub(super) fn secret_ref(&self) -> Option<SecretReference> {
        secrets::secret_ref_from_annotations(self, self.kind_names().secret_annotations)
    }

    /// Checks that the driver has returned the same snapshot IDs that are already saved in the
    /// status of this VolumeSnapshotContent or VolumeGroupSnapshotContent.
    ///
    /// A different ID means that the driver has taken a second snapshot. That snapshot has later
    /// data, so it must not replace the first snapshot.
    pub(super) fn check_same_snapshot(&self, response: &SnapshotResponse) -> Result<(), String> {
        let Some(saved_handle) = self.saved_handle() else { return Ok(()) };
        let mut saved_ids = vec![saved_handle.id()];
        let mut returned_ids = vec![&*response.snapshot.snapshot_id];
        if let SnapshotHandle::Group(_, member_ids) = &saved_handle
            && response.snapshot.ready_to_use
            && !response.members.is_empty()
        {
            saved_ids.extend(member_ids.iter().map(String::as_str));
            returned_ids.extend(response.members.iter().map(|member| &*member.snapshot_id));
        }
        let lost_id = saved_ids.iter().find(|id| !id.is_empty() && !returned_ids.contains(id));
        let Some(lost_id) = lost_id else { return Ok(()) };
        Err(format!(
            "expected snapshot {lost_id}, got {}; the first snapshot may be lost, so delete this \
             {}, delete the new snapshot in the storage system, and take another",
            returned_ids.join(", "),
            self.kind_names().user_kind
        ))
    }

    /// Builds the status patch that copies the driver's description of a snapshot into this
    /// VolumeSnapshotContent or VolumeGroupSnapshotContent.
    ///
    /// A snapshot ID, creation time or size that is already in the status is not overwritten.
    pub(super) fn status_patch_for(&self, response: &SnapshotResponse) -> Value {
        let old_status = self.status.clone().unwrap_or_default();
        let snapshot = &response.snapshot;
        let mut status = json!({"readyToUse": snapshot.ready_to_use, "error": null});
        if self.saved_handle().is_none() {
            status[self.kind_names().handle_field] = json!(snapshot.snapshot_id);
        }
        let lacks_creation_time =
            old_status.creation_time.is_null() || old_status.creation_time == 0;
        if lacks_creation_time && let Some(time) = creation_time(snapshot) {
            status["creationTime"] =
                if self.is_group() { json!(Time(time)) } else { json!(unix_nanoseconds(time)) };
        }
        if old_status.restore_size.is_none() && snapshot.size_bytes > 0 {
            status["restoreSize"] = json!(snapshot.size_bytes);
        }
        if !response.members.is_empty() {
            status["volumeSnapshotInfoList"] = response.members.iter().map(member_status).collect();
        }
        status
    }

    /// Builds the patch that clears the status after the snapshot was deleted in the driver, so
    /// that nobody restores the snapshot while its Kubernetes object still exists.
    pub(super) fn status_after_deletion(&self) -> Value {
        let fields = [self.kind_names().handle_field, "readyToUse", "creationTime", "restoreSize"];
        fields.into_iter().map(|field| (field, Value::Null)).collect()
    }

    /// Returns whether the snapshotter is allowed to process the deletion of this
    /// VolumeSnapshotContent or VolumeGroupSnapshotContent. All of these conditions must hold:
    ///
    /// - The object has a deletion timestamp.
    /// - The outcome of creating its snapshot is known.
    /// - Its VolumeSnapshot or VolumeGroupSnapshot is being deleted too, or the object is
    ///   pre-provisioned and was never bound.
    fn is_ready_for_deletion(&self, origin: &SnapshotOrigin<'_>) -> bool {
        let is_unbound_import =
            matches!(origin, SnapshotOrigin::Existing(_)) && self.bound_snapshot_uid().is_none();
        let is_user_object_deleted =
            self.annotations().contains_key(self.kind_names().being_deleted);
        self.metadata.deletion_timestamp.is_some()
            && !self.has_creation_mark()
            && (is_unbound_import || is_user_object_deleted)
    }

    /// Decides what to do with a VolumeSnapshotContent or VolumeGroupSnapshotContent that is being
    /// deleted: delete its snapshot, only remove its finalizer, or first find the node that has the
    /// snapshot.
    fn deletion_step(&self, owner: ObjectOwner) -> SnapshotStep<'_> {
        let finalizer = self.kind_names().finalizer;
        if !self.finalizers().iter().any(|name| name == finalizer) {
            return SnapshotStep::Nothing;
        }
        // If the driver has nothing to delete, any node may remove the finalizer, even if no node
        // has the snapshot. A member of a group is deleted with its group.
        if self.spec.deletion_policy != "Delete"
            || self.is_group_member()
            || self.saved_handle().is_none()
        {
            return SnapshotStep::Delete(None);
        }
        if owner == ObjectOwner::ThisProcess {
            SnapshotStep::Delete(self.saved_handle())
        } else {
            SnapshotStep::Adopt
        }
    }

    /// Returns whether this object is a VolumeGroupSnapshotContent and not a VolumeSnapshotContent,
    /// judging by the fields of `spec.source`.
    fn is_group(&self) -> bool {
        !self.spec.source.volume_handles.is_empty()
            || self.spec.source.group_snapshot_handles.is_some()
    }

    /// Returns the UID of the VolumeSnapshot or VolumeGroupSnapshot that this object is bound to,
    /// or None if it is not bound.
    fn bound_snapshot_uid(&self) -> Option<&str> {
        self.spec.snapshot_ref.uid.as_deref().filter(|uid| !uid.is_empty())
    }
}

/// Builds the entry for one member snapshot in the `volumeSnapshotInfoList` of a group's status.
fn member_status(snapshot: &Snapshot) -> Value {
    let mut member = json!({
        "volumeHandle": snapshot.source_volume_id,
        "snapshotHandle": snapshot.snapshot_id,
        "readyToUse": snapshot.ready_to_use,
    });
    if let Some(time) = creation_time(snapshot) {
        member["creationTime"] = json!(unix_nanoseconds(time));
    }
    if snapshot.size_bytes > 0 {
        member["restoreSize"] = json!(snapshot.size_bytes);
    }
    member
}

/// Returns the creation time to write into the status of a snapshot. This is the time that the
/// driver reports, or else the current time.
///
/// Returns None if the driver reports the time 0 for a snapshot that is not ready, because some
/// drivers report the real time only once the snapshot is ready.
fn creation_time(snapshot: &Snapshot) -> Option<Timestamp> {
    match snapshot.creation_time {
        Some(time) if time.seconds > 0 => Timestamp::new(time.seconds, time.nanos).ok(),
        Some(_) if !snapshot.ready_to_use => None,
        _ => Some(Timestamp::now()),
    }
}

/// Converts a time into nanoseconds since 1970. Returns None if the number does not fit in an i64.
fn unix_nanoseconds(time: Timestamp) -> Option<i64> {
    time.as_nanosecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;
    use crate::api::well_known_names::MANAGED_BY_LABEL;

    /// Builds a VolumeSnapshotContent as the snapshot-controller writes it, after `change` has
    /// edited its JSON.
    fn example_content(change: impl FnOnce(&mut Value)) -> SnapshotContent {
        let mut content = json!({
            "metadata": {
                "name": "snapcontent-f0e1",
                "uid": "c0de",
                "labels": {MANAGED_BY_LABEL: "node-1"},
                "annotations": {},
                "finalizers": [SINGLE_SNAPSHOT_NAMES.finalizer],
            },
            "spec": {
                "deletionPolicy": "Delete",
                "driver": "loop.csi.internal",
                "source": {"volumeHandle": "node-1/pvc-1"},
                "sourceVolumeMode": "Filesystem",
                "volumeSnapshotClassName": "loop",
                "volumeSnapshotRef": {"namespace": "default", "name": "monday", "uid": "f0e1"},
            },
        });
        change(&mut content);
        from_value(content).unwrap()
    }

    /// Gives a VolumeSnapshotContent the status of a ready snapshot with the ID `s1`.
    fn set_ready(content: &mut Value) {
        let status = json!({"snapshotHandle": "s1", "readyToUse": true, "creationTime": 5, "restoreSize": 7});
        content["status"] = status;
    }

    /// Annotates a VolumeSnapshotContent as a member of a group snapshot.
    fn add_to_group(content: &mut Value) {
        content["metadata"]["annotations"][GROUP_MEMBER_ANNOTATION] = json!("group");
    }

    fn set_failed(content: &mut Value) {
        content["status"] = json!({"readyToUse": false, "error": {"message": "no"}});
    }

    fn add_creation_mark(content: &mut Value) {
        let patch =
            from_value::<SnapshotContent>(content.clone()).unwrap().creation_mark_patch(true);
        for field in ["labels", "annotations"] {
            content["metadata"][field][SINGLE_SNAPSHOT_NAMES.being_created] =
                patch["metadata"][field][SINGLE_SNAPSHOT_NAMES.being_created].clone();
        }
    }

    /// Marks a VolumeSnapshotContent as being deleted, together with its VolumeSnapshot.
    fn mark_as_deleted(content: &mut Value) {
        content["metadata"]["deletionTimestamp"] = json!("2026-01-02T03:04:05Z");
        content["metadata"]["annotations"][SINGLE_SNAPSHOT_NAMES.being_deleted] = json!("yes");
    }

    /// Marks a VolumeSnapshotContent as being deleted, and removes all its other annotations.
    fn keep_only_deletion_annotation(content: &mut Value) {
        mark_as_deleted(content);
        content["metadata"]["annotations"] = json!({SINGLE_SNAPSHOT_NAMES.being_deleted: "yes"});
    }

    /// Edits the JSON of a VolumeSnapshotContent so that it imports the existing snapshot `s1`,
    /// which Kubernetes calls pre-provisioned. The result has no labels or finalizers, and is not
    /// bound to a VolumeSnapshot.
    fn make_imported(content: &mut Value) {
        content["metadata"]["labels"] = json!(null);
        content["metadata"]["finalizers"] = json!(null);
        content["spec"]["source"] = json!({"snapshotHandle": "s1"});
        content["spec"]["volumeSnapshotRef"]["uid"] = json!(null);
    }

    #[test]
    fn the_snapshotter_creates_deletes_or_ignores_a_snapshot_based_on_its_volume_snapshot_content()
    {
        type ContentEdits = &'static [fn(&mut Value)];
        let volume = "node-1/pvc-1".to_owned();
        let create = || SnapshotStep::Make(SnapshotOrigin::New(SourceVolumes::Single(&volume)));
        let cases: [(ContentEdits, SnapshotStep<'_>); 22] = [
            (&[], create()),
            (&[add_creation_mark], create()),
            (&[set_failed], create()),
            (&[set_ready, |content| content["status"]["readyToUse"] = json!(false)], create()),
            (&[set_ready, add_creation_mark], SnapshotStep::RemoveCreationMark),
            (&[set_ready], SnapshotStep::Nothing),
            // The content is being deleted.
            (
                &[set_ready, mark_as_deleted],
                SnapshotStep::Delete(Some(SnapshotHandle::Single("s1"))),
            ),
            (
                &[set_ready, mark_as_deleted, |content| {
                    content["spec"]["deletionPolicy"] = json!("Retain");
                }],
                SnapshotStep::Delete(None),
            ),
            (&[set_failed, mark_as_deleted], SnapshotStep::Delete(None)),
            (&[mark_as_deleted], SnapshotStep::Delete(None)),
            // A snapshot may exist, so its creation is finished before the deletion.
            (&[mark_as_deleted, add_creation_mark], create()),
            (&[set_failed, mark_as_deleted, add_creation_mark], create()),
            // The snapshot-controller has overwritten our annotation.
            (&[set_failed, add_creation_mark, keep_only_deletion_annotation], create()),
            (&[set_ready, mark_as_deleted, add_creation_mark], SnapshotStep::RemoveCreationMark),
            (
                &[set_ready, mark_as_deleted, |content| {
                    content["metadata"]["finalizers"] = json!(null);
                }],
                SnapshotStep::Nothing,
            ),
            // The VolumeSnapshot still exists.
            (
                &[set_ready, mark_as_deleted, |content| {
                    content["metadata"]["annotations"] = json!(null);
                }],
                SnapshotStep::Nothing,
            ),
            // The content belongs to another node or driver, is a group member, or has no source.
            (
                &[|content| content["metadata"]["labels"][MANAGED_BY_LABEL] = json!("node-2")],
                SnapshotStep::Nothing,
            ),
            (&[|content| content["spec"]["driver"] = json!("other")], SnapshotStep::Nothing),
            (&[add_to_group], SnapshotStep::Nothing),
            (&[add_to_group, set_ready, mark_as_deleted], SnapshotStep::Delete(None)),
            (
                &[add_to_group, |content| content["status"] = json!({"snapshotHandle": "s1"})],
                SnapshotStep::Make(SnapshotOrigin::Existing(SnapshotHandle::Single("s1"))),
            ),
            (
                &[|content| content["spec"] = json!({"driver": "loop.csi.internal"})],
                SnapshotStep::Nothing,
            ),
        ];
        for (index, (changes, expected)) in cases.into_iter().enumerate() {
            let content =
                example_content(|content| changes.iter().for_each(|change| change(content)));
            assert_eq!(content.next_step(&DriverInfo::example()), expected, "{index}");
        }
    }

    #[test]
    fn a_node_must_label_a_pre_provisioned_snapshot_as_its_own_before_checking_its_readiness_or_deleting_it()
     {
        let step_after = |changes: &[fn(&mut Value)]| {
            let content =
                example_content(|content| changes.iter().for_each(|change| change(content)));
            format!("{:?}", content.next_step(&DriverInfo::example()))
        };
        let add_node_label: fn(&mut Value) =
            |content| content["metadata"]["labels"] = json!({MANAGED_BY_LABEL: "node-1"});
        assert_eq!(step_after(&[make_imported]), "Adopt");
        assert_eq!(step_after(&[make_imported, add_node_label]), r#"Make(Existing(Single("s1")))"#);
        assert_eq!(step_after(&[make_imported, add_node_label, set_ready]), "Nothing");
        // Without the finalizer, the snapshot is not deleted in the driver.
        assert_eq!(
            step_after(&[make_imported, add_node_label, set_ready, mark_as_deleted]),
            "Nothing"
        );
        let add_finalizer: fn(&mut Value) = |content| {
            content["metadata"]["finalizers"] = json!([SINGLE_SNAPSHOT_NAMES.finalizer]);
            content["metadata"]["annotations"] = json!(null);
        };
        let deleted =
            step_after(&[make_imported, add_node_label, set_ready, mark_as_deleted, add_finalizer]);
        assert_eq!(deleted, r#"Delete(Some(Single("s1")))"#);
        // Perhaps no node has the snapshot, for example because its ID was mistyped.
        let deleted = step_after(&[make_imported, mark_as_deleted, add_finalizer]);
        assert_eq!(deleted, "Delete(None)");
        assert_eq!(
            step_after(&[make_imported, set_ready, mark_as_deleted, add_finalizer]),
            "Adopt"
        );
        let set_retain_policy =
            |content: &mut Value| content["spec"]["deletionPolicy"] = json!("Retain");
        let deleted =
            step_after(&[make_imported, mark_as_deleted, add_finalizer, set_retain_policy]);
        assert_eq!(deleted, "Delete(None)");
    }

    #[test]
    fn secret_name_parameters_of_a_snapshot_class_are_not_sent_to_the_driver_and_fail_if_misspelled()
     {
        let config = ResolvedConfig::default();
        let request = |key: &str| {
            example_content(|_| {})
                .name_and_parameters(&from_value(json!({"a": "b", key: "c"})).unwrap(), &config)
        };
        for secret in
            ["snapshotter", "snapshotter-list", "group-snapshotter", "group-snapshotter-get"]
        {
            let expected = ("snapshot-f0e1".into(), [("a".into(), "b".into())].into());
            assert_eq!(request(&format!("csi.storage.k8s.io/{secret}-secret-name")), Ok(expected));
        }
        let key = "csi.storage.k8s.io/snapshoter-secret-name";
        assert_eq!(request(key), Err(format!("the snapshot class has an unknown parameter {key}")));
    }

    #[test]
    fn updating_a_snapshot_status_keeps_its_existing_snapshot_handle_size_and_creation_time() {
        let response = |seconds, ready_to_use| {
            let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
            SnapshotResponse::from(Snapshot {
                snapshot_id: "s2".into(),
                size_bytes: 50,
                creation_time: Some(time.into()),
                ready_to_use,
                ..Snapshot::default()
            })
        };
        let mut expected =
            json!({"snapshotHandle": "s2", "readyToUse": false, "restoreSize": 50, "error": null});
        assert_eq!(example_content(|_| {}).status_patch_for(&response(0, false)), expected);
        expected["creationTime"] = json!(3_000_000_000_u64);
        assert_eq!(example_content(|_| {}).status_patch_for(&response(3, false)), expected);
        assert_eq!(
            example_content(set_ready).status_patch_for(&response(3, true)),
            json!({"readyToUse": true, "error": null})
        );
    }
}
