//! Defines the metadata, conditions and timestamps that Kubernetes objects of many kinds share.
//!
//! A type whose name starts with `Partial` has only the fields that `status` needs.

use std::collections::BTreeMap;

use k8s_openapi::jiff::Timestamp;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

/// The longest normal duration of an operation such as provisioning, or of a step of a rolling
/// update. After this time, `csi-identity status` reports a problem even if there is no error.
pub(super) const NORMAL_WAIT_SECONDS: i64 = 60;

/// Returns whether `time` is at most a minute before or after `now`. A time in the future counts
/// too, because a node's clock may be ahead.
pub(super) fn is_within_a_minute(time: Option<Timestamp>, now: Timestamp) -> bool {
    time.is_some_and(|time| seconds_between(time, now).abs() <= NORMAL_WAIT_SECONDS)
}

/// Returns the number of whole seconds from `start` to `end`, which is negative if `end` is
/// earlier.
pub(super) fn seconds_between(start: Timestamp, end: Timestamp) -> i64 {
    end.as_second() - start.as_second()
}

/// A Kubernetes object with only the fields that `csi-identity status` needs.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PartialObject<Spec: Default, Status: Default> {
    pub(super) metadata: PartialMetadata,
    pub(super) spec: Spec,
    pub(super) status: Status,
}

/// The fields of an object's `metadata` that `csi-identity status` needs. This type also parses a
/// reference to an object, which has a name, a namespace and a UID too.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PartialMetadata {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) uid: String,
    /// The part of an object that a reference means, such as `spec.containers{app}`.
    pub(super) field_path: String,
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) finalizers: Vec<String>,
    pub(super) owner_references: Vec<PartialOwnerReference>,
    pub(super) creation_timestamp: LenientTime,
    pub(super) deletion_timestamp: LenientTime,
    pub(super) deletion_grace_period_seconds: Option<i64>,
    pub(super) managed_fields: Vec<FieldManager>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PartialOwnerReference {
    pub(super) uid: String,
    pub(super) controller: bool,
}

/// A timestamp that is parsed as `None` if it is missing or out of range, such as 9999-12-31.
///
/// Any client can write timestamps, and a bad value must not make the object unreadable.
#[derive(Clone, Copy, Default)]
pub(super) struct LenientTime(pub(super) Option<Timestamp>);

/// An entry of an object's `status.conditions`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct StatusCondition {
    pub(super) r#type: String,
    pub(super) status: String,
    pub(super) reason: String,
    pub(super) message: String,
    pub(super) last_transition_time: LenientTime,
}

/// An entry of `metadata.managedFields`: the fields that one client has written, and the time of
/// that client's last change.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct FieldManager {
    pub(super) time: LenientTime,
    pub(super) fields_v1: ManagedFields,
}

/// The `fieldsV1` of an entry in a PVC's `managedFields`, which says which fields one client has
/// written. Only three fields are parsed, because changing them starts an operation: the
/// annotations, the requested size and the VolumeAttributesClass.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ManagedFields {
    #[serde(rename = "f:metadata")]
    metadata: ManagedMetadataFields,
    #[serde(rename = "f:spec")]
    spec: ManagedSpecFields,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ManagedMetadataFields {
    #[serde(rename = "f:annotations")]
    annotations: BTreeMap<String, IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ManagedSpecFields {
    #[serde(rename = "f:resources")]
    resources: BTreeMap<String, IgnoredAny>,
    #[serde(rename = "f:volumeAttributesClassName")]
    attributes_class: Option<IgnoredAny>,
}

impl<'de> Deserialize<'de> for LenientTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?;
        Ok(Self(text.and_then(|text| text.parse().ok())))
    }
}

impl PartialMetadata {
    /// Returns `namespace/name`, or only the name if the object has no namespace.
    pub(super) fn full_name(&self) -> String {
        match self.namespace.as_str() {
            "" => self.name.clone(),
            namespace => format!("{namespace}/{}", self.name),
        }
    }

    /// Returns the time of the object's latest change by any client, according to `managedFields`.
    pub(super) fn last_write_time(&self) -> Option<Timestamp> {
        self.managed_fields.iter().filter_map(|manager| manager.time.0).max()
    }
}

impl ManagedFields {
    pub(super) fn has_annotation(&self, key: &str) -> bool {
        self.metadata.annotations.keys().any(|field| field.strip_prefix("f:") == Some(key))
    }

    pub(super) fn has_requested_size(&self) -> bool {
        self.spec.resources.contains_key("f:requests")
    }

    pub(super) fn has_attributes_class(&self) -> bool {
        self.spec.attributes_class.is_some()
    }
}

impl StatusCondition {
    pub(super) fn is_true(&self) -> bool {
        self.status == "True"
    }
}
