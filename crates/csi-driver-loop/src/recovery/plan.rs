//! A plan: the requests that a command will make, and what it leaves alone.
//!
//! Steps are ordered so that the command computes the rest of the plan after any of them.

use std::fmt;

use serde_json::{Value, json};

use super::cluster_state::DriverPod;
use super::object::{ApiObject, ObjectKey};

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) changes: Vec<Change>,
    /// What is left alone and is fine.
    pub(super) notes: Vec<String>,
    /// What is left alone and needs the operator.
    pub(super) skipped: Vec<String>,
}

/// One line of the plan.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) summary: String,
    /// The objects that the steps change or delete.
    pub(super) backup: Vec<ApiObject>,
    pub(super) steps: Vec<Step>,
}

#[derive(Debug)]
pub(super) enum Step {
    Create(ApiObject),
    /// A JSON merge patch. The UID and resourceVersion in it are preconditions.
    Patch {
        key: ObjectKey,
        patch: Value,
    },
    PatchStatus {
        key: ObjectKey,
        patch: Value,
    },
    Delete {
        key: ObjectKey,
        preconditions: Value,
    },
    ForgetDisk {
        pod: DriverPod,
        disk: String,
    },
}

impl Plan {
    pub(super) fn skip(&mut self, subject: impl fmt::Display, reason: impl fmt::Display) {
        self.skipped.push(format!("{subject}: {reason}"));
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = Vec::from_iter(self.changes.iter().map(|change| change.summary.clone()));
        lines.extend(self.changes.is_empty().then(|| "nothing to change".to_owned()));
        lines.extend(self.notes.iter().map(|note| format!("note: {note}")));
        lines.extend(self.skipped.iter().map(|skipped| format!("skip {skipped}")));
        // Names from a disk could contain escape sequences.
        let printable = |line: &String| format!("  {}", crate::prompt::printable(line));
        out.write_str(&Vec::from_iter(lines.iter().map(printable)).join("\n"))
    }
}

impl Change {
    pub(super) fn new(summary: String) -> Self {
        Self { summary, backup: Vec::new(), steps: Vec::new() }
    }

    pub(super) fn forget_disk(pod: &DriverPod, disk: &str, reason: &str) -> Self {
        let mut change = Self::new(format!("make {} forget the disk {disk}, {reason}", pod.node));
        change.steps.push(Step::ForgetDisk { pod: pod.clone(), disk: disk.to_owned() });
        change
    }

    /// A disk is forgotten only when no object is left that expects it.
    pub(super) fn needs_earlier_changes(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::ForgetDisk { .. }))
    }

    pub(super) fn create(&mut self, object: ApiObject) {
        self.steps.push(Step::Create(object));
    }

    pub(super) fn patch(&mut self, object: &ApiObject, patch: Value) {
        let patch = self.guard(object, patch);
        self.steps.push(Step::Patch { key: object.key(), patch });
    }

    pub(super) fn patch_status(&mut self, object: &ApiObject, status: Value) {
        let patch = self.guard(object, json!({"status": status}));
        self.steps.push(Step::PatchStatus { key: object.key(), patch });
    }

    pub(super) fn delete(&mut self, object: &ApiObject) {
        let preconditions = self.guard(object, json!({}))["metadata"].take();
        self.steps.push(Step::Delete { key: object.key(), preconditions });
    }

    /// Deletes an object whose status changes all the time, so that only its UID can be a precondition.
    pub(super) fn delete_by_uid(&mut self, object: &ApiObject) {
        self.backup.push(object.clone());
        self.delete(object);
    }

    /// Deletes an object without waiting for the controllers that protect it.
    pub(super) fn force_delete(&mut self, object: &ApiObject) {
        self.delete(object);
        self.patch(object, json!({"metadata": {"finalizers": null}}));
    }

    /// The first write requires the version that is saved. Controllers react to that write, so later
    /// writes require only the UID.
    fn guard(&mut self, object: &ApiObject, mut patch: Value) -> Value {
        patch["metadata"]["uid"] = object.uid().into();
        if !self.backup.iter().any(|saved| saved.key() == object.key()) {
            patch["metadata"]["resourceVersion"] = object.text("/metadata/resourceVersion").into();
            self.backup.push(object.clone());
        }
        patch
    }
}

impl Step {
    /// Whether the step has reached its goal if its object does not exist.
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
