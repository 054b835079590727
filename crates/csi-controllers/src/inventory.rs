//! Lists the volumes and snapshots that the cluster has objects for. A driver's own tools can
//! compare this list with their storage.

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume};
use kube::api::ListParams;
use kube::{Client, ResourceExt};

use crate::api::objects::{Api, ApiObject};
use crate::api::pagination::PaginatedList;
use crate::api::snapshot_types::{SnapshotContent, SnapshotKind};

/// A PersistentVolume or a VolumeSnapshotContent of a CSI driver.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterObject {
    /// The name of the CSI driver.
    pub driver: String,
    /// The ID that the driver has given to the volume or snapshot. The ID is empty for a snapshot
    /// that is still being taken.
    pub handle: String,
    /// The name of the PersistentVolume or VolumeSnapshotContent.
    pub name: String,
    /// Whether the object is a VolumeSnapshotContent and not a PersistentVolume.
    pub is_snapshot: bool,
    /// The PVC or VolumeSnapshot that the object is bound to, as `namespace/name`, or `None` for a
    /// PV that is not bound.
    pub user: Option<String>,
}

/// Calls `handle` for each PersistentVolume and VolumeSnapshotContent of all CSI drivers. This
/// needs only the RBAC permission to `list` both resources.
///
/// # Errors
///
/// Fails if a request fails or an object cannot be parsed. Missing snapshot CRDs are not an error.
pub async fn inventory(client: Client, mut handle: impl FnMut(ClusterObject)) -> kube::Result<()> {
    let pvs = Api::<PersistentVolume>::all(client.clone());
    let handle_pv = |pv| {
        if let Some(object) = from_pv(pv) {
            handle(object);
        }
    };
    for_each_or_fail(&pvs, handle_pv).await?;
    let contents = Api::<SnapshotContent>::all_with(client, &SnapshotKind::Single);
    match for_each_or_fail(&contents, |content| handle(from_snapshot_content(content))).await {
        // The CRDs are not installed.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        result => result,
    }
}

/// Calls `handle` for each object of a resource. Fails if an object cannot be parsed, because a
/// caller could otherwise conclude that the object's volume is unused.
async fn for_each_or_fail<K: ApiObject>(
    objects: &Api<K>,
    mut handle: impl FnMut(K),
) -> kube::Result<()> {
    let mut pages = PaginatedList::new(objects, ListParams::default());
    while let Some(mut page) = pages.next_page().await? {
        if let Some(unparsable) = page.unparsable.pop() {
            return Err(unparsable.into());
        }
        page.items.into_iter().for_each(&mut handle);
    }
    Ok(())
}

/// Converts a PV into a [`ClusterObject`], or returns `None` if the PV is not a CSI volume.
fn from_pv(pv: PersistentVolume) -> Option<ClusterObject> {
    let name = pv.name_any();
    let is_bound = pv.status.is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    let spec = pv.spec?;
    let csi = spec.csi?;
    let user = if is_bound { spec.claim_ref.and_then(namespaced_name) } else { None };
    Some(ClusterObject {
        driver: csi.driver,
        handle: csi.volume_handle,
        name,
        is_snapshot: false,
        user,
    })
}

fn from_snapshot_content(
    SnapshotContent { metadata, spec, status }: SnapshotContent,
) -> ClusterObject {
    let handle = status.and_then(|status| status.snapshot_handle).or(spec.source.snapshot_handle);
    ClusterObject {
        driver: spec.driver,
        handle: handle.unwrap_or_default(),
        name: metadata.name.unwrap_or_default(),
        is_snapshot: true,
        user: namespaced_name(spec.snapshot_ref),
    }
}

/// Formats an object reference as `namespace/name`, or returns `None` if either part is missing.
fn namespaced_name(object: ObjectReference) -> Option<String> {
    Some(format!("{}/{}", object.namespace?, object.name?))
}
