//! Defines VolumeSnapshot, VolumeSnapshotContent and VolumeGroupSnapshotContent. These are custom
//! resources, so k8s-openapi has no types for them.

use std::borrow::Cow;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{ClusterResourceScope, Metadata, NamespaceResourceScope};
use kube::Resource;
use kube::api::ApiResource;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

pub(crate) const SNAPSHOT_API_GROUP: &str = "snapshot.storage.k8s.io";
/// The name of the resource of VolumeSnapshotContents.
pub(crate) const CONTENTS_RESOURCE: &str = "volumesnapshotcontents";
/// The name of the resource of VolumeGroupSnapshotContents.
pub(crate) const GROUP_CONTENTS_RESOURCE: &str = "volumegroupsnapshotcontents";

/// A user's request for a snapshot, with only the fields that the controllers need.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VolumeSnapshot {
    pub(crate) metadata: ObjectMeta,
    #[serde(default)]
    pub(crate) spec: Value,
    pub(crate) status: Option<VolumeSnapshotStatus>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct VolumeSnapshotStatus {
    pub(crate) bound_volume_snapshot_content_name: Option<String>,
    pub(crate) ready_to_use: Option<bool>,
    pub(crate) restore_size: Option<Quantity>,
}

/// A VolumeSnapshotContent or a VolumeGroupSnapshotContent, with only the fields that the
/// controllers need.
///
/// All fields have defaults, so that an object with missing fields can still be parsed.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SnapshotContent {
    pub(crate) metadata: ObjectMeta,
    pub(crate) spec: SnapshotContentSpec,
    pub(crate) status: Option<SnapshotContentStatus>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SnapshotContentSpec {
    pub(crate) deletion_policy: String,
    pub(crate) driver: String,
    pub(crate) source: SnapshotContentSource,
    pub(crate) source_volume_mode: Option<String>,
    #[serde(rename = "volumeSnapshotClassName", alias = "volumeGroupSnapshotClassName")]
    pub(crate) class_name: Option<String>,
    /// The VolumeSnapshot that this VolumeSnapshotContent is bound to, or the VolumeGroupSnapshot
    /// in the case of a group snapshot.
    #[serde(rename = "volumeSnapshotRef", alias = "volumeGroupSnapshotRef")]
    pub(crate) snapshot_ref: ObjectReference,
}

/// The source of a snapshot: either the volumes to take the snapshot of, or the IDs of an existing
/// snapshot. Exactly one field is set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SnapshotContentSource {
    pub(crate) volume_handle: Option<String>,
    pub(crate) volume_handles: Vec<String>,
    pub(crate) snapshot_handle: Option<String>,
    pub(crate) group_snapshot_handles: Option<GroupSnapshotHandles>,
}

/// The IDs that the driver has given to an existing group snapshot and to its member snapshots.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GroupSnapshotHandles {
    pub(crate) volume_group_snapshot_handle: String,
    pub(crate) volume_snapshot_handles: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SnapshotContentStatus {
    pub(crate) snapshot_handle: Option<String>,
    pub(crate) volume_group_snapshot_handle: Option<String>,
    pub(crate) volume_snapshot_info_list: Vec<GroupMemberStatus>,
    /// The time when the snapshot was taken. A VolumeSnapshotContent has nanoseconds since 1970
    /// here, and a VolumeGroupSnapshotContent has a date.
    pub(crate) creation_time: Value,
    pub(crate) ready_to_use: Option<bool>,
    pub(crate) restore_size: Option<i64>,
    pub(crate) error: Option<IgnoredAny>,
}

/// The status of one snapshot in a group snapshot.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GroupMemberStatus {
    pub(crate) snapshot_handle: String,
    pub(crate) ready_to_use: bool,
}

/// The Kubernetes resource that a [`SnapshotContent`] represents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SnapshotKind {
    /// The object is a VolumeSnapshotContent.
    #[default]
    Single,
    /// The object is a VolumeGroupSnapshotContent. The string is its API version, such as
    /// `v1beta2`.
    Group(&'static str),
}

impl SnapshotKind {
    /// Returns the API resource VolumeSnapshotClass for a single snapshot, or
    /// VolumeGroupSnapshotClass for a group snapshot.
    pub(crate) fn class_resource(self) -> ApiResource {
        let kind = SnapshotContent::kind(&self).replace("Content", "Class");
        ApiResource {
            plural: kind.to_lowercase() + "es",
            kind,
            ..ApiResource::erase::<SnapshotContent>(&self)
        }
    }
}

impl Resource for SnapshotContent {
    type DynamicType = SnapshotKind;
    type Scope = ClusterResourceScope;

    fn kind(kind: &SnapshotKind) -> Cow<'_, str> {
        match kind {
            SnapshotKind::Single => "VolumeSnapshotContent".into(),
            SnapshotKind::Group(_) => "VolumeGroupSnapshotContent".into(),
        }
    }

    fn group(kind: &SnapshotKind) -> Cow<'_, str> {
        match kind {
            SnapshotKind::Single => SNAPSHOT_API_GROUP.into(),
            SnapshotKind::Group(_) => "groupsnapshot.storage.k8s.io".into(),
        }
    }

    fn version(kind: &SnapshotKind) -> Cow<'_, str> {
        match *kind {
            SnapshotKind::Single => "v1".into(),
            SnapshotKind::Group(version) => version.into(),
        }
    }

    fn plural(kind: &SnapshotKind) -> Cow<'_, str> {
        (Self::kind(kind).to_lowercase() + "s").into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl k8s_openapi::Resource for VolumeSnapshot {
    const API_VERSION: &str = "snapshot.storage.k8s.io/v1";
    const GROUP: &str = SNAPSHOT_API_GROUP;
    const KIND: &str = "VolumeSnapshot";
    const VERSION: &str = "v1";
    const URL_PATH_SEGMENT: &str = "volumesnapshots";
    type Scope = NamespaceResourceScope;
}

impl Metadata for VolumeSnapshot {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
