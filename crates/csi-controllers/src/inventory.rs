//! Which volumes and snapshots the cluster knows, for a driver's own tools.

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
    /// Name of its driver.
    pub driver: String,
    /// The driver's ID of the volume or snapshot. Empty for a snapshot that is still being taken.
    pub handle: String,
    /// Name of the object.
    pub name: String,
    /// Whether it is a VolumeSnapshotContent.
    pub is_snapshot: bool,
    /// Its PVC or VolumeSnapshot, as `namespace/name`. None for a PV that is not bound.
    pub user: Option<String>,
}

/// Calls `handle` for each PersistentVolume and VolumeSnapshotContent of all CSI drivers. It makes only
/// `list` requests.
///
/// # Errors
///
/// Fails if a request fails or an object cannot be parsed. Missing snapshot CRDs are not an error.
pub async fn inventory(client: Client, mut handle: impl FnMut(ClusterObject)) -> kube::Result<()> {
    let volumes = Api::<PersistentVolume>::all(client.clone());
    let add = |volume| from_pv(volume).into_iter().for_each(&mut handle);
    for_each_or_fail(&volumes, add).await?;
    let contents = Api::<SnapshotContent>::all_with(client, &SnapshotKind::Single);
    match for_each_or_fail(&contents, |it| handle(from_snapshot_content(it))).await {
        // The CRDs are not installed.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        result => result,
    }
}

/// Fails at an object that cannot be parsed, because its volume would look unused.
async fn for_each_or_fail<K: ApiObject>(
    objects: &Api<K>,
    mut handle: impl FnMut(K),
) -> kube::Result<()> {
    let mut pages = PaginatedList::new(objects, ListParams::default());
    while let Some(mut page) = pages.next_page().await? {
        if let Some(unreadable) = page.unparsable.pop() {
            return Err(unreadable.into());
        }
        page.items.into_iter().for_each(&mut handle);
    }
    Ok(())
}

fn from_pv(volume: PersistentVolume) -> Option<ClusterObject> {
    let name = volume.name_any();
    let is_bound = volume.status.is_some_and(|it| it.phase.as_deref() == Some("Bound"));
    let spec = volume.spec?;
    let (csi, user) = (spec.csi?, spec.claim_ref.filter(|_| is_bound).and_then(namespaced_name));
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
    let handle = status.and_then(|it| it.snapshot_handle).or(spec.source.snapshot_handle);
    ClusterObject {
        driver: spec.driver,
        handle: handle.unwrap_or_default(),
        name: metadata.name.unwrap_or_default(),
        is_snapshot: true,
        user: namespaced_name(spec.snapshot_ref),
    }
}

fn namespaced_name(object: ObjectReference) -> Option<String> {
    Some(format!("{}/{}", object.namespace?, object.name?))
}
