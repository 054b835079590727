//! Writes CSIStorageCapacity objects, and remembers enough about each to skip needless writes.

use std::collections::BTreeMap;

use csi_proto::csi::v1::GetCapacityResponse;
use k8s_openapi::api::storage::v1::CSIStorageCapacity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams};

use crate::api::error::ReconcileError;
use crate::api::objects::Api;
use crate::api::pagination;
use crate::api::quantity::{bytes_to_quantity, quantity_to_bytes};
use crate::api::watch_index::WatchIndex;
use crate::volumes::driver_info::DriverInfo;

/// The StorageClass and the topology segment that one CSIStorageCapacity object describes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CapacityKey {
    pub(super) storage_class_name: String,
    pub(super) topology_labels: Vec<(String, String)>,
}

/// An in-memory copy of the CSIStorageCapacity objects that this process manages, as they were last
/// read or written.
pub(super) struct PublishedCapacities<'a> {
    api: &'a Api<CSIStorageCapacity>,
    driver: &'a DriverInfo,
    /// The owner reference to set on each CSIStorageCapacity object. If it is None, the objects
    /// keep their current owner.
    owner: Option<&'a OwnerReference>,
    objects: BTreeMap<CapacityKey, PublishedCapacity>,
    /// The names of duplicate or obsolete CSIStorageCapacity objects that still have to be deleted.
    names_to_delete: Vec<String>,
}

/// The fields of one CSIStorageCapacity object that decide whether it needs an update.
struct PublishedCapacity {
    name: String,
    resource_version: Option<String>,
    /// The fields `capacity` and `maximumVolumeSize` of a CSIStorageCapacity object, in bytes. They
    /// are stored as numbers, because the API server can write the same size in different ways.
    sizes: [Option<i64>; 2],
    /// Whether the CSIStorageCapacity object already has the configured owner. Also true if no
    /// owner is configured.
    has_correct_owner: bool,
}

impl<'a> PublishedCapacities<'a> {
    /// Lists the CSIStorageCapacity objects whose labels say that this process manages them.
    ///
    /// If `owner` is None, the objects keep their current owner.
    pub(super) async fn read_from_api(
        api: &'a Api<CSIStorageCapacity>,
        driver: &'a DriverInfo,
        owner: Option<&'a OwnerReference>,
    ) -> Result<Self, ReconcileError> {
        let mut published =
            Self { api, driver, owner, objects: BTreeMap::new(), names_to_delete: Vec::new() };
        let query = ListParams::default().labels(&driver.ownership_selector());
        pagination::for_each_object(api, query, |object| {
            if let Some(duplicate) = published.record_object(object) {
                published.names_to_delete.push(duplicate.name);
            }
        })
        .await?;
        Ok(published)
    }

    /// Returns whether a CSIStorageCapacity object exists for a StorageClass and topology segment.
    pub(super) fn contains(&self, key: &CapacityKey) -> bool {
        self.objects.contains_key(key)
    }

    /// Returns whether the CSIStorageCapacity objects in `self` are up to date: they have the same
    /// names and resource versions as the objects that a watch has reported in `watched_versions`.
    pub(super) fn matches_watch(&self, watched_versions: &WatchIndex<String>) -> bool {
        let has_same_version = |object: &PublishedCapacity| {
            watched_versions.get(&object.name) == object.resource_version
        };
        watched_versions.is_complete()
            && watched_versions.values().len() == self.objects.len()
            && self.objects.values().all(has_same_version)
    }

    /// Deletes all duplicate CSIStorageCapacity objects, and all objects for which `is_wanted`
    /// returns false.
    pub(super) async fn delete_unwanted(
        &mut self,
        is_wanted: impl Fn(&CapacityKey) -> bool,
    ) -> Result<(), ReconcileError> {
        for (_, object) in self.objects.extract_if(.., |key, _| !is_wanted(key)) {
            self.names_to_delete.push(object.name);
        }
        while let Some(name) = self.names_to_delete.pop() {
            self.api.delete(&name, &DeleteParams::default()).await?;
        }
        Ok(())
    }

    /// Writes a GetCapacity response into the CSIStorageCapacity object for one StorageClass and
    /// topology segment. Creates the object if it is missing, and does nothing if it is up to date.
    pub(super) async fn publish(
        &mut self,
        key: &CapacityKey,
        response: GetCapacityResponse,
    ) -> Result<(), ReconcileError> {
        let sizes = [Some(response.available_capacity), response.maximum_volume_size];
        let mut object = match self.objects.get(key) {
            Some(existing) if existing.sizes == sizes && existing.has_correct_owner => {
                return Ok(());
            }
            Some(existing) => self.read_object(&existing.name).await?,
            None => self.new_object(key.clone()),
        };
        object.capacity = Some(bytes_to_quantity(response.available_capacity));
        object.maximum_volume_size = response.maximum_volume_size.map(bytes_to_quantity);
        if let Some(owner) = self.owner {
            object.metadata.owner_references = Some(vec![owner.clone()]);
        }
        let written = match &object.metadata.name {
            Some(name) => self.api.replace(name, &object).await?,
            None => self.api.create(&object).await?,
        };
        self.record_object(written);
        Ok(())
    }

    /// Reads one CSIStorageCapacity object. Fails with `ReconcileError::Conflict` if the object no
    /// longer exists.
    ///
    /// This uses a list request, because not all Helm charts grant the RBAC permission `get`.
    async fn read_object(&self, name: &str) -> Result<CSIStorageCapacity, ReconcileError> {
        let query = ListParams::default().fields(&format!("metadata.name={name}"));
        let items = self.api.list(&query).await?.items;
        items.into_iter().find(|object| object.name_any() == name).ok_or(ReconcileError::Conflict)
    }

    /// Builds a CSIStorageCapacity object for one StorageClass and topology segment, without sizes
    /// and without an owner.
    fn new_object(&self, key: CapacityKey) -> CSIStorageCapacity {
        let match_labels = Some(key.topology_labels.into_iter().collect());
        CSIStorageCapacity {
            metadata: ObjectMeta {
                generate_name: Some("csisc-".to_owned()),
                labels: Some(self.driver.ownership_labels()),
                ..ObjectMeta::default()
            },
            storage_class_name: key.storage_class_name,
            node_topology: Some(LabelSelector { match_labels, match_expressions: None }),
            ..CSIStorageCapacity::default()
        }
    }

    /// Remembers a CSIStorageCapacity object in memory. Returns the entry that was stored before
    /// for the same StorageClass and topology segment, if there was one.
    fn record_object(&mut self, object: CSIStorageCapacity) -> Option<PublishedCapacity> {
        let record = PublishedCapacity {
            name: object.name_any(),
            resource_version: object.resource_version(),
            sizes: [
                object.capacity.as_ref().and_then(quantity_to_bytes),
                object.maximum_volume_size.as_ref().and_then(quantity_to_bytes),
            ],
            has_correct_owner: self
                .owner
                .is_none_or(|owner| object.owner_references() == [owner.clone()]),
        };
        let labels = object.node_topology.and_then(|selector| selector.match_labels);
        let key = CapacityKey {
            storage_class_name: object.storage_class_name,
            topology_labels: labels.unwrap_or_default().into_iter().collect(),
        };
        self.objects.insert(key, record)
    }
}
