//! Wraps Kubernetes API objects as untyped JSON, so that a replaced object keeps the fields that
//! this version does not know.

use std::fmt;

use serde_json::Value;

pub(super) const SNAPSHOT_API: &str = "snapshot.storage.k8s.io/v1";
/// The annotation that names the node of a PVC's volume. The driver's admission policy lets only
/// that node report an expansion.
pub(super) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The label of a VolumeSnapshotContent that names the node which has the snapshot.
pub(super) const MANAGED_BY: &str = "snapshot.storage.kubernetes.io/managed-by";

/// A kind of Kubernetes object that the recovery commands read or change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ObjectKind {
    ConfigMap,
    CsiNode,
    Namespace,
    Node,
    Pod,
    Pv,
    Pvc,
    Snapshot,
    SnapshotClass,
    SnapshotContent,
    StorageClass,
}

/// The kind, namespace and name that identify a Kubernetes object. The namespace is empty for a
/// cluster-scoped object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ObjectKey {
    pub(super) kind: ObjectKind,
    pub(super) namespace: String,
    pub(super) name: String,
}

/// A Kubernetes object as untyped JSON.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ApiObject {
    pub(super) kind: ObjectKind,
    pub(super) json: Value,
}

impl ObjectKind {
    /// The API version, the kind, and the resource in URLs.
    pub(super) fn api(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::ConfigMap => ("v1", "ConfigMap", "configmaps"),
            Self::CsiNode => ("storage.k8s.io/v1", "CSINode", "csinodes"),
            Self::Namespace => ("v1", "Namespace", "namespaces"),
            Self::Node => ("v1", "Node", "nodes"),
            Self::Pod => ("v1", "Pod", "pods"),
            Self::Pv => ("v1", "PersistentVolume", "persistentvolumes"),
            Self::Pvc => ("v1", "PersistentVolumeClaim", "persistentvolumeclaims"),
            Self::Snapshot => (SNAPSHOT_API, "VolumeSnapshot", "volumesnapshots"),
            Self::SnapshotClass => (SNAPSHOT_API, "VolumeSnapshotClass", "volumesnapshotclasses"),
            Self::SnapshotContent => {
                (SNAPSHOT_API, "VolumeSnapshotContent", "volumesnapshotcontents")
            }
            Self::StorageClass => ("storage.k8s.io/v1", "StorageClass", "storageclasses"),
        }
    }

    /// Returns the key of the object that has this kind and the given namespace and name.
    pub(super) fn key(self, namespace: &str, name: &str) -> ObjectKey {
        ObjectKey { kind: self, namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            ObjectKind::Pv => "PV",
            ObjectKind::Pvc => "PVC",
            kind => kind.api().1,
        };
        let slash = if self.namespace.is_empty() { "" } else { "/" };
        write!(out, "{kind} {}{slash}{}", self.namespace, self.name)
    }
}

impl ApiObject {
    /// Creates an object from its JSON, and adds the fields `apiVersion` and `kind`.
    pub(super) fn new(kind: ObjectKind, mut json: Value) -> Self {
        let (version, name, _) = kind.api();
        json["apiVersion"] = version.into();
        json["kind"] = name.into();
        Self { kind, json }
    }

    /// The string at a JSON pointer. Empty if there is none.
    pub(super) fn text(&self, pointer: &str) -> &str {
        self.json.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
    }

    /// The array at a JSON pointer. Empty if there is none.
    pub(super) fn items(&self, pointer: &str) -> &[Value] {
        self.json.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    pub(super) fn annotation(&self, key: &str) -> Option<&str> {
        self.json["metadata"]["annotations"][key].as_str()
    }

    pub(super) fn name(&self) -> &str {
        self.text("/metadata/name")
    }

    pub(super) fn uid(&self) -> &str {
        self.text("/metadata/uid")
    }

    pub(super) fn key(&self) -> ObjectKey {
        self.kind.key(self.text("/metadata/namespace"), self.name())
    }

    pub(super) fn is_terminating(&self) -> bool {
        !self.text("/metadata/deletionTimestamp").is_empty()
    }

    /// Returns the name of the CSI driver in a PV, a VolumeSnapshotContent, a StorageClass or a
    /// VolumeSnapshotClass.
    pub(super) fn driver(&self) -> &str {
        self.text(match self.kind {
            ObjectKind::Pv => "/spec/csi/driver",
            ObjectKind::StorageClass => "/provisioner",
            ObjectKind::SnapshotClass => "/driver",
            _ => "/spec/driver",
        })
    }

    /// Returns the CSI volume ID of a PV, or the CSI snapshot ID of a VolumeSnapshotContent. The
    /// result is empty while a snapshot is being taken.
    pub(super) fn handle(&self) -> &str {
        ["/spec/csi/volumeHandle", "/status/snapshotHandle", "/spec/source/snapshotHandle"]
            .into_iter()
            .map(|pointer| self.text(pointer))
            .find(|handle| !handle.is_empty())
            .unwrap_or_default()
    }

    /// Returns the node name in the CSI ID of a PV or VolumeSnapshotContent. For a snapshot that
    /// has no ID yet, the node comes from the ID of its source volume.
    pub(super) fn node(&self) -> &str {
        let handle = Some(self.handle()).filter(|handle| !handle.is_empty());
        let handle = handle.unwrap_or(self.text("/spec/source/volumeHandle"));
        handle.split('/').next().unwrap_or_default()
    }

    /// Returns the name of the image that a PV or VolumeSnapshotContent points to. The name is the
    /// same on every node and disk.
    pub(super) fn image_name(&self) -> String {
        match self.handle() {
            "" => format!("snapshot-{}", self.user().1),
            handle => image_name(handle).to_owned(),
        }
    }

    /// The PVC of a PV, or the VolumeSnapshot of a VolumeSnapshotContent, and its UID once it is bound.
    pub(super) fn user(&self) -> (ObjectKey, &str) {
        let (kind, reference) = match self.kind {
            ObjectKind::Pv => (ObjectKind::Pvc, "claimRef"),
            _ => (ObjectKind::Snapshot, "volumeSnapshotRef"),
        };
        let field = |name| self.text(&format!("/spec/{reference}/{name}"));
        (kind.key(field("namespace"), field("name")), field("uid"))
    }
}

/// Returns the image name in a volume ID or snapshot ID, which is the part after the last slash.
pub(super) fn image_name(id: &str) -> &str {
    id.rsplit('/').next().unwrap_or_default()
}
