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

/// What one object is about: a StorageClass, and the labels of a topology segment.
pub(super) type CapacityKey = (String, Vec<(String, String)>);

/// The CSIStorageCapacity objects of this process, as they were last read or written.
pub(super) struct PublishedCapacities<'a> {
    api: &'a Api<CSIStorageCapacity>,
    driver: &'a DriverInfo,
    /// The owner reference that each object gets. If it is None, objects keep their current owner.
    owner: Option<&'a OwnerReference>,
    known: BTreeMap<CapacityKey, PublishedCapacity>,
    /// Names of objects that have to go.
    stale: Vec<String>,
}

/// The fields of one CSIStorageCapacity object that decide whether it needs an update.
struct PublishedCapacity {
    name: String,
    version: Option<String>,
    /// Capacity and largest volume. The API server may write the same size in another way.
    bytes: [Option<i64>; 2],
    has_owner: bool,
}

impl<'a> PublishedCapacities<'a> {
    /// Lists the CSIStorageCapacity objects that have this process's ownership labels.
    ///
    /// If `owner` is None, the objects keep their current owner.
    pub(super) async fn read_from_api(
        api: &'a Api<CSIStorageCapacity>,
        driver: &'a DriverInfo,
        owner: Option<&'a OwnerReference>,
    ) -> Result<Self, ReconcileError> {
        let mut objects = Self { api, driver, owner, known: BTreeMap::new(), stale: Vec::new() };
        pagination::for_each_object(
            api,
            ListParams::default().labels(&driver.ownership_selector()),
            |object| {
                let twin = objects.record_object(object);
                objects.stale.extend(twin.map(|it| it.name));
            },
        )
        .await?;
        Ok(objects)
    }

    /// Returns whether a CSIStorageCapacity object exists for a StorageClass and topology segment.
    pub(super) fn contains(&self, subject: &CapacityKey) -> bool {
        self.known.contains_key(subject)
    }

    /// Returns whether the watch shows exactly the recorded objects, in the same resource versions.
    pub(super) fn matches_watch(&self, versions: &WatchIndex<String>) -> bool {
        versions.is_complete()
            && versions.values().len() == self.known.len()
            && self.known.values().all(|it| versions.get(&it.name) == it.version)
    }

    /// Deletes all duplicate CSIStorageCapacity objects, and all objects that `is_wanted` rejects.
    pub(super) async fn delete_unwanted(
        &mut self,
        is_wanted: impl Fn(&CapacityKey) -> bool,
    ) -> Result<(), ReconcileError> {
        self.stale.extend(self.known.extract_if(.., |it, _| !is_wanted(it)).map(|(_, it)| it.name));
        while let Some(name) = self.stale.pop() {
            self.api.delete(&name, &DeleteParams::default()).await?;
        }
        Ok(())
    }

    /// Creates or updates the CSIStorageCapacity object for a key, unless it is already up to date.
    pub(super) async fn publish(
        &mut self,
        subject: &CapacityKey,
        free: GetCapacityResponse,
    ) -> Result<(), ReconcileError> {
        let bytes = [Some(free.available_capacity), free.maximum_volume_size];
        let mut object = match self.known.get(subject) {
            Some(known) if known.bytes == bytes && known.has_owner => return Ok(()),
            // Charts allow to list them, but not all allow to get one.
            Some(PublishedCapacity { name, .. }) => {
                let query = ListParams::default().fields(&format!("metadata.name={name}"));
                let mut found = self.api.list(&query).await?.items.into_iter();
                found.find(|it| it.name_any() == *name).ok_or(ReconcileError::Conflict)?
            }
            None => self.new_object(subject.clone()),
        };
        [object.capacity, object.maximum_volume_size] = bytes.map(|it| it.map(bytes_to_quantity));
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

    /// Builds a CSIStorageCapacity object for a key, without sizes and without an owner.
    fn new_object(&self, (storage_class_name, labels): CapacityKey) -> CSIStorageCapacity {
        let match_labels = Some(labels.into_iter().collect());
        CSIStorageCapacity {
            metadata: ObjectMeta {
                generate_name: Some("csisc-".to_owned()),
                labels: Some(self.driver.ownership_labels()),
                ..ObjectMeta::default()
            },
            storage_class_name,
            node_topology: Some(LabelSelector { match_labels, match_expressions: None }),
            ..CSIStorageCapacity::default()
        }
    }

    /// Records a CSIStorageCapacity object, and returns the earlier record with the same key.
    fn record_object(&mut self, object: CSIStorageCapacity) -> Option<PublishedCapacity> {
        let known = PublishedCapacity {
            name: object.name_any(),
            version: object.resource_version(),
            bytes: [&object.capacity, &object.maximum_volume_size]
                .map(|it| quantity_to_bytes(it.as_ref()?)),
            has_owner: self.owner.is_none_or(|owner| object.owner_references() == [owner.clone()]),
        };
        let labels = object.node_topology.and_then(|it| it.match_labels).into_iter().flatten();
        self.known.insert((object.storage_class_name, labels.collect()), known)
    }
}
