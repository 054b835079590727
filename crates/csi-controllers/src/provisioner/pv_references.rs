//! Finds all PVs that refer to one volume, so that a volume that is still needed is not deleted.
//!
//! A volume can have several PVs, because an administrator can write a PV for an existing volume.
//! [`PvReferenceIndex`] follows the watch, and shows without a request that a released PV is the
//! only PV of its volume. In every other case, the caller uses [`list_pvs_of_volume`].

use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use kube::api::ListParams;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::pagination;
use crate::runtime::context::ControllerContext;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::csi_conversion::csi_source;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::migration::InTreePlugin;

/// An index of how many PVs refer to each volume, so that an ordinary deletion does not need to
/// list all PVs. Cloning this value does not copy the index.
#[derive(Clone, Default)]
pub(super) struct PvReferenceIndex(Arc<Mutex<PvReferenceState>>);

/// The data of the in-memory index that counts how many PVs refer to each volume. PV names and
/// volume IDs are stored as hashes.
#[derive(Default)]
struct PvReferenceState {
    /// The PVs of this driver, except the PVs that certainly belong to another node. The key is the
    /// hash of the PV's name.
    pvs: HashMap<u64, IndexedPv>,
    /// The number of PVs that refer to each volume, by the hash of the [normalized volume
    /// ID](disk_key).
    pv_counts: HashMap<u64, u32>,
    /// Whether the watch of PVs is still receiving its initial list, so that some PVs are not known
    /// yet.
    is_listing: bool,
}

/// The data that the provisioner keeps in memory about one PV: which volume the PV refers to, and
/// whether the PV still needs that volume.
#[derive(Clone, Copy, PartialEq, Eq)]
struct IndexedPv {
    /// The hash of the PV's [normalized volume ID](disk_key).
    disk_hash: u64,
    /// Whether the PV's volume must be kept. False only for a released PV with the reclaim policy
    /// `Delete`.
    needs_volume: bool,
}

impl PvReferenceState {
    /// Adds or replaces the entry of one PV, and updates the number of PVs that refer to each
    /// volume. Removes the entry if `new_entry` is None.
    fn set_pv(&mut self, name_hash: u64, new_entry: Option<IndexedPv>) {
        if let Some(old_entry) = self.pvs.remove(&name_hash)
            && let Some(count) = self.pv_counts.remove(&old_entry.disk_hash)
            && count > 1
        {
            self.pv_counts.insert(old_entry.disk_hash, count - 1);
        }
        if let Some(new_entry) = new_entry {
            self.pvs.insert(name_hash, new_entry);
            *self.pv_counts.entry(new_entry.disk_hash).or_default() += 1;
        }
    }
}

impl PvReferenceIndex {
    /// Creates an index of how many PVs refer to each volume. The watch of PVs keeps the index up
    /// to date.
    pub(super) fn watch(context: &ControllerContext, watches: &mut SharedWatches) -> Self {
        let index = Self::default();
        let state = Arc::clone(&index.0);
        let driver = Arc::clone(&context.driver);
        watches.pv_listeners.push(Box::new(move |event| {
            let mut state = state.lock();
            match event {
                Event::Init => {
                    *state = PvReferenceState { is_listing: true, ..PvReferenceState::default() };
                }
                Event::InitDone => state.is_listing = false,
                Event::Apply(pv) | Event::InitApply(pv) => {
                    let entry = managed_volume_id(pv, &driver).map(|volume_id| IndexedPv {
                        disk_hash: hash_text(&disk_key(&driver, &volume_id)),
                        needs_volume: pv_needs_volume(pv),
                    });
                    state.set_pv(hash_text(&pv.name_any()), entry);
                }
                Event::Delete(pv) => state.set_pv(hash_text(&pv.name_any()), None),
            }
        }));
        index
    }

    /// Returns whether the watch of PVs is still receiving its initial list, so that some PVs are
    /// not known yet.
    pub(super) fn is_listing(&self) -> bool {
        self.0.lock().is_listing
    }

    /// Returns whether it is possible that a PV other than `released_pv_name` refers to the volume
    /// `volume_id`. The answer comes from a watch of PVs, and is None until that watch has listed
    /// all PVs.
    ///
    /// `Some(false)` requires that the watch has already reported the release of
    /// `released_pv_name`. Events arrive in order, so the watch has then also reported every PV
    /// that was created before that release.
    pub(super) fn may_be_shared(
        &self,
        driver: &DriverInfo,
        volume_id: &str,
        released_pv_name: &str,
    ) -> Option<bool> {
        let state = self.0.lock();
        if state.is_listing {
            return None;
        }
        let disk_hash = hash_text(&disk_key(driver, volume_id));
        let released_entry = IndexedPv { disk_hash, needs_volume: false };
        let watch_shows_release =
            state.pvs.get(&hash_text(released_pv_name)) == Some(&released_entry);
        let is_only_pv = watch_shows_release && state.pv_counts.get(&disk_hash) == Some(&1);
        Some(!is_only_pv)
    }
}

/// Lists all PVs from the API server, and returns the PVs that refer to the volume `volume_id`. In
/// case of doubt, a PV is included.
pub(super) async fn list_pvs_of_volume(
    context: &ControllerContext,
    volume_id: &str,
) -> Result<Vec<PersistentVolume>, ReconcileError> {
    let driver = &context.driver;
    let wanted_key = disk_key(driver, volume_id);
    let pv_api = Api::all(context.client.clone());
    let mut matching_pvs = Vec::new();
    pagination::for_each_object(&pv_api, ListParams::default(), |pv| {
        if managed_volume_id(&pv, driver).is_some_and(|id| disk_key(driver, &id) == wanted_key) {
            matching_pvs.push(pv);
        }
    })
    .await?;
    Ok(matching_pvs)
}

/// Returns whether a PV still needs its volume. Only a released PV with the reclaim policy `Delete`
/// does not.
pub(super) fn pv_needs_volume(pv: &PersistentVolume) -> bool {
    let phase = pv.status.as_ref().and_then(|status| status.phase.as_deref());
    let policy = pv.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let requests_deletion = phase == Some("Released") && policy == Some("Delete");
    !requests_deletion
}

/// Returns the ID of a PV's volume, or None if another driver or node certainly manages the volume.
fn managed_volume_id<'a>(pv: &'a PersistentVolume, driver: &DriverInfo) -> Option<Cow<'a, str>> {
    if !driver.may_manage_pv(pv) {
        return None;
    }
    if let Some(csi) = &pv.spec.as_ref()?.csi {
        return Some(csi.volume_handle.as_str().into());
    }
    // An unbound PV needs its volume too, but the translation for Azure File can need the namespace
    // of a PVC. Any namespace gives the same disk key.
    let mut bound_pv = pv.clone();
    bound_pv.spec.as_mut()?.claim_ref.get_or_insert_default().namespace = Some("default".into());
    let translated_source = csi_source(&bound_pv).ok()?.into_owned();
    Some(translated_source.volume_handle.into())
}

/// Returns whether a PV refers to the volume with the given ID.
///
/// IDs are normalized with [`disk_key`] first, so that Azure IDs, for example, match in upper and
/// lower case. Only the handle of a GCE CSI PV must match exactly, because GCE disks in different
/// zones can have the same name.
pub(super) fn pv_refers_to_volume(
    driver: &DriverInfo,
    pv: &PersistentVolume,
    volume_id: &str,
) -> bool {
    let handle = &csi_source(pv).unwrap_or_default().volume_handle;
    let is_csi = pv.spec.as_ref().is_some_and(|spec| spec.csi.is_some());
    // The disk key of a GCE disk ignores the zone, but the handle in a CSI PV includes the zone.
    if is_csi && driver.in_tree_plugin() == Some(InTreePlugin::GcePd) {
        return handle == volume_id;
    }
    disk_key(driver, handle) == disk_key(driver, volume_id)
}

/// Normalizes a volume ID, so that different spellings of the ID of one disk give the same result.
///
/// Two different disks can also give the same result. That is safe, because a match only prevents
/// the deletion of a volume.
fn disk_key<'a>(driver: &DriverInfo, volume_id: &'a str) -> Cow<'a, str> {
    match InTreePlugin::from_driver_name(&driver.name) {
        // Only the disk name is compared, because an in-tree PV has no project and perhaps no zone.
        Some(InTreePlugin::GcePd) => volume_id.rsplit('/').next().unwrap_or(volume_id).into(),
        Some(InTreePlugin::AzureDisk) => volume_id.to_lowercase().into(),
        // The resource group is optional, and the parts after the share differ for each PV.
        Some(InTreePlugin::AzureFile) => match Vec::from_iter(volume_id.split('#'))[..] {
            [_, account, share, ..] if !account.is_empty() => format!("{account}#{share}").into(),
            _ => volume_id.into(),
        },
        _ => volume_id.into(),
    }
}

fn hash_text(text: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(text)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_volume_counts_as_not_shared_only_if_exactly_one_pv_refers_to_it_and_that_pv_is_released() {
        let references = PvReferenceIndex::default();
        for (pv, volume, expected) in [
            ("own", Some(("disk", true)), true),
            ("own", Some(("disk", false)), false),
            ("other", Some(("disk", true)), true),
            ("other", Some(("disk", false)), true),
            ("other", Some(("second disk", true)), false),
            ("other", Some(("disk", true)), true),
            ("own", None, true),
            ("other", None, true),
        ] {
            let entry = volume
                .map(|(disk, needs_volume)| IndexedPv { disk_hash: hash_text(disk), needs_volume });
            references.0.lock().set_pv(hash_text(pv), entry);
            let is_shared = references.may_be_shared(&DriverInfo::example(), "disk", "own");
            assert_eq!(is_shared, Some(expected), "{pv}: {volume:?}");
        }
        assert!(references.0.lock().pv_counts.is_empty());
    }

    #[test]
    fn the_provisioner_finds_the_volume_id_in_in_tree_cinder_portworx_and_vsphere_pvs() {
        for (driver_name, spec) in [
            ("cinder.csi.openstack.org", json!({"cinder": {"volumeID": "disk"}})),
            ("pxd.portworx.com", json!({"portworxVolume": {"volumeID": "disk"}})),
            ("csi.vsphere.vmware.com", json!({"vsphereVolume": {"volumePath": "disk"}})),
        ] {
            let driver = DriverInfo { name: driver_name.into(), ..DriverInfo::example() };
            let pv = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(managed_volume_id(&pv, &driver).as_deref(), Some("disk"), "{spec}");
        }
    }

    #[test]
    fn an_unbound_in_tree_azure_file_pv_matches_each_volume_id_of_its_share() {
        let driver = DriverInfo { name: "file.csi.azure.com".into(), ..DriverInfo::example() };
        let source =
            json!({"secretName": "azure-storage-account-shop-secret", "shareName": "data"});
        let pv = serde_json::from_value(json!({"spec": {"azureFile": source}})).unwrap();
        let own_id = managed_volume_id(&pv, &driver).unwrap();
        for (id, is_same) in [
            ("group#shop#data", true),
            ("#shop#data#other-pv#team", true),
            ("#shop#logs", false),
            ("#bank#data", false),
        ] {
            assert_eq!(disk_key(&driver, &own_id) == disk_key(&driver, id), is_same, "{id}");
        }
    }

    #[test]
    fn a_pv_matches_other_spellings_of_its_volume_id_but_not_the_id_of_a_different_disk() {
        let gce = "pd.csi.storage.gke.io";
        let azure = "disk.csi.azure.com";
        let csi = |handle: &str| json!({"csi": {"volumeHandle": handle}});
        let gce_id = "projects/shop/zones/us-east1-b/disks/data";
        for (driver_name, spec, id, expected) in [
            (gce, csi(gce_id), gce_id, true),
            (gce, csi("projects/shop/zones/us-east1-c/disks/data"), gce_id, false),
            (gce, json!({"gcePersistentDisk": {"pdName": "data"}}), gce_id, true),
            (gce, json!({"gcePersistentDisk": {"pdName": "logs"}}), gce_id, false),
            (azure, csi("/resourcegroups/mc/disks/a"), "/resourceGroups/MC/disks/a", true),
            ("disk.acme.io", csi("data"), "DATA", false),
        ] {
            let driver = DriverInfo { name: driver_name.into(), ..DriverInfo::example() };
            let pv = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(pv_refers_to_volume(&driver, &pv, id), expected, "{spec}");
        }
    }

    #[test]
    fn different_spellings_of_one_gce_or_azure_disk_id_are_normalized_to_the_same_key() {
        let gce = "pd.csi.storage.gke.io";
        let azure = "disk.csi.azure.com";
        let in_tree = "projects/UNSPECIFIED/zones/UNSPECIFIED/disks/data";
        for (driver_name, ids, is_same) in [
            (gce, [in_tree, "projects/shop/zones/us-east1-b/disks/data"], true),
            (gce, [in_tree, "projects/shop/zones/us-east1-b/disks/logs"], false),
            (azure, ["/resourceGroups/MC_shop/disks/a", "/resourcegroups/mc_shop/disks/a"], true),
            ("disk.acme.io", ["pool-1/data", "pool-2/data"], false),
            ("disk.acme.io", ["data", "DATA"], false),
        ] {
            let driver = DriverInfo { name: driver_name.into(), ..DriverInfo::example() };
            assert_eq!(disk_key(&driver, ids[0]) == disk_key(&driver, ids[1]), is_same, "{ids:?}");
        }
    }
}
