//! Finds and validates the data source of a PVC: a VolumeSnapshot to restore or a PVC to clone.

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::VolumeContentSource;
use csi_proto::csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeSpec,
};
use kube::{Client, ResourceExt};
use serde::{Deserialize, Serialize};

use crate::api::error::ReconcileError;
use crate::api::event_cause::FailureCause;
use crate::api::object_id::{ObjectId, ObjectKey};
use crate::api::objects::Api;
use crate::api::quantity;
use crate::api::snapshot_types::{self, SnapshotContent, SnapshotKind, VolumeSnapshot};
use crate::api::well_known_names::{
    ALLOW_MODE_CHANGE_ANNOTATION, CLONE_FINALIZER, RESTORE_FINALIZER, parse_go_bool,
};
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::migration::InTreePlugin;
use crate::volumes::ownership::ObjectOwner;

/// The kind of object from which a new volume gets its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, Serialize)]
pub(super) enum SourceKind {
    Snapshot,
    #[serde(rename = "Claim")]
    Pvc,
}

/// The PVC or VolumeSnapshot from which a new volume is cloned or restored, after it has been read
/// and validated. It includes the driver's ID of that volume or snapshot.
///
/// The source object must not be deleted while the driver copies its data.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct ResolvedSource {
    pub(super) kind: SourceKind,
    pub(super) key: ObjectKey,
    uid: Option<String>,
    /// The driver's ID of the source volume or snapshot.
    handle: String,
    /// Whether this process manages the PVC or VolumeSnapshot that is cloned or restored, and must
    /// therefore keep a finalizer on that object. False if the data is stored on another node.
    #[serde(rename = "is_here")]
    pub(super) is_managed_here: bool,
}

/// The data source that the spec of a PVC names.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PvcDataSource {
    /// The PVC has no data source, and gets an empty volume.
    Empty,
    /// The new volume is a clone of a PVC, or is restored from a VolumeSnapshot. The string is the
    /// name of that PVC or VolumeSnapshot.
    CloneOrRestore(SourceKind, String),
    /// A volume populator fills the volume. The string is the `kind` of the object that the PVC
    /// names as its data source.
    Populator(String),
}

impl PvcDataSource {
    /// Reads `dataSource`, or else `dataSourceRef`, from the spec of a PVC.
    ///
    /// Fails for a source in another namespace, which is not supported.
    pub(super) fn from_pvc_spec(spec: &PersistentVolumeClaimSpec) -> Result<Self, String> {
        if let Some(source) = &spec.data_source {
            return Ok(Self::from_reference(
                source.api_group.as_deref(),
                &source.kind,
                &source.name,
            ));
        }
        let Some(source) = &spec.data_source_ref else { return Ok(Self::Empty) };
        if source.namespace.as_ref().is_some_and(|namespace| !namespace.is_empty()) {
            return Err("sources in another namespace need the upstream csi-provisioner".to_owned());
        }
        Ok(Self::from_reference(source.api_group.as_deref(), &source.kind, &source.name))
    }

    /// Decides whether the data source of a PVC is a VolumeSnapshot to restore, a PVC to clone, or
    /// an object for a volume populator.
    fn from_reference(api_group: Option<&str>, kind: &str, name: &str) -> Self {
        match (api_group.unwrap_or_default(), kind) {
            (snapshot_types::SNAPSHOT_API_GROUP, "VolumeSnapshot") => {
                Self::CloneOrRestore(SourceKind::Snapshot, name.to_owned())
            }
            ("", "PersistentVolumeClaim") => Self::CloneOrRestore(SourceKind::Pvc, name.to_owned()),
            _ => Self::Populator(kind.to_owned()),
        }
    }
}

/// The driver, namespace, size and volume mode of a new volume. A PVC or VolumeSnapshot is checked
/// against these values before it is cloned or restored into the new volume.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestedVolume<'a> {
    pub(super) driver: &'a DriverInfo,
    /// The namespace of the new PVC. The PVC or VolumeSnapshot to clone or restore is in the same
    /// namespace.
    pub(super) namespace: &'a str,
    pub(super) size_bytes: i64,
    pub(super) volume_mode: &'a str,
    /// Whether every snapshot is allowed to be restored with a different volume mode (`Block` or
    /// `Filesystem`) than its source had. If false, the VolumeSnapshotContent must allow the change
    /// with an annotation.
    pub(super) may_convert_mode: bool,
    /// The in-tree plugin that the new PVC's StorageClass names, if any.
    pub(super) in_tree_plugin: Option<InTreePlugin>,
}

impl RequestedVolume<'_> {
    /// Fails if the new volume would keep the smaller filesystem of its source, which has
    /// `source_bytes`, or an unknown size if that is 0.
    ///
    /// The Cinder driver grows that filesystem only if the PV has the attribute `resizeRequired`,
    /// which an in-tree PV cannot store.
    fn check_filesystem_can_grow(&self, source_bytes: i64) -> Result<(), String> {
        if self.in_tree_plugin != Some(InTreePlugin::Cinder)
            || self.volume_mode == "Block"
            || self.size_bytes <= source_bytes
        {
            return Ok(());
        }
        let mut message = format!(
            "an in-tree Cinder volume would keep the filesystem size of its source; use a \
             StorageClass with the provisioner {}",
            self.driver.name
        );
        if source_bytes > 0 {
            let source_size = quantity::bytes_to_quantity(source_bytes).0;
            message = format!("{message}, or request {source_size} and then expand the PVC");
        }
        Err(message)
    }
}

impl ResolvedSource {
    /// Reads the PVC to clone or the VolumeSnapshot to restore, and checks that its data can be
    /// copied into the new volume `target`. Also returns whether the source has the provisioner's
    /// finalizer.
    pub(super) async fn resolve(
        client: &Client,
        kind: SourceKind,
        name: &str,
        target: RequestedVolume<'_>,
    ) -> Result<(Self, bool), ReconcileError> {
        let key = ObjectKey { namespace: target.namespace.to_owned(), name: name.to_owned() };
        match kind {
            SourceKind::Snapshot => Self::resolve_snapshot(client, key, target).await,
            SourceKind::Pvc => Self::resolve_pvc(client, key, target).await,
        }
    }

    /// Returns the namespace, name and UID of the PVC to clone or the VolumeSnapshot to restore.
    pub(super) fn id(&self) -> ObjectId {
        ObjectId { key: self.key.clone(), uid: self.uid.clone() }
    }

    /// Builds the `volume_content_source` of a CreateVolume request, which names the volume to
    /// clone or the snapshot to restore.
    pub(super) fn to_content_source(&self) -> VolumeContentSource {
        let handle = self.handle.clone();
        let source = match self.kind {
            SourceKind::Snapshot => Type::Snapshot(SnapshotSource { snapshot_id: handle }),
            SourceKind::Pvc => Type::Volume(VolumeSource { volume_id: handle }),
        };
        VolumeContentSource { r#type: Some(source) }
    }

    /// Reads a VolumeSnapshot and its VolumeSnapshotContent, and checks that the snapshot can be
    /// restored.
    async fn resolve_snapshot(
        client: &Client,
        key: ObjectKey,
        target: RequestedVolume<'_>,
    ) -> Result<(Self, bool), ReconcileError> {
        let name = &key.name;
        let snapshot_api = Api::<VolumeSnapshot>::namespaced(client.clone(), &key.namespace);
        let Some(snapshot) = snapshot_api.get_opt(name).await? else {
            return Err(missing_dependency_error(format!("VolumeSnapshot {name} does not exist")));
        };
        let content = read_snapshot_content(client, &snapshot).await?;
        let owner = content
            .as_ref()
            .map(|content| target.driver.owner_of_snapshot_content(&content.spec.driver, content));
        let is_managed_here = owner != Some(ObjectOwner::OtherNode);
        let handle = check_restore_source(&snapshot, content.as_ref(), target)?;
        let source =
            Self { kind: SourceKind::Snapshot, key, uid: snapshot.uid(), handle, is_managed_here };
        Ok((source, has_finalizer(&snapshot, RESTORE_FINALIZER)))
    }

    /// Reads a source PVC and its PV, and checks that the volume can be cloned.
    async fn resolve_pvc(
        client: &Client,
        key: ObjectKey,
        target: RequestedVolume<'_>,
    ) -> Result<(Self, bool), ReconcileError> {
        let name = &key.name;
        let pvc_api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &key.namespace);
        let Some(pvc) = pvc_api.get_opt(name).await? else {
            return Err(missing_dependency_error(format!("PVC {name} does not exist")));
        };
        let pv = read_bound_pv(client, &pvc).await?;
        let is_managed_here =
            pv.as_ref().is_some_and(|pv| target.driver.owner_of_pv(pv) == ObjectOwner::ThisProcess);
        let handle = check_clone_source(&pvc, pv.as_ref(), target)?;
        let source = Self { kind: SourceKind::Pvc, key, uid: pvc.uid(), handle, is_managed_here };
        Ok((source, has_finalizer(&pvc, CLONE_FINALIZER)))
    }
}

/// Reads the VolumeSnapshotContent that a VolumeSnapshot is bound to, if it exists.
pub(super) async fn read_snapshot_content(
    client: &Client,
    snapshot: &VolumeSnapshot,
) -> Result<Option<SnapshotContent>, ReconcileError> {
    let Some(status) = &snapshot.status else { return Ok(None) };
    let Some(name) = &status.bound_volume_snapshot_content_name else { return Ok(None) };
    Ok(Api::all_with(client.clone(), &SnapshotKind::Single).get_opt(name).await?)
}

/// Reads the PV that a PVC is bound to, if it exists.
pub(super) async fn read_bound_pv(
    client: &Client,
    pvc: &PersistentVolumeClaim,
) -> Result<Option<PersistentVolume>, ReconcileError> {
    match pvc.spec.as_ref().and_then(|spec| spec.volume_name.as_ref()) {
        Some(name) => Ok(Api::all(client.clone()).get_opt(name).await?),
        None => Ok(None),
    }
}

/// Returns whether an object has a deletion timestamp and does not have the given finalizer. A
/// clone or restore must not start from that object, because it could disappear at any time.
fn is_deleted_without_finalizer(object: &impl ResourceExt, finalizer: &str) -> bool {
    object.meta().deletion_timestamp.is_some() && !has_finalizer(object, finalizer)
}

fn has_finalizer(object: &impl ResourceExt, finalizer: &str) -> bool {
    object.finalizers().iter().any(|name| name == finalizer)
}

/// Checks that a VolumeSnapshot can be restored into the new volume `target`, and returns the
/// snapshot handle.
fn check_restore_source(
    snapshot: &VolumeSnapshot,
    content: Option<&SnapshotContent>,
    target: RequestedVolume<'_>,
) -> Result<String, ReconcileError> {
    let name = snapshot.name_any();
    let RequestedVolume { driver, size_bytes, volume_mode, .. } = target;
    if !driver.has_capability(ControllerCapability::CreateDeleteSnapshot) {
        return Err(ReconcileError::Unsupported("the driver does not support snapshots"));
    }
    if is_deleted_without_finalizer(snapshot, RESTORE_FINALIZER) {
        return Err(format!("VolumeSnapshot {name} is being deleted").into());
    }
    let not_ready = || {
        let message = format!("VolumeSnapshot {name} is not ready");
        ReconcileError::Blocked(FailureCause::SnapshotNotReady, message)
    };
    let status = snapshot.status.clone().unwrap_or_default();
    if status.ready_to_use != Some(true) {
        return Err(not_ready());
    }
    let content = content
        .filter(|content| content.spec.snapshot_ref.uid == snapshot.metadata.uid)
        .ok_or_else(not_ready)?;
    let content_status = content.status.as_ref().ok_or_else(not_ready)?;
    let handle = content_status.snapshot_handle.clone().ok_or_else(not_ready)?;
    let content_driver = &content.spec.driver;
    if driver.owner_of_snapshot_content(content_driver, content) == ObjectOwner::OtherDriver {
        return Err(format!("VolumeSnapshot {name} belongs to the driver {content_driver}").into());
    }
    let min_bytes =
        status.restore_size.as_ref().and_then(quantity::quantity_to_bytes).unwrap_or_default();
    if size_bytes < min_bytes {
        let min_size = quantity::bytes_to_quantity(min_bytes).0;
        return Err(format!("VolumeSnapshot {name} needs a volume of at least {min_size}").into());
    }
    target.check_filesystem_can_grow(min_bytes)?;
    let has_other_mode =
        content.spec.source_volume_mode.as_ref().is_some_and(|mode| mode != volume_mode);
    let annotation = content.annotations().get(ALLOW_MODE_CHANGE_ANNOTATION);
    let allows_mode_change = annotation.and_then(|value| parse_go_bool(value)) == Some(true);
    if has_other_mode && !allows_mode_change && !target.may_convert_mode {
        let message = format!(
            "VolumeSnapshot {name} has another volume mode, and its VolumeSnapshotContent lacks \
             the annotation {ALLOW_MODE_CHANGE_ANNOTATION}: \"true\""
        );
        return Err(message.into());
    }
    Ok(handle)
}

/// Checks that a PVC can be cloned into the new volume `target`, and returns the volume handle of
/// that PVC's PV.
fn check_clone_source(
    pvc: &PersistentVolumeClaim,
    pv: Option<&PersistentVolume>,
    target: RequestedVolume<'_>,
) -> Result<String, ReconcileError> {
    let name = pvc.name_any();
    let RequestedVolume { driver, size_bytes, volume_mode, .. } = target;
    if !driver.has_capability(ControllerCapability::CloneVolume) {
        return Err(ReconcileError::Unsupported("the driver cannot clone volumes"));
    }
    if is_deleted_without_finalizer(pvc, CLONE_FINALIZER) {
        return Err(format!("PVC {name} is being deleted").into());
    }
    let is_bound =
        pvc.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    let refers_to_pvc = |pv_spec: &PersistentVolumeSpec| {
        pv_spec.claim_ref.as_ref().is_some_and(|claim_ref| claim_ref.uid == pvc.metadata.uid)
    };
    let pv_spec = match pv.and_then(|pv| pv.spec.as_ref()) {
        Some(pv_spec) if is_bound && refers_to_pvc(pv_spec) => pv_spec,
        _ => return Err(missing_dependency_error(format!("PVC {name} has no volume yet"))),
    };
    if InTreePlugin::from_pv_spec(pv_spec).is_some() {
        return Err(format!("PVC {name} has an in-tree volume, which cannot be cloned").into());
    }
    let is_of_other_driver =
        pv.is_some_and(|pv| driver.owner_of_pv(pv) == ObjectOwner::OtherDriver);
    let csi = match &pv_spec.csi {
        Some(csi) if !is_of_other_driver => csi,
        _ => return Err(format!("the volume of PVC {name} belongs to another driver").into()),
    };
    if pv_spec.volume_mode.as_deref().unwrap_or("Filesystem") != volume_mode {
        return Err(format!("PVC {name} has another volume mode").into());
    }
    let requests = pvc.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let source_size = requests.and_then(|requests| requests.get("storage"));
    let min_bytes = source_size.and_then(quantity::quantity_to_bytes).unwrap_or_default();
    if size_bytes < min_bytes {
        let min_size = quantity::bytes_to_quantity(min_bytes).0;
        return Err(format!("a clone of PVC {name} needs at least {min_size}").into());
    }
    // During an expansion, only the status has the size of the filesystem.
    let capacity = pvc.status.as_ref().and_then(|status| status.capacity.as_ref()?.get("storage"));
    target
        .check_filesystem_can_grow(capacity.and_then(quantity::quantity_to_bytes).unwrap_or(0))?;
    Ok(csi.volume_handle.clone())
}

/// Returns the error for a PVC that cannot be provisioned yet, because its data source does not
/// exist or is an unbound PVC.
fn missing_dependency_error(message: String) -> ReconcileError {
    ReconcileError::Blocked(FailureCause::DependencyMissing, message)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// A test case in which a clone or restore must be rejected. The fields are the requested size
    /// in GiB, the requested volume mode, a function that edits the JSON of the source objects, and
    /// the start of the expected error message.
    type RejectionCase = (i64, &'static str, fn(&mut Value), &'static str);

    /// A function that does nothing, for test cases that need no change to the JSON of their
    /// Kubernetes objects.
    const NO_CHANGE: fn(&mut Value) = |_| {};

    fn driver_with_snapshots_and_clones() -> DriverInfo {
        DriverInfo {
            name: "disk.acme.io".into(),
            capabilities: vec![
                ControllerCapability::CreateDeleteSnapshot,
                ControllerCapability::CloneVolume,
            ],
            ..DriverInfo::example()
        }
    }

    #[test]
    fn the_data_source_of_a_pvc_is_recognized_as_a_clone_a_restore_a_volume_populator_or_none() {
        let group = "snapshot.storage.k8s.io";
        for (spec, expected) in [
            (json!({}), Ok(PvcDataSource::Empty)),
            (
                json!({"dataSource": {"apiGroup": group, "kind": "VolumeSnapshot", "name": "s"}}),
                Ok(PvcDataSource::CloneOrRestore(SourceKind::Snapshot, "s".into())),
            ),
            (
                json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "c"}}),
                Ok(PvcDataSource::CloneOrRestore(SourceKind::Pvc, "c".into())),
            ),
            (
                json!({"dataSourceRef": {"kind": "PersistentVolumeClaim", "name": "c"}}),
                Ok(PvcDataSource::CloneOrRestore(SourceKind::Pvc, "c".into())),
            ),
            (
                json!({"dataSourceRef": {"apiGroup": "acme.io", "kind": "Backup", "name": "b"}}),
                Ok(PvcDataSource::Populator("Backup".into())),
            ),
            (
                json!({"dataSourceRef": {"kind": "PersistentVolumeClaim", "name": "c", "namespace": "other"}}),
                Err("sources in another namespace need the upstream csi-provisioner".into()),
            ),
        ] {
            assert_eq!(PvcDataSource::from_pvc_spec(&from_value(spec).unwrap()), expected);
        }
    }

    #[test]
    fn a_restore_requires_a_ready_snapshot_of_the_same_driver_with_a_compatible_size_and_mode() {
        let check = |size_gib: i64, mode: &str, change: fn(&mut Value)| {
            let mut objects = json!({
                "snapshot": {
                    "metadata": {"name": "s", "uid": "1"},
                    "status": {"readyToUse": true, "restoreSize": "2Gi"},
                },
                "content": {
                    "metadata": {"name": "c", "annotations": {}},
                    "spec": {
                        "driver": "disk.acme.io",
                        "sourceVolumeMode": "Filesystem",
                        "volumeSnapshotRef": {"name": "s", "uid": "1"},
                    },
                    "status": {"snapshotHandle": "snap-7"},
                },
            });
            change(&mut objects);
            let snapshot: VolumeSnapshot = from_value(objects["snapshot"].take()).unwrap();
            let content: Option<SnapshotContent> = from_value(objects["content"].take()).unwrap();
            let driver = driver_with_snapshots_and_clones();
            check_restore_source(
                &snapshot,
                content.as_ref(),
                RequestedVolume {
                    driver: &driver,
                    namespace: "default",
                    size_bytes: size_gib << 30,
                    volume_mode: mode,
                    may_convert_mode: false,
                    in_tree_plugin: None,
                },
            )
            .map_err(|error| error.to_string())
        };
        let accepted = Ok("snap-7".to_owned());
        assert_eq!(check(2, "Filesystem", NO_CHANGE), accepted);
        assert_eq!(
            check(3, "Filesystem", |objects| objects["snapshot"]["status"]["restoreSize"] =
                Value::Null),
            accepted
        );
        let allow_mode_change: fn(&mut Value) = |objects| {
            objects["content"]["metadata"]["annotations"][ALLOW_MODE_CHANGE_ANNOTATION] =
                json!("true");
        };
        assert_eq!(check(2, "Block", allow_mode_change), accepted);

        let not_ready = "VolumeSnapshot s is not ready";
        let cases: [RejectionCase; 8] = [
            (1, "Filesystem", NO_CHANGE, "VolumeSnapshot s needs a volume of at least 2Gi"),
            (2, "Block", NO_CHANGE, "VolumeSnapshot s has another volume mode, and"),
            (2, "Filesystem", |objects| objects["content"] = Value::Null, not_ready),
            (2, "Filesystem", |objects| objects["content"]["status"] = Value::Null, not_ready),
            (
                2,
                "Filesystem",
                |objects| objects["snapshot"]["status"]["readyToUse"] = json!(false),
                not_ready,
            ),
            (
                2,
                "Filesystem",
                |objects| objects["content"]["spec"]["volumeSnapshotRef"]["uid"] = json!("2"),
                not_ready,
            ),
            (
                2,
                "Filesystem",
                |objects| objects["content"]["spec"]["driver"] = json!("other"),
                "VolumeSnapshot s belongs to the driver other",
            ),
            (
                2,
                "Filesystem",
                |objects| {
                    objects["snapshot"]["metadata"]["deletionTimestamp"] =
                        json!("2026-01-02T03:04:05Z");
                },
                "VolumeSnapshot s is being deleted",
            ),
        ];
        for (size_gib, mode, change, expected) in cases {
            let error = check(size_gib, mode, change).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn a_clone_requires_a_bound_source_pvc_of_the_same_driver_with_a_compatible_size_and_mode() {
        let check = |size_gib: i64, mode: &str, change: fn(&mut Value)| {
            let mut objects = json!({
                "claim": {
                    "metadata": {"name": "c", "uid": "1"},
                    "spec": {"resources": {"requests": {"storage": "2Gi"}}, "volumeName": "v"},
                    "status": {"phase": "Bound"},
                },
                "volume": {
                    "metadata": {"name": "v"},
                    "spec": {
                        "claimRef": {"uid": "1"},
                        "csi": {"driver": "disk.acme.io", "volumeHandle": "vol-7"},
                        "volumeMode": "Filesystem",
                    },
                },
            });
            change(&mut objects);
            let pvc: PersistentVolumeClaim = from_value(objects["claim"].take()).unwrap();
            let pv: Option<PersistentVolume> = from_value(objects["volume"].take()).unwrap();
            let driver = driver_with_snapshots_and_clones();
            check_clone_source(
                &pvc,
                pv.as_ref(),
                RequestedVolume {
                    driver: &driver,
                    namespace: "default",
                    size_bytes: size_gib << 30,
                    volume_mode: mode,
                    may_convert_mode: false,
                    in_tree_plugin: None,
                },
            )
            .map_err(|error| error.to_string())
        };
        assert_eq!(check(2, "Filesystem", NO_CHANGE), Ok("vol-7".to_owned()));
        let cases: [RejectionCase; 7] = [
            (1, "Filesystem", NO_CHANGE, "a clone of PVC c needs at least 2Gi"),
            (2, "Block", NO_CHANGE, "PVC c has another volume mode"),
            (2, "Filesystem", |objects| objects["volume"] = Value::Null, "PVC c has no volume yet"),
            (
                2,
                "Filesystem",
                |objects| objects["claim"]["status"]["phase"] = json!("Pending"),
                "PVC c has no volume yet",
            ),
            (
                2,
                "Filesystem",
                |objects| objects["volume"]["spec"]["claimRef"]["uid"] = json!("2"),
                "PVC c has no volume yet",
            ),
            (
                2,
                "Filesystem",
                |objects| objects["volume"]["spec"]["csi"]["driver"] = json!("other"),
                "the volume of PVC c belongs to another driver",
            ),
            (
                2,
                "Filesystem",
                |objects| {
                    objects["claim"]["metadata"]["deletionTimestamp"] =
                        json!("2026-01-02T03:04:05Z");
                },
                "PVC c is being deleted",
            ),
        ];
        for (size_gib, mode, change, expected) in cases {
            assert_eq!(check(size_gib, mode, change).unwrap_err(), expected);
        }
    }
}
