//! Defines the plan of a recovery command: the requests that it will send, and what it leaves
//! alone.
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
    /// Messages about things that the command leaves unchanged, and that need no action.
    pub(super) notes: Vec<String>,
    /// Messages about things that the command cannot handle, and that the operator has to resolve.
    pub(super) skipped: Vec<String>,
}

/// A group of steps that the operator sees as one line of the plan, such as moving one PVC.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) summary: String,
    /// The original versions of the objects that the steps change or delete, for the backup file.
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
    /// Runs `csi-driver-loop forget-disk` in a driver pod.
    ForgetDisk {
        pod: DriverPod,
        disk: String,
    },
}

impl Plan {
    /// Adds a message that the command cannot handle `subject`, so that the operator has to act.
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

    /// Creates a change that runs `csi-driver-loop forget-disk` for a disk in a driver pod.
    pub(super) fn forget_disk(pod: &DriverPod, disk: &str, reason: &str) -> Self {
        let mut change = Self::new(format!("make {} forget the disk {disk}, {reason}", pod.node));
        change.steps.push(Step::ForgetDisk { pod: pod.clone(), disk: disk.to_owned() });
        change
    }

    /// Returns whether this change must be postponed if an earlier change has failed.
    ///
    /// This applies to `forget-disk`, which may run only when no remaining object expects the disk.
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

    /// Adds the preconditions for a write to a patch, and adds the object to the backup before its
    /// first write.
    ///
    /// The first write requires the resourceVersion that is in the backup. Controllers react to
    /// that write, so later writes require only the UID.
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
    /// Returns whether the step only deletes an object or removes its finalizers. Such a step
    /// counts as successful if the object does not exist.
    pub(super) fn is_removal(&self) -> bool {
        match self {
            Self::Delete { .. } => true,
            Self::Patch { patch, .. } => {
                patch.pointer("/metadata/finalizers") == Some(&Value::Null)
            }
            _ => false,
        }
    }
}
