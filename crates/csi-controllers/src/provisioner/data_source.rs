//! Finds and validates the data source of a PVC: a VolumeSnapshot to restore or a PVC to clone.

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::VolumeContentSource;
use csi_proto::csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
};
use kube::{Client, ResourceExt};
use serde::{Deserialize, Serialize};

use crate::api::error::ReconcileError;
use crate::api::event_cause::FailureCause;
use crate::api::object_id::{ObjectId, ObjectKey};
use crate::api::objects::Api;
use crate::volumes::migration::InTreePlugin;

use crate::api::quantity;
use crate::api::snapshot_types::{self, SnapshotContent, VolumeSnapshot};
use crate::api::well_known_names::{
    ALLOW_MODE_CHANGE_ANNOTATION, CLONE_FINALIZER, RESTORE_FINALIZER, parse_go_bool,
};
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::ownership::ObjectOwner;

/// The kind of object from which a new volume gets its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) enum SourceKind {
    Snapshot,
    #[serde(rename = "Claim")]
    Pvc,
}

/// The validated source of a clone or restore, with its handle in the driver.
///
/// The source object must not be deleted while the driver copies its data.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct ResolvedSource {
    pub(super) kind: SourceKind,
    pub(super) key: ObjectKey,
    uid: Option<String>,
    /// The driver's ID of the source volume or snapshot.
    handle: String,
    /// Whether it is this node that can copy it, and so protects it meanwhile.
    pub(super) is_here: bool,
}

/// The data source that the spec of a PVC names.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PvcDataSource {
    /// The PVC has no data source, and gets an empty volume.
    Empty,
    /// The volume is a clone of the named PVC, or a restore of the named VolumeSnapshot.
    CloneOrRestore(SourceKind, String),
    /// A volume populator fills the volume from an object of the named kind.
    Populator(String),
}

impl PvcDataSource {
    /// Reads `dataSource`, or else `dataSourceRef`, from the spec of a PVC.
    ///
    /// Fails for a source in another namespace, which is not supported.
    pub(super) fn from_pvc_spec(spec: &PersistentVolumeClaimSpec) -> Result<Self, String> {
        let (group, kind, name) = match (&spec.data_source, &spec.data_source_ref) {
            (Some(source), _) => (&source.api_group, &source.kind, &source.name),
            (None, Some(source)) if source.namespace.as_ref().is_some_and(|it| !it.is_empty()) => {
                return Err(
                    "sources in another namespace need the upstream csi-provisioner".to_owned()
                );
            }
            (None, Some(source)) => (&source.api_group, &source.kind, &source.name),
            (None, None) => return Ok(Self::Empty),
        };
        Ok(match (group.as_deref().unwrap_or_default(), &**kind) {
            (snapshot_types::SNAPSHOT_API_GROUP, "VolumeSnapshot") => {
                Self::CloneOrRestore(SourceKind::Snapshot, name.clone())
            }
            ("", "PersistentVolumeClaim") => Self::CloneOrRestore(SourceKind::Pvc, name.clone()),
            _ => Self::Populator(kind.clone()),
        })
    }
}

/// The properties of a new volume that the source of a clone or restore has to fit.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestedVolume<'a> {
    pub(super) driver: &'a DriverInfo,
    /// The namespace of the new PVC, which is also the namespace of the source.
    pub(super) namespace: &'a str,
    pub(super) size: i64,
    pub(super) mode: &'a str,
    /// Whether a snapshot may have another mode, whatever its content says.
    pub(super) may_convert: bool,
}

impl ResolvedSource {
    /// Reads the source of a clone or restore, and checks that it can be copied to the new volume.
    pub(super) async fn resolve(
        client: &Client,
        kind: SourceKind,
        name: &str,
        target: RequestedVolume<'_>,
    ) -> Result<Self, ReconcileError> {
        let driver = target.driver;
        let (uid, handle, is_here) = match kind {
            SourceKind::Snapshot => {
                let snapshots = Api::<VolumeSnapshot>::namespaced(client.clone(), target.namespace);
                let Some(snapshot) = snapshots.get_opt(name).await? else {
                    return Err(missing_dependency_error(format!(
                        "VolumeSnapshot {name} does not exist"
                    )));
                };
                let content = read_snapshot_content(client, &snapshot).await?;
                let owner = content
                    .as_ref()
                    .map(|it| driver.owner_of_snapshot_content(&it.spec.driver, it));
                let is_here = owner != Some(ObjectOwner::OtherNode);
                (snapshot.uid(), check_restore_source(&snapshot, content.as_ref(), target), is_here)
            }
            SourceKind::Pvc => {
                let claims =
                    Api::<PersistentVolumeClaim>::namespaced(client.clone(), target.namespace);
                let Some(claim) = claims.get_opt(name).await? else {
                    return Err(missing_dependency_error(format!("PVC {name} does not exist")));
                };
                let volume = read_bound_pv(client, &claim).await?;
                let is_here = volume
                    .as_ref()
                    .is_some_and(|it| driver.owner_of_pv(it) == ObjectOwner::ThisProcess);
                (claim.uid(), check_clone_source(&claim, volume.as_ref(), target), is_here)
            }
        };
        let key = ObjectKey { namespace: target.namespace.to_owned(), name: name.to_owned() };
        Ok(Self { kind, key, uid, handle: handle?, is_here })
    }

    /// Returns the ID of the source PVC or VolumeSnapshot.
    pub(super) fn id(&self) -> ObjectId {
        ObjectId { key: self.key.clone(), uid: self.uid.clone() }
    }

    /// Converts the source into the `volume_content_source` of a CreateVolume request.
    pub(super) fn to_content_source(&self) -> VolumeContentSource {
        let handle = self.handle.clone();
        let source = match self.kind {
            SourceKind::Snapshot => Type::Snapshot(SnapshotSource { snapshot_id: handle }),
            SourceKind::Pvc => Type::Volume(VolumeSource { volume_id: handle }),
        };
        VolumeContentSource { r#type: Some(source) }
    }
}

/// Reads the VolumeSnapshotContent that a VolumeSnapshot is bound to, if it exists.
pub(super) async fn read_snapshot_content(
    client: &Client,
    snapshot: &VolumeSnapshot,
) -> Result<Option<SnapshotContent>, ReconcileError> {
    match snapshot.status.as_ref().and_then(|it| it.bound_volume_snapshot_content_name.as_ref()) {
        Some(name) => Ok(Api::all_with(client.clone(), &Default::default()).get_opt(name).await?),
        None => Ok(None),
    }
}

/// Reads the PV that a PVC is bound to, if it exists.
pub(super) async fn read_bound_pv(
    client: &Client,
    claim: &PersistentVolumeClaim,
) -> Result<Option<PersistentVolume>, ReconcileError> {
    match claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref()) {
        Some(name) => Ok(Api::all(client.clone()).get_opt(name).await?),
        None => Ok(None),
    }
}

/// Returns whether an object is being deleted and lacks the finalizer that would keep it for a
/// clone or restore.
fn is_deleted_without_finalizer(object: &impl ResourceExt, finalizer: &str) -> bool {
    object.meta().deletion_timestamp.is_some()
        && !object.finalizers().iter().any(|it| it == finalizer)
}

/// Checks that a VolumeSnapshot can be restored to the new volume, and returns the snapshot handle.
fn check_restore_source(
    snapshot: &VolumeSnapshot,
    content: Option<&SnapshotContent>,
    target: RequestedVolume<'_>,
) -> Result<String, ReconcileError> {
    let name = snapshot.name_any();
    let RequestedVolume { driver, size, mode, .. } = target;
    if !driver.has_capability(ControllerCapability::CreateDeleteSnapshot) {
        return Err("the driver does not support snapshots".into());
    }
    if is_deleted_without_finalizer(snapshot, RESTORE_FINALIZER) {
        return Err(format!("VolumeSnapshot {name} is being deleted").into());
    }
    let content = content.filter(|it| it.spec.snapshot_ref.uid == snapshot.metadata.uid);
    let status = snapshot.status.clone().unwrap_or_default();
    let handle = content.and_then(|content| content.status.as_ref()?.snapshot_handle.clone());
    let (Some(content), Some(handle), Some(true)) = (content, handle, status.ready_to_use) else {
        return Err(ReconcileError::Blocked(
            FailureCause::SnapshotNotReady,
            format!("VolumeSnapshot {name} is not ready"),
        ));
    };
    if driver.owner_of_snapshot_content(&content.spec.driver, content) == ObjectOwner::OtherDriver {
        return Err(
            format!("VolumeSnapshot {name} belongs to the driver {}", content.spec.driver).into()
        );
    }
    let min_size =
        status.restore_size.as_ref().and_then(quantity::quantity_to_bytes).unwrap_or_default();
    if size < min_size {
        let min_size = quantity::bytes_to_quantity(min_size).0;
        return Err(format!("VolumeSnapshot {name} needs a volume of at least {min_size}").into());
    }
    let has_other_mode = content.spec.source_volume_mode.as_ref().is_some_and(|it| it != mode);
    let may_change =
        content.annotations().get(ALLOW_MODE_CHANGE_ANNOTATION).and_then(|it| parse_go_bool(it))
            == Some(true);
    if has_other_mode && !may_change && !target.may_convert {
        return Err(format!(
            "VolumeSnapshot {name} has another volume mode, and its VolumeSnapshotContent lacks the annotation {ALLOW_MODE_CHANGE_ANNOTATION}: \"true\""
        ).into());
    }
    Ok(handle)
}

/// Checks that a PVC can be cloned to the new volume, and returns the source's volume handle.
fn check_clone_source(
    claim: &PersistentVolumeClaim,
    volume: Option<&PersistentVolume>,
    target: RequestedVolume<'_>,
) -> Result<String, ReconcileError> {
    let name = claim.name_any();
    let RequestedVolume { driver, size, mode, .. } = target;
    if !driver.has_capability(ControllerCapability::CloneVolume) {
        return Err("the driver cannot clone volumes".into());
    }
    if is_deleted_without_finalizer(claim, CLONE_FINALIZER) {
        return Err(format!("PVC {name} is being deleted").into());
    }
    let owner = volume.map(|it| driver.owner_of_pv(it));
    let volume = volume.and_then(|volume| volume.spec.as_ref()).filter(|volume| {
        volume.claim_ref.as_ref().is_some_and(|reference| reference.uid == claim.metadata.uid)
    });
    let is_bound = claim.status.as_ref().is_some_and(|it| it.phase.as_deref() == Some("Bound"));
    let Some(volume) = volume.filter(|_| is_bound) else {
        return Err(missing_dependency_error(format!("PVC {name} has no volume yet")));
    };
    if InTreePlugin::from_pv_spec(volume).is_some() {
        return Err(format!("PVC {name} has an in-tree volume, which cannot be cloned").into());
    }
    let csi = volume.csi.as_ref().filter(|_| owner != Some(ObjectOwner::OtherDriver));
    let Some(csi) = csi else {
        return Err(format!("the volume of PVC {name} belongs to another driver").into());
    };
    if volume.volume_mode.as_deref().unwrap_or("Filesystem") != mode {
        return Err(format!("PVC {name} has another volume mode").into());
    }
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let min_size =
        requests.and_then(|it| quantity::quantity_to_bytes(it.get("storage")?)).unwrap_or_default();
    if size < min_size {
        let min_size = quantity::bytes_to_quantity(min_size).0;
        return Err(format!("a clone of PVC {name} needs at least {min_size}").into());
    }
    Ok(csi.volume_handle.clone())
}

/// Returns the error for a PVC whose source does not exist yet or has no volume yet.
fn missing_dependency_error(reason: String) -> ReconcileError {
    ReconcileError::Blocked(FailureCause::DependencyMissing, reason)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// A source that must be rejected: the requested size in GiB, the requested volume mode, an
    /// edit of the example objects, and the start of the expected error.
    type RejectionCase = (i64, &'static str, fn(&mut Value), &'static str);

    /// An edit that leaves the example objects unchanged.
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
    fn a_pvc_spec_is_classified_as_empty_clone_restore_or_populator() {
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
    fn a_restore_is_rejected_unless_the_snapshot_is_ready_and_fits_the_new_volume() {
        let check = |size: i64, mode: &str, change: fn(&mut Value)| {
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
                    size: size << 30,
                    mode,
                    may_convert: false,
                },
            )
            .map_err(|error| error.to_string())
        };
        let ok = Ok("snap-7".to_owned());
        assert_eq!(check(2, "Filesystem", NO_CHANGE), ok);
        assert_eq!(
            check(3, "Filesystem", |it| it["snapshot"]["status"]["restoreSize"] = Value::Null),
            ok
        );
        let may_change: fn(&mut Value) = |it| {
            it["content"]["metadata"]["annotations"][ALLOW_MODE_CHANGE_ANNOTATION] = json!("true");
        };
        assert_eq!(check(2, "Block", may_change), ok);

        let not_ready = "VolumeSnapshot s is not ready";
        let cases: [RejectionCase; 8] = [
            (1, "Filesystem", NO_CHANGE, "VolumeSnapshot s needs a volume of at least 2Gi"),
            (2, "Block", NO_CHANGE, "VolumeSnapshot s has another volume mode, and"),
            (2, "Filesystem", |it| it["content"] = Value::Null, not_ready),
            (2, "Filesystem", |it| it["content"]["status"] = Value::Null, not_ready),
            (
                2,
                "Filesystem",
                |it| it["snapshot"]["status"]["readyToUse"] = json!(false),
                not_ready,
            ),
            (
                2,
                "Filesystem",
                |it| it["content"]["spec"]["volumeSnapshotRef"]["uid"] = json!("2"),
                not_ready,
            ),
            (
                2,
                "Filesystem",
                |it| it["content"]["spec"]["driver"] = json!("other"),
                "VolumeSnapshot s belongs to the driver other",
            ),
            (
                2,
                "Filesystem",
                |it| {
                    it["snapshot"]["metadata"]["deletionTimestamp"] = json!("2026-01-02T03:04:05Z");
                },
                "VolumeSnapshot s is being deleted",
            ),
        ];
        for (size, mode, change, expected) in cases {
            let error = check(size, mode, change).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn a_clone_is_rejected_unless_the_source_pvc_is_bound_and_fits_the_new_volume() {
        let check = |size: i64, mode: &str, change: fn(&mut Value)| {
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
            let claim: PersistentVolumeClaim = from_value(objects["claim"].take()).unwrap();
            let volume: Option<PersistentVolume> = from_value(objects["volume"].take()).unwrap();
            let driver = driver_with_snapshots_and_clones();
            check_clone_source(
                &claim,
                volume.as_ref(),
                RequestedVolume {
                    driver: &driver,
                    namespace: "default",
                    size: size << 30,
                    mode,
                    may_convert: false,
                },
            )
            .map_err(|error| error.to_string())
        };
        assert_eq!(check(2, "Filesystem", NO_CHANGE), Ok("vol-7".to_owned()));
        let cases: [RejectionCase; 7] = [
            (1, "Filesystem", NO_CHANGE, "a clone of PVC c needs at least 2Gi"),
            (2, "Block", NO_CHANGE, "PVC c has another volume mode"),
            (2, "Filesystem", |it| it["volume"] = Value::Null, "PVC c has no volume yet"),
            (
                2,
                "Filesystem",
                |it| it["claim"]["status"]["phase"] = json!("Pending"),
                "PVC c has no volume yet",
            ),
            (
                2,
                "Filesystem",
                |it| it["volume"]["spec"]["claimRef"]["uid"] = json!("2"),
                "PVC c has no volume yet",
            ),
            (
                2,
                "Filesystem",
                |it| it["volume"]["spec"]["csi"]["driver"] = json!("other"),
                "the volume of PVC c belongs to another driver",
            ),
            (
                2,
                "Filesystem",
                |it| it["claim"]["metadata"]["deletionTimestamp"] = json!("2026-01-02T03:04:05Z"),
                "PVC c is being deleted",
            ),
        ];
        for (size, mode, change, expected) in cases {
            assert_eq!(check(size, mode, change).unwrap_err(), expected);
        }
    }
}
