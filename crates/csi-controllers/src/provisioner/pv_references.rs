//! Finds all PVs that refer to one volume, so that a volume that is still needed is not deleted.
//!
//! A volume can have several PVs, because an administrator can write a PV for an existing volume.
//! [`PvReferenceIndex`] follows the watch, and shows without a request that a released PV is the
//! only PV of its volume. In every other case, all PVs are listed.
//!
//! A node's watch cannot show that for the PVs that were released before the watch began. So a node
//! keeps its latest list, which then serves all those PVs and their retries.

use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use kube::api::ListParams;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

use crate::api::client::PriorityMutex;
use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::pagination;
use crate::api::watch::WatchSession;
use crate::runtime::context::ControllerContext;
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::csi_conversion::csi_source;
use crate::volumes::driver_info::DriverInfo;
use crate::volumes::migration::InTreePlugin;

const PV_RESOURCE: &str = "persistentvolumes";

/// An index of how many PVs refer to each volume, so that an ordinary deletion does not need to
/// list all PVs.
pub(super) struct PvReferenceIndex {
    state: Arc<Mutex<PvReferenceState>>,
    session: WatchSession,
    /// A node's latest list. It is locked during a new list, so that the workers share that list.
    latest_list: PriorityMutex<NodePvList>,
}

/// The PVs that may belong to this node, according to one complete list of all PVs.
#[derive(Default)]
struct NodePvList {
    /// The [number of the stream](WatchSession::stream_number) during which the list began.
    stream_number: u32,
    /// The PVs of each volume, by the hash of the [normalized volume ID](disk_key).
    volumes: HashMap<u64, Vec<ListedPv>>,
}

struct ListedPv {
    name: String,
    resource_version: Option<String>,
}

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
    /// Whether the watch has listed all PVs. Unlike `is_listing`, this also covers the time before
    /// the list begins.
    is_complete: bool,
}

/// The data that the provisioner keeps in memory about one PV: which volume the PV refers to, and
/// whether the PV still needs that volume.
#[derive(Clone, Copy)]
struct IndexedPv {
    /// The hash of the PV's [normalized volume ID](disk_key).
    disk_hash: u64,
    /// Whether the PV's volume must be kept. False only for a released PV with the reclaim policy
    /// `Delete`.
    needs_volume: bool,
    /// The [number of the stream](WatchSession::stream_number) that has reported the PV last.
    stream_number: u32,
    /// Whether the watch has reported all PVs that existed before this version of the PV. That is
    /// unknown when a stream reports the PV for the first time.
    follows_older_pvs: bool,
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

    /// Returns whether it is possible that a PV other than `released_pv_name` refers to a volume.
    /// The answer is None until the watch has listed all PVs.
    ///
    /// `Some(false)` requires that the watch has already reported the release of
    /// `released_pv_name`. Changes arrive in order, so the watch has then also reported every PV
    /// that was created before that release. That does not hold for the existing objects with which
    /// the watch of a node begins.
    fn may_be_shared(&self, disk_hash: u64, released_pv_name: &str) -> Option<bool> {
        if self.is_listing {
            return None;
        }
        let watch_shows_release = self.pvs.get(&hash_text(released_pv_name)).is_some_and(|pv| {
            pv.disk_hash == disk_hash && !pv.needs_volume && pv.follows_older_pvs
        });
        let is_only_pv = watch_shows_release && self.pv_counts.get(&disk_hash) == Some(&1);
        Some(!is_only_pv)
    }

    /// Returns whether the watch has reported a PV of a volume that `list` lacks. An earlier stream
    /// does not count, because the list is newer than all its reports.
    fn has_unlisted_pv(&self, disk_hash: u64, list: &NodePvList) -> bool {
        self.pvs.iter().any(|(name_hash, pv)| {
            pv.disk_hash == disk_hash
                && pv.stream_number >= list.stream_number
                && !list.pvs_of(disk_hash).any(|listed| hash_text(&listed.name) == *name_hash)
        })
    }
}

impl PvReferenceIndex {
    /// Creates an index of how many PVs refer to each volume. The watch of PVs keeps the index up
    /// to date.
    pub(super) fn watch(context: &ControllerContext, watches: &mut SharedWatches) -> Self {
        let session = watches.session.clone();
        let index = Self {
            state: Arc::default(),
            session: session.clone(),
            latest_list: PriorityMutex::default(),
        };
        let state = Arc::clone(&index.state);
        let driver = Arc::clone(&context.driver);
        watches.pv_listeners.push(Box::new(move |event| {
            let mut state = state.lock();
            match event {
                Event::Init => {
                    *state = PvReferenceState { is_listing: true, ..PvReferenceState::default() };
                }
                Event::InitDone => {
                    state.is_listing = false;
                    state.is_complete = true;
                }
                Event::Apply(pv) | Event::InitApply(pv) => {
                    let name_hash = hash_text(&pv.name_any());
                    let stream_number = session.stream_number(PV_RESOURCE);
                    let earlier_stream = state.pvs.get(&name_hash).map(|entry| entry.stream_number);
                    let follows_older_pvs =
                        stream_number == 0 || earlier_stream == Some(stream_number);
                    let entry = managed_volume_id(pv, &driver).map(|volume_id| {
                        let key = disk_key(&driver, &volume_id);
                        let disk_hash = hash_text(share_in_attributes(&driver, pv).unwrap_or(&key));
                        let needs_volume = pv_needs_volume(pv);
                        IndexedPv { disk_hash, needs_volume, stream_number, follows_older_pvs }
                    });
                    state.set_pv(name_hash, entry);
                }
                Event::Delete(pv) => state.set_pv(hash_text(&pv.name_any()), None),
            }
        }));
        index
    }

    /// Returns whether the watch of PVs is still receiving its initial list, so that some PVs are
    /// not known yet.
    pub(super) fn is_listing(&self) -> bool {
        self.state.lock().is_listing
    }

    /// Returns whether the watch has listed all PVs, and this driver has none with this name.
    pub(super) fn lacks_pv(&self, name: &str) -> bool {
        let state = self.state.lock();
        state.is_complete && !state.pvs.contains_key(&hash_text(name))
    }

    /// Reads the PVs that refer to the volume `volume_id` from the API server. Returns no PV if the
    /// watch shows that `released_pv` is the only PV of that volume.
    ///
    /// Fails with `ReconcileError::Conflict` until the initial list of all PVs is complete.
    pub(super) async fn read_pvs_if_shared(
        &self,
        context: &ControllerContext,
        volume_id: &str,
        released_pv: &PersistentVolume,
    ) -> Result<Vec<PersistentVolume>, ReconcileError> {
        let key = disk_key(&context.driver, volume_id);
        let disk_hash = hash_text(&key);
        let may_be_shared = self.state.lock().may_be_shared(disk_hash, &released_pv.name_any());
        if !may_be_shared.ok_or(ReconcileError::Conflict)? {
            return Ok(Vec::new());
        }
        if context.driver.local_node().is_none() {
            return list_pvs_of_volume(context, volume_id).await;
        }
        // The lock also keeps a rate limit from delaying the reads for long after these checks.
        let mut list = self.latest_list.lock().await;
        if self.is_outdated(&list, disk_hash, released_pv) {
            *list = NodePvList::read(context, self.session.stream_number(PV_RESOURCE)).await?;
        } else {
            self.check_watch()?;
        }
        let pv_api = Api::all(context.client.clone());
        let mut pvs = Vec::new();
        for listed_pv in list.pvs_of(disk_hash) {
            pvs.extend(pv_api.get_opt(&listed_pv.name).await?);
        }
        pvs.retain(|pv| has_disk_key(&context.driver, pv, &key));
        Ok(pvs)
    }

    /// Returns whether a list may lack a PV of a volume.
    ///
    /// A list that has this version of `released_pv` also has every PV from before the release. Only
    /// the watch shows later PVs, and a watch that has started anew may not have reported them yet.
    fn is_outdated(
        &self,
        list: &NodePvList,
        disk_hash: u64,
        released_pv: &PersistentVolume,
    ) -> bool {
        let has_release = list.pvs_of(disk_hash).any(|pv| {
            pv.name == released_pv.name_any()
                && pv.resource_version == released_pv.metadata.resource_version
        });
        !has_release
            || list.stream_number != self.session.stream_number(PV_RESOURCE)
            || self.state.lock().has_unlisted_pv(disk_hash, list)
    }

    /// Fails while the watch of PVs is failing, and so cannot report a new PV.
    fn check_watch(&self) -> Result<(), ReconcileError> {
        let watches = self.session.health_of_watches();
        if watches.iter().any(|watch| watch.resource == PV_RESOURCE && watch.failure().is_some()) {
            return Err(ReconcileError::ApiServerUnavailable(format!(
                "cannot watch {PV_RESOURCE}"
            )));
        }
        Ok(())
    }
}

impl NodePvList {
    async fn read(context: &ControllerContext, stream_number: u32) -> Result<Self, ReconcileError> {
        let pv_api = Api::all(context.client.clone());
        let mut volumes = HashMap::<_, Vec<_>>::new();
        pagination::for_each_object(&pv_api, ListParams::default(), |pv| {
            for key in disk_keys(&context.driver, &pv) {
                let listed_pv =
                    ListedPv { name: pv.name_any(), resource_version: pv.resource_version() };
                volumes.entry(hash_text(&key)).or_default().push(listed_pv);
            }
        })
        .await?;
        Ok(Self { stream_number, volumes })
    }

    fn pvs_of(&self, disk_hash: u64) -> impl Iterator<Item = &ListedPv> {
        self.volumes.get(&disk_hash).into_iter().flatten()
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
        if has_disk_key(driver, &pv, &wanted_key) {
            matching_pvs.push(pv);
        }
    })
    .await?;
    Ok(matching_pvs)
}

/// Returns whether a PV that this process may manage has the given [`disk_key`].
fn has_disk_key(driver: &DriverInfo, pv: &PersistentVolume, key: &str) -> bool {
    disk_keys(driver, pv).iter().any(|pv_key| pv_key == key)
}

/// Returns each [`disk_key`] to which a PV may refer, or none if another driver or node certainly
/// manages the PV.
fn disk_keys(driver: &DriverInfo, pv: &PersistentVolume) -> Vec<String> {
    let Some(volume_id) = managed_volume_id(pv, driver) else { return Vec::new() };
    let mut keys = vec![disk_key(driver, &volume_id).into_owned()];
    keys.extend(share_in_attributes(driver, pv).map(str::to_owned));
    keys
}

/// Returns the share that a CSI PV of Azure File names in its attributes. The driver mounts that
/// share, so the handle of a handwritten PV can be any text.
fn share_in_attributes<'a>(driver: &DriverInfo, pv: &'a PersistentVolume) -> Option<&'a str> {
    if driver.in_tree_plugin() != Some(InTreePlugin::AzureFile) {
        return None;
    }
    let attributes = pv.spec.as_ref()?.csi.as_ref()?.volume_attributes.as_ref()?;
    let (_, share) = attributes.iter().find(|(key, _)| key.eq_ignore_ascii_case("sharename"))?;
    // The value can be a template from the StorageClass.
    (!share.is_empty() && !share.contains("${")).then_some(share.as_str())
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
/// Azure Disk IDs match in upper and lower case, and an in-tree GCE PV matches by its disk name.
/// Any other ID must match exactly, because different disks can have the same [`disk_key`].
pub(super) fn pv_refers_to_volume(
    driver: &DriverInfo,
    pv: &PersistentVolume,
    volume_id: &str,
) -> bool {
    let handle = &csi_source(pv).unwrap_or_default().volume_handle;
    let is_csi = pv.spec.as_ref().is_some_and(|spec| spec.csi.is_some());
    match (driver.in_tree_plugin(), is_csi) {
        (Some(InTreePlugin::AzureDisk), _) | (Some(InTreePlugin::GcePd), false) => {
            disk_key(driver, handle) == disk_key(driver, volume_id)
        }
        _ => handle == volume_id,
    }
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
        // Only the share is compared, because the storage account can be hidden in a Secret.
        Some(InTreePlugin::AzureFile) => volume_id
            .split('#')
            .nth(2)
            .filter(|share| !share.is_empty())
            .unwrap_or(volume_id)
            .into(),
        // Only the file name is compared, because a datastore and a directory have several names.
        Some(InTreePlugin::Vsphere) => {
            volume_id.rsplit(['/', ']']).next().unwrap_or(volume_id).trim().into()
        }
        _ => volume_id.into(),
    }
}

fn hash_text(text: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_key_of_a_share_or_disk_file_is_its_name(place in "[^#]{0,9}", name in "[a-z.-]{1,9}") {
            for (driver_name, id) in [
                ("file.csi.azure.com", format!("{place}#{place}#{name}#{place}")),
                ("csi.vsphere.vmware.com", format!("[{place}] {place}/{name}")),
            ] {
                let driver = DriverInfo { name: driver_name.into(), ..DriverInfo::example() };
                prop_assert_eq!(disk_key(&driver, &id).into_owned(), name.as_str());
            }
        }
    }

    #[test]
    fn a_volume_counts_as_not_shared_only_if_exactly_one_pv_refers_to_it_and_that_pv_is_released() {
        let mut references = PvReferenceState::default();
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
            let entry = volume.map(|(disk, needs_volume)| IndexedPv {
                disk_hash: hash_text(disk),
                needs_volume,
                stream_number: 0,
                follows_older_pvs: true,
            });
            references.set_pv(hash_text(pv), entry);
            let is_shared = references.may_be_shared(hash_text("disk"), "own");
            assert_eq!(is_shared, Some(expected), "{pv}: {volume:?}");
        }
        assert!(references.pv_counts.is_empty());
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
    fn an_unbound_azure_file_pv_matches_each_volume_id_of_its_share() {
        let name = "file.csi.azure.com";
        let driver = DriverInfo { name: name.into(), ..DriverInfo::example() };
        let in_tree =
            |secret: &str| json!({"azureFile": {"secretName": secret, "shareName": "data"}});
        let csi = |handle: &str, share: &str| {
            let attributes = json!({"shareName": share});
            json!({"csi": {"driver": name, "volumeHandle": handle, "volumeAttributes": attributes}})
        };
        for spec in [
            in_tree("azure-storage-account-shop-secret"),
            in_tree("login"),
            csi("any-text", "data"),
            csi("##data###team", "${pvc.metadata.name}"),
        ] {
            let pv = serde_json::from_value(json!({"spec": spec})).unwrap();
            for (id, is_same) in [
                ("group#shop#data", true),
                ("#shop#data#other-pv#team", true),
                ("##data###default", true),
                ("#shop#logs", false),
            ] {
                let key = disk_key(&driver, id);
                assert_eq!(has_disk_key(&driver, &pv, &key), is_same, "{spec}: {id}");
            }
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
            ("file.csi.azure.com", csi("#shop#data"), "#bank#data", false),
            ("csi.vsphere.vmware.com", csi("[a] data.vmdk"), "[b] data.vmdk", false),
            ("disk.acme.io", csi("data"), "DATA", false),
        ] {
            let driver = DriverInfo { name: driver_name.into(), ..DriverInfo::example() };
            let pv = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(pv_refers_to_volume(&driver, &pv, id), expected, "{spec}");
        }
    }

    #[test]
    fn different_spellings_of_one_disk_id_are_normalized_to_the_same_key() {
        let gce = "pd.csi.storage.gke.io";
        let azure = "disk.csi.azure.com";
        let vsphere = "csi.vsphere.vmware.com";
        let in_tree = "projects/UNSPECIFIED/zones/UNSPECIFIED/disks/data";
        for (driver_name, ids, is_same) in [
            (gce, [in_tree, "projects/shop/zones/us-east1-b/disks/data"], true),
            (gce, [in_tree, "projects/shop/zones/us-east1-b/disks/logs"], false),
            (azure, ["/resourceGroups/MC_shop/disks/a", "/resourcegroups/mc_shop/disks/a"], true),
            (vsphere, ["[cluster/store] kubevols/a.vmdk", "[store] 5137595f/a.vmdk"], true),
            (vsphere, ["[cluster/store] a.vmdk", "[store]a.vmdk"], true),
            (vsphere, ["[store] kubevols/a.vmdk", "[store] kubevols/b.vmdk"], false),
            ("disk.acme.io", ["pool-1/data", "pool-2/data"], false),
            ("disk.acme.io", ["data", "DATA"], false),
        ] {
            let driver = DriverInfo { name: driver_name.into(), ..DriverInfo::example() };
            assert_eq!(disk_key(&driver, ids[0]) == disk_key(&driver, ids[1]), is_same, "{ids:?}");
        }
    }
}
