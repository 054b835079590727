//! What a VolumeSnapshotContent says about its snapshot, and what has to be written there.

use csi_proto::csi::v1::{CreateSnapshotRequest, Snapshot};
use k8s_openapi::api::core::v1::{ObjectReference, SecretReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use serde_json::{Value, json};

use crate::ClusterOptions;
use crate::api::names::{RESERVED, generated_name};
use crate::api::snapshots::{
    VolumeSnapshotClass, VolumeSnapshotContent, VolumeSnapshotContentSource,
};
use crate::volumes::driver::Driver;
use crate::volumes::ownership::Owner;
use crate::volumes::secrets;

pub(super) const FINALIZER: &str =
    "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// There while it is uncertain whether the driver has created the snapshot. It is an annotation for
/// csi-snapshotter, and a label because the snapshot-controller overwrites annotations by older ones.
const BEING_CREATED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-created";
/// Written by the snapshot-controller: the VolumeSnapshot is being deleted.
const BEING_DELETED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";
/// Written by the snapshot-controller. It is the secret for all calls.
const SECRET: [&str; 2] = [
    "snapshot.storage.kubernetes.io/deletion-secret-name",
    "snapshot.storage.kubernetes.io/deletion-secret-namespace",
];
/// Parameters from which the snapshot-controller makes them.
const SECRET_PARAMETERS: [&str; 2] = [
    "csi.storage.k8s.io/snapshotter-secret-name",
    "csi.storage.k8s.io/snapshotter-secret-namespace",
];
const GROUP: &str = "groupsnapshot.storage.k8s.io/volumeGroupSnapshotHandle";

/// Where a snapshot comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source<'a> {
    /// The driver has to make a snapshot of this volume.
    Volume(&'a str),
    /// Somebody has made this snapshot already.
    Snapshot(&'a str),
}

/// What a snapshot needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step<'a> {
    Nothing,
    /// Find out whether this node has it, which nobody has said.
    Adopt(Source<'a>),
    /// Create it, or find out whether it is ready.
    Make(Source<'a>),
    /// It is ready, but still marked as unfinished.
    Unmark,
    /// Let the object go, and before that the snapshot, if it has one that nobody wants to keep.
    Delete {
        snapshot_id: Option<&'a str>,
    },
}

impl VolumeSnapshotContent {
    pub(super) fn next_step(&self, driver: &Driver) -> Step<'_> {
        let annotations = self.annotations();
        let owner = driver.owner_of_content(&self.spec.driver, self);
        // Snapshots of groups are not supported.
        if matches!(owner, Owner::OtherDriver | Owner::OtherNode) || annotations.contains_key(GROUP)
        {
            return Step::Nothing;
        }
        let VolumeSnapshotContentSource { volume_handle, snapshot_handle } = &self.spec.source;
        let source = match (volume_handle, snapshot_handle) {
            (Some(volume), None) => Source::Volume(volume),
            (None, Some(snapshot)) => Source::Snapshot(snapshot),
            _ => return Step::Nothing,
        };
        let is_ours = owner == Owner::Us;
        let status = self.status.as_ref();
        let is_unfinished = self.is_unfinished();
        let is_unbound = matches!(source, Source::Snapshot(_)) && self.snapshot_uid().is_none();
        if self.metadata.deletion_timestamp.is_some()
            && !is_unfinished
            && (is_unbound || annotations.contains_key(BEING_DELETED))
        {
            if !self.finalizers().iter().any(|it| it == FINALIZER) {
                return Step::Nothing;
            }
            if self.spec.deletion_policy != "Delete" {
                // Any node may let it go, also if its snapshot is nowhere.
                return Step::Delete { snapshot_id: None };
            }
            if is_ours {
                let snapshot_id = status.and_then(|status| status.snapshot_handle.as_deref());
                return Step::Delete { snapshot_id };
            }
        }
        if !is_ours {
            return Step::Adopt(source);
        }
        if status.is_some_and(|status| status.ready_to_use == Some(true)) {
            return if is_unfinished { Step::Unmark } else { Step::Nothing };
        }
        Step::Make(source)
    }

    /// Whether the driver may have created the snapshot without our knowing.
    pub(super) fn is_unfinished(&self) -> bool {
        [self.labels(), self.annotations()].iter().any(|it| it.contains_key(BEING_CREATED))
    }

    /// Marks the snapshot as unfinished, or as finished.
    pub(super) fn mark(&self, is_unfinished: bool) -> Value {
        let mark = json!({BEING_CREATED: is_unfinished.then_some("yes")});
        json!({"metadata": {"uid": self.metadata.uid, "labels": mark, "annotations": mark}})
    }

    /// The VolumeSnapshot that this belongs to. None if nobody has asked for it yet.
    fn snapshot_uid(&self) -> Option<&str> {
        self.spec.volume_snapshot_ref.uid.as_deref().filter(|uid| !uid.is_empty())
    }

    /// The call for the driver. Fails if the snapshot cannot be what its class asks for.
    pub(super) fn request(
        &self,
        volume_id: &str,
        class: Option<VolumeSnapshotClass>,
        settings: &ClusterOptions,
    ) -> Result<CreateSnapshotRequest, String> {
        let Some(mut class) = class else {
            let name = self.spec.volume_snapshot_class_name.as_deref().unwrap_or_default();
            return Err(format!("VolumeSnapshotClass {name:?} does not exist"));
        };
        class.parameters.retain(|key, _| !SECRET_PARAMETERS.contains(&&**key));
        if let Some(key) = class.parameters.keys().find(|key| key.starts_with(RESERVED)) {
            return Err(format!("parameter {key} of the VolumeSnapshotClass is not supported"));
        }
        let Some(uid) = self.snapshot_uid() else {
            return Err("no VolumeSnapshot belongs to it".to_owned());
        };
        Ok(CreateSnapshotRequest {
            source_volume_id: volume_id.to_owned(),
            name: generated_name(
                &settings.snapshot_name_prefix,
                uid,
                settings.snapshot_name_digits,
            ),
            parameters: class.parameters.into_iter().collect(),
            ..CreateSnapshotRequest::default()
        })
    }

    /// Tells the driver what Kubernetes calls the snapshot.
    pub(super) fn metadata_parameters(&self) -> [(String, String); 3] {
        let ObjectReference { name, namespace, .. } = self.spec.volume_snapshot_ref.clone();
        [
            ("volumesnapshot/name", name.unwrap_or_default()),
            ("volumesnapshot/namespace", namespace.unwrap_or_default()),
            ("volumesnapshotcontent/name", self.name_any()),
        ]
        .map(|(key, name)| (format!("{RESERVED}{key}"), name))
    }

    /// The secret that the driver needs to create and delete the snapshot.
    pub(super) fn secret(&self) -> Option<SecretReference> {
        secrets::annotated(self, SECRET)
    }

    /// Saves what the driver says about the snapshot. What is known already does not change.
    pub(super) fn save(&self, snapshot: &Snapshot) -> Value {
        let old = self.status.as_ref();
        let created = match snapshot.creation_time {
            Some(time) => time.seconds * 1_000_000_000 + i64::from(time.nanos),
            None => i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or_default(),
        };
        let size = Some(snapshot.size_bytes).filter(|size| *size > 0);
        let handle = old.and_then(|old| old.snapshot_handle.as_deref());
        let mut status = json!({
            "snapshotHandle": handle.unwrap_or(&snapshot.snapshot_id),
            "readyToUse": snapshot.ready_to_use,
            "creationTime": old.and_then(|old| old.creation_time).unwrap_or(created),
            "restoreSize": old.and_then(|old| old.restore_size).or(size),
        });
        if snapshot.ready_to_use {
            status["error"] = Value::Null;
        }
        json!({"status": status})
    }

    /// Saves that the snapshot is gone, so that nobody copies it while its object still exists.
    pub(super) fn save_deletion() -> Value {
        let fields = ["snapshotHandle", "readyToUse", "creationTime", "restoreSize"];
        let status: Value = fields.iter().map(|field| (*field, Value::Null)).collect();
        json!({"status": status})
    }

    /// Saves why the snapshot is not ready. The snapshot-controller copies it to where users look.
    /// None if the same is there already.
    pub(super) fn save_error(&self, message: &str) -> Option<Value> {
        let error = self.status.as_ref().and_then(|status| status.error.as_ref());
        if error.and_then(|error| error.message.as_deref()) == Some(message) {
            return None;
        }
        let error = json!({"message": message, "time": Time(Timestamp::now())});
        Some(json!({"status": {"readyToUse": false, "error": error}}))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;
    use crate::api::names::MANAGED_BY;

    /// A content as the snapshot-controller writes it, with changes.
    fn content(change: impl FnOnce(&mut Value)) -> VolumeSnapshotContent {
        let mut content = json!({
            "metadata": {
                "name": "snapcontent-f0e1",
                "uid": "c0de",
                "labels": {MANAGED_BY: "node-1"},
                "annotations": {},
                "finalizers": [FINALIZER],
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

    fn ready(content: &mut Value) {
        let status = json!({"snapshotHandle": "s1", "readyToUse": true, "creationTime": 5, "restoreSize": 7});
        content["status"] = status;
    }

    fn failed(content: &mut Value) {
        content["status"] = json!({"readyToUse": false, "error": {"message": "no"}});
    }

    fn being_created(content: &mut Value) {
        let patch = from_value::<VolumeSnapshotContent>(content.clone()).unwrap().mark(true);
        for field in ["labels", "annotations"] {
            content["metadata"][field][BEING_CREATED] =
                patch["metadata"][field][BEING_CREATED].clone();
        }
    }

    fn being_deleted(content: &mut Value) {
        content["metadata"]["deletionTimestamp"] = json!("2026-01-02T03:04:05Z");
        content["metadata"]["annotations"][BEING_DELETED] = json!("yes");
    }

    fn only_marked_as_deleted(content: &mut Value) {
        being_deleted(content);
        content["metadata"]["annotations"] = json!({BEING_DELETED: "yes"});
    }

    fn written_by_hand(content: &mut Value) {
        content["metadata"]["labels"] = json!(null);
        content["metadata"]["finalizers"] = json!(null);
        content["spec"]["source"] = json!({"snapshotHandle": "s1"});
        content["spec"]["volumeSnapshotRef"]["uid"] = json!(null);
    }

    #[test]
    fn steps() {
        type Changes = &'static [fn(&mut Value)];
        let create = Step::Make(Source::Volume("node-1/pvc-1"));
        let cases: [(Changes, Step<'_>); 20] = [
            (&[], create),
            (&[being_created], create),
            (&[failed], create),
            (&[ready, |it| it["status"]["readyToUse"] = json!(false)], create),
            (&[ready, being_created], Step::Unmark),
            (&[ready], Step::Nothing),
            // Deletion
            (&[ready, being_deleted], Step::Delete { snapshot_id: Some("s1") }),
            (
                &[ready, being_deleted, |it| it["spec"]["deletionPolicy"] = json!("Retain")],
                Step::Delete { snapshot_id: None },
            ),
            (&[failed, being_deleted], Step::Delete { snapshot_id: None }),
            (&[being_deleted], Step::Delete { snapshot_id: None }),
            // It is uncertain whether there is a snapshot.
            (&[being_deleted, being_created], create),
            (&[failed, being_deleted, being_created], create),
            // The snapshot-controller has overwritten our annotation.
            (&[failed, being_created, only_marked_as_deleted], create),
            (&[ready, being_deleted, being_created], Step::Unmark),
            (
                &[ready, being_deleted, |it| it["metadata"]["finalizers"] = json!(null)],
                Step::Nothing,
            ),
            // The VolumeSnapshot still exists.
            (
                &[ready, being_deleted, |it| it["metadata"]["annotations"] = json!(null)],
                Step::Nothing,
            ),
            // Others
            (&[|it| it["metadata"]["labels"][MANAGED_BY] = json!("node-2")], Step::Nothing),
            (&[|it| it["spec"]["driver"] = json!("other")], Step::Nothing),
            (&[|it| it["metadata"]["annotations"][GROUP] = json!("group")], Step::Nothing),
            (&[|it| it["spec"] = json!({"driver": "loop.csi.internal"})], Step::Nothing),
        ];
        for (index, (changes, expected)) in cases.into_iter().enumerate() {
            let content = content(|it| changes.iter().for_each(|change| change(it)));
            assert_eq!(content.next_step(&Driver::example()), expected, "{index}");
        }
    }

    #[test]
    fn snapshots_that_somebody_has_made() {
        let step = |changes: &[fn(&mut Value)]| {
            let content = content(|it| changes.iter().for_each(|change| change(it)));
            format!("{:?}", content.next_step(&Driver::example()))
        };
        let labelled: fn(&mut Value) =
            |it| it["metadata"]["labels"] = json!({MANAGED_BY: "node-1"});
        assert_eq!(step(&[written_by_hand]), r#"Adopt(Snapshot("s1"))"#);
        assert_eq!(step(&[written_by_hand, labelled]), r#"Make(Snapshot("s1"))"#);
        assert_eq!(step(&[written_by_hand, labelled, ready]), "Nothing");
        // The snapshot stays if nothing has protected it.
        assert_eq!(step(&[written_by_hand, labelled, ready, being_deleted]), "Nothing");
        let protected: fn(&mut Value) = |it| {
            it["metadata"]["finalizers"] = json!([FINALIZER]);
            it["metadata"]["annotations"] = json!(null);
        };
        let deleted = step(&[written_by_hand, labelled, ready, being_deleted, protected]);
        assert_eq!(deleted, r#"Delete { snapshot_id: Some("s1") }"#);
        // No node may have it, for example because its ID was mistyped.
        let deleted = step(&[written_by_hand, being_deleted, protected]);
        assert_eq!(deleted, r#"Adopt(Snapshot("s1"))"#);
        let retained = |it: &mut Value| it["spec"]["deletionPolicy"] = json!("Retain");
        let deleted = step(&[written_by_hand, being_deleted, protected, retained]);
        assert_eq!(deleted, "Delete { snapshot_id: None }");
    }

    #[test]
    fn requests() {
        let class = |parameters: Value| {
            let class = json!({"metadata": {"name": "loop"}, "parameters": parameters});
            Some(from_value::<VolumeSnapshotClass>(class).unwrap())
        };
        let request = content(|_| {})
            .request("v1", class(json!({"a": "b"})), &ClusterOptions::default())
            .unwrap();
        let expected = CreateSnapshotRequest {
            source_volume_id: "v1".into(),
            name: "snapshot-f0e1".into(),
            parameters: [("a".into(), "b".into())].into(),
            ..Default::default()
        };
        assert_eq!(request, expected);

        let secret = json!({"csi.storage.k8s.io/snapshotter-list-secret-name": "a"});
        for (class, expected) in [
            (None, "VolumeSnapshotClass \"loop\" does not exist"),
            (
                class(secret),
                "parameter csi.storage.k8s.io/snapshotter-list-secret-name of the VolumeSnapshotClass is not supported",
            ),
        ] {
            assert_eq!(
                content(|_| {}).request("v1", class, &ClusterOptions::default()).unwrap_err(),
                expected
            );
        }
    }

    #[test]
    fn what_is_known_does_not_change() {
        let mut snapshot = Snapshot {
            snapshot_id: "s1".into(),
            size_bytes: 50 << 20,
            creation_time: Some(std::time::SystemTime::UNIX_EPOCH.into()),
            ..Snapshot::default()
        };
        snapshot.creation_time.as_mut().unwrap().seconds = 3;
        let expected = json!({
            "snapshotHandle": "s1",
            "readyToUse": false,
            "creationTime": 3_000_000_000_u64,
            "restoreSize": 52_428_800,
        });
        assert_eq!(content(|_| {}).save(&snapshot), json!({"status": expected}));

        snapshot = Snapshot { snapshot_id: "s2".into(), ready_to_use: true, ..snapshot };
        let expected = json!({
            "snapshotHandle": "s1",
            "readyToUse": true,
            "creationTime": 5,
            "restoreSize": 7,
            "error": null,
        });
        assert_eq!(content(ready).save(&snapshot), json!({"status": expected}));
    }

    #[test]
    fn an_error_is_saved_once() {
        let patch = content(|_| {}).save_error("disk is full").unwrap();
        assert_eq!(patch["status"]["readyToUse"], false);
        let same = content(|it| it["status"] = patch["status"].clone());
        assert_eq!(same.save_error("disk is full"), None);
        assert!(same.save_error("disk is broken").is_some());
    }
}
