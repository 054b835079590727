//! Wraps Kubernetes API objects as untyped JSON, so that a replaced object keeps the fields that
//! this version does not know.

use std::fmt;

use serde_json::Value;

pub(super) const SNAPSHOT_API: &str = "snapshot.storage.k8s.io/v1";
/// The PVC annotation that names the node of the PVC's volume. The driver's admission policy lets
/// only that node update the PVC after an expansion.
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

/// The names by which the Kubernetes API identifies a kind of object.
pub(super) struct ApiNames {
    pub(super) api_version: &'static str,
    pub(super) kind: &'static str,
    /// The name of the resource in URLs, such as `persistentvolumes`.
    pub(super) plural: &'static str,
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

/// The reference from a PV to its PVC, or from a VolumeSnapshotContent to its VolumeSnapshot.
pub(super) struct Binding<'a> {
    pub(super) key: ObjectKey,
    /// The UID of the PVC or VolumeSnapshot. The UID is empty until Kubernetes has bound the
    /// objects.
    pub(super) uid: &'a str,
}

impl ObjectKind {
    /// Returns the API version, the kind name and the resource name of this kind of object.
    pub(super) fn api_names(self) -> ApiNames {
        let (api_version, kind, plural) = match self {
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
        };
        ApiNames { api_version, kind, plural }
    }

    /// Returns the key of the object that has this kind and the given namespace and name.
    pub(super) fn key(self, namespace: &str, name: &str) -> ObjectKey {
        ObjectKey { kind: self, namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            ObjectKind::Pv => "PV",
            ObjectKind::Pvc => "PVC",
            kind => kind.api_names().kind,
        };
        let slash = if self.namespace.is_empty() { "" } else { "/" };
        write!(formatter, "{kind} {}{slash}{}", self.namespace, self.name)
    }
}

impl ApiObject {
    /// Creates an object from its JSON, and adds the fields `apiVersion` and `kind`.
    pub(super) fn new(kind: ObjectKind, mut json: Value) -> Self {
        let names = kind.api_names();
        json["apiVersion"] = names.api_version.into();
        json["kind"] = names.kind.into();
        Self { kind, json }
    }

    /// Returns the string at a JSON pointer in the object, or an empty string if there is none.
    pub(super) fn string_at(&self, pointer: &str) -> &str {
        self.json.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the array at a JSON pointer in the object, or an empty array if there is none.
    pub(super) fn array_at(&self, pointer: &str) -> &[Value] {
        self.json.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    pub(super) fn annotation(&self, key: &str) -> Option<&str> {
        self.json["metadata"]["annotations"][key].as_str()
    }

    pub(super) fn name(&self) -> &str {
        self.string_at("/metadata/name")
    }

    pub(super) fn uid(&self) -> &str {
        self.string_at("/metadata/uid")
    }

    pub(super) fn key(&self) -> ObjectKey {
        self.kind.key(self.string_at("/metadata/namespace"), self.name())
    }

    pub(super) fn is_terminating(&self) -> bool {
        !self.string_at("/metadata/deletionTimestamp").is_empty()
    }

    /// Returns the name of the CSI driver in a PV, a VolumeSnapshotContent, a StorageClass or a
    /// VolumeSnapshotClass.
    pub(super) fn driver(&self) -> &str {
        self.string_at(match self.kind {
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
            .map(|pointer| self.string_at(pointer))
            .find(|handle| !handle.is_empty())
            .unwrap_or_default()
    }

    /// Returns the node name in the CSI ID of a PV or VolumeSnapshotContent. For a snapshot that
    /// has no ID yet, the node comes from the ID of its source volume.
    pub(super) fn node(&self) -> &str {
        let handle = match self.handle() {
            "" => self.string_at("/spec/source/volumeHandle"),
            handle => handle,
        };
        handle.split('/').next().unwrap_or_default()
    }

    /// Returns the name of the image that a PV or VolumeSnapshotContent points to. The name is the
    /// same on every node and disk.
    pub(super) fn image_name(&self) -> String {
        match self.handle() {
            "" => format!("snapshot-{}", self.binding().uid),
            handle => image_name(handle).to_owned(),
        }
    }

    /// Returns the `claimRef` of a PV, or the `volumeSnapshotRef` of a VolumeSnapshotContent.
    pub(super) fn binding(&self) -> Binding<'_> {
        let (kind, reference) = match self.kind {
            ObjectKind::Pv => (ObjectKind::Pvc, "claimRef"),
            _ => (ObjectKind::Snapshot, "volumeSnapshotRef"),
        };
        let field = |name| self.string_at(&format!("/spec/{reference}/{name}"));
        Binding { key: kind.key(field("namespace"), field("name")), uid: field("uid") }
    }
}

/// Returns the image name in a volume ID or snapshot ID, which is the part after the last slash.
pub(super) fn image_name(id: &str) -> &str {
    id.rsplit('/').next().unwrap_or_default()
}
