//! Defines the plan of a recovery command: the requests that it will send, and what it leaves
//! alone.
//!
//! A [`Plan`] is a list of changes. Each [`Change`] is one line for the operator, and consists of
//! one or more requests, the [`Step`]s.
//!
//! A command can be interrupted after any step. Each command therefore orders its steps so that the
//! next run computes the remaining steps from the state of the cluster.

use std::fmt;

use serde_json::{Value, json};

use super::cluster_state::DriverPod;
use super::object::{ApiObject, ObjectKey};

/// The changes that a recovery command will make, and the messages about what it leaves unchanged.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) changes: Vec<Change>,
    /// Messages about objects or disks that the recovery command leaves unchanged, and for which
    /// the operator need not do anything.
    pub(super) notes: Vec<String>,
    /// Messages about problems that the recovery command cannot solve, and that the operator has to
    /// resolve by hand.
    pub(super) skipped: Vec<String>,
}

/// One change that a recovery command makes to the cluster, such as moving one PVC. The operator
/// sees the change as one line, but it can consist of several API requests.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) summary: String,
    /// The Kubernetes objects that this change modifies or deletes, as they were before. The
    /// recovery command writes them to a backup file.
    pub(super) backup: Vec<ApiObject>,
    pub(super) steps: Vec<Step>,
}

/// One request that a recovery command sends to the API server or to a driver pod.
#[derive(Debug)]
pub(super) enum Step {
    Create(ApiObject),
    /// Applies a JSON merge patch to an object. The UID and resourceVersion in the patch act as
    /// preconditions.
    Patch {
        key: ObjectKey,
        patch: Value,
    },
    /// Applies a JSON merge patch to the status subresource of an object.
    PatchStatus {
        key: ObjectKey,
        patch: Value,
    },
    /// Deletes an object if its UID and resourceVersion match the preconditions.
    Delete {
        key: ObjectKey,
        preconditions: Value,
    },
    /// Runs `csi-driver-loop forget-disk` in a driver pod, so that the node stops waiting for a
    /// missing disk and treats the disk's volumes as deleted.
    ForgetDisk {
        pod: DriverPod,
        disk: String,
    },
}

impl Plan {
    /// Adds a message that the recovery command skips `subject`, such as a PVC, for the given
    /// reason. The operator has to resolve the problem by hand.
    pub(super) fn skip(&mut self, subject: impl fmt::Display, reason: impl fmt::Display) {
        self.skipped.push(format!("{subject}: {reason}"));
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = Vec::from_iter(self.changes.iter().map(|change| change.summary.clone()));
        if self.changes.is_empty() {
            lines.push("nothing to change".to_owned());
        }
        lines.extend(self.notes.iter().map(|note| format!("note: {note}")));
        lines.extend(self.skipped.iter().map(|skipped| format!("skip {skipped}")));
        // Names from a disk could contain escape sequences.
        let indent_safely = |line: &String| format!("  {}", crate::prompt::printable(line));
        formatter.write_str(&Vec::from_iter(lines.iter().map(indent_safely)).join("\n"))
    }
}

impl Change {
    pub(super) fn new(summary: String) -> Self {
        Self { summary, backup: Vec::new(), steps: Vec::new() }
    }

    /// Creates a change that runs `csi-driver-loop forget-disk` in a driver pod, so that the node
    /// stops waiting for a missing disk. `reason` is shown to the operator.
    pub(super) fn forget_disk(pod: &DriverPod, disk: &str, reason: &str) -> Self {
        let mut change = Self::new(format!("make {} forget the disk {disk}, {reason}", pod.node));
        change.steps.push(Step::ForgetDisk { pod: pod.clone(), disk: disk.to_owned() });
        change
    }

    /// Returns whether this change must be postponed if an earlier change of the same run has
    /// failed.
    ///
    /// This is true for `forget-disk`, which makes a node treat the volumes of a disk as deleted.
    /// That is safe only after all PVs and snapshots on the disk have been moved or deleted.
    pub(super) fn needs_earlier_changes(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::ForgetDisk { .. }))
    }

    /// Adds a step that creates an object.
    pub(super) fn create(&mut self, object: ApiObject) {
        self.steps.push(Step::Create(object));
    }

    /// Adds a step that patches an object, unless the object has changed since it was read.
    pub(super) fn patch(&mut self, object: &ApiObject, patch: Value) {
        let patch = self.add_preconditions(object, patch);
        self.steps.push(Step::Patch { key: object.key(), patch });
    }

    /// Adds a step that patches the status of an object, unless the object has changed since it was
    /// read.
    pub(super) fn patch_status(&mut self, object: &ApiObject, status: Value) {
        let patch = self.add_preconditions(object, json!({"status": status}));
        self.steps.push(Step::PatchStatus { key: object.key(), patch });
    }

    /// Adds a step that deletes an object, unless the object has changed since it was read.
    pub(super) fn delete(&mut self, object: &ApiObject) {
        let preconditions = self.add_preconditions(object, json!({}))["metadata"].take();
        self.steps.push(Step::Delete { key: object.key(), preconditions });
    }

    /// Adds a step that deletes an object with only its UID as a precondition. This is for objects
    /// such as pods, whose status changes all the time.
    pub(super) fn delete_by_uid(&mut self, object: &ApiObject) {
        self.backup.push(object.clone());
        self.delete(object);
    }

    /// Adds steps that delete an object and remove its finalizers, so that the deletion does not
    /// wait for any controller.
    pub(super) fn force_delete(&mut self, object: &ApiObject) {
        self.delete(object);
        self.patch(object, json!({"metadata": {"finalizers": null}}));
    }

    /// Adds the object's UID to `patch`, so that the API server rejects the patch if the object was
    /// replaced. Returns the extended patch.
    ///
    /// For the first write to an object, the function also adds the resourceVersion, and saves the
    /// object for the backup file. Later writes need only the UID, because controllers react to the
    /// first write and change the resourceVersion.
    fn add_preconditions(&mut self, object: &ApiObject, mut patch: Value) -> Value {
        patch["metadata"]["uid"] = object.uid().into();
        if !self.backup.iter().any(|saved| saved.key() == object.key()) {
            patch["metadata"]["resourceVersion"] =
                object.string_at("/metadata/resourceVersion").into();
            self.backup.push(object.clone());
        }
        patch
    }
}

impl Step {
    /// Returns the object if the step only deletes it or removes its finalizers. Such a step counts
    /// as successful if the object does not exist.
    pub(super) fn removed_object(&self) -> Option<&ObjectKey> {
        match self {
            Self::Delete { key, .. } => Some(key),
            Self::Patch { key, patch } => {
                (patch.pointer("/metadata/finalizers") == Some(&Value::Null)).then_some(key)
            }
            _ => None,
        }
    }
}
