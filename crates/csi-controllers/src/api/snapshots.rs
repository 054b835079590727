//! VolumeSnapshots and their contents. They are no part of Kubernetes itself, so k8s-openapi has no
//! types for them.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{ClusterResourceScope, Metadata, NamespaceResourceScope, Resource};
use serde::{Deserialize, Serialize};

pub(crate) const GROUP: &str = "snapshot.storage.k8s.io";
pub(crate) const API_VERSION: &str = "snapshot.storage.k8s.io/v1";

/// What a user asks for, with the fields that are needed here.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VolumeSnapshot {
    pub(crate) metadata: ObjectMeta,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) status: Option<VolumeSnapshotStatus>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct VolumeSnapshotStatus {
    pub(crate) bound_volume_snapshot_content_name: Option<String>,
    pub(crate) ready_to_use: Option<bool>,
    pub(crate) restore_size: Option<Quantity>,
}

/// The snapshot in the driver, with the fields that are needed here.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VolumeSnapshotContent {
    pub(crate) metadata: ObjectMeta,
    pub(crate) spec: VolumeSnapshotContentSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) status: Option<VolumeSnapshotContentStatus>,
}

// Fields may be missing: one object that cannot be read would keep all others from being watched.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct VolumeSnapshotContentSpec {
    pub(crate) deletion_policy: String,
    pub(crate) driver: String,
    pub(crate) source: VolumeSnapshotContentSource,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) source_volume_mode: Option<String>,
    pub(crate) volume_snapshot_class_name: Option<String>,
    pub(crate) volume_snapshot_ref: ObjectReference,
}

/// Has either the volume to make a snapshot of, or a snapshot that somebody has made.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct VolumeSnapshotContentSource {
    pub(crate) volume_handle: Option<String>,
    pub(crate) snapshot_handle: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct VolumeSnapshotContentStatus {
    pub(crate) snapshot_handle: Option<String>,
    /// In nanoseconds since 1970.
    pub(crate) creation_time: Option<i64>,
    pub(crate) ready_to_use: Option<bool>,
    pub(crate) restore_size: Option<i64>,
    pub(crate) error: Option<VolumeSnapshotError>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct VolumeSnapshotError {
    pub(crate) message: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct VolumeSnapshotClass {
    pub(crate) metadata: ObjectMeta,
    #[serde(default)]
    pub(crate) parameters: BTreeMap<String, String>,
}

/// Makes a type an object of the API server.
macro_rules! object {
    ($type:ident, $plural:literal, $scope:ty) => {
        impl Resource for $type {
            const API_VERSION: &'static str = API_VERSION;
            const GROUP: &'static str = GROUP;
            const KIND: &'static str = stringify!($type);
            const VERSION: &'static str = "v1";
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = $scope;
        }

        impl Metadata for $type {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

object!(VolumeSnapshot, "volumesnapshots", NamespaceResourceScope);
object!(VolumeSnapshotClass, "volumesnapshotclasses", ClusterResourceScope);
object!(VolumeSnapshotContent, "volumesnapshotcontents", ClusterResourceScope);
